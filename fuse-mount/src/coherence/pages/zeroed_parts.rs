//! Tracks the parts of one file's folios that the kernel has zeroed or is about to zero, until they are settled as
//! `zeroed_writes` describes. A state machine without I/O.

use std::ops::Range;
use std::sync::Arc;

use fuse::Requester;

use super::ranges::{RangeSuperset, overlap};
use crate::coherence::kernel::Shrinker;

/// Further parts are merged into one, whose shrinker is unknown.
const SHRINKING_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Zeroings {
    /// Zeroed by writebacks that have arrived.
    pub(super) written_back: RangeSuperset,
    /// Zeroed by threads that have applied a smaller size.
    pub(super) shrunk: RangeSuperset,
    /// To be zeroed by shrinkers that may not have applied their replies yet.
    pub(super) shrinking: Vec<(Shrinker, Range<u64>)>,
    /// The number of replies to shrinkers. Each holds a clone of `unsent` until it has been sent.
    replies: u64,
    unsent: Arc<()>,
    /// Advances when `written_back` or `shrunk` grows.
    pub(super) version: u64,
    /// The running requests that hold the inode lock, and the probes that wait for it.
    pub(super) lock_holders: usize,
    pub(super) probes: usize,
}

impl Zeroings {
    pub(super) const fn is_idle(&self) -> bool {
        self.lock_holders + self.probes == 0
    }

    pub(super) fn note_shrinking(&mut self, requester: &Requester, part: Range<u64>, shrinker: Shrinker) {
        self.replies += 1;
        requester.keep_until_reply(Box::new(Arc::clone(&self.unsent)));
        let entry = (shrinker, part);
        if self.shrinking.contains(&entry) {
            return;
        }
        if self.shrinking.len() < SHRINKING_MAX {
            return self.shrinking.push(entry);
        }
        let all = self.shrinking.drain(..).fold(entry.1, |all, (_, it)| all.start.min(it.start)..all.end.max(it.end));
        self.shrinking.push((Shrinker::UNKNOWN, all));
    }

    /// The number of replies to shrinkers, if all of them have been sent.
    pub(super) fn sent_replies(&self) -> Option<u64> {
        (Arc::strong_count(&self.unsent) == 1).then_some(self.replies)
    }

    /// The known shrinkers that may still zero a part of `range`.
    pub(super) fn shrinkers(&self, range: &Range<u64>) -> Vec<Shrinker> {
        let overlapping = self.shrinking.iter().filter(|(_, part)| overlap(part, range));
        overlapping.map(|(shrinker, _)| *shrinker).filter(|shrinker| *shrinker != Shrinker::UNKNOWN).collect()
    }

    /// Records that `shrinker` has applied every reply that can lower `i_size`.
    pub(super) fn end_shrinker(&mut self, shrinker: Shrinker) {
        for (_, part) in self.shrinking.extract_if(.., |(it, _)| *it == shrinker && shrinker != Shrinker::UNKNOWN) {
            self.shrunk.insert(part);
            self.version += 1;
        }
    }

    /// Settles the zeroings that were over at `version`, unless further ones have ended since.
    pub(super) fn settle(&mut self, version: u64) {
        if self.version == version {
            (self.written_back, self.shrunk) = Default::default();
        }
    }

    /// The unsettled parts within `range` that come from smaller sizes.
    pub(super) fn of_sizes(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let shrinking = self.shrinking.iter().map(|(_, part)| part.start.max(range.start)..part.end.min(range.end));
        self.shrunk.within(range).chain(shrinking.filter(|part| !part.is_empty())).collect()
    }

    /// Drops the parts that overlap `range`, after the write that they may have hit has failed. A known shrinker keeps
    /// its part until it has ended, because it can still hit the next write.
    pub(super) fn note_refusal(&mut self, range: &Range<u64>) {
        self.written_back.remove(range);
        self.shrunk.remove(range);
        let is_kept = |shrinker| shrinker != Shrinker::UNKNOWN && !mutant!(ForgetShrinkers);
        self.shrinking.retain(|(shrinker, part)| is_kept(*shrinker) || !overlap(part, range));
    }

    /// Drops all parts, when no writer is left.
    pub(super) fn clear(&mut self) {
        (self.written_back, self.shrunk, self.shrinking) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::super::ranges::ALL;
    use super::*;

    #[test]
    fn a_smaller_size_is_settled_only_after_all_its_threads_have_applied_it() {
        let mut zeroings = Zeroings::default();
        zeroings.note_shrinking(Requester::none(), 5..10, Shrinker::Thread(1));
        zeroings.note_shrinking(Requester::none(), 5..10, Shrinker::Thread(2));
        zeroings.end_shrinker(Shrinker::Thread(1));
        let early = zeroings.version;
        zeroings.settle(early);
        zeroings.end_shrinker(Shrinker::Thread(2));
        zeroings.settle(early);
        assert_eq!(zeroings.of_sizes(&(0..8)).pop(), Some(5..8));
        zeroings.settle(zeroings.version);
        assert!(zeroings.of_sizes(&ALL).is_empty());
    }

    #[test]
    fn a_thread_that_never_ends_keeps_only_its_own_part() {
        let mut zeroings = Zeroings::default();
        zeroings.note_shrinking(Requester::none(), 5..10, Shrinker::Thread(1));
        zeroings.note_shrinking(Requester::none(), 15..20, Shrinker::Thread(2));
        zeroings.end_shrinker(Shrinker::Thread(2));
        zeroings.settle(zeroings.version);
        assert_eq!(zeroings.of_sizes(&ALL).pop(), Some(5..10));
        assert!(zeroings.of_sizes(&(10..20)).is_empty());
        zeroings.note_refusal(&(5..6));
        assert_eq!(zeroings.shrinkers(&ALL), [Shrinker::Thread(1)]);
    }

    #[test]
    fn hidden_and_unrecorded_threads_never_end() {
        for threads in [0..1, 1..100] {
            let mut zeroings = Zeroings::default();
            threads
                .clone()
                .for_each(|thread| zeroings.note_shrinking(Requester::none(), 5..10, Shrinker::Thread(thread)));
            assert!(zeroings.shrinking.len() <= SHRINKING_MAX);
            threads.for_each(|thread| zeroings.end_shrinker(Shrinker::Thread(thread)));
            zeroings.settle(zeroings.version);
            assert!(!zeroings.of_sizes(&ALL).is_empty());
            zeroings.note_refusal(&(5..6));
            assert!(zeroings.of_sizes(&ALL).is_empty());
        }
    }
}
