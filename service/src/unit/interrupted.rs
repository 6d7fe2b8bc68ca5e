//! Starts the units that systemd has stopped, or never started, because the disk of their mount was missing.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use super::state::{DEPENDENTS, State};
use super::systemctl::SystemctlResult;
use super::{STATE_POLL, Unit, sleep};

/// A unit that stops later than this after the disk's return was stopped for another reason. In microseconds.
const STOP_DELAY_MAX: u64 = 60_000_000;
/// The most times that the disk may disappear again while the units start.
const ROUNDS_MAX: u32 = 100;
const DISK_POLL: Duration = Duration::from_secs(2);
/// How often a query of systemd is tried: for two minutes if it fails at once, and for twelve if it times out.
const ATTEMPTS_MAX: u32 = 60;

/// Starts the unit `mount` and its dependents, as far as they are enabled and the absence of `device` has interrupted
/// them. Blocks until the device is present and they have started.
///
/// # Errors
/// systemctl fails, or a unit does not start.
pub fn start_interrupted_units(device: &str, mount: &str, mount_point: &Path) -> Result<(), String> {
    let unit = Unit::find(mount, mount_point).ok_or("cannot find systemctl")?;
    let show = |name: &str| {
        let mut states = retry(|| unit.systemctl.show(&[name.to_owned()], &mut wait))?;
        states.pop().ok_or_else(|| format!("systemd does not know {name}"))
    };
    let mut wanted = BTreeSet::new();
    let mut disk = show(device)?;
    while disk.get("ActiveState") != "active" {
        std::thread::sleep(DISK_POLL);
        disk = show(device).unwrap_or(disk);
    }
    if !show(mount)?.is_stopped() {
        // Otherwise the refused unmount would make the next one count as failed.
        let Ok(_) = unit.systemctl.call(&["reset-failed"], &[mount.to_owned()], &mut wait);
    }
    for _ in 0..ROUNDS_MAX {
        let dependents = retry(|| unit.search(vec![mount.to_owned()], |unit| unit.units(DEPENDENTS), &mut wait))?;
        // systemd's own stop is refused while the disk is missing, so this was the operator.
        let is_given_up =
            |mount: &State| mount.is_stopped() && (left_at(&disk)..returned_at(&disk)).contains(&left_at(mount));
        if left_at(&disk) != 0 && dependents.first().is_some_and(is_given_up) {
            break;
        }
        for (index, dependent) in dependents.iter().enumerate() {
            let has_not_begun = dependent.number("InactiveExitTimestampMonotonic") == 0 && !dependent.has_job();
            // Another unit may belong to a cluster manager, which has meanwhile started it on another machine.
            let is_enabled = || {
                let mut parents = dependent.units(&["WantedBy", "RequiredBy"]).into_iter();
                parents.any(|parent| parent.ends_with(".target") && show(&parent).is_ok_and(|it| !it.is_stopped()))
            };
            // A restart of that target would also start the mounts that the operator has stopped.
            let has_stopped = has_stopped_with(dependent, &disk) && dependent.id() != "remote-fs.target";
            // The first is the mount, whose stop succeeds if the disk has returned by then.
            if has_stopped && index == 0 || (has_not_begun || has_stopped) && is_enabled() {
                wanted.insert(dependent.id().to_owned());
            }
        }
        if wanted.is_empty() {
            break;
        }
        let Ok(started) = unit.systemctl.start(&Vec::from_iter(wanted.iter().cloned()), &mut wait);
        // The disk's next return does not start this process again while it runs.
        let before = std::mem::replace(&mut disk, show(device)?);
        if returned_at(&before) == returned_at(&disk) && disk.get("ActiveState") == "active" {
            return started.map(drop);
        }
    }
    Ok(())
}

/// Repeats a failed query. Nothing starts this process again, so it must outlast a reload or an overload of systemd.
fn retry<T>(query: impl Fn() -> SystemctlResult<T, Infallible>) -> Result<T, String> {
    for _ in 1..ATTEMPTS_MAX {
        match query() {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(_)) => std::thread::sleep(DISK_POLL),
        }
    }
    let Ok(last) = query();
    last
}

/// A start can take minutes, during which the host has other work.
fn wait(_: Duration) -> Result<(), Infallible> {
    sleep(STATE_POLL)
}

/// When a unit last ceased to be active; zero if it never has.
fn left_at(unit: &State) -> u64 {
    unit.number("ActiveExitTimestampMonotonic")
}

fn returned_at(unit: &State) -> u64 {
    unit.number("ActiveEnterTimestampMonotonic")
}

/// Whether `unit` has stopped during the last absence of `disk`, or still waits for its turn to stop.
fn has_stopped_with(unit: &State, disk: &State) -> bool {
    let absence = left_at(disk)..returned_at(disk).saturating_add(STOP_DELAY_MAX);
    left_at(disk) != 0 && (absence.contains(&left_at(unit)) || unit.has_job())
}
