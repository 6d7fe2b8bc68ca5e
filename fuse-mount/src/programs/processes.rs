//! The processes of this host, as `/proc` shows them. All calls may block, and none sends a request to a FUSE mount.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::time::{ClockId, clock_gettime};
use support::proc::{self, Stat, Status};

/// Where cgroup v2 is mounted: alone, or beside v1.
const CGROUP_ROOTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// The parent of all kernel threads.
const KTHREADD: u32 = 2;

/// The device number of a filesystem.
pub type Device = (u32, u32);

/// A process that has not exited.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub struct Running {
    pub pid: u32,
    pub parent: u32,
    /// In clock ticks since the boot. It distinguishes processes with the same PID.
    pub started: u64,
    pub name: String,
}

/// The process of a thread, and its relations. An ID is 0 if it lies outside the daemon's PID namespace.
#[derive(Debug, Clone, Default)]
#[doc(hidden)]
pub struct Family {
    pub process: u32,
    pub parent: u32,
    pub session: u32,
    pub name: String,
    pub is_kernel: bool,
}

/// `Proc`, or the programs of a simulation.
#[doc(hidden)]
pub trait Processes: std::fmt::Debug + Send + Sync {
    fn all(&self) -> Vec<u32>;
    /// Blocks while the process closes files in exec(2).
    fn running(&self, pid: u32) -> Option<Running>;

    fn family(&self, thread: u32) -> Option<Family>;
    /// The inodes of `device` that a process has as open files, working directory, root or executable, and whether
    /// each is open for reading and writing.
    fn open_files(&self, pid: u32, device: Device) -> Vec<(u64, bool)>;

    /// The inodes that it has mapped, and whether it can store to them. May block while the process waits for a page.
    fn mappings(&self, pid: u32, device: Device) -> Vec<(u64, bool)>;

    /// The inodes that any process has mapped shared and writable.
    fn all_shared_mappings(&self, device: Device) -> HashSet<u64> {
        let mappings = self.all().into_iter().flat_map(|pid| self.mappings(pid, device));
        mappings.filter_map(|(inode, is_shared)| is_shared.then_some(inode)).collect()
    }
    /// The ID of a thread's control group.
    fn control_group(&self, thread: u32) -> Option<u64>;
    /// Whether a thread belongs to this daemon or works for it.
    fn is_own(&self, thread: u32) -> bool;
    /// Starts `work` where it may block.
    fn spawn(&self, work: Box<dyn FnOnce() + Send>);
}

#[derive(Debug)]
pub(crate) struct Proc(pub(crate) tokio::runtime::Handle);

impl Processes for Proc {
    fn all(&self) -> Vec<u32> {
        proc::pids().unwrap_or_default()
    }

    fn running(&self, pid: u32) -> Option<Running> {
        let Stat { parent, started, name, has_exited, .. } = Stat::of(pid).ok()?;
        (!has_exited).then_some(Running { pid, parent, started, name })
    }

    fn family(&self, thread: u32) -> Option<Family> {
        let status = Status::of(thread)?;
        let (field, number) = (|name| status.field(name), |name| status.number(name));
        let (process, parent, session) = (number("Tgid")?, number("PPid")?, number("NSsid").unwrap_or(0));
        let is_kernel = parent == KTHREADD && field("VmSize").is_none() && number("Kthread") != Some(0);
        Some(Family { process, parent, session, name: field("Name")?.to_owned(), is_kernel })
    }

    fn open_files(&self, pid: u32, device: Device) -> Vec<(u64, bool)> {
        let files = proc::open_files(pid).unwrap_or_default();
        let links = ["cwd", "root", "exe"].into_iter().map(|link| proc::path(pid, link)).chain(files);
        let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
        let describe = |link: PathBuf| {
            let stat = rustix::fs::statx(CWD, &link, flags, StatxFlags::empty()).ok()?;
            // The mode of a descriptor's link shows its access mode.
            let is_rdwr = || link.symlink_metadata().is_ok_and(|it| it.mode() & 0o777 == 0o700);
            ((stat.stx_dev_major, stat.stx_dev_minor) == device).then(|| (stat.stx_ino, is_rdwr()))
        };
        links.filter_map(describe).collect()
    }

    fn mappings(&self, pid: u32, device: Device) -> Vec<(u64, bool)> {
        proc::Mapping::all(pid, device).iter().map(|it| (it.ino, it.can_store)).collect()
    }

    fn control_group(&self, thread: u32) -> Option<u64> {
        let groups = proc::text(thread, "cgroup").ok()?;
        let path = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
        // The group is outside this cgroup namespace.
        if path.components().any(|part| part == Component::ParentDir) {
            return None;
        }
        let root = CGROUP_ROOTS.iter().map(Path::new).find(|root| root.join("cgroup.controllers").exists())?;
        Some(root.join(path).metadata().ok()?.ino())
    }

    fn is_own(&self, thread: u32) -> bool {
        crate::proxy::is_own(thread)
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        self.0.spawn_blocking(work);
    }
}

/// The time since the boot, in clock ticks.
pub(super) fn now_ticks() -> u64 {
    let (now, rate) = (clock_gettime(ClockId::Boottime), rustix::param::clock_ticks_per_second());
    now.tv_sec.unsigned_abs() * rate + now.tv_nsec.unsigned_abs() * rate / 1_000_000_000
}

/// Whether a thread is blocked in one of these system calls.
pub(crate) fn is_in_call(thread: u32, calls: &[libc::c_long]) -> bool {
    proc::text(thread, "syscall")
        .ok()
        .and_then(|call| call.split(' ').next()?.parse().ok())
        .is_some_and(|call| calls.contains(&call))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_belongs_to_its_running_process() {
        let proc = Proc(node::admin::runtime().unwrap().handle().clone());
        let own = proc.running(std::process::id()).unwrap();
        let family = proc.family(rustix::thread::gettid().as_raw_pid().cast_unsigned()).unwrap();
        assert_eq!((family.process, family.parent), (own.pid, own.parent));
        assert!(own.started <= now_ticks());
    }
}
