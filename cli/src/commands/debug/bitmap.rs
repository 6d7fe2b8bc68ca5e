//! `debug bitmap`: shows the allocation state of the blocks of a resource group.

use std::io::Write;

use fs_core::disk::blocks::Blocks;
use fs_core::error::CorruptKind;
use fs_core::format::meta::BlockKind;
use fs_core::format::rgrp::{BlockState, RgrpHeader, RgrpLocation};
use fs_core::types::addr::BlockAddr;
use inspect::volume::Volume;

use super::Inspector;

/// How many blocks are in each state.
#[derive(Default)]
struct Counts {
    free: u32,
    used: u32,
    unlinked: u32,
    dinode: u32,
}

impl Counts {
    fn add(&mut self, state: BlockState, count: u32) {
        let counter = match state {
            BlockState::Free => &mut self.free,
            BlockState::Used => &mut self.used,
            BlockState::Unlinked => &mut self.unlinked,
            BlockState::Dinode => &mut self.dinode,
        };
        *counter += count;
    }
}

impl<W: Write> Inspector<'_, W> {
    pub(super) async fn bitmap(&mut self, n: u64) -> anyhow::Result<()> {
        let groups = self.volume.groups().await?;
        let place = groups.get(n)?;
        self.out.field("n", n)?;
        self.out.field("block", place.addr.0)?;
        let mut counts = Counts::default();
        self.out.table("runs", &[("from", 12), ("to", 12), ("blocks", 9), ("state", 0)])?;
        // The run that is being extended: its first index and state.
        let mut current: Option<(u32, BlockState)> = None;
        let mut index = 0;
        for header_block in 0..place.length {
            for state in states(&self.volume, place, header_block).await? {
                match current {
                    Some((_, same)) if same == state => {}
                    _ => {
                        self.print_run(place, &mut counts, current, index)?;
                        current = Some((index, state));
                    }
                }
                index += 1;
                if index == place.data {
                    break;
                }
            }
        }
        self.print_run(place, &mut counts, current, index)?;
        self.out.end()?;
        self.out.section("counts")?;
        self.out.field("free", counts.free)?;
        self.out.field("used", counts.used)?;
        self.out.field("unlinked", counts.unlinked)?;
        self.out.field("dinodes", counts.dinode)?;
        self.out.end()?;
        self.compare(place, &counts).await
    }

    /// Counts the run that ends before index `end`, and prints its row.
    fn print_run(
        &mut self,
        place: &RgrpLocation,
        counts: &mut Counts,
        current: Option<(u32, BlockState)>,
        end: u32,
    ) -> std::io::Result<()> {
        let Some((start, state)) = current.filter(|(start, _)| *start < end) else { return Ok(()) };
        counts.add(state, end - start);
        self.out.row(&[&place.block_at(start).0, &place.block_at(end - 1).0, &(end - start), &state_name(state)])
    }

    /// Records a problem if the free count in the resource group header differs from the bitmap's.
    async fn compare(&mut self, place: &RgrpLocation, counts: &Counts) -> anyhow::Result<()> {
        let blocks = &self.volume.blocks;
        let image = blocks.meta(place.addr, BlockKind::RGRP).await?;
        match RgrpHeader::parse(place, &image) {
            Ok(header) if header.free != counts.free => {
                blocks.note(CorruptKind::RgrpFreeCount { counted: header.free, found: counts.free }.at(place.addr));
            }
            Ok(_) => {}
            Err(problem) => blocks.note(problem),
        }
        Ok(())
    }
}

/// The block states in one bitmap block of a resource group. The last bitmap block may have unused entries at its end.
async fn states(volume: &Volume, place: &RgrpLocation, header_block: u32) -> anyhow::Result<Vec<BlockState>> {
    let kind = if header_block == 0 { BlockKind::RGRP } else { BlockKind::RGRP_BITMAP };
    let first =
        if header_block == 0 { fs_core::format::rgrp::HEADER_BYTES } else { fs_core::format::meta::HEADER_BYTES };
    let addr = BlockAddr(place.addr.0 + u64::from(header_block));
    let image = volume.blocks.meta(addr, kind).await?;
    let bytes = image.get(first..).unwrap_or_default();
    Ok(bytes.iter().flat_map(|byte| [0, 2, 4, 6].map(|shift| BlockState::from_bits(byte >> shift))).collect())
}

/// The printed name of a block state.
pub(super) const fn state_name(state: BlockState) -> &'static str {
    match state {
        BlockState::Free => "free",
        BlockState::Used => "used",
        BlockState::Unlinked => "unlinked",
        BlockState::Dinode => "dinode",
    }
}
