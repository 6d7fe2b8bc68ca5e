//! The kernel's page cache on a shared mount.
//!
//! Invariants:
//! * Pages are cached only while the node holds the inode's glock. While the file is open for writing, that glock is
//!   exclusive, because a mapping changes pages without a request.
//! * Before a demotion, and before a write that bypasses the page cache, a *recall* writes back and invalidates them.
//! * The kernel invalidates a page only when no request holds it, so no such request waits for the recall. New READs
//!   are parked; if the kernel turns out to wait for one, it is admitted and its pages are invalidated again.
//! * Read-only pages are invalidated before the first writer opens the file. So a node that waits for the exclusive
//!   glock has no pages that a demotion would wait for.

mod file;
#[cfg(test)]
mod tests;
mod write_through;

use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fs_core::interrupt;
use futures_util::FutureExt;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::inodes::unless_killed;
use crate::kernel::{Errno, NodeId, Notifier, requester};
use file::{File, Parked, overlap};

/// The whole file: the kernel has no larger offset.
pub(crate) const ALL: Range<u64> = 0..i64::MAX.unsigned_abs();

/// An invalidation that takes longer waits for a parked READ, or writes back many pages. In the second case admitting
/// READs could keep it from ever ending, so the time doubles with each attempt.
const STUCK_AFTER: Duration = Duration::from_millis(2);
const STUCK_AFTER_MAX: Duration = Duration::from_secs(1);
/// The longest time that a GETATTR yields to an invalidation, or a write to READs.
const YIELD_MAX: Duration = Duration::from_millis(50);
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The pages that contain `range`.
fn pages_of(range: &Range<u64>) -> Range<u64> {
    let page_bytes = rustix::param::page_size() as u64;
    range.start - range.start % page_bytes..range.end.min(ALL.end).next_multiple_of(page_bytes).min(ALL.end)
}

/// The cached pages of all files, by inode number.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    notifier: OnceLock<Notifier>,
    files: Mutex<HashMap<u64, File>>,
    /// No writable page is cached. Accessed while `files` is locked.
    is_frozen: AtomicBool,
    /// Signalled when a READ or an invalidation ends.
    changed: Notify,
}

/// A READ for the page cache that is being served.
#[derive(Debug)]
pub(super) struct Reading {
    pages: Arc<Pages>,
    number: u64,
    range: Range<u64>,
    /// A mapping may dirty the pages.
    pub(super) is_writable: bool,
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.pages.update(self.number, |file| {
            if let Some(index) = file.reading.iter().position(|range| *range == self.range) {
                file.reading.swap_remove(index);
            }
        });
    }
}

/// Counts a task in [`File::invalidators`].
struct Invalidator<'a>(&'a Pages, u64);

impl<'a> Invalidator<'a> {
    fn new(pages: &'a Pages, number: u64) -> Self {
        pages.with(number, |file| file.invalidators += 1);
        Self(pages, number)
    }
}

impl Drop for Invalidator<'_> {
    fn drop(&mut self) {
        self.0.update(self.1, |file| file.invalidators -= 1);
    }
}

impl Pages {
    pub(super) fn connect(&self, notifier: Notifier) {
        self.notifier.set(notifier).ok();
    }

    fn with<T>(&self, number: u64, work: impl FnOnce(&mut File) -> T) -> T {
        let mut files = self.files.lock();
        let file = files.entry(number).or_default();
        let result = work(file);
        file.is_writable &= file.has_pages();
        if file.is_idle() {
            files.remove(&number);
        }
        result
    }

    /// Makes a change that other tasks may wait for.
    fn update(&self, number: u64, change: impl FnOnce(&mut File)) {
        self.with(number, change);
        self.changed.notify_waiters();
    }

    fn holds(&self, number: u64, condition: impl FnOnce(&File) -> bool) -> bool {
        self.files.lock().get(&number).is_some_and(condition)
    }

    async fn wait_while(&self, number: u64, condition: impl Fn(&File) -> bool) {
        loop {
            let changed = self.changed.notified();
            if !self.holds(number, &condition) {
                return;
            }
            changed.await;
        }
    }

