//! The threads that run on each mount.
//!
//! All threads of the cluster work on the same site for one round. They first only read there, which fills the caches,
//! and then make a burst of calls of all kinds.

mod calls;
mod churn;
mod locks;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calls::{Kind, Program};
use fs_core::types::attr::Caller;
use fuse::Errno;
use tokio::sync::mpsc;

use super::kernel::Kernel;
use super::layout::{FIXED_CELLS, SITES};
use super::{Cluster, Focus, Race, check_errno};
use crate::executor::{MS, Micros};
pub(super) use locks::Holder;

const THREADS: usize = 3;
const ROUND: Micros = 700 * MS;

/// The calls with their weights. Those of the first list change nothing.
type Mix = (&'static [(Kind, u64)], &'static [(Kind, u64)]);

const NAMES: Mix = (
    &[(Kind::LookUp, 12), (Kind::List, 5)],
    &[(Kind::Create, 5), (Kind::Unlink, 3), (Kind::Rename, 6), (Kind::Shrink, 1)],
);
const ATTRIBUTES: Mix = (
    &[(Kind::Stat, 8), (Kind::Fstat, 4), (Kind::OpenAsUser, 4), (Kind::Close, 2), (Kind::Shrink, 3)],
    &[(Kind::Chown, 4), (Kind::Chmod, 3), (Kind::Link, 2), (Kind::Fsync, 1)],
);
const DATA: Mix = (
    &[(Kind::Read, 6), (Kind::Load, 4), (Kind::Close, 1)],
    &[
        (Kind::Write, 6),
        (Kind::Store, 6),
        (Kind::ReadIntoMapping, 1),
        (Kind::Flush, 3),
        (Kind::Fsync, 1),
        (Kind::Shrink, 1),
    ],
);
const SIZE: Mix = (
    &[(Kind::Fstat, 3), (Kind::UseSize, 4), (Kind::Read, 4), (Kind::Load, 4), (Kind::Close, 1)],
    &[
        (Kind::Truncate, 4),
        (Kind::Write, 5),
        (Kind::Append, 3),
        (Kind::Store, 4),
        (Kind::Flush, 2),
        (Kind::Fsync, 1),
        (Kind::Lock, 3),
    ],
);

const SPACE: Mix = (
    &[(Kind::Fstat, 3), (Kind::Read, 4), (Kind::Load, 3), (Kind::LookUp, 2), (Kind::Close, 1)],
    &[
        (Kind::Fill, 3),
        (Kind::Write, 6),
        (Kind::Append, 2),
        (Kind::Truncate, 3),
        (Kind::Store, 3),
        (Kind::Create, 2),
        (Kind::Unlink, 2),
        (Kind::Fsync, 1),
    ],
);
const LOCKS: Mix = (&[(Kind::Fstat, 2), (Kind::Close, 1)], &[(Kind::Lock, 6), (Kind::Append, 1), (Kind::Fsync, 2)]);
const CHURN: Mix = (&[(Kind::Get, 4)], &[(Kind::Put, 4), (Kind::Cut, 1), (Kind::Remove, 3)]);

/// The calls of a race, on the first machine or on one of its peers.
const fn mix_of(race: Race, is_first: bool) -> Mix {
    match (race, is_first) {
        (Race::Rename, _) => (&[(Kind::LookUp, 1)], &[(Kind::Rename, 12), (Kind::Create, 2), (Kind::Unlink, 2)]),
        (Race::Unlink, true) => (&[(Kind::LookUp, 6)], &[(Kind::Unlink, 1), (Kind::Create, 1)]),
        (Race::Unlink, false) => (&[(Kind::LookUp, 1)], &[]),
        (Race::Lock, true) => (&[(Kind::Lock, 2)], &[(Kind::Chown, 1)]),
        (Race::Lock, false) => (&[(Kind::Fstat, 1)], &[(Kind::Truncate, 8)]),
        (Race::Tail, true) => (&[(Kind::Store, 6)], &[(Kind::Flush, 4), (Kind::Fstat, 1)]),
        (Race::Tail, false) => (&[(Kind::Fstat, 1)], &[(Kind::Write, 4), (Kind::Read, 2), (Kind::Truncate, 2)]),
        (Race::Resize, true) => (&[(Kind::Store, 3)], &[(Kind::Flush, 3), (Kind::Truncate, 1)]),
        (Race::Resize, false) => (&[(Kind::Read, 1)], &[]),
    }
}

/// Runs a program until the unmount. After an error it keeps trying for a while, and is then restarted.
pub(super) async fn run(cluster: Arc<Cluster>, kernel: Arc<Kernel>) {
    while !kernel.is_stopping.load(Ordering::Relaxed) {
        kernel.start_program();
        tracing::info!("program {} starts", kernel.program());
        let (ends_at, (running, mut all_ended)) = (Arc::new(AtomicU64::new(Micros::MAX)), mpsc::channel::<()>(1));
        for index in 0..=THREADS {
            let thread = kernel.new_thread(Caller::default());
            let (mut program, running) =
                (Program::new(Arc::clone(&cluster), thread, Arc::clone(&ends_at)), running.clone());
            kernel.process.clock.spawn(async move {
                while program.should_continue() {
                    if index < THREADS { program.play_round().await } else { program.read_on_request().await }
                }
                program.close_all().await;
                drop((program, running));
            });
        }
        drop(running);
        all_ended.recv().await;
    }
    kernel.unmount().await;
}

