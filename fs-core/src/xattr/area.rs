//! Manages the space of the extended attribute records in one block, without I/O.
//!
//! Invariants
//! * Only the first record of a block is ever marked free. Any other removed record is merged into its predecessor.
//! * A new record takes all of a free record, or all the spare space of another record.

use crate::format::meta;
use crate::format::xattr::{self, NewRecord, XattrRecord};

/// Makes the whole of a new block free. Its metadata header is there already.
pub(super) fn clear(block: &mut [u8]) {
    let len = block.len().saturating_sub(meta::HEADER_BYTES);
    xattr::write_free(block, meta::HEADER_BYTES, len);
}

/// Whether the block has no attribute, and no free record that owns value blocks.
pub(super) fn is_empty(records: &[XattrRecord], block: &[u8]) -> bool {
    records.iter().all(|record| record.namespace.is_none() && record.blocks(block).is_empty())
}

/// The index of a record with `bytes` of free space. No free record may own value blocks.
pub(super) fn find_space(records: &[XattrRecord], bytes: usize) -> Option<usize> {
    records.iter().position(|record| record.free_bytes() >= bytes)
}

/// Writes a new record into the space that [`find_space`] has found.
pub(super) fn insert(records: &[XattrRecord], index: usize, block: &mut [u8], new: &NewRecord<'_>) {
    let Some(record) = records.get(index) else { return };
    let used = if record.namespace.is_some() { record.used() } else { 0 };
    if used > 0 {
        xattr::set_len(block, record.offset, used);
    }
    xattr::write_record(block, record.offset + used, record.len.saturating_sub(used), new);
}

/// Removes a record. The caller frees or reuses its value blocks.
pub(super) fn remove(records: &[XattrRecord], index: usize, block: &mut [u8]) {
    let Some(record) = records.get(index) else { return };
    match index.checked_sub(1).and_then(|before| records.get(before)) {
        Some(before) => xattr::set_len(block, before.offset, before.len + record.len),
        None => xattr::write_free(block, record.offset, record.len),
    }
}
