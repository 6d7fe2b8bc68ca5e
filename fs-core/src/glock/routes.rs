//! Decides whether this node ships its operations on an inode to the holder of the glock, or takes the glock.
//!
//! A shipped change takes a round trip and a commit, so a node that makes many changes in a row is faster with the
//! glock. The rule: **a node ships after two consecutive turns with few changes.** It cannot tell from shipped calls
//! that its programs have become busier, so it takes another turn after a number of changes. It also stops shipping
//! once it mostly reads, because a shared grant lets it cache.

use std::time::Duration;

use parking_lot::Mutex;

use super::calls::Session;
use super::hold::{CONTENDED_FOR, TurnSummary};
use crate::bounded::BoundedMap;
use crate::types::InodeNo;

const ROUTES_MAX: usize = 4096;
/// A turn is *light* unless it has this many changes, and one for each write latency of the disk.
const BUSY_CHANGES_MIN: u32 = 4;
/// On a fast disk, the network limits shipping.
const LATENCY_MIN: Duration = Duration::from_micros(500);
const LIGHT_TURNS_MIN: u32 = 2;
/// The changes between two turns. The number doubles with each further light turn.
const CHANGES_MIN: u32 = 64;
const DOUBLINGS_MAX: u32 = 3;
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

/// What an operation does to the inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Change,
}

#[derive(Debug, Default)]
struct Route {
    light_turns: u32,
    /// When a program of this node last changed the inode.
    changed_at: Duration,
    changes_left: u32,
    reads_left: u32,
    /// Shipping has not paid, or the holder has refused it.
    avoided_until: Duration,
    server: Option<Server>,
}

/// The inodes that this node has recently changed in competition with peers.
pub(crate) struct Routes(Mutex<BoundedMap<InodeNo, Route>>);

impl Default for Routes {
    fn default() -> Self {
        Self(Mutex::new(BoundedMap::new(ROUTES_MAX)))
    }
}

impl Routes {
    fn update<T>(&self, ino: InodeNo, change: impl FnOnce(&mut Route) -> T) -> Option<T> {
        self.0.lock().get_mut(ino).map(change)
    }

    /// Records a turn with changes, whose demotion has just ended.
    pub(crate) fn note_turn(&self, ino: InodeNo, turn: &TurnSummary, write_latency: Duration) {
        let busy_length = write_latency.max(LATENCY_MIN).saturating_mul(turn.changes);
        let is_light = turn.changes < BUSY_CHANGES_MIN || turn.length > busy_length;
        let mut routes = self.0.lock();
        let before = routes.remove(ino).unwrap_or_default();
        let continues = turn.began.saturating_sub(before.changed_at) < CONTENDED_FOR;
        let light_turns =
            if is_light { before.light_turns.saturating_mul(continues.into()).saturating_add(1) } else { 0 };
        let route = match light_turns.checked_sub(LIGHT_TURNS_MIN) {
            Some(further) => Route {
                changes_left: CHANGES_MIN << further.min(DOUBLINGS_MAX),
                reads_left: READS_PER_CHANGE,
                ..Route::default()
            },
            None => Route::default(),
        };
        routes.insert(
            ino,
            Route { light_turns, changed_at: turn.worked_at, avoided_until: before.avoided_until, ..route },
        );
    }

    /// Records that `server` has created the file `ino` for this node.
    pub(crate) fn note_new_file(&self, ino: InodeNo, server: Server, now: Duration) {
        let route = Route {
            changed_at: now,
            changes_left: NEW_FILE_WRITES,
            reads_left: READS_PER_CHANGE,
            server: Some(server),
            ..Route::default()
        };
        self.0.lock().insert(ino, route);
    }

    /// Whether the node may ship operations on `ino`, now or after its current turn.
    pub(crate) fn is_known(&self, ino: InodeNo) -> bool {
        self.0.lock().get(ino).is_some()
    }

    /// Whether to ship an operation, which is then counted.
    pub(crate) fn admit(&self, ino: InodeNo, access: Access, now: Duration) -> bool {
        let admit = |route: &mut Route| {
            if now < route.avoided_until || now.saturating_sub(route.changed_at) >= CONTENDED_FOR {
                return false;
            }
            match access {
                Access::Read if route.reads_left > 0 => {
                    route.reads_left -= 1;
                    if route.reads_left == 0 {
                        route.avoided_until = now + CONTENDED_FOR;
                    }
                }
                Access::Change if route.changes_left > 0 => {
                    route.changes_left -= 1;
                    route.reads_left = (route.reads_left + READS_PER_CHANGE).min(2 * READS_PER_CHANGE);
                    route.changed_at = now;
                }
                _ => return false,
            }
            true
        };
        self.update(ino, admit) == Some(true)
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

    /// Records turns of 10 ms that begin at these milliseconds, on a disk with a latency of 1 ms.
    fn after_turns(turns: &[(u32, u32)]) -> Routes {
        let routes = Routes::default();
        for &(began, changes) in turns {
            let turn = TurnSummary { began: MS * began, length: MS * 10, worked_at: MS * (began + 5), changes };
            routes.note_turn(INO, &turn, MS);
        }
        routes
    }

    fn admitted(routes: &Routes, access: Access, at_ms: u32) -> usize {
        (0..10_000).take_while(|_| routes.admit(INO, access, MS * at_ms)).count()
    }

    #[test]
    fn only_consecutive_light_turns_lead_to_shipping() {
        let changes = |turns| admitted(&after_turns(turns), Access::Change, 2100);
        assert_eq!(changes(&[(2000, 2)]), 0);
        assert_eq!(changes(&[(2000, 2), (2050, 2)]), 64);
        assert_eq!(changes(&[(2000, 2), (2020, 2), (2050, 9)]), 128);
        assert_eq!(changes(&[(2000, 2), (2020, 2), (2050, 10)]), 0, "the last turn is busy");
        assert_eq!(changes(&[(0, 2), (2050, 2)]), 0, "the turns are far apart");
        assert_eq!(changes(&[(0, 2), (50, 2)]), 0, "the turns are long ago");
    }

    #[test]
    fn a_node_that_mostly_reads_stops_shipping() {
        let routes = after_turns(&[(0, 1), (20, 1)]);
        assert!(routes.admit(INO, Access::Change, MS * 40));
        assert_eq!(admitted(&routes, Access::Read, 40), 32);
        assert_eq!(admitted(&routes, Access::Change, 40), 0);
    }
}
