//! Decides whether this node ships its operations on an inode to the holder of the glock, or takes the glock.
//!
//! The rule: **a node that has lost a glock after a turn with changes ships, unless its turns are
//! [busy or on trial](super::trials).** It ships reads only in proportion to its changes, because a shared grant would
//! let it cache.

use std::time::Duration;

use parking_lot::Mutex;

use super::calls::Session;
use super::hold::{CONTENDED_FOR, CONTENDED_MAX};
use super::trials::{Trials, TurnResult};
use crate::types::InodeNo;
use crate::types::bounded::BoundedMap;

/// How long a change determines the route. It includes the waits for glocks, which take seconds if
/// five nodes take turns on a saturated disk. With a shorter time, slow turns would end the shipping and cause more.
const ROUTE_LASTS: Duration = Duration::from_secs(5);
/// The writes to a file that a shipped create has made. Moving its glock costs as much as these do.
const NEW_FILE_WRITES: u32 = 2;
/// Each shipped change pays for this many reads, which take about as long as the move that it saves. A node saves up
/// for at most two changes.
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
    Change,
}

#[derive(Debug, Clone)]
struct Route {
    /// When a program of this node last changed the inode.
    changed_at: Duration,
    /// A limit exists only for a file that has its route from its directory.
    changes_left: Option<u32>,
    reads_left: u32,
    /// For a file that has its route from a lookup, its formal number. Spools soon reuse the inode's block.
    formal: Option<u64>,
    trials: Trials,
    /// The holder has refused a call.
    avoided_until: Duration,
    server: Option<Server>,
}

impl Route {
    const fn new(changed_at: Duration) -> Self {
        Self {
            changed_at,
            changes_left: None,
            reads_left: READS_PER_CHANGE,
            formal: None,
            trials: Trials::new(),
            avoided_until: Duration::ZERO,
            server: None,
        }
    }

    fn is_recent(&self, now: Duration) -> bool {
        now.saturating_sub(self.changed_at) < ROUTE_LASTS
    }

    /// The error is the reason not to ship.
    fn check(&self, access: Access, now: Duration) -> Result<(), &'static str> {
        match access {
            Access::Read if self.reads_left == 0 => Err("the node mostly reads"),
            Access::Change if self.changes_left == Some(0) => Err("the file is large, or was only read"),
            _ if mutant!(EagerShipping) => Ok(()),
            _ if !self.is_recent(now) => Err("no recent change"),
            _ if self.trials.takes_turns() => Err("turns are busy or on trial"),
            _ if now < self.avoided_until => Err("a call was refused"),
            _ => Ok(()),
        }
    }

    fn count(&mut self, access: Access, now: Duration) {
        match access {
            Access::Read => self.reads_left = self.reads_left.saturating_sub(1),
            Access::Change => {
                self.changes_left = self.changes_left.map(|left| left.saturating_sub(1));
                self.reads_left = (self.reads_left + READS_PER_CHANGE).min(2 * READS_PER_CHANGE);
                self.changed_at = now;
            }
        }
    }
}

/// The inodes that this node has recently changed in competition with peers.
pub(crate) struct Routes(Mutex<BoundedMap<InodeNo, Route>>);

impl Default for Routes {
    fn default() -> Self {
        Self(Mutex::new(BoundedMap::new(CONTENDED_MAX)))
    }
}

impl Routes {
    fn update<T>(&self, ino: InodeNo, change: impl FnOnce(&mut Route) -> T) -> Option<T> {
        self.0.lock().get_mut(ino).map(change)
    }

    /// Records a turn whose demotion has just ended, and whose last change was at `changed_at`.
    pub(crate) fn note_turn(&self, ino: InodeNo, changed_at: Duration, result: TurnResult) {
        tracing::debug!(inode = %ino, was_busy = result == TurnResult::Busy, "turn ended");
        let mut routes = self.0.lock();
        let new = Route::new(changed_at);
        // The last server is the best guess for the next one, and certain if only two nodes contend.
        let mut route = match routes.get(ino).filter(|route| route.is_recent(changed_at) && route.formal.is_none()) {
            Some(&Route { trials, avoided_until, server, .. }) => Route { trials, avoided_until, server, ..new },
            // One turn may be a single change of a directory that all nodes read. Shipped reads would leave its glock
            // with one node, whose failure would then block the others.
            None => Route { reads_left: if mutant!(EagerShipping) { READS_PER_CHANGE } else { 0 }, ..new },
        };
        route.trials.end_turn(result);
        routes.insert(ino, route);
    }

    /// Records that `server` has created the file `ino` for this node.
    pub(crate) fn note_new_file(&self, ino: InodeNo, server: Server, now: Duration) {
        let route = Route { changes_left: Some(NEW_FILE_WRITES), server: Some(server), ..Route::new(now) };
        self.0.lock().insert(ino, route);
    }

