//! Checks the resource index, the resource group headers, and their counters against the bitmaps.

use futures_util::StreamExt;
use zerocopy::FromBytes;

use super::map::GroupMap;
use super::read::{Image, Reader, kind_of};
use super::report::{Stage, Tally};
use super::rule::Rule;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::log::StatfsDelta;
use crate::format::meta::{self, BlockKind};
use crate::format::rgrp::{BLOCKS_PER_BYTE, RINDEX_ENTRY_BYTES, RawRgrpHeader, RawRindexEntry, RgrpHeader, RgrpPlace};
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
pub(super) async fn index(reader: &Reader, rindex: &Dinode, tally: &Tally<'_>) -> Option<Vec<RgrpPlace>> {
    let at = rindex.ino.addr();
    let entry_bytes = RINDEX_ENTRY_BYTES as u64;
    // Limit the entries to the groups that fit on the device, so that a wrong size costs no memory.
    let size_max = (reader.block_count() / RGRP_BLOCKS_MIN).saturating_mul(entry_bytes);
    if rindex.size == 0 || !rindex.size.is_multiple_of(entry_bytes) || rindex.size > size_max {
        tally.at(at, CorruptKind::RindexSize { size: rindex.size });
        return None;
    }
    let size = reader.size();
    if rindex.is_stuffed() && rindex.size > size.stuffed_bytes_max() as u64 {
        tally.at(at, CorruptKind::RindexSize { size: rindex.size });
        return None;
    }
    let mut places: Vec<RgrpPlace> = Vec::new();
    // The first piece with an invalid entry is the last one read, so memory goes only to groups that fit the device.
    let piece_bytes = INDEX_BLOCKS * size.bytes_u64();
    for first in (0..rindex.size.div_ceil(piece_bytes)).map(|piece| piece * INDEX_BLOCKS) {
        let len = piece_bytes.min(rindex.size - (first << size.shift()));
        let content = match index_piece(reader, rindex, first, len).await {
            Ok(content) => content,
            Err((addr, rule)) => {
                tally.at(addr, rule);
                return None;
            }
        };
        let mut sound = true;
        for entry in content.chunks_exact(RINDEX_ENTRY_BYTES) {
            match place(reader, at, entry, places.last()) {
                Ok(place) => places.push(place),
                Err(rule) => {
                    tally.at(at, rule);
                    sound = false;
                }
            }
        }
        if !sound {
            return None;
        }
    }
    Some(places)
}

/// Reads `len` bytes of the resource index from logical block `first` on. Holes read as zeroes.
async fn index_piece(reader: &Reader, rindex: &Dinode, first: u64, len: u64) -> Result<Vec<u8>, (BlockAddr, Rule)> {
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
            (0..extent.count).for_each(|_| content.resize(content.len() + size.bytes(), 0));
            continue;
        };
        let last = BlockAddr(addr.0.saturating_add(extent.count - 1));
        if let Some(target) = [addr, last].into_iter().find(|addr| !reader.is_inside(*addr)) {
            return Err((target, CorruptKind::PointerRange { target }.into()));
        }
        for image in reader.run(addr, extent.count).await.map_err(|_| (at, Rule::Unreadable))? {
            content.extend_from_slice(&image);
        }
    }
    content.truncate(usize::try_from(len).unwrap_or(usize::MAX));
    Ok(content)
}

/// Parses an entry of the index, and checks that its group follows `last` and lies within the device.
fn place(reader: &Reader, at: BlockAddr, entry: &[u8], last: Option<&RgrpPlace>) -> Result<RgrpPlace, Rule> {
    let raw = RawRindexEntry::ref_from_bytes(entry).map_err(|_| CorruptKind::ShortBlock)?;
    let place = RgrpPlace::parse(at, raw, reader.size()).map_err(kind_of)?;
    if last.is_some_and(|last| place.addr < last.end()) {
        return Err(CorruptKind::RindexOrder { rgrp: place.addr }.into());
    }
    if place.end().0 > reader.block_count() {
        return Err(Rule::BeyondDevice { end: place.end().0, blocks: reader.block_count() });
    }
    Ok(place)
}

/// A resource group as read from the disk.
pub(super) struct Group {
    pub(super) map: GroupMap,
    /// Generation that its next inode gets.
    pub(super) igeneration: u64,
    /// The counts in its bitmap.
    pub(super) counts: StatfsDelta,
}

/// Reads all groups and their bitmaps, and checks the rules that need no inode.
pub(super) async fn read_all(reader: &Reader, places: &[RgrpPlace], tally: &Tally<'_>) -> Vec<Group> {
    let total = places.len() as u64;
    tally.begin(Stage::Bitmaps, total);
    let nexts = places.iter().skip(1).map(Some).chain([None]);
    let reads = places.iter().zip(nexts).map(|(place, next)| read_one(reader, place, next, tally));
    let mut reads = futures_util::stream::iter(reads).buffered(GROUPS_AT_ONCE);
    let mut groups = Vec::with_capacity(places.len());
    while let Some(group) = reads.next().await {
        groups.push(group);
        tally.step(Stage::Bitmaps, 1, total);
    }
    drop(reads);
    if let Some(last) = places.last() {
        unlisted(reader, last, tally).await;
    }
    groups
}

