//! Has the kernel write back and invalidate a file's pages, while new READs are *parked* (delayed).
//!
//! A parked READ has its pages locked, so the kernel's invalidation may wait for it. A blocked invalidation therefore
//! admits each parked READ and invalidates its pages again, or else skips those pages, which are empty.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fs_core::glock::service::{self, Done};
use fuse::requester::Intent;
use fuse::{FuseNodeId, Requester};
use futures_util::future::OptionFuture;

use super::STUCK_AFTER;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::file::ranges::ALL;
use crate::coherence::file::{File, Task};
use crate::coherence::kernel::{Action, Kernel};
use crate::coherence::probes::WARN_AFTER;
use crate::coherence::timeouts::CALL_MAX;

pub(super) const STUCK_AFTER_MAX: Duration = Duration::from_secs(1);

/// An invalidation of `range`. It parks the file's new READs until it is dropped.
#[derive(Debug)]
pub struct PageInvalidation {
    pub(super) cache: Arc<KernelCache>,
    pub(super) node: FuseNodeId,
    pub(super) range: Range<u64>,
    pub(super) keeps_readable: bool,
    /// The requester holds no inode lock, so the invalidation may wait for that lock, and with it for the writeback
    /// that the kernel holds back.
    pub(in super::super) passes_inode_lock: bool,
    /// The pages must only become inaccessible. The holder of the inode lock may be waiting for a peer or the lease, so
    /// the writeback that it holds back is left to the next invalidation.
    pub(super) leaves_held_back: bool,
    /// A reader may hold the partial last page, and the file may grow afterwards.
    pub(in super::super) spares_last_page: bool,
    /// No READ of `range` is admitted.
    pub(super) is_excluding: bool,
}

impl PageInvalidation {
    fn has_work(&self, file: &File) -> bool {
        (file.is_writable() || !self.keeps_readable)
            && if self.leaves_held_back { file.has_readable(&self.range) } else { file.has_cached(&self.range) }
    }

    fn begin_notification(&self, file: &mut File) -> Option<Range<u64>> {
        if !self.leaves_held_back {
            file.recall_held_back(&self.range);
        }
        file.begin_notification(&self.range)
    }

    /// Returns when the kernel has none of the pages to be invalidated. READs in flight may cache more.
    pub(crate) async fn invalidate(&self) {
        if self.is_complete() {
            return;
        }
        let cache = &self.cache;
        let node = self.node;
        let _invalidator = cache.begin(node, Task::Invalidator);
        let mut stuck_after = STUCK_AFTER;
        let mut spares_last_page = self.spares_last_page && !mutant!(DropHeldPage);
        while !self.is_complete() {
            spares_last_page = spares_last_page && self.drop_last_page().await;
            if self.spares_last_page {
                self.outlast_zero_pages().await;
            }
            match cache.with_file(node, |file| self.begin_notification(file)) {
                Some(range) => {
                    let mut notification = NotificationGuard { invalidation: self, is_done: false };
                    self.notify(range, &mut stuck_after).await;
                    notification.is_done = true;
                }
                None => cache.wait_while(node, |file| file.is_notifying() && self.has_work(file)).await,
            }
        }
    }

    /// Has the kernel write back and invalidate `range`. Each time that this has been blocked for `stuck_after`, the
    /// parked READs of `self.range` are admitted, and `stuck_after` doubles for the next call.
    pub(super) async fn notify(&self, range: Range<u64>, stuck_after: &mut Duration) {
        let mut parts = vec![range];
        while let Some(part) = parts.pop() {
            tokio::select! {
                biased;
                () = self.notify_part(part.clone(), stuck_after) => {}
                withheld = self.until_withheld(&part) => {
                    let rest = [part.start..withheld.start, withheld.end..part.end];
                    parts.extend(rest.into_iter().filter(|rest| !rest.is_empty()));
                }
            }
        }
    }

    async fn until_withheld(&self, range: &Range<u64>) -> Range<u64> {
        loop {
            self.cache.clock.sleep(STUCK_AFTER).await;
            let table = self.cache.table.lock();
            if let Some(withheld) = table.file(self.node).withheld(range, table.pages.is_frozen) {
                return withheld;
            }
        }
    }

