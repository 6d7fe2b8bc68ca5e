//! Decides whether this node ships its operations on an inode to the holder of the glock, or takes the glock.
//!
//! A shipped change takes a round trip and a commit, so a node that makes many changes in a row is faster with the
//! glock. The rule: **a node ships after two consecutive turns with few changes.**
//!
//! * Shipped calls do not show how many changes the node's programs could make. Changes that follow each other without
//!   a pause therefore use up a *budget*, and the node then takes a turn to find out. If that turn is light too, the
//!   next budget is larger.
//! * A single thread that makes changes without a pause is limited by shipping, so its node takes the glock.
//! * A node that mostly reads stops shipping, because a shared grant lets it cache. So does a node that keeps
//!   needing the glock for other operations.

use std::time::Duration;

use parking_lot::Mutex;

use super::calls::Session;
use super::hold::{CONTENDED_FOR, TurnSummary};
use crate::bounded::BoundedMap;
use crate::types::InodeNo;

const ROUTES_MAX: usize = 4096;
/// Changes that are further apart are not consecutive. The interval includes the waits for glocks, which take seconds
/// if five nodes take turns on a saturated disk. A shorter limit would keep those nodes from shipping.
const CHANGE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A turn is *light* unless it has this many changes, and one for each write latency of the disk.
const BUSY_CHANGES_MIN: u32 = 4;
/// On a faster disk, round trips limit shipping, and turns are cheap.
const LATENCY_MIN: Duration = Duration::from_micros(1500);
const LIGHT_TURNS_MIN: u32 = 2;
/// A node stops shipping after this many turns in a row, each of which followed fewer shipped changes.
const WASTED_TURNS_MAX: u32 = 4;
const USEFUL_CHANGES_MIN: u32 = 4;
/// A gap between two calls is a pause if it takes this fraction of the time between two changes.
const PAUSE_FRACTION: u32 = 4;
/// The first budget, in changes, and how often it doubles.
const BUDGET_MIN: u32 = 256;
const DOUBLINGS_MAX: u32 = 3;
/// A thread that makes this many changes without a pause is *busy*.
const BUSY_THREAD_CHANGES: u32 = 8;
/// The writes to a file that a shipped create has made. A larger file is faster with its glock.
const NEW_FILE_WRITES: u32 = 2;
/// Each shipped change pays for this many reads, and a node saves up for at most two changes.
const READS_PER_CHANGE: u32 = 16;

/// A peer that executes this node's operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Server {
    pub(crate) session: Session,
    /// The journal that gets the receipts.
    pub(crate) jid: u32,
}

/// What an operation does to its inodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// The host may not know the requesting thread.
    Change {
        thread: Option<u32>,
    },
}

#[derive(Debug, Default, Clone)]
struct Route {
    /// Zero for a file that a shipped create has made.
    light_turns: u32,
    /// When a program of this node last changed the inode.
    changed_at: Duration,
    budget: u32,
    doublings: u32,
    reads_left: u32,
    /// The changes since the last turn.
    shipped: u32,
    wasted_turns: u32,
    has_busy_thread: bool,
    /// Shipping has not paid, or the holder has refused it.
    avoided_until: Duration,
    server: Option<Server>,
}

impl Route {
    /// The error is the reason not to ship.
    fn check(&self, access: Access, now: Duration) -> Result<(), &'static str> {
        let left = if access == Access::Read { self.reads_left } else { self.budget };
        match left {
            0 if self.has_busy_thread => Err("a thread is busy"),
            0 if self.light_turns < LIGHT_TURNS_MIN => Err("too few light turns"),
            0 if access == Access::Read => Err("the node mostly reads"),
            0 => Err("the budget is used up"),
            _ if mutant!(EagerShipping) => Ok(()),
            _ if now.saturating_sub(self.changed_at) >= CHANGE_INTERVAL_MAX => Err("no recent change"),
            _ if now < self.avoided_until => Err("it was refused or did not pay"),
            _ => Ok(()),
        }
    }

    fn count_read(&mut self, now: Duration) {
        self.reads_left = self.reads_left.saturating_sub(1);
        if self.reads_left == 0 {
            self.avoided_until = now + CONTENDED_FOR;
        }
    }

    fn count_change(&mut self, cadence: Cadence, now: Duration) {
        if cadence == Cadence::BusyThread {
            (self.budget, self.has_busy_thread) = (0, true);
        } else if cadence == Cadence::Continuous || self.light_turns == 0 {
            self.budget = self.budget.saturating_sub(1);
        }
        self.reads_left = (self.reads_left + READS_PER_CHANGE).min(2 * READS_PER_CHANGE);
        self.changed_at = now;
        self.shipped = self.shipped.saturating_add(1);
    }
}

