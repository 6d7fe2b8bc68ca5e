//! A model of the FUSE client of Linux, for one mount with the options that a shared lunfs mount negotiates.
//!
//! A [`Thread`] makes system calls. They send requests to the real daemon, and take the locks that the kernel holds
//! meanwhile. The kernel applies a reply in the caller's thread, which wakes up at an unknown time after it.

mod files;
mod inode;
mod listing;
mod names;
mod notifications;
mod pages;
mod processes;
mod queue;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cluster::id::Tick;
use daemon::simulation::{SimulatedFrontend, SimulatedLedger, ThreadState, WaitChannel};
use fs_core::types::attr::Caller;
use fuse::{Errno, FuseNodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Focus, Setup};
use crate::executor::{MS, Micros, Pid};
use crate::process::Process;
use crate::simulation::Simulation;
pub(super) use files::{File, Mapping, WRITE_MAX_BYTES};
pub(super) use inode::Inode;
pub(super) use notifications::Connection;
pub(super) use pages::PAGE_BYTES;
pub(super) use processes::Proc;
pub(super) use queue::Reader;

pub(super) const EACCES: Errno = Errno(libc::EACCES);
pub(super) const EEXIST: Errno = Errno(libc::EEXIST);
pub(super) const ENOSPC: Errno = Errno(libc::ENOSPC);
/// Stands for SIGBUS beyond `i_size`.
pub(super) const EFAULT: Errno = Errno(libc::EFAULT);

/// Timeouts end at a tick of this length.
const JIFFY: Micros = 4 * MS;

/// The kernels whose differences coherence depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Generation {
    /// Linux 5.14 to 6.11: a direct open cannot be mapped, and writeback sends copies of pages.
    WriteThrough,
    /// Linux 6.12 to 6.15: any open can be mapped, and writeback still sends copies.
    LateWriteback,
    /// Linux 6.18: invalidation waits for writeback, which zeroes a page beyond `i_size`.
    Current,
}

impl Generation {
    const fn maps_direct_opens(self) -> bool {
        !matches!(self, Self::WriteThrough)
    }
}

/// Behaviours of later kernels that the version of FUSE does not reveal. Distributions backport them in any
/// combination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backports {
    /// Writeback sends the pages themselves, and invalidation waits for it.
    in_place: bool,
    /// Writeback zeroes a folio beyond `i_size`.
    zeroes_tail: bool,
    /// A SETATTR that raises `i_size`, and a cached write beyond it, zero the pages from the old size on.
    zeroes_gap: bool,
    /// The pages of a failed cached write stay up to date.
    keeps_failed: bool,
    /// Readahead allocates folios of up to this many pages, as Linux 7.4 does.
    pub(super) folio_pages: u64,
}

impl Backports {
    /// Only the behaviours of the generation.
    pub const NONE: Self = Self::of(0);
    /// All of them.
    pub const ALL: Self = Self::of(u64::MAX);

    pub(super) const fn of(bits: u64) -> Self {
        Self {
            in_place: bits & 3 == 3,
            zeroes_tail: bits & 4 != 0,
            zeroes_gap: bits & 8 != 0,
            keeps_failed: bits & 16 != 0,
            folio_pages: [1, 1, 2, 4][(bits >> 5) as usize % 4],
        }
    }

    const fn on(self, generation: Generation) -> Self {
        let is_current = matches!(generation, Generation::Current);
        Self { in_place: self.in_place || is_current, zeroes_tail: self.zeroes_tail || is_current, ..self }
    }
}

