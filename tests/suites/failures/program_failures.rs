//! Real programs under daemon kills, evictions, `lunfs restart` and read errors. A program sees every commit and lock
//! that was acknowledged to it, or gets errors until it is restarted; no operator steps in.
//!
//! `LUNFS_SEED` selects the faults, and `LUNFS_FAULTS` sets their number.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

mod cluster;
mod records;
mod units;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lunfs_tests::need;
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::watchdog::Watchdog;

use self::cluster::{Cluster, Fault, READERS, WRITERS};
use self::records::{MISSING, Records, TWO_HOLDERS};
use self::units::Program;

const fn program(name: &'static str, workload: &'static str, role: &'static str, node: usize) -> Program {
    Program { name, workload, role, node }
}

const WORKLOADS: [&str; 5] = ["postgres", "sqlite-wal", "sqlite-delete", "qcow2", "job"];
const POSTGRES: [Program; 3] = [
    program("postgres", "postgres", "serve", WRITERS),
    program("postgres-writer", "postgres", "write", WRITERS),
    program("postgres-reader", "postgres", "read", WRITERS),
];
const JOB: Program = program("job", "job", "write", WRITERS);
const CONTENDER: Program = program("job-contender", "job", "write", READERS);
/// The readers use short-lived processes. One that held a lost lock without seeing an error would keep its node
/// refused.
const OTHERS: [Program; 7] = [
    program("sqlite-wal-writer", "sqlite-wal", "write", WRITERS),
    program("sqlite-delete-writer", "sqlite-delete", "write", WRITERS),
    program("qcow2-writer", "qcow2", "write", WRITERS),
    program("sqlite-delete-reader", "sqlite-delete", "read", READERS),
    program("sqlite-wal-reader", "sqlite-wal", "read", READERS),
    program("qcow2-reader", "qcow2", "read", READERS),
    program("job-reader", "job", "read", READERS),
];

/// Rounds of each kind of fault in random order. Each kind alternates between the nodes, and in each round one node's
/// daemon is killed and the other's is evicted.
fn schedule(mut rng: Rng) -> impl Iterator<Item = (Fault, usize)> {
    let [first, second, third] = [(); 3].map(|()| rng.index(2));
    let kinds =
        [(Fault::Kill, first), (Fault::Eviction, first + 1), (Fault::Restart, second), (Fault::ReadErrors, third)];
    (0..).flat_map(move |round| {
        let mut faults = kinds.map(|(fault, node)| (fault, (node + round) % 2));
        (1..faults.len()).for_each(|last| faults.swap(last, rng.index(last + 1)));
        faults
    })
}

fn print_counts(cluster: &Cluster, faults: &BTreeMap<Fault, (u64, u64)>) {
    for (fault, (count, noticed)) in faults {
        println!("{fault:?}: {count}, of which {noticed} caused errors");
    }
    for workload in WORKLOADS {
        println!("{workload}: {} commits", cluster.records.commits(workload));
    }
    for unit in &cluster.units {
        let (name, records) = (unit.program.name, &cluster.records);
        let (steps, errors, restarts) = (records.progress(name), records.errors(name), unit.restarts);
        println!("{name}: {steps} commits or queries, {errors} errors, {restarts} restarts");
    }
    let longest = cluster.replacements.iter().max().unwrap();
    println!("{} daemons replaced, the slowest in {longest:.1?}", cluster.replacements.len());
}

#[test]
fn programs_keep_commits_and_locks_under_random_faults() {
    let count = test_kit::seeds::setting("LUNFS_FAULTS", 4);
    let _watchdog = Watchdog::minutes("programs under random faults", 15 + count / 2);
    let seed = seed();
    println!("repeat with LUNFS_SEED={seed} LUNFS_FAULTS={count}");
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::new(&WORKLOADS, "rw", rng.next_u64());
    POSTGRES.into_iter().chain([JOB, CONTENDER]).chain(OTHERS).for_each(|program| cluster.start(program));
    let errors =
        |cluster: &Cluster| -> u64 { cluster.units.iter().map(|unit| cluster.records.errors(unit.program.name)).sum() };
    cluster.wait_for_progress();
    assert_eq!(errors(&cluster), 0, "errors before the first fault");

    let mut faults = BTreeMap::new();
    let mut losses = BTreeSet::new();
    for (fault, node) in schedule(Rng::new(rng.next_u64())).take(count as usize) {
        cluster.run_for(Duration::from_millis(rng.below(1500)));
        let before = errors(&cluster);
        cluster.inject(fault, node, Duration::from_millis(rng.between(100, 3000)));
        cluster.wait_for_progress();
        cluster.assert_no_violation();
        losses.extend(cluster.latest_losses());
        let (count, noticed) = faults.entry(fault).or_insert((0, 0));
        *count += 1;
        *noticed += u64::from(errors(&cluster) > before);
    }
    print_counts(&cluster, &faults);
    println!("{} losses of changes or locks", losses.len());
    cluster.verify(&WORKLOADS);
}

