//! The *users*: the processes that were using the mount at a loss, and their descendants.
//!
//! No lock is held while `/proc` is read, because that can wait for a request of this mount.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;

use super::super::super::NodeId;
use super::super::super::loss::{Loss, Process};
use super::super::super::processes::{self, Device, Processes, Running};
use super::super::ledger::{Field, Ledger, Record, Table};

/// The words of a record.
const PID: usize = 0;
const ROLE: usize = 1;
/// The process was running at this time.
const RUNNING_AT: usize = 2;
/// The inode that an author has changed. Older daemons leave it 0.
const NODE: usize = 3;

/// The process has a pending change.
const AUTHOR: u64 = 1;
const USER: u64 = 2;

/// Limits the walk through a process's ancestors, which can change meanwhile.
const ANCESTORS_MAX: usize = 256;
/// It adopts orphans and starts all services, so its children are not its program.
const INIT: u32 = 1;

/// A process and a time at which it was running, in one word. 0 if it is unknown.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Author(pub(super) u64);

impl Author {
    const PID_BITS: u32 = 24;

    pub(super) fn running(pid: u32) -> Self {
        Self(processes::now_ticks() << Self::PID_BITS | u64::from(pid))
    }

    pub(super) fn pid(self) -> u32 {
        u32::try_from(self.0 % (1 << Self::PID_BITS)).unwrap_or(0)
    }

    /// Records that the process has a pending change.
    pub(super) fn record(self, ledger: &Ledger, id: NodeId) -> Record {
        ledger.insert(Table::Processes, &[self.pid().into(), AUTHOR, self.0 >> Self::PID_BITS, id.0])
    }
}

/// Ends the authorship of the previous daemon's changes. If those `are_lost`, the authors become users, and are
/// returned with their inodes.
pub(super) fn settle_authors(ledger: &Ledger, are_lost: bool) -> Vec<(NodeId, u32)> {
    let mut authors = Vec::new();
    for record in ledger.records(Table::Processes).into_iter().filter(|record| record.get(ROLE) == AUTHOR) {
        if are_lost {
            authors.push((NodeId(record.get(NODE)), u32::try_from(record.get(PID)).unwrap_or(0)));
            record.set(ROLE, USER);
        } else {
            ledger.free(Table::Processes, record);
        }
    }
    authors
}

#[derive(Debug)]
pub(super) struct Users {
    ledger: Arc<Ledger>,
    processes: Arc<dyn Processes>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Each with its name, once that has been read.
    members: BTreeMap<u32, (Record, String)>,
    /// The processes whose descent has been checked.
    seen: HashSet<u32>,
}

impl Users {
    pub(super) fn load(ledger: Arc<Ledger>, processes: Arc<dyn Processes>) -> Self {
        let mut records = ledger.records(Table::Processes);
        records.retain(|record| record.get(ROLE) == USER);
        records.sort_by_key(|record| record.get(RUNNING_AT));
        let mut state = State::default();
        for record in records {
            let pid = u32::try_from(record.get(PID)).unwrap_or(0);
            state.members.insert(pid, (record, String::new())).inspect(|(old, _)| ledger.free(Table::Processes, *old));
        }
        Self { ledger, processes, state: Mutex::new(state) }
    }

    /// Adds the processes that use `device`, and notes the newest control group. Blocks.
    pub(super) fn search(&self, device: Device) {
        let all = self.processes.all();
        // Reading the mappings is more likely to block, so it comes last.
        for uses in [Processes::has_open, Processes::has_mapped] {
            let users = all.iter().filter(|pid| **pid != std::process::id() && uses(&*self.processes, **pid, device));
            users.filter_map(|pid| self.processes.running(*pid)).for_each(|user| self.add(user));
            self.refresh();
        }
        let newest = all.iter().filter_map(|pid| self.processes.control_group(*pid)).max();
        self.ledger.set(Field::NewestGroup, newest.unwrap_or(u64::MAX));
        self.state.lock().seen.clear();
        self.refresh();
    }

