//! The processes of a service. The supervisor is a subreaper, so they stay its descendants even if they daemonize.
//!
//! The *main* process is the one that the supervisor started. If a main process exits with status 0, the orphans that
//! it leaves take its place. That follows a double fork, a script that starts several daemons, and a server that
//! replaces its own executable.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{
    Pid, RawPid, Signal, WaitOptions, WaitStatus, getpgid, getpid, kill_process, test_kill_process_group, waitpid,
};
use support::proc::{self, Status};

use super::failsafe::Tripwire;
use super::launch;
use super::output::Output;
use crate::cgroup::{self, EXIT_TIMEOUT};
use crate::protocol::{End, Job};
use crate::runner::Marks;
use crate::status::Cause;

/// Each tripwire takes two descriptors. Further process groups have none.
const TRIPWIRES_MAX: usize = 256;
/// The interval between searches for new process groups, after [`STARTUP`].
const SCAN_EVERY: Duration = Duration::from_secs(1);
/// Programs daemonize during this time, so each poll searches for new process groups.
const STARTUP: Duration = Duration::from_secs(3);

/// The command of a service.
struct Command {
    first: Pid,
    output: Output,
    marks: Option<Marks>,
    started: Instant,
    scanned: Instant,
}

#[derive(Default)]
pub(super) struct Processes {
    command: Option<Command>,
    mains: BTreeSet<RawPid>,
    /// The children that were adopted while their main process was alive.
    strays: BTreeSet<RawPid>,
    /// The main process that failed or, if none did, exited last.
    exit: Option<(Pid, WaitStatus)>,
    /// The process group of the latest check.
    check: Option<Pid>,
    /// The processes that have been sent SIGTERM.
    terminated: BTreeSet<RawPid>,
    /// By process group.
    tripwires: BTreeMap<RawPid, Tripwire>,
}

impl Processes {
    pub(super) fn start(&mut self, job: &Job, words: &[String]) -> io::Result<()> {
        let (output, pipe) = Output::collect(Some(job.definition.name.clone()))?;
        let (first, tripwire) = launch::spawn(job, words, job.marks.clone(), pipe)?;
        self.tripwires.insert(first.as_raw_pid(), tripwire);
        self.mains.insert(first.as_raw_pid());
        let marks = job.marks.clone();
        let started = Instant::now();
        self.command = Some(Command { first, output, marks, started, scanned: started });
        Ok(())
    }

    /// Reaps all children except `check`. Returns an error if a main process has failed, or no process is left.
    pub(super) fn poll(&mut self, check: Option<Pid>) -> Result<(), End> {
        self.check = check.or(self.check);
        let is_empty = self.reap(check);
        let Some(command) = &mut self.command else { return Ok(()) };
        if let Some((pid, status)) = self.exit.filter(|(_, status)| is_empty || status.exit_status() != Some(0)) {
            let subject = if pid == command.first { String::new() } else { format!("daemon process {pid}: ") };
            return Err(End::Failed(Cause::Exit, subject + &command.output.describe(status)));
        }
        if command.started.elapsed() < STARTUP || command.scanned.elapsed() >= SCAN_EVERY {
            command.scanned = Instant::now();
            self.arm_tripwires(descendants());
        }
        Ok(())
    }

    /// Returns whether there was no child except `check`. A reaped child counts, because it may have left orphans.
    fn reap(&mut self, check: Option<Pid>) -> bool {
        let list = || children(getpid()).into_iter().filter(|child| Some(*child) != check).collect::<Vec<_>>();
        let reap = |child: &Pid| waitpid(Some(*child), WaitOptions::NOHANG).ok().flatten();
        let found = list();
        let (mains, others): (Vec<Pid>, Vec<Pid>) =
            found.iter().partition(|child| self.mains.contains(&child.as_raw_pid()));
        let exits: Vec<_> = mains.iter().filter_map(reap).collect();
        if exits.is_empty() {
            self.strays = others.iter().filter(|child| reap(child).is_none()).map(|child| child.as_raw_pid()).collect();
            return found.is_empty();
        }
        for (pid, status) in exits {
            self.mains.remove(&pid.as_raw_pid());
            self.exit = self.exit.filter(|(_, status)| status.exit_status() != Some(0)).or(Some((pid, status)));
            // The first process may have started daemons long before its exit.
            if self.command.as_ref().is_some_and(|command| command.first == pid) {
                self.strays.clear();
            }
        }
        let is_of_check = |child: &Pid| self.check.is_some() && getpgid(Some(*child)).ok() == self.check;
        let orphans: BTreeSet<RawPid> =
            list().into_iter().filter(|child| !is_of_check(child)).map(Pid::as_raw_pid).collect();
        self.mains.extend(orphans.difference(&self.strays));
        if self.mains.is_empty() {
            self.mains = orphans;
        }
        false
    }