    async fn notify_part(&self, range: Range<u64>, stuck_after: &mut Duration) {
        let cache = &self.cache;
        let node = self.node;
        let Some(kernel) = cache.kernel() else { return };
        let is_writable = cache.file(node, File::is_writable) && !mutant!(SkipLateWriteback);
        tracing::debug!(
            inode = node.0,
            start = range.start,
            end = range.end,
            may_be_dirty = is_writable,
            "invalidating pages"
        );
        let mut notified = std::pin::pin!(cache.while_serving(async {
            let disturbance = cache.disturb(node);
            let _dropped = disturbance.as_ref().and_then(|_| cache.drop_pinned(node));
            if let Some(disturbance) = &disturbance {
                disturbance.await_replies().await;
            }
            kernel.invalidate_pages(node, range.clone()).await;
            if is_writable {
                self.await_writeback(kernel, range).await;
            }
        }));
        let interval = *stuck_after;
        let mut waited = Duration::ZERO;
        let mut is_blocked = false;
        while cache.clock.timeout(interval, &mut notified).await.is_none() {
            tracing::debug!(inode = node.0, reason = "the invalidation is blocked or slow", "admitting parked READs");
            cache.admit_parked(node, &self.range);
            is_blocked = true;
            *stuck_after = (interval * 2).min(STUCK_AFTER_MAX);
            waited += interval;
            if waited >= WARN_AFTER {
                waited = Duration::ZERO;
                tracing::warn!(
                    inode = node.0,
                    "glock demotion waits for the kernel to write back and invalidate pages"
                );
            }
        }
        // A reader whose pages were dropped before it could use them sends another READ at once. If that arrives only
        // after the next notification was chosen, it blocks that one too, and so on without end.
        let is_blocked_again = interval > STUCK_AFTER && is_blocked;
        if is_blocked_again && !mutant!(InvalidateWithoutPause) {
            cache.clock.sleep(STUCK_AFTER).await;
        }
    }

    /// Waits for writeback that outlasts the notification. Before Linux 6.16 the kernel writes back copies of pages,
    /// which an invalidation does not wait for. It also holds them back while a thread truncates or syncs the file, and
    /// sends them before that thread releases the inode lock.
    pub(super) async fn await_writeback(&self, kernel: &dyn Kernel, range: Range<u64>) {
        let cache = &self.cache;
        let node = self.node;
        let Some(sent) = kernel.await_writeback(node, range.clone()) else { return };
        sent.await;
        if self.leaves_held_back {
            cache.with_file(node, File::leave_held_back);
        }
        if self.passes_inode_lock && cache.file(node, File::may_hold_back_writeback) && !mutant!(SkipHeldWriteback) {
            // `fs-core` starts invalidations too. The probe may find the inode among the thread's descriptors.
            let requester = Requester::new(fuse::polled::thread(), Intent::default());
            let mut passed = std::pin::pin!(cache.probe(&requester, node, Action::PassInodeLock));
            // A request that is being served holds the lock instead, and may be waiting for this invalidation.
            let mut until = cache.now() + CALL_MAX;
            let is_served = || cache.file(node, |file| file.size.is_serving() || file.runs(Task::DirectWrite));
            while cache.clock.timeout(STUCK_AFTER, &mut passed).await.is_none() {
                if cache.file(node, |file| file.size.is_truncating()) {
                    until = cache.now() + CALL_MAX;
                } else if cache.now() >= until || is_served() && !mutant!(AwaitServedWrite) {
                    break;
                }
                // The holder may be a direct write, which waits in the kernel for the pages of its own range.
                cache.admit_parked(node, &ALL);
            }
            OptionFuture::from(kernel.await_writeback(node, range)).await;
        }
    }

    /// As `invalidate`, including the pages of READs in flight.
    pub(super) async fn invalidate_after_reads(&self) {
        while self.cache.file(self.node, |file| file.is_reading() || self.has_work(file)) {
            self.invalidate().await;
            self.cache.wait_while(self.node, |file| file.is_reading() && !self.has_work(file)).await;
        }
    }

    /// As `invalidate_after_reads`. From then on, other invalidations admit no READ of these pages either.
    pub(super) async fn exclude(&mut self) {
        while !self.is_excluding {
            self.invalidate_after_reads().await;
            self.is_excluding = self.cache.with_file(self.node, |file| file.exclude(&self.range));
        }
    }

    pub(in super::super) fn is_complete(&self) -> bool {
        !self.cache.file(self.node, |file| self.has_work(file))
    }
}

impl service::CacheInvalidation for PageInvalidation {
    fn run(&mut self) -> Done<'_> {
        if mutant!(IgnoreBlockedPages) {
            return Box::pin(async { _ = self.cache.clock.timeout(POLL, self.invalidate()).await });
        }
        Box::pin(self.invalidate())
    }

    fn is_complete(&self) -> bool {
        Self::is_complete(self)
    }
}

impl Drop for PageInvalidation {
    fn drop(&mut self) {
        let excluded = self.is_excluding.then_some(&self.range);
        if self.cache.with_pages(self.node, |file, is_frozen| file.end_invalidation(excluded, is_frozen)) {
            self.cache.changed.notify_waiters();
        }
    }
}

/// Ends one notification even if its task is cancelled, as that of a freeze is after a timeout.
struct NotificationGuard<'a> {
    invalidation: &'a PageInvalidation,
    is_done: bool,
}

impl Drop for NotificationGuard<'_> {
    fn drop(&mut self) {
        self.invalidation.cache.update_file(self.invalidation.node, |file| file.end_notification(self.is_done));
    }
}