/// How a change follows the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cadence {
    AfterPause,
    Continuous,
    BusyThread,
}

/// How closely this node's calls follow each other.
#[derive(Default)]
struct Pace {
    /// When a call last began, or a wait last ended.
    called_at: Duration,
    /// When the last change began, and the longest gap since.
    changed_at: Duration,
    longest_gap: Duration,
    /// The thread of the last change, and the number of its changes in a row.
    thread: Option<u32>,
    run: u32,
}

impl Pace {
    fn note_change(&mut self, thread: Option<u32>, now: Duration) -> Cadence {
        let interval = now.saturating_sub(std::mem::replace(&mut self.changed_at, now));
        let has_paused = std::mem::take(&mut self.longest_gap) > interval / PAUSE_FRACTION;
        let continues_run = !has_paused && thread.is_some() && thread == self.thread;
        (self.thread, self.run) = (thread, if continues_run { self.run.saturating_add(1) } else { 1 });
        match self.run {
            BUSY_THREAD_CHANGES.. => Cadence::BusyThread,
            _ if has_paused => Cadence::AfterPause,
            _ => Cadence::Continuous,
        }
    }
}

/// The inodes that this node has recently changed in competition with peers.
pub(crate) struct Routes(Mutex<State>);

struct State {
    routes: BoundedMap<InodeNo, Route>,
    pace: Pace,
}

impl Default for Routes {
    fn default() -> Self {
        Self(Mutex::new(State { routes: BoundedMap::new(ROUTES_MAX), pace: Pace::default() }))
    }
}

impl Routes {
    fn update<T>(&self, ino: InodeNo, change: impl FnOnce(&mut Route) -> T) -> Option<T> {
        self.0.lock().routes.get_mut(ino).map(change)
    }

    /// Records a turn with changes, whose demotion has just ended.
    pub(crate) fn note_turn(&self, ino: InodeNo, turn: &TurnSummary, write_latency: Duration) {
        let busy_length = write_latency.max(LATENCY_MIN).saturating_mul(turn.changes);
        let routes = &mut self.0.lock().routes;
        let before = routes.remove(ino).unwrap_or_default();
        let is_light = !before.has_busy_thread && (turn.changes < BUSY_CHANGES_MIN || turn.length > busy_length);
        let mut route = Route { changed_at: turn.worked_at, avoided_until: before.avoided_until, ..Route::default() };
        if is_light && turn.began.saturating_sub(before.changed_at) < CHANGE_INTERVAL_MAX {
            let has_used_up_budget = before.light_turns >= LIGHT_TURNS_MIN && before.budget == 0;
            route.doublings = DOUBLINGS_MAX.min(before.doublings + u32::from(has_used_up_budget));
            route.light_turns = before.light_turns;
            let was_shipping = before.light_turns >= LIGHT_TURNS_MIN && turn.began >= before.avoided_until;
            if was_shipping && before.shipped < USEFUL_CHANGES_MIN {
                route.wasted_turns = before.wasted_turns + 1;
            }
        }
        if route.wasted_turns == WASTED_TURNS_MAX {
            (route.wasted_turns, route.avoided_until) = (0, turn.began + CONTENDED_FOR);
        }
        route.light_turns = route.light_turns.saturating_add(is_light.into());
        if route.light_turns >= LIGHT_TURNS_MIN || mutant!(EagerShipping) {
            (route.budget, route.reads_left) = (BUDGET_MIN << route.doublings, READS_PER_CHANGE);
        }
        let (light_turns, ships) = (route.light_turns, route.budget > 0);
        tracing::debug!(inode = %ino, changes = turn.changes, light_turns, ships, "turn ended");
        routes.insert(ino, route);
    }

