//! The hold policy of contended glocks. Nodes that change one file or directory concurrently would pay a demotion for
//! each operation. Two rules prevent that, both based on what the node did the last time that it held the glock:
//!
//! * **Minimum hold time.** A demotion is deferred while the node keeps making changes, if its request finds a change in
//!   progress or the last demotion made an operation wait. Neither happens to nodes that take turns, which would gain
//!   nothing from a deferral.
//! * **Early upgrade.** If the node read and then made a change, as a lookup precedes a create, its next read requests
//!   the glock exclusively. A shared grant would go back to the peer before the change.
//!
//! A program that polls for the peer's change looks busy too, and both rules would slow it. They therefore back off
//! when they have not paid.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::Glocks;
use super::service::{Kind, Mode, Name};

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
/// A change counts as the sequel of a read if it follows the shared grant within this time.
const UPGRADE_WITHIN: Duration = Duration::from_millis(250);
/// Early upgrades end this long after the node's last change, because they invalidate the peers' caches.
const UPGRADES_FOR: Duration = Duration::from_secs(2);
/// After `n` misses in a row, neither rule applies to the next `2ⁿ⁻¹ - 1` demotions. The largest `n`.
const MISSES_MAX: u32 = 7;

/// The demotions from exclusive mode of one glock.
#[derive(Debug, Clone, Copy, Default)]
struct Demotions {
    /// Moving average of the time that one takes.
    cost: Duration,
    /// The last one made a local operation wait.
    was_disruptive: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct History {
    demotions: Demotions,
    /// The last grant since the last demotion from exclusive mode.
    grant: Option<(Mode, Duration)>,
    /// When a change last followed a read. Each demotion after further changes renews it.
    upgraded_at: Option<Duration>,
    /// When a peer first glimpsed the latest change.
    glimpsed_at: Duration,
    /// Deferrals that served at most one change, and early upgrades that served none.
    misses: u32,
    skips: u32,
}

impl History {
    fn upgrades_early(&self, now: Duration) -> bool {
        self.skips == 0 && self.upgraded_at.is_some_and(|at| now.saturating_sub(at) < UPGRADES_FOR)
    }

    fn judge(&mut self, has_paid: bool) {
        self.misses = if has_paid { 0 } else { (self.misses + 1).min(MISSES_MAX) };
        self.skips = (1_u32 << self.misses >> 1).saturating_sub(1);
    }
}

#[derive(Default)]
struct Histories {
    by_name: HashMap<Name, History>,
    /// The cost of the glock that was demoted last.
    latest_cost: Duration,
}

/// The histories of the glocks that peers have requested.
#[derive(Default)]
pub(super) struct Holds(Mutex<Histories>);

impl Holds {
    fn update<T>(&self, name: Name, change: impl FnOnce(&mut History) -> T) -> Option<T> {
        self.0.lock().by_name.get_mut(&name).map(change)
    }

    /// The mode to request for an operation that needs `needed`, while the node holds `held`.
    pub(super) fn mode_to_request(&self, name: Name, (held, needed): (Mode, Mode), now: Duration) -> Mode {
        let upgrades_early = self.update(name, |history| {
            if let (Mode::Exclusive, Some((Mode::Shared, at))) = (needed, history.grant) {
                history.upgraded_at = (now.saturating_sub(at) < UPGRADE_WITHIN).then_some(now);
            }
            history.upgrades_early(now) && name.kind == Kind::Inode && held == Mode::Unlocked
        });
        if upgrades_early == Some(true) { Mode::Exclusive } else { needed }
    }

    pub(super) fn granted(&self, name: Name, mode: Mode, now: Duration) {
        self.update(name, |history| history.grant = Some((mode, now)));
    }

    /// Whether to glimpse `name` instead of requesting it. A glimpse counts as a shared grant.
    pub(super) fn prefers_glimpse(&self, name: Name, now: Duration) -> bool {
        let prefers = self.update(name, |history| {
            history.grant = Some((Mode::Shared, now));
            !history.upgrades_early(now)
        });
        prefers.unwrap_or(true)
    }

    pub(super) fn glimpsed(&self, name: Name, now: Duration) {
        self.update(name, |history| history.glimpsed_at = now);
    }

