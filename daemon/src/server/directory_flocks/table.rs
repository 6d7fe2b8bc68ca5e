//! The open descriptions of directories, and the turn and the blocker of each directory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fs_core::types::fast::HashMap;
use fuse::FuseNodeId;
use fuse_mount::file_locks::Turn;
use fuse_mount::programs::ProgramId;
use fuse_mount::takeover::{OpenDirectory, TurnAnswer};
use tokio::sync::Notify;

use super::descriptors::Watched;
use super::keeper::Blocker;

/// A program has this long from its plain open to its flock(2), during which no peer gets the turn.
const FRESH: Duration = Duration::from_millis(250);
/// A node keeps a turn this long after its last use, so that the next plain open sends no message.
const CACHED_FOR: Duration = Duration::from_secs(30);
/// With more directories than this, the node releases all unused turns.
const CACHED_MAX: usize = 16_384;
/// A thread that has listed this many plain descriptions is walking a tree, as Java and Go do. Its further opens count
/// as listings.
const LISTINGS_MAX: u32 = 8;
/// The counts of listings are dropped this often, because thread IDs are reused.
const LISTERS_VALID: Duration = Duration::from_secs(10);

/// A directory as all nodes know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) node: FuseNodeId,
    pub(super) generation: u64,
}

impl Key {
    pub(super) const fn of(directory: OpenDirectory) -> Self {
        Self { node: directory.node, generation: directory.generation }
    }
}

pub(super) struct Description {
    pub(super) key: Key,
    /// The thread that has opened it; 0 if that is unknown.
    pub(super) thread: u32,
    /// The process of that thread, once [`Table::openers`] has it.
    pub(super) process: Option<u32>,
    pub(super) location: Location,
    pub(super) is_plain: bool,
    pub(super) opened_at: Instant,
}

/// Whether the process that has opened a description still has a descriptor for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    Unknown,
    /// It is among [`Table::watched`].
    Watched,
    Elsewhere,
}

/// Serialises the changes of one directory's turn and blocker.
#[derive(Default)]
pub(super) struct Transition {
    pub(super) mutex: tokio::sync::Mutex<()>,
    /// Signalled when the last description is closed.
    pub(super) closed: Notify,
}

pub(super) struct Directory {
    /// The kernel's node ID.
    pub(super) id: FuseNodeId,
    /// The latest opener, through whose descriptors an unprivileged keeper finds the directory.
    pub(super) thread: u32,
    pub(super) transition: Arc<Transition>,
    /// The number of descriptions, including those whose OPENDIR is running.
    pub(super) open: usize,
    pub(super) turn: Option<Turn>,
    pub(super) blocker: Option<Blocker>,
    /// The keeper has been asked for a blocker, and has not confirmed its removal.
    pub(super) may_be_blocked: bool,
    /// The programs whose changes fail. `ProgramId::ALL` if the holder of the lock is unknown.
    pub(super) stopped: Option<BTreeSet<ProgramId>>,
    /// Until when each plain description that has not been used yet keeps the turn on this node, by ticket.
    fresh: HashMap<u64, Instant>,
    /// The same for the programs that were waiting for the blocker.
    pub(super) kept_until: Instant,
    /// Until then a peer is expected to ask again, and the turn is left to it.
    pub(super) wanted_until: Instant,
    /// When the latest attempt to get the turn began.
    pub(super) attempted_at: Option<Instant>,
    pub(super) is_yielding: bool,
    /// Why the latest attempt to yield has failed, and when.
    pub(super) refusal: Option<(TurnAnswer, Instant)>,
    pub(super) is_tended: bool,
    used_at: Instant,
}

impl Directory {
    fn new(id: FuseNodeId, now: Instant) -> Self {
        Self {
            id,
            thread: 0,
            transition: Arc::default(),
            open: 0,
            turn: None,
            blocker: None,
            may_be_blocked: false,
            stopped: None,
            fresh: HashMap::default(),
            kept_until: now,
            wanted_until: now,
            attempted_at: None,
            is_yielding: false,
            refusal: None,
            is_tended: false,
            used_at: now,
        }
    }

    /// Whether programs can lock in any mode.
    pub(super) fn is_free(&self) -> bool {
        !self.may_be_blocked && self.turn.as_ref().is_some_and(Turn::is_exclusive)
    }

    /// Whether no program can get a lock that conflicts with a peer's.
    pub(super) fn is_guarded(&self) -> bool {
        self.stopped.is_none() && (self.blocker == Some(Blocker::Exclusive) || self.turn.is_some())
    }

    pub(super) fn make_fresh(&mut self, ticket: u64) {
        self.fresh.insert(ticket, Instant::now() + FRESH);
    }

    /// Whether a program may be about to lock.
    pub(super) fn is_fresh(&self) -> bool {
        let now = Instant::now();
        self.open > 0 && (now < self.kept_until || self.fresh.values().any(|until| now < *until))
    }

