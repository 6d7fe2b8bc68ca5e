//! Controls a systemd unit together with its *members*: itself, the units that stop with it and those that can start
//! it, transitively.

mod dependents;
mod drop_in;
mod foundation;
mod state;
mod systemctl;
mod watch;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Pid;
use serde::{Deserialize, Serialize};

pub use self::dependents::{is_stopping_with_disk, restart_harmed_units, start_late_units};
use self::drop_in::DropIn;
use self::state::{DEPENDENCIES, MEMBER_OF, MEMBERS, State};
pub use self::systemctl::search_path;
pub(crate) use self::systemctl::sleep;
use self::systemctl::{Systemctl, SystemctlResult, Wait};
use self::watch::StartFailure;
pub(crate) use self::watch::Watch;
use crate::cgroup::{self, EXIT_TIMEOUT};
use crate::clock::monotonic_micros;

/// A unit with this many members is refused, because the supervisor examines them all each second.
const MEMBERS_MAX: usize = 128;
const STATE_POLL: Duration = Duration::from_millis(50);
const KILL_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a kill waits for systemd's confirmation if it has another proof. The daemon gives a supervisor 3 s for its
/// kill, and peers power the machine off if the next daemon is late.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
const WARN_EVERY: Duration = Duration::from_secs(60);
/// Units of other types have no process of the service, and a mount unit may contain a daemon.
const KILLED_TYPES: [&str; 3] = [".service", ".socket", ".scope"];

/// The result of [`Unit::poll`].
pub(crate) struct Polled {
    /// The processes of the members, as far as they are known.
    pub(crate) processes: Vec<Pid>,
    /// Why the unit does not count as running.
    pub(crate) failure: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unit {
    systemctl: Systemctl,
    /// The caller of any method of the unit needs the lock of [`DropIn::try_lock`].
    pub(crate) drop_in: DropIn,
    pub(crate) name: String,
    /// As of the last survey. The first is the named unit.
    members: Vec<String>,
    /// As of the last survey, systemd runs no command of a member without the drop-in's commands file.
    are_commands_guarded: bool,
}

impl Unit {
    /// `None`: there is no systemctl outside `mount`.
    pub(crate) fn find(name: &str, mount: &Path) -> Option<Self> {
        let systemctl = Systemctl::find(mount)?;
        let drop_in = DropIn::new(name, mount);
        Some(Self {
            systemctl,
            drop_in,
            name: name.to_owned(),
            members: vec![name.to_owned()],
            are_commands_guarded: false,
        })
    }

    /// Returns the units of `mount` that are not among `units` to the operator's control. Blocks.
    pub(crate) fn release_others(mount: &Path, units: &[&str]) {
        if drop_in::remove_others(mount, units)
            && let Some(Ok(Err(error))) = Systemctl::find(mount).map(|systemctl| systemctl.reload(&mut sleep))
        {
            tracing::warn!(error, "cannot release the unit of a removed service; run 'systemctl daemon-reload'");
        }
    }

    /// Whether a member is active or about to be.
    pub(crate) fn is_active<E>(&mut self, wait: Wait<'_, E>) -> SystemctlResult<bool, E> {
        Ok(self.survey(wait)?.map(|members| !members.iter().all(State::is_stopped)))
    }

    /// A unit that is a member of both `self` and `other`. It needs no lock. Blocks.
    pub(crate) fn member_shared_with(&mut self, other: &mut Self) -> Option<String> {
        let (Ok(Ok(own)), Ok(Ok(theirs))) = (self.survey(&mut sleep), other.survey(&mut sleep)) else { return None };
        // A survey misses a member that systemd has unloaded, but that member's own properties name the unit that it
        // belongs to.
        let is_in = |unit: &State, whole: &Self| {
            unit.units(MEMBER_OF).into_iter().chain([unit.id().to_owned()]).any(|name| whole.members.contains(&name))
        };
        let shared =
            own.iter().find(|unit| is_in(unit, other)).or_else(|| theirs.iter().find(|unit| is_in(unit, self)));
        shared.map(|unit| unit.id().to_owned())
    }