    /// Records that `server` has created the file `ino` for this node.
    pub(crate) fn note_new_file(&self, ino: InodeNo, server: Server, now: Duration) {
        let route = Route {
            changed_at: now,
            budget: NEW_FILE_WRITES,
            reads_left: READS_PER_CHANGE,
            server: Some(server),
            ..Route::default()
        };
        self.0.lock().routes.insert(ino, route);
    }

    /// Gives the `target` directory of a rename the route of its `source`, unless the node has changed it recently.
    /// Programs rename from one temporary directory into many others, none of which is contended.
    pub(crate) fn follow(&self, target: InodeNo, source: InodeNo, now: Duration) {
        let routes = &mut self.0.lock().routes;
        let is_recent = |route: &Route| now.saturating_sub(route.changed_at) < CHANGE_INTERVAL_MAX;
        let shipped = routes.get(source).filter(|route| route.check(Access::Change { thread: None }, now).is_ok());
        if let Some(route) = shipped.cloned()
            && !routes.get(target).is_some_and(is_recent)
        {
            routes.insert(target, route);
        }
    }

    /// Whether the node may ship operations on `ino`, now or after its current turn.
    pub(crate) fn is_known(&self, ino: InodeNo) -> bool {
        self.0.lock().routes.get(ino).is_some()
    }

    /// Whether the node has used up its budget for `ino`, and so takes a turn.
    pub(super) fn is_probing(&self, ino: InodeNo) -> bool {
        self.update(ino, |route| route.light_turns >= LIGHT_TURNS_MIN && route.budget == 0) == Some(true)
    }

