//! Drives a run: it injects faults under load, waits for their end, has each node read everything, and unmounts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use test_kit::disk::ForkDisk;

use super::daemon;
use super::executor::{MS, Micros, SECOND};
use super::simulation::{Fencing, Scenario, Simulation};

const FAULTS_FOR: Micros = 16 * SECOND;
/// How long each step after the last fault may take.
const SETTLE_MAX: Micros = 150 * SECOND;
/// A heartbeat that has failed or stalled proves nothing for four leases.
const SNAPSHOT_AGE_MIN: Micros = 5 * SECOND;
const NOTICE_MAX: Micros = 2 * SECOND;

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    None,
    Unmount,
    Kill,
    Reboot,
    Pause,
    Isolate,
    CutLink,
    ResetConnections,
    StallDisk,
    FailDisk,
    PowerCut,
    Blackout,
}

const FAULTS: [(Fault, u64); 11] = [
    (Fault::None, 6),
    (Fault::Unmount, 3),
    (Fault::Kill, 4),
    (Fault::Reboot, 2),
    (Fault::Pause, 4),
    (Fault::Isolate, 2),
    (Fault::CutLink, 1),
    (Fault::ResetConnections, 1),
    (Fault::StallDisk, 2),
    (Fault::FailDisk, 1),
    (Fault::PowerCut, 2),
];

pub(super) async fn drive_run(sim: Arc<Simulation>, daemon: daemon::Daemon) {
    tracing::info!(plan = ?sim.plan);
    for machine in 0..sim.plan.machines {
        sim.spawn(daemon::supervise(Arc::clone(&sim), machine, Arc::clone(&daemon)));
    }
    sim.sleep_between(SECOND, 3 * SECOND).await;
    let (end, mut repaired_at, mut machine) = (sim.now() + FAULTS_FOR, 0, 0);
    let mut snapshot = None;
    while sim.now() < end {
        if sim.plan.rolls_back() && (snapshot.is_none() || sim.chance(30)) {
            snapshot = Some(sim.disk.durable_content());
        }
        sim.burst.notify_waiters();
        sim.sleep_between(0, 60 * sim.plan.disk_latency_max).await;
        // Successive faults often strike one machine.
        if sim.chance(60) {
            machine = sim.rng().index(sim.plan.machines);
        }
        let (fault, duration) = next_fault(&sim);
        repaired_at = repaired_at.max(inject(&sim, fault, machine, duration));
        if matches!(fault, Fault::Pause | Fault::Isolate | Fault::Blackout) && sim.plan.scenario != Scenario::Mixed {
            sim.sleep(duration).await;
        }
        let strikes_recovery = sim.chance(30);
        tokio::select! {
            biased;
            () = sim.recovery.notified(), if strikes_recovery => {}
            () = sim.sleep_between(50 * MS, 3 * SECOND) => {}
        }
    }
    sim.sleep(repaired_at.saturating_sub(sim.now())).await;
    tracing::info!("the faults have ended");
    settle(&sim, "mount and read everything", || {
        let processes = sim.processes();
        processes.iter().for_each(|process| process.read_all.notify_one());
        let done = processes.iter().filter(|process| {
            process.is_running()
                && process.has_read_all.load(Ordering::Relaxed)
                && process.sees_all.load(Ordering::Relaxed)
        });
        done.count() == sim.plan.machines
    })
    .await;
    sim.is_ending.store(true, Ordering::Relaxed);
    if let Some(snapshot) = snapshot {
        return roll_back(&sim, &snapshot).await;
    }
    let asked = sim.processes();
    for process in &asked {
        process.unmount.notify_one();
        sim.sleep_between(0, 100 * MS).await;
    }
    let last = asked.iter().map(|process| process.pid).max();
    drop(asked);
    settle(&sim, "unmount", || {
        // A daemon can learn only now that the last fault has evicted it. Its successor has not been asked.
        let processes = sim.processes();
        processes.iter().filter(|process| Some(process.pid) > last).for_each(|process| process.unmount.notify_one());
        processes.is_empty()
    })
    .await;
    sim.finish();
}

/// Ends a run with a rollback of the disk during another fault. No daemon and no successor may continue to write to it.
async fn roll_back(sim: &Arc<Simulation>, snapshot: &ForkDisk) {
    sim.sleep(SNAPSHOT_AGE_MIN).await;
    sim.history.check().unwrap_or_else(|violation| sim.fail(violation));
    sim.burst.notify_waiters();
    sim.sleep_between(0, 60 * sim.plan.disk_latency_max).await;
    let ((fault, duration), machine) = (next_fault(sim), sim.rng().index(sim.plan.machines));
    let noticed_at = inject(sim, fault, machine, duration) + NOTICE_MAX;
    tracing::info!("FAULT Rollback");
    sim.count("rollbacks");
    sim.is_rolled_back.store(true, Ordering::Relaxed);
    sim.disk.roll_back(snapshot);
    sim.sleep(noticed_at + 20 * SECOND - sim.now()).await;
    let has_stopped = sim.disk.written_at.load(Ordering::Relaxed) <= noticed_at;
    sim.end(if has_stopped { Ok(()) } else { Err("a node has gone on writing to the rolled-back disk".to_owned()) });
}

