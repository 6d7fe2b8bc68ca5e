//! Models a host, with its clock and journal, whose processes fork, exit and change their sessions and control groups
//! at random.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cluster::id::Tick;
use fs_core::journal::Unsynced;
use fs_core::types::env::Env;
use fuse::{Errno, FuseNodeId, Requester};
use futures_util::future::BoxFuture;
use node::runtime::platform::Clock;
use parking_lot::{Mutex, MutexGuard};
use test_kit::Rng;

use crate::programs::processes::{DeviceNumber, Mapped, ProcessInfo, ProcessTable};
use crate::takeover::{InheritedInode, TrackedService};

pub(super) const INIT: u32 = 1;
/// No real process has such an ID.
const FIRST_PID: u32 = 1 << 23;
const PROCESSES_MAX: usize = 24;

#[derive(Debug, Clone)]
pub(super) struct Process {
    pub(super) parent: u32,
    pub(super) session: u32,
    pub(super) group: Option<u64>,
    name: &'static str,
    /// Its first ancestor below init, even if that has exited.
    pub(super) origin: u32,
    /// Its descriptions, by handle.
    pub(super) files: BTreeMap<u64, Description>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Description {
    pub(super) file: FuseNodeId,
    pub(super) is_writable: bool,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) rng: Rng,
    pub(super) processes: BTreeMap<u32, Process>,
    last_pid: u32,
    /// The percentage of programs that get a control group.
    grouped: u64,
    /// Processes act while the daemon reads `/proc`.
    pub(super) is_busy: bool,
    pub(super) now: Duration,
    /// The files with unwritten changes.
    pub(super) dirty: BTreeSet<FuseNodeId>,
    pub(super) syncs_begun: u64,
    pub(super) syncs_done: u64,
    /// The daemon has stopped, and another one is to replace it.
    pub(super) is_superseded: bool,
}

impl State {
    fn insert(&mut self, process: impl FnOnce(u32) -> Process) {
        self.last_pid += 1;
        self.processes.insert(self.last_pid, process(self.last_pid));
    }

    /// Init starts a program.
    pub(super) fn start(&mut self) {
        let has_group = self.rng.chance(self.grouped);
        let has_session = self.rng.chance(90);
        self.insert(|pid| Process {
            parent: INIT,
            session: if has_session { pid } else { INIT },
            group: has_group.then_some(pid.into()),
            name: "server",
            origin: pid,
            files: BTreeMap::new(),
        });
    }

    pub(super) fn any_process(&mut self) -> Option<u32> {
        let pids: Vec<u32> = self.processes.keys().copied().collect();
        (!pids.is_empty()).then(|| *self.rng.pick(&pids))
    }

    fn fork(&mut self, parent: u32) {
        let name = *self.rng.pick(&["server", "worker"]);
        let child = Process { parent, name, ..self.processes[&parent].clone() };
        self.insert(|_| child);
    }

    pub(super) fn exit(&mut self, pid: u32) {
        self.processes.remove(&pid);
        for child in self.processes.values_mut().filter(|it| it.parent == pid) {
            child.parent = INIT;
        }
    }

    /// One process acts without a request to the mount.
    pub(super) fn step(&mut self) {
        let Some(pid) = self.any_process() else { return };
        match self.rng.below(10) {
            0..=3 if self.processes.len() < PROCESSES_MAX => self.fork(pid),
            4 => {
                self.fork(pid);
                self.exit(pid);
            }
            5 | 6 => self.processes.get_mut(&pid).unwrap().session = pid,
            _ => self.exit(pid),
        }
    }

    /// A process and its ancestors below init.
    pub(super) fn ancestry(&self, pid: u32) -> impl Iterator<Item = (u32, &Process)> {
        let find = |pid| self.processes.get(&pid).map(|it| (pid, it));
        std::iter::successors(find(pid), move |(_, child)| find(child.parent))
    }

    pub(super) fn is_open(&self, handle: u64) -> bool {
        self.processes.values().any(|it| it.files.contains_key(&handle))
    }
}

#[derive(Debug, Clone)]
pub(super) struct Machine(Arc<Mutex<State>>);

impl Machine {
    pub(super) fn new(mut rng: Rng) -> Self {
        Self(Arc::new(Mutex::new(State {
            grouped: *rng.pick(&[0, 50, 100]),
            rng,
            processes: BTreeMap::new(),
            last_pid: FIRST_PID,
            is_busy: false,
            now: Duration::ZERO,
            dirty: BTreeSet::new(),
            syncs_begun: 0,
            syncs_done: 0,
            is_superseded: false,
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// The state that a read of `/proc` finds.
    fn read(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        if state.is_busy && state.rng.chance(10) {
            state.step();
        }
        state
    }
}

impl ProcessTable for Machine {
    fn all(&self) -> Vec<u32> {
        [INIT].into_iter().chain(self.read().processes.keys().copied()).collect()
    }

    fn process_info(&self, thread: u32) -> Option<ProcessInfo> {
        const GROUP_OF_INIT: u64 = 1;
        if thread == INIT {
            return Some(ProcessInfo {
                process: INIT,
                session: INIT,
                group: Some(GROUP_OF_INIT),
                ..ProcessInfo::default()
            });
        }
        self.read().processes.get(&thread).map(|it| ProcessInfo {
            process: thread,
            parent: it.parent,
            session: it.session,
            group: it.group.or(Some(GROUP_OF_INIT)),
            name: it.name.to_owned(),
            ..ProcessInfo::default()
        })
    }

    fn open_files(&self, pid: u32, _: DeviceNumber) -> Vec<(u64, bool)> {
        let state = self.read();
        let files = state.processes.get(&pid).into_iter().flat_map(|it| it.files.values());
        files.map(|it| (it.file.0, it.is_writable)).collect()
    }

    fn mappings(&self, _: u32, _: DeviceNumber) -> Vec<Mapped> {
        Vec::new()
    }

    fn is_own(&self, _: u32) -> bool {
        false
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

impl Clock for Machine {
    fn now(&self) -> Tick {
        Tick(self.lock().now.as_micros().try_into().unwrap())
    }

    fn unix_at_zero(&self) -> Tick {
        Tick(0)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let machine = self.clone();
        let end = self.lock().now + duration;
        Box::pin(std::future::poll_fn(move |_| if machine.lock().now < end { Poll::Pending } else { Poll::Ready(()) }))
    }

    fn spawn_boxed(&self, _: BoxFuture<'static, ()>) {
        unreachable!("the refusal starts no task")
    }

    fn env(&self) -> Arc<dyn Env> {
        unreachable!("the tracker has no filesystem")
    }
}

impl TrackedService for Machine {
    fn adopt<'a>(&'a self, _: &'a Requester, _: InheritedInode) -> BoxFuture<'a, Result<(), Errno>> {
        Box::pin(async { Ok(()) })
    }

    fn release(&self, _: FuseNodeId) {}

    fn discard_pages(&self, _: FuseNodeId, _: Range<u64>) {}

    fn unsynced(&self, node: FuseNodeId) -> Unsynced {
        let state = self.lock();
        Unsynced {
            has_data: state.dirty.contains(&node),
            syncs_begun: state.syncs_begun,
            syncs_done: state.syncs_done,
            ..Unsynced::default()
        }
    }

    fn path(&self, _: FuseNodeId) -> Vec<u8> {
        Vec::new()
    }

    fn holds_glock(&self, _: FuseNodeId) -> bool {
        true
    }

    fn wait_for_progress(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn on_connection_left(&self) {}

    fn is_superseded(&self) -> bool {
        self.lock().is_superseded
    }
}
