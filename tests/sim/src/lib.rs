//! Runs 2 to 5 nodes of `node::runtime`, each with a real filesystem, on one simulated disk and network. A seed
//! determines the cluster, the workload, the faults and the order of all tasks.
//!
//! A run fails unless the history is linearizable, all synced data survives, every request ends once the faults have
//! stopped, and the checker finds the volume clean.

// A failure here fails a test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::cast_possible_truncation)]

pub mod busy_peer;
mod cache;
mod contention;
mod daemon;
mod disk;
mod executor;
mod faults;
mod fencer;
pub mod fuse;
mod history;
mod linearize;
mod lvb;
mod network;
mod process;
pub mod regressions;
pub mod shipping;
mod simulation;
mod streams;
pub mod trees;
mod volume;
mod workload;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub use contention::{
    Outcome, Workload, append_after_a_commit, contend, flush_deferred_writes, open_beside_a_writer, session_with_pauses,
};
pub use executor::current_step;
use simulation::Simulation;
pub use simulation::{Counts, Scenario};
pub use volume::prepare;

/// The outcome of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The first violated guarantee.
    pub violation: Option<String>,
    /// A hash of the trace: each task switch with its time, each disk write, and each result of an operation.
    pub digest: u64,
    /// The events that the run has exercised.
    pub counts: Counts,
}

/// Runs one seed. It logs through `tracing`, as the nodes do.
#[must_use]
pub fn run(seed: u64) -> Run {
    run_nodes(&Simulation::new(seed))
}

/// As [`run`], with programs whose operations the nodes mostly ship to each other.
#[must_use]
pub fn run_crowded(seed: u64) -> Run {
    run_nodes(&Simulation::crowded(seed))
}

fn run_nodes(sim: &Arc<Simulation>) -> Run {
    if sim.plan.scenario == Scenario::Partitions {
        sim.history.forbid_losses();
    }
    simulate(sim, Arc::new(|process| Box::pin(daemon::run(process))))
}

fn simulate(sim: &Arc<Simulation>, daemon: daemon::Daemon) -> Run {
    sim.spawn(faults::drive_run(Arc::clone(sim), daemon));
    let simulate = || {
        sim.executor.run(|| sim.is_over())?;
        sim.violation().map_or(Ok(()), Err)?;
        if sim.is_rolled_back.load(Ordering::Relaxed) {
            return Ok(());
        }
        sim.history.check()?;
        volume::check(sim.disk.durable_content())
    };
    let result = catch_unwind(AssertUnwindSafe(simulate)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or("no message")))
    });
    let run = Run { violation: result.err(), digest: sim.executor.digest(), counts: sim.counts.lock().clone() };
    sim.dismantle();
    run
}

/// The kind of run that `seed` gives.
#[must_use]
pub fn scenario(seed: u64) -> Scenario {
    simulation::Plan::new(&mut test_kit::Rng::new(seed)).scenario
}
