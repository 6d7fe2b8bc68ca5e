//! Admits READs that fill the page cache, or *parks* them while the file's pages are being invalidated or the volume is
//! frozen.

use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fuse::{Errno, FuseNodeId, Requester};
use futures_util::FutureExt;

use crate::coherence::cache::KernelCache;
use crate::coherence::file::{ReadId, Task};
use crate::coherence::probes::unless_killed;
use crate::coherence::timeouts::{READ_MAX, YIELD_MAX};

/// Longer than a READ's waits for a raise, each of which ends within a second with a result that a repetition lacks.
const OVERDUE_AFTER: Duration = READ_MAX.saturating_mul(2);

/// Long enough for a blocked invalidation to notice the READ and skip its pages.
const WITHDRAWN_FOR: Duration = Duration::from_millis(4);

/// A READ for the page cache. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct PageRead {
    pub(super) cache: Arc<KernelCache>,
    pub(super) node: FuseNodeId,
    id: ReadId,
    pub(super) range: Range<u64>,
    /// A mapping may dirty the pages.
    pub(super) is_writable: bool,
}

impl Drop for PageRead {
    fn drop(&mut self) {
        self.cache.update_file(self.node, |file| file.end_read(self.id));
    }
}

impl PageRead {
    /// Returns when this READ has been delaying an invalidation for too long, and must be withdrawn. Await it beside
    /// everything that the READ waits for outside the lock order, because that may be waiting for the invalidation.
    pub(super) async fn until_overdue(&self) {
        loop {
            self.cache.clock.sleep(OVERDUE_AFTER).await;
            if self.cache.runs(self.node, Task::Invalidation) && !mutant!(AwaitOverdueRead) {
                tracing::debug!(inode = self.node.0, reason = "it delays an invalidation", "READ withdrawn");
                return;
            }
        }
    }

    /// *Withdraws* this READ: its data is discarded, and it must begin again. Its pages are still empty, so
    /// invalidations skip them meanwhile.
    pub(super) async fn withdraw(self, pause: Duration) {
        self.cache.update_file(self.node, |file| file.withdraw_read(self.id));
        self.cache.clock.sleep(pause).await;
    }

    /// Withdraws a READ that has found `i_size` in excess, and adds the pause to `waited`. The call that lowers it may
    /// be waiting for an invalidation of these pages.
    ///
    /// # Errors
    /// `EINTR` if a report has not lowered it either. The error unlocks the pages. The kernel repeats a readahead once,
    /// and then passes the error to the process.
    pub(super) async fn yield_to_lowering(self, waited: &mut Duration) -> Result<(), Errno> {
        let (cache, node) = (&self.cache, self.node);
        let report_delay =
            if cache.file(node, |file| file.size.is_probing()) { YIELD_MAX } else { cache.report_delay(node) };
        if *waited >= report_delay {
            cache.lower_by_report(node);
        }
        if *waited >= report_delay + READ_MAX {
            let inode = self.node.0;
            tracing::warn!(
                inode,
                "the kernel has not accepted a smaller size in time; a read gets EINTR and can be repeated"
            );
            return Err(Errno::INTR);
        }
        *waited += WITHDRAWN_FOR;
        self.withdraw(WITHDRAWN_FOR).await;
        Ok(())
    }
}

impl KernelCache {
    /// Returns when a READ for the page cache may be served.
    ///
    /// # Errors
    /// `EINTR` if the requester was killed, or if the reply could overwrite [stores to a
    /// mapping](KernelCache::save_stores).
    pub(super) async fn begin_read(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        range: Range<u64>,
    ) -> Result<PageRead, Errno> {
        let (id, is_parked) = self.with_pages(node, |file, is_frozen| {
            (file.begin_read(range.clone(), requester.thread, is_frozen), file.blocks_reads(is_frozen))
        });
        let Some(id) = id else {
            tracing::debug!(inode = node.0, reason = "it would overwrite stores to a mapping", "READ refused");
            return Err(Errno::INTR);
        };
        if is_parked {
            let reason = "pages are being invalidated, or the volume is frozen";
            tracing::debug!(inode = node.0, offset = range.start, reason, "READ parked");
        }
        let mut read = PageRead { cache: Arc::clone(self), node, id, range, is_writable: false };
        let admitted = poll_fn(|context| self.with_file(node, |file| file.poll_read(id, context.waker())));
        read.is_writable = unless_killed(admitted.map(Ok)).await?;
        Ok(read)
    }

    /// Admits the parked READs that overlap `range`, except those that the file withholds.
    pub(crate) fn admit_parked(&self, node: FuseNodeId, range: &Range<u64>) {
        self.with_pages(node, |file, is_frozen| file.admit(range, is_frozen));
    }
}
