//! A program that runs beside the test, reports its progress line by line, and may be killed.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::{Reader, reader, tail, until};
use lunfs_tests::mount::process_state;
use lunfs_tests::scratch::{Guard, Leftover};

/// The timeout of each wait. It is long, so that it catches only a hang and not a slow machine.
const WAIT_MAX: Duration = Duration::from_secs(300);

pub(crate) struct Process {
    child: Child,
    stdout: Reader,
    stderr: Reader,
    _guard: Guard,
}

impl Process {
    #[track_caller]
    pub(crate) fn start(mut command: Command) -> Self {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
        let guard = Guard::new(Leftover::Daemon(child.id()));
        let (stdout, stderr) = (reader(child.stdout.take().unwrap()), reader(child.stderr.take().unwrap()));
        Self { child, stdout, stderr, _guard: guard }
    }

    /// The number of complete lines that the program has printed.
    pub(crate) fn lines(&self) -> usize {
        lines(&self.stdout)
    }

    /// The process ID.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the program has printed `count` lines. Panics if it exits first.
    #[track_caller]
    pub(crate) fn wait_for_lines(&mut self, count: usize) {
        let Self { child, stdout, stderr, .. } = self;
        wait_until(child, stderr, &format!("it has said {count} lines"), || lines(stdout) >= count);
    }

    /// Waits until `condition` holds; panics if the program ends before.
    #[track_caller]
    pub(crate) fn wait_until(&mut self, what: &str, condition: impl Fn() -> bool) {
        wait_until(&mut self.child, &self.stderr, what, condition);
    }

    /// Sends SIGKILL, and returns the program's output.
    #[track_caller]
    pub(crate) fn kill(mut self) -> String {
        let _ = self.child.kill();
        self.wait_for_end()
    }

    /// Waits until the program exits, and returns its output.
    #[track_caller]
    pub(crate) fn wait(mut self) -> String {
        self.wait_for_end()
    }

    #[track_caller]
    fn wait_for_end(&mut self) -> String {
        // A process that is blocked on the filesystem must not outlive SIGKILL, or the death of the daemon.
        let pid = self.child.id();
        until("the program has ended", WAIT_MAX, || matches!(process_state(pid), None | Some('Z')));
        self.child.wait().unwrap();
        until("its pipes are read to their end", WAIT_MAX, || self.stdout.is_finished() && self.stderr.is_finished());
        self.stdout.text()
    }
}

fn lines(stdout: &Reader) -> usize {
    stdout.text().bytes().filter(|byte| *byte == b'\n').count()
}

#[track_caller]
fn wait_until(child: &mut Child, stderr: &Reader, what: &str, condition: impl Fn() -> bool) {
    until(what, WAIT_MAX, || {
        // Check for the exit first, so that output from just before the exit still counts.
        let ended = child.try_wait().unwrap();
        let holds = condition();
        if let (Some(status), false) = (ended, holds) {
            panic!("the program ended with {status} before {what}\n{}", tail(&stderr.text()));
        }
        holds
    });
}
