//! Searches and changes an *area* of directory entries: the bytes after the header of a stuffed dinode or of a leaf.

use zerocopy::FromBytes;

use super::Link;
use crate::error::{CorruptKind, FsError};
use crate::format::dirent::{self, DIRENT_HEADER_BYTES, DirentTarget, RawDirent};
use crate::types::{BlockAddr, FileKind, InodeNo};

/// The part of `block` from byte `first` on.
pub(super) fn part(block: &[u8], first: usize) -> &[u8] {
    block.get(first..).unwrap_or_default()
}

/// The part of `block` from byte `first` on.
pub(super) fn part_mut(block: &mut [u8], first: usize) -> &mut [u8] {
    block.get_mut(first..).unwrap_or_default()
}

/// An entry that a search has found in an area.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hit {
    /// Offset of the entry, in bytes.
    pub(super) offset: usize,
    /// Offset of the entry before it.
    pub(super) previous: Option<usize>,
    /// The inode that the entry points to.
    pub(super) link: Link,
}

/// Outcome of a search.
#[derive(Debug, Clone, Copy)]
pub(super) enum SearchResult {
    /// The name is here.
    Hit(Hit),
    /// The name is not among the `entries` entries of the area.
    Miss {
        /// Entries in use.
        entries: u32,
    },
}

/// Searches for `name`. This is the hot loop of lookups, so it compares hashes first, and does not validate the stored
/// hash or the name of other entries.
pub(super) fn find(block: BlockAddr, area: &[u8], name: &[u8], hash: u32) -> Result<SearchResult, FsError> {
    let mut offset = 0;
    let mut previous = None;
    let mut entries = 0;
    while let Some(rest) = area.get(offset..).filter(|rest| !rest.is_empty()) {
        let chain_error = CorruptKind::DirentChain { offset };
        let (raw, tail) = RawDirent::ref_from_prefix(rest).map_err(|_| chain_error.at(block))?;
        let rec_len = usize::from(raw.rec_len.get());
        if rec_len < DIRENT_HEADER_BYTES || rec_len % 8 != 0 || rec_len > rest.len() {
            return Err(chain_error.at(block));
        }
        let formal = raw.inum.formal.get();
        match InodeNo::new(raw.inum.addr.get()).filter(|_| formal != 0) {
            None if offset != 0 => return Err(CorruptKind::DirentFreeInMiddle { offset }.at(block)),
            None => {}
            Some(ino) => {
                let name_len = usize::from(raw.name_len.get());
                if name_len == 0 || dirent::space_for(name_len) > rec_len {
                    return Err(CorruptKind::DirentName { offset }.at(block));
                }
                if raw.hash.get() == hash && tail.get(..name_len) == Some(name) {
                    let number = raw.kind.get();
                    let kind = FileKind::from_dirent(u32::from(number))
                        .ok_or_else(|| CorruptKind::DirentKind { offset, kind: number }.at(block))?;
                    return Ok(SearchResult::Hit(Hit { offset, previous, link: Link { ino, formal, kind } }));
                }
                entries += 1;
            }
        }
        previous = Some(offset);
        offset += rec_len;
    }
    Ok(SearchResult::Miss { entries })
}

/// Free space for a new entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreeSpace {
    /// Offset of the entry whose record contains the space.
    offset: usize,
    /// Bytes that this entry needs itself; zero for a free one.
    used: usize,
    /// Bytes to the next entry.
    rec_len: usize,
}

/// Validates and counts the entries of an area, and finds the first free space of `space` bytes.
pub(super) fn count_and_find_space(
    block: BlockAddr,
    area: &[u8],
    space: usize,
) -> Result<(u32, Option<FreeSpace>), FsError> {
    let mut count = 0;
    let mut free = None;
    for entry in dirent::entries(block, area) {
        let entry = entry?;
        count += u32::from(entry.target.is_some());
        if free.is_none() && entry.rec_len - entry.used() >= space {
            free = Some(FreeSpace { offset: entry.offset, used: entry.used(), rec_len: entry.rec_len });
        }
    }
    Ok((count, free))
}

/// Writes an entry into the space that [`count_and_find_space`] has found in this area.
pub(super) fn insert(area: &mut [u8], free: FreeSpace, target: DirentTarget<'_>) {
    if free.used != 0 {
        dirent::set_rec_len(area, free.offset, free.used);
    }
    dirent::write(area, free.offset + free.used, free.rec_len - free.used, target);
}

/// Removes an entry that [`find`] has found in this area.
pub(super) fn remove(area: &mut [u8], hit: Hit) {
    let Some(previous) = hit.previous else {
        return dirent::set_free(area, hit.offset);
    };
    let len = rec_len(area, previous) + rec_len(area, hit.offset);
    dirent::set_rec_len(area, previous, len);
}

fn rec_len(area: &[u8], offset: usize) -> usize {
    let raw = area.get(offset..).and_then(|rest| RawDirent::ref_from_prefix(rest).ok());
    raw.map_or(0, |(raw, _)| usize::from(raw.rec_len.get()))
}

/// Packs the entries of `from` whose hash is `wanted` into `to`, and returns their number. `to` must be at least as
/// large as the used part of `from`.
pub(super) fn repack(
    block: BlockAddr,
    from: &[u8],
    to: &mut [u8],
    wanted: impl Fn(u32) -> bool,
) -> Result<u16, FsError> {
    dirent::clear(to);
    let mut count = 0u16;
    let mut at = 0;
    let mut last = 0;
    for entry in dirent::entries(block, from) {
        let entry = entry?;
        if !entry.target.is_some_and(|target| wanted(target.hash)) {
            continue;
        }
        let used = entry.used();
        // Copy the whole record, to keep its readahead hint.
        if let (Some(record), Some(destination)) =
            (from.get(entry.offset..entry.offset + used), to.get_mut(at..at + used))
        {
            destination.copy_from_slice(record);
        }
        dirent::set_rec_len(to, at, used);
        count = count.saturating_add(1);
        last = at;
        at += used;
    }
    let rest = to.len() - last;
    dirent::set_rec_len(to, last, rest);
    Ok(count)
}
