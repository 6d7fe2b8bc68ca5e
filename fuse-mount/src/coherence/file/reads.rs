//! Decides when a READ for the page cache is served. The kernel has its pages locked and empty until the reply.
//!
//! ```text
//!  ──▶ Parked ──▶ Served ──▶ Withdrawn
//! ```
//! Any state can be the last. A withdrawn READ begins again as a new one.

use std::ops::Range;
use std::task::{Poll, Waker};

use super::ranges::{ALL, overlap};
use super::{File, Task};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ReadId(u64);

#[derive(Debug)]
enum ReadState {
    /// It waits for the end of an invalidation, a write-through or a freeze.
    Parked(Option<Waker>),
    /// `is_writable`: a mapping may dirty its pages.
    Served { is_writable: bool },
    /// Its data is discarded, so invalidations skip its pages.
    Withdrawn,
}

#[derive(Debug)]
pub(super) struct Read {
    id: ReadId,
    range: Range<u64>,
    thread: u32,
    state: ReadState,
}

impl Read {
    const fn is_parked(&self) -> bool {
        matches!(self.state, ReadState::Parked(_))
    }

    const fn is_withdrawn(&self) -> bool {
        matches!(self.state, ReadState::Withdrawn)
    }
}

impl File {
    /// Begins a READ, which is parked if [`File::blocks_reads`]. `None`: its reply could overwrite stores to a mapping.
    pub(crate) fn begin_read(&mut self, range: Range<u64>, thread: u32, is_frozen: bool) -> Option<ReadId> {
        if self.usage.unsaved.overlaps(&range) {
            return None;
        }
        self.note_empty(&range);
        self.usage.last_read.0 += 1;
        let id = self.usage.last_read;
        self.usage.reads.push(Read { id, range, thread, state: ReadState::Parked(None) });
        self.admit_unless_blocked(is_frozen);
        Some(id)
    }

    /// Ready once the READ is served, with whether a mapping may dirty its pages.
    pub(crate) fn poll_read(&mut self, id: ReadId, waker: &Waker) -> Poll<bool> {
        match self.usage.reads.iter_mut().find(|read| read.id == id).map(|read| &mut read.state) {
            Some(ReadState::Served { is_writable }) => return Poll::Ready(*is_writable),
            Some(ReadState::Parked(waiter)) => *waiter = Some(waker.clone()),
            Some(ReadState::Withdrawn) | None => {}
        }
        Poll::Pending
    }

    pub(crate) fn withdraw_read(&mut self, id: ReadId) {
        let Some(read) = self.usage.reads.iter_mut().find(|read| read.id == id) else { return };
        read.state = ReadState::Withdrawn;
        let range = read.range.clone();
        self.note_empty(&range);
    }

    pub(crate) fn end_read(&mut self, id: ReadId) {
        self.usage.reads.retain(|read| read.id != id);
        // The record lasts as long as the file's pages.
        if self.usage.reads.is_empty() {
            self.usage.reads = Vec::new();
        }
    }

    /// Records that a READ has the pages of `range` locked and empty, so that no invalidation needs to wait for them.
    fn note_empty(&mut self, range: &Range<u64>) {
        self.usage.cached.remove(range);
        self.usage.refills.remove(range);
    }

    pub(crate) fn blocks_reads(&self, is_frozen: bool) -> bool {
        self.runs(Task::Invalidation) || is_frozen && self.has_mappers()
    }

    /// Admits all parked READs, unless [`File::blocks_reads`]. Returns whether it has admitted one.
    pub(crate) fn admit_unless_blocked(&mut self, is_frozen: bool) -> bool {
        !self.blocks_reads(is_frozen) && self.admit(&ALL, is_frozen)
    }

    /// Admits the parked READs that overlap `range` and are not withheld. Returns whether there were any.
    pub(crate) fn admit(&mut self, range: &Range<u64>, is_frozen: bool) -> bool {
        let mut has_admitted = false;
        for index in 0..self.usage.reads.len() {
            let read = &self.usage.reads[index];
            if read.is_parked() && overlap(&read.range, range) && !self.withholds(&read.range, is_frozen) {
                self.serve(index);
                has_admitted = true;
            }
        }
        has_admitted
    }

    fn serve(&mut self, index: usize) {
        let usage = &mut *self.usage;
        let (read, is_writable) = (&mut usage.reads[index], usage.writers > 0);
        if let ReadState::Parked(Some(waker)) = std::mem::replace(&mut read.state, ReadState::Served { is_writable }) {
            waker.wake();
        }
        if is_writable {
            let is_only_reader = usage.refills.is_empty() || usage.refiller == read.thread;
            usage.refiller = if is_only_reader { read.thread } else { 0 };
            usage.refills.insert(read.range.clone());
        }
        // Writable pages outlast their writer, and the next one keeps them.
        if is_writable || usage.is_writable && !mutant!(LoseInheritedPage) {
            usage.filled.insert(read.range.clone());
        }
    }

    /// Whether a READ of `range` must stay parked even if an invalidation waits for it: those pages are being written,
    /// or a freeze has emptied the file's cache.
    fn withholds(&self, range: &Range<u64>, is_frozen: bool) -> bool {
        let is_emptied = is_frozen && self.has_mappers() && !self.has_readable(&ALL) && !mutant!(RefillFrozenFile);
        is_emptied || self.usage.excluded.iter().chain(&self.usage.writing).any(|written| overlap(written, range))
    }

    /// The pages of a READ that overlaps `range`, and is withdrawn or must stay parked. They would block an
    /// invalidation.
    pub(crate) fn withheld(&self, range: &Range<u64>, is_frozen: bool) -> Option<Range<u64>> {
        let is_withheld =
            |read: &&Read| read.is_withdrawn() || read.is_parked() && self.withholds(&read.range, is_frozen);
        self.usage.reads.iter().filter(is_withheld).map(|read| read.range.clone()).find(|read| overlap(read, range))
    }

    /// The first part of `range` without a parked or served READ.
    pub(super) fn unrequested(&self, mut range: Range<u64>) -> Option<Range<u64>> {
        let requested = || self.usage.reads.iter().filter(|read| !read.is_withdrawn()).map(|read| &read.range);
        while let Some(read) = requested().find(|read| read.contains(&range.start)) {
            range.start = read.end;
        }
        range.end =
            requested().filter(|read| range.contains(&read.start)).fold(range.end, |end, read| end.min(read.start));
        (!range.is_empty()).then_some(range)
    }

    /// Whether a READ of a part of `range` is being served.
    pub(crate) fn is_reading_in(&self, range: &Range<u64>) -> bool {
        self.usage
            .reads
            .iter()
            .any(|read| matches!(read.state, ReadState::Served { .. }) && overlap(&read.range, range))
    }

    pub(crate) fn is_reading(&self) -> bool {
        self.is_reading_in(&ALL)
    }

    /// Whether a READ has pages locked. In any state it can depend on the glock: a parked one through the write that
    /// withholds it.
    pub(crate) fn has_reads(&self) -> bool {
        !self.usage.reads.is_empty()
    }

    pub(crate) fn has_parked_reads(&self) -> bool {
        self.usage.reads.iter().any(Read::is_parked)
    }

    /// Whether a READ has the page at `offset` locked.
    pub(crate) fn has_read_of(&self, offset: u64) -> bool {
        self.usage.reads.iter().any(|read| read.range.contains(&offset))
    }
}
