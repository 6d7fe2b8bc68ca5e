//! The content of files that the kernel keeps on a shared mount: pages that programs have mapped. All other reads and writes come here.
//!
//! Such a page is lent: it counts as long as this node has the inode locked, exclusively if somebody here has the file open for writing,
//! because a program changes a page without asking. Before the lock goes, and before anybody here writes past the page, the kernel is made
//! to write back what was changed, and to forget it.
//!
//! To forget a page the kernel waits for requests for it that are under way, so none of these may wait for who wants the page back:
//! * while something of a file is taken back, new requests for its pages wait here. Those that the kernel turns out to wait for are let
//!   through, since the lock is still there, and what they got is taken back after them;
//! * what is lent to be read is gone before the first program can write. So who waits for the lock alone has nothing that he would have to
//!   give back first.

use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fs_core::interrupt;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::guarded::{Line, Word};
use crate::kernel::{Errno, NodeId, Notifier};

/// All of a file: the kernel knows no larger offset.
pub(crate) const ALL: Range<u64> = 0..i64::MAX.unsigned_abs();

/// The kernel forgets pages sooner than that, unless it waits for a request, or writes many of them. In the latter case nobody should be let
/// in, or it would never end: so each attempt waits for twice as long as the one before.
const STUCK_AFTER: Duration = Duration::from_millis(2);
const STUCK_AFTER_MAX: Duration = Duration::from_secs(1);
/// Waiting longer than that is worth a word.
const SAY_AFTER: Duration = Duration::from_secs(10);
/// Lent ranges of one file that are kept apart.
const RANGES_MAX: usize = 256;

/// What is lent, by the number of the inode.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    notifier: OnceLock<Notifier>,
    files: Mutex<Files>,
    /// Nobody gets pages that he may change. Looked at and set while `files` is locked.
    is_frozen: AtomicBool,
    /// Rung when a request for pages has ended, or something has come back.
    changed: Notify,
}

#[derive(Debug, Default)]
struct Files {
    by_number: HashMap<u64, File>,
    /// Takes everything back if this process cannot.
    guardian: Option<Line>,
    /// What the last guardian was told last.
    ending: Option<Word>,
}

#[derive(Debug, Default)]
struct File {
    /// What the kernel may have, in bytes.
    lent: Vec<Range<u64>>,
    /// Is coming back, and not among `lent` any more.
    on_its_way: Option<Range<u64>>,
    /// Some of that may be changed there, so the node has to have the inode for itself.
    is_changeable: bool,
    /// Open file descriptions that can write.
    writers: usize,
    /// Pages that the kernel has spoilt, and has to forget.
    spoilt: usize,
    /// What requests want that are being answered.
    reading: Vec<Range<u64>>,
    /// How many want something back.
    recalls: usize,
    /// Requests that wait until they have it.
    waiting: Vec<(Range<u64>, oneshot::Sender<Reading>)>,
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

impl File {
    const fn is_idle(&self) -> bool {
        self.lent.is_empty()
            && self.on_its_way.is_none()
            && self.reading.is_empty()
            && self.writers + self.spoilt + self.recalls == 0
    }

    fn has_lent(&self, range: &Range<u64>) -> bool {
        self.lent.iter().chain(&self.on_its_way).any(|lent| overlap(lent, range))
    }

    fn lend(&mut self, mut range: Range<u64>) {
        self.lent.retain(|other| {
            let touches = other.start <= range.end && range.start <= other.end;
            if touches {
                range = range.start.min(other.start)..range.end.max(other.end);
            }
            !touches
        });
        self.lent.push(range);
        self.join_many();
        self.is_changeable |= self.writers > 0;
    }

    /// What is not lent may be taken back as well.
    fn join_many(&mut self) {
        if self.lent.len() > RANGES_MAX {
            let all = self.lent.drain(..).reduce(|one, other| one.start.min(other.start)..one.end.max(other.end));
            self.lent.extend(all);
        }
    }

