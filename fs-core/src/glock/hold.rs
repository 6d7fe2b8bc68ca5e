//! Decides the minimum hold time of contended glocks. Nodes that use one file or directory concurrently would pay a
//! demotion for each operation, so they take turns. A *turn* lasts from a grant to its demotion. The rule: **a node
//! keeps a glock until its turn is over or its work pauses, if it has the credit to wait for that pause.**
//!
//! * *Work* is an operation that needs the glock exclusively, or a read of data or directory entries that the turn has
//!   not read yet. A program that polls for a peer's change does none. The host can declare other work, for which it
//!   holds no glock.
//! * Deferring a demotion costs *credit*, and work during the deferral restores all credit. A demotion that collides
//!   with a local operation earns a fraction of one deferral. Nodes that strictly alternate never collide, and so never
//!   wait.
//!
//! A turn begins with a request for the mode that the previous turns ended up needing. If a read thus gets the glock
//! exclusively (an *early upgrade*), the expected change has one pause in which to begin.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use parking_lot::Mutex;

use super::deferred::DirectUse;
use super::service::{Kind, Mode, Name};
use super::{GlockGuard, Glocks};

/// The most glocks with a history. Beyond this, all histories are dropped; contended glocks soon have one again.
const HISTORIES_MAX: usize = 1024;
/// The most read offsets that a turn records. Reads at further offsets all count as work.
const OFFSETS_MAX: usize = 64;
/// A turn lasts as long as this many demotions, within the bounds below. A pause is this fraction of a turn.
const TURN_FACTOR: u32 = 16;
pub(super) const TURN_MIN: Duration = Duration::from_millis(16);
const TURN_MAX: Duration = Duration::from_millis(250);
/// The price of a deferral, in collisions.
const DEFERRAL: u32 = 64;
const CREDIT_MAX: u32 = 3 * DEFERRAL;
/// A glock counts as contended for this long after it has moved between nodes.
pub(super) const CONTENDED_FOR: Duration = Duration::from_secs(1);
/// After this many turns have read and then made a change, the next read requests the glock exclusively.
const UPGRADES_MIN: u32 = 2;

/// The time from a grant to its demotion.
#[derive(Debug)]
struct HoldTurn {
    began: Duration,
    /// For a shared grant, how long the node waited for it. A reader's demotion costs little, so it takes as long a
    /// turn as the writer did.
    waited: Duration,
    offsets: HashSet<u64>,
}

#[derive(Debug, Default)]
struct HoldHistory {
    /// Moving average of the time that a demotion from exclusive mode takes.
    cost: Duration,
    /// `None` before the first collision, which earns all credit.
    credit: Option<u32>,
    turn: Option<HoldTurn>,
    /// An operation was using the glock when the pending demote request arrived.
    was_in_use: bool,
    /// A read has requested or glimpsed the glock since the last demotion from exclusive mode.
    has_read: bool,
    /// The turns that have read and then made a change, since an exclusive grant last went unused.
    upgrades: u32,
    /// When the glock was last demoted from exclusive mode.
    demoted_at: Duration,
    /// When a peer first glimpsed the latest change.
    glimpsed_at: Duration,
    direct: DirectUse,
    /// The number of live [`TurnExtension`]s.
    extensions: u32,
}

impl HoldHistory {
    fn turn_length(&self) -> Duration {
        let waited = self.turn.as_ref().map_or(Duration::ZERO, |turn| turn.waited);
        self.cost.saturating_mul(TURN_FACTOR).max(waited).clamp(TURN_MIN, TURN_MAX)
    }

    fn has_credit(&self) -> bool {
        self.credit >= Some(DEFERRAL)
    }

    /// Records a read without the glock, and returns whether a change is likely to follow it.
    fn read_precedes_change(&mut self, now: Duration) -> bool {
        self.has_read = true;
        self.upgrades >= UPGRADES_MIN && now.saturating_sub(self.demoted_at) < CONTENDED_FOR
    }
}

#[derive(Default)]
struct HoldHistories {
    by_name: HashMap<Name, HoldHistory>,
    /// The cost of the glock that was demoted last.
    latest_cost: Duration,
}

/// The histories of the glocks that peers have requested.
#[derive(Default)]
pub(super) struct HoldPolicy(Mutex<HoldHistories>);