    fn admits_reads(&self, file: &File) -> bool {
        let waits_for_thaw = file.mappers > 0 && self.is_frozen.load(Ordering::Relaxed);
        file.recalls == 0 && !waits_for_thaw
    }

    fn admit(self: &Arc<Self>, number: u64, file: &mut File, range: Range<u64>, thread: u32) -> Reading {
        file.admit(range.clone(), thread);
        Reading { pages: Arc::clone(self), number, range, is_writable: file.writers > 0 }
    }

    /// Invalidates all writable pages. READs for pages that a mapping could dirty wait until [`Pages::thaw`].
    pub(crate) async fn freeze(self: &Arc<Self>) {
        let numbers: Vec<u64> = {
            let files = self.files.lock();
            self.is_frozen.store(true, Ordering::Relaxed);
            files.iter().filter(|(_, file)| file.opens > 0 || file.is_writable).map(|(number, _)| *number).collect()
        };
        let recalls: Vec<Recall> = numbers.into_iter().map(|number| self.recall(number, ALL, true)).collect();
        join_all(recalls.iter().map(Recall::invalidate_after_reads)).await;
    }

    pub(crate) fn thaw(&self) {
        let parked: Vec<_> = {
            let mut files = self.files.lock();
            self.is_frozen.store(false, Ordering::Relaxed);
            files.values_mut().flat_map(|file| std::mem::take(&mut file.parked)).collect()
        };
        // They try again.
        drop(parked);
    }

    /// Returns when a READ for the page cache may be served.
    ///
    /// # Errors
    /// The requester was killed.
    pub(super) async fn begin_read(self: &Arc<Self>, number: u64, range: Range<u64>) -> Result<Reading, Errno> {
        let thread = requester::thread();
        loop {
            let admitted = self.with(number, |file| {
                // These pages are locked and empty, so no invalidation needs to wait for them.
                file.cached.remove(&range);
                file.refills.ranges.remove(&range);
                if self.admits_reads(file) {
                    return Ok(self.admit(number, file, range.clone(), thread));
                }
                let (admit, admitted) = oneshot::channel();
                file.parked.push(Parked { range: range.clone(), thread, admit });
                Err(admitted)
            });
            let admitted = match admitted {
                Ok(reading) => return Ok(reading),
                Err(admitted) => admitted,
            };
            tokio::select! {
                admitted = admitted => if let Ok(reading) = admitted { return Ok(reading) },
                () = interrupt::came() => return Err(Errno::INTR),
            }
        }
    }

    /// The kernel is about to get this range. The caller holds the glock.
    pub(crate) fn cache(&self, number: u64, range: Range<u64>) {
        self.with(number, |file| file.cache(range));
    }

    /// Whether the kernel may have a page of `range`.
    pub(crate) fn has_cached(&self, number: u64, range: &Range<u64>) -> bool {
        self.holds(number, |file| file.has_cached(range))
    }

    pub(super) fn is_open(&self, number: u64) -> bool {
        self.holds(number, |file| file.opens > 0)
    }

    pub(super) fn has_writers(&self, number: u64) -> bool {
        self.holds(number, |file| file.writers > 0)
    }

    /// A description is being opened.
    pub(super) fn open(&self, number: u64) {
        self.with(number, |file| file.opens += 1);
    }

    /// That description can write. On return, READs take the glock exclusively.
    pub(super) async fn add_writer(self: &Arc<Self>, number: u64, can_map: bool) {
        let add = |file: &mut File| {
            let may_keep_pages = file.is_writable && !(can_map && self.is_frozen.load(Ordering::Relaxed));
            let is_ready = (may_keep_pages || !file.has_pages()) && (file.writers > 0 || file.reading.is_empty());
            file.writers += usize::from(is_ready);
            file.mappers += usize::from(is_ready && can_map);
            is_ready
        };
        if !self.with(number, add) {
            let recall = self.exclude(number, ALL).await;
            while !self.with(number, add) {
                recall.invalidate_after_reads().await;
            }
        }
    }