    /// Whether the glock is still too busy to demote, although nothing has changed since the last glimpse.
    pub(super) fn expects_change(&self, name: Name, now: Duration) -> bool {
        let is_busy = |History { demotions, glimpsed_at, .. }: &mut History| {
            demotions.was_disruptive && now.saturating_sub(*glimpsed_at) < demotions.cost.clamp(IDLE_MIN, IDLE_MAX)
        };
        self.update(name, is_busy).unwrap_or(false)
    }

    /// Records a demote request. Returns the earlier demotions, or `None` for the first request and during a back-off.
    fn requested(&self, name: Name) -> Option<Demotions> {
        let Histories { by_name, latest_cost } = &mut *self.0.lock();
        if by_name.len() >= HISTORIES_MAX && !by_name.contains_key(&name) {
            by_name.clear();
        }
        let is_known = by_name.contains_key(&name);
        let History { demotions: own, skips, .. } = *by_name.entry(name).or_default();
        // The rename glock covers no data, but directories change hands with it.
        let cost = if name == Name::RENAME || own.cost.is_zero() { *latest_cost } else { own.cost };
        (is_known && skips == 0).then_some(Demotions { cost, ..own })
    }

    /// Records a demotion from exclusive mode: its cost, and whether it was disruptive. `None`: the glock was upgraded
    /// early, and no change followed.
    pub(super) fn demoted(&self, name: Name, outcome: Option<(Duration, bool)>, now: Duration) {
        let Histories { by_name, latest_cost } = &mut *self.0.lock();
        let Some(history) = by_name.get_mut(&name) else { return };
        history.grant = None;
        history.upgraded_at = (outcome.is_some() && history.upgrades_early(now)).then_some(now);
        history.skips = history.skips.saturating_sub(1);
        match outcome {
            None => history.judge(false),
            Some(_) if name == Name::RENAME => {}
            Some((cost, was_disruptive)) => {
                let average = history.demotions.cost;
                let cost = if average.is_zero() { cost } else { (average * 3 + cost) / 4 };
                history.demotions = Demotions { cost, was_disruptive };
                *latest_cost = cost;
            }
        }
    }
}

impl Glocks {
    /// Returns when it is time to serve a peer's request for `name`. `sleep` waits for the given time.
    pub(crate) async fn defer_demotion<P: Future<Output = ()>>(&self, name: Name, sleep: impl Fn(Duration) -> P) {
        let Some(Demotions { cost, was_disruptive }) = self.holds.requested(name) else { return };
        // The request can overtake the operation that has just been granted the glock.
        let activity = || {
            let glock = self.table.lock().glocks.get(&name).cloned()?;
            let state = glock.state.lock();
            (state.granted == Mode::Exclusive || state.exclusive || state.is_upgraded_early)
                .then_some((state.uses, state.exclusive))
        };
        let is_worthwhile = |(_, is_in_use): &(u32, bool)| was_disruptive || *is_in_use;
        let Some((mut before, mut was_in_use)) = activity().filter(is_worthwhile) else { return };
        let idle = cost.clamp(IDLE_MIN, IDLE_MAX);
        let since_grant = || {
            let grant = self.holds.update(name, |history| history.grant).flatten();
            let exclusive = grant.filter(|(mode, _)| *mode == Mode::Exclusive);
            exclusive.map_or(Duration::ZERO, |(_, at)| self.contention().now().saturating_sub(at))
        };
        let (mut waited, mut changes) = (Duration::ZERO, 0_u32);
        loop {
            // A host need not have a monotonic clock.
            let held = since_grant().max(waited);
            if held >= HOLD_MAX || (held >= cost.saturating_mul(COST_FACTOR) && before >= USES_MIN) {
                break;
            }
            sleep(idle).await;
            let Some((uses, is_in_use)) = activity() else { return };
            (waited, changes) = (waited + idle, changes.saturating_add(uses.saturating_sub(before)));
            if uses == before && !was_in_use {
                break;
            }
            (before, was_in_use) = (uses, is_in_use);
        }
        if !waited.is_zero() {
            self.holds.update(name, |history| history.judge(changes > 1));
        }
    }

