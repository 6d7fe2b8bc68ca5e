//! The supervisor: a process that runs one instance of a service and owns its addresses.
//!
//! Its standard input is a socket to the daemon. Its standard output is a locked file that it only keeps open, so that
//! other nodes on this host can wait for its exit. The main thread never accesses the volume and writes no log line
//! before the service is dead.

mod check;
mod failsafe;
mod launch;
mod link;
mod output;
mod processes;
mod user;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::check::Checker;
use self::failsafe::KillTimer;
pub use self::launch::{launch, shed_daemon_settings};
use self::link::Link;
use self::processes::Processes;
pub use self::user::check_user;
use crate::address::Addresses;
use crate::definition::Program;
use crate::protocol::{End, Job, Report};
use crate::status::Cause;
use crate::unit::{Polled, Unit, Watch};

/// The hidden subcommand of `lunfs service` that calls [`run`].
pub const SUPERVISE: &str = "supervise";
/// The hidden subcommand that calls [`launch()`] with the words that follow it.
pub const LAUNCH: &str = "launch";

const TICK: Duration = Duration::from_millis(100);
const STOP_POLL: Duration = Duration::from_millis(5);
const UNIT_POLL: Duration = Duration::from_secs(1);
/// A program without a check is ready when it has run this long.
const READY_AFTER: Duration = Duration::from_millis(300);

/// Supervises the service that the daemon describes on standard input, until nothing of it is left.
///
/// # Errors
/// The process was not started by a daemon, or cannot be set up. Nothing was started then.
pub fn run() -> io::Result<()> {
    rustix::process::setsid()?;
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    // A shutdown signals all processes, and the daemon then orders the stop. Handlers are not inherited across exec.
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    let (link, job) = Link::open()?;
    // Only a live supervisor can stop a unit.
    let timer = matches!(job.definition.program, Program::Command(_)).then(KillTimer::new).transpose()?;
    let mut supervisor = Supervisor {
        guard: Guard { link, timer, addresses: Addresses::none(), is_stopping: false },
        processes: Processes::default(),
        unit: None,
    };
    let Err(mut end) = supervisor.serve(&job);
    if matches!(end, End::Failed(..)) {
        supervisor.guard.link.report(&Report::Failing);
    }
    // The workers of a command that has lost its main process cannot stop in order, but the members of a unit can.
    let is_orderly = match end {
        End::Stopped | End::Failed(Cause::Address, _) => true,
        End::Failed(..) => supervisor.unit.is_some(),
        End::Killed => false,
    };
    if is_orderly && supervisor.stop() == Err(End::Killed) && end == End::Stopped {
        end = End::Killed;
    }
    supervisor.kill();
    supervisor.guard.link.report(&Report::Ended(end));
    Ok(())
}

/// The duties that continue during every wait.
struct Guard {
    link: Link,
    timer: Option<KillTimer>,
    addresses: Addresses,
    is_stopping: bool,
}

impl Guard {
    /// Waits for at most `time`, and returns an error if the service has to end.
    fn wait(&mut self, time: Duration) -> Result<(), End> {
        let remaining = self.link.receive(time.min(TICK)).ok_or(End::Killed)?;
        if self.timer.as_mut().is_some_and(|timer| timer.arm(self.link.deadline)) {
            self.link.report(&Report::Armed(self.link.deadline.0));
        }
        if self.link.is_stop_ordered && !self.is_stopping {
            return Err(End::Stopped);
        }
        let kept = self.addresses.keep(remaining);
        if self.is_stopping { Ok(()) } else { kept.map_err(|detail| End::Failed(Cause::Address, detail)) }
    }
}

const fn not_started(detail: String) -> End {
    End::Failed(Cause::Start, detail)
}

/// Whether lunfs restarts the unit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Managed,
    /// Only the operator restarts it. The supervisor still holds the addresses, and kills the unit at the deadline.
    Unmanaged,
    /// The operator has handed the service back, and its state is not known yet.
    Resuming,
}

struct Supervisor {
    guard: Guard,
    processes: Processes,
    /// Set while the unit may be active.
    unit: Option<Unit>,
}

impl Supervisor {
    fn serve(&mut self, job: &Job) -> Result<Infallible, End> {
        let mut watch = self.start(job)?;
        let mut check = None;
        let mut checker = None;
        let started = Instant::now();
        let mut unit_polled = None::<Instant>;
        let mut is_ready = false;
        let mut is_running = true;
        let mut mode = Mode::Managed;
        loop {
            self.guard.wait(TICK)?;
            match (mode, self.guard.link.is_managed) {
                (Mode::Managed | Mode::Resuming, false) => {
                    mode = Mode::Unmanaged;
                    self.guard.link.report(&Report::Managed(false));
                }
                (Mode::Unmanaged, true) => {
                    mode = Mode::Resuming;
                    // The last results can precede the operator's last step, so both are due at once.
                    unit_polled = None;
                    checker = Checker::of(self.guard.link.tuning.check.as_deref());
                }
                _ => {}
            }
            let tuning = &self.guard.link.tuning;
            if check != tuning.check {
                check = tuning.check.clone();
                checker = Checker::of(tuning.check.as_deref());
                self.guard.link.report(&Report::Checking(check.clone()));
            }
            let checked = checker.as_mut().and_then(|checker| checker.poll(job, tuning));
            self.processes.poll(checker.as_ref().and_then(Checker::process))?;
            let interval = if is_ready || started.elapsed() > UNIT_POLL { UNIT_POLL } else { TICK };
            if let Some(watch) = watch.as_mut().filter(|_| unit_polled.is_none_or(|at| at.elapsed() >= interval)) {
                is_running = self.poll_unit(watch, mode)?.unwrap_or(is_running);
                unit_polled = Some(Instant::now());
            }
            let passes = if checker.is_some() { checked == Some(Ok(())) } else { started.elapsed() >= READY_AFTER };
            let was_ready = is_ready;
            is_ready = is_running && (was_ready || passes);
            if is_ready != was_ready {
                self.guard.link.report(if is_ready { &Report::Ready } else { &Report::Unready });
            }
            let is_state_known = checker.is_none() || checked.is_some();
            // A check can pass without the unit, such as a ping of the gateway.
            if let Some(result) = checked.filter(|_| is_running) {
                self.guard.link.report(&Report::Checked(result));
            }
            if mode == Mode::Resuming && is_state_known {
                mode = Mode::Managed;
                self.guard.link.report(&Report::Managed(true));
            }
        }
    }