    /// Lets the server of `dir` serve the first reads of its file `ino`, unless the node has a better route.
    pub(crate) fn note_small_file(&self, ino: InodeNo, formal: u64, dir: InodeNo, now: Duration) {
        let mut routes = self.0.lock();
        let server = routes.get(dir).and_then(|route| route.server);
        let is_kept = |route: &Route| route.formal.map_or_else(|| route.is_recent(now), |known| known == formal);
        if !routes.get(ino).is_some_and(is_kept) {
            routes.insert(ino, Route { changes_left: Some(0), formal: Some(formal), server, ..Route::new(now) });
        }
    }

    pub(crate) fn ships_reads(&self, ino: InodeNo, now: Duration) -> bool {
        self.0.lock().get(ino).is_some_and(|route| route.check(Access::Read, now).is_ok())
    }

    /// Gives the `target` directory of a rename the route of its `source`, unless the node has changed it recently.
    /// Programs rename from one temporary directory into many others, none of which is contended.
    pub(crate) fn follow(&self, target: InodeNo, source: InodeNo, now: Duration) {
        let mut routes = self.0.lock();
        let shipped = routes.get(source).filter(|route| route.check(Access::Change, now).is_ok());
        if let Some(route) = shipped.cloned()
            && !routes.get(target).is_some_and(|route| route.is_recent(now))
        {
            routes.insert(target, route);
        }
    }

    /// Whether the node may ship operations on `ino`, now or after its current turn.
    pub(crate) fn is_known(&self, ino: InodeNo) -> bool {
        self.0.lock().get(ino).is_some()
    }

    /// Decides to ship an operation on `inodes` and counts it, or returns the reason not to.
    pub(crate) fn admit(&self, inodes: &[InodeNo], access: Access, now: Duration) -> Result<(), &'static str> {
        let mut routes = self.0.lock();
        for ino in inodes {
            routes.get(*ino).ok_or("not contended")?.check(access, now)?;
        }
        for ino in inodes {
            if let Some(route) = routes.get_mut(*ino) {
                route.count(access, now);
            }
        }
        Ok(())
    }

    /// Records that `server` has executed a change of `ino` for this node, successfully or not. Returns whether a
    /// trial begins.
    pub(crate) fn note_shipped(&self, ino: InodeNo, server: Server, thread_run: u32) -> bool {
        let count = |route: &mut Route| {
            route.server = Some(server);
            route.trials.count_change(thread_run)
        };
        self.update(ino, count) == Some(true)
    }

    /// Makes the node take the glock for a while, because the holder has refused a call.
    pub(crate) fn note_refusal(&self, ino: InodeNo, now: Duration) {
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
    const SECOND: Duration = Duration::from_secs(1);

    fn after_turn() -> Routes {
        let routes = Routes::default();
        routes.note_turn(INO, SECOND, TurnResult::Idle);
        routes
    }

    /// How many of 1,000 operations are admitted in this second.
    fn admitted(routes: &Routes, access: Access, second: u32) -> usize {
        (0..1000).take_while(|_| routes.admit(&[INO], access, SECOND * second).is_ok()).count()
    }

    #[test]
    fn a_node_ships_after_a_turn_for_as_long_as_it_makes_changes() {
        assert_eq!(admitted(&Routes::default(), Access::Change, 1), 0);
        let routes = after_turn();
        assert_eq!([5, 9, 14].map(|second| admitted(&routes, Access::Change, second)), [1000, 1000, 0]);
    }

    #[test]
    fn a_node_takes_turns_until_six_in_a_row_are_slow_or_two_idle() {
        for (result, count) in [(TurnResult::Slow, 6), (TurnResult::Idle, 2)] {
            let routes = Routes::default();
            for result in [TurnResult::Busy, result, TurnResult::Busy].into_iter().chain(vec![result; count - 1]) {
                routes.note_turn(INO, SECOND, result);
                assert_eq!(admitted(&routes, Access::Change, 1), 0);
            }
            routes.note_turn(INO, SECOND, result);
            assert_eq!(admitted(&routes, Access::Change, 1), 1000);
        }
    }

    #[test]
    fn a_refusal_outlasts_a_turn() {
        let routes = after_turn();
        routes.note_refusal(INO, 2 * SECOND);
        routes.note_turn(INO, 2 * SECOND, TurnResult::Idle);
        assert_eq!([2, 3].map(|second| admitted(&routes, Access::Change, second)), [0, 1000]);
    }

    #[test]
    fn a_node_that_mostly_reads_takes_the_glock_for_its_reads() {
        let routes = after_turn();
        assert_eq!(admitted(&routes, Access::Read, 1), 0);
        routes.note_turn(INO, SECOND, TurnResult::Idle);
        assert_eq!(admitted(&routes, Access::Read, 1), 16);
        assert_eq!(admitted(&routes, Access::Change, 1), 1000);
        assert_eq!(admitted(&routes, Access::Read, 1), 32);
    }
}