impl HoldPolicy {
    fn update<T>(&self, name: Name, change: impl FnOnce(&mut HoldHistory) -> T) -> Option<T> {
        self.0.lock().by_name.get_mut(&name).map(change)
    }

    pub(super) fn update_direct_use<T>(&self, name: Name, change: impl FnOnce(&mut DirectUse) -> T) -> Option<T> {
        self.update(name, |history| change(&mut history.direct))
    }

    /// The mode to request for an operation that needs `needed`.
    pub(super) fn mode_to_request(&self, name: Name, needed: Mode, now: Duration) -> Mode {
        let is_read = needed == Mode::Shared && name.kind == Kind::Inode;
        if is_read && !self.prefers_glimpse(name, now) { Mode::Exclusive } else { needed }
    }

    /// Begins a turn. Returns false if no peer has requested the glock before.
    pub(super) fn begin_turn(&self, name: Name, mode: Mode, requested_at: Duration, now: Duration) -> bool {
        let waited = if mode == Mode::Shared { now.saturating_sub(requested_at) } else { Duration::ZERO };
        self.update(name, |history| history.turn = Some(HoldTurn { began: now, waited, offsets: HashSet::new() }))
            .is_some()
    }

    /// Whether the node has recently reacquired `name` after a peer's request.
    pub(super) fn is_contended(&self, name: Name, now: Duration) -> bool {
        let began = self.update(name, |history| history.turn.as_ref().map(|turn| turn.began)).flatten();
        began.is_some_and(|began| now.saturating_sub(began) < CONTENDED_FOR)
    }

    /// Whether to glimpse `name` instead of requesting it.
    pub(super) fn prefers_glimpse(&self, name: Name, now: Duration) -> bool {
        self.update(name, |history| history.read_precedes_change(now)) != Some(true)
    }

    pub(super) fn record_glimpse(&self, name: Name, now: Duration) {
        self.update(name, |history| history.glimpsed_at = now);
    }

    /// Whether another change is expected: less than one pause has passed since a peer first glimpsed the latest one,
    /// and the node has credit.
    pub(super) fn expects_change(&self, name: Name, now: Duration) -> bool {
        let is_busy = |history: &mut HoldHistory| {
            history.has_credit() && now.saturating_sub(history.glimpsed_at) < history.turn_length() / TURN_FACTOR
        };
        self.update(name, is_busy).unwrap_or(false)
    }

    /// Records a demote request. Returns whether the node has the credit to defer it.
    fn record_demote_request(&self, name: Name, is_in_use: bool) -> bool {
        let HoldHistories { by_name, latest_cost } = &mut *self.0.lock();
        if by_name.len() >= HISTORIES_MAX && !by_name.contains_key(&name) {
            by_name.clear();
        }
        let history = by_name.entry(name).or_default();
        // The rename glock protects no data, but directory glocks move between nodes with it.
        if name == Name::RENAME {
            history.cost = *latest_cost;
        }
        history.was_in_use = is_in_use;
        history.has_credit()
    }
}

impl GlockGuard<'_> {
    /// Records that this holder is about to read file data at `offset`, which is work if the turn has not read it yet.
    pub(crate) fn note_read(&mut self, offset: u64) {
        if self.is_working || !self.glock.state.lock().has_turn {
            return;
        }
        let is_new = self.glocks.hold_policy.update(self.name(), |history| {
            let offsets = &mut history.turn.as_mut()?.offsets;
            Some(if offsets.len() < OFFSETS_MAX { offsets.insert(offset) } else { !offsets.contains(&offset) })
        });
        if is_new.flatten() == Some(true) {
            self.is_working = true;
            self.glock.state.lock().begin_work();
        }
    }

    /// As [`GlockGuard::note_read`], for a readdir cookie or the inode number of an entry. Under an exclusive grant
    /// only changes count, or the lookups before one change would look like continuing work.
    pub(crate) fn note_directory_read(&mut self, position: u64) {
        if self.granted() == Mode::Shared {
            self.note_read(position);
        }
    }

    /// Stops counting this holder's operation as work, so that it defers no demotion.
    pub(crate) fn yield_to_peers(&mut self) {
        if std::mem::take(&mut self.is_working) {
            let mut state = self.glock.state.lock();
            state.working -= 1;
            state.works_begun = state.works_begun.wrapping_sub(1);
        }
    }

    /// Ends the turn, after a demotion that has taken `cost`.
    pub(crate) fn end_turn(&self, cost: Duration) {
        let (was_exclusive, was_needed, has_waiters) = {
            let state = self.glock.state.lock();
            (state.granted == Mode::Exclusive, !state.is_upgraded_early, !state.waiting.is_empty())
        };
        let now = self.glocks.contention().now();
        let HoldHistories { by_name, latest_cost } = &mut *self.glocks.hold_policy.0.lock();
        let Some(history) = by_name.get_mut(&self.name()) else { return };
        history.turn = None;
        if has_waiters || history.was_in_use {
            history.credit = Some(history.credit.map_or(CREDIT_MAX, |credit| CREDIT_MAX.min(credit + 1)));
        }
        if !was_exclusive || self.name() == Name::RENAME {
            return;
        }
        let has_upgraded = std::mem::take(&mut history.has_read) && was_needed;
        history.upgrades = if was_needed { history.upgrades.saturating_add(has_upgraded.into()) } else { 0 };
        history.demoted_at = now;
        if was_needed {
            history.cost = if history.cost.is_zero() { cost } else { (history.cost * 3 + cost) / 4 };
            *latest_cost = history.cost;
        }
    }
}