    fn start(&mut self, job: &Job) -> Result<Option<Watch>, End> {
        self.guard.wait(Duration::ZERO)?;
        let added = self.guard.addresses.add(&job.definition.addresses, self.guard.link.remaining());
        added.map_err(|detail| End::Failed(Cause::Address, detail))?;
        match &job.definition.program {
            Program::Command(words) => {
                self.processes.start(job, words).map(|()| None).map_err(|error| not_started(error.to_string()))
            }
            Program::Unit(_) => {
                let unit = job.unit.clone().ok_or_else(|| not_started("systemctl not found".to_owned()))?;
                self.start_unit(unit).map(Some)
            }
        }
    }

    fn start_unit(&mut self, mut unit: Unit) -> Result<Watch, End> {
        let wait = &mut |time| self.guard.wait(time);
        // Without its drop-in, systemd could restart the unit after a kill, while the next owner runs it.
        let confined = unit.confine(wait)?;
        confined.map_err(|error| not_started(format!("cannot keep systemd from starting {}: {error}", unit.name)))?;
        // A unit whose state is unknown could never be confirmed as stopped.
        unit.is_active(wait)?.map_err(not_started)?;
        self.guard.link.report(&Report::Unit(Box::new(unit.clone())));
        let started = Instant::now();
        let name = unit.name.clone();
        let unit = self.unit.insert(unit);
        let watch = unit.start(&mut |time| {
            let timeout = self.guard.link.tuning.unit_start_timeout;
            if started.elapsed() < timeout {
                return self.guard.wait(time);
            }
            Err(not_started(format!("unit {name} did not start within {} s; see --start-timeout", timeout.as_secs())))
        });
        self.guard.link.report(&Report::Unit(Box::new(unit.clone())));
        watch?.map_err(not_started)
    }

    /// Returns whether the unit is running, if systemd has replied. Unless it is unmanaged, a unit that is not running
    /// ends the service.
    fn poll_unit(&mut self, watch: &mut Watch, mode: Mode) -> Result<Option<bool>, End> {
        let Some(unit) = &mut self.unit else { return Ok(None) };
        let before = unit.clone();
        let wait = &mut |time| self.guard.wait(time);
        let Some(Polled { processes, failure }) = unit.poll(watch, wait)? else { return Ok(None) };
        self.processes.arm_tripwires(processes);
        let is_running = match (failure, mode) {
            (None, _) => true,
            (Some(_), Mode::Unmanaged) => false,
            // The scheduler starts it again, in the order of its group.
            (Some(_), Mode::Resuming) => return Err(End::Stopped),
            (Some(detail), Mode::Managed) => {
                let cause = if unit.is_host_stopping(wait)? { Cause::Shutdown } else { Cause::Exit };
                return Err(End::Failed(cause, detail));
            }
        };
        if *unit != before {
            self.guard.link.report(&Report::Unit(Box::new(unit.clone())));
        }
        Ok(Some(is_running))
    }

    /// Asks the program to exit. Returns an error at the stop timeout. The addresses stay meanwhile.
    fn stop(&mut self) -> Result<(), End> {
        self.guard.is_stopping = true;
        let started = Instant::now();
        let wait = |guard: &mut Guard, time| {
            if started.elapsed() < guard.link.tuning.stop_timeout { guard.wait(time) } else { Err(End::Stopped) }
        };
        if let Some(unit) = &mut self.unit {
            unit.stop(&mut |time| wait(&mut self.guard, time))?;
            self.unit = None;
            return Ok(());
        }
        while !self.processes.have_exited() {
            // A main process may not pass the signal on, like a shell that waits for a command. Its children then get
            // the last third of the time.
            if started.elapsed() < self.guard.link.tuning.stop_timeout * 2 / 3 {
                self.processes.terminate_mains();
            } else {
                self.processes.terminate_all();
            }
            wait(&mut self.guard, STOP_POLL)?;
        }
        Ok(())
    }

    /// Kills all remaining processes of the service.
    fn kill(&mut self) {
        if let Some(unit) = &self.unit {
            _ = unit.kill_processes();
        }
        self.processes.kill();
        let await_addresses = self.guard.addresses.remove();
        self.guard.timer = None;
        if let Some(unit) = &mut self.unit {
            unit.kill();
        }
        await_addresses();
        self.processes.await_exit();
    }
}