    /// Something that was lent of `range` begins to come back. What requests are under way for comes last: the kernel waits for them, and they
    /// may wait for the disk.
    fn take(&mut self, range: &Range<u64>) -> Option<Range<u64>> {
        let index = self.lent.iter().position(|lent| overlap(lent, range))?;
        let within = |lent: &Range<u64>| lent.start.max(range.start)..lent.end.min(range.end);
        let free = self.lent.iter().enumerate().find_map(|(index, lent)| Some((index, self.free_part(within(lent))?)));
        let (index, taken) = free.unwrap_or_else(|| (index, within(&self.lent[index])));
        let lent = self.lent.swap_remove(index);
        self.lent.extend([lent.start..taken.start, taken.end..lent.end].into_iter().filter(|rest| !rest.is_empty()));
        self.join_many();
        self.on_its_way = Some(taken.clone());
        Some(taken)
    }

    /// The first part of a range that no request wants.
    fn free_part(&self, mut range: Range<u64>) -> Option<Range<u64>> {
        let wanted = || self.reading.iter().chain(self.waiting.iter().map(|(wanted, _)| wanted));
        while let Some(there) = wanted().find(|wanted| wanted.contains(&range.start)) {
            range.start = there.end;
        }
        range.end = wanted()
            .filter(|wanted| range.contains(&wanted.start))
            .fold(range.end, |end, wanted| end.min(wanted.start));
        (!range.is_empty()).then_some(range)
    }

    /// Nobody waits any more until it is back: the kernel may have it still.
    fn give_up(&mut self) {
        self.lent.extend(self.on_its_way.take());
        self.join_many();
    }

    /// It is back.
    fn has_taken(&mut self) {
        self.on_its_way = None;
        self.is_changeable &= !self.lent.is_empty();
    }
}

/// A request for pages that may be answered.
#[derive(Debug)]
pub(crate) struct Reading {
    pages: Arc<Pages>,
    number: u64,
    range: Range<u64>,
    /// The pages may be changed without asking.
    pub(crate) changes: bool,
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.pages.with(self.number, |file| {
            if let Some(index) = file.reading.iter().position(|range| *range == self.range) {
                file.reading.swap_remove(index);
            }
        });
        self.pages.changed.notify_waiters();
    }
}

impl Pages {
    /// How the kernel is told. No page is asked for before.
    pub(crate) fn tell_by(&self, notifier: Notifier) {
        self.notifier.set(notifier).ok();
    }

    fn with<T>(&self, number: u64, work: impl FnOnce(&mut File) -> T) -> T {
        let files = &mut *self.files.lock();
        let file = files.by_number.entry(number).or_default();
        let had = file.has_lent(&ALL);
        let result = work(file);
        let has = file.has_lent(&ALL);
        if file.is_idle() {
            files.by_number.remove(&number);
        }
        if let Some(guardian) = files.guardian.as_mut().filter(|_| had != has) {
            // If it has not heard, whoever tells it that all is well replaces it.
            guardian.tell(if has { Word::Lent(number) } else { Word::Back(number) });
        }
        result
    }

    /// From now on this is told which files are lent.
    pub(crate) fn guarded_by(&self, mut guardian: Line) {
        let files = &mut *self.files.lock();
        if let Some(ending) = files.ending {
            guardian.tell(ending);
            return;
        }
        let lent = files.by_number.iter().filter(|(_, file)| file.has_lent(&ALL));
        lent.for_each(|(number, _)| _ = guardian.tell(Word::Lent(*number)));
        files.guardian = Some(guardian);
    }

    /// The guardian is told how this process ends, and nothing more.
    pub(crate) fn dismiss_guardian(&self, word: Word) {
        let mut files = self.files.lock();
        files.ending = Some(word);
        if let Some(mut guardian) = files.guardian.take() {
            guardian.tell(word);
        }
    }

    /// Whether there is a guardian who has heard everything so far.
    pub(crate) fn tell_guardian(&self, word: Word) -> bool {
        self.files.lock().guardian.as_mut().is_some_and(|guardian| guardian.tell(word))
    }

