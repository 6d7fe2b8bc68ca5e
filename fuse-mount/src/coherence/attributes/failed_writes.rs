//! Recognises the truncation that the kernel issues after a failed write.
//!
//! After a failed extending `O_DIRECT` write, the kernel truncates the file to its `i_size`. On a shared mount that
//! would discard a peer's appends, so the daemon ignores the request.

use std::collections::VecDeque;

use fs_core::types::attr::SetAttr;
use fuse::{FuseNodeId, Process};
use parking_lot::Mutex;

/// The kernel truncates at once, so this only has to exceed the number of threads whose writes fail together.
const THREADS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct FailedWrites {
    /// Threads whose write to a file has failed, newest last. All threads outside the daemon's container are 0.
    threads: Mutex<VecDeque<(u32, FuseNodeId)>>,
}

impl FailedWrites {
    /// Records that a write of `process` is about to fail.
    pub(crate) fn expect_truncation(&self, node: FuseNodeId, process: Process) {
        let mut threads = self.threads.lock();
        threads.retain(|failed| *failed != (process.pid, node));
        threads.push_back((process.pid, node));
        if threads.len() > THREADS_MAX {
            threads.pop_front();
        }
    }

    /// Whether `change` may be the kernel's truncation. It can also come from a process that truncates after the error.
    /// Consumes the record of the failed write.
    pub(super) fn is_expected(&self, node: FuseNodeId, change: &SetAttr, process: Process) -> bool {
        let has_failed = {
            let mut threads = self.threads.lock();
            let index = threads.iter().position(|failed| *failed == (process.pid, node));
            index.and_then(|index| threads.remove(index)).is_some()
        };
        let only_size =
            SetAttr { size_bytes: change.size_bytes, drop_privileges: change.drop_privileges, ..SetAttr::default() };
        has_failed && change.size_bytes.is_some() && *change == only_size
    }
}
