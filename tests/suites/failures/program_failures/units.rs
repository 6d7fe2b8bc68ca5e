//! The programs as services: each is restarted, with all of its processes, some time after it has seen an error.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use lunfs_tests::cgroup::Cgroup;
use lunfs_tests::need;
use lunfs_tests::rng::Rng;

use super::records::Records;

/// One role of a workload on one node.
#[derive(Clone, Copy)]
pub(crate) struct Program {
    pub(crate) name: &'static str,
    pub(crate) workload: &'static str,
    /// A function in the workload's Python module.
    pub(crate) role: &'static str,
    pub(crate) node: usize,
}

impl Program {
    /// `how` is `once` or `unit`; see `main.py`.
    pub(crate) fn command(&self, how: &str, group: &Cgroup, records: &Records, mount: &Path) -> Command {
        let mut command = group.command("python3");
        command.arg("-BS").arg(need::repository().join("tests/suites/failures/program_failures/main.py")).arg(how);
        command.arg(records.folder()).args([self.workload, self.role, self.name]).arg(mount.join(self.workload));
        command
    }
}

enum State {
    Running,
    /// The program has seen an error, and keeps trying until this time.
    Failing(Instant),
    Stopping,
}

pub(crate) struct Unit {
    pub(crate) program: Program,
    pub(crate) restarts: u64,
    mount: PathBuf,
    process: Child,
    /// Each start gets a new one, as under systemd.
    _group: Cgroup,
    errors_at_start: u64,
    state: State,
}

impl Unit {
    pub(crate) fn start(program: Program, records: &Records, mount: &Path, restarts: u64) -> Self {
        let group = Cgroup::create();
        let errors_at_start = records.errors(program.name);
        let mut command = program.command("unit", &group, records, mount);
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let process = command.spawn().unwrap();
        Self {
            program,
            restarts,
            mount: mount.to_owned(),
            process,
            _group: group,
            errors_at_start,
            state: State::Running,
        }
    }

    /// Whether it has seen an error since it was last started.
    pub(crate) fn has_failed(&self, records: &Records) -> bool {
        records.errors(self.program.name) > self.errors_at_start
    }

    /// Takes the next step of a restart, if one is due. Does not block.
    pub(crate) fn supervise(&mut self, records: &Records, rng: &mut Rng) {
        let has_stopped = self.has_stopped();
        match self.state {
            State::Running if self.has_failed(records) => {
                self.state = State::Failing(Instant::now() + Duration::from_millis(rng.between(300, 2000)));
            }
            State::Failing(due) if due <= Instant::now() => {
                self.stop();
                self.state = State::Stopping;
            }
            State::Stopping if has_stopped => {
                records.note(&format!("restarting {}", self.program.name));
                *self = Self::start(self.program, records, &self.mount, self.restarts + 1);
            }
            _ => {}
        }
    }

    /// Closes the program's input, upon which `main.py` kills all of its processes.
    pub(crate) fn stop(&mut self) {
        self.process.stdin = None;
    }

    pub(crate) fn has_stopped(&mut self) -> bool {
        self.process.try_wait().unwrap().is_some()
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        self.stop();
        // A process that waits for a hung daemon exits only when the test aborts the mount.
        let limit = Instant::now() + Duration::from_secs(5);
        while !self.has_stopped() && Instant::now() < limit {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