pub(super) struct Kernel {
    /// Runs the tasks of the kernel, the programs, the guardians and the proxies.
    pub(super) process: Arc<Process>,
    pub(super) generation: Generation,
    has: Backports,
    pub(super) ledger: SimulatedLedger,
    /// The latest daemon that has attached, which may be dead.
    daemon: Mutex<(Arc<Process>, Weak<SimulatedFrontend>)>,
    program: AtomicU32,
    /// Each open file has a reference.
    open_files: Arc<()>,
    /// The programs are to exit, for an unmount.
    pub(super) is_stopping: AtomicBool,
    root: OnceLock<Arc<Inode>>,
    /// An inode is evicted with its last reference.
    inodes: Mutex<BTreeMap<u64, Weak<Inode>>>,
    named: Mutex<BTreeMap<Vec<u8>, FuseNodeId>>,
    /// Orders changes of attributes and the requests that read them.
    attribute_version: AtomicU64,
    /// Held by a rename between two directories.
    rename_lock: tokio::sync::Mutex<()>,
    /// For each thread in a direct read into a mapping, the file and offset of its buffer.
    mapped_buffers: Mutex<BTreeMap<u32, (FuseNodeId, u64)>>,
    /// The offset and the data of the last write-through of each thread.
    write_buffers: Mutex<BTreeMap<u32, (u64, Vec<u8>)>>,
    /// The threads of the probes that wait for an inode lock.
    waiting_probes: Mutex<BTreeSet<u32>>,
    /// Whether the last request of each thread has come from a permission check.
    checkers: Mutex<BTreeMap<u32, bool>>,
    /// Whether the last request of each thread has come from a rename.
    renamers: Mutex<BTreeMap<u32, bool>>,
    /// For a script: how long the next thread that zeroes the gap before its write is preempted first.
    pub(super) gap_stall: AtomicU64,
    /// See [`Thread::applying`].
    appliers: Mutex<BTreeMap<u32, Weak<Applying>>>,
    /// For a script: how long the next thread that stores a new size is preempted before it truncates the pages.
    pub(super) truncation_stall: AtomicU64,
    is_in_truncation_stall: AtomicBool,
    /// How long each notification and probe of the daemon waits for a CPU.
    pub(super) call_delay: AtomicU64,
    /// How much longer each probe waits.
    pub(super) probe_delay: AtomicU64,
    last_thread: AtomicU32,
    queue: Mutex<queue::Queue>,
    /// Signalled when a request starts or ends.
    progress: Notify,
    /// The number of requests of each opcode.
    pub(super) counts: Mutex<BTreeMap<&'static str, u64>>,
    /// The share of wakeups that are late by milliseconds.
    late_percent: u64,
    /// Threads often stall after a reply for longer than a demotion takes.
    has_stalls: bool,
    readahead_pages: u64,
    is_unmounted: AtomicBool,
    unmounted: Notify,
}

impl Kernel {
    pub(super) fn new(daemon: &Arc<Process>, setup: &Setup) -> Arc<Self> {
        Arc::new(Self {
            generation: setup.generations[daemon.machine],
            has: setup.backports.on(setup.generations[daemon.machine]),
            process: Process::new(&daemon.sim, daemon.machine),
            ledger: SimulatedLedger::new().unwrap(),
            daemon: Mutex::new((Arc::clone(daemon), Weak::new())),
            program: AtomicU32::new(0),
            open_files: Arc::default(),
            is_stopping: AtomicBool::new(false),
            root: OnceLock::new(),
            inodes: Mutex::default(),
            named: Mutex::default(),
            attribute_version: AtomicU64::new(1),
            rename_lock: tokio::sync::Mutex::default(),
            mapped_buffers: Mutex::default(),
            write_buffers: Mutex::default(),
            waiting_probes: Mutex::default(),
            checkers: Mutex::default(),
            renamers: Mutex::default(),
            gap_stall: AtomicU64::new(0),
            appliers: Mutex::default(),
            truncation_stall: AtomicU64::new(0),
            is_in_truncation_stall: AtomicBool::new(false),
            call_delay: AtomicU64::new(0),
            probe_delay: AtomicU64::new(0),
            last_thread: AtomicU32::new(0),
            queue: Mutex::default(),
            progress: Notify::new(),
            counts: Mutex::default(),
            late_percent: setup.late_percent,
            has_stalls: matches!(setup.focus, Focus::Race(_)),
            readahead_pages: setup.readahead_pages,
            is_unmounted: AtomicBool::new(false),
            unmounted: Notify::new(),
        })
    }

    pub(super) fn attach(self: &Arc<Self>, daemon: &Arc<Process>, host: &Arc<SimulatedFrontend>) {
        let (previous, _) = std::mem::replace(&mut *self.daemon.lock(), (Arc::clone(daemon), Arc::downgrade(host)));
        self.sim().history.inherit(previous.pid, daemon.pid);
        self.sim().machines.lock()[daemon.machine].mount = Some(Arc::clone(&self.process));
        self.root.get_or_init(|| self.instantiate(FuseNodeId::ROOT, None));
    }

    /// Waits for the requests in flight. The kernel sends no FORGET for the inodes that it still has.
    pub(super) async fn unmount(&self) {
        self.until_idle().await;
        self.is_unmounted.store(true, Ordering::Relaxed);
        self.unmounted.notify_waiters();
    }

    pub(super) async fn until_unmounted(&self) {
        if !self.is_unmounted() {
            self.unmounted.notified().await;
        }
    }

    pub(super) fn is_unmounted(&self) -> bool {
        self.is_unmounted.load(Ordering::Relaxed)
    }

    pub(super) fn new_thread(self: &Arc<Self>, caller: Caller) -> Thread {
        Thread {
            kernel: Arc::clone(self),
            id: processes::OF_PROGRAM | self.last_thread.fetch_add(1, Ordering::Relaxed),
            changed_by: Arc::default(),
            may_have_changed: Arc::default(),
            caller,
            is_repeating: false,
            is_checking: false,
            is_renaming: false,
            is_splicing: false,
            delays: (0, 0),
        }
    }

    pub(super) fn root(&self) -> &Arc<Inode> {
        self.root.get().unwrap()
    }

    pub(super) fn inode(&self, node: FuseNodeId) -> Option<Arc<Inode>> {
        self.inodes.lock().get(&node.0).filter(|_| !self.is_unmounted())?.upgrade()
    }