    fn reading(self: &Arc<Self>, number: u64, file: &mut File, range: Range<u64>) -> Reading {
        file.reading.push(range.clone());
        Reading { pages: Arc::clone(self), number, range, changes: file.writers > 0 }
    }

    /// Takes back all pages that can be changed. Whoever wants to change one waits from now on until a thaw.
    pub(crate) async fn freeze(self: &Arc<Self>) {
        let numbers: Vec<u64> = {
            let files = self.files.lock();
            self.is_frozen.store(true, Ordering::Relaxed);
            files.by_number.keys().copied().collect()
        };
        let recalls: Vec<Recall> = numbers.into_iter().map(|number| self.recall(number, ALL, true)).collect();
        futures_util::future::join_all(recalls.iter().map(Recall::all_taken_back)).await;
    }

    pub(crate) fn thaw(&self) {
        let waiting: Vec<_> = {
            let mut files = self.files.lock();
            self.is_frozen.store(false, Ordering::Relaxed);
            files.by_number.values_mut().map(|file| std::mem::take(&mut file.waiting)).collect()
        };
        // They ask again.
        drop(waiting);
    }

    /// Returns when a request for pages may be answered.
    ///
    /// # Errors
    /// Its process has been killed.
    pub(crate) async fn enter(self: &Arc<Self>, number: u64, range: Range<u64>) -> Result<Reading, Errno> {
        loop {
            let turn = self.with(number, |file| {
                let waits_for_thaw = file.writers > 0 && self.is_frozen.load(Ordering::Relaxed);
                if file.recalls == 0 && !waits_for_thaw {
                    return Ok(self.reading(number, file, range.clone()));
                }
                let (sender, turn) = oneshot::channel();
                file.waiting.push((range.clone(), sender));
                Err(turn)
            });
            let turn = match turn {
                Ok(reading) => return Ok(reading),
                Err(turn) => turn,
            };
            tokio::select! {
                let_through = turn => if let Ok(reading) = let_through { return Ok(reading) },
                () = interrupt::came() => return Err(Errno::INTR),
            }
        }
    }

    /// A request for pages gets this range. It holds the lock.
    pub(crate) fn lend(&self, number: u64, range: Range<u64>) {
        self.with(number, |file| file.lend(range));
    }

    /// The kernel may have something of a range of a file.
    pub(crate) fn are_lent(&self, number: u64, range: &Range<u64>) -> bool {
        self.files.lock().by_number.get(&number).is_some_and(|file| file.has_lent(range))
    }

    /// Somebody opens a file for writing. On return whoever maps it gets pages that he may change.
    pub(crate) async fn opened_to_write(self: &Arc<Self>, number: u64) {
        let is_open = self.with(number, |file| {
            let can_open =
                file.writers > 0 || (file.reading.is_empty() && (file.is_changeable || !file.has_lent(&ALL)));
            file.writers += usize::from(can_open);
            can_open
        });
        if !is_open {
            let _recall = self.set_aside(number, ALL).await;
            self.with(number, |file| file.writers += 1);
        }
    }

    /// One of those has closed it.
    pub(crate) fn closed_by_writer(&self, number: u64) {
        self.with(number, |file| file.writers = file.writers.saturating_sub(1));
    }

    /// The kernel has nothing of `range` on return, and gets nothing until the result is dropped: for who writes past its pages.
    pub(crate) async fn set_aside(self: &Arc<Self>, number: u64, range: Range<u64>) -> Recall {
        // The kernel invalidates whole pages. Keeping the rest of a page as lent would cost each write an invalidation.
        let page_bytes = rustix::param::page_size() as u64;
        let end = range.end.min(ALL.end).next_multiple_of(page_bytes).min(ALL.end);
        let recall = self.recall(number, range.start - range.start % page_bytes..end, false);
        recall.all_taken_back().await;
        recall
    }

