//! The state that all parts of a run share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use test_kit::Rng;
use test_kit::disk::ForkDisk;
use tokio::sync::Notify;

use super::disk::Disk;
use super::executor::{Executor, MS, Micros, SECOND, SIMULATOR, Sleep};
use super::history::History;
use super::process::Process;
use super::{lvb, volume};

/// How the nodes of a run fence each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fencing {
    /// Not at all: a failed node must resume or restart.
    None,
    Reservation,
    Agent,
    /// All nodes are processes of one host.
    SameHost,
}

/// The faults of a run. The narrow kinds reach states that a mix of all faults rarely does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// All faults.
    Mixed,
    /// Only clean unmounts. Nothing may fail.
    Calm,
    /// Pauses that cause evictions, and kills of the nodes that have resumed.
    Pauses,
    /// Partitions that cause evictions, while programs poll cached attributes.
    Partitions,
    /// Brief disk errors, whose writes arrive late.
    DiskErrors,
    /// Kills of daemons, whose mounts outlive them.
    Kills,
    /// A machine loses disk and network at once, as with iSCSI, and keeps running.
    Blackouts,
    /// Not even unmounts, so caches grow old.
    Steady,
}

/// The parameters that a seed fixes for a whole run.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) scenario: Scenario,
    pub(super) machines: usize,
    pub(super) fencing: Fencing,
    pub(super) has_small_blocks: bool,
    pub(super) dead_after_ms: u32,
    pub(super) disk_latency_max: Micros,
    pub(super) commit_interval: Micros,
    pub(super) cache_bytes: u64,
    pub(super) discards: bool,
    /// Selects the kinds of operation and of fault that this run prefers.
    pub(super) bias: u64,
    /// The programs of all nodes keep making few changes to the same objects, so the nodes ship them.
    pub(super) is_crowded: bool,
}

impl Plan {
    pub(super) fn new(rng: &mut Rng) -> Self {
        let narrow = [Scenario::Calm, Scenario::Pauses, Scenario::Partitions, Scenario::DiskErrors];
        let scenario = if rng.chance(60) { Scenario::Mixed } else { *rng.pick(&narrow) };
        let methods: &[Fencing] = match scenario {
            Scenario::Pauses | Scenario::Partitions => &[Fencing::None, Fencing::None, Fencing::Reservation],
            _ => &[Fencing::None, Fencing::Reservation, Fencing::Agent, Fencing::SameHost],
        };
        Self {
            scenario,
            machines: rng.between(2, 5) as usize,
            fencing: *rng.pick(methods),
            has_small_blocks: rng.chance(30),
            dead_after_ms: *rng.pick(&[1000, 1000, 2500]),
            disk_latency_max: *rng.pick(&[100, MS, 5 * MS]),
            commit_interval: *rng.pick(&[100 * MS, SECOND, 5 * SECOND]),
            cache_bytes: *rng.pick(&[128 << 10, 16 << 20]),
            discards: rng.chance(25),
            bias: rng.next_u64(),
            is_crowded: false,
        }
    }

    pub(super) fn rolls_back(&self) -> bool {
        !self.is_calm() && (self.bias >> 16).is_multiple_of(5)
    }

    pub(super) fn is_calm(&self) -> bool {
        matches!(self.scenario, Scenario::Calm | Scenario::Steady)
    }
}

/// Events of one or more runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts(pub std::collections::BTreeMap<&'static str, u64>);

impl Counts {
    /// Adds the events of `other`.
    pub fn add(&mut self, other: &Self) {
        other.0.iter().for_each(|(event, count)| *self.0.entry(event).or_default() += count);
    }
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.iter().map(|(event, count)| format!("{count} {event}")).collect::<Vec<_>>().join(", "))
    }
}

/// One host. With [`Fencing::SameHost`], one mount point of the only host.
#[derive(Default)]
pub(super) struct Machine {
    pub(super) boot: u64,
    pub(super) booted_at: Micros,
    /// Present until the process has exited.
    pub(super) process: Option<Arc<Process>>,
    /// The kernel and the programs of a mount that outlives its daemons.
    pub(super) mount: Option<Arc<Process>>,
    pub(super) disk_stalls_until: Micros,
    pub(super) disk_fails_until: Micros,
    /// For each machine, until when nothing from this one reaches it.
    pub(super) cut_until: [Micros; 5],
}

pub(super) struct Simulation {
    pub(super) executor: Arc<Executor>,
    pub(super) plan: Plan,
    pub(super) disk: Disk,
    pub(super) history: History,
    pub(super) machines: Mutex<Vec<Machine>>,
    pub(super) lock_values: Mutex<[lvb::Expected; lvb::RESOURCES]>,
    pub(super) counts: Mutex<Counts>,
    /// Makes all clients issue several operations.
    pub(super) burst: Notify,
    /// Notified when a journal gets a recoverer.
    pub(super) recovery: Notify,
    /// No daemon is started any more.
    pub(super) is_ending: AtomicBool,
    /// The disk has lost its data, so the oracles no longer apply.
    pub(super) is_rolled_back: AtomicBool,
    rng: Mutex<Rng>,
    outcome: Mutex<Option<Result<(), String>>>,
}

