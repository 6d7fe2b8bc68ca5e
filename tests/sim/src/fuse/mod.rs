//! The simulation of whole mounts: programs make system calls on a model of the kernel, which the real daemons
//! and guardians serve. The nodes, the faults and the oracles are those of the cluster simulation.

mod daemon;
mod guardian;
mod kernel;
mod known;
mod layout;
mod observer;
mod programs;
mod scripts;
mod trace_table;
mod traces;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use fuse::Errno;
use kernel::Kernel;
use parking_lot::Mutex;
use test_kit::Rng;

use crate::Run;
use crate::executor::{MS, Micros, SECOND};
use crate::history::Object;
use crate::linearize::Action;
use crate::process::Process;
use crate::simulation::{Fencing, Plan, Scenario, Simulation};
pub use kernel::{Backports, Generation};
pub use scripts::{GENERATIONS, Script, check_script, named_scripts};
pub use traces::check_traces;

/// Without faults, no request may take longer.
const REQUEST_MAX: Micros = 15 * SECOND;

/// The system calls that a run concentrates on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Focus {
    /// Lookups, listings and changes of directories.
    Names,
    /// Owner, mode and links.
    Attributes,
    /// Reads, writes and mappings.
    Data,
    /// Truncations and writes beyond the end of the file, beside reads, mappings and file locks.
    Size,
    /// All of these.
    Mixed,
    /// Calls that allocate, on a volume that is full most of the time.
    Space,
    /// File locks that are held for long.
    Locks,
    /// Three nodes create, truncate, read and remove the same files, in the root. Only progress is checked.
    Churn,
    /// The few calls of one race, by threads that often stall after a reply.
    Race(Race),
}

/// The races that a mix of many calls rarely reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Race {
    /// Nodes make the same rename.
    Rename,
    /// A peer sees an unlink before the local kernel has applied it.
    Unlink,
    /// A lock is granted before the kernel has applied a reply with an old size.
    Lock,
    /// A mapping's last page is written back while a peer extends the file.
    Tail,
    /// A truncation holds writeback back during a demotion.
    Resize,
}

/// The parameters that a seed fixes, in addition to those of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    /// The workload.
    pub focus: Focus,
    /// The kernel of each machine.
    pub generations: Vec<Generation>,
    /// The backports that all these kernels have.
    pub backports: Backports,
    /// `-o rdwr=cached`.
    pub caches_read_write: bool,
    /// The nodes ship operations whenever they can.
    pub ships_eagerly: bool,
    /// The faults.
    pub scenario: Scenario,
    fencing: Fencing,
    /// The share of wakeups that are late by milliseconds.
    late_percent: u64,
    readahead_pages: u64,
}

fn draw(seed: u64) -> (Plan, Setup, Rng) {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::new(&mut rng);
    // Most faults of coherence need only a race.
    if rng.chance(50) {
        plan.scenario = *rng.pick(&[Scenario::Calm, Scenario::Steady, Scenario::Steady]);
    } else if rng.chance(40) {
        plan.scenario = Scenario::Kills;
    } else if rng.chance(20) {
        (plan.scenario, plan.fencing) = (Scenario::Blackouts, Fencing::Reservation);
    }
    plan.machines = plan.machines.min(*rng.pick(&[2, 3]));
    let all = [Generation::WriteThrough, Generation::WriteThrough, Generation::LateWriteback, Generation::Current];
    let (common, is_uniform) = (*rng.pick(&all), rng.chance(70));
    let race = Focus::Race(*rng.pick(&[Race::Rename, Race::Unlink, Race::Lock, Race::Tail, Race::Resize]));
    let mut setup = Setup {
        focus: *rng.pick(&[
            Focus::Names,
            Focus::Attributes,
            Focus::Data,
            Focus::Size,
            Focus::Mixed,
            Focus::Space,
            Focus::Locks,
            race,
            race,
        ]),
        generations: (0..plan.machines).map(|_| if is_uniform { common } else { *rng.pick(&all) }).collect(),
        backports: Backports::of(plan.bias),
        caches_read_write: (plan.bias >> 8).is_multiple_of(3),
        ships_eagerly: (plan.bias >> 24).is_multiple_of(3),
        scenario: plan.scenario,
        fencing: plan.fencing,
        late_percent: *rng.pick(&[1, 5, 15, 30]),
        readahead_pages: *rng.pick(&[1, 2, 32]),
    };
    if (plan.bias >> 32).is_multiple_of(10) {
        (setup.focus, plan.machines) = (Focus::Churn, 3);
        setup.generations.resize(plan.machines, common);
    }
    if setup.focus == Focus::Space {
        // A larger folio can contain a hole, whose writeback fails on a full volume.
        setup.backports.folio_pages = setup.backports.folio_pages.min(2);
    }
    (plan, setup, rng)
}

