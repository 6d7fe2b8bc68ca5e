//! Checks the resource index, the resource group headers, and their counters against the bitmaps.

use futures_util::StreamExt;
use zerocopy::FromBytes;

use super::map::GroupMap;
use super::read::{Image, Reader, kind_of};
use super::report::{CheckStage, Tally};
use super::rule::Rule;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::log::StatfsDelta;
use crate::format::meta::{self, BlockKind};
use crate::format::rgrp::{
    BLOCKS_PER_BYTE, RINDEX_ENTRY_BYTES, RawRgrpHeader, RawRindexEntry, RgrpHeader, RgrpLocation,
};
use crate::inode::{content, map};
use crate::types::BlockAddr;

/// Blocks of the smallest resource group: a header, and four that it describes.
const RGRP_BLOCKS_MIN: u64 = 5;
/// Resource groups that are read at once.
const GROUPS_AT_ONCE: usize = 16;
/// Header and bitmap blocks of a group that are read at once.
const HEADER_BLOCKS: u32 = 64;
/// Blocks of the resource index that are read at once. A multiple of three blocks holds whole entries.
const INDEX_BLOCKS: u64 = 48;
/// Bits of `rg_flags` that are in use.
const FLAGS_MASK: u32 = 0x0fff_ffff;

/// Reads the entries of the resource index. Returns `None`, with a finding, if any is invalid.
pub(super) async fn read_index(reader: &Reader, rindex: &Dinode, tally: &Tally<'_>) -> Option<Vec<RgrpLocation>> {
    let at = rindex.ino.addr();
    let entry_bytes = RINDEX_ENTRY_BYTES as u64;
    // Limit the entries to the groups that fit on the device, so that a wrong size costs no memory.
    let size_max = (reader.block_count() / RGRP_BLOCKS_MIN).saturating_mul(entry_bytes);
    let size = reader.size();
    let overflows_dinode = rindex.is_stuffed() && rindex.size > size.stuffed_bytes_max() as u64;
    if rindex.size == 0 || !rindex.size.is_multiple_of(entry_bytes) || rindex.size > size_max || overflows_dinode {
        tally.report_at(at, CorruptKind::RindexSize { size: rindex.size });
        return None;
    }
    let mut locations: Vec<RgrpLocation> = Vec::new();
    // The first piece with an invalid entry is the last one read, so memory goes only to groups that fit the device.
    let piece_bytes = INDEX_BLOCKS * size.bytes_u64();
    for first in (0..rindex.size.div_ceil(piece_bytes)).map(|piece| piece * INDEX_BLOCKS) {
        let len = piece_bytes.min(rindex.size - (first << size.shift()));
        let content = read_index_piece(reader, rindex, first, len).await;
        let content = content.map_err(|(addr, rule)| tally.report_at(addr, rule)).ok()?;
        let mut is_valid = true;
        for entry in content.as_chunks::<RINDEX_ENTRY_BYTES>().0 {
            match parse_entry(reader, at, entry, locations.last()) {
                Ok(location) => locations.push(location),
                Err(rule) => {
                    tally.report_at(at, rule);
                    is_valid = false;
                }
            }
        }
        if !is_valid {
            return None;
        }
    }
    Some(locations)
}

/// Reads `len` bytes of the resource index from logical block `first` on. Holes read as zeroes.
async fn read_index_piece(
    reader: &Reader,
    rindex: &Dinode,
    first: u64,
    len: u64,
) -> Result<Vec<u8>, (BlockAddr, Rule)> {
    let at = rindex.ino.addr();
    let finding = |error| match error {
        FsError::Corrupt { addr, kind } => (addr, kind.into()),
        _ => (at, Rule::Unreadable),
    };
    if rindex.is_stuffed() {
        return content::read_whole(reader, rindex, len).await.map_err(finding);
    }
    let size = reader.size();
    let mut content = Vec::new();
    for extent in map::extents(reader, rindex, first, len.div_ceil(size.bytes_u64())).await.map_err(finding)? {
        let Some(addr) = extent.addr else {
            for _ in 0..extent.count {
                content.resize(content.len() + size.bytes(), 0);
            }
            continue;
        };
        let last = BlockAddr(addr.0.saturating_add(extent.count - 1));
        if let Some(target) = [addr, last].into_iter().find(|addr| !reader.is_inside(*addr)) {
            return Err((target, CorruptKind::PointerRange { target }.into()));
        }
        for image in reader.read_run(addr, extent.count).await.map_err(|_| (at, Rule::Unreadable))? {
            content.extend_from_slice(&image);
        }
    }
    content.truncate(usize::try_from(len).unwrap_or(usize::MAX));
    Ok(content)
}

