//! Recomputes the resource group headers and bitmaps from the claims.

use fs_core::format::log::StatfsDelta;
use fs_core::format::meta::BlockKind;
use fs_core::format::rgrp::{self, BlockState, FLAG_TRIMMED, RawRgrpHeader, RgrpHeader, RgrpLocation};
use fs_core::types::addr::BlockAddr;
use zerocopy::FromBytes;

use super::Pass;
use crate::disk::{Condition, Disk};
use crate::error::Result;
use crate::locate::bitmaps::{BitmapBlock, bitmap_blocks};
use crate::report::{Action, Risk};

/// No group ever counts this far, so a greater generation is corrupt.
const GENERATION_MAX: u64 = 1 << 62;
/// Replaces a lost counter, so that new inodes are unlikely to match the file handles of deleted ones.
const GENERATION_RESTART: u64 = 1 << 20;
/// The group flags that GFS2 defines.
const FLAGS: u32 = 0x1f;

/// For each group, the generation of its next inode.
pub(super) struct Generations(Vec<u64>);

impl Generations {
    pub(super) fn read(disk: &Disk<'_>, groups: &[RgrpLocation]) -> Self {
        let next = |group: &RgrpLocation| {
            let block = disk.read(group.addr.0)?;
            let (raw, _) = RawRgrpHeader::ref_from_prefix(&block).ok()?;
            let is_header = disk.condition(group.addr.0, &block, BlockKind::RGRP) != Condition::Foreign;
            Some(raw.igeneration.get()).filter(|next| is_header && *next < GENERATION_MAX)
        };
        Self(groups.iter().map(|group| next(group).unwrap_or(GENERATION_RESTART)).collect())
    }

    /// Moves the counter of `group` past `generation`. Returns the generation, or zero if it is corrupt.
    pub(super) fn admit(&mut self, group: Option<usize>, generation: u64) -> u64 {
        match group.and_then(|group| self.0.get_mut(group)) {
            Some(next) if (1..GENERATION_MAX - 1).contains(&generation) => {
                *next = (*next).max(generation + 1);
                generation
            }
            _ => 0,
        }
    }

    pub(super) fn take(&mut self, group: Option<usize>) -> u64 {
        let next = group.and_then(|group| self.0.get(group)).copied().unwrap_or(0);
        self.admit(group, next.max(1)).max(1)
    }
}

/// Writes the blocks that differ from the claims. Returns the totals for the statfs file.
pub(super) fn repair(pass: &mut Pass<'_>) -> Result<StatfsDelta> {
    let disk = pass.disk;
    let space = &pass.space;
    let mut claimed = space.claimed.iter().peekable();
    let mut totals = StatfsDelta::default();
    for (number, group) in space.groups.iter().enumerate() {
        disk.proceed()?;
        let igeneration = pass.generations.0.get(number).copied().unwrap_or(0);
        let mut header = RgrpHeader { flags: 0, free: group.data, dinodes: 0, igeneration };
        let mut blocks: Vec<(BitmapBlock, Vec<u8>)> =
            bitmap_blocks(disk.size, group).map(|it| (it, disk.zeroes())).collect();
        for (part, block) in &mut blocks {
            while let Some(addr) = claimed.next_if(|addr| *addr < part.described.end) {
                let Some(index) = group.index_of(BlockAddr(addr)) else { continue };
                let state = if space.dinodes.contains(addr) { BlockState::Dinode } else { BlockState::Used };
                let position = group.bit_position(index, disk.size);
                if let Some(byte) = block.get_mut(position.byte) {
                    *byte |= (state as u8) << position.shift;
                }
                header.free -= 1;
                header.dinodes += u32::from(state == BlockState::Dinode);
            }
        }
        totals = totals.plus(StatfsDelta {
            total: group.data.into(),
            free: header.free.into(),
            dinodes: header.dinodes.into(),
        });
        let skip = space.groups.get(number + 1).map_or(0, |next| next.addr.0 - group.addr.0);
        let addrs: Vec<u64> = (group.addr.0..group.data0.0).collect();
        let writes = disk.writes();
        for ((part, mut block), old) in blocks.into_iter().zip(disk.read_many(&addrs)) {
            let old = old.as_deref().filter(|old| disk.condition(part.addr, old, part.kind) != Condition::Foreign);
            if part.kind == BlockKind::RGRP {
                fill_header(&mut block, old, group, header, skip);
            }
            if !old.is_some_and(|old| disk.is_same_meta(part.addr, part.kind, old, &block)) {
                disk.write_meta(part.addr, part.kind, &mut block);
            }
        }
        if disk.writes() != writes {
            let message = format!("update the header and bitmap of the resource group at block {}", group.addr);
            pass.actions.push(Action::new(Risk::Routine, "update-group", message));
        }
    }
    if let Some(addr) = pass.suspects.unlisted_group.filter(|addr| space.groups.iter().all(|it| it.end().0 <= *addr)) {
        disk.write(addr, &disk.zeroes());
        let message = format!("erase the invalid resource group header at block {addr}, beyond the end of the volume");
        pass.actions.push(Action::new(Risk::Safe, "erase-group", message));
    }
    Ok(totals)
}

/// Puts the header in front of the bitmap in `block`. Optional fields that `old` leaves unset stay unset.
fn fill_header(block: &mut [u8], old: Option<&[u8]>, group: &RgrpLocation, header: RgrpHeader, skip: u64) {
    RgrpHeader::start(group, skip, block);
    header.write_to(block);
    let Some(Ok((old, _))) = old.map(RawRgrpHeader::ref_from_prefix) else { return };
    let Ok((new, _)) = RawRgrpHeader::mut_from_prefix(block) else { return };
    let freed = if header.free > old.free.get() { FLAG_TRIMMED } else { 0 };
    new.meta = old.meta;
    new.flags = (old.flags.get() & FLAGS & !freed).into();
    if old.skip.get() == 0 {
        new.skip = old.skip;
    }
    if (old.data0.get(), old.data.get(), old.bitbytes.get()) == (0, 0, 0) {
        new.data0 = old.data0;
        new.data = old.data;
        new.bitbytes = old.bitbytes;
    }
    new.crc = 0.into();
    if old.crc.get() != 0 {
        rgrp::set_crc(block);
    }
}
