//! Group commit: lets concurrent syncs share one commit. Threads that sync in a loop would otherwise fall into two
//! groups, each of which waits for the other's commit before its own. Directly after a commit, the next one therefore
//! waits briefly for the threads just served to sync again.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::select;

use super::log::Journal;

/// The wait lasts as long as the two writes of a commit, within these bounds. Timers have no finer resolution.
const WAIT_MIN: Duration = Duration::from_millis(1);
const WAIT_MAX: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct CommitGroup {
    /// The number of syncs that wait for the running transaction, and for the sealed ones.
    running: usize,
    sealed: usize,
    /// Their sum at the end of the last commit, and the time until which the next commit waits for that many.
    expected: usize,
    deadline: Duration,
}

impl CommitGroup {
    /// Returns the number of syncs that wait for the transaction.
    pub(super) fn seal(&mut self, is_empty: bool) -> usize {
        let syncs = std::mem::take(&mut self.running) * usize::from(!is_empty);
        self.sealed += syncs;
        syncs
    }

    /// `syncs` is the result of [`CommitGroup::seal`].
    pub(super) fn complete(&mut self, syncs: usize, now: Duration, latency: Duration) {
        let wait = latency.saturating_mul(2).min(WAIT_MAX);
        self.expected = self.running + self.sealed;
        self.sealed -= syncs;
        self.deadline = if wait < WAIT_MIN { now } else { now + wait };
    }
}

impl Journal {
    /// Whether syncs wait for a commit, or one has only just completed them.
    pub(crate) fn has_syncs(&self) -> bool {
        let CommitGroup { running, sealed, expected, deadline } = self.state.lock().group;
        running + sealed > 0 || expected > 0 && self.env.monotonic() < deadline
    }

    /// Returns when a sync should commit transaction `number`.
    pub(super) async fn join_group(&self, number: u64) {
        {
            let mut state = self.state.lock();
            if state.running.number != number {
                return;
            }
            state.group.running += 1;
        }
        // If the node has withdrawn, the caller's flush reports that.
        self.wait_until_durable(number - 1).await.ok();
        let committed = self.committed.notified();
        let left = {
            let group = &self.state.lock().group;
            group
                .deadline
                .checked_sub(self.env.monotonic())
                .filter(|left| !left.is_zero() && group.running < group.expected)
        };
        if let Some(left) = left.filter(|_| self.durable.load(Ordering::Acquire) < number) {
            select(pin!(committed), pin!(self.env.sleep(left))).await;
        }
    }
}