    /// Another node wants a lock: returns when it is time to give it back. That is at once, unless this node has come back for it before and
    /// goes on using it: then after a pause, or when it has done enough with it. `pause` is how long a pause is.
    pub async fn linger<P: Future<Output = ()>>(&self, name: Name, pause: impl Fn() -> P) {
        self.defer_demotion(name, |_| pause()).await;
    }

    /// Whether the node holds `name` exclusively because an operation has needed that.
    pub(crate) fn has_for_changes(&self, name: Name) -> bool {
        self.table.lock().glocks.get(&name).is_some_and(|glock| {
            let state = glock.state.lock();
            state.granted == Mode::Exclusive && !state.is_upgraded_early
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use futures_util::poll;

    use super::*;
    use crate::format::log::Writer;
    use crate::glock::service::{Answer, Demands, Grant, LockService, Neighbours};

    const NAME: Name = Name { kind: Kind::Inode, number: 17 };
    const MS: Duration = Duration::from_millis(1);

    /// A cluster that grants every request at once.
    struct Granting;

    impl LockService for Granting {
        fn neighbours(&self) -> Option<Neighbours> {
            Some(Neighbours { me: Writer::ALONE, others: BTreeSet::new() })
        }

        fn ask_by(&self, _: Arc<Demands>) {}

        fn acquire(&self, _: Name, _: Mode, _: bool) -> Answer<'_> {
            Box::pin(std::future::ready(Ok(Grant::Anew)))
        }

        fn release(&self, _: Name, _: Mode) {}
    }

    fn glocks() -> Glocks {
        Glocks::new(Arc::new(Granting), Arc::default())
    }

    /// The time for which a demotion is deferred while each of the first `busy` sleeps sees `rate` operations.
    async fn deferral(glocks: &Glocks, name: Name, busy: u32, rate: u32) -> Duration {
        drop(glocks.lock(name, Mode::Exclusive).await.unwrap());
        glocks.table.lock().glocks[&name].state.lock().uses = 0;
        let (sleeps, slept) = (Cell::new(0), Cell::new(Duration::ZERO));
        let (sleeps, slept) = (&sleeps, &slept);
        let sleep = |duration| async move {
            sleeps.set(sleeps.get() + 1);
            slept.set(slept.get() + duration);
            for _ in 0..if sleeps.get() <= busy { rate } else { 0 } {
                drop(glocks.lock(name, Mode::Exclusive).await.unwrap());
            }
        };
        glocks.defer_demotion(name, sleep).await;
        slept.get()
    }

    async fn contended(cost: Duration) -> Glocks {
        let glocks = glocks();
        assert_eq!(deferral(&glocks, NAME, u32::MAX, 1).await, Duration::ZERO, "the first request is not deferred");
        glocks.holds.demoted(NAME, Some((cost, true)), Duration::ZERO);
        glocks
    }

    /// Gives the glock to a peer. With `is_disruptive`, a read waits meanwhile and gives up.
    async fn demote(glocks: &Glocks, is_disruptive: bool) {
        glocks.holds.requested(NAME);
        let guard = glocks.reserve(NAME).await.unwrap();
        let mut read = Box::pin(glocks.lock(NAME, Mode::Shared));
        assert!(!is_disruptive || poll!(&mut read).is_pending());
        guard.demote(Mode::Unlocked, MS);
    }

    async fn granted_for(glocks: &Glocks, mode: Mode) -> Mode {
        glocks.lock(NAME, mode).await.unwrap().granted()
    }

    #[tokio::test]
    async fn hold_time_follows_the_cost_of_a_demotion() {
        for (cost, hold) in [(MS, 8 * MS), (5 * MS, 40 * MS), (1000 * MS, HOLD_MAX)] {
            assert_eq!(deferral(&contended(cost).await, NAME, u32::MAX, 100).await, hold);
        }
    }

    #[tokio::test]
    async fn a_rename_in_progress_keeps_the_rename_glock_for_as_long_as_a_directory_takes_to_demote() {
        let glocks = contended(5 * MS).await;
        glocks.holds.requested(Name::RENAME);
        assert_eq!(deferral(&glocks, Name::RENAME, u32::MAX, 1).await, Duration::ZERO);
        let (rename, slept) = (Cell::new(glocks.lock(Name::RENAME, Mode::Exclusive).await.ok()), Cell::default());
        let (rename, slept): (_, &Cell<Duration>) = (&rename, &slept);
        let sleep = |duration| async move {
            drop(rename.take());
            slept.set(slept.get() + duration);
        };
        glocks.defer_demotion(Name::RENAME, sleep).await;
        assert_eq!(slept.get(), 10 * MS, "one interval for the rename to end, and one for the next to begin");
    }

    #[tokio::test]
    async fn hold_ends_when_idle_and_is_longer_for_slow_operations() {
        let glocks = contended(MS).await;
        assert_eq!(deferral(&glocks, NAME, 3, 100).await, 4 * MS);
        assert_eq!(deferral(&glocks, NAME, u32::MAX, 1).await, USES_MIN * MS);
    }

    #[tokio::test]
    async fn a_demotion_is_deferred_only_if_the_previous_one_made_an_operation_wait() {
        let glocks = glocks();
        granted_for(&glocks, Mode::Exclusive).await;
        for is_disruptive in [false, false, true, true, false] {
            demote(&glocks, is_disruptive).await;
            assert_eq!(deferral(&glocks, NAME, 1, 2).await.is_zero(), !is_disruptive);
        }
    }

    #[tokio::test]
    async fn deferrals_that_serve_one_change_back_off_and_a_useful_one_resets() {
        let glocks = contended(MS).await;
        let is_deferred = async |changes| {
            let deferred = deferral(&glocks, NAME, 1, changes).await;
            demote(&glocks, true).await;
            !deferred.is_zero()
        };
        let mut tried = 0;
        for _ in 0..250 {
            tried += u32::from(is_deferred(1).await);
        }
        assert!((7..=12).contains(&tried), "{tried}");
        while !is_deferred(2).await {}
        assert!(is_deferred(2).await);
    }

    #[tokio::test]
    async fn reads_upgrade_early_while_changes_follow_them() {
        let glocks = glocks();
        granted_for(&glocks, Mode::Exclusive).await;
        demote(&glocks, false).await;
        assert_eq!(granted_for(&glocks, Mode::Shared).await, Mode::Shared);
        for _ in 0..2 {
            granted_for(&glocks, Mode::Exclusive).await;
            assert!(glocks.has_for_changes(NAME));
            demote(&glocks, false).await;
            assert_eq!(granted_for(&glocks, Mode::Shared).await, Mode::Exclusive);
            assert!(!glocks.has_for_changes(NAME));
        }
        demote(&glocks, false).await;
        assert_eq!(granted_for(&glocks, Mode::Shared).await, Mode::Shared, "no change followed the last read");
    }

    #[tokio::test]
    async fn a_glimpse_that_a_change_follows_is_replaced_by_an_early_upgrade() {
        let glocks = glocks();
        for expected in [true, true, false] {
            assert_eq!(glocks.holds.prefers_glimpse(NAME, Duration::ZERO), expected);
            granted_for(&glocks, Mode::Exclusive).await;
            demote(&glocks, false).await;
        }
    }

    #[test]
    fn a_late_change_starts_no_early_upgrades_and_a_pause_ends_them() {
        let holds = Holds::default();
        let request = |needed, now| holds.mode_to_request(NAME, (Mode::Unlocked, needed), now);
        holds.requested(NAME);
        for (change, read, expected) in [
            (UPGRADE_WITHIN, UPGRADE_WITHIN, Mode::Shared),
            (MS, UPGRADES_FOR, Mode::Exclusive),
            (MS, UPGRADES_FOR + MS, Mode::Shared),
        ] {
            holds.granted(NAME, Mode::Shared, Duration::ZERO);
            request(Mode::Exclusive, change);
            holds.demoted(NAME, Some((MS, false)), change);
            assert_eq!(request(Mode::Shared, read), expected);
        }
    }

    #[test]
    fn histories_are_bounded() {
        let holds = Holds::default();
        (0..10_000).for_each(|number| _ = holds.requested(Name::rgrp(number)));
        assert!(holds.0.lock().by_name.len() <= HISTORIES_MAX);
    }
}