impl Simulation {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        let mut rng = Rng::new(seed);
        Self::of(Plan::new(&mut rng), rng)
    }

    pub(super) fn crowded(seed: u64) -> Arc<Self> {
        let mut rng = Rng::new(seed);
        Self::of(Plan { is_crowded: true, ..Plan::new(&mut rng) }, rng)
    }

    /// Two machines without faults, on a disk whose requests take `disk_latency` on average.
    pub(super) fn calm(disk_latency: Micros) -> Arc<Self> {
        let mut rng = Rng::new(1);
        let (scenario, disk_latency_max) = (Scenario::Calm, disk_latency);
        let plan = Plan { scenario, machines: 2, has_small_blocks: false, disk_latency_max, ..Plan::new(&mut rng) };
        Self::of(plan, rng)
    }

    pub(super) fn of(plan: Plan, rng: Rng) -> Arc<Self> {
        Self::on(volume::template(plan.has_small_blocks), plan, rng)
    }

    /// A run that starts with a copy of `volume`.
    pub(super) fn on(volume: &ForkDisk, plan: Plan, mut rng: Rng) -> Arc<Self> {
        let executor = Executor::new(rng.fork());
        Arc::new(Self {
            disk: Disk::new(volume),
            history: History::new(Arc::clone(&executor)),
            machines: Mutex::new((0..plan.machines).map(|_| Machine::default()).collect()),
            lock_values: Mutex::default(),
            counts: Mutex::default(),
            burst: Notify::new(),
            recovery: Notify::new(),
            is_ending: AtomicBool::new(false),
            is_rolled_back: AtomicBool::new(false),
            rng: Mutex::new(rng),
            outcome: Mutex::default(),
            executor,
            plan,
        })
    }

    pub(super) fn rng(&self) -> MutexGuard<'_, Rng> {
        self.rng.lock()
    }

    pub(super) fn between(&self, least: u64, most: u64) -> u64 {
        self.rng().between(least, most)
    }

    pub(super) fn chance(&self, percent: u64) -> bool {
        self.rng().chance(percent)
    }

    /// Chooses by weight, after the run's bias has made some choices rare and others frequent.
    pub(super) fn choose<T: Copy>(&self, choices: &[(T, u64)]) -> T {
        let factor =
            |index| [1, 4, 4, 24][test_kit::mix(self.plan.bias ^ (index + (choices.len() << 8)) as u64) as usize % 4];
        let weights = || choices.iter().enumerate().map(|(index, (choice, weight))| (*choice, weight * factor(index)));
        let mut rest = self.rng().below(weights().map(|(_, weight)| weight).sum());
        weights().find(|(_, weight)| rest.checked_sub(*weight).map(|less| rest = less).is_none()).unwrap().0
    }

    pub(super) fn now(&self) -> Micros {
        self.executor.now()
    }

    pub(super) fn sleep(&self, duration: Micros) -> Sleep {
        self.executor.sleep(duration)
    }

    pub(super) fn sleep_between(&self, least: Micros, most: Micros) -> Sleep {
        self.sleep(self.between(least, most))
    }

    pub(super) async fn until(&self, interval: Micros, is_reached: impl Fn() -> bool) {
        while !is_reached() {
            self.sleep(interval).await;
        }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.executor.spawn(SIMULATOR, Box::pin(task));
    }

    pub(super) fn process(&self, machine: usize) -> Option<Arc<Process>> {
        self.machines.lock()[machine].process.clone()
    }

    pub(super) fn power_off(&self, machine: usize) {
        let mount = self.machines.lock()[machine].mount.clone();
        self.process(machine).into_iter().chain(mount).for_each(|process| process.power_off());
    }

    pub(super) fn processes(&self) -> Vec<Arc<Process>> {
        self.machines.lock().iter().filter_map(|machine| machine.process.clone()).collect()
    }

    pub(super) fn reaches(&self, from: usize, to: usize) -> bool {
        self.machines.lock()[from].cut_until[to] <= self.now()
    }

    pub(super) fn count(&self, event: &'static str) {
        *self.counts.lock().0.entry(event).or_default() += 1;
    }

    pub(super) fn fail(&self, violation: String) {
        if !self.is_rolled_back.load(Ordering::Relaxed) {
            tracing::error!("VIOLATION: {violation}");
            self.end(Err(violation));
        }
    }

    pub(super) fn end(&self, outcome: Result<(), String>) {
        self.outcome.lock().get_or_insert(outcome);
    }

    /// Reports an event that only a fault can excuse.
    pub(super) fn expect_fault(&self, event: impl std::fmt::Display) {
        if self.plan.is_calm() {
            self.fail(format!("without any fault: {event}"));
        }
    }

    pub(super) fn finish(&self) {
        self.end(Ok(()));
    }

    pub(super) fn is_over(&self) -> bool {
        self.outcome.lock().is_some()
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.outcome.lock().clone()?.err()
    }

    /// Runs a script to its end, and returns its failure.
    pub(super) fn play(
        self: &Arc<Self>,
        script: impl Future<Output = Result<(), String>> + Send + 'static,
    ) -> Option<String> {
        let sim = Arc::clone(self);
        self.spawn(async move {
            tokio::select! {
                biased;
                result = script => result.map_or_else(|failure| sim.fail(failure), |()| sim.finish()),
                () = sim.sleep(300 * SECOND) => sim.fail("hang: the script did not end".to_owned()),
            }
        });
        let ran = self.executor.run(|| self.is_over());
        self.dismantle();
        ran.err().or_else(|| self.violation())
    }

    /// Breaks the reference cycles of a finished run.
    pub(super) fn dismantle(&self) {
        self.is_ending.store(true, Ordering::Relaxed);
        (0..self.plan.machines).for_each(|machine| self.power_off(machine));
        self.executor.clear();
    }
}
