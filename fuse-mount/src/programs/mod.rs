//! Decides which programs are refused after a loss.
//!
//! A *program* is a control group, such as a systemd unit, a container or a login. In the group of init or of this
//! daemon, it is a process session, with the children that keep their parent's name in sessions of their own.
//!
//! A program has lost something if one of its processes made a lost change or has a lost file open. For an author that
//! has exited, its nearest ancestor in the program stands in. See [`Refused`] for what follows.

pub(crate) mod processes;
mod refused;

use std::sync::Arc;
use std::time::Duration;

use fs_core::types::fast::HashMap;
use parking_lot::Mutex;

use processes::{Family, Processes};
pub(crate) use refused::{Refused, Store};

/// It adopts orphans and starts all services, so it answers for none of its children.
const INIT: u32 = 1;

/// Stand-ins above all PIDs: for the kernel's threads, and for the processes of other PID namespaces.
const KERNEL: u32 = (1 << 22) + 1;
const UNSEEN: u32 = KERNEL + 1;

/// Limits the walk through a process's ancestors, which can change meanwhile.
const ANCESTORS_MAX: usize = 256;

/// Thread IDs are not reused within this time.
const THREADS_VALID: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Program {
    Group(u64),
    Session(u32),
}

/// The process that has made a change. The default is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Author {
    pub(crate) pid: u32,
    /// Its three nearest ancestors in the program and the most distant one, padded with zeroes.
    pub(crate) ancestors: [u32; 4],
    /// All of them were running at this time, in clock ticks since the boot.
    pub(crate) running_at: u64,
    /// The daemon has started it, and it ends with the daemon.
    pub(crate) is_service: bool,
}

impl Author {
    /// Whether `/proc` does not show its open files.
    pub(crate) const fn is_hidden(&self) -> bool {
        matches!(self.pid, KERNEL | UNSEEN)
    }

    /// The author itself, or else the ancestor that stands in for it.
    pub(crate) fn survivor(mut self, is_running: impl Fn(u32) -> bool) -> Option<Self> {
        while self.pid != 0 && !self.is_hidden() && !is_running(self.pid) {
            let [pid, second, third, last] = self.ancestors;
            (self.pid, self.ancestors) = (pid, [second, third, last, 0]);
        }
        (self.pid != 0).then_some(self)
    }
}

/// Facts about threads, each kept for at most [`THREADS_VALID`].
#[derive(Debug, Default)]
pub(crate) struct Recent<T>(Mutex<(Duration, HashMap<u32, T>)>);

impl<T: Clone> Recent<T> {
    pub(crate) fn get(&self, thread: u32, now: Duration) -> Option<T> {
        let (since, known) = &mut *self.0.lock();
        if now > *since + THREADS_VALID {
            (*since, *known) = (now, HashMap::default());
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
#[derive(Debug)]
pub(crate) struct Authors {
    processes: Arc<dyn Processes>,
    authors: Recent<Author>,
    families: Recent<Option<Family>>,
}

impl Authors {
    pub(crate) fn new(processes: Arc<dyn Processes>) -> Self {
        Self { processes, authors: Recent::default(), families: Recent::default() }
    }

    pub(crate) fn of(&self, thread: u32, now: Duration) -> Author {
        self.authors.get_or(thread, now, || {
            let line = ancestry(thread, |pid| self.families.get_or(pid, now, || self.processes.family(pid)));
            let pid = match line.first() {
                _ if thread == 0 => return Author { pid: UNSEEN, ..Author::default() },
                Some(first) if first.is_kernel => return Author { pid: KERNEL, ..Author::default() },
                Some(first) if !self.processes.is_own(thread) => first.process,
                _ => return Author::default(),
            };
            let kin = kin(&*self.processes, &line);
            // The leader of its session answers for an orphan.
            let leader = kin.last().filter(|top| top.session != top.process).map(|top| top.session);
            let above = kin.iter().skip(1).map(|it| it.process).chain(leader);
            let mut above = above.take_while(|pid| *pid != INIT && *pid != std::process::id()).fuse();
            let ancestors = [above.next(), above.next(), above.next(), above.last()].map(Option::unwrap_or_default);
            Author { pid, ancestors, running_at: processes::now_ticks(), is_service: descends_from_daemon(&line) }
        })
    }
}

/// The process of a thread, and its ancestors.
fn ancestry(thread: u32, family: impl Fn(u32) -> Option<Family>) -> Vec<Family> {
    // A thread has a name of its own.
    let first = family(thread).and_then(|it| if it.process == thread { Some(it) } else { family(it.process) });
    std::iter::successors(first, |child| Some(child.parent).filter(|pid| *pid != 0).and_then(&family))
        .take(ANCESTORS_MAX)
        .collect()
}

fn descends_from_daemon(line: &[Family]) -> bool {
    line.iter().any(|it| it.process == std::process::id())
}

/// The control group of a process, if that is a program.
fn group(processes: &dyn Processes, pid: u32) -> Option<u64> {
    let is_own =
        |group: &u64| [INIT, std::process::id()].iter().all(|pid| processes.control_group(*pid) != Some(*group));
    processes.control_group(pid).filter(is_own)
}

/// The start of an ancestry that belongs to one session or one program.
fn kin<'a>(processes: &dyn Processes, line: &'a [Family]) -> &'a [Family] {
    // Each PostgreSQL backend calls setsid(2), for example.
    let is_worker = |child: &Family, parent: &Family| {
        parent.process != INIT
            && processes.control_group(child.process) == processes.control_group(parent.process)
            && (child.name == parent.name || group(processes, child.process).is_some())
    };
    line.chunk_by(|child, parent| child.session == parent.session || is_worker(child, parent))
        .next()
        .unwrap_or_default()
}

fn program(processes: &dyn Processes, line: &[Family]) -> Option<Program> {
    group(processes, line.first()?.process).map(Program::Group).or_else(|| {
        let top = kin(processes, line).last()?;
        Some(Program::Session(if top.session == 0 { top.process } else { top.session }))
    })
}
