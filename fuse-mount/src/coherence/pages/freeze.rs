//! Empties the page cache of mappable files for a freeze, and keeps it empty until the thaw.
//!
//! A write-through that waits for the thaw may have a page locked. No invalidation must need that page, because a
//! change that the freeze waits for can be waiting for the invalidation. Write-throughs are therefore *parked* only
//! while their file has no cached pages, and the freeze barrier closes only once that holds for all files.

use std::sync::Arc;

use fuse::{Errno, FuseNodeId};
use futures_util::FutureExt;
use futures_util::future::join_all;

use super::invalidation::STUCK_AFTER_MAX;
use super::{ALL, PageInvalidation, STUCK_AFTER};
use crate::coherence::cache::KernelCache;
use crate::coherence::file::File;
use crate::coherence::probes::unless_killed;
use crate::coherence::table::CacheTable;

/// A write-through that may cache pages. A freeze waits until this is dropped.
pub(super) struct AdmittedWrite<'a>(&'a KernelCache);

impl Drop for AdmittedWrite<'_> {
    fn drop(&mut self) {
        let pages = &mut self.0.table.lock().pages;
        pages.admitted_writes -= 1;
        if pages.write_delay.is_some() {
            self.0.changed.notify_waiters();
        }
    }
}

impl KernelCache {
    /// Invalidates all writable pages. READs for pages that a mapping could dirty wait until [`KernelCache::thaw`].
    pub(crate) async fn block_stores(self: &Arc<Self>) {
        self.table.lock().pages.is_frozen = true;
        self.invalidate_writable(|file| file.opens() > 0 || file.is_writable()).await;
    }

    /// As [`KernelCache::block_stores`]. Write-throughs wait too, so no such page is cached from the return on.
    pub(crate) async fn freeze(self: &Arc<Self>) {
        self.table.lock().pages.write_delay = Some(STUCK_AFTER);
        self.block_stores().await;
        let is_settled = |table: &CacheTable| {
            table.pages.write_delay.is_none()
                || table.pages.admitted_writes == 0 && table.select_files(File::may_be_mapped).is_empty()
        };
        while !is_settled(&self.table.lock()) && !mutant!(WriteAtFreezeBarrier) {
            self.wait_until(|table| table.pages.write_delay.is_none() || table.pages.admitted_writes == 0).await;
            self.invalidate_writable(File::may_be_mapped).await;
        }
    }

    async fn invalidate_writable(self: &Arc<Self>, is_selected: fn(&File) -> bool) {
        let nodes = self.table.lock().select_files(is_selected);
        // A freeze waits for running truncations anyway. It can leave nothing to a later invalidation, which would wait
        // for the page of a parked write-through.
        let is_freeze = self.table.lock().pages.write_delay.is_some();
        let begin = |node| {
            let mut invalidation = self.begin_invalidation(node, ALL, true);
            (invalidation.passes_inode_lock, invalidation.leaves_held_back) = (is_freeze, !is_freeze);
            invalidation
        };
        let invalidations: Vec<PageInvalidation> = nodes.into_iter().map(begin).collect();
        join_all(invalidations.iter().map(PageInvalidation::invalidate_after_reads)).await;
    }

    pub(crate) fn thaw(&self) {
        let mut table = self.table.lock();
        (table.pages.is_frozen, table.pages.write_delay) = (false, None);
        for node in table.select_files(File::has_parked_reads) {
            table.with_file(node, |file| file.admit_unless_blocked(false));
        }
        self.changed.notify_waiters();
    }

    /// Parks a write-through during a freeze. It is admitted early if the file's invalidation does not end, because
    /// that may be waiting for the writer's page. Each admission doubles the delay, so that slow invalidations end too.
    ///
    /// # Errors
    /// `EINTR` if the requester was killed.
    pub(super) async fn admit_write(&self, node: FuseNodeId) -> Result<AdmittedWrite<'_>, Errno> {
        let may_park = |table: &CacheTable| table.pages.write_delay.is_some() && !table.file(node).may_be_mapped();
        let mut is_overdue = false;
        loop {
            let delay = {
                let mut table = self.table.lock();
                match table.pages.write_delay {
                    Some(delay) if (!is_overdue || may_park(&table)) && !mutant!(WriteAtFreezeBarrier) => delay,
                    delay => {
                        table.pages.write_delay = delay.map(|delay| (delay * 2).min(STUCK_AFTER_MAX));
                        table.pages.admitted_writes += 1;
                        return Ok(AdmittedWrite(self));
                    }
                }
            };
            tracing::debug!(inode = node.0, reason = "the volume is frozen", "write parked");
            unless_killed(self.wait_until(|table| !may_park(table)).map(Ok)).await?;
            let invalidated = self.wait_until(|table| table.pages.write_delay.is_none() || may_park(table));
            is_overdue = self.clock.timeout(delay, invalidated).await.is_none();
        }
    }
}
