//! The processes of a service. The supervisor is a subreaper, so they stay its descendants even if they daemonize.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{
    Pid, RawPid, Signal, WaitOptions, WaitStatus, getpgid, getpid, kill_process, test_kill_process_group, waitpid,
};

use super::failsafe::Tripwire;
use super::launch;
use super::output::Output;
use crate::protocol::{End, Job};
use crate::status::Cause;

/// Each tripwire takes two descriptors. Further process groups have none.
const TRIPWIRES_MAX: usize = 256;
/// The interval between searches for new process groups, after [`STARTUP`].
const SCAN_EVERY: Duration = Duration::from_secs(1);
/// Programs daemonize during this time, so each poll searches for new process groups.
const STARTUP: Duration = Duration::from_secs(3);
/// A killed process never runs again, but its exit can wait for the volume indefinitely.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The process that the supervisor started.
struct Main {
    pid: Pid,
    status: Option<WaitStatus>,
    output: Output,
    started: Instant,
    scanned: Instant,
}

#[derive(Default)]
pub(super) struct Processes {
    main: Option<Main>,
    /// By process group.
    tripwires: BTreeMap<RawPid, Tripwire>,
}

impl Processes {
    pub(super) fn start(&mut self, job: &Job, words: &[String]) -> io::Result<()> {
        let (output, pipe) = Output::collect(Some(job.definition.name.clone()))?;
        let (pid, tripwire) = launch::spawn(job, words, pipe)?;
        self.tripwires.insert(pid.as_raw_pid(), tripwire);
        self.main = Some(Main { pid, status: None, output, started: Instant::now(), scanned: Instant::now() });
        Ok(())
    }

    /// Reaps all children except `check`. Returns an error if the command has failed, or has left no process behind.
    pub(super) fn poll(&mut self, check: Option<Pid>) -> Result<(), End> {
        let is_empty = self.reap(check);
        let Some(main) = &mut self.main else { return Ok(()) };
        if let Some(status) = main.status.filter(|status| is_empty || status.exit_status() != Some(0)) {
            return Err(End::Failed(Cause::Exit, main.output.describe(status)));
        }
        if main.started.elapsed() < STARTUP || main.scanned.elapsed() >= SCAN_EVERY {
            main.scanned = Instant::now();
            self.arm_tripwires();
        }
        Ok(())
    }

    /// Returns whether there was no child except `check`. A reaped child counts, because it may have left orphans.
    fn reap(&mut self, check: Option<Pid>) -> bool {
        let children: Vec<Pid> = children(getpid()).into_iter().filter(|child| Some(*child) != check).collect();
        for child in &children {
            if let Ok(Some((pid, status))) = waitpid(Some(*child), WaitOptions::NOHANG)
                && let Some(main) = self.main.as_mut().filter(|main| main.pid == pid)
            {
                main.status.get_or_insert(status);
            }
        }
        children.is_empty()
    }

    fn arm_tripwires(&mut self) {
        let exists =
            |group| Pid::from_raw(group).is_some_and(|group| test_kill_process_group(group) != Err(Errno::SRCH));
        self.tripwires.retain(|group, _| exists(*group));
        for group in descendants().into_iter().filter_map(|process| getpgid(Some(process)).ok()) {
            if self.tripwires.len() < TRIPWIRES_MAX
                && group != getpid()
                && !self.tripwires.contains_key(&group.as_raw_pid())
                && let Ok(tripwire) = Tripwire::arm(group)
            {
                self.tripwires.insert(group.as_raw_pid(), tripwire);
            }
        }
    }

    pub(super) fn terminate(&self) {
        for process in descendants() {
            kill_process(process, Signal::TERM).and_then(|()| kill_process(process, Signal::CONT)).ok();
        }
    }

    pub(super) fn have_exited(&mut self) -> bool {
        self.reap(None)
    }

    /// Sends SIGKILL to every process. A killed process cannot fork, so the search ends.
    pub(super) fn kill(&mut self) {
        self.tripwires.clear();
        let (mut killed, mut quiet_rounds) = (BTreeSet::new(), 0);
        // A process that is reparented during one search is found by the next.
        while quiet_rounds < 2 {
            quiet_rounds += 1;
            for process in descendants().into_iter().filter(|process| killed.insert(process.as_raw_pid())) {
                kill_process(process, Signal::KILL).ok();
                quiet_rounds = 0;
            }
        }
    }

    /// Gives killed processes time to release their ports and files.
    pub(super) fn await_exit(&mut self) {
        let started = Instant::now();
        while !self.have_exited() && started.elapsed() < EXIT_TIMEOUT {
            self.kill();
            std::thread::sleep(Duration::from_millis(2));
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
    let entries = |path: &str| std::fs::read_dir(path).into_iter().flatten().flatten();
    if std::path::Path::new("/proc/thread-self/children").exists() {
        let threads = entries(&format!("/proc/{}/task", parent.as_raw_pid()));
        let lists: Vec<String> =
            threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("children"))).collect();
        return lists.iter().flat_map(|list| list.split_whitespace()).filter_map(parse).collect();
    }
    // The kernel was built without CONFIG_PROC_CHILDREN.
    let line = format!("\nPPid:\t{}\n", parent.as_raw_pid());
    let is_child = |process: &Pid| {
        let status = std::fs::read(format!("/proc/{}/status", process.as_raw_pid()));
        status.is_ok_and(|status| String::from_utf8_lossy(&status).contains(&line))
    };
    entries("/proc").filter_map(|entry| parse(entry.file_name().to_str()?)).filter(is_child).collect()
}