    pub(super) fn close(&self, number: u64, is_writer: bool, can_map: bool) {
        self.with(number, |file| {
            file.opens = file.opens.saturating_sub(1);
            file.writers = file.writers.saturating_sub(usize::from(is_writer));
            file.mappers = file.mappers.saturating_sub(usize::from(can_map));
        });
    }

    /// The kernel has evicted the inode.
    pub(super) fn forget(&self, number: u64) {
        self.with(number, |file| file.cached.remove(&(0..u64::MAX)));
    }

    /// The kernel has no page of `range` from the return until the result is dropped.
    pub(super) async fn exclude(self: &Arc<Self>, number: u64, range: Range<u64>) -> Recall {
        let recall = self.recall(number, pages_of(&range), false);
        recall.invalidate_after_reads().await;
        recall
    }

    /// Invalidates the file from `offset` on, in the background. Until then [`Pages::await_tail`] keeps the kernel from
    /// refreshing the file's attributes.
    pub(super) fn invalidate_tail(self: &Arc<Self>, number: u64, offset: u64) {
        self.with(number, |file| file.stale_tails += 1);
        let pages = Arc::clone(self);
        tokio::spawn(async move {
            drop(pages.exclude(number, offset..ALL.end).await);
            pages.update(number, |file| file.stale_tails -= 1);
        });
    }

    /// Waits for [`Pages::invalidate_tail`].
    ///
    /// # Errors
    /// The requester was killed.
    pub(super) async fn await_tail(&self, number: u64) -> Result<(), Errno> {
        unless_killed(self.wait_while(number, |file| file.stale_tails > 0).map(Ok)).await
    }

    /// Delays a GETATTR while pages are being invalidated. Otherwise cached readers could refill them indefinitely.
    pub(super) async fn yield_to_invalidation(&self, number: u64) {
        let is_invalidating = |file: &File| file.invalidators > 0;
        if self.holds(number, is_invalidating) {
            tokio::time::timeout(YIELD_MAX, self.wait_while(number, is_invalidating)).await.ok();
        }
    }

    /// Delays a write while READs are parked. Otherwise overlapping asynchronous writes could park them indefinitely.
    pub(super) async fn yield_to_reads(&self, number: u64) {
        let has_parked = |file: &File| !file.parked.is_empty();
        if self.holds(number, has_parked) {
            tokio::time::timeout(YIELD_MAX, self.wait_while(number, has_parked)).await.ok();
        }
    }

    /// Begins a recall of `range`, or only of writable pages if `keeps_readable`.
    pub(super) fn recall(self: &Arc<Self>, number: u64, range: Range<u64>, keeps_readable: bool) -> Recall {
        self.with(number, |file| file.recalls += 1);
        Recall { pages: Arc::clone(self), number, range, keeps_readable }
    }

    /// Begins a recall of each open file, because the node has no lease. OPEN waits for the lease.
    pub(crate) fn recall_open_files(self: &Arc<Self>) -> Vec<Recall> {
        let is_open = |(number, file): (&u64, &File)| (file.opens > 0).then_some(*number);
        let numbers: Vec<u64> = self.files.lock().iter().filter_map(is_open).collect();
        numbers.into_iter().map(|number| self.recall(number, ALL, false)).collect()
    }

    pub(super) async fn invalidate_open_files(self: &Arc<Self>) -> Vec<Recall> {
        let recalls = self.recall_open_files();
        join_all(recalls.iter().map(Recall::invalidate_after_reads)).await;
        recalls
    }