/// Parses an entry of the index, and checks that its group follows `last` and lies within the device.
fn parse_entry(
    reader: &Reader,
    at: BlockAddr,
    entry: &[u8],
    last: Option<&RgrpLocation>,
) -> Result<RgrpLocation, Rule> {
    let raw = RawRindexEntry::ref_from_bytes(entry).map_err(|_| CorruptKind::ShortBlock)?;
    let location = RgrpLocation::parse(at, raw, reader.size()).map_err(kind_of)?;
    if last.is_some_and(|last| location.addr < last.end()) {
        return Err(CorruptKind::RindexOrder { rgrp: location.addr }.into());
    }
    if location.end().0 > reader.block_count() {
        return Err(Rule::BeyondDevice { end: location.end().0, blocks: reader.block_count() });
    }
    Ok(location)
}

/// A resource group as read from the disk.
pub(super) struct LoadedGroup {
    pub(super) map: GroupMap,
    /// Generation that its next inode gets.
    pub(super) igeneration: u64,
    /// The counts in its bitmap.
    pub(super) counts: StatfsDelta,
}

/// Reads all groups and their bitmaps, and checks the rules that need no inode.
pub(super) async fn read_all(reader: &Reader, locations: &[RgrpLocation], tally: &Tally<'_>) -> Vec<LoadedGroup> {
    let total = locations.len() as u64;
    tally.begin(CheckStage::Bitmaps, total);
    let nexts = locations.iter().skip(1).map(Some).chain([None]);
    let reads = locations.iter().zip(nexts).map(|(location, next)| read_one(reader, location, next, tally));
    let mut reads = futures_util::stream::iter(reads).buffered(GROUPS_AT_ONCE);
    let mut groups = Vec::with_capacity(locations.len());
    while let Some(group) = reads.next().await {
        groups.push(group);
        tally.step(CheckStage::Bitmaps, 1, total);
    }
    drop(reads);
    if let Some(last) = locations.last() {
        check_unlisted(reader, last, tally).await;
    }
    groups
}

async fn read_one(
    reader: &Reader,
    location: &RgrpLocation,
    next: Option<&RgrpLocation>,
    tally: &Tally<'_>,
) -> LoadedGroup {
    let mut group =
        LoadedGroup { map: GroupMap::new(*location), igeneration: u64::MAX, counts: StatfsDelta::default() };
    tally.resource_group(location.addr, location.length);
    let mut number = 0;
    let mut index = 0_u32;
    let mut is_readable = true;
    let mut header = None;
    while number < location.length && !tally.is_cancelled() {
        let count = HEADER_BLOCKS.min(location.length - number);
        let addrs: Vec<BlockAddr> =
            (0..count).map(|step| BlockAddr(location.addr.0 + u64::from(number + step))).collect();
        for (addr, image) in addrs.iter().zip(reader.many(&addrs).await) {
            let kind = if number == 0 { BlockKind::RGRP } else { BlockKind::RGRP_BITMAP };
            is_readable &= check_header_block(reader, *addr, image.as_ref(), kind, tally);
            let size = reader.size();
            let bytes = if number == 0 { size.bitmap_bytes_first() } else { size.bitmap_bytes_next() };
            if let Some(bitmap) = image.as_ref().and_then(|image| image.get(size.bytes() - bytes..)) {
                group.map.load(index, bitmap);
            }
            index = index.saturating_add(u32::try_from(bytes).unwrap_or(0) * BLOCKS_PER_BYTE);
            if number == 0 {
                header = image;
            }
            number += 1;
        }
    }
    group.map.is_readable = is_readable && !tally.is_cancelled();
    if !is_readable {
        // The use of the group's blocks cannot be checked.
        tally.incomplete();
    }
    if let Some(header) = header.filter(|_| group.map.is_readable) {
        count_states(&mut group);
        check_header(&mut group, &header, next, tally);
    }
    group
}

