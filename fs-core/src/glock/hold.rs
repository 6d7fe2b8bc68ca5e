//! Decides the minimum hold time of contended glocks. Nodes that use one file or directory concurrently would pay a
//! demotion for each operation, so they take turns. A *turn* lasts from a grant to its demotion. The rule: **a node
//! keeps a glock until its turn is over or its work pauses, if it has the credit to wait for that pause.**
//!
//! * *Work* is an operation that needs the glock exclusively, or a read of data or directory entries that the turn has
//!   not read yet. A program that polls for a peer's change does none. The host can declare other work, for which it
//!   holds no glock.
//! * The node is *idle* once the glock has seen no work for a moment. A *pause* is as long as a demotion takes, and all
//!   idle times of a turn count towards it. A node with a few calls in each pause therefore has short turns.
//! * Deferring a demotion costs *credit*, and work during the deferral restores all credit. A demotion that collides
//!   with a local operation earns a fraction of one deferral. Nodes that strictly alternate never collide, and so never
//!   wait.
//! * Stores to a mapping are invisible. A page fault during a demotion shows that a program is using its mapping
//!   without waiting for a peer, so the node counts all of its next turn as work.
//!
//! A turn begins with a request for the mode that the previous turns ended up needing. If a read thus gets the glock
//! exclusively (an *early upgrade*), the expected change has one pause in which to begin.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use parking_lot::Mutex;

use super::deferred::DirectUse;
use super::service::{Kind, Mode, Name};
use super::trials::TurnResult;
use super::{Glock, GlockGuard, Glocks};

/// The fewest changes of a busy turn. It exceeds the changes that one request to a mail or web server makes.
pub(super) const BUSY_CHANGES: u8 = 16;
/// Bounds each table of contended objects. A full table drops entries, and those that are still contended return soon.
pub(super) const CONTENDED_MAX: usize = 4096;
/// The most read offsets that a turn records. A poller uses few, so reads at further offsets all count as work.
const OFFSETS_MAX: usize = 64;
/// The resolution of timers. It is also the shortest pause, because a shorter gap may only be a wait for a CPU.
pub(super) const MOMENT: Duration = Duration::from_millis(1);
/// A turn lasts as long as this many demotions, so that busy nodes lose 6 % of their time to them.
const TURN_FACTOR: u32 = 16;
pub(super) const TURN_MIN: Duration = MOMENT.saturating_mul(TURN_FACTOR);
/// With five busy nodes, a call then waits for one second at most, unless the demotions are slow too.
const TURN_MAX: Duration = Duration::from_millis(250);
/// The price of a deferral, in collisions. Deferrals in vain thus delay 3 % of the demotions.
const DEFERRAL: u32 = 32;
/// A busy node keeps its credit if two deferrals in a row happen to be in vain.
const CREDIT_MAX: u32 = 3 * DEFERRAL;
/// How long the last move of a glock predicts the next one: a round of the longest turns.
pub(super) const CONTENDED_FOR: Duration = Duration::from_secs(1);
/// After this many turns have read and then made a change, the next read requests the glock exclusively. One such turn
/// may be chance, and a wrong guess takes the glock from all readers.
const UPGRADES_MIN: u32 = 2;
/// The glimpses that are served for an idle file after an announced change. A peer makes up to three before it has
/// locked the file in turn.
const LATE_GLIMPSES: u8 = 6;

/// The time from a grant to its demotion.
#[derive(Debug)]
struct HoldTurn {
    began: Duration,
    /// For a shared grant, how long the node waited for it. A reader's demotion costs little, so it takes as long a
    /// turn as the writer did.
    waited: Duration,
    offsets: HashSet<u64>,
    /// A page fault has arrived during the demotion before this turn.
    follows_fault: bool,
    /// A peer has waited, and the node has worked until the turn was over.
    was_used_up: bool,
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
    /// How many [`LATE_GLIMPSES`] remain since the host has last announced a change.
    late_glimpses: u8,
    /// The next request is for an announced change.
    is_change_announced: bool,
    /// No operation needed the last exclusive grant.
    was_unused: bool,
    /// The glock that the last rename has locked after this one.
    second: Option<Name>,
    /// When the glock was last demoted from exclusive mode.
    demoted_at: Duration,
    /// When a peer first glimpsed the latest change.
    glimpsed_at: Duration,
    direct: DirectUse,
    /// The node has executed a peer's change since the last demotion.
    has_served: bool,
    /// The hold time is over, and the demotion has not ended.
    is_ending: bool,
    /// A page fault has arrived in that time.
    has_faulted: bool,
    /// The number of live [`TurnExtension`]s.
    extensions: u32,
}