    /// Has the kernel write back and invalidate `range`. Each time that this has been blocked for `stuck_after`, the
    /// parked READs that overlap `admits` are admitted, and `stuck_after` doubles for the next call.
    async fn notify(self: &Arc<Self>, number: u64, range: Range<u64>, admits: &Range<u64>, stuck_after: &mut Duration) {
        let Some(notifier) = self.notifier.get().cloned() else { return };
        let is_writable = self.holds(number, |file| file.is_writable);
        let mut notified = pin!(tokio::task::spawn_blocking(move || {
            // This fails if the inode or the mount is gone, and the pages with it.
            notifier.invalidate_pages(NodeId(number), range.start, range.end - range.start).ok();
            if is_writable {
                notifier.wait_for_late_writes(NodeId(number), &range);
            }
        }));
        let (interval, mut waited) = (*stuck_after, Duration::ZERO);
        while tokio::time::timeout(interval, &mut notified).await.is_err() {
            self.admit_parked(number, admits);
            *stuck_after = (interval * 2).min(STUCK_AFTER_MAX);
            waited += interval;
            if waited >= WARN_AFTER {
                waited = Duration::ZERO;
                tracing::warn!(
                    inode = number,
                    "glock demotion waits for the kernel to write back and invalidate pages"
                );
            }
        }
    }

    fn admit_parked(self: &Arc<Self>, number: u64, range: &Range<u64>) {
        let mut of_killed = Vec::new();
        self.with(number, |file| {
            for parked in std::mem::take(&mut file.parked) {
                let is_written = file.writing.as_ref().is_some_and(|writing| overlap(writing, &parked.range));
                if overlap(&parked.range, range) && !is_written {
                    of_killed.extend(parked.admit.send(self.admit(number, file, parked.range, parked.thread)).err());
                } else {
                    file.parked.push(parked);
                }
            }
        });
        // Dropping one locks `files`.
        drop(of_killed);
    }
}

/// Parks the file's new READs until it is dropped.
#[derive(Debug)]
pub(crate) struct Recall {
    pages: Arc<Pages>,
    number: u64,
    range: Range<u64>,
    keeps_readable: bool,
}

impl Recall {
    fn has_work(&self, file: &File) -> bool {
        (file.is_writable || !self.keeps_readable) && file.has_cached(&self.range)
    }

    /// Returns when the kernel has none of the recalled pages. READs in flight may cache more.
    pub(crate) async fn invalidate(&self) {
        if self.is_complete() {
            return;
        }
        let (pages, number) = (&self.pages, self.number);
        let (_invalidator, mut stuck_after) = (Invalidator::new(pages, number), STUCK_AFTER);
        while !self.is_complete() {
            let begin = |file: &mut File| file.invalidating.is_none().then(|| file.begin_invalidation(&self.range));
            match pages.with(number, begin).flatten() {
                Some(range) => {
                    let mut invalidation = Invalidation { recall: self, is_done: false };
                    pages.notify(number, range, &self.range, &mut stuck_after).await;
                    invalidation.is_done = true;
                }
                None => pages.wait_while(number, |file| file.invalidating.is_some() && self.has_work(file)).await,
            }
        }
    }

    /// The same, including the pages of READs in flight.
    pub(super) async fn invalidate_after_reads(&self) {
        let is_reading = |file: &File| !file.reading.is_empty();
        while self.pages.holds(self.number, |file| is_reading(file) || self.has_work(file)) {
            self.invalidate().await;
            self.pages.wait_while(self.number, |file| is_reading(file) && !self.has_work(file)).await;
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.pages.holds(self.number, |file| self.has_work(file))
    }
}

/// Ends an invalidation even if its task is cancelled, as that of a freeze is after a timeout.
struct Invalidation<'a> {
    recall: &'a Recall,
    is_done: bool,
}

impl Drop for Invalidation<'_> {
    fn drop(&mut self) {
        self.recall.pages.update(self.recall.number, |file| file.end_invalidation(self.is_done));
    }
}

impl Drop for Recall {
    fn drop(&mut self) {
        let (pages, number) = (&self.pages, self.number);
        let sent: Vec<_> = pages.with(number, |file| {
            file.recalls -= 1;
            // Under the same lock, so that the next recall cannot overtake them.
            let admitted = if pages.admits_reads(file) { std::mem::take(&mut file.parked) } else { Vec::new() };
            let admit = |parked: Parked| parked.admit.send(pages.admit(number, file, parked.range, parked.thread));
            admitted.into_iter().map(admit).collect()
        });
        if !sent.is_empty() {
            pages.changed.notify_waiters();
        }
    }
}
