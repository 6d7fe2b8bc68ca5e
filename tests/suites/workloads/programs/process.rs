//! A program that runs beside the test, tells what it has done line by line, and may be killed.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::{Reader, reader, tail, until};
use lunfs_tests::mount::process_state;
use lunfs_tests::scratch::{Guard, Leftover};

/// Longest time until a program has done what is waited for; a hang, not slowness, is what it ends.
const LIMIT: Duration = Duration::from_secs(300);

pub(crate) struct Process {
    child: Child,
    said: Reader,
    complained: Reader,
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
        let (said, complained) = (reader(child.stdout.take().unwrap()), reader(child.stderr.take().unwrap()));
        Self { child, said, complained, _guard: guard }
    }

    /// How many whole lines it has said.
    pub(crate) fn lines(&self) -> usize {
        lines(&self.said)
    }

    /// Its number.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until it has said `count` lines; panics if it ends before.
    #[track_caller]
    pub(crate) fn wait_for_lines(&mut self, count: usize) {
        let Self { child, said, complained, .. } = self;
        wait_until(child, complained, &format!("it has said {count} lines"), || lines(said) >= count);
    }

    /// Waits until `condition` holds; panics if the program ends before.
    #[track_caller]
    pub(crate) fn wait_until(&mut self, what: &str, condition: impl Fn() -> bool) {
        wait_until(&mut self.child, &self.complained, what, condition);
    }

    /// SIGKILL, and all the lines that it said before.
    #[track_caller]
    pub(crate) fn kill(mut self) -> String {
        let _ = self.child.kill();
        self.wait_for_end()
    }

    /// Waits until it ends by itself.
    #[track_caller]
    pub(crate) fn wait(mut self) -> String {
        self.wait_for_end()
    }

    #[track_caller]
    fn wait_for_end(&mut self) -> String {
        // Nobody who waits in the kernel for a file may outlive SIGKILL, or the death of the daemon.
        let pid = self.child.id();
        until("the program has ended", LIMIT, || matches!(process_state(pid), None | Some('Z')));
        self.child.wait().unwrap();
        until("its pipes are read to their end", LIMIT, || self.said.is_finished() && self.complained.is_finished());
        self.said.text()
    }
}

fn lines(said: &Reader) -> usize {
    said.text().bytes().filter(|byte| *byte == b'\n').count()
}

#[track_caller]
fn wait_until(child: &mut Child, complained: &Reader, what: &str, condition: impl Fn() -> bool) {
    until(what, LIMIT, || {
        // Asked first: what it said before its end counts.
        let ended = child.try_wait().unwrap();
        let holds = condition();
        if let (Some(status), false) = (ended, holds) {
            panic!("the program ended with {status} before {what}\n{}", tail(&complained.text()));
        }
        holds
    });
}
