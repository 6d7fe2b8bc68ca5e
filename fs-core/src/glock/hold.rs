//! Minimum hold time. Nodes that change one file or directory concurrently would pay a demotion for each operation, so
//! a node that has reacquired a contended glock defers the next demotion while it keeps changing what the glock covers.
//!
//! The times follow the measured cost of the glock's demotions. Nodes that take turns, each waiting for the other's
//! result, gain nothing from a deferral; the policy notices that and backs off.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::Glocks;
use super::service::{Mode, Name};

/// The glocks with a history. Beyond this, all histories are dropped; contended glocks soon have one again.
const HISTORIES_MAX: usize = 1024;
/// The hold ends once it has lasted as long as this many demotions, and has served [`USES_MIN`] operations.
const COST_FACTOR: u32 = 8;
const USES_MIN: u32 = 128;
/// The longest hold, counted from the grant.
const HOLD_MAX: Duration = Duration::from_millis(250);
/// A glock is idle if it has had no change for as long as a demotion takes, within these bounds.
const IDLE_MIN: Duration = Duration::from_millis(1);
const IDLE_MAX: Duration = Duration::from_millis(25);
/// After `n` useless deferrals in a row, the next `2ⁿ⁻¹ - 1` demotions are not deferred. The largest `n`.
const MISSES_MAX: u32 = 7;

#[derive(Debug, Clone, Copy, Default)]
struct History {
    /// When the node reacquired the glock after its last demotion.
    granted_at: Option<Duration>,
    /// Moving average of the time that a demotion takes.
    cost: Duration,
    misses: u32,
    /// Demotions that are left without a deferral.
    skips: u32,
}

/// The histories of the glocks that peers have requested.
#[derive(Default)]
pub(super) struct Holds(Mutex<HashMap<Name, History>>);

impl Holds {
    fn update<T>(&self, name: Name, change: impl FnOnce(&mut History) -> T) -> Option<T> {
        self.0.lock().get_mut(&name).map(change)
    }

    pub(super) fn granted(&self, name: Name, now: Duration) {
        self.update(name, |history| history.granted_at = Some(now));
    }

    /// Records a demote request. Returns the history if a deferral is worth trying.
    fn requested(&self, name: Name) -> Option<History> {
        let mut histories = self.0.lock();
        if histories.len() >= HISTORIES_MAX && !histories.contains_key(&name) {
            histories.clear();
        }
        let is_known = histories.contains_key(&name);
        let history = histories.entry(name).or_default();
        let is_skipped = history.skips > 0;
        history.skips = history.skips.saturating_sub(1);
        (is_known && !is_skipped).then_some(*history)
    }

    fn judge(&self, name: Name, was_used: bool) {
        self.update(name, |history| {
            history.misses = if was_used { 0 } else { (history.misses + 1).min(MISSES_MAX) };
            history.skips = (1_u32 << history.misses >> 1).saturating_sub(1);
        });
    }
}

impl Glocks {
    /// Returns when it is time to serve a peer's request for `name`. `sleep` waits for the given time.
    pub(crate) async fn defer_demotion<P: Future<Output = ()>>(&self, name: Name, sleep: impl Fn(Duration) -> P) {
        // The request can overtake the operation that has just been granted the glock.
        let uses = || {
            let glock = self.table.lock().glocks.get(&name).cloned()?;
            let state = glock.state.lock();
            (state.granted == Mode::Exclusive || state.exclusive).then_some(state.uses)
        };
        let Some(mut before) = uses() else { return };
        let Some(history) = self.holds.requested(name) else { return };
        let idle = history.cost.clamp(IDLE_MIN, IDLE_MAX);
        let since_grant = || {
            let granted_at = self.holds.update(name, |history| history.granted_at).flatten();
            granted_at.map_or(Duration::ZERO, |at| self.contention().now().saturating_sub(at))
        };
        let mut waited = Duration::ZERO;
        loop {
            // A host need not have a monotonic clock.
            let held = since_grant().max(waited);
            if held >= HOLD_MAX || (held >= history.cost.saturating_mul(COST_FACTOR) && before >= USES_MIN) {
                return;
            }
            sleep(idle).await;
            let Some(now) = uses() else { return };
            if waited.is_zero() {
                self.holds.judge(name, now != before);
            }
            if now == before {
                return;
            }
            (before, waited) = (now, waited + idle);
        }
    }

