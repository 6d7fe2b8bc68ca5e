//! A seeded oracle on real mounts that combines all I/O paths, mount options and administrative commands.
//!
//! *Workers* are threads of the test. They share the model, and send their system calls to an *agent*, one process for
//! each node. The test process serves the slow disk, so it must never wait in a mount itself. Calls on one file run
//! concurrently unless they overlap, which gives each read exactly one correct result.
//!
//! A run has phases. Each has a profile of operations and one event, while another thread runs administrative commands.
//! In the end the checkers examine the volume. The seed fixes the
//! configuration, the profiles and the events, but not the interleaving.
//!
//! The comments that begin with "Documented limit" mark the cases that a run avoids or tolerates.

mod agent;
mod call;
mod cluster;
mod commands;
mod content;
mod crew;
mod data_steps;
mod events;
mod file;
mod locks;
mod names;
mod options;
mod profile;
mod report;
mod system;
mod worker;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use test_kit::Rng;

pub use agent::serve_agent;
use call::{Call, EntryKind};
use cluster::Cluster;
use content::Content;
pub use events::Event;
use events::{Operator, assert_done};
use file::DataFile;
use names::Names;
use options::Options;
use profile::{OPERATIONS, Operation, Profile};
use report::Report;
use worker::{Step, Worker};

const NODES_MAX: usize = 3;
/// The unit of aligned I/O.
const PAGE: usize = 4096;
const FILE_BYTES_MAX: usize = 5 << 20;
/// This many skipped operations count as one, so that a phase ends even if its profile suits no operation.
const SKIPS_PER_STEP: u64 = 8;
const DATA_DIRECTORY: &str = "data";
/// For the fcntl(2) locks that belong to a process.
const LOCK_FILE: &str = "data/lock";

struct FileSpec {
    path: &'static str,
    size_max: usize,
    /// Documented limit: a peer's failure revokes a file that is locked and mapped. A file is only one of these.
    is_locked: bool,
}

/// From several stripes and indirect blocks down to a file that is often stuffed.
const FILES: [FileSpec; 6] = [
    FileSpec { path: "data/image", size_max: FILE_BYTES_MAX, is_locked: false },
    FileSpec { path: "data/locked", size_max: 1200 << 10, is_locked: true },
    FileSpec { path: "data/medium", size_max: 200 << 10, is_locked: false },
    FileSpec { path: "data/journaled", size_max: 100 << 10, is_locked: false },
    FileSpec { path: "data/small", size_max: 6000, is_locked: false },
    FileSpec { path: "data/small-locked", size_max: 20_000, is_locked: true },
];
const JOURNALED: usize = 3;

/// The state that the threads of a run share.
struct Model {
    agent: PathBuf,
    report: Arc<Report>,
    content: Content,
    has_io_uring: bool,
    files: Vec<Mutex<DataFile>>,
    names: Mutex<Names>,
    locks: Mutex<Vec<locks::HeldLock>>,
    profile: Mutex<Arc<Profile>>,
    /// The options of the nodes that accept commands. Locked while one runs.
    mounts: [Mutex<Option<Options>>; NODES_MAX],
    /// No commands run in this phase.
    is_quiet: AtomicBool,
    /// Counts the beginnings and the ends of events.
    events: AtomicU64,
    /// Results mean nothing, and the workers stop.
    is_crashing: AtomicBool,
    attempts: AtomicU64,
    completed: Mutex<BTreeMap<Operation, u64>>,
    checked_bytes: AtomicU64,
}

/// A time of each file's clock, and of that of the names.
struct Times {
    files: Vec<u64>,
    names: u64,
}

impl Model {
    fn new(cluster: &Cluster, agent: &Path, rng: &mut Rng) -> Self {
        let content = Content::new(rng, cluster.volume.image(), cluster.block_bytes);
        Self {
            agent: agent.to_owned(),
            report: Arc::clone(&cluster.report),
            files: FILES
                .iter()
                .map(|spec| Mutex::new(DataFile::new(content.random(rng, spec.size_max / 4 * 3))))
                .collect(),
            content,
            has_io_uring: system::has_io_uring(),
            names: Mutex::new(Names::new()),
            locks: Mutex::default(),
            profile: Mutex::new(Arc::new(Profile::everything())),
            mounts: Default::default(),
            is_quiet: AtomicBool::default(),
            events: AtomicU64::default(),
            is_crashing: AtomicBool::default(),
            attempts: AtomicU64::default(),
            completed: Mutex::default(),
            checked_bytes: AtomicU64::default(),
        }
    }

