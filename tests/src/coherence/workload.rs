//! Runs workers on all nodes that make random calls on the same names and files, and checks their history.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::file::{self, FileOp, OpenRegister, PARTS};
use super::linearize::{Event, check};
use super::names::{NameWorker, NamesOp};
use super::{Clock, Node};
use crate::rng::{Rng, mix};
use crate::watchdog;

/// The number of directories with shared names.
const DIRS: usize = 2;

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Workload {
    /// Fixes the choices of the workers, but not their interleaving.
    pub seed: u64,
    /// Threads on each node.
    pub workers: usize,
    /// Operations of each thread.
    pub operations: usize,
}

/// The operations of one worker, for each directory and file.
struct WorkerHistory {
    names: Vec<Vec<Event<NamesOp>>>,
    files: Vec<Vec<Event<FileOp>>>,
}

impl WorkerHistory {
    fn new() -> Self {
        Self { names: vec![Vec::new(); DIRS], files: vec![Vec::new(); PARTS.len()] }
    }
}

/// Runs the workers on all nodes in the new directory `folder`, and checks that their history is linearizable. Returns
/// the number of operations.
///
/// # Errors
/// The operations that no order explains.
pub fn run_workload(nodes: &[&Path], folder: &str, workload: Workload) -> Result<usize, String> {
    let base = nodes[0].join(folder);
    std::fs::create_dir(&base).unwrap();
    (0..DIRS).for_each(|dir| std::fs::create_dir(base.join(format!("dir{dir}"))).unwrap());
    for (index, part) in PARTS.into_iter().enumerate() {
        file::create(part, &base.join(format!("file{index}"))).unwrap();
    }
    let clock = Clock(Instant::now());
    let (start, ids) = (Barrier::new(nodes.len() * workload.workers), AtomicU64::new(1));
    let all: Vec<WorkerHistory> = std::thread::scope(|scope| {
        let worker = |number: usize| {
            let node = (number % nodes.len(), nodes[number % nodes.len()]);
            let (start, ids) = (&start, &ids);
            scope.spawn(move || {
                start.wait();
                let rng = Rng::new(mix(workload.seed ^ mix(number as u64)));
                work(node, (number, &node.1.join(folder)), clock, rng, ids, workload.operations)
            })
        };
        let workers: Vec<_> = (0..nodes.len() * workload.workers).map(worker).collect();
        workers.into_iter().map(|worker| worker.join().unwrap()).collect()
    });
    check_histories(&all)
}

/// Checks each directory and file separately: if each history is linearizable, so is their union.
fn check_histories(all: &[WorkerHistory]) -> Result<usize, String> {
    let (mut count, mut wrong) = (0, String::new());
    for dir in 0..DIRS {
        let events: Vec<_> = all.iter().flat_map(|history| history.names[dir].clone()).collect();
        count += events.len();
        if let Err(report) = check(&events) {
            writeln!(wrong, "names of directory {dir}: {report}").unwrap();
        }
    }
    for (index, part) in PARTS.iter().enumerate() {
        let events: Vec<_> = all.iter().flat_map(|history| history.files[index].clone()).collect();
        count += events.len();
        if let Err(report) = check(&events) {
            writeln!(wrong, "{part:?} of a file: {report}").unwrap();
        }
    }
    if wrong.is_empty() { Ok(count) } else { Err(wrong) }
}

fn work(
    node: Node<'_>,
    (worker, base): (usize, &Path),
    clock: Clock,
    mut rng: Rng,
    ids: &AtomicU64,
    operations: usize,
) -> WorkerHistory {
    let mut history = WorkerHistory::new();
    let mut name_workers: Vec<NameWorker> =
        (0..DIRS).map(|dir| NameWorker::new(base.join(format!("dir{dir}")), worker)).collect();
    let mut open: Vec<Option<(OpenRegister, bool)>> = PARTS.iter().map(|_| None).collect();
    let scratch = std::fs::File::create(base.join(format!("scratch{worker}"))).unwrap();
    for _ in 0..operations {
        let id = ids.fetch_add(1, Ordering::Relaxed);
        if rng.chance(40) {
            let dir = rng.below(DIRS as u64) as usize;
            let _step = watchdog::step(&format!("node {}: names of directory {dir}", node.0));
            let began = clock.now();
            let done = name_workers[dir].act(&mut rng, id);
            let ended = clock.now();
            let done = done.unwrap_or_else(|error| panic!("node {}: names: {error}", node.0));
            let event = |operation| Event { node: node.0, began, ended, operation };
            history.names[dir].extend(done.into_iter().map(event));
            continue;
        }
        let index = rng.below(PARTS.len() as u64) as usize;
        let part = PARTS[index];
        let check = |error: &std::io::Error| panic!("node {}: {part:?}: {error}", node.0);
        let _step = watchdog::step(&format!("node {}: {part:?} of a file", node.0));
        // A descriptor is reopened at random, so its age varies, and some are read-only.
        if open[index].is_none() || rng.chance(20) {
            let reads_only = rng.chance(30);
            let opened = OpenRegister::new(part, &base.join(format!("file{index}")), reads_only).inspect_err(check);
            open[index] = Some((opened.unwrap(), !reads_only));
        }
        let (file, may_write) = open[index].as_ref().unwrap();
        let began = clock.now();
        let done = file.act(part, &mut rng, id, *may_write, &scratch).inspect_err(check);
        let ended = clock.now();
        history.files[index].push(Event { node: node.0, began, ended, operation: done.unwrap() });
    }
    history
}