/// Kills the daemon under an idle PostgreSQL whose table has grown since the last sync. Returns when a query has
/// missed a commit, or queries keep failing.
fn lose_unsynced_changes(cluster: &mut Cluster) {
    POSTGRES.into_iter().for_each(|program| cluster.start(program));
    let idle = cluster.records.folder().join("postgres.idle");
    let commits = cluster.records.commits("postgres");
    cluster.until("rows are committed", |cluster| cluster.records.commits("postgres") >= commits + 20);
    cluster.records.set_switch("idle", true);
    cluster.until("the client is idle", |_| idle.exists());
    cluster.inject(Fault::Kill, WRITERS, Duration::ZERO);
    let (queries, errors) = (cluster.records.progress("postgres-reader"), cluster.records.errors("postgres"));
    let is_lost = |records: &Records| records.errors("postgres") > errors + 3 || !records.violations().is_empty();
    cluster.until("queries have succeeded or failed", |cluster| {
        is_lost(&cluster.records) || cluster.records.progress("postgres-reader") > queries + 2
    });
    cluster.records.set_switch("idle", false);
    assert!(is_lost(&cluster.records), "the kill has lost nothing");
}

/// Evicts the node of a job that holds the lock. Returns when the contender has written, and the job has tried again
/// several times.
fn lose_a_contended_lock(cluster: &mut Cluster) {
    let progress = |cluster: &Cluster, program: Program| cluster.records.progress(program.name);
    let attempts = |cluster: &Cluster| progress(cluster, JOB) + cluster.records.errors(JOB.name);
    cluster.records.set_switch("hold", true);
    cluster.start(JOB);
    cluster.until("the job has the lock", |cluster| progress(cluster, JOB) > 0);
    cluster.start(CONTENDER);
    // The new daemon keeps a lock that no peer has requested.
    cluster.until("the contender waits for the lock", |cluster| cluster.has_lock_waiter(READERS));
    cluster.inject(Fault::Eviction, WRITERS, Duration::ZERO);
    cluster.until("the contender has the lock", |cluster| progress(cluster, CONTENDER) > 0);
    let before = attempts(cluster);
    cluster.until("the job has tried again", |cluster| attempts(cluster) > before + 10);
    cluster.records.set_switch("hold", false);
}

/// `commit=600` keeps the changes unsynced however slow the machine is.
fn scripted(workload: &'static str, options: &str, script: fn(&mut Cluster)) -> Cluster {
    need::uncommitted_changes();
    let mut cluster = Cluster::new(&[workload], &format!("commit=600,{options}"), 0);
    cluster.supervised = false;
    script(&mut cluster);
    cluster
}

#[test]
fn the_oracles_fail_with_on_loss_continue() {
    let _watchdog = Watchdog::minutes("the oracles with on_loss=continue", 10);
    let scripts: [(_, fn(&mut Cluster), _); 2] =
        [("postgres", lose_unsynced_changes, MISSING), ("job", lose_a_contended_lock, TWO_HOLDERS)];
    for (workload, script, expected) in scripts {
        let mut cluster = scripted(workload, "on_loss=continue", script);
        let violations = cluster.records.violations();
        println!("{workload}: {violations:?}");
        assert!(violations.iter().any(|it| it.contains(expected)), "the oracles did not report: {expected}");
        cluster.stop_programs();
    }
}

#[test]
fn the_same_scripted_losses_do_no_harm_by_default() {
    let _watchdog = Watchdog::minutes("scripted losses", 10);
    let scripts: [(_, fn(&mut Cluster)); 2] = [("postgres", lose_unsynced_changes), ("job", lose_a_contended_lock)];
    for (workload, script) in scripts {
        let mut cluster = scripted(workload, "rw", script);
        cluster.assert_no_violation();
        cluster.supervised = true;
        cluster.wait_for_progress();
        assert_eq!(cluster.latest_losses().len(), 1, "status shows the loss of the failed node");
        cluster.verify(&[workload]);
    }
}
