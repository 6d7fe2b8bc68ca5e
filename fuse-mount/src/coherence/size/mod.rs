//! Keeps the kernel's `i_size` of each open file equal to the size of that file.
//!
//! The kernel uses `i_size` without a request: in page faults, splice(2), asynchronous reads and appends.
//!
//! Invariant: **while a file is open on a node, its `i_size` is never above the file's size, and never below the size
//! that the last finished call of any node has left.** Four rules keep it:
//! 1. A call that grows a file returns only when each node that has it open has raised `i_size` (`peers`, `raise`).
//! 2. A truncation first has those nodes lower `i_size`, and only then removes the data (`truncation`, `floors`).
//! 3. A node demotes the glock only between two system calls (`calls`).
//! 4. A partial last page is dropped only when no reader holds it (`pages::last_page`).
//!
//! No reply to GETATTR, LOOKUP or READDIRPLUS resizes an open file: the kernel is made to discard it (`reports`).
//!
//! A file shrinks without rule 2 while it is closed here, when recovery undoes a failed node's appends, by a call on a
//! node of the previous release, and beside a local call that cannot end first. `i_size` is then *in excess*, until
//! `excess` has lowered it.
//!
//! `state` and `watches` are the state machines, and `wire` has the messages.

mod calls;
mod excess;
mod floors;
mod peers;
mod raise;
mod reports;
mod state;
mod truncation;
mod watches;
mod wire;

pub(super) use calls::WaitingDemotion;
use fuse::FuseNodeId;
pub(crate) use state::CallKind;
pub(super) use state::{KernelSize, Sample, SizeEffect};
pub(super) use watches::Watches;
pub(super) use wire::Message;

use super::cache::KernelCache;
use super::table::CacheTable;

impl CacheTable {
    pub(super) fn size(&self, node: FuseNodeId) -> Option<&KernelSize> {
        Some(&self.inodes.get(&node)?.attributes.as_ref()?.size)
    }

    /// Runs `work` on the state of `i_size`. Its second argument is the floor, above which no size may be given.
    pub(super) fn with_size<T>(&mut self, node: FuseNodeId, work: impl FnOnce(&mut KernelSize, u64) -> T) -> Option<T> {
        let cached = self.inodes.get_mut(&node)?.attributes.as_mut()?;
        let before = cached.size.sample();
        let result = work(&mut cached.size, self.watches.floor(node).unwrap_or(u64::MAX));
        cached.size.check_invariants(node.0);
        if cached.size.sample() != before {
            cached.drop_kept_replies();
        }
        Some(result)
    }

    pub(super) fn is_open(&self, node: FuseNodeId) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.is_open())
    }
}

impl KernelCache {
    pub(super) fn with_size<T>(&self, node: FuseNodeId, work: impl FnOnce(&mut KernelSize, u64) -> T) -> Option<T> {
        self.table.lock().with_size(node, work)
    }

    /// As [`KernelCache::with_size`], and wakes the tasks that may wait for the change.
    pub(super) fn update_size(&self, node: FuseNodeId, change: impl FnOnce(&mut KernelSize, u64)) {
        self.with_size(node, change);
        self.changed.notify_waiters();
    }

    pub(super) fn size_matches(&self, node: FuseNodeId, condition: impl FnOnce(&KernelSize) -> bool) -> bool {
        self.table.lock().size(node).is_some_and(condition)
    }

    /// Take this before the file's size is read.
    pub(super) fn sample(&self, node: FuseNodeId) -> Sample {
        self.table.lock().size(node).map(KernelSize::sample).unwrap_or_default()
    }
}