    fn tick(&self) -> Times {
        Times { files: self.files.iter().map(|file| file.lock().tick()).collect(), names: self.names.lock().tick() }
    }

    /// All changes that `node` had completed at `began` are durable.
    fn note_sync(&self, node: usize, began: &Times) {
        for (file, began) in self.files.iter().zip(&began.files) {
            file.lock().note_sync(node, *began, false);
        }
        self.names.lock().note_sync(node, began.names);
    }
}

fn create_files(worker: &Worker) -> Step {
    for directory in [DATA_DIRECTORY, "names", names::DIRECTORIES[0], names::DIRECTORIES[1]] {
        worker.call(&Call::MakeDirectory(directory.into()), &[])?;
    }
    worker.call(&Call::Create(LOCK_FILE.into(), EntryKind::File), &[])?;
    for (file, spec) in FILES.iter().enumerate() {
        let bytes = worker.model.files[file].lock().bytes.clone();
        worker.call(&Call::Create(spec.path.into(), EntryKind::File), &bytes)?;
    }
    worker.call(&Call::JournalData(data_steps::descriptor(JOURNALED, libc::O_RDONLY)), &[]).map(drop)
}

/// The phases of a run.
#[derive(Debug, Clone, Copy)]
pub enum Plan<'a> {
    /// This many phases, whose profiles and events the seed selects, and one with `-o single`.
    Drawn(usize),
    /// One phase with all operations for each of these events.
    Listed(&'a [Event]),
}

fn run_phases(operator: &mut Operator, model: &Model, plan: Plan) {
    let count = match plan {
        Plan::Drawn(count) => count,
        Plan::Listed(events) => events.len(),
    };
    for phase in 0..count {
        let (profile, event) = match plan {
            Plan::Drawn(_) => (Profile::draw(&mut operator.rng), *operator.rng.pick(&Event::ALL)),
            Plan::Listed(events) => (Profile::everything(), events[phase]),
        };
        model.report.note(&format!("phase {phase}: {profile:?}"));
        *model.profile.lock() = Arc::new(profile);
        model.is_quiet.store(matches!(plan, Plan::Drawn(_)) && operator.rng.one_in(3), Ordering::SeqCst);
        operator.resume_all();
        operator.run_for(if matches!(plan, Plan::Drawn(_)) { 500 } else { 200 });
        operator.cause(event);
        operator.run_for(100);
        model.report.check_daemon_log();
    }
}

/// One node mounts with `-o single`, verifies the volume against the model, and runs a phase.
fn run_single(operator: &mut Operator, model: &Model) {
    *model.profile.lock() = Arc::new(Profile::everything());
    let mut single = Options::draw(&mut operator.rng);
    single.0.push("single");
    operator.mount(0, single);
    operator.verify();
    operator.resume_all();
    operator.run_for(150);
    operator.verify();
    operator.unmount(0);
}

/// Sets the flag when it is dropped, also by a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Runs one seed, and ends the process if that fails. `agent` is a program that changes to the directory in its
/// argument and calls [`serve_agent`].
pub fn run(seed: u64, plan: Plan, agent: &Path) {
    let mut rng = Rng::new(seed);
    let cluster = Cluster::new(seed, &mut rng);
    let first = Options::draw(&mut rng);
    cluster.mount(0, &first);
    // A commit, whose log header the workers then write as data.
    crate::command::bash("touch \"$1/first\"; sync \"$1/first\"", [cluster.dir(0)]).ok();
    let model = Arc::new(Model::new(&cluster, agent, &mut rng));
    let mut operator = Operator::new(&cluster, &model, rng.fork());
    operator.open(0, first);
    assert_done(create_files(operator.crew(0).pause()));
    cluster.lunfs(0, "sync DIR");
    for node in 1..cluster.hosts.len() {
        operator.mount(node, Options::draw(&mut rng));
    }

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&stop);
        scope.spawn(|| commands::run_commands(&cluster, &model, rng.fork(), &stop));
        run_phases(&mut operator, &model, plan);
    });
    operator.verify();
    for node in 0..cluster.hosts.len() {
        operator.unmount(node);
    }
    cluster.check();
    if matches!(plan, Plan::Drawn(_)) {
        run_single(&mut operator, &model);
        cluster.check();
    }

    let completed = model.completed.lock();
    let (count, bytes) = (completed.values().sum::<u64>(), model.checked_bytes.load(Ordering::Relaxed));
    model.report.note(&format!("seed {seed} has passed: {count} operations, {bytes} bytes compared"));
    assert!(completed.len() > OPERATIONS.len() / 2, "too few kinds of operations have completed: {completed:?}");
}