    /// Gives each member the drop-in that ties it to the owner.
    pub(crate) fn confine<E>(&mut self, wait: Wait<'_, E>) -> SystemctlResult<(), E> {
        let members = match self.survey(wait)? {
            Ok(members) => members,
            Err(error) => return Ok(Err(error)),
        };
        // A survey misses an inactive member that systemd has unloaded, so only a unit's own properties release it.
        let confined = self.drop_in.units();
        let others: Vec<String> = confined.iter().filter(|unit| !self.members.contains(unit)).cloned().collect();
        let others = self.search(others, |_| Vec::new(), wait)?.unwrap_or_default();
        let has_left = |unit: &&State| !unit.units(MEMBER_OF).iter().any(|whole| confined.contains(whole));
        let mut needs_reload =
            others.iter().filter(has_left).filter(|unit| self.drop_in.remove_from(unit.id())).count() > 0;
        for member in &members {
            match self.drop_in.install(member) {
                Ok(is_new) => needs_reload |= is_new,
                Err(error) => return Ok(Err(format!("cannot add a drop-in to {} in /run: {error}", member.id()))),
            }
        }
        Ok(if needs_reload { self.systemctl.reload(wait)?.map(drop) } else { Ok(()) })
    }

    /// Starts the unit and waits for the members that start with it. Only `wait` limits the time.
    pub(crate) fn start<E>(&mut self, wait: Wait<'_, E>) -> SystemctlResult<Watch, E> {
        let members = match self.survey(wait)? {
            Ok(members) if members.len() < MEMBERS_MAX => members,
            Ok(_) => return Ok(Err(format!("{MEMBERS_MAX} or more units stop with {}; name one of them", self.name))),
            Err(error) => return Ok(Err(error)),
        };
        if let Err(error) = self.drop_in.allow_starts() {
            return Ok(Err(format!("cannot write to /run/lunfs: {error}")));
        }
        // lunfs has a restart limit of its own, so systemd's is reset.
        if members.iter().any(State::has_failed) {
            self.systemctl.call(&["reset-failed"], &self.members, wait)?.ok();
        }
        // A stop has stopped the triggers too. The program may need its socket, and the host wants an enabled timer.
        let triggers: BTreeSet<String> = members.iter().flat_map(|member| member.units(&["TriggeredBy"])).collect();
        let is_needed = |unit: &&State| {
            triggers.contains(unit.id()) && (unit.id().ends_with(".socket") || !unit.get("WantedBy").is_empty())
        };
        let units = members.iter().filter(is_needed).chain(members.first());
        let units: Vec<String> = units.map(|unit| unit.id().to_owned()).collect();
        let began = monotonic_micros();
        if let Err(error) = self.systemctl.run_job("start", &units, wait)? {
            return Ok(Err(error));
        }
        loop {
            match self.survey(wait)?.ok().and_then(|members| Watch::begin(&members)) {
                Some(Ok(watch)) => return Ok(Ok(watch)),
                Some(Err(StartFailure::Failed(error))) => return Ok(Err(format!("{error}; see 'systemctl status'"))),
                Some(Err(StartFailure::NoProcess)) => return self.refuse_wrapper(began, wait).map(Err),
                None => wait(STATE_POLL)?,
            }
        }
    }