async fn settle(sim: &Simulation, step: &str, is_done: impl Fn() -> bool) {
    let limit = sim.now() + SETTLE_MAX;
    sim.until(100 * MS, || is_done() || sim.now() > limit).await;
    if !is_done() {
        let states: Vec<String> = sim
            .processes()
            .iter()
            .map(|process| format!("process {} is {}", process.pid, process.phase.lock()))
            .collect();
        sim.fail(format!("hang: the nodes did not {step} after the faults had ended; {}", states.join(", ")));
    }
}

/// A fault and its duration.
fn next_fault(sim: &Simulation) -> (Fault, Micros) {
    let (fault, most) = match sim.plan.scenario {
        // Shorter than a lease, about one, or long enough for an eviction.
        Scenario::Mixed => {
            let fault = sim.choose(&FAULTS);
            (fault, *sim.rng().pick(&[500 * MS, 2 * SECOND, 7 * SECOND]))
        }
        Scenario::Calm => (Fault::Unmount, 0),
        Scenario::Blackouts => (Fault::Blackout, 6 * SECOND),
        Scenario::Steady => (Fault::None, 0),
        Scenario::Kills => (*sim.rng().pick(&[Fault::Kill, Fault::None]), 0),
        Scenario::Pauses => (*sim.rng().pick(&[Fault::Pause, Fault::Pause, Fault::Kill]), 4 * SECOND),
        Scenario::Partitions => (Fault::Isolate, 8 * SECOND),
        Scenario::DiskErrors => (Fault::FailDisk, 10 * sim.plan.disk_latency_max),
    };
    (fault, sim.between(most / 3, most))
}

/// Returns the time at which the fault is over.
pub(super) fn inject(sim: &Arc<Simulation>, fault: Fault, machine: usize, duration: Micros) -> Micros {
    let count = sim.plan.machines;
    let other = sim.rng().index(count);
    let (until, process) = (sim.now() + duration, sim.process(machine));
    let cut = |from: usize, to: usize| sim.machines.lock()[from].cut_until[to] = if from == to { 0 } else { until };
    tracing::info!(machine, other, duration_ms = duration / MS, "FAULT {fault:?}");
    match (fault, process) {
        (Fault::Unmount, Some(process)) => process.unmount.notify_one(),
        (Fault::Kill, Some(process)) => {
            sim.count("crashes");
            process.kill();
        }
        (Fault::Reboot, _) => {
            sim.count("crashes");
            reboot(sim, machine);
        }
        (Fault::Pause, Some(process)) if sim.executor.pause(process.pid) => {
            sim.count("pauses");
            sim.spawn(async move {
                process.sim.sleep(duration).await;
                process.sim.executor.resume(process.pid);
            });
            return until;
        }
        (Fault::Isolate, _) => {
            sim.count("partitions");
            for peer in 0..count {
                cut(machine, peer);
                cut(peer, machine);
            }
            return until;
        }
        (Fault::Blackout, _) => {
            inject(sim, Fault::Isolate, machine, duration);
            return inject(sim, Fault::StallDisk, machine, duration);
        }
        (Fault::CutLink, _) => {
            sim.count("partitions");
            cut(machine, other);
            if sim.chance(50) {
                cut(other, machine);
            }
            return until;
        }
        (Fault::ResetConnections, Some(process)) => {
            let streams = process.port.listener.lock().upgrade();
            streams.inspect(|streams| streams.reset());
        }
        (Fault::StallDisk, _) => {
            sim.count("disk stalls");
            sim.machines.lock()[machine].disk_stalls_until = until;
            return until;
        }
        (Fault::FailDisk, _) => {
            sim.count("disk failures");
            sim.machines.lock()[machine].disk_fails_until = until;
            return until;
        }
        (Fault::PowerCut, _) => {
            sim.count("power cuts");
            (0..count).for_each(|machine| reboot(sim, machine));
            sim.disk.cut_power(&mut sim.rng());
        }
        _ => {}
    }
    sim.now()
}

/// Cuts the power of a machine, which boots again a moment later.
pub(super) fn reboot(sim: &Simulation, machine: usize) {
    let machines = if sim.plan.fencing == Fencing::SameHost { 0..sim.plan.machines } else { machine..machine + 1 };
    let booted_at = sim.now() + sim.between(200 * MS, 3 * SECOND);
    for machine in machines {
        sim.power_off(machine);
        let machine = &mut sim.machines.lock()[machine];
        (machine.boot, machine.booted_at) = (machine.boot + 1, booted_at);
    }
}