    /// The kernel has written back a page as if the file ended at `end`, and filled the rest of it with zeroes, where others have appended. Until
    /// it has forgotten that page it must not learn where the file ends: see [`Pages::until_none_is_spoilt`].
    pub(crate) fn take_back_spoilt(self: &Arc<Self>, number: u64, end: u64) {
        self.with(number, |file| file.spoilt += 1);
        let pages = Arc::clone(self);
        tokio::spawn(async move {
            drop(pages.set_aside(number, end.saturating_sub(1)..ALL.end).await);
            pages.with(number, |file| file.spoilt -= 1);
            pages.changed.notify_waiters();
        });
    }

    /// Returns when the kernel has nothing of a file that it has spoilt.
    ///
    /// # Errors
    /// Whoever asks has been killed.
    pub(crate) async fn until_none_is_spoilt(&self, number: u64) -> Result<(), Errno> {
        loop {
            let changed = self.changed.notified();
            if self.files.lock().by_number.get(&number).is_none_or(|file| file.spoilt == 0) {
                return Ok(());
            }
            tokio::select! {
                () = changed => {}
                () = interrupt::came() => return Err(Errno::INTR),
            }
        }
    }

    /// Begins to take back what is lent of a file; `keeps_readable`: only if it can be changed.
    pub(crate) fn recall(self: &Arc<Self>, number: u64, range: Range<u64>, keeps_readable: bool) -> Recall {
        self.with(number, |file| file.recalls += 1);
        Recall { pages: Arc::clone(self), number, range, keeps_readable }
    }

    /// The same for all files: this node has no lease.
    pub(crate) fn recall_all(self: &Arc<Self>) -> Vec<Recall> {
        let numbers: Vec<u64> = self.files.lock().by_number.keys().copied().collect();
        numbers.into_iter().map(|number| self.recall(number, ALL, false)).collect()
    }

    /// The kernel has no pages on return.
    pub(crate) async fn take_all_back(self: &Arc<Self>) {
        let recalls = self.recall_all();
        futures_util::future::join_all(recalls.iter().map(Recall::all_taken_back)).await;
    }

    /// Makes the kernel write back and forget a range of which it has something. Whether it has waited for a request: then all were let
    /// through that want something of `recalled`.
    async fn forget(
        self: &Arc<Self>,
        number: u64,
        range: &Range<u64>,
        recalled: &Range<u64>,
        stuck_after: Duration,
    ) -> bool {
        let Some(notifier) = self.notifier.get().cloned() else { return false };
        let range = range.clone();
        let is_changeable = self.with(number, |file| file.is_changeable);
        let told = tokio::task::spawn_blocking(move || {
            // An error: it does not know the inode any more, or the mount is gone. Then it has no pages either.
            notifier.invalidate_pages(NodeId(number), range.start, range.end - range.start).ok();
            if is_changeable {
                notifier.wait_for_late_writes(NodeId(number), &range);
            }
        });
        let (mut told, mut waited, mut is_stuck) = (pin!(told), Duration::ZERO, false);
        while tokio::time::timeout(stuck_after, &mut told).await.is_err() {
            self.let_through(number, recalled);
            is_stuck = true;
            waited += stuck_after;
            if waited >= SAY_AFTER {
                waited = Duration::ZERO;
                tracing::warn!(
                    inode = number,
                    "glock demotion waits for the kernel to write back and invalidate pages"
                );
            }
        }
        is_stuck
    }

    /// Lets requests through that overlap `range`.
    fn let_through(self: &Arc<Self>, number: u64, range: &Range<u64>) {
        let mut gone = Vec::new();
        self.with(number, |file| {
            for (wanted, turn) in std::mem::take(&mut file.waiting) {
                if overlap(&wanted, range) {
                    gone.extend(turn.send(self.reading(number, file, wanted)).err());
                } else {
                    file.waiting.push((wanted, turn));
                }
            }
        });
        // Of who has been killed meanwhile. It takes the lock that was held until here.
        drop(gone);
    }
}

