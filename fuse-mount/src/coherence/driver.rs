//! Connects the drivers in `pages` and `size` to the state machine of a [`File`].

use std::sync::Arc;
use std::time::Duration;

use fuse::FuseNodeId;

use super::cache::KernelCache;
use super::file::{File, Task};
use super::table::CacheTable;

/// Counts a [`Task`] until it is dropped.
#[derive(Debug)]
pub(crate) struct Running {
    pub(super) cache: Arc<KernelCache>,
    node: FuseNodeId,
    task: Task,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.cache.update_file(self.node, |file| file.end(self.task));
    }
}

impl KernelCache {
    pub(super) fn file<T>(&self, node: FuseNodeId, query: impl FnOnce(&File) -> T) -> T {
        query(self.table.lock().file(node))
    }

    /// Passes an event for which no task waits.
    pub(super) fn with_file<T>(&self, node: FuseNodeId, event: impl FnOnce(&mut File) -> T) -> T {
        self.table.lock().with_file(node, event)
    }

    /// Passes an event, and wakes the tasks that may wait for it.
    pub(super) fn update_file(&self, node: FuseNodeId, event: impl FnOnce(&mut File)) {
        self.with_file(node, event);
        self.changed.notify_waiters();
    }

    /// As [`KernelCache::with_file`], for an event that depends on whether the volume is frozen.
    pub(super) fn with_pages<T>(&self, node: FuseNodeId, event: impl FnOnce(&mut File, bool) -> T) -> T {
        let mut table = self.table.lock();
        let is_frozen = table.pages.is_frozen;
        table.with_file(node, |file| event(file, is_frozen))
    }

    pub(super) fn begin(self: &Arc<Self>, node: FuseNodeId, task: Task) -> Running {
        self.with_file(node, |file| file.begin(task));
        Running { cache: Arc::clone(self), node, task }
    }

    pub(super) fn runs(&self, node: FuseNodeId, task: Task) -> bool {
        self.file(node, |file| file.runs(task))
    }

    pub(super) fn is_open(&self, node: FuseNodeId) -> bool {
        self.file(node, File::is_open)
    }

    pub(super) async fn wait_until(&self, condition: impl Fn(&CacheTable) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.table.lock()) {
                return;
            }
            changed.await;
        }
    }

    pub(super) async fn wait_while(&self, node: FuseNodeId, condition: impl Fn(&File) -> bool) {
        self.wait_until(|table| !condition(table.file(node))).await;
    }

    /// Waits until no such task runs.
    pub(super) async fn await_end(&self, node: FuseNodeId, task: Task) {
        self.wait_while(node, |file| file.runs(task)).await;
    }

    /// Waits while `condition` holds, but at most for `limit`.
    pub(super) async fn yield_while(
        &self,
        node: FuseNodeId,
        (limit, reason): (Duration, &str),
        condition: impl Fn(&File) -> bool,
    ) {
        if self.file(node, &condition) {
            tracing::debug!(inode = node.0, reason, "request yields");
            self.clock.timeout(limit, self.wait_while(node, condition)).await;
        }
    }
}