/// The kind of run that `seed` gives.
#[must_use]
pub fn setup(seed: u64) -> Setup {
    draw(seed).1
}

/// The state that the mounts of a run share.
struct Cluster {
    setup: Setup,
    /// The kinds of call in `LUNFS_FUSE_OMIT`, which narrows down a failure.
    omitted: String,
    /// When a change of each object last began or ended.
    changed_at: Mutex<BTreeMap<Object, Micros>>,
    kernels: Mutex<Vec<Weak<Kernel>>>,
    writes_through: Mutex<Vec<observer::WriteThrough>>,
    /// The stamps whose readers have no guarantee: see [`Cluster::read_cell`].
    unordered: Mutex<BTreeSet<u32>>,
    /// The stamps of the read(2) calls into a mapping that are in progress.
    copying: Mutex<Vec<u32>>,
    lock_holders: Mutex<Vec<programs::Holder>>,
}

impl Cluster {
    fn new(setup: Setup) -> Arc<Self> {
        let (changed_at, kernels, writes_through, unordered, copying, lock_holders) = Default::default();
        Arc::new(Self {
            setup,
            omitted: std::env::var("LUNFS_FUSE_OMIT").unwrap_or_default(),
            changed_at,
            kernels,
            writes_through,
            unordered,
            copying,
            lock_holders,
        })
    }

    fn kernels(&self) -> Vec<Arc<Kernel>> {
        self.kernels.lock().iter().filter_map(Weak::upgrade).filter(|kernel| kernel.process.is_running()).collect()
    }

    /// Reports a request that does not end.
    async fn watch(self: Arc<Self>, sim: Arc<Simulation>) {
        let limit = if sim.plan.is_calm() { REQUEST_MAX } else { 8 * REQUEST_MAX };
        loop {
            sim.sleep(500 * MS).await;
            if self.kernels().iter().any(|kernel| !kernel.overdue(limit).is_empty()) {
                let requests: Vec<_> = self.kernels().iter().flat_map(|kernel| kernel.overdue(limit / 2)).collect();
                sim.fail(format!("hang: {}", requests.join(", ")));
            }
        }
    }
}

/// Runs one seed. `mutants` is a comma-separated list of the switches in `fuse-mount/src/mutants.rs`.
#[must_use]
pub fn run(seed: u64, mutants: &str) -> Run {
    let (plan, setup, rng) = draw(seed);
    tracing::info!(?setup);
    let sim = Simulation::on(layout::volume(plan.has_small_blocks, setup.focus == Focus::Space), plan, rng);
    let switch = |name, is_on| if is_on { name } else { "" };
    let switches = [switch("CacheReadWrite", setup.caches_read_write), switch("EagerShipping", setup.ships_eagerly)];
    mutant::enable(&format!("{mutants},{}", switches.join(",")));
    let (cluster, mkfs) = (Cluster::new(setup), sim.history.new_process());
    for directory in (0..layout::DIRECTORIES).map(Object::Directory) {
        let created = layout::INITIAL_ENTRIES.map(|(name, stamp)| (directory, Action::Create { name, stamp }));
        sim.history.complete(sim.history.invoke(mkfs, &[]), &created);
    }
    sim.history.note_clean_unmount(mkfs);
    if !mutants.is_empty() {
        sim.spawn(check_early(Arc::clone(&sim)));
    }
    sim.spawn(Arc::clone(&cluster).watch(Arc::clone(&sim)));
    crate::simulate(&sim, Arc::new(move |process| Box::pin(daemon::run(process, Arc::clone(&cluster)))))
}

/// Ends a run that is expected to fail soon after its first violation.
async fn check_early(sim: Arc<Simulation>) {
    for seconds in [2, 1, 2, 4] {
        sim.sleep(seconds * SECOND).await;
        sim.history.check().unwrap_or_else(|violation| sim.fail(violation));
    }
}

/// Fails the run unless a fault explains `errno`. Only a fault of the node explains EIO, ESTALE and EINTR, and nothing
/// explains another error.
fn check_errno(process: &Process, call: impl std::fmt::Debug, errno: Errno) {
    let text = format!("{call:?} failed with errno {} in process {}", errno.0, process.pid);
    tracing::debug!("{text}");
    if [Errno::IO, Errno::STALE, Errno::INTR].contains(&errno) {
        process.sim.expect_fault(text)
    } else {
        process.sim.fail(text)
    }
}