/// Somebody takes back what is lent of a file. Until this is dropped nothing more is lent, but to requests that are let through.
#[derive(Debug)]
pub(crate) struct Recall {
    pages: Arc<Pages>,
    number: u64,
    range: Range<u64>,
    keeps_readable: bool,
}

impl Recall {
    fn is_back(&self, file: &File) -> bool {
        (self.keeps_readable && !file.is_changeable) || !file.has_lent(&self.range)
    }

    /// Returns when it is back.
    pub(crate) async fn taken_back(&self) {
        let mut stuck_after = STUCK_AFTER;
        loop {
            let changed = self.pages.changed.notified();
            let next = self.pages.with(self.number, |file| match () {
                () if self.is_back(file) => Err(true),
                // Somebody else takes something back now.
                () if file.on_its_way.is_some() => Err(false),
                () => file.take(&self.range).ok_or(true),
            });
            match next {
                Ok(range) => {
                    let mut under_way = UnderWay { recall: self, is_back: false };
                    if self.pages.forget(self.number, &range, &self.range, stuck_after).await {
                        stuck_after = (stuck_after * 2).min(STUCK_AFTER_MAX);
                    }
                    under_way.is_back = true;
                }
                Err(true) => return,
                Err(false) => changed.await,
            }
        }
    }

    /// The same, for what is given to requests as well that had begun before.
    async fn all_taken_back(&self) {
        loop {
            let changed = self.pages.changed.notified();
            self.taken_back().await;
            if self.pages.with(self.number, |file| file.reading.is_empty() && self.is_back(file)) {
                return;
            }
            changed.await;
        }
    }

    /// Nothing was lent since.
    pub(crate) fn is_complete(&self) -> bool {
        self.pages.files.lock().by_number.get(&self.number).is_none_or(|file| self.is_back(file))
    }
}

/// The kernel is forgetting something. Whoever waits for that may stop waiting, as a freeze does that takes too long.
struct UnderWay<'a> {
    recall: &'a Recall,
    is_back: bool,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        let pages = &self.recall.pages;
        pages.with(self.recall.number, if self.is_back { File::has_taken } else { File::give_up });
        pages.changed.notify_waiters();
    }
}

