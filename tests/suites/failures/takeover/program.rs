//! A process that runs Python expressions on a mount; see `program.py`.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command};
use std::rc::Rc;

use lunfs_tests::cgroup::Cgroup;

pub(super) struct Program {
    process: Child,
    group: Option<Rc<Cgroup>>,
}

impl Program {
    /// Starts it in a control group of its own.
    pub(super) fn on(dir: &Path) -> Self {
        Self::start(dir, Some(Rc::new(Cgroup::create())))
    }

    /// Starts it in the group of the test and the daemon, so it belongs to the test's process tree.
    pub(super) fn in_tree(dir: &Path) -> Self {
        Self::start(dir, None)
    }

    /// Starts another process of the same program.
    pub(super) fn sibling(&self, dir: &Path) -> Self {
        Self::start(dir, self.group.clone())
    }

    fn start(dir: &Path, group: Option<Rc<Cgroup>>) -> Self {
        let mut command = group.as_ref().map_or_else(|| Command::new("python3"), |group| group.command("python3"));
        command.args(["-c", include_str!("program.py")]).arg(dir).current_dir("/");
        Self { process: super::started(&mut command), group }
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Kills the process, and leaves the rest of its program running.
    pub(super) fn kill(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).ok();
    }

    /// `None`: the process has ended.
    pub(super) fn try_eval(&mut self, expression: &str) -> Option<String> {
        writeln!(self.process.stdin.as_mut().unwrap(), "{expression}").ok()?;
        let mut line = String::new();
        BufReader::new(self.process.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        (!line.is_empty()).then(|| line.trim_end().to_owned())
    }

    #[track_caller]
    pub(super) fn eval(&mut self, expression: &str) -> String {
        self.try_eval(expression).unwrap_or_else(|| panic!("the program has ended at {expression}"))
    }

    #[track_caller]
    pub(super) fn succeeds(&mut self, expressions: &[&str]) {
        for expression in expressions {
            let result = self.eval(expression);
            assert!(!result.starts_with('E'), "{expression}: {result}");
        }
    }

    #[track_caller]
    pub(super) fn gets(&mut self, result: &str, expressions: &[&str]) {
        for expression in expressions {
            assert_eq!(self.eval(expression), result, "{expression}");
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}
