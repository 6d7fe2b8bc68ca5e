//! Defines the permission checks that need more of the calling process's credentials than its user and primary group.

use crate::types::{InodeNo, Ownership};

/// Checks permissions for the operation that is being polled. The operation holds glocks, so no method may wait for the
/// volume.
pub trait CallerCredentials: std::fmt::Debug + Send + Sync {
    /// Whether the process is in the group of a file that it changes.
    fn is_in_group(&self, gid: u32) -> bool;
    /// Whether it may remove an entry of a sticky `directory`. `owners` are those of the directory and of the entry.
    fn may_remove(&self, directory: InodeNo, owners: [Ownership; 2]) -> bool;
    /// Whether a rename may move the entry `name` of `directory`, which has turned out to be that of `inode`.
    fn may_move(&self, _directory: InodeNo, _name: &[u8], _inode: InodeNo) -> bool {
        true
    }
    /// The process's user.
    fn uid(&self) -> Option<u32> {
        None
    }
    /// The calling thread, if it is known.
    fn thread(&self) -> Option<u32> {
        None
    }
    /// The only inode number for which `may_move` is true, if there is such a restriction.
    fn cached_target(&self, _directory: InodeNo, _name: &[u8]) -> Option<u64> {
        None
    }
}