    /// Another node wants a lock: returns when it is time to give it back. That is at once, unless this node has come back for it before and
    /// goes on using it: then after a pause, or when it has done enough with it. `pause` is how long a pause is.
    pub async fn linger<P: Future<Output = ()>>(&self, name: Name, pause: impl Fn() -> P) {
        self.defer_demotion(name, |_| pause()).await;
    }

    /// Records that the demotion of an exclusive glock has taken `cost`.
    pub(super) fn note_demotion(&self, name: Name, cost: Duration) {
        self.holds.update(name, |history| {
            history.granted_at = None;
            history.cost = if history.cost.is_zero() { cost } else { (history.cost * 3 + cost) / 4 };
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use super::*;
    use crate::glock::service::LocalLocks;

    const NAME: Name = Name::rgrp(17);
    const MS: Duration = Duration::from_millis(1);

    /// The time for which a demotion is deferred while each of the first `busy` sleeps sees `rate` operations.
    async fn deferral(glocks: &Glocks, busy: u32, rate: u32) -> Duration {
        drop(glocks.lock(NAME, Mode::Exclusive).await.unwrap());
        glocks.table.lock().glocks[&NAME].state.lock().uses = 0;
        let (sleeps, slept) = (Cell::new(0), Cell::new(Duration::ZERO));
        let (sleeps, slept) = (&sleeps, &slept);
        let sleep = |duration| async move {
            sleeps.set(sleeps.get() + 1);
            slept.set(slept.get() + duration);
            for _ in 0..if sleeps.get() <= busy { rate } else { 0 } {
                drop(glocks.lock(NAME, Mode::Exclusive).await.unwrap());
            }
        };
        glocks.defer_demotion(NAME, sleep).await;
        slept.get()
    }

    async fn contended(cost: Duration) -> Glocks {
        let glocks = Glocks::new(Arc::new(LocalLocks), Arc::default());
        assert_eq!(deferral(&glocks, u32::MAX, 1).await, Duration::ZERO, "the first request is not deferred");
        glocks.note_demotion(NAME, cost);
        glocks
    }

    #[tokio::test]
    async fn hold_time_follows_the_cost_of_a_demotion() {
        for (cost, hold) in [(MS, 8 * MS), (5 * MS, 40 * MS), (1000 * MS, HOLD_MAX)] {
            assert_eq!(deferral(&contended(cost).await, u32::MAX, 100).await, hold);
        }
    }

    #[tokio::test]
    async fn hold_ends_when_idle_and_is_longer_for_slow_operations() {
        let glocks = contended(MS).await;
        assert_eq!(deferral(&glocks, 3, 100).await, 4 * MS);
        assert_eq!(deferral(&glocks, u32::MAX, 1).await, USES_MIN * MS);
    }

    #[tokio::test]
    async fn useless_deferrals_back_off_and_a_useful_one_resets() {
        let glocks = contended(MS).await;
        let mut tried = Vec::new();
        for demotion in 0..200 {
            if !deferral(&glocks, 0, 0).await.is_zero() {
                tried.push(demotion);
            }
        }
        assert_eq!(tried, [0, 1, 3, 7, 15, 31, 63, 127, 191]);
        while deferral(&glocks, 1, 1).await.is_zero() {}
        assert_eq!(deferral(&glocks, 1, 1).await, 2 * MS);
    }

    #[test]
    fn histories_are_bounded() {
        let holds = Holds::default();
        (0..10_000).for_each(|number| _ = holds.requested(Name::rgrp(number)));
        assert!(holds.0.lock().len() <= HISTORIES_MAX);
    }
}
