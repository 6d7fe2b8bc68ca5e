//! Starts, kills and pauses the processes of a node, and collects their output.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};

use super::disk::Disk;
use super::leftovers;
use super::network::Namespace;
use super::timeline::Timeline;
use crate::command::{tail, until};
use crate::scratch::{Leftover, forget, remember};
use crate::watchdog;

/// The longest wait for a condition on a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// A process on a node. Dropping it kills it. Signals go to its process group, so also to its children.
pub struct Process {
    /// For messages: node, program and PID.
    name: String,
    child: Child,
    status: Option<i32>,
    lines: Arc<Mutex<Vec<String>>>,
    reader: JoinHandle<()>,
    label: String,
    disk: Arc<Disk>,
    timeline: Arc<Timeline>,
}

impl Process {
    pub(super) fn start(
        mut command: Command,
        mark: &str,
        label: String,
        network: &Namespace,
        disk: Arc<Disk>,
        timeline: Arc<Timeline>,
    ) -> Self {
        let program = command.get_program().to_string_lossy().into_owned();
        let (output_reader, output_writer) = std::io::pipe().unwrap();
        command.stdin(Stdio::null()).stdout(output_writer.try_clone().unwrap()).stderr(output_writer);
        command.env(leftovers::VARIABLE, mark).process_group(0);
        let child = network.inside(|| command.spawn());
        // The command holds the write end of the pipe.
        drop(command);
        let child = child.unwrap_or_else(|error| panic!("{label}: cannot run {program}: {error}"));
        remember(Leftover::Daemon(child.id()));
        let name = format!("{label}: {program} ({})", child.id());
        timeline.record(&label, &format!("process {} starts: {program}", child.id()));
        let lines = Arc::new(Mutex::new(Vec::new()));
        let reader = {
            let (label, lines, timeline) = (label.clone(), lines.clone(), timeline.clone());
            std::thread::spawn(move || collect(output_reader, &label, &lines, &timeline))
        };
        Self { name, child, status: None, lines, reader, label, disk, timeline }
    }

    /// Its PID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// All complete lines of its standard output and standard error so far.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.lines.lock().clone()
    }

    /// Waits for a line that contains `part`, which may have come earlier. Returns the first such line.
    #[track_caller]
    pub fn wait_for(&self, part: &str) -> String {
        let mut found = None;
        self.wait_until(&format!("it says {part:?}"), |lines| {
            found = lines.iter().find(|line| line.contains(part)).cloned();
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits until its lines satisfy `condition`. `what` describes the condition in the message of a timeout.
    #[track_caller]
    pub fn wait_until(&self, what: &str, mut condition: impl FnMut(&[String]) -> bool) {
        let _step = watchdog::step(&format!("{}: waiting until {what}", self.name));
        let started = Instant::now();
        loop {
            // Check this before the lines, so that no line can arrive between the two checks.
            let ended = self.reader.is_finished();
            if condition(&self.lines.lock()) {
                return;
            }
            let why = if ended { "it has ended".into() } else { format!("not within {WAIT_MAX:?}") };
            assert!(
                !ended && started.elapsed() < WAIT_MAX,
                "{}: waited in vain until {what}: {why}\n{}",
                self.name,
                tail(&self.lines().join("\n"))
            );
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Its exit status if it has ended; 128 + signal if a signal ended it, as in a shell.
    pub fn status(&mut self) -> Option<i32> {
        if self.status.is_none()
            && let Some(status) = self.child.try_wait().unwrap()
        {
            let status = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
            self.status = Some(status);
            forget(&Leftover::Daemon(self.pid()));
            self.timeline.record(&self.label, &format!("process {} has ended: {status}", self.pid()));
        }
        self.status
    }

    /// Waits for its end. Returns its status as [`Process::status`] does.
    #[track_caller]
    pub fn wait(&mut self) -> i32 {
        let _step = watchdog::step(&format!("{}: waiting for its end", self.name));
        until(&format!("{} has ended", self.name), WAIT_MAX, || self.status().is_some());
        self.status.unwrap()
    }

    /// Sends SIGKILL, and waits until the process is gone. Its held disk requests fail, but the writes among them can
    /// still reach the disk: see `Disk::apply_late_writes`.
    #[track_caller]
    pub fn kill(&mut self) {
        assert!(self.end(), "{} is still there {WAIT_MAX:?} after SIGKILL", self.name);
    }

    fn end(&mut self) -> bool {
        let started = Instant::now();
        self.signal(Signal::KILL, "killed");
        while self.status().is_none() {
            // Not even SIGKILL ends a process before its disk requests have completed.
            self.disk.abandon_requests(self.pid());
            if started.elapsed() > WAIT_MAX {
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Sends SIGSTOP. When this returns, the process does nothing more until [`Process::resume`], but its earlier disk
    /// requests may still complete.
    #[track_caller]
    pub fn pause(&mut self) {
        self.signal(Signal::STOP, "paused");
        let what = format!("{} is stopped", self.name);
        until(&what, WAIT_MAX, || self.status().is_some() || is_stopped(self.pid()));
    }

    /// SIGCONT.
    pub fn resume(&mut self) {
        self.signal(Signal::CONT, "resumed");
    }

    fn signal(&mut self, signal: Signal, what: &str) {
        // The PID of a process that has ended may have been reused.
        if self.status().is_none() {
            self.timeline.record(&self.label, &format!("process {} is {what}", self.pid()));
            let group = Pid::from_child(&self.child);
            kill_process_group(group, signal).unwrap_or_else(|error| panic!("{}: {signal:?}: {error}", self.name));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.end();
    }
}

/// Whether none of its threads runs: each is stopped, or waits in the kernel for a disk and stops after that.
fn is_stopped(pid: u32) -> bool {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    tasks.filter_map(|task| std::fs::read_to_string(task.path().join("stat")).ok()).all(|stat| {
        let state = stat.rsplit(')').next().and_then(|rest| rest.trim().chars().next());
        matches!(state, Some('T' | 'D' | 'Z' | 'X'))
    })
}

fn collect(pipe: impl Read, label: &str, lines: &Mutex<Vec<String>>, timeline: &Timeline) {
    let mut pipe = BufReader::new(pipe);
    let mut line = Vec::new();
    while pipe.read_until(b'\n', &mut line).is_ok_and(|count| count > 0) {
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        timeline.record(label, &format!("| {text}"));
        lines.lock().push(text);
        line.clear();
    }
}
