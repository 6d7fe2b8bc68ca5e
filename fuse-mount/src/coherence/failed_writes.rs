//! Undoes what the kernel does after a failed write.
//!
//! * After a failed extending O_DIRECT write, the kernel truncates the file to its `i_size`. On a shared mount that
//!   would discard a peer's appends, so the daemon ignores the request.
//! * After a failed cached write, Linux 7.3 keeps showing the data. The daemon invalidates the range.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use fs_core::attr::SetAttr;
use parking_lot::Mutex;

use crate::kernel::{NodeId, Notifier, Process};

/// The kernel truncates at once, so this only has to exceed the number of threads whose writes fail together.
const THREADS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct FailedWrites {
    /// Threads whose last write failed, newest last.
    threads: Mutex<VecDeque<(u32, NodeId)>>,
    /// Files with an invalidation in progress, once for each.
    invalidating: Arc<Mutex<Vec<NodeId>>>,
}

impl FailedWrites {
    /// A write of `process` is about to fail.
    pub(super) fn expect_truncation(&self, node: NodeId, process: Process) {
        let mut threads = self.threads.lock();
        threads.retain(|(pid, _)| *pid != process.pid);
        threads.push_back((process.pid, node));
        if threads.len() > THREADS_MAX {
            threads.pop_front();
        }
    }

    /// Whether `change` comes from the kernel, and not from a process that truncates the file after the error.
    pub(super) async fn is_kernel_truncation(&self, node: NodeId, change: &SetAttr, process: Process) -> bool {
        let has_failed = {
            let mut threads = self.threads.lock();
            let index = threads.iter().position(|failed| *failed == (process.pid, node));
            index.and_then(|index| threads.remove(index)).is_some()
        };
        let only_size =
            SetAttr { size_bytes: change.size_bytes, drop_privileges: change.drop_privileges, ..SetAttr::default() };
        has_failed
            && change.size_bytes.is_some()
            && *change == only_size
            && process.is_in_write_call().await
            // An io_uring worker can run a real truncation next.
            && !process.is_in_truncate()
    }

    /// To be called before the reply. The invalidation completes when the kernel unlocks the pages after it.
    pub(super) fn invalidate(&self, kernel: Notifier, node: NodeId, range: Range<u64>) {
        let files = Arc::clone(&self.invalidating);
        files.lock().push(node);
        tokio::task::spawn_blocking(move || {
            // This fails only if the kernel has evicted the inode.
            kernel.invalidate_pages(node, range.start, range.end - range.start).ok();
            let mut files = files.lock();
            if let Some(this) = files.iter().position(|file| *file == node) {
                files.swap_remove(this);
            }
        });
    }

    /// Whether an open could overtake an invalidation of the file.
    pub(super) fn is_invalidating(&self, node: NodeId) -> bool {
        self.invalidating.lock().contains(&node)
    }
}
