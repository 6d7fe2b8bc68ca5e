//! Starts the units that need a mount, after its disk was late or its daemon has failed. All functions block.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::{File, remove_file};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use super::state::{DEPENDENTS, State};
use super::{STATE_POLL, Unit, drop_in, sleep};
use crate::clock::monotonic_micros;

/// A program can take a while to die of an error, and systemd may be reloading, so each search is repeated for a minute.
const ROUNDS: u32 = 12;
const ROUND_PAUSE: Duration = Duration::from_secs(5);
/// A daemon fails requests for a moment before its guardian notices the failure.
const NOTICE_DELAY_MAX: Duration = Duration::from_secs(10);

/// Starts the unit `mount` and its enabled dependents, as far as the boot has never started them.
///
/// # Errors
/// systemctl keeps failing, or a unit does not start.
pub fn start_late_units(mount: &str) -> Result<(), String> {
    let unit = Unit::find(mount, Path::new("/dev")).ok_or("cannot find systemctl")?;
    let round = || {
        let mut units = unit.dependents(vec![mount.to_owned()])?;
        // A dependent would start the mount that the operator has stopped.
        if units.first().is_some_and(|mount| mount.is_stopped() && mount.number("ActiveExitTimestampMonotonic") != 0) {
            return Ok(());
        }
        units.retain(|it| it.number("InactiveExitTimestampMonotonic") == 0 && !it.was_skipped());
        unit.run_job("start", &unit.enabled(units)?)
    };
    (1..ROUNDS).fold(round(), |result, _| {
        result.or_else(|_| {
            std::thread::sleep(ROUND_PAUSE);
            round()
        })
    })
}

/// Restarts each service that needs one of the mount `points` and has a `refused` process, or is enabled and has failed
/// during the `outage` that has just ended. The file `list` names the services that remain stopped, also for the next
/// daemon. Returns when they all run, or the file has been removed.
pub fn restart_harmed_units(points: &[String], outage: Option<Duration>, list: &Path, refused: impl Fn() -> Vec<u32>) {
    let Some(unit) = Unit::find("", Path::new("/dev")) else { return };
    let ago = |time: Duration| monotonic_micros().saturating_sub(time.as_micros().try_into().unwrap_or(0));
    let began = outage.map_or(u64::MAX, |outage| ago(outage + NOTICE_DELAY_MAX));
    let has_stopped = |it: &State| it.is_stopped() && it.number("InactiveEnterTimestampMonotonic") >= began;
    // With KillMode=process, a refused process outlives each restart.
    let mut restarted = BTreeSet::new();
    // Only a search that systemd has answered counts, or a busy systemd would leave the units down.
    let mut rounds = 0;
    while let Ok(listed) = std::fs::read_to_string(list) {
        let listed = BTreeSet::from_iter(listed.lines().map(str::to_owned));
        // systemctl takes a path for the name of its mount unit.
        let result = unit.dependents(points.iter().chain(&listed).cloned().collect()).and_then(|mut units| {
            // A job must not run a second time, and a service of lunfs has a supervisor.
            units.retain(|it| it.is_service() && it.get("Type") != "oneshot" && !drop_in::is_confined(it));
            let is_listed = |it: &&State| has_stopped(it) || it.is_stopped() && listed.contains(it.id());
            let text: String = units.iter().filter(is_listed).map(|it| format!("{}\n", it.id())).collect();
            if rounds >= ROUNDS {
                let written = if text.is_empty() { remove_file(list) } else { overwrite(list, &text) };
                return written.map_err(|error| error.to_string());
            }
            let written = overwrite(list, &text);
            let refused = BTreeSet::from_iter(refused());
            let (mut failed, mut harmed): (Vec<State>, Vec<State>) = units.into_iter().partition(State::is_stopped);
            harmed.retain(|it| {
                let is_refused = it.processes().iter().any(|pid| refused.contains(&pid.as_raw_pid().cast_unsigned()));
                is_refused && !it.has_job() && !restarted.contains(it.id())
            });
            // An operator's stop of a blocked service ends in a timeout.
            failed.retain(|it| it.has_failed() && has_stopped(it) && it.get("Result") != "timeout");
            harmed.extend(unit.enabled(failed)?);
            rounds += 1;
            unit.run_job("restart", &harmed)?;
            restarted.extend(harmed.iter().map(|it| it.id().to_owned()));
            written.map_err(|error| error.to_string())
        });
        if let Err(error) = result {
            tracing::warn!(error, "cannot restart or list the systemd units that need the volume");
        }
        std::thread::sleep(ROUND_PAUSE);
    }
}

/// Creates no file, because `lunfs clear` may just have removed it, and never leaves it empty for a reader.
fn overwrite(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

/// Whether the unit `mount` is tied to a disk that is missing, other than during a shutdown.
#[must_use]
pub fn is_stopping_with_disk(mount: &str) -> bool {
    let Some(unit) = Unit::find(mount, Path::new("/dev")) else { return false };
    let Ok(Ok(states)) = unit.systemctl.show(&unit.members, &mut sleep) else { return false };
    let mut disks = states.iter().map(|state| Path::new(state.get("What")));
    disks.any(|disk| disk.starts_with("/dev") && !disk.exists()) && unit.is_host_stopping(&mut sleep) == Ok(false)
}

impl Unit {
    /// The `mounts`, and the units that need them. A mount without an fstab line is only ordered before its services.
    fn dependents(&self, mounts: Vec<String>) -> Result<Vec<State>, String> {
        let related = |unit: &State| {
            let mut later = unit.units(&["Before"]);
            later.retain(|name| unit.id().ends_with(".mount") && name.ends_with(".service"));
            [unit.units(DEPENDENTS), later].concat()
        };
        let Ok(units) = self.search(mounts, related, &mut sleep);
        units
    }

    /// Those of `units` that a running unit wants. Any other may belong to a cluster manager that has started it
    /// elsewhere.
    fn enabled(&self, mut units: Vec<State>) -> Result<Vec<State>, String> {
        let parents_of = |unit: &State| unit.units(&["WantedBy", "RequiredBy"]);
        let parents = BTreeSet::from_iter(units.iter().flat_map(parents_of));
        let Ok(parents) = self.systemctl.show(&Vec::from_iter(parents), &mut sleep);
        let running = parents?.into_iter().filter(|it| !it.is_stopped() && !it.id().ends_with(".device"));
        let running = BTreeSet::from_iter(running.map(|it| it.id().to_owned()));
        units.retain(|unit| parents_of(unit).iter().any(|parent| running.contains(parent)));
        Ok(units)
    }

    fn run_job(&self, job: &str, units: &[State]) -> Result<(), String> {
        let names = Vec::from_iter(units.iter().map(|unit| unit.id().to_owned()));
        if names.is_empty() {
            return Ok(());
        }
        tracing::warn!(job, units = names.join(" "), "starting the systemd units that need the volume");
        // A start can take minutes, during which the host has other work.
        let Ok(result) = self.systemctl.run_job::<Infallible>(job, &names, &mut |_| sleep(STATE_POLL));
        result.map(drop)
    }
}
