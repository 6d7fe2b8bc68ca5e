//! A mount as mount(8) leaves it, whose daemon is replaced when it dies.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::command::{Outcome, run, until};
use crate::mount::{mount_lunfs, mountinfo, process_state};
use crate::need;
use crate::scratch::{Guard, Leftover, kill};

const WAIT_MAX: Duration = Duration::from_secs(120);

/// The PID of the last daemon that has registered for the mount on `dir`.
#[track_caller]
#[must_use]
pub fn daemon_at(dir: &Path) -> u32 {
    let number = mountinfo().into_iter().rfind(|line| line.dir == dir).expect("a mount").connection;
    let path = format!("/run/lunfs/{}:{}.json", number >> 20, number & 0xf_ffff);
    let mut pid = None;
    until("a daemon has registered", WAIT_MAX, || {
        let record: Option<Value> = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        pid = record.and_then(|record| u32::try_from(record["pid"].as_u64()?).ok());
        pid.is_some()
    });
    pid.unwrap()
}

/// Waits until a daemon other than `old` serves the mount on `dir`.
#[track_caller]
pub fn wait_for_successor(dir: &Path, old: u32) {
    until("a new daemon has taken over", WAIT_MAX, || daemon_at(dir) != old);
}

/// Dropping it aborts and detaches the mount, which ends its processes.
pub struct Detached {
    dir: PathBuf,
    _mounted: Guard,
}

impl Detached {
    /// Mounts `image` on the new directory `dir`.
    #[track_caller]
    #[must_use]
    pub fn mount(image: &Path, dir: PathBuf, options: &str) -> Self {
        std::fs::create_dir(&dir).unwrap();
        let mounted = Guard::new(Leftover::Mount(dir.clone()));
        mount_lunfs(image, &dir, options).ok();
        Self { dir, _mounted: mounted }
    }

    /// As [`Self::mount`], with another build of lunfs.
    #[track_caller]
    #[must_use]
    pub fn mount_of(program: &Path, image: &Path, dir: PathBuf, options: &str) -> Self {
        std::fs::create_dir(&dir).unwrap();
        let mounted = Guard::new(Leftover::Mount(dir.clone()));
        run(program, ["mount".as_ref(), image, &dir, "-o".as_ref(), options.as_ref()]).ok();
        Self { dir, _mounted: mounted }
    }

    /// The mount point.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A path below it.
    #[must_use]
    pub fn path(&self, relative: &str) -> PathBuf {
        self.dir.join(relative)
    }

    /// Kills the daemon, and returns its PID once its main thread has ended.
    #[track_caller]
    pub fn kill(&self) -> u32 {
        let pid = daemon_at(&self.dir);
        kill(pid);
        until("the killed daemon is gone", WAIT_MAX, || matches!(process_state(pid), None | Some('Z')));
        pid
    }

    /// Kills the daemon, and waits for the next one.
    #[track_caller]
    pub fn crash(&self) {
        wait_for_successor(&self.dir, self.kill());
    }

    /// Runs `lunfs restart --json`.
    #[track_caller]
    pub fn restart(&self) -> Outcome {
        run(need::lunfs(), ["restart".as_ref(), "--json".as_ref(), self.dir.as_os_str()])
    }

    /// Unmounts, and waits for the daemon.
    #[track_caller]
    pub fn umount(self) {
        run(need::lunfs(), ["umount".as_ref(), self.dir.as_os_str()]).ok();
    }
}
