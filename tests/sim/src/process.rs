//! One run of a daemon on a machine, and its clock.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::area::descriptor::HostProcess;
use cluster::id::Tick;
use fs_core::fs::Fs;
use fs_core::types::attr::Timestamp;
use fs_core::types::env::Env;
use futures_util::future::BoxFuture;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cache::Cache;
use super::executor::{Executor, MS, Micros, Pid, SECOND};
use super::network::Port;
use super::simulation::{Fencing, Simulation};

/// The wall-clock time at the start of a run, in seconds since 1970.
const START_UNIX: u64 = 1_700_000_000;
/// The membership allows clock rates to differ by 1%.
const DRIFT_PPM_MAX: u64 = 9000;

/// The state of the kernel's caches after a daemon has exited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caches {
    Empty,
    /// Its guardian has not finished.
    Guarded,
    InDoubt,
}

pub(super) struct Process {
    pub(super) sim: Arc<Simulation>,
    pub(super) pid: Pid,
    pub(super) machine: usize,
    pub(super) host: HostProcess,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) port: Port,
    pub(super) cache: Mutex<Weak<Cache>>,
    /// The reservation key with which it writes.
    pub(super) key: AtomicU64,
    pub(super) requests_in_flight: AtomicU32,
    /// The reads of its filesystem.
    pub(super) reads: AtomicU64,
    /// The flushes and durable writes of its filesystem.
    pub(super) flushes: AtomicU64,
    /// The writes of its filesystem.
    pub(super) writes: AtomicU64,
    /// When a write of it last failed. Such a write can still reach the disk.
    pub(super) write_failed_at: Mutex<Option<Micros>>,
    pub(super) unmount: Notify,
    pub(super) read_all: Notify,
    pub(super) has_read_all: AtomicBool,
    /// Its last epoch has all machines as members, and no victim.
    pub(super) sees_all: AtomicBool,
    /// The current phase of the daemon, for reports of hangs.
    pub(super) phase: Mutex<&'static str>,
    pub(super) caches: Mutex<Caches>,
    pub(super) on_kill: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    is_killed: AtomicBool,
    has_power: AtomicBool,
}

impl Process {
    pub(super) fn start(sim: &Arc<Simulation>, machine: usize) -> Arc<Self> {
        let process = Self::new(sim, machine);
        sim.machines.lock()[machine].process = Some(Arc::clone(&process));
        process
    }

    /// A process that is not the machine's daemon.
    pub(super) fn new(sim: &Arc<Simulation>, machine: usize) -> Arc<Self> {
        let pid = sim.history.new_process();
        let host_number = if sim.plan.fencing == Fencing::SameHost { 0 } else { machine };
        let boot = sim.machines.lock()[host_number].boot;
        let host = HostProcess {
            machine: [host_number as u8 + 1; 16],
            boot: ((u128::from(boot + 1) << 8) | host_number as u128).to_be_bytes(),
            namespaces: 1,
            start_time: pid.into(),
            pid,
        };
        let (offset, drift_ppm) = (sim.between(SECOND, 1000 * SECOND), sim.between(0, DRIFT_PPM_MAX));
        Arc::new(Self {
            sim: Arc::clone(sim),
            pid,
            machine,
            host,
            clock: Arc::new(DriftingClock { executor: Arc::clone(&sim.executor), pid, offset, drift_ppm }),
            port: Port::default(),
            cache: Mutex::default(),
            key: AtomicU64::new(0),
            requests_in_flight: AtomicU32::new(0),
            reads: AtomicU64::new(0),
            flushes: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            write_failed_at: Mutex::default(),
            unmount: Notify::new(),
            read_all: Notify::new(),
            has_read_all: AtomicBool::new(false),
            sees_all: AtomicBool::new(false),
            phase: Mutex::new("starting"),
            caches: Mutex::new(Caches::Empty),
            on_kill: Mutex::default(),
            is_killed: AtomicBool::new(false),
            has_power: AtomicBool::new(true),
        })
    }

    /// Checks the invariants of `fs` after each step of this process, until the disk loses data.
    pub(super) fn check_invariants_of(&self, fs: &Arc<Fs>) {
        let (sim, fs) = (Arc::downgrade(&self.sim), Arc::downgrade(fs));
        self.sim.executor.check_after_steps(self.pid, move || {
            if let (Some(sim), Some(fs)) = (sim.upgrade(), fs.upgrade())
                && !sim.is_rolled_back.load(Ordering::Relaxed)
            {
                fs.check_invariants();
            }
        });
    }

    pub(super) fn is_running(&self) -> bool {
        !self.is_killed.load(Ordering::Relaxed)
    }

    pub(super) fn has_power(&self) -> bool {
        self.has_power.load(Ordering::Relaxed)
    }

    /// As SIGKILL: the process does nothing more, and exits when its disk requests are complete.
    pub(super) fn kill(self: &Arc<Self>) {
        if self.is_killed.swap(true, Ordering::Relaxed) {
            return;
        }
        self.on_kill.lock().take().into_iter().for_each(|on_kill| on_kill());
        self.sim.executor.kill(self.pid);
        let process = Arc::clone(self);
        self.sim.spawn(async move {
            process.sim.until(MS, || process.requests_in_flight.load(Ordering::Relaxed) == 0).await;
            process.exit();
        });
    }

    pub(super) fn power_off(self: &Arc<Self>) {
        self.has_power.store(false, Ordering::Relaxed);
        self.kill();
        self.exit();
    }

    fn exit(&self) {
        let is_this = |process: &mut Arc<Self>| process.pid == self.pid;
        let mut machines = self.sim.machines.lock();
        let exited = (machines[self.machine].process.take_if(is_this), machines[self.machine].mount.take_if(is_this));
        drop((machines, exited));
    }

    pub(super) fn begin(&self, phase: &'static str) {
        tracing::info!("machine {} is {phase}", self.machine);
        *self.phase.lock() = phase;
    }
}

#[derive(Clone)]
struct DriftingClock {
    executor: Arc<Executor>,
    pid: Pid,
    offset: Micros,
    drift_ppm: u64,
}

impl std::fmt::Debug for DriftingClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "clock of process {}", self.pid)
    }
}

impl Clock for DriftingClock {
    fn now(&self) -> Tick {
        let now = self.executor.now();
        Tick(self.offset + now + now * self.drift_ppm / 1_000_000)
    }

    fn unix_at_zero(&self) -> Tick {
        Tick(START_UNIX * SECOND - self.offset)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let real = (duration.as_micros() * 1_000_000).div_ceil(u128::from(1_000_000 + self.drift_ppm));
        Box::pin(self.executor.sleep(u64::try_from(real).unwrap_or(u64::MAX)))
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        self.executor.spawn(self.pid, task);
    }

    fn env(&self) -> Arc<dyn Env> {
        Arc::new(self.clone())
    }
}

impl Env for DriftingClock {
    fn monotonic(&self) -> Duration {
        Duration::from_micros(self.executor.now())
    }

    fn now(&self) -> Timestamp {
        let micros = self.unix_at_zero().0 + Clock::now(self).0;
        Timestamp { sec: (micros / SECOND).cast_signed(), nsec: (micros % SECOND * 1000) as u32 }
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Clock::sleep(self, duration)
    }
}
