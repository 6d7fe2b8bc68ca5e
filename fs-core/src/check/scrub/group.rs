//! Checks a resource group's header against its bitmap.

use std::sync::Arc;

use super::view::StepView;
use crate::check::rule::Rule;
use crate::error::{CorruptKind, FsError};
use crate::format::meta::{self, BlockKind};
use crate::format::rgrp::{self, BLOCKS_PER_BYTE, BlockState, RgrpHeader, RgrpLocation};
use crate::glock::service::{Mode, Name};
use crate::types::{BlockAddr, InodeNo};

/// The low bit of each of the four states in a byte.
const LOW_BITS: u8 = 0x55;

/// The bitmap of a group at one moment.
pub(super) struct Bitmap {
    pub(super) location: RgrpLocation,
    bytes: Vec<u8>,
}

impl Bitmap {
    /// `None` for a block of another group.
    pub(super) fn is_linked_dinode(&self, ino: InodeNo) -> Option<bool> {
        let index = self.location.index_of(ino.addr())?;
        let byte = self.bytes.get((index / BLOCKS_PER_BYTE) as usize)?;
        Some(BlockState::from_bits(byte >> (index % BLOCKS_PER_BYTE * 2)) == BlockState::Dinode)
    }

    /// The dinodes of the group, except unlinked ones, which may be partly freed.
    pub(super) fn dinodes(&self) -> Box<dyn Iterator<Item = InodeNo> + Send + '_> {
        let bytes = (0..).zip(&self.bytes).filter(|(_, byte)| **byte & !LOW_BITS != 0);
        let indices = bytes.flat_map(|(at, _)| at * BLOCKS_PER_BYTE..(at + 1) * BLOCKS_PER_BYTE);
        let inodes = indices.filter_map(|index| InodeNo::new(self.location.block_at(index).0));
        Box::new(inodes.filter(|ino| self.is_linked_dinode(*ino) == Some(true)))
    }

    fn count(&self, select: impl Fn(u8) -> u8) -> u32 {
        self.bytes.iter().map(|byte| (select(*byte) & LOW_BITS).count_ones()).sum()
    }
}

/// Checks a group under its glock. `None` if that yields a finding.
pub(super) async fn check(view: &StepView<'_>, number: usize) -> Result<Option<Bitmap>, FsError> {
    let glocks = &view.volume.glocks;
    let location = *view.volume.rgrps.location(number).ok_or(FsError::Bug("scrub of an unknown resource group"))?;
    let name = Name::rgrp(location.addr.0);
    let was_own = !glocks.is_shared() || glocks.has(name, Mode::Exclusive);
    let _guard = glocks.lock_for_node(name).await?;
    if !was_own {
        // Queue the glock for demotion: nodes allocate in the groups that they hold, so the scrubbing node must not
        // collect them all.
        glocks.demote_queue().add_idle(name);
    }
    let Some((header, bitmap)) = view.record_finding(read(view, number, location).await)? else { return Ok(None) };
    let free = bitmap.count(|byte| !(byte | byte >> 1));
    let dinodes = bitmap.count(|byte| byte >> 1);
    if free != header.free {
        view.report(location.addr, CorruptKind::RgrpFreeCount { counted: header.free, found: free });
    } else if dinodes != header.dinodes {
        view.report(location.addr, Rule::RgrpDinodeCount { counted: header.dinodes, found: dinodes });
    }
    Ok((!view.has_findings()).then_some(bitmap))
}

/// Reads the header and the bitmap while local transactions continue. Uses the block on disk unless the cached one was
/// dirty or has changed meanwhile.
async fn read(view: &StepView<'_>, number: usize, location: RgrpLocation) -> Result<(RgrpHeader, Bitmap), FsError> {
    let volume = view.volume;
    let snapshot = volume.rgrps.snapshot(number).await?;
    let stored = view.read(location.addr, location.length as usize).await?;
    let mut header = None;
    let mut bytes = Vec::new();
    for ((stored, pinned), addr) in
        stored.chunks(volume.block_size().bytes()).zip(&snapshot.blocks).zip(location.addr.0..)
    {
        let addr = BlockAddr(addr);
        let (kind, start) = match header {
            None => (BlockKind::RGRP, rgrp::HEADER_BYTES),
            Some(_) => (BlockKind::RGRP_BITMAP, meta::HEADER_BYTES),
        };
        let is_current = |image| volume.cache.pinned(addr).is_some_and(|(now, _)| Arc::ptr_eq(&now, image));
        let block = match pinned {
            Some((image, is_dirty)) if *is_dirty || !is_current(image) => &image[..],
            _ => volume.disk.check_meta(addr, stored, kind).map(|()| stored)?,
        };
        if header.is_none() {
            header = Some(RgrpHeader::parse(&location, block)?);
        }
        bytes.extend_from_slice(block.get(start..).unwrap_or_default());
    }
    bytes.truncate((location.data / BLOCKS_PER_BYTE) as usize);
    Ok((header.ok_or(CorruptKind::ShortBlock.at(location.addr))?, Bitmap { location, bytes }))
}