/// Checks a header or bitmap block. Returns whether its bitmap can be used.
fn check_header_block(
    reader: &Reader,
    addr: BlockAddr,
    image: Option<&Image>,
    kind: BlockKind,
    tally: &Tally<'_>,
) -> bool {
    let Some(image) = image else {
        tally.report_at(addr, Rule::Unreadable);
        return false;
    };
    match reader.check(addr, image, kind) {
        Ok(()) => true,
        Err(rule) => {
            tally.report_at(addr, rule);
            matches!(rule, CorruptKind::BadChecksum { .. })
        }
    }
}

/// Counts the states in the bitmap.
fn count_states(group: &mut LoadedGroup) {
    let map = &group.map;
    group.counts = StatfsDelta {
        total: map.location.data.into(),
        free: map.free_count().into(),
        dinodes: map.dinode_count().into(),
    };
}

/// Checks that the header is valid and agrees with the bitmap and the index.
fn check_header(group: &mut LoadedGroup, block: &[u8], next: Option<&RgrpLocation>, tally: &Tally<'_>) {
    let location = group.map.location;
    let Ok((raw, _)) = RawRgrpHeader::ref_from_prefix(block) else { return };
    group.igeneration = raw.igeneration.get();
    if let Err(kind) = RgrpHeader::parse(&location, block).map_err(kind_of) {
        tally.report_at(location.addr, kind);
        if matches!(kind, CorruptKind::RgrpCounts { .. }) {
            return;
        }
    }
    check_free_count(group, raw, tally);
    check_dinode_count(group, raw, tally);
    check_index_copy(&location, raw, tally);
    check_skip(&location, raw, next, tally);
}

fn check_free_count(group: &LoadedGroup, raw: &RawRgrpHeader, tally: &Tally<'_>) {
    let counted = raw.free.get();
    let found = u32::try_from(group.counts.free).unwrap_or(u32::MAX);
    if counted != found {
        tally.report_at(group.map.location.addr, CorruptKind::RgrpFreeCount { counted, found });
    }
}

/// The count includes unlinked dinodes.
fn check_dinode_count(group: &LoadedGroup, raw: &RawRgrpHeader, tally: &Tally<'_>) {
    let counted = raw.dinodes.get();
    let found = u32::try_from(group.counts.dinodes).unwrap_or(u32::MAX);
    if counted != found {
        tally.report_at(group.map.location.addr, Rule::RgrpDinodeCount { counted, found });
    }
}

/// The header's copy of the index entry matches it, or is zero, as on old volumes.
fn check_index_copy(location: &RgrpLocation, raw: &RawRgrpHeader, tally: &Tally<'_>) {
    let copy = (raw.data0.get(), raw.data.get(), raw.bitbytes.get());
    let is_valid = copy == (0, 0, 0) || copy == (location.data0.0, location.data, location.data / BLOCKS_PER_BYTE);
    if !is_valid || raw.flags.get() & !FLAGS_MASK != 0 {
        tally.report_at(location.addr, Rule::RgrpCopy);
    }
}

/// The distance to the next group is correct or zero. The last group has zero, and keeps it when the volume grows.
fn check_skip(location: &RgrpLocation, raw: &RawRgrpHeader, next: Option<&RgrpLocation>, tally: &Tally<'_>) {
    let skip = raw.skip.get();
    let is_valid = skip == 0 || next.is_some_and(|next| next.addr.0 - location.addr.0 == u64::from(skip));
    if !is_valid {
        tally.report_at(location.addr, Rule::RgrpSkip { skip });
    }
}

/// Reports a group header directly after the last group of the index, which an interrupted grow leaves.
async fn check_unlisted(reader: &Reader, last: &RgrpLocation, tally: &Tally<'_>) {
    let addr = last.end();
    let Some(image) = reader.one(addr).await else { return };
    let is_header = |raw: &RawRgrpHeader| raw.data0.get() > addr.0 && raw.crc.get() != 0;
    let found = meta::check(addr, &image, BlockKind::RGRP).is_ok()
        && RawRgrpHeader::ref_from_prefix(&image).is_ok_and(|(raw, _)| is_header(raw));
    if found {
        tally.report_at(addr, Rule::RgrpUnlisted);
    }
}
