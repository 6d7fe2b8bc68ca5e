//! Implements directories: lookup, readdir, and the insertion and removal of entries.
//!
//! A small (stuffed) directory keeps its entries in its dinode. A larger one has a hash table of 2^depth slots, indexed
//! by the upper bits of a name's hash, that point to leaves. A leaf of lower depth than the table fills an aligned
//! range of slots. The table is the directory's content: first in the dinode, later in the blocks of a pointer tree.
//!
//! ```text
//! dinode ─▶ (indirect blocks) ─▶ table block: slot slot slot slot …
//!                                               └──┬──┘    └─▶ leaf ─▶ leaf    chains: at depth 17 only
//!                                                 leaf
//! ```
//!
//! Invariants
//! * The caller holds the directory's glock, has parsed its dinode and writes the [`Dinode`] back after a change, in
//!   the same transaction. After an error it drops both the transaction and the [`Dinode`].
//! * A leaf is read, checked and changed as a whole; lookups read one block per level and copy nothing.
//! * Leaves are never merged. An entry's position in the order of [`read`] depends only on its name.

mod area;
mod change;
mod cookie;
mod free;
mod leaf;
mod lookup;
mod readdir;
mod table;
#[cfg(test)]
mod tests;
pub(crate) mod verify;

pub(crate) use change::{insert, remove, replace};
pub(crate) use cookie::CookieKey;
pub(crate) use free::{Progress, free_leaves};
pub use lookup::lookup;
pub(crate) use readdir::{leaves_after, read, read_after};

use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::dirent::{self, DirentTarget, NAME_BYTES_MAX};
use crate::format::receipt::Outcome;
use crate::types::{FileKind, InodeNo};

/// The entry that points to the directory itself.
pub const DOT: &[u8] = b".";
/// The entry that points to the directory's parent.
pub const DOT_DOT: &[u8] = b"..";

/// The target of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The inode.
    pub ino: InodeNo,
    /// The inode's formal number.
    pub formal: u64,
    /// The inode's type.
    pub kind: FileKind,
}

impl Link {
    fn named<'a>(&self, name: &'a [u8], hash: u32) -> DirentTarget<'a> {
        DirentTarget { ino: self.ino, formal: self.formal, hash, kind: self.kind, name }
    }

    /// The outcome of a change that has created or moved this inode.
    pub(crate) fn outcome(&self) -> Outcome {
        Outcome { ino: self.ino.get(), formal: self.formal }
    }
}

impl From<DirentTarget<'_>> for Link {
    fn from(target: DirentTarget<'_>) -> Self {
        Self { ino: target.ino, formal: target.formal, kind: target.kind }
    }
}

/// Writes `.` and `..` of a new directory after the dinode header in `block`. Its [`Dinode`] must have 2 entries,
/// height 0, and the size of the stuffed area.
pub(crate) fn new_directory(block: &mut [u8], ino: InodeNo, formal: u64, parent: InodeNo, parent_formal: u64) {
    let area = area::part_mut(block, dinode::HEADER_BYTES);
    area.fill(0);
    let dot = Link { ino, formal, kind: FileKind::Directory };
    let dot_dot = Link { ino: parent, formal: parent_formal, kind: FileKind::Directory };
    let first = dirent::space_for(DOT.len());
    let rest = area.len().saturating_sub(first);
    dirent::write(area, 0, first, dot.named(DOT, dirent::hash(DOT)));
    dirent::write(area, first, rest, dot_dot.named(DOT_DOT, dirent::hash(DOT_DOT)));
}

/// Whether the directory has no entries except `.` and `..`.
///
/// # Errors
/// `DirectoryEntries` if its entry count is below 2.
pub(crate) fn is_empty(dir: &Dinode) -> Result<bool, FsError> {
    if dir.entries < 2 {
        return Err(CorruptKind::DirectoryEntries { entries: dir.entries }.at(dir.ino.addr()));
    }
    Ok(dir.entries == 2)
}

/// Checks that `name` is a valid file name.
fn check_name(name: &[u8]) -> Result<(), FsError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(FsError::NameTooLong);
    }
    if name.is_empty() || name.iter().any(|byte| matches!(byte, 0 | b'/')) {
        return Err(FsError::Invalid("a file name must not be empty or contain '/' or NUL"));
    }
    Ok(())
}