    /// Decides to ship an operation on `inodes` and counts it, or returns the reason not to.
    pub(crate) fn admit(&self, inodes: &[InodeNo], access: Access, now: Duration) -> Result<(), &'static str> {
        let State { routes, pace } = &mut *self.0.lock();
        for ino in inodes {
            routes.get(*ino).ok_or("not contended")?.check(access, now)?;
        }
        pace.longest_gap = pace.longest_gap.max(now.saturating_sub(pace.called_at));
        pace.called_at = now;
        let cadence = if let Access::Change { thread } = access { Some(pace.note_change(thread, now)) } else { None };
        for ino in inodes {
            match (routes.get_mut(*ino), cadence) {
                (Some(route), Some(cadence)) => route.count_change(cadence, now),
                (Some(route), None) => route.count_read(now),
                (None, _) => {}
            }
        }
        Ok(())
    }

    /// Records the end of a call, whose duration is no pause of the program.
    pub(crate) fn note_wait_ended(&self, now: Duration) {
        self.0.lock().pace.called_at = now;
    }

    /// The same for a read, unless another thread has made the last change: that one may well be pausing.
    pub(crate) fn note_read_ended(&self, thread: Option<u32>, now: Duration) {
        let pace = &mut self.0.lock().pace;
        if thread.zip(pace.thread).is_none_or(|(reader, writer)| reader == writer) {
            pace.called_at = now;
        }
    }

    /// Records that the glock keeps moving, which is the reason for the next turn.
    pub(crate) fn note_no_server(&self, ino: InodeNo) {
        self.update(ino, |route| route.wasted_turns = 0);
    }

    /// Makes the node take the glock for a while.
    pub(crate) fn avoid(&self, ino: InodeNo, now: Duration) {
        self.update(ino, |route| route.avoided_until = now + CONTENDED_FOR);
    }

    pub(crate) fn server(&self, ino: InodeNo) -> Option<Server> {
        self.update(ino, |route| route.server)?
    }

    pub(crate) fn set_server(&self, ino: InodeNo, server: Option<Server>) {
        self.update(ino, |route| route.server = server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeNo = InodeNo::FIRST;
    const MS: Duration = Duration::from_millis(1);

    /// Records turns of 10 ms that begin at these milliseconds, on a fast disk.
    fn after_turns(turns: &[(u32, u32)]) -> Routes {
        let routes = Routes::default();
        for &(began, changes) in turns {
            let turn = TurnSummary { began: MS * began, length: MS * 10, worked_at: MS * (began + 5), changes };
            routes.note_turn(INO, &turn, MS);
        }
        routes
    }

    /// Counts the operations that are admitted from 2.1 s on, `gap` apart.
    fn admitted(routes: &Routes, access: Access, gap: Duration) -> usize {
        (0..5000).take_while(|count| routes.admit(&[INO], access, MS * 2100 + gap * *count).is_ok()).count()
    }

    const CHANGE: Access = Access::Change { thread: None };
    const LIGHT: &[(u32, u32)] = &[(2000, 2), (2050, 6)];

    #[test]
    fn only_consecutive_light_turns_lead_to_shipping() {
        let ships = |turns| admitted(&after_turns(turns), CHANGE, MS) > 0;
        assert!(ships(LIGHT));
        assert!(!ships(&[(2000, 2)]));
        assert!(!ships(&[(2000, 2), (2020, 2), (2050, 7)]), "the last turn is busy");
        assert!(ships(&[(0, 2), (2050, 2)]), "the turns of the peers are slow");
        let ships_later = |turns| after_turns(turns).admit(&[INO], CHANGE, MS * 6100).is_ok();
        assert!(ships_later(LIGHT));
        assert!(!ships_later(&[(0, 2), (6050, 2)]), "the turns are far apart");
        assert!(!ships_later(&[(0, 2), (50, 2)]), "the turns are long ago");
    }

    /// The first change follows a pause, and is free.
    #[test]
    fn only_changes_without_a_pause_use_up_the_budget() {
        assert_eq!(admitted(&after_turns(LIGHT), CHANGE, MS), 5000);
        assert_eq!(admitted(&after_turns(LIGHT), Access::Change { thread: Some(7) }, Duration::ZERO), 8);
        let routes = after_turns(LIGHT);
        assert_eq!(admitted(&routes, CHANGE, Duration::ZERO), 257);
        routes.note_turn(INO, &TurnSummary { began: MS * 2100, length: MS, worked_at: MS * 2100, changes: 1 }, MS);
        assert_eq!(admitted(&routes, CHANGE, Duration::ZERO), 512);
    }

    #[test]
    fn the_reads_of_another_thread_do_not_hide_a_pause() {
        let admitted_beside = |reader| {
            let routes = after_turns(LIGHT);
            let times = (0..100).map(|count| MS * (2100 + 100 * count));
            let admitted = times.take_while(|now| {
                routes.note_read_ended(Some(reader), *now);
                routes.admit(&[INO], Access::Change { thread: Some(7) }, *now).is_ok()
            });
            admitted.count()
        };
        assert_eq!([7, 8].map(admitted_beside), [8, 100]);
    }

    #[test]
    fn a_node_that_keeps_needing_the_glock_stops_shipping() {
        let turns = Vec::from_iter((0..6).map(|turn| (2000 + 10 * turn, 1)));
        assert!(admitted(&after_turns(&turns[..5]), CHANGE, MS) > 0);
        assert_eq!(admitted(&after_turns(&turns), CHANGE, MS), 0);
    }

    #[test]
    fn a_node_that_mostly_reads_stops_shipping() {
        let routes = after_turns(LIGHT);
        assert_eq!(routes.admit(&[INO], CHANGE, MS * 2100), Ok(()));
        assert_eq!(admitted(&routes, Access::Read, MS), 32);
        assert_eq!(admitted(&routes, CHANGE, MS), 0);
    }
}
