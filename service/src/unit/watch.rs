//! Decides from the states of its members whether a unit has started, and whether it still runs.
//!
//! Only the members that start with the named unit count. The others, such as a backup job or a second database that an
//! operator starts, may come and go.

use std::collections::{BTreeMap, BTreeSet};

use super::state::{DEPENDENCIES, State};

/// The members that start with the first one, including itself.
pub(super) fn wanted(members: &[State]) -> Vec<&State> {
    let mut found = Vec::from_iter(members.first());
    let mut next = 0;
    let mut seen: BTreeSet<&str> = found.iter().map(|state| state.id()).collect();
    while let Some(names) = found.get(next).map(|state| state.units(DEPENDENCIES)) {
        found.extend(
            members.iter().filter(|state| names.iter().any(|name| name == state.id()) && seen.insert(state.id())),
        );
        next += 1;
    }
    found
}

/// Why a start did not succeed.
pub(super) enum StartFailure {
    Failed(String),
    NoProcess,
}

/// A member that was active after the start.
struct Watched {
    /// It had a process, and is not a one-shot job whose leftovers may exit.
    needs_process: bool,
    restarts: u64,
}

pub(crate) struct Watch(BTreeMap<String, Watched>);

impl Watch {
    /// `None`: a member is still starting.
    pub(super) fn begin(members: &[State]) -> Option<Result<Self, StartFailure>> {
        let wanted = wanted(members);
        if let Some(failed) =
            wanted.iter().find(|state| state.is_down() && !matches!(state.get("Result"), "" | "success"))
        {
            return Some(Err(StartFailure::Failed(failed.describe())));
        }
        if wanted.iter().any(|state| state.has_job()) {
            return None;
        }
        if !wanted.iter().any(|state| state.has_process()) {
            // A job that has done its work is not a failure, but a unit that was skipped or a server that has exited
            // is.
            let has_ended =
                |state: &&&State| state.is_down() && (state.was_skipped() || state.get("Type") != "oneshot");
            let ended = wanted.iter().find(has_ended);
            return Some(Err(ended.map_or(StartFailure::NoProcess, |state| StartFailure::Failed(state.describe()))));
        }
        let watch = |state: &State| {
            let needs_process = state.has_process() && state.get("Type") != "oneshot";
            (state.id().to_owned(), Watched { needs_process, restarts: state.number("NRestarts") })
        };
        Some(Ok(Self(wanted.into_iter().filter(|state| !state.is_down()).map(watch).collect())))
    }

    /// Describes the failure of the unit, if it has failed.
    pub(super) fn failure(&mut self, members: &[State]) -> Option<String> {
        let mut is_running = false;
        for (id, watched) in &mut self.0 {
            let Some(state) = members.iter().find(|state| state.id() == id) else {
                return Some(format!("unit {id} is inactive"));
            };
            let restarts = state.number("NRestarts");
            let has_process = state.has_job() || state.has_process();
            if state.is_down() {
                return Some(state.describe());
            } else if std::mem::replace(&mut watched.restarts, restarts) < restarts {
                return Some(format!("unit {id} exited and was restarted by systemd"));
            } else if watched.needs_process && !has_process {
                return Some(format!("unit {id} has no process left"));
            }
            is_running |= has_process;
        }
        members.first().filter(|_| !is_running).map(|state| format!("unit {} has no process left", state.id()))
    }
}