    /// The inode of a name in the root directory, whose entries never change.
    pub(super) fn named_inode(&self, name: &[u8]) -> Option<Arc<Inode>> {
        let node = *self.named.lock().get(name)?;
        self.inode(node)
    }

    /// Whether the daemon is running, and its locks are valid.
    pub(super) fn has_lease(&self) -> bool {
        self.host().and_then(|host| host.membership()).is_some_and(|(lease, _)| !lease.remaining().is_zero())
    }

    pub(super) fn host(&self) -> Option<Arc<SimulatedFrontend>> {
        self.daemon.lock().1.upgrade()
    }

    pub(super) fn daemon(&self) -> Arc<Process> {
        Arc::clone(&self.daemon.lock().0)
    }

    fn sim(&self) -> &Simulation {
        &self.process.sim
    }

    fn attribute_version(&self) -> u64 {
        self.attribute_version.load(Ordering::Relaxed)
    }

    fn next_attribute_version(&self) -> u64 {
        self.attribute_version.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The end of a timeout that begins now.
    fn expiry(&self, timeout: Duration) -> Tick {
        let end = self.process.clock.now().0 + timeout.as_micros() as u64;
        Tick(if timeout.is_zero() { 0 } else { end.next_multiple_of(JIFFY) + JIFFY })
    }

    fn has_expired(&self, expiry: Tick) -> bool {
        self.process.clock.now() >= expiry
    }

    /// Sleeps for the scheduling delay of a runnable thread.
    pub(super) async fn schedule(&self) {
        let sim = self.sim();
        let most = match sim.chance(self.late_percent) {
            true if sim.chance(5) => 60 * MS,
            true => 4 * MS + 4 * sim.plan.disk_latency_max,
            false => 20,
        };
        sim.sleep_between(0, most).await;
    }
}

/// Stands in for the state in /proc of a thread that applies a reply. It is runnable, except in `Applying::lock`.
#[derive(Default)]
struct Applying {
    is_blocked: AtomicBool,
    sleeps: AtomicU64,
}

impl Applying {
    /// Awaits a step that can sleep on the lock of a page or of a name.
    async fn lock<T>(&self, step: impl Future<Output = T>) -> T {
        let mut step = std::pin::pin!(step);
        std::future::poll_fn(|context| {
            let result = step.as_mut().poll(context);
            self.is_blocked.store(result.is_pending(), Ordering::Relaxed);
            self.sleeps.fetch_add(1, Ordering::Relaxed);
            result
        })
        .await
    }

    fn state(&self) -> ThreadState {
        if self.is_blocked.load(Ordering::Relaxed) {
            ThreadState::Blocked { sleeps: self.sleeps.load(Ordering::Relaxed), channel: WaitChannel::Other }
        } else {
            ThreadState::Runnable { cpu_time: Duration::ZERO }
        }
    }
}

/// A thread of a program.
#[derive(Clone)]
pub(super) struct Thread {
    pub(super) kernel: Arc<Kernel>,
    pub(super) id: u32,
    pub(super) caller: Caller,
    /// The thread repeats a call that has failed with ESTALE, and trusts no dentry.
    is_repeating: bool,
    is_checking: bool,
    is_renaming: bool,
    /// Its writes have no buffer that the daemon can read, as with splice(2).
    is_splicing: bool,
    delays: (Micros, Micros),
    /// The daemon that has executed the change of its running call, or 0.
    changed_by: Arc<AtomicU32>,
    /// That call has requested a change outside a refusal.
    pub(super) may_have_changed: Arc<AtomicBool>,
}

impl Thread {
    /// Another thread, which is preempted for this long before each request and after each reply.
    pub(super) fn delayed(&self, before: Micros, after: Micros) -> Self {
        Self { delays: (before, after), ..self.kernel.new_thread(self.caller) }
    }

    /// The same thread, writing with splice(2).
    pub(super) fn splicing(&self) -> Self {
        Self { is_splicing: true, ..self.clone() }
    }

    /// Until the result is dropped, the thread may hold an unapplied reply that changes dentries.
    fn applying(&self) -> Arc<Applying> {
        let applying = Arc::default();
        self.kernel.appliers.lock().insert(self.id, Arc::downgrade(&applying));
        applying
    }

    /// The same thread with another user ID.
    pub(super) fn as_user(&self, uid: u32) -> Self {
        Self { caller: Caller { uid, gid: uid, umask: 0 }, ..self.clone() }
    }

    /// The daemon on which the result of a call depends. To be called at the start and the end of the call.
    pub(super) fn take_daemon(&self) -> Pid {
        self.may_have_changed.store(false, Ordering::Relaxed);
        Some(self.changed_by.swap(0, Ordering::Relaxed)).filter(|pid| *pid != 0).unwrap_or(self.kernel.daemon().pid)
    }
}