    /// Explains that the unit has no process. The programs that it has started since `began` become members, because
    /// they must stop before the next node tries.
    fn refuse_wrapper<E>(&mut self, began: u64, wait: Wait<'_, E>) -> Result<String, E> {
        let is_new = |unit: &State| unit.has_job() || unit.number("InactiveExitTimestampMonotonic") >= began;
        let mut is_first = true;
        let related = |unit: &State| {
            let is_followed = std::mem::take(&mut is_first) || is_new(unit);
            if is_followed { unit.units(&[DEPENDENCIES, &["Triggers"]].concat()) } else { Vec::new() }
        };
        let found = self.search(self.members.iter().take(1).cloned().collect(), related, wait)?.unwrap_or_default();
        let triggered = found.first().map(|unit| unit.units(&["Triggers"])).unwrap_or_default();
        let is_program = |unit: &&State| {
            let is_started = is_new(unit) && (unit.has_process() || unit.has_job());
            unit.is_service() && (is_started || triggered.iter().any(|name| name == unit.id()))
        };
        let programs: Vec<String> = found.iter().skip(1).filter(is_program).map(|unit| unit.id().to_owned()).collect();
        let remedy = if programs.is_empty() {
            "name the unit that runs the program, or give the program as a command".to_owned()
        } else {
            format!("name {} instead", programs.join(" or "))
        };
        self.are_commands_guarded &= programs.is_empty();
        self.members.extend(programs);
        Ok(format!("unit {} has no process, and neither has a unit that stops with it; {remedy}", self.name))
    }

    /// `None`: systemd has not replied.
    pub(crate) fn poll<E>(&mut self, watch: &mut Watch, wait: Wait<'_, E>) -> Result<Option<Polled>, E> {
        let Ok(members) = self.survey(wait)? else { return Ok(None) };
        let processes = members.iter().flat_map(State::processes).collect();
        Ok(Some(Polled { processes, failure: watch.failure(&members) }))
    }

    pub(crate) fn is_host_stopping<E>(&self, wait: Wait<'_, E>) -> Result<bool, E> {
        let reply = self.systemctl.call(&["show", "--property=SystemState"], &[], wait)?;
        Ok(reply.is_ok_and(|text| text.trim() == "SystemState=stopping"))
    }

    /// Stops all members gracefully. Only `wait` limits the time.
    pub(crate) fn stop<E>(&mut self, wait: Wait<'_, E>) -> Result<(), E> {
        self.drop_in.forbid_starts();
        let mut needs_job = true;
        loop {
            if needs_job {
                self.systemctl.call(&["stop", "--no-block"], &self.members, wait)?.ok();
            }
            if let Ok(members) = self.survey(wait)? {
                if members.iter().all(State::is_stopped) {
                    break;
                }
                // A new member has no stop job yet, and a start request cancels one.
                needs_job = members.iter().any(|member| !member.is_stopped() && !member.has_job());
            }
            wait(STATE_POLL)?;
        }
        // KillMode= can leave processes in an inactive unit.
        let started = Instant::now();
        while self.kill_processes() && started.elapsed() < EXIT_TIMEOUT {
            wait(STATE_POLL)?;
        }
        Ok(())
    }

    /// Kills the processes of the known members without systemd, and returns whether there was one.
    pub(crate) fn kill_processes(&self) -> bool {
        self.drop_in.forbid_starts();
        let groups = cgroup::of_units(&self.killable());
        let populated = groups.iter().filter(|group| !cgroup::processes(group).is_empty());
        populated.inspect(|group| cgroup::kill(group)).count() > 0
    }

    /// Kills all members, and returns only when none of them can run again.
    ///
    /// systemd may never confirm that, because it can itself wait for the volume, whose next daemon waits for this call.
    /// It is proof enough that all processes are killed, and that systemd can start no other.
    pub(crate) fn kill(&mut self) {
        let is_forbidden = self.drop_in.forbid_commands();
        let began = Instant::now();
        let is_dead = |unit: &Self| {
            let is_due = is_forbidden && unit.are_commands_guarded && began.elapsed() >= CONFIRMATION_TIMEOUT;
            is_due && cgroup::can_kill_units(&unit.killable())
        };
        self.kill_until_confirmed(is_dead);
    }

