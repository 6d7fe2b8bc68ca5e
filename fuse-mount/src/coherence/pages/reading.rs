//! Admits READs that fill the page cache, or *parks* them while the file's pages are being invalidated or the volume is
//! frozen.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fs_core::glock::interrupt;
use fuse::{Errno, FuseNodeId, Requester};
use tokio::sync::oneshot;

use super::file::{CachedFile, ParkedRead};
use super::ranges::overlap;
use crate::coherence::cache::KernelCache;
use crate::coherence::size::KernelSize;
use crate::coherence::timeouts::{READ_MAX, YIELD_MAX};

/// Longer than a READ's waits for a raise, each of which ends within a second with a result that a repetition lacks.
const OVERDUE_AFTER: Duration = READ_MAX.saturating_mul(2);

/// Long enough for a blocked invalidation to notice the READ and skip its pages.
const WITHDRAWN_FOR: Duration = Duration::from_millis(4);

/// A READ for the page cache that is being served.
#[derive(Debug)]
pub(super) struct AdmittedRead {
    pub(super) cache: Arc<KernelCache>,
    pub(super) node: FuseNodeId,
    pub(super) range: Range<u64>,
    /// A mapping may dirty the pages.
    pub(super) is_writable: bool,
}

impl Drop for AdmittedRead {
    fn drop(&mut self) {
        self.cache.update_file(self.node, |file| {
            if let Some(index) = file.reading.iter().position(|range| *range == self.range) {
                file.reading.swap_remove(index);
            }
            // Frees the vector's memory, because the record lasts as long as the file's pages.
            if file.reading.is_empty() {
                file.reading = Vec::new();
            }
        });
    }
}

impl AdmittedRead {
    /// Returns when this READ has been delaying an invalidation for too long, and must be withdrawn. Await it beside
    /// everything that the READ waits for outside the lock order, because that may be waiting for the invalidation.
    pub(super) async fn until_overdue(&self) {
        loop {
            self.cache.clock.sleep(OVERDUE_AFTER).await;
            if self.cache.file_matches(self.node, |file| file.invalidations > 0) && !mutant!(AwaitOverdueRead) {
                tracing::debug!(inode = self.node.0, reason = "it delays an invalidation", "READ withdrawn");
                return;
            }
        }
    }

    /// *Withdraws* this READ: its data is discarded, and it must begin again. Its pages are still empty, so
    /// invalidations skip them meanwhile.
    pub(super) async fn withdraw(self, pause: Duration) {
        let (cache, node, range) = (Arc::clone(&self.cache), self.node, self.range.clone());
        cache.with_file(node, |file| {
            file.note_empty(&range);
            file.withdrawn.push(range.clone());
        });
        let _withdrawn = WithdrawnRead { cache: &cache, node, range };
        drop(self);
        cache.clock.sleep(pause).await;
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
            if cache.size_matches(node, KernelSize::is_probing) { YIELD_MAX } else { cache.report_delay(node) };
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

/// Removes an entry of `CachedFile::withdrawn` when it is dropped.
struct WithdrawnRead<'a> {
    cache: &'a KernelCache,
    node: FuseNodeId,
    range: Range<u64>,
}

impl Drop for WithdrawnRead<'_> {
    fn drop(&mut self) {
        self.cache.with_file(self.node, |file| file.withdrawn.retain(|range| *range != self.range));
    }
}

impl KernelCache {
    pub(super) fn admit(
        self: &Arc<Self>,
        node: FuseNodeId,
        file: &mut CachedFile,
        range: Range<u64>,
        thread: u32,
    ) -> AdmittedRead {
        file.admit(range.clone(), thread);
        AdmittedRead { cache: Arc::clone(self), node, range, is_writable: file.writers > 0 }
    }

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
    ) -> Result<AdmittedRead, Errno> {
        if self.file_matches(node, |file| file.unsaved.overlaps(&range)) {
            tracing::debug!(inode = node.0, reason = "it would overwrite stores to a mapping", "READ refused");
            return Err(Errno::INTR);
        }
        let thread = requester.thread;
        loop {
            let admitted = self.table.lock().with_file(node, |file, is_frozen| {
                file.note_empty(&range);
                if file.admits_reads(is_frozen) {
                    return Ok(self.admit(node, file, range.clone(), thread));
                }
                let reason =
                    if file.invalidations > 0 { "pages are being invalidated" } else { "the volume is frozen" };
                tracing::debug!(inode = node.0, offset = range.start, reason, "READ parked");
                let (admit, admitted) = oneshot::channel();
                file.parked.push(ParkedRead { range: range.clone(), thread, admit });
                Err(admitted)
            });
            let admitted = match admitted {
                Ok(reading) => return Ok(reading),
                Err(admitted) => admitted,
            };
            tokio::select! {
                biased;
                admitted = admitted => if let Ok(reading) = admitted { return Ok(reading) },
                () = interrupt::wait_for_interrupt() => return Err(Errno::INTR),
            }
        }
    }

    /// Admits the parked READs that overlap `range`, except those that the file withholds.
    pub(crate) fn admit_parked(self: &Arc<Self>, node: FuseNodeId, range: &Range<u64>) {
        let mut undelivered = Vec::new();
        self.table.lock().with_file(node, |file, is_frozen| {
            for parked in std::mem::take(&mut file.parked) {
                if overlap(&parked.range, range) && !file.withholds(&parked.range, is_frozen) {
                    undelivered.extend(parked.admit.send(self.admit(node, file, parked.range, parked.thread)).err());
                } else {
                    file.parked.push(parked);
                }
            }
        });
        // Dropping an `AdmittedRead` locks the table, so it must happen outside the closure.
        drop(undelivered);
    }
}
