//! Finds the resource groups. Each is described twice, by its rindex entry and by its own header, and either is enough.
//! A group that has lost both is inferred from the gap between its neighbors.

use std::collections::BTreeMap;
use std::ops::Range;

use fs_core::format::block_size::BlockSize;
use fs_core::format::geometry::{ClusterArea, FIRST_RGRP_BYTES_WITHOUT_AREA, RGRP_BYTES_MAX, RgrpShape};
use fs_core::format::meta::{self, BlockKind};
use fs_core::format::rgrp::{RINDEX_ENTRY_BYTES, RawRgrpHeader, RawRindexEntry, RgrpHeader, RgrpLocation};
use fs_core::types::addr::BlockAddr;
use zerocopy::{FromBytes, FromZeros};

use super::SEARCH_BYTES;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::salvage::content::Content;
use crate::salvage::inode::Inode;
use crate::salvage::tree::Tree;

/// Most blocks that alignment leaves unused between two groups.
const SLACK_BLOCKS: u64 = 16;
/// A smaller gap is alignment to a RAID stripe, not a lost group. No mkfs makes a group smaller than a journal.
const GAP_BYTES_MIN: u64 = 8 << 20;

/// The group that `block` describes, if it is a valid header for the address `addr`.
pub(crate) fn described_by(size: BlockSize, addr: u64, block: &[u8]) -> Option<RgrpLocation> {
    meta::check(BlockAddr(addr), block, BlockKind::RGRP).ok()?;
    let (raw, _) = RawRgrpHeader::ref_from_prefix(block).ok()?;
    let length = u32::try_from(raw.data0.get().checked_sub(addr)?).ok()?;
    let entry = RawRindexEntry {
        addr: addr.into(),
        length: length.into(),
        data0: raw.data0,
        data: raw.data,
        bitbytes: raw.bitbytes,
        ..RawRindexEntry::new_zeroed()
    };
    RgrpLocation::parse(BlockAddr(addr), &entry, size).ok().filter(|place| RgrpHeader::parse(place, block).is_ok())
}

/// The valid entries of the rindex.
#[derive(Default)]
struct Rindex {
    places: BTreeMap<u64, RgrpLocation>,
    /// All entries are valid and in order, so no group is missing between them.
    is_intact: bool,
}

impl Rindex {
    fn read(disk: &Disk<'_>, rindex: Option<&Inode>) -> Result<Self> {
        let Some(rindex) = rindex else { return Ok(Self::default()) };
        let tree = Tree::infer(disk, &|addr| disk.is_inside(addr), rindex, rindex.dinode.blocks.saturating_sub(1));
        let records = Content::read(disk, rindex, &tree)?.records::<RawRindexEntry>();
        let parse = |(_, raw): &(u64, RawRindexEntry)| RgrpLocation::parse(BlockAddr(0), raw, disk.size).ok();
        let places: Vec<RgrpLocation> = records.iter().filter_map(parse).collect();
        let is_intact = (places.len() * RINDEX_ENTRY_BYTES) as u64 == rindex.dinode.size
            && places.is_sorted_by(|a, b| a.end() <= b.addr)
            && places.last().is_some_and(|last| last.end().0 <= disk.blocks);
        Ok(Self { places: places.into_iter().map(|place| (place.addr.0, place)).collect(), is_intact })
    }
}

/// The groups in address order. `infer_first`: also infer lost groups before the first one that is found.
pub(crate) fn find(disk: &Disk<'_>, rindex: Option<&Inode>, infer_first: bool) -> Result<Vec<RgrpLocation>> {
    let index = Rindex::read(disk, rindex)?;
    let mut groups: Vec<RgrpLocation> = Vec::new();
    while let Some(place) = next_group(disk, &index, groups.last()) {
        disk.proceed()?;
        if place.end().0 > disk.blocks {
            let end = index.places.values().map(RgrpLocation::end).fold(place.end(), BlockAddr::max);
            return Err(Error::Undecided(format!(
                "the volume needs {} bytes, but the device has only {}; restore the size of the partition, LUN or \
                 image file, then run fsck.lunfs again",
                end.0.saturating_mul(disk.size.bytes_u64()),
                disk.device.geometry().size_bytes
            )));
        }
        if !index.is_intact && (infer_first || !groups.is_empty()) {
            fill_gap(disk, &mut groups, place.addr.0);
        }
        groups.push(place);
    }
    if !index.is_intact && groups.last().map_or(infer_first, |last| successor(disk, last).is_some()) {
        fill_gap(disk, &mut groups, disk.blocks);
    }
    Ok(groups)
}

