//! Drives a run: it injects faults under load, waits for their end, has each node read everything, and unmounts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use test_kit::disk::ForkDisk;

use super::daemon;
use super::executor::{MS, Micros, SECOND};
use super::world::{Fencing, Scenario, World};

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

pub(super) async fn direct(world: Arc<World>, daemon: daemon::Daemon) {
    tracing::info!(plan = ?world.plan);
    for machine in 0..world.plan.machines {
        world.spawn(daemon::supervise(Arc::clone(&world), machine, Arc::clone(&daemon)));
    }
    world.sleep_between(SECOND, 3 * SECOND).await;
    let (end, mut repaired_at, mut machine) = (world.now() + FAULTS_FOR, 0, 0);
    let mut snapshot = None;
    while world.now() < end {
        if world.plan.rolls_back() && (snapshot.is_none() || world.chance(30)) {
            snapshot = Some(world.disk.durable_content());
        }
        world.burst.notify_waiters();
        world.sleep_between(0, 60 * world.plan.disk_latency_max).await;
        // Successive faults often strike one machine.
        if world.chance(60) {
            machine = world.rng().index(world.plan.machines);
        }
        let (fault, duration) = next_fault(&world);
        repaired_at = repaired_at.max(inject(&world, fault, machine, duration));
        if matches!(fault, Fault::Pause | Fault::Isolate | Fault::Blackout) && world.plan.scenario != Scenario::Mixed {
            world.sleep(duration).await;
        }
        let strikes_recovery = world.chance(30);
        tokio::select! {
            biased;
            () = world.recovery.notified(), if strikes_recovery => {}
            () = world.sleep_between(50 * MS, 3 * SECOND) => {}
        }
    }
    world.sleep(repaired_at.saturating_sub(world.now())).await;
    tracing::info!("the faults have ended");
    settle(&world, "mount and read everything", || {
        let processes = world.processes();
        processes.iter().for_each(|process| process.read_all.notify_one());
        let done = processes.iter().filter(|process| {
            process.is_running()
                && process.has_read_all.load(Ordering::Relaxed)
                && process.sees_all.load(Ordering::Relaxed)
        });
        done.count() == world.plan.machines
    })
    .await;
    world.is_ending.store(true, Ordering::Relaxed);
    if let Some(snapshot) = snapshot {
        return roll_back(&world, &snapshot).await;
    }
    for process in world.processes() {
        process.unmount.notify_one();
        world.sleep_between(0, 100 * MS).await;
    }
    settle(&world, "unmount", || world.processes().is_empty()).await;
    world.finish();
}

/// Ends a run with a rollback of the disk during another fault. No daemon and no successor may continue to write to it.
async fn roll_back(world: &Arc<World>, snapshot: &ForkDisk) {
    world.sleep(SNAPSHOT_AGE_MIN).await;
    world.history.check().unwrap_or_else(|violation| world.fail(violation));
    world.burst.notify_waiters();
    world.sleep_between(0, 60 * world.plan.disk_latency_max).await;
    let ((fault, duration), machine) = (next_fault(world), world.rng().index(world.plan.machines));
    let noticed_at = inject(world, fault, machine, duration) + NOTICE_MAX;
    tracing::info!("FAULT Rollback");
    world.count("rollbacks");
    world.is_rolled_back.store(true, Ordering::Relaxed);
    world.disk.roll_back(snapshot);
    world.sleep(noticed_at + 20 * SECOND - world.now()).await;
    let has_stopped = world.disk.written_at.load(Ordering::Relaxed) <= noticed_at;
    world.end(if has_stopped { Ok(()) } else { Err("a node has gone on writing to the rolled-back disk".to_owned()) });
}

async fn settle(world: &World, step: &str, is_done: impl Fn() -> bool) {
    let limit = world.now() + SETTLE_MAX;
    world.until(100 * MS, || is_done() || world.now() > limit).await;
    if !is_done() {
        let states: Vec<String> = world
            .processes()
            .iter()
            .map(|process| format!("process {} is {}", process.pid, process.doing.lock()))
            .collect();
        world.fail(format!("hang: the nodes did not {step} after the faults had ended; {}", states.join(", ")));
    }
}