impl HoldHistory {
    fn turn_length(&self) -> Duration {
        let waited = self.turn.as_ref().map_or(Duration::ZERO, |turn| turn.waited);
        self.cost.saturating_mul(TURN_FACTOR).max(waited).clamp(TURN_MIN, TURN_MAX)
    }

    fn pause(&self) -> Duration {
        self.turn_length() / TURN_FACTOR
    }

    fn has_credit(&self) -> bool {
        self.credit >= Some(DEFERRAL)
    }

    /// Records a read without the glock, and returns whether a change is likely to follow it.
    fn read_precedes_change(&mut self, now: Duration) -> bool {
        self.has_read = true;
        self.is_change_announced || self.upgrades >= UPGRADES_MIN && now.saturating_sub(self.demoted_at) < CONTENDED_FOR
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
        let begin = |history: &mut HoldHistory| {
            let follows_fault = std::mem::take(&mut history.has_faulted);
            history.turn =
                Some(HoldTurn { began: now, waited, offsets: HashSet::new(), follows_fault, was_used_up: false });
            history.is_ending = false;
            history.is_change_announced = false;
        };
        self.update(name, begin).is_some()
    }

    pub(super) fn record_served_change(&self, name: Name) {
        self.update(name, |history| history.has_served = true);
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
    /// and the node has credit. After an announced change, the peer's next one is expected, which a shared grant for
    /// its stat(2) or open(2) would only delay. That lasts until the file is idle and has had its late glimpses.
    pub(super) fn expects_change(&self, name: Name, now: Duration) -> bool {
        let is_busy = |history: &mut HoldHistory| {
            history.has_credit() && now.saturating_sub(history.glimpsed_at) < history.pause()
                || history.late_glimpses > 0
        };
        self.update(name, is_busy).unwrap_or(false)
    }

    /// `None` if the node has never collided with a peer, or no turn has begun and there is no `default_begin`.
    fn turn_times(&self, name: Name, default_begin: Option<Duration>) -> Option<TurnTimes> {
        self.update(name, |history| {
            Some(TurnTimes {
                began: history.credit.and(history.turn.as_ref().map(|turn| turn.began).or(default_begin))?,
                length: history.turn_length(),
                pause: history.pause(),
                is_extended: history.extensions > 0,
                has_served: history.has_served,
            })
        })?
    }

    /// The time until which the current turn counts as using a mapping.
    fn mapped_until(&self, name: Name) -> Option<Duration> {
        let until = |history: &mut HoldHistory| {
            Some(history.turn.as_ref().filter(|turn| turn.follows_fault)?.began + history.turn_length())
        };
        self.update(name, until)?
    }

    /// Records a demote request. Returns whether the node has the credit to defer it.
    fn record_demote_request(&self, name: Name, is_in_use: bool) -> bool {
        let HoldHistories { by_name, latest_cost } = &mut *self.0.lock();
        if by_name.len() >= CONTENDED_MAX && !by_name.contains_key(&name) {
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
            state.changes = state.changes.saturating_sub(1);
        }
    }

    /// When the turn that this holder is about to end had its last change. `None` if it had none, or the glock was not
    /// contended before.
    pub(crate) fn last_change_of_turn(&self) -> Option<Duration> {
        let state = self.glock.state.lock();
        (state.granted == Mode::Exclusive && state.has_turn && state.changes > 0).then_some(state.worked_at)
    }

    /// The result of that turn.
    pub(crate) fn turn_result(&self, write_latency: Duration) -> TurnResult {
        let turn = |it: &mut HoldHistory| it.turn.as_ref().map(|turn| (turn.began, turn.was_used_up, it.has_served));
        let (began, was_used_up, has_served) =
            self.glocks.hold_policy.update(self.name(), turn).flatten().unwrap_or_default();
        let length = self.glocks.contention().now().saturating_sub(began);
        let changes = self.glock.state.lock().changes;
        // A node without pauses would ship slower too, so half the rate is enough for it.
        let time_per_change = write_latency.max(MOMENT) * if was_used_up { 2 } else { 1 };
        if changes >= BUSY_CHANGES.into() && length <= time_per_change.saturating_mul(changes) {
            TurnResult::Busy
        } else if changes >= BUSY_CHANGES.into() && has_served {
            TurnResult::Serving
        } else if was_used_up {
            TurnResult::Slow
        } else {
            TurnResult::Idle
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
        (history.turn, history.has_served, history.is_ending) = (None, false, false);
        if has_waiters || history.was_in_use {
            history.credit = Some(history.credit.map_or(CREDIT_MAX, |credit| CREDIT_MAX.min(credit + 1)));
        }
        if !was_exclusive || self.name() == Name::RENAME {
            return;
        }
        let has_upgraded = std::mem::take(&mut history.has_read) && was_needed;
        history.upgrades = if was_needed { history.upgrades.saturating_add(has_upgraded.into()) } else { 0 };
        history.was_unused = !was_needed;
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
    changes: u32,
    worked_at: Duration,
    is_working: bool,
    has_holders: bool,
    is_demoting: bool,
    is_upgraded_early: bool,
}

impl GlockUsage {
    fn of(glock: &Glock) -> Self {
        let state = glock.state.lock();
        Self {
            works_begun: state.works_begun,
            changes: state.changes,
            worked_at: state.worked_at,
            is_working: state.working > 0,
            has_holders: !state.admits(Mode::Exclusive),
            is_demoting: state.is_demoting,
            is_upgraded_early: state.is_upgraded_early,
        }
    }
}

/// Why a demotion is deferred no longer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HoldEnd {
    NoTurn,
    NoCredit,
    TurnOver,
    WrittenBack,
    Idle,
}

impl HoldEnd {
    const fn reason(self) -> &'static str {
        match self {
            Self::NoTurn => "no turn with a collision",
            Self::NoCredit => "earlier deferrals were in vain",
            Self::TurnOver => "the turn is over",
            Self::WrittenBack => "the peer has the file lock",
            Self::Idle => "the node is idle",
        }
    }
}

/// The times of the current turn.
struct TurnTimes {
    began: Duration,
    length: Duration,
    pause: Duration,
    is_extended: bool,
    has_served: bool,
}

impl Glocks {
    /// `None` if no peer has requested the glock.
    pub(crate) fn extend_turn(&self, name: Name) -> Option<TurnExtension<'_>> {
        self.hold_policy.update(name, |history| history.extensions += 1)?;
        Some(TurnExtension { policy: &self.hold_policy, name })
    }