/// The address of the first group in the rindex; zero if there is none.
pub(crate) fn first_listed(disk: &Disk<'_>, rindex: Option<&Inode>) -> Result<u64> {
    Ok(Rindex::read(disk, rindex)?.places.into_keys().next().unwrap_or(0))
}

/// The address of the next group, according to the header of `group`.
fn successor(disk: &Disk<'_>, group: &RgrpLocation) -> Option<u64> {
    let block = disk.read(group.addr.0)?;
    described_by(disk.size, group.addr.0, &block)?;
    let addr = group.addr.0 + u64::from(RawRgrpHeader::ref_from_prefix(&block).ok()?.0.skip.get());
    (addr >= group.end().0 && addr < disk.blocks).then_some(addr)
}

/// The first valid header in `range` that does not displace the group `listed`.
fn header_in(disk: &Disk<'_>, range: Range<u64>, listed: Option<RgrpLocation>) -> Option<RgrpLocation> {
    let headers = disk.scan(range.start..range.end.min(disk.blocks));
    let mut places = headers.filter_map(|(addr, block)| described_by(disk.size, addr, &block));
    places.find(|place| listed.is_none_or(|listed| place.addr == listed.addr || place.end() <= listed.addr))
}

/// The group as its header describes it. A header has a checksum, so it overrides the rindex.
pub(crate) fn header_of(disk: &Disk<'_>, group: &RgrpLocation) -> Option<RgrpLocation> {
    described_by(disk.size, group.addr.0, &disk.read(group.addr.0)?)
}

fn next_group(disk: &Disk<'_>, index: &Rindex, last: Option<&RgrpLocation>) -> Option<RgrpLocation> {
    let from = last.map_or(disk.first(), |last| last.end().0);
    match index.places.range(from..).next().map(|(_, place)| *place) {
        Some(listed) if index.is_intact || listed.addr.0 < from + SLACK_BLOCKS => {
            header_of(disk, &listed).or(Some(listed))
        }
        // The last entries may be missing, after an interrupted grow for instance.
        None if index.is_intact => {
            header_in(disk, from..from + SLACK_BLOCKS, None).filter(|it| it.end().0 <= disk.blocks)
        }
        listed => search(disk, from, last, listed),
    }
}

/// Searches for a group that the rindex has lost, between `last` and `listed`. Returns `listed` if there is none.
fn search(
    disk: &Disk<'_>,
    from: u64,
    last: Option<&RgrpLocation>,
    listed: Option<RgrpLocation>,
) -> Option<RgrpLocation> {
    let announced = last.and_then(|last| successor(disk, last));
    let listed = listed.filter(|listed| listed.end().0 <= disk.blocks || announced == Some(listed.addr.0));
    // Beyond a header that announces no successor, only a directly adjacent group belongs to this volume.
    let is_at_end = listed.is_none() && announced.is_none() && last.is_some_and(|last| header_of(disk, last).is_some());
    let reach = if is_at_end { SLACK_BLOCKS } else { SEARCH_BYTES >> disk.size.shift() };
    let end = listed.map_or(u64::MAX, |listed| listed.addr.0).min(from + reach);
    let found = announced.and_then(|addr| header_in(disk, addr..addr + 1, listed));
    found
        .or_else(|| header_in(disk, from..end, listed))
        .or_else(|| listed.and_then(|it| header_of(disk, &it)))
        .or(listed)
}

/// Appends groups that cover the blocks between the last of `groups` and `end`, sized like that group.
fn fill_gap(disk: &Disk<'_>, groups: &mut Vec<RgrpLocation>, end: u64) {
    let shift = disk.size.shift();
    let first_bytes =
        ClusterArea::of_volume(disk.blocks << shift).map_or(FIRST_RGRP_BYTES_WITHOUT_AREA, |area| area.end);
    let announced = groups.last().map(|last| successor(disk, last).unwrap_or(last.end().0));
    let start = announced.unwrap_or(first_bytes >> shift);
    let gap = end.saturating_sub(start);
    if gap < GAP_BYTES_MIN >> shift {
        return;
    }
    let usual = groups.last().map_or(gap, |last| start - last.addr.0).max(GAP_BYTES_MIN >> shift);
    let count = ((gap + usual / 2) / usual).max(gap.div_ceil(RGRP_BYTES_MAX >> shift));
    let span = gap / count;
    let Some(RgrpShape { length, data }) = RgrpShape::in_span(span, disk.size) else { return };
    let place = |addr| RgrpLocation { addr: BlockAddr(addr), length, data0: BlockAddr(addr + u64::from(length)), data };
    groups.extend((0..count).map(|number| place(start + number * span)));
}
