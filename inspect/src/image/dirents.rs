//! Finds the directory entries in an area that may be corrupt.

use fs_core::format::dirent::{self, DIRENT_HEADER_BYTES, NAME_BYTES_MAX, RawDirent};
use zerocopy::FromBytes;

/// A directory entry, valid or not.
pub(super) struct Entry<'a> {
    /// Offset in the area.
    pub(super) offset: usize,
    pub(super) header: &'a RawDirent,
    /// Empty for a free entry. Never extends beyond the record.
    pub(super) name: &'a [u8],
}

/// The entries of `area`, and the offset at which their chain breaks, if it does. From there on, only entries whose
/// name matches its hash are returned.
pub(super) fn find(area: &[u8]) -> (Vec<Entry<'_>>, Option<usize>) {
    let mut entries = Vec::new();
    let mut offset = 0;
    while offset < area.len() {
        let record = entry_at(area, offset, true);
        let Some(entry) = record else {
            let candidates = (offset..area.len()).step_by(8).filter_map(|offset| entry_at(area, offset, false));
            let is_intact = |entry: &Entry<'_>| dirent::hash(entry.name) == entry.header.hash.get();
            entries.extend(candidates.filter(|entry| !entry.name.is_empty() && is_intact(entry)));
            return (entries, Some(offset));
        };
        offset += usize::from(entry.header.rec_len.get());
        entries.push(entry);
    }
    (entries, None)
}

/// With `is_chained`, the record length must be valid.
fn entry_at(area: &[u8], offset: usize, is_chained: bool) -> Option<Entry<'_>> {
    let mut record = area.get(offset..)?;
    let (header, _) = RawDirent::ref_from_prefix(record).ok()?;
    if is_chained {
        let len = usize::from(header.rec_len.get());
        record = record.get(..len).filter(|_| len.is_multiple_of(8))?;
    }
    let tail = record.get(DIRENT_HEADER_BYTES..)?;
    let is_free = header.inum.addr.get() == 0 && header.inum.formal.get() == 0;
    let name_len = usize::from(header.name_len.get());
    let name = tail.get(..name_len).filter(|_| !is_free && name_len <= NAME_BYTES_MAX).unwrap_or_default();
    Some(Entry { offset, header, name })
}
