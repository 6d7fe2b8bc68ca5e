//! Groups the processes of this host into programs, and defines the rule for a program that has lost changes or file
//! locks in a daemon failure:
//!
//! 1. A *program* is a control group. Without one of its own, it is a tree of processes below init, with its sessions.
//! 2. A program that has lost a change or a file lock is *refused*: it gets EIO for every change and for the lost
//!    files.
//! 3. The refusal lasts until all its processes and their descendants have exited.
//! 4. After the loss of a file lock, every program of the node is refused until the lock's holder has closed the file.
//! 5. `lunfs clear` ends the refusal.

pub mod processes;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use fs_core::types::fast::HashMap;
use parking_lot::Mutex;
use processes::{ProcessInfo, ProcessTable};

/// Init adopts orphans and starts all services, so it belongs to none of its children's programs.
const INIT: u32 = 1;
/// Bounds the walk through a process's ancestors, which can change during the walk.
const ANCESTORS_MAX: usize = 256;
/// How long facts about a thread are cached. Thread IDs are assumed not to be reused within this time.
const THREADS_VALID: Duration = Duration::from_secs(1);

/// Identifies a program. A process tree has one ID for each of its processes and sessions, so the program outlives any
/// one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProgramId {
    /// A process, or the session with that ID.
    Process(u32),
    Group(u64),
}

impl ProgramId {
    /// The placeholder for all kernel threads. No real PID is that high.
    pub(crate) const KERNEL: Self = Self::Process((1 << 22) + 1);
    /// The placeholder for the processes that `/proc` does not show.
    pub const INVISIBLE: Self = Self::Process((1 << 22) + 2);
    /// The placeholder for every program of the node.
    pub const ALL: Self = Self::Process((1 << 22) + 3);

    pub(crate) const fn is_placeholder(self) -> bool {
        matches!(self, Self::KERNEL | Self::INVISIBLE | Self::ALL)
    }
}

/// The process that has made a change, and its program. The default value means no process.
#[derive(Debug, Clone, Default)]
pub struct Author {
    pub pid: u32,
    /// A hash of the process's name, which the workers of a server share.
    pub command: u64,
    /// The PIDs of the process and of its ancestors.
    pub ancestry: Arc<[u32]>,
    pub program: Arc<[ProgramId]>,
    /// The daemon has started the process, which ends with the daemon.
    pub is_service: bool,
}

impl Author {
    pub fn is_placeholder(&self) -> bool {
        self.program.iter().any(|id| id.is_placeholder())
    }
}

/// A process and its ancestors, up to but excluding init or this daemon.
pub(crate) struct Ancestry {
    pub processes: Vec<ProcessInfo>,
    /// The process is this daemon or descends from it.
    is_service: bool,
}

impl Ancestry {
    pub(crate) fn of(thread: u32, process_info: impl Fn(u32) -> Option<ProcessInfo>) -> Self {
        // The control groups of init and of this daemon never become empty, so they identify no program.
        let shared_groups = [INIT, std::process::id()].map(|pid| process_info(pid).and_then(|it| it.group));
        let mut processes = Vec::new();
        let mut next =
            process_info(thread).and_then(|it| if it.process == thread { Some(it) } else { process_info(it.process) });
        while let Some(mut process) = next.filter(|_| processes.len() < ANCESTORS_MAX) {
            if process.process == std::process::id() {
                return Self { processes, is_service: true };
            }
            process.group = process.group.filter(|_| !shared_groups.contains(&process.group));
            next = if process.parent > INIT { process_info(process.parent).filter(|it| !it.is_kernel) } else { None };
            processes.push(process);
        }
        Self { processes, is_service: false }
    }

    /// The IDs of the process's own program.
    pub(crate) fn program(&self) -> Vec<ProgramId> {
        let mut ids = match self.processes.first() {
            None => vec![ProgramId::INVISIBLE],
            Some(first) if first.group.is_some() => ids_of(first).to_vec(),
            Some(_) => self.processes.iter().take_while(|it| it.group.is_none()).flat_map(ids_of).collect(),
        };
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Whether the process or one of its ancestors has an ID that satisfies `predicate`. Always false for the daemon's
    /// own descendants.
    pub(crate) fn has(&self, predicate: impl Fn(&ProgramId) -> bool) -> bool {
        !self.is_service && self.processes.iter().flat_map(ids_of).any(|id| predicate(&id))
    }
}

fn ids_of(process: &ProcessInfo) -> [ProgramId; 2] {
    let own = ProgramId::Process(process.process);
    match process.group {
        _ if process.is_kernel => [ProgramId::KERNEL; 2],
        Some(group) => [own, ProgramId::Group(group)],
        None if process.session > INIT => [own, ProgramId::Process(process.session)],
        None => [own; 2],
    }
}

/// A cache of facts about threads, each kept for at most [`THREADS_VALID`].
#[derive(Debug, Default)]
pub(crate) struct ThreadCache<T>(Mutex<(Duration, HashMap<u32, T>)>);

impl<T: Clone> ThreadCache<T> {
    pub(crate) fn get(&self, thread: u32, now: Duration) -> Option<T> {
        let (since, known) = &mut *self.0.lock();
        if now > *since + THREADS_VALID {
            *since = now;
            *known = HashMap::default();
        }
        known.get(&thread).cloned()
    }

    pub(crate) fn insert(&self, thread: u32, fact: T) {
        self.0.lock().1.insert(thread, fact);
    }

    fn get_or(&self, thread: u32, now: Duration, find: impl FnOnce() -> T) -> T {
        self.get(thread, now).unwrap_or_else(|| {
            let fact = find();
            self.insert(thread, fact.clone());
            fact
        })
    }
}

/// Identifies the authors of requests.
#[derive(Debug, Default)]
pub(crate) struct Authors {
    authors: ThreadCache<Author>,
    processes: ThreadCache<Option<ProcessInfo>>,
}

impl Authors {
    pub(crate) fn of(&self, processes: &dyn ProcessTable, thread: u32, now: Duration) -> Author {
        self.authors.get_or(thread, now, || {
            if thread != 0 && processes.is_own(thread) {
                return Author::default();
            }
            let ancestry = Ancestry::of(thread, |pid| self.processes.get_or(pid, now, || processes.process_info(pid)));
            let pid = ancestry.processes.first().map_or(0, |it| it.process);
            let command =
                BuildHasherDefault::<DefaultHasher>::new().hash_one(ancestry.processes.first().map(|it| &it.name));
            let pids = ancestry.processes.iter().map(|it| it.process).collect();
            Author { pid, command, ancestry: pids, program: ancestry.program().into(), is_service: ancestry.is_service }
        })
    }
}