async fn read_one(reader: &Reader, place: &RgrpPlace, next: Option<&RgrpPlace>, tally: &Tally<'_>) -> Group {
    let mut group = Group { map: GroupMap::new(*place), igeneration: u64::MAX, counts: StatfsDelta::default() };
    tally.resource_group(place.addr, place.length);
    let mut number = 0;
    let mut index = 0_u32;
    let mut known = true;
    let mut header = None;
    while number < place.length && !tally.is_cancelled() {
        let count = HEADER_BLOCKS.min(place.length - number);
        let addrs: Vec<BlockAddr> = (0..count).map(|step| BlockAddr(place.addr.0 + u64::from(number + step))).collect();
        for (addr, image) in addrs.iter().zip(reader.many(&addrs).await) {
            let kind = if number == 0 { BlockKind::RGRP } else { BlockKind::RGRP_BITMAP };
            known &= header_block(reader, *addr, image.as_ref(), kind, tally);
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
    group.map.known = known && !tally.is_cancelled();
    if !known {
        // The use of the group's blocks cannot be checked.
        tally.incomplete();
    }
    if let Some(header) = header.filter(|_| group.map.known) {
        count(&mut group);
        header_rules(&mut group, &header, next, tally);
    }
    group
}

/// Checks a header or bitmap block. Returns whether its bitmap can be used.
fn header_block(reader: &Reader, addr: BlockAddr, image: Option<&Image>, kind: BlockKind, tally: &Tally<'_>) -> bool {
    let Some(image) = image else {
        tally.at(addr, Rule::Unreadable);
        return false;
    };
    match reader.check(addr, image, kind) {
        Ok(()) => true,
        Err(rule) => {
            tally.at(addr, rule);
            matches!(rule, CorruptKind::BadChecksum { .. })
        }
    }
}

/// Counts the states in the bitmap.
fn count(group: &mut Group) {
    let map = &group.map;
    group.counts =
        StatfsDelta { total: map.place.data.into(), free: map.free_count().into(), dinodes: map.dinode_count().into() };
}

/// Checks that the header is valid and agrees with the bitmap and the index.
fn header_rules(group: &mut Group, block: &[u8], next: Option<&RgrpPlace>, tally: &Tally<'_>) {
    let place = group.map.place;
    let Ok((raw, _)) = RawRgrpHeader::ref_from_prefix(block) else { return };
    group.igeneration = raw.igeneration.get();
    if let Err(kind) = RgrpHeader::parse(&place, block).map_err(kind_of) {
        tally.at(place.addr, kind);
        if matches!(kind, CorruptKind::RgrpCounts { .. }) {
            return;
        }
    }
    free_count(group, raw, tally);
    dinode_count(group, raw, tally);
    copies(&place, raw, tally);
    skip(&place, raw, next, tally);
}

fn free_count(group: &Group, raw: &RawRgrpHeader, tally: &Tally<'_>) {
    let (counted, found) = (raw.free.get(), u32::try_from(group.counts.free).unwrap_or(u32::MAX));
    if counted != found {
        tally.at(group.map.place.addr, CorruptKind::RgrpFreeCount { counted, found });
    }
}

/// The count includes unlinked dinodes.
fn dinode_count(group: &Group, raw: &RawRgrpHeader, tally: &Tally<'_>) {
    let (counted, found) = (raw.dinodes.get(), u32::try_from(group.counts.dinodes).unwrap_or(u32::MAX));
    if counted != found {
        tally.at(group.map.place.addr, Rule::RgrpDinodeCount { counted, found });
    }
}

/// The header's copy of the index entry matches it, or is zero, as on old volumes.
fn copies(place: &RgrpPlace, raw: &RawRgrpHeader, tally: &Tally<'_>) {
    let copy = (raw.data0.get(), raw.data.get(), raw.bitbytes.get());
    let sound = copy == (0, 0, 0) || copy == (place.data0.0, place.data, place.data / BLOCKS_PER_BYTE);
    if !sound || raw.flags.get() & !FLAGS_MASK != 0 {
        tally.at(place.addr, Rule::RgrpCopy);
    }
}

/// The distance to the next group is correct or zero. The last group has zero, and keeps it when the volume grows.
fn skip(place: &RgrpPlace, raw: &RawRgrpHeader, next: Option<&RgrpPlace>, tally: &Tally<'_>) {
    let skip = raw.skip.get();
    let sound = skip == 0 || next.is_some_and(|next| next.addr.0 - place.addr.0 == u64::from(skip));
    if !sound {
        tally.at(place.addr, Rule::RgrpSkip { skip });
    }
}

/// Reports a group header directly after the last group of the index, which an interrupted grow leaves.
async fn unlisted(reader: &Reader, last: &RgrpPlace, tally: &Tally<'_>) {
    let addr = last.end();
    let Some(image) = reader.one(addr).await else { return };
    let is_header = |raw: &RawRgrpHeader| raw.data0.get() > addr.0 && raw.crc.get() != 0;
    let found = meta::check(addr, &image, BlockKind::RGRP).is_ok()
        && RawRgrpHeader::ref_from_prefix(&image).is_ok_and(|(raw, _)| is_header(raw));
    if found {
        tally.at(addr, Rule::RgrpUnlisted);
    }
}
