//! Runs 2 to 5 nodes of `node::runtime`, each with a real filesystem, on one simulated disk and network. A seed
//! determines the cluster, the workload, the faults and the order of all tasks.
//!
//! A run fails unless the history is linearizable, all synced data survives, every request ends once the faults have
//! stopped, and the checker finds the volume clean.

// A failure here fails a test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::cast_possible_truncation)]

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
mod network;
mod process;
pub mod regressions;
mod streams;
mod values;
mod volume;
mod workload;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub use contention::{Outcome, Workload, append_after_a_commit, contend};
pub use executor::current_step;
pub use volume::prepare;
use world::World;
pub use world::{Counts, Scenario};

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
    let world = World::new(seed);
    if world.plan.scenario == Scenario::Partitions {
        world.history.forbid_losses();
    }
    simulate(&world, Arc::new(|process| Box::pin(daemon::run(process))))
}

fn simulate(world: &Arc<World>, daemon: daemon::Daemon) -> Run {
    world.spawn(faults::direct(Arc::clone(world), daemon));
    let simulate = || {
        world.executor.run(|| world.is_over())?;
        world.violation().map_or(Ok(()), Err)?;
        if world.is_rolled_back.load(Ordering::Relaxed) {
            return Ok(());
        }
        world.history.check()?;
        volume::check(world.disk.durable_content())
    };
    let result = catch_unwind(AssertUnwindSafe(simulate)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or("no message")))
    });
    let run = Run { violation: result.err(), digest: world.executor.digest(), counts: world.counts.lock().clone() };
    world.dismantle();
    run
}

/// The kind of run that `seed` gives.
#[must_use]
pub fn scenario(seed: u64) -> Scenario {
    world::Plan::new(&mut test_kit::Rng::new(seed)).scenario
}