impl Drop for Recall {
    fn drop(&mut self) {
        let waiting = self.pages.with(self.number, |file| {
            file.recalls -= 1;
            if file.recalls == 0 { std::mem::take(&mut file.waiting) } else { Vec::new() }
        });
        // They ask again.
        drop(waiting);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[test]
    fn what_is_lent_is_taken_back_in_pieces() {
        let mut file = File::default();
        for range in [0..10, 20..30, 10..20, 50..60] {
            file.lend(range);
        }
        assert_eq!(file.lent, [0..30, 50..60]);
        assert_eq!(file.take(&(5..8)), Some(5..8));
        assert!(file.has_lent(&(6..7)) && file.has_lent(&(8..9)));
        file.has_taken();
        assert!(!file.has_lent(&(5..8)) && file.has_lent(&(4..5)));
        while file.take(&ALL).is_some() {
            file.has_taken();
        }
        assert_eq!(file.lent, []);
        for number in 0..2000 {
            file.lend(number * 10..number * 10 + 1);
        }
        assert!(
            file.lent.len() <= RANGES_MAX && (0..2000).all(|number| file.has_lent(&(number * 10..number * 10 + 1)))
        );
    }

    #[test]
    fn scattered_invalidations_keep_the_range_list_bounded() {
        let mut file = File::default();
        file.lend(0..100_000);
        for start in (0..100_000).step_by(10) {
            while file.take(&(start..start + 1)).is_some() {
                file.has_taken();
            }
            assert!(file.lent.len() <= RANGES_MAX && !file.has_lent(&(start..start + 1)));
        }
        assert!((0..10_000).all(|number| file.has_lent(&(number * 10 + 1..number * 10 + 2))));
    }

    #[test]
    fn what_requests_are_under_way_for_comes_back_last() {
        let mut file = File { reading: vec![10..20, 20..25], ..File::default() };
        file.lend(0..50);
        for range in [0..10, 25..50, 10..25] {
            assert_eq!(file.take(&ALL), Some(range));
            file.has_taken();
        }
        assert_eq!(file.take(&ALL), None);
    }

    #[tokio::test]
    async fn who_stops_waiting_for_pages_leaves_them_to_others() {
        let (pages, (reader, kernel)) = (Arc::<Pages>::default(), std::io::pipe().unwrap());
        // It is full, and nobody reads there: telling it something takes for ever.
        rustix::io::ioctl_fionbio(&kernel, true).unwrap();
        while rustix::io::write(&kernel, &[0; 4096]).is_ok() {}
        rustix::io::ioctl_fionbio(&kernel, false).unwrap();
        pages.tell_by(Notifier::over(kernel.into()));
        pages.lend(7, 0..10);
        let recall = pages.recall(7, ALL, false);
        assert!(poll!(pin!(recall.taken_back())).is_pending());
        assert!(!recall.is_complete());
        drop(reader);
        recall.taken_back().await;
        assert!(recall.is_complete());
    }

    #[tokio::test]
    async fn who_takes_pages_back_lets_nobody_else_have_them() {
        let pages = Arc::<Pages>::default();
        let reading = pages.enter(7, 0..10).await.unwrap();
        assert!(!reading.changes);
        let recall = pages.recall(7, ALL, false);
        recall.taken_back().await;
        pages.lend(7, 0..10);
        drop(reading);
        assert!(!recall.is_complete(), "what had begun before is noticed");
        recall.taken_back().await;
        assert!(recall.is_complete());
        let mut next = pin!(pages.enter(7, 5..15));
        assert!(poll!(&mut next).is_pending());
        pages.let_through(7, &(20..30));
        assert!(poll!(&mut next).is_pending());
        pages.let_through(7, &(14..30));
        drop(next.await.unwrap());
        let mut next = pin!(pages.enter(7, 5..15));
        assert!(poll!(&mut next).is_pending());
        drop(recall);
        drop(next.await.unwrap());
        assert!(pages.files.lock().by_number.is_empty());
    }

    #[tokio::test]
    async fn while_the_volume_is_frozen_nobody_gets_pages_that_he_may_change() {
        let pages = Arc::<Pages>::default();
        pages.opened_to_write(7).await;
        let reading = pages.enter(7, 0..10).await.unwrap();
        let mut frozen = pin!(pages.freeze());
        assert!(poll!(&mut frozen).is_pending());
        pages.lend(7, 0..10);
        drop(reading);
        frozen.await;
        assert!(!pages.with(7, |file| file.has_lent(&ALL)));
        let mut changes = pin!(pages.enter(7, 0..10));
        assert!(poll!(&mut changes).is_pending());
        drop(pages.enter(8, 0..10).await.unwrap());
        pages.thaw();
        assert!(changes.await.unwrap().changes);
    }

    #[tokio::test]
    async fn who_can_write_gets_pages_of_his_own() {
        let pages = Arc::<Pages>::default();
        let reading = pages.enter(7, 0..10).await.unwrap();
        let mut opened = pin!(pages.opened_to_write(7));
        assert!(poll!(&mut opened).is_pending(), "pages to be read are on their way");
        pages.lend(7, 0..10);
        drop(reading);
        opened.await;
        assert!(!pages.with(7, |file| file.has_lent(&ALL)));
        let reading = pages.enter(7, 0..10).await.unwrap();
        assert!(reading.changes);
        pages.lend(7, 0..10);
        drop(reading);
        let shares = pages.recall(7, ALL, true);
        assert!(!shares.is_complete());
        shares.taken_back().await;
        assert!(shares.is_complete());
        drop(shares);
        pages.closed_by_writer(7);
        pages.lend(7, 0..10);
        assert!(pages.recall(7, ALL, true).is_complete(), "it can only be read");
        assert!(!pages.recall(7, ALL, false).is_complete());
    }
}