/// A fault and its duration.
fn next_fault(world: &World) -> (Fault, Micros) {
    let (fault, most) = match world.plan.scenario {
        // Shorter than a lease, about one, or long enough for an eviction.
        Scenario::Mixed => {
            let fault = world.choose(&FAULTS);
            (fault, *world.rng().pick(&[500 * MS, 2 * SECOND, 7 * SECOND]))
        }
        Scenario::Calm => (Fault::Unmount, 0),
        Scenario::Blackouts => (Fault::Blackout, 6 * SECOND),
        Scenario::Steady => (Fault::None, 0),
        Scenario::Kills => (*world.rng().pick(&[Fault::Kill, Fault::None]), 0),
        Scenario::Pauses => (*world.rng().pick(&[Fault::Pause, Fault::Pause, Fault::Kill]), 4 * SECOND),
        Scenario::Partitions => (Fault::Isolate, 8 * SECOND),
        Scenario::DiskErrors => (Fault::FailDisk, 10 * world.plan.disk_latency_max),
    };
    (fault, world.between(most / 3, most))
}

/// Returns the time at which the fault is over.
pub(super) fn inject(world: &Arc<World>, fault: Fault, machine: usize, duration: Micros) -> Micros {
    let count = world.plan.machines;
    let other = world.rng().index(count);
    let (until, process) = (world.now() + duration, world.process(machine));
    let cut = |from: usize, to: usize| world.machines.lock()[from].cut_until[to] = if from == to { 0 } else { until };
    tracing::info!(machine, other, duration_ms = duration / MS, "FAULT {fault:?}");
    match (fault, process) {
        (Fault::Unmount, Some(process)) => process.unmount.notify_one(),
        (Fault::Kill, Some(process)) => {
            world.count("crashes");
            process.kill();
        }
        (Fault::Reboot, _) => {
            world.count("crashes");
            reboot(world, machine);
        }
        (Fault::Pause, Some(process)) if world.executor.pause(process.pid) => {
            world.count("pauses");
            world.spawn(async move {
                process.world.sleep(duration).await;
                process.world.executor.resume(process.pid);
            });
            return until;
        }
        (Fault::Isolate, _) => {
            world.count("partitions");
            for peer in 0..count {
                cut(machine, peer);
                cut(peer, machine);
            }
            return until;
        }
        (Fault::Blackout, _) => {
            inject(world, Fault::Isolate, machine, duration);
            return inject(world, Fault::StallDisk, machine, duration);
        }
        (Fault::CutLink, _) => {
            world.count("partitions");
            cut(machine, other);
            if world.chance(50) {
                cut(other, machine);
            }
            return until;
        }
        (Fault::ResetConnections, Some(process)) => {
            let streams = process.port.listener.lock().upgrade();
            streams.inspect(|streams| streams.reset());
        }
        (Fault::StallDisk, _) => {
            world.count("disk stalls");
            world.machines.lock()[machine].disk_stalls_until = until;
            return until;
        }
        (Fault::FailDisk, _) => {
            world.count("disk failures");
            world.machines.lock()[machine].disk_fails_until = until;
            return until;
        }
        (Fault::PowerCut, _) => {
            world.count("power cuts");
            (0..count).for_each(|machine| reboot(world, machine));
            world.disk.cut_power(&mut world.rng());
        }
        _ => {}
    }
    world.now()
}

/// Cuts the power of a machine, which boots again a moment later.
pub(super) fn reboot(world: &World, machine: usize) {
    let machines = if world.plan.fencing == Fencing::SameHost { 0..world.plan.machines } else { machine..machine + 1 };
    let booted_at = world.now() + world.between(200 * MS, 3 * SECOND);
    for machine in machines {
        world.power_off(machine);
        let machine = &mut world.machines.lock()[machine];
        (machine.boot, machine.booted_at) = (machine.boot + 1, booted_at);
    }
}
