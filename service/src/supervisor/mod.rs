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

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::check::Checker;
use self::failsafe::KillTimer;
pub use self::launch::launch;
use self::link::Link;
use self::processes::Processes;
use crate::address::Addresses;
use crate::definition::Program;
use crate::protocol::{End, Job, Report};
use crate::status::Cause;
use crate::unit::Unit;

const TICK: Duration = Duration::from_millis(100);
const STOP_POLL: Duration = Duration::from_millis(5);
const UNIT_POLL: Duration = Duration::from_secs(1);
/// A program without a check is ready when it has run this long.
const READY_AFTER: Duration = Duration::from_millis(300);
/// The time between SIGTERM and SIGKILL.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(30);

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
    if end == End::Stopped {
        end = supervisor.stop().err().unwrap_or(end);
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
        if self.timer.as_mut().is_some_and(|timer| timer.arm(self.link.deadline())) {
            self.link.report(&Report::Armed(self.link.deadline().0));
        }
        if self.link.is_stop_ordered() && !self.is_stopping {
            return Err(End::Stopped);
        }
        self.addresses.keep(remaining).map_err(|detail| End::Failed(Cause::Address, detail))
    }
}

struct Supervisor {
    guard: Guard,
    processes: Processes,
    /// Set while the unit may be active.
    unit: Option<Unit>,
}

impl Supervisor {
    fn serve(&mut self, job: &Job) -> Result<Infallible, End> {
        self.start(job)?;
        let mut checker = Checker::of(job);
        let (started, mut unit_polled, mut is_ready) = (Instant::now(), Instant::now(), false);
        loop {
            self.guard.wait(TICK)?;
            let checked = checker.as_mut().and_then(|checker| checker.poll(job));
            self.processes.poll(checker.as_ref().and_then(Checker::process))?;
            if unit_polled.elapsed() >= UNIT_POLL {
                self.poll_unit()?;
                unit_polled = Instant::now();
            }
            let passes = if checker.is_some() { checked == Some(Ok(())) } else { started.elapsed() >= READY_AFTER };
            if passes && !std::mem::replace(&mut is_ready, true) {
                self.guard.link.report(&Report::Ready);
            }
            if let Some(result) = checked {
                self.guard.link.report(&Report::Checked(result));
            }
        }
    }

    fn start(&mut self, job: &Job) -> Result<(), End> {
        let not_started = |detail| End::Failed(Cause::Start, detail);
        self.guard.wait(Duration::ZERO)?;
        let added = self.guard.addresses.add(&job.definition.addresses, self.guard.link.remaining());
        added.map_err(|detail| End::Failed(Cause::Address, detail))?;
        match &job.definition.program {
            Program::Command(words) => self.processes.start(job, words).map_err(|error| not_started(error.to_string())),
            Program::Unit(_) => {
                let unit = job.unit.clone().ok_or_else(|| not_started("systemctl not found".to_owned()))?;
                let wait = &mut |time| self.guard.wait(time);
                // A unit whose state is unknown could never be confirmed as stopped.
                unit.state(wait)?.map_err(not_started)?;
                self.unit.insert(unit).start(wait)?.map_err(not_started)
            }
        }
    }

    fn poll_unit(&mut self) -> Result<(), End> {
        let Some(unit) = &self.unit else { return Ok(()) };
        let wait = &mut |time| self.guard.wait(time);
        let Some(state) = unit.state(wait)?.ok().filter(|state| Unit::is_stopped(state)) else { return Ok(()) };
        let cause = if unit.is_host_stopping(wait)? { Cause::Shutdown } else { Cause::Exit };
        Err(End::Failed(cause, format!("unit {} is {state}", unit.name)))
    }

    /// Asks the program to exit, and waits for at most [`STOP_TIMEOUT`]. The addresses stay meanwhile.
    fn stop(&mut self) -> Result<(), End> {
        self.guard.is_stopping = true;
        if let Some(unit) = &self.unit {
            if unit.stop(STOP_TIMEOUT, &mut |time| self.guard.wait(time))? {
                self.unit = None;
            }
            return Ok(());
        }
        self.processes.terminate();
        let started = Instant::now();
        while !self.processes.have_exited() && started.elapsed() < STOP_TIMEOUT {
            self.guard.wait(STOP_POLL)?;
        }
        Ok(())
    }

    /// Ends whatever is left.
    fn kill(&mut self) {
        self.processes.kill();
        self.unit.iter().for_each(Unit::kill_processes);
        let await_addresses = self.guard.addresses.remove();
        self.guard.timer = None;
        self.unit.iter().for_each(Unit::kill);
        await_addresses();
        self.processes.await_exit();
    }
}