    /// Returns when systemd confirms that each member has stopped, or waits for nothing but the exit of killed
    /// processes: that can depend on the next daemon. Returns `None` earlier if the unit `is_dead` after a kill.
    fn kill_until_confirmed(&mut self, is_dead: impl Fn(&Self) -> bool) -> Option<()> {
        let mut stopping_since = None;
        let mut warned = Instant::now();
        let mut needs_job = true;
        // systemd runs its jobs only while it is idle, and this thread has a higher priority. Requests without enough
        // of a pause between them keep a slow host from ever completing a stop job.
        let mut pause = STATE_POLL;
        loop {
            // Until systemd has the stop jobs it may carry out a pending start, and afterwards it runs ExecStop=.
            let known = self.clone();
            let kill = || {
                let began = Instant::now();
                known.kill_processes();
                began.elapsed()
            };
            let mut took = kill();
            let wait = &mut |time: Duration| {
                std::thread::sleep(time.max(took * 4).min(KILL_PAUSE_MAX));
                took = kill();
                if is_dead(&known) { Err(()) } else { Ok(()) }
            };
            if needs_job {
                needs_job = self.systemctl.call(&["stop", "--no-block"], &self.members, wait).ok()?.is_err();
            }
            let members = self.survey(wait).ok()?;
            self.kill_processes();
            let are_all = |test: fn(&State) -> bool| members.as_ref().is_ok_and(|members| members.iter().all(test));
            if are_all(State::is_stopped) {
                return Some(());
            }
            if !are_all(|member| member.is_stopped() || member.is_stopping()) {
                stopping_since = None;
                pause = KILL_PAUSE_MAX.min(pause + pause / 2);
                // The stop job of a member must not wait for another unit.
                let unordered = ["stop", "--no-block", "--job-mode=ignore-dependencies"];
                self.systemctl.call(&unordered, &self.members, wait).ok()?.ok();
            } else if stopping_since.get_or_insert_with(Instant::now).elapsed() >= EXIT_TIMEOUT {
                return Some(());
            }
            // The control groups may be hidden from this process.
            self.systemctl.call(&["kill", "--signal=KILL"], &self.killable(), wait).ok()?.ok();
            if warned.elapsed() >= WARN_EVERY {
                warned = Instant::now();
                tracing::error!(
                    unit = self.name,
                    "cannot confirm that the unit has stopped; this node keeps the service's lock. See 'systemctl status'"
                );
            }
            let paused = Instant::now();
            while paused.elapsed() < pause {
                wait(STATE_POLL).ok()?;
            }
        }
    }

    fn killable(&self) -> Vec<String> {
        self.members.iter().filter(|member| KILLED_TYPES.iter().any(|kind| member.ends_with(kind))).cloned().collect()
    }

    /// Updates the list of members and returns their states. A former member stays one until it has stopped.
    fn survey<E>(&mut self, wait: Wait<'_, E>) -> SystemctlResult<Vec<State>, E> {
        Ok(self.search(self.members.clone(), |unit| unit.units(MEMBERS), wait)?.map(|mut members| {
            let mut named: BTreeSet<String> = members.iter().flat_map(|member| member.units(MEMBERS)).collect();
            named.extend(members.first().map(|first| first.id().to_owned()));
            members.retain(|member| named.contains(member.id()) || !member.is_stopped());
            self.members = members.iter().map(|member| member.id().to_owned()).collect();
            self.are_commands_guarded = members.iter().all(|member| self.drop_in.guards_commands_of(member));
            members
        }))
    }

    /// The states of the units `next`, followed by those of all units that `related` leads to. systemd limits the number
    /// of its units, so the search needs no limit of its own.
    fn search<E>(
        &self,
        mut next: Vec<String>,
        mut related: impl FnMut(&State) -> Vec<String>,
        wait: Wait<'_, E>,
    ) -> SystemctlResult<Vec<State>, E> {
        let mut found = Vec::<State>::new();
        // A name in `seen` can be an alias or a path.
        let mut ids = BTreeSet::new();
        let mut seen = BTreeSet::from_iter(next.iter().cloned());
        while !next.is_empty() {
            let states = match self.systemctl.show(&std::mem::take(&mut next), wait)? {
                Ok(states) => states,
                Err(error) => return Ok(Err(error)),
            };
            for state in states {
                if ids.insert(state.id().to_owned()) {
                    next.extend(related(&state).into_iter().filter(|name| seen.insert(name.clone())));
                    found.push(state);
                }
            }
        }
        Ok(Ok(found))
    }
}