    /// Adds the author of a change that has just been found to be lost.
    pub(super) fn add_author(&self, author: Author) {
        if !self.contains(author.pid()) {
            self.add(Running {
                pid: author.pid(),
                parent: 0,
                started: author.0 >> Author::PID_BITS,
                name: String::new(),
            });
        }
    }

    fn add(&self, process: Running) {
        let mut state = self.state.lock();
        if self.ledger.get(Field::Refusal) != 0 {
            let record = self.ledger.insert(Table::Processes, &[process.pid.into(), USER, process.started]);
            let old = state.members.insert(process.pid, (record, process.name));
            old.inspect(|(old, _)| self.ledger.free(Table::Processes, *old));
        }
    }

    /// Removes the users that have exited, and adds new descendants. Blocks.
    pub(super) fn refresh(&self) {
        let members: Vec<u32> = self.state.lock().members.keys().copied().collect();
        members.into_iter().for_each(|pid| _ = self.is_running(pid));
        let all: HashSet<u32> = self.processes.all().into_iter().collect();
        let unseen: Vec<u32> = all.difference(&self.state.lock().seen).copied().collect();
        let mut new: Vec<Running> = unseen.into_iter().filter_map(|pid| self.processes.running(pid)).collect();
        let is_child = |process: &mut Running| {
            process.parent != INIT && process.pid != std::process::id() && self.contains(process.parent)
        };
        while let children = new.extract_if(.., is_child).collect::<Vec<_>>()
            && !children.is_empty()
        {
            children.into_iter().for_each(|child| self.add(child));
        }
        self.state.lock().seen = all;
    }

    /// Whether a user is running. Removes it otherwise. Blocks.
    fn is_running(&self, pid: u32) -> bool {
        let (found, mut state) = (self.processes.running(pid), self.state.lock());
        let Some((record, name)) = state.members.get_mut(&pid) else { return false };
        if let Some(process) = found.filter(|process| process.started <= record.get(RUNNING_AT)) {
            *name = process.name;
            return true;
        }
        state.members.remove(&pid).inspect(|(record, _)| self.ledger.free(Table::Processes, *record));
        false
    }

    /// Whether any user is running. Blocks.
    pub(super) fn are_running(&self) -> bool {
        let first = || self.state.lock().members.keys().next().copied();
        std::iter::from_fn(first).any(|pid| self.is_running(pid))
    }

    pub(super) fn contains(&self, pid: u32) -> bool {
        self.state.lock().members.contains_key(&pid)
    }

    /// Whether a thread certainly belongs to a program that was started after the loss: it descends from this daemon,
    /// as services do, or it is in a new control group and descends from no user. Blocks.
    pub(super) fn is_exempt(&self, mut thread: u32) -> bool {
        let requester = thread;
        for _ in 0..ANCESTORS_MAX {
            match self.processes.family(thread) {
                Some((process, _)) if process == std::process::id() => return true,
                Some((process, _)) if self.contains(process) => return false,
                Some((_, 0 | INIT)) => {
                    let newest = self.ledger.get(Field::NewestGroup);
                    return newest != 0 && self.processes.control_group(requester).is_some_and(|group| group > newest);
                }
                Some((_, parent)) => thread = parent,
                None => return false,
            }
        }
        false
    }

    /// The first users, and the number of all.
    pub(super) fn report(&self) -> (Vec<Process>, usize) {
        let state = self.state.lock();
        let all = state.members.iter().map(|(pid, (_, name))| Process { pid: *pid, name: name.clone() });
        (all.take(Loss::LISTED_MAX).collect(), state.members.len())
    }

    pub(super) fn clear(&self) {
        let state = std::mem::take(&mut *self.state.lock());
        state.members.into_values().for_each(|(record, _)| self.ledger.free(Table::Processes, record));
    }
}
