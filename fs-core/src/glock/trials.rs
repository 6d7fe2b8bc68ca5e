//! Chooses between shipping and turns by the result of turns.
//!
//! A shipped change takes one to two write latencies of the disk. With turns, a node runs at full speed for its share
//! of the time, so on four nodes a turn must make about one change in each write latency. Such a turn is *busy*.
//!
//! Only a turn shows whether it is busy, because its operations may have to move further glocks. A node therefore
//! begins a *trial* after a *run* of shipped changes without [gaps](super::gaps). It takes turns until several
//! in a row are not busy. Each trial that fails doubles the run that the next one needs.

use super::hold::BUSY_CHANGES;

/// The [slow](TurnResult::Slow) turns in a row after which a node ships. The first turns of a trial get the glocks of
/// the node's files back, and serve the peers that have not begun their own trial yet.
const SLOW_TURNS_MAX: u8 = 6;
/// An idle turn counts as this many, so that two end the turns. One may have been cut short by chance.
const IDLE_TURN_WEIGHT: u8 = 3;
/// The longest run, which takes about 10 s on a disk of 1 ms. A workload that has changed gets its turns after that.
const RUN_MAX: u32 = 4096;

/// What a turn with changes has achieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TurnResult {
    Busy,
    /// It has made fewer changes, but the node was working until its time was over.
    Slow,
    /// It has made enough changes, but slowly, because the node was serving its peers. A trial has then not failed.
    Serving,
    Idle,
}

/// The state of the choice for one inode.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trials {
    /// The turns that may yet be slow. The node ships if this is zero.
    turns_left: u8,
    run: u32,
    run_needed: u32,
}

impl Trials {
    pub(super) const fn new() -> Self {
        Self { turns_left: 0, run: 0, run_needed: BUSY_CHANGES as u32 }
    }

    pub(super) const fn takes_turns(&self) -> bool {
        self.turns_left > 0
    }

    /// Counts a shipped change by a thread with a run of `thread_run`. Returns whether a trial begins.
    pub(super) fn count_change(&mut self, thread_run: u32) -> bool {
        self.run = (self.run + 1).min(thread_run);
        let begins = self.run >= self.run_needed;
        if begins {
            *self = Self { turns_left: SLOW_TURNS_MAX, run: 0, run_needed: RUN_MAX.min(2 * self.run_needed) };
        }
        begins
    }

    pub(super) const fn end_turn(&mut self, result: TurnResult) {
        match result {
            TurnResult::Busy => *self = Self { turns_left: SLOW_TURNS_MAX, ..Self::new() },
            TurnResult::Slow => self.turns_left = self.turns_left.saturating_sub(1),
            TurnResult::Serving => *self = Self { turns_left: self.turns_left.saturating_sub(1), ..Self::new() },
            TurnResult::Idle => self.turns_left = self.turns_left.saturating_sub(IDLE_TURN_WEIGHT),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The changes that a node ships before its next trial.
    fn shipped(trials: &mut Trials, thread_run: u32) -> Option<u32> {
        (1..10_000).find(|_| trials.count_change(thread_run))
    }

    /// The slow turns until the node ships again.
    fn slow_turns(trials: &mut Trials) -> usize {
        std::iter::from_fn(|| trials.takes_turns().then(|| trials.end_turn(TurnResult::Slow))).count()
    }

    #[test]
    fn only_a_thread_with_a_long_run_begins_a_trial() {
        assert_eq!([16, 15].map(|run| shipped(&mut Trials::new(), run)), [Some(16), None]);
    }

    #[test]
    fn each_failed_trial_doubles_the_next_run_and_a_busy_turn_resets_it() {
        let mut trials = Trials::new();
        for run in [16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 4096] {
            assert_eq!((shipped(&mut trials, u32::MAX), slow_turns(&mut trials)), (Some(run), 6));
        }
        trials.end_turn(TurnResult::Busy);
        assert_eq!((slow_turns(&mut trials), shipped(&mut trials, u32::MAX)), (6, Some(16)));
    }

    #[test]
    fn a_node_that_was_the_server_tries_again_after_the_shortest_run() {
        let mut trials = Trials::new();
        shipped(&mut trials, u32::MAX);
        trials.end_turn(TurnResult::Serving);
        assert_eq!((slow_turns(&mut trials), shipped(&mut trials, u32::MAX)), (5, Some(16)));
    }
}