    fn is_unused(&self) -> bool {
        self.open == 0 && !self.may_be_blocked && !self.is_yielding && Arc::strong_count(&self.transition) == 1
    }
}

#[derive(Default)]
pub(super) struct Table {
    pub(super) directories: HashMap<Key, Directory>,
    /// By *ticket*, a number that exists before the handle does.
    pub(super) descriptions: HashMap<u64, Description>,
    /// The ticket of each handle.
    pub(super) tickets: HashMap<u64, u64>,
    pub(super) last_ticket: u64,
    /// The descriptions that need detection, and whose process has yet to be found. Most are closed before that.
    pub(super) unassigned: BTreeSet<u64>,
    /// The other descriptions that need detection, by process.
    pub(super) openers: HashMap<u32, BTreeSet<u64>>,
    /// By process. An entry outlives its opener until the next sweep, because the next directory often follows at once.
    pub(super) watched: HashMap<u32, Arc<Watched>>,
    /// The directories with a stopped program.
    pub(super) stopped: BTreeSet<Key>,
    /// The number of plain descriptions that each thread has listed.
    listers: HashMap<u32, u32>,
    listers_since: Option<Instant>,
}

impl Table {
    pub(super) fn needs_checks(&self) -> bool {
        !self.unassigned.is_empty() || !self.openers.is_empty() || !self.stopped.is_empty()
    }

    pub(super) fn directory(&mut self, directory: OpenDirectory) -> &mut Directory {
        self.directories.entry(Key::of(directory)).or_insert_with(|| Directory::new(directory.id, Instant::now()))
    }

    /// Adds a description, and returns its ticket.
    pub(super) fn open(&mut self, directory: OpenDirectory, is_plain: bool, thread: u32) -> u64 {
        let (key, opened_at) = (Key::of(directory), Instant::now());
        let entry = self.directory(directory);
        entry.open += 1;
        (entry.id, entry.thread) = (directory.id, thread);
        let is_plain = is_plain && self.listers.get(&thread).is_none_or(|count| *count < LISTINGS_MAX);
        self.last_ticket += 1;
        let description = Description { key, thread, process: None, location: Location::Unknown, is_plain, opened_at };
        self.descriptions.insert(self.last_ticket, description);
        self.last_ticket
    }

    pub(super) fn opened(&mut self, ticket: u64, handle: u64) {
        let Some(description) = self.descriptions.get(&ticket) else { return };
        self.tickets.insert(handle, ticket);
        // A directory stays guarded for as long as it is open.
        if description.thread != 0 && !self.directories.get(&description.key).is_some_and(Directory::is_guarded) {
            self.unassigned.insert(ticket);
        }
    }

    /// Handles a listing or a sync, which show that the description was not opened for a lock, or has it already.
    pub(super) fn note_use(&mut self, handle: u64, is_listing: bool) {
        let Some(ticket) = self.tickets.get(&handle) else { return };
        let Some(description) = self.descriptions.get(ticket).filter(|it| it.is_plain) else { return };
        let was_fresh = self.directories.get_mut(&description.key).is_some_and(|it| it.fresh.remove(ticket).is_some());
        if was_fresh && is_listing && description.thread != 0 {
            *self.listers.entry(description.thread).or_default() += 1;
        }
    }

    /// Removes a description. Returns its directory if that has a blocker to remove.
    pub(super) fn close(&mut self, ticket: u64) -> Option<Key> {
        let Description { key, process, .. } = self.descriptions.remove(&ticket)?;
        self.unassigned.remove(&ticket);
        if let Some(process) = process
            && self.openers.get_mut(&process).is_some_and(|it| it.remove(&ticket) && it.is_empty())
        {
            self.openers.remove(&process);
        }
        let directory = self.directories.get_mut(&key)?;
        directory.fresh.remove(&ticket);
        directory.open = directory.open.saturating_sub(1);
        if directory.open > 0 {
            return None;
        }
        (directory.used_at, directory.stopped, directory.refusal) = (Instant::now(), None, None);
        self.stopped.remove(&key);
        let is_wanted = directory.used_at < directory.wanted_until;
        directory.turn.take_if(|turn| is_wanted || !turn.is_exclusive());
        if directory.may_be_blocked || directory.is_tended {
            directory.transition.closed.notify_one();
            return Some(key);
        }
        if directory.is_unused() && directory.turn.is_none() && !is_wanted {
            self.directories.remove(&key);
        }
        None
    }

    /// Releases the turns that have not been used for long.
    pub(super) fn sweep(&mut self) {
        let now = Instant::now();
        if self.listers_since.is_none_or(|since| now > since + LISTERS_VALID) {
            (self.listers, self.listers_since) = (HashMap::default(), Some(now));
        }
        self.watched.retain(|process, _| self.openers.contains_key(process));
        let is_full = self.directories.len() > CACHED_MAX;
        self.directories.retain(|_, it| !it.is_unused() || !is_full && now < it.used_at + CACHED_FOR);
    }
}
