//! The encoding of the file handles that OPEN and OPENDIR return.

/// The low bits of a handle give its kind, which says what RELEASE must undo. They are 0 if there is nothing to undo.
pub(super) const KIND_BITS: u32 = 3;
pub(super) const READER: u64 = 1;
pub(super) const WRITER: u64 = 2;
/// A writer that can also map the file for writing.
pub(super) const MAPPER: u64 = 3;
/// A directory handle that uses the kernel's readdir cache.
pub(super) const READDIR_CACHE: u64 = 4;

pub(super) const fn kind_of(handle: u64) -> u64 {
    handle & ((1 << KIND_BITS) - 1)
}