impl Program {
    fn should_continue(&self) -> bool {
        !self.thread.kernel.is_stopping.load(Ordering::Relaxed)
            && self.sim().now() < self.ends_at.load(Ordering::Relaxed)
    }

    fn fail(&self, call: impl std::fmt::Debug, errno: Errno) {
        check_errno(&self.thread.kernel.process, call, errno);
        let (sim, retry_max) = (self.sim(), self.pick(&[ROUND, 4 * ROUND, 12 * ROUND]));
        self.ends_at
            .compare_exchange(Micros::MAX, sim.now() + sim.between(0, retry_max), Ordering::Relaxed, Ordering::Relaxed)
            .ok();
    }

    /// After the last fault, a program must be able to read everything, and the node must accept changes.
    async fn read_on_request(&mut self) {
        let (kernel, daemon) = (Arc::clone(&self.thread.kernel), self.thread.kernel.daemon());
        if kernel.process.clock.timeout(Duration::from_millis(100), daemon.read_all.notified()).await.is_none() {
            return;
        }
        if !daemon.has_read_all.load(Ordering::Relaxed) {
            let result = async {
                self.read_all().await?;
                self.call(Kind::Chown).await
            }
            .await;
            daemon
                .has_read_all
                .store(result.map_err(|errno| self.fail("reading all", errno)).is_ok(), Ordering::Relaxed);
            self.close_all().await;
        }
        let sees_all = kernel
            .host()
            .and_then(|host| host.membership())
            .is_some_and(|(_, epoch)| epoch.members.len() == daemon.sim.plan.machines && epoch.victims.is_empty());
        daemon.sees_all.store(sees_all && kernel.has_lease() && self.should_continue(), Ordering::Relaxed);
    }

    async fn play_round(&mut self) {
        let process = Arc::clone(&self.thread.kernel.process);
        let sim = &process.sim;
        let round = sim.now() / ROUND + 1;
        let until = |at: Micros| sim.sleep((round * ROUND + at).saturating_sub(sim.now()));
        // Each is the same for all threads of the round.
        let choice = |question: u64, count: u64| test_kit::mix(sim.plan.bias ^ (round << 16 | question)) % count;
        let mixes = [NAMES, ATTRIBUTES, DATA, SIZE];
        let (reads, changes) = match self.cluster.setup.focus {
            Focus::Names => NAMES,
            Focus::Attributes => ATTRIBUTES,
            Focus::Data => DATA,
            Focus::Size => SIZE,
            Focus::Space => SPACE,
            Focus::Locks => LOCKS,
            Focus::Churn => CHURN,
            Focus::Race(race) => mix_of(race, process.machine == 0),
            Focus::Mixed => mixes[(choice(0, 4) + sim.between(0, 1)) as usize % 4],
        };
        let is_race = matches!(self.cluster.setup.focus, Focus::Race(_) | Focus::Churn);
        // A node that only reads keeps more in its caches.
        let is_reader = !is_race && choice(8 + process.machine as u64, 4) == 0;
        let mut all = [reads, if is_reader { &[] } else { changes }].concat();
        // A race between a few kinds of call is rare in a mix of all.
        all.retain(|(kind, _)| is_race || choice(5, 3) == 0 || choice(32 + *kind as u64, 5) < 2);
        until(0).await;
        if round as usize % SITES != self.site {
            self.close_all().await;
        }
        self.site = round as usize % SITES;
        self.focus = match self.cluster.setup.focus {
            Focus::Race(Race::Tail) => Some(FIXED_CELLS),
            _ => (is_race || choice(1, 2) == 0).then(|| choice(2, 1 << 16) as usize),
        };
        self.perform(reads, sim.between(0, 6), 300).await;
        // This node returns to the site with the caches that it has now.
        if all.is_empty() || choice(16 + process.machine as u64, 8) == 0 {
            return;
        }
        // A fault often follows a burst.
        tokio::select! {
            biased;
            () = until(ROUND / 4) => {}
            () = sim.burst.notified() => {}
        }
        let pause_max = [30, 300, 3 * MS, 40 * MS][choice(3, 4) as usize];
        self.perform(&all, sim.between(2, [4, 12, 24][choice(4, 3) as usize]), pause_max).await;
        self.perform(reads, sim.between(1, 4), 20 * MS).await;
    }

    async fn perform(&mut self, kinds: &[(Kind, u64)], count: u64, pause_max: Micros) {
        let process = Arc::clone(&self.thread.kernel.process);
        for _ in 0..count {
            let kind = process.sim.choose(kinds);
            if self.cluster.omitted.split(',').any(|name| name == format!("{kind:?}")) {
                continue;
            }
            tracing::debug!(thread = self.thread.id, "{kind:?} begins");
            if let Err(errno) = self.call(kind).await {
                self.fail(kind, errno);
            }
            process.sim.sleep_between(0, pause_max).await;
        }
    }
}
