//! Control groups, which make the processes of a test separate programs for the loss rule.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::mount::mountinfo;
use crate::need;

/// A process that waits for a hung daemon exits only when the test aborts the mount.
const EXIT_MAX: Duration = Duration::from_secs(5);

/// Dropping it kills its processes.
#[derive(Debug)]
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates a control group below that of the test, or skips the test.
    #[must_use]
    pub fn create() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let create = || {
            let root = mountinfo().into_iter().find(|line| line.fstype == "cgroup2")?.dir;
            let own = std::fs::read_to_string("/proc/self/cgroup").ok()?;
            let own = own.lines().find_map(|line| line.strip_prefix("0::/"))?;
            let name = format!("lunfs-test-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
            let path = root.join(own).join(name);
            std::fs::create_dir(&path).ok().map(|()| Self(path))
        };
        create().unwrap_or_else(|| need::skip("needs a writable cgroup v2 hierarchy"))
    }

    /// The file to which a process writes its ID to join the group.
    #[must_use]
    pub fn procs(&self) -> PathBuf {
        self.0.join("cgroup.procs")
    }

    /// A command that runs in the group.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", r#"echo $$ >"$0"; exec "$@""#]).arg(self.procs()).arg(program);
        command
    }

    /// Kills all processes of the group, and does not wait for them.
    pub fn kill(&self) {
        for pid in std::fs::read_to_string(self.procs()).unwrap_or_default().lines().flat_map(str::parse) {
            crate::scratch::kill(pid);
        }
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let started = Instant::now();
        while std::fs::remove_dir(&self.0).is_err() && started.elapsed() < EXIT_MAX {
            self.kill();
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