    /// Makes the death of the supervisor kill the process groups of `processes`.
    pub(super) fn arm_tripwires(&mut self, processes: Vec<Pid>) {
        let exists =
            |group| Pid::from_raw(group).is_some_and(|group| test_kill_process_group(group) != Err(Errno::SRCH));
        self.tripwires.retain(|group, _| exists(*group));
        for group in processes.into_iter().filter_map(|process| getpgid(Some(process)).ok()) {
            if self.tripwires.len() < TRIPWIRES_MAX
                && group != getpid()
                && !self.tripwires.contains_key(&group.as_raw_pid())
                && let Ok(tripwire) = Tripwire::arm(group)
            {
                self.tripwires.insert(group.as_raw_pid(), tripwire);
            }
        }
    }

    /// Sends SIGTERM to the main processes, and so to any other process once its parent has exited.
    pub(super) fn terminate_mains(&mut self) {
        self.terminate(self.mains.iter().copied().filter_map(Pid::from_raw).collect());
    }

    pub(super) fn terminate_all(&mut self) {
        self.terminate(descendants());
    }

    /// Signals each process only once, because some programs take a second SIGTERM as an order to abort.
    fn terminate(&mut self, processes: Vec<Pid>) {
        for process in processes.into_iter().filter(|process| self.terminated.insert(process.as_raw_pid())) {
            kill_process(process, Signal::TERM).and_then(|()| kill_process(process, Signal::CONT)).ok();
        }
    }

    pub(super) fn have_exited(&mut self) -> bool {
        self.reap(None)
    }

    /// Sends SIGKILL to every process.
    pub(super) fn kill(&mut self) {
        self.tripwires.clear();
        cgroup::kill_all(descendants);
    }

    /// Gives killed processes time to release their ports and files.
    pub(super) fn await_exit(&mut self) {
        let started = Instant::now();
        while !self.have_exited() && started.elapsed() < EXIT_TIMEOUT {
            self.kill();
            std::thread::sleep(Duration::from_millis(2));
        }
        // The daemon may be gone.
        for marks in self.command.iter().flat_map(|command| &command.marks) {
            _ = marks.remove_group();
        }
    }
}

/// Parents come before their children.
fn descendants() -> Vec<Pid> {
    let mut found = children(getpid());
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        found.extend(children(parent));
        next += 1;
    }
    found
}

/// Reads only files that stay readable while a process is blocked in execve(2) or in a page fault.
fn children(parent: Pid) -> Vec<Pid> {
    let parse = |text: &str| Pid::from_raw(text.parse().ok()?);
    if proc::path("thread-self", "children").exists() {
        let threads = proc::numbers::<u32>(parent, "task").into_iter().flatten();
        let lists = Vec::from_iter(threads.flat_map(|thread| proc::text(parent, &format!("task/{thread}/children"))));
        return lists.iter().flat_map(|list| list.split_whitespace()).filter_map(parse).collect();
    }
    // The kernel was built without CONFIG_PROC_CHILDREN.
    let is_child = |pid: &u32| Status::of(pid).and_then(|status| parse(status.field("PPid")?)) == Some(parent);
    proc::pids().into_iter().flatten().filter(is_child).filter_map(|pid| Pid::from_raw(pid.cast_signed())).collect()
}