    /// Lets the next turn of `name` show what turns can achieve: it has all credit, and begins with an early upgrade.
    pub(crate) fn prepare_trial(&self, name: Name) {
        tracing::debug!(lock = %name, reason = "the node's calls leave no gaps", "trying turns");
        let now = self.contention().now();
        self.hold_policy.update(name, |history| {
            (history.credit, history.upgrades, history.demoted_at) = (Some(CREDIT_MAX), UPGRADES_MIN, now);
        });
    }

    /// Whether the hold time of `name` is over, and its demotion in progress.
    pub(crate) fn is_turn_ending(&self, name: Name) -> bool {
        self.hold_policy.update(name, |history| history.is_ending) == Some(true)
    }

    /// Records a page fault of a writable mapping in that time.
    pub(crate) fn note_fault(&self, name: Name) {
        self.hold_policy.update(name, |history| history.has_faulted = true);
    }

    /// Makes the next read of `name` an early upgrade, unless the last one was in vain.
    pub(crate) fn announce_change(&self, name: Name) {
        let is_held = self.has(name, Mode::Shared);
        self.hold_policy.update(name, |history| {
            history.late_glimpses = LATE_GLIMPSES;
            if !is_held {
                history.is_change_announced = !history.was_unused;
                // The reads before the announcement have not kept the glock, so they must not take it from a peer.
                history.upgrades = 0;
            }
        });
    }

    /// Whether to serve a glimpse of `name`, although the inode is idle.
    pub(crate) fn take_late_glimpse(&self, name: Name) -> bool {
        let take =
            |history: &mut HoldHistory| history.late_glimpses.checked_sub(1).map(|it| history.late_glimpses = it);
        self.hold_policy.update(name, take).flatten().is_some()
    }

    /// Whether the next read of `name` is to request the glock for an announced change.
    pub(crate) fn is_change_announced(&self, name: Name) -> bool {
        self.hold_policy.update(name, |history| history.is_change_announced) == Some(true)
    }

    /// Records that an operation needs `second` while it holds `first`. Work on `second`, and the wait for it, then
    /// continue the turn of `first`. Otherwise two nodes could each lose one glock while they wait for the other.
    pub(crate) fn note_locked_together(&self, first: Name, second: Name) {
        self.hold_policy.update(first, |history| history.second = Some(second));
    }

    pub(super) fn find_glock(&self, name: Name) -> Option<Arc<Glock>> {
        self.table.lock().glocks.get(&name).cloned()
    }

    /// Whether the node works on, or waits for, the glock that it needs together with `name`.
    fn is_busy_with_second(&self, name: Name) -> bool {
        let second = self.hold_policy.update(name, |history| history.second).flatten();
        let second = second.and_then(|second| self.find_glock(second));
        second.is_some_and(|glock| {
            let state = glock.state.lock();
            let is_awaited = state.has_exclusive_holder || state.shared_holders > 0 && state.granted == Mode::Unlocked;
            state.working > 0 || is_awaited && !state.is_demoting
        })
    }