/// Work on a glock that does not hold it. It defers a demotion at most until the turn is over.
pub(crate) struct TurnExtension<'a> {
    policy: &'a HoldPolicy,
    name: Name,
}

impl Drop for TurnExtension<'_> {
    fn drop(&mut self) {
        self.policy.update(self.name, |history| history.extensions = history.extensions.saturating_sub(1));
    }
}

/// A snapshot of the local use of a glock.
#[derive(Clone, Copy, Default)]
struct GlockUsage {
    works_begun: u32,
    is_working: bool,
    has_holders: bool,
}

impl Glocks {
    /// `None` if no peer has requested the glock.
    pub(crate) fn extend_turn(&self, name: Name) -> Option<TurnExtension<'_>> {
        self.hold_policy.update(name, |history| history.extensions += 1)?;
        Some(TurnExtension { policy: &self.hold_policy, name })
    }

    fn is_extended(&self, name: Name) -> bool {
        self.hold_policy.update(name, |history| history.extensions > 0).unwrap_or(false)
    }

    fn usage(&self, name: Name) -> GlockUsage {
        self.table.lock().glocks.get(&name).map_or_else(GlockUsage::default, |glock| {
            let state = glock.state.lock();
            let has_holders = !state.admits(Mode::Exclusive);
            GlockUsage { works_begun: state.works_begun, is_working: state.working > 0, has_holders }
        })
    }

    /// Waits out the minimum hold time of `name`, which a peer has requested. `sleep` waits for the given time.
    pub(crate) async fn defer_demotion<P: Future<Output = ()>>(&self, name: Name, sleep: impl Fn(Duration) -> P) {
        let first = self.usage(name);
        if !self.hold_policy.record_demote_request(name, first.has_holders) {
            return self.await_expected_change(name, sleep).await;
        }
        let mut last = first;
        let mut slept = Duration::ZERO;
        let mut extended_pauses = 0;
        while let Some(pause) = self.next_pause(name, slept, last.has_holders) {
            let is_extended = self.is_extended(name);
            extended_pauses += u32::from(is_extended);
            sleep(pause).await;
            slept += pause;
            let before = std::mem::replace(&mut last, self.usage(name));
            if last.works_begun == before.works_begun && !before.is_working && !is_extended {
                break;
            }
        }
        // Two operations are not enough: a program may do one read and one change, and then wait for its peer.
        let was_worthwhile = last.works_begun.wrapping_sub(first.works_begun).saturating_add(extended_pauses) > 2;
        if !slept.is_zero() {
            let settle = |credit: u32| if was_worthwhile { CREDIT_MAX } else { credit.saturating_sub(DEFERRAL) };
            self.hold_policy.update(name, |history| history.credit = history.credit.map(settle));
        }
        // The turn is over while changes continue, so the next read upgrades early. Otherwise a lookup would wait for
        // one turn of the peer, and the change after it for another.
        if was_worthwhile && self.is_held_for_changes(name) && self.next_pause(name, slept, true).is_none() {
            self.hold_policy.update(name, |history| history.upgrades = history.upgrades.max(UPGRADES_MIN));
        }
    }

    /// After an early upgrade, waits up to one pause for the expected change to begin.
    async fn await_expected_change<P: Future<Output = ()>>(&self, name: Name, sleep: impl Fn(Duration) -> P) {
        let Some(glock) = self.table.lock().glocks.get(&name).cloned() else { return };
        let needed = glock.upgrade_needed.notified();
        let now = self.contention().now();
        let left = self.hold_policy.update(name, |history| {
            let held = history.turn.as_ref().map_or(Duration::ZERO, |turn| now.saturating_sub(turn.began));
            history.credit.and((history.turn_length() / TURN_FACTOR).checked_sub(held))
        });
        if let Some(left) = left.flatten().filter(|_| glock.state.lock().is_upgraded_early) {
            select(pin!(needed), pin!(sleep(left))).await;
        }
    }

    /// How long to wait for further work, or `None` if the turn is over.
    fn next_pause(&self, name: Name, slept: Duration, has_holders: bool) -> Option<Duration> {
        let now = self.contention().now();
        self.hold_policy.update(name, |history| {
            // The demote request can overtake the operation that has just been granted the glock.
            let began = history.turn.as_ref().map(|turn| turn.began).or(has_holders.then_some(now))?;
            // The `Env` need not have a monotonic clock, so the time slept counts too.
            let held = now.saturating_sub(began).max(slept);
            let length = history.turn_length();
            (held < length).then_some(length / TURN_FACTOR)
        })?
    }

    /// Whether the node holds `name` exclusively because an operation has needed that, and not from an unused early
    /// upgrade.
    pub(crate) fn is_held_for_changes(&self, name: Name) -> bool {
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
    use crate::glock::service::{AcquireFuture, DemoteQueue, Grant, JournalWriters, LockService};

    const NAME: Name = Name { kind: Kind::Inode, number: 17 };
    const MS: Duration = Duration::from_millis(1);

    /// A cluster that grants every request at once.
    struct GrantingCluster;

    impl LockService for GrantingCluster {
        fn neighbours(&self) -> Option<JournalWriters> {
            Some(JournalWriters { me: Writer::SINGLE_NODE, others: BTreeSet::new() })
        }

        fn ask_by(&self, _: Arc<DemoteQueue>) {}

        fn acquire(&self, _: Name, _: Mode, _: bool) -> AcquireFuture<'_> {
            Box::pin(std::future::ready(Ok(Grant::Anew)))
        }

        fn release(&self, _: Name, _: Mode) {}
    }

    fn glocks() -> Glocks {
        Glocks::new(Arc::new(GrantingCluster), Arc::default())
    }

    /// Demotes the glock for a peer. If it `collides`, a read is queued during the demotion and then cancelled.
    async fn demote(glocks: &Glocks, name: Name, cost: Duration, collides: bool) {
        glocks.hold_policy.record_demote_request(name, false);
        let guard = glocks.lock_locally(name).await.unwrap();
        let mut read = Box::pin(glocks.lock(name, Mode::Shared));
        assert!(!collides || poll!(&mut read).is_pending());
        guard.end_turn_and_demote(Mode::Unlocked, cost);
    }

    async fn granted_for(glocks: &Glocks, mode: Mode) -> Mode {
        glocks.lock(NAME, mode).await.unwrap().granted()
    }

    async fn contended(cost: Duration) -> Glocks {
        let glocks = glocks();
        granted_for(&glocks, Mode::Exclusive).await;
        demote(&glocks, NAME, cost, true).await;
        glocks
    }

    /// Returns the time for which a demotion is deferred. `step` runs before the request and in each sleep, with its
    /// number.
    async fn deferral(glocks: &Glocks, name: Name, step: impl AsyncFn(u64)) -> Duration {
        let (sleeps, slept, step) = (&Cell::new(0), &Cell::new(Duration::ZERO), &step);
        step(0).await;
        let sleep = |duration| async move {
            sleeps.set(sleeps.get() + 1);
            slept.set(slept.get() + duration);
            step(sleeps.get()).await;
        };
        glocks.defer_demotion(name, sleep).await;
        slept.get()
    }

    async fn deferral_for_changes(glocks: &Glocks, name: Name, changes: u64) -> Duration {
        let change = async |step| {
            if step <= changes {
                drop(glocks.lock(name, Mode::Exclusive).await.unwrap());
            }
        };
        deferral(glocks, name, change).await
    }

    #[tokio::test]
    async fn a_turn_follows_the_cost_of_a_demotion_and_ends_at_a_pause() {
        for (cost, turn) in [(MS / 10, TURN_MIN), (5 * MS, 80 * MS), (1000 * MS, TURN_MAX)] {
            let glocks = contended(cost).await;
            assert_eq!(deferral_for_changes(&glocks, NAME, u64::MAX).await, turn);
            assert_eq!(deferral_for_changes(&glocks, NAME, 3).await, turn / 4);
            demote(&glocks, Name::RENAME, Duration::ZERO, true).await;
            assert_eq!(deferral_for_changes(&glocks, Name::RENAME, u64::MAX).await, turn);
        }
    }

    #[tokio::test]
    async fn a_reader_of_new_data_holds_for_as_long_as_it_waited_and_a_poller_does_not() {
        for (offsets, expected) in [(u64::MAX, 160 * MS), (1, 10 * MS), (2, 20 * MS)] {
            let glocks = contended(MS).await;
            granted_for(&glocks, Mode::Shared).await;
            glocks.hold_policy.begin_turn(NAME, Mode::Shared, Duration::ZERO, 160 * MS);
            let read = async |step| glocks.lock(NAME, Mode::Shared).await.unwrap().note_read(step % offsets);
            assert_eq!(deferral(&glocks, NAME, read).await, expected);
        }
    }

    #[tokio::test]
    async fn work_without_the_glock_extends_the_hold_to_one_turn_at_most() {
        let glocks = contended(5 * MS).await;
        granted_for(&glocks, Mode::Shared).await;
        let extension = glocks.extend_turn(NAME);
        assert_eq!(deferral(&glocks, NAME, async |_| {}).await, 80 * MS);
        drop(extension);
        assert_eq!(deferral(&glocks, NAME, async |_| {}).await, 5 * MS);
    }

    #[tokio::test]
    async fn nodes_that_never_collide_never_wait() {
        let glocks = glocks();
        for _ in 0..250 {
            assert_eq!(deferral_for_changes(&glocks, NAME, 0).await, Duration::ZERO);
            demote(&glocks, NAME, MS, false).await;
        }
    }

    #[tokio::test]
    async fn useless_deferrals_use_up_the_credit_and_a_useful_one_restores_it() {
        let glocks = contended(MS).await;
        let is_deferred = async |changes| {
            let deferred = deferral_for_changes(&glocks, NAME, changes).await;
            demote(&glocks, NAME, MS, true).await;
            !deferred.is_zero()
        };
        let mut tried = 0;
        for _ in 0..250 {
            tried += u32::from(is_deferred(1).await);
        }
        assert_eq!(tried, 6);
        while !is_deferred(3).await {}
        assert!(is_deferred(3).await);
    }

    #[tokio::test]
    async fn reads_upgrade_early_while_changes_follow_them() {
        let glocks = contended(MS).await;
        for expected in [Mode::Shared, Mode::Shared, Mode::Exclusive, Mode::Exclusive] {
            assert_eq!(granted_for(&glocks, Mode::Shared).await, expected);
            assert!(!glocks.is_held_for_changes(NAME));
            granted_for(&glocks, Mode::Exclusive).await;
            assert!(glocks.is_held_for_changes(NAME));
            demote(&glocks, NAME, MS, false).await;
        }
        assert_eq!(
            glocks.hold_policy.mode_to_request(NAME, Mode::Shared, CONTENDED_FOR),
            Mode::Shared,
            "after a pause"
        );
        assert_eq!(granted_for(&glocks, Mode::Shared).await, Mode::Exclusive);
        demote(&glocks, NAME, MS, false).await;
        assert_eq!(granted_for(&glocks, Mode::Shared).await, Mode::Shared, "no change followed the last read");
    }

    #[tokio::test]
    async fn a_glimpse_that_a_change_follows_is_replaced_by_an_early_upgrade() {
        let glocks = contended(MS).await;
        for expected in [true, true, false] {
            assert_eq!(glocks.hold_policy.prefers_glimpse(NAME, Duration::ZERO), expected);
            granted_for(&glocks, Mode::Exclusive).await;
            demote(&glocks, NAME, MS, false).await;
        }
    }

    #[test]
    fn histories_are_bounded() {
        let policy = HoldPolicy::default();
        (0..10_000).for_each(|number| _ = policy.record_demote_request(Name::rgrp(number), false));
        assert!(policy.0.lock().by_name.len() <= HISTORIES_MAX);
    }
}
