//! Determines the order in which an allocation tries resource groups. It visits all of them only when the volume is
//! nearly full.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::rgrps::Rgrps;

/// The number of groups that are tried in order of address before the search jumps.
const ADJACENT_GROUPS: usize = 4;
/// The number of groups that are read in search of a long run.
const PROBES_FOR_RUN: usize = 8;
/// The number of groups that are tried before the node ends its soft reservations.
const PROBES_MAX: usize = 64;
/// After a peer has refused a try-lock on a group, this many searches for a better layout skip it. A search for any
/// free block still tries it.
const REFUSAL_BACKOFF: u32 = 64;
/// A run of this many blocks is long enough for any file.
const RUN_BLOCKS_ENOUGH: u32 = 1024;
/// Each further pass settles for a run that is shorter by this factor.
const RUN_DIVISOR: u32 = 8;

/// The free space that a group must have for an attempt to succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Free blocks at the goal.
    Goal,
    /// An unused chunk.
    Chunk,
    /// This many contiguous blocks outside soft reservations.
    Run(u32),
    /// Any free block. The group's soft reservations end.
    Block,
}

/// How hard an attempt tries to get its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    TryLock,
    WaitForPeer,
    /// The last read of the group has failed. Another failure fails the allocation.
    Reread,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct GroupAttempt {
    pub(super) group: usize,
    pub(super) need: Need,
    pub(super) effort: Effort,
}

/// The groups that this node holds and that may have blocks outside soft reservations. It may overestimate their free
/// space.
#[derive(Default)]
pub(super) struct CandidateGroups(Mutex<BTreeMap<usize, FreeSpaceHint>>);

struct FreeSpaceHint {
    longest_run: u32,
    has_chunk: bool,
}

impl CandidateGroups {
    /// Records that the group was read, or has gained free blocks.
    pub(super) fn add(&self, group: usize) {
        self.0.lock().insert(group, FreeSpaceHint { longest_run: u32::MAX, has_chunk: true });
    }

    pub(super) fn remove(&self, group: usize) {
        self.0.lock().remove(&group);
    }

    pub(super) fn note_longest_run(&self, group: usize, blocks: u32) {
        if blocks == 0 {
            return self.remove(group);
        }
        self.0.lock().entry(group).and_modify(|space| space.longest_run = blocks);
    }

    pub(super) fn note_no_chunk(&self, group: usize) {
        self.0.lock().entry(group).and_modify(|space| space.has_chunk = false);
    }

    /// The groups that may meet `need`, from `first` on and then from the start.
    fn with(&self, need: Need, first: usize) -> impl Iterator<Item = usize> {
        [first..usize::MAX, 0..first].into_iter().flat_map(move |mut range| {
            std::iter::from_fn(move || {
                let meets = |space: &FreeSpaceHint| match need {
                    Need::Run(blocks) => space.longest_run >= blocks,
                    _ => space.has_chunk,
                };
                let group = *self.0.lock().range(range.clone()).find(|(_, space)| meets(space))?.0;
                range.start = group + 1;
                Some(group)
            })
        })
    }
}

/// Yields each of `count` groups once: those that directly follow `first`, and then a sample that becomes ever denser.
/// A long stretch of full groups thus costs only a few reads.
fn probe_order(first: usize, count: usize) -> impl Iterator<Item = usize> {
    let span = count.next_power_of_two().max(2);
    let jumps = (0..span).map(move |step| step.reverse_bits() >> (usize::BITS - span.ilog2()));
    let steps = (0..ADJACENT_GROUPS).chain(jumps.filter(|step| *step >= ADJACENT_GROUPS));
    steps.filter(move |step| *step < count).map(move |step| (first + step) % count)
}

impl Rgrps {
    /// The attempts for `count` blocks near group `first`. `preferred` is a chunk or a run.
    pub(super) fn attempts(
        &self,
        first: usize,
        count: u32,
        preferred: Need,
    ) -> Box<dyn Iterator<Item = GroupAttempt> + Send + '_> {
        let all = move || probe_order(first, self.count());
        let pass = move |need, steps, probes| {
            let unknown = all().take(steps).filter(|group| !self.is_known(*group)).take(probes);
            let unknown = unknown.filter(move |group| need == Need::Run(1) || self.is_probe_due(*group));
            self.candidates.with(need, first).chain(unknown).map(move |group| GroupAttempt {
                group,
                need,
                effort: Effort::TryLock,
            })
        };
        let run = if let Need::Run(blocks) = preferred { blocks.min(RUN_BLOCKS_ENOUGH) } else { 0 };
        let best = if run == 0 { Some(preferred) } else { (run > 1).then_some(Need::Run(run)) };
        let shorter =
            std::iter::successors(Some(run), |run| Some(run / RUN_DIVISOR)).skip(1).take_while(|run| *run > 1);
        let last_resort = [Effort::TryLock, Effort::WaitForPeer, Effort::Reread]
            .into_iter()
            .flat_map(move |effort| all().map(move |group| GroupAttempt { group, need: Need::Block, effort }));
        let attempts = (best.into_iter().flat_map(move |need| pass(need, PROBES_MAX, PROBES_FOR_RUN)))
            .chain(shorter.flat_map(move |run| pass(Need::Run(run), 0, 0)))
            .chain(pass(Need::Run(1), usize::MAX, PROBES_MAX))
            .chain(last_resort);
        Box::new(attempts.filter(move |attempt| self.is_worth_trying(*attempt, count)))
    }

    /// Whether a better layout justifies asking for a group that a peer may have refused before.
    pub(super) fn is_probe_due(&self, group: usize) -> bool {
        let count_down = |left: u32| left.checked_sub(1);
        self.groups
            .get(group)
            .is_some_and(|it| it.backoff.try_update(Ordering::Relaxed, Ordering::Relaxed, count_down).is_err())
    }

    pub(super) fn note_refusal(&self, group: usize) {
        if let Some(it) = self.groups.get(group) {
            it.backoff.store(REFUSAL_BACKOFF, Ordering::Relaxed);
        }
    }

    pub(super) fn is_worth_trying(&self, attempt: GroupAttempt, count: u32) -> bool {
        self.groups.get(attempt.group).is_some_and(|group| {
            group.available.load(Ordering::Relaxed) >= count
                && self.is_unreadable(group) == (attempt.effort == Effort::Reread)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_order_has_each_group_once() {
        for count in 1..70 {
            let mut order: Vec<_> = probe_order(count / 3, count).collect();
            order.sort_unstable();
            assert_eq!(order, Vec::from_iter(0..count));
        }
    }
}