    /// Waits out the minimum hold time of `name`, which a peer has requested. `sleep` waits for the given time, and
    /// `has_syncs` says whether programs wait for a commit.
    pub(crate) async fn defer_demotion<P: Future<Output = ()>>(
        &self,
        name: Name,
        sleep: impl Fn(Duration) -> P,
        has_syncs: impl Fn() -> bool,
    ) {
        let glock = self.find_glock(name);
        let first = glock.as_deref().map(GlockUsage::of).unwrap_or_default();
        let has_credit = self.hold_policy.record_demote_request(name, first.has_holders);
        let Some(glock) = glock else { return };
        if let Some(left) = self.hold_policy.mapped_until(name).and_then(|end| end.checked_sub(self.contention().now()))
        {
            let reason = "a mapping is in use";
            tracing::debug!(lock = %name, turn_ms = left.as_millis(), reason, "keeping a glock");
            sleep(left).await;
        }
        let requested_at = self.contention().now();
        let mut now = requested_at;
        let mut slept = None;
        let mut busy_at = Duration::ZERO;
        let mut idle = Duration::ZERO;
        let mut extensions = 0;
        let (last, end) = loop {
            let upgrade_needed = pin!(glock.upgrade_needed.notified());
            let usage = GlockUsage::of(&glock);
            // The demote request can overtake the operation that has just been granted the glock.
            let turn = self.hold_policy.turn_times(name, usage.has_holders.then_some(requested_at));
            let Some(turn) = turn else { break (usage, HoldEnd::NoTurn) };
            if usage.is_demoting {
                break (usage, HoldEnd::WrittenBack);
            }
            if !has_credit && !usage.is_upgraded_early {
                break (usage, HoldEnd::NoCredit);
            }
            if now.saturating_sub(turn.began) >= turn.length {
                break (usage, HoldEnd::TurnOver);
            }
            // A program is not idle while it waits for a commit, or while the lookup before its change waits for the
            // disk. Peers' calls do the same, so a server counts only its work.
            let is_reading = usage.has_holders && !usage.is_working && usage.changes > 0 && !turn.has_served;
            let is_busy_elsewhere = is_reading || turn.is_extended || self.is_busy_with_second(name);
            let tolerated = if !turn.has_served && has_syncs() { turn.pause } else { MOMENT };
            let gap = now.saturating_sub(usage.worked_at.max(busy_at).max(turn.began));
            if gap >= tolerated && !usage.is_working && !is_busy_elsewhere {
                idle += (gap - tolerated).min(slept.unwrap_or(gap));
                if MOMENT + idle >= turn.pause {
                    break (usage, HoldEnd::Idle);
                }
            }
            if slept.is_none() {
                let reason = if usage.is_working || is_busy_elsewhere { "in use" } else { "more work is likely" };
                tracing::debug!(lock = %name, turn_ms = turn.length.as_millis(), reason, "keeping a glock");
            }
            let has_slept = matches!(select(upgrade_needed, pin!(sleep(MOMENT))).await, Either::Right(_));
            // The `Env` need not have a monotonic clock, so the time slept counts too.
            let elapsed = self.contention().now().saturating_sub(now).max(MOMENT * u32::from(has_slept));
            now += elapsed;
            slept = Some(elapsed);
            if is_busy_elsewhere {
                busy_at = now;
            }
            extensions += u32::from(turn.is_extended);
        };
        self.hold_policy.update(name, |history| {
            history.is_ending = true;
            if let Some(turn) = &mut history.turn {
                turn.was_used_up |= end == HoldEnd::TurnOver && slept.is_some();
            }
        });
        let kept = now.saturating_sub(requested_at);
        tracing::debug!(lock = %name, kept_us = kept.as_micros(), reason = end.reason(), "hold time ends");
        // One read and one change are not enough: a program may do those, and then wait for its peer.
        let works = last.works_begun.wrapping_sub(first.works_begun).saturating_add(extensions);
        let was_worthwhile = works > 2 || works > 0 && last.changes > 1;
        if has_credit && slept.is_some() {
            let settle = |credit: u32| if was_worthwhile { CREDIT_MAX } else { credit.saturating_sub(DEFERRAL) };
            self.hold_policy.update(name, |history| history.credit = history.credit.map(settle));
        }
        // The turn is over while changes continue, so the next read upgrades early. Otherwise a lookup would wait for
        // one turn of the peer, and the change after it for another.
        if was_worthwhile && end == HoldEnd::TurnOver && self.is_held_for_changes(name) {
            self.hold_policy.update(name, |history| history.upgrades = history.upgrades.max(UPGRADES_MIN));
        }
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
#[path = "hold_test.rs"]
mod tests;
