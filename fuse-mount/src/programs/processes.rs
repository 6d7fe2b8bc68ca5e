//! Reads the processes of this host from `/proc`. All calls may block, and none sends a request to a FUSE mount.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags};
use support::proc::{self, Status};

/// The mount points of cgroup v2, in the unified and in the hybrid layout.
const CGROUP_ROOTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// The parent of all kernel threads.
const KTHREADD: u32 = 2;

/// The device number of a filesystem.
pub type DeviceNumber = (u32, u32);

/// A shared or private mapping of a file.
#[derive(Debug, Clone, Copy)]
pub struct Mapped {
    pub inode: u64,
    pub is_shared: bool,
    /// The mapping is shared and writable.
    pub can_store: bool,
}

/// The process of a thread, with its parent, session and control group. An ID is 0 if it lies outside the daemon's PID
/// namespace.
#[derive(Debug, Clone, Default)]
pub struct ProcessInfo {
    pub process: u32,
    pub parent: u32,
    pub session: u32,
    /// The ID of its control group.
    pub group: Option<u64>,
    pub name: String,
    pub is_kernel: bool,
    pub has_exited: bool,
}

/// The processes of a host: `Proc`, or a simulation's model.
pub trait ProcessTable: std::fmt::Debug + Send + Sync {
    fn all(&self) -> Vec<u32>;
    fn process_info(&self, thread: u32) -> Option<ProcessInfo>;
    /// The inodes of `device` that a process has as open files, working directory, root or executable. Each comes with
    /// whether it is open `O_RDWR`.
    fn open_files(&self, pid: u32, device: DeviceNumber) -> Vec<(u64, bool)>;
    /// The process's mappings of files on `device`. May block while the process waits for a page.
    fn mappings(&self, pid: u32, device: DeviceNumber) -> Vec<Mapped>;
    /// Whether a thread belongs to this daemon, or is a proxy worker that executes one of its calls.
    fn is_own(&self, thread: u32) -> bool;
    /// Starts `work` on a thread that may block.
    fn spawn(&self, work: Box<dyn FnOnce() + Send>);
}

#[derive(Debug)]
pub(crate) struct Proc(pub tokio::runtime::Handle);

impl ProcessTable for Proc {
    fn all(&self) -> Vec<u32> {
        proc::pids().unwrap_or_default()
    }

    fn process_info(&self, thread: u32) -> Option<ProcessInfo> {
        // Read the group first, so that a process that exits meanwhile does not appear to have none.
        let group = control_group(thread);
        let status = Status::of(thread)?;
        let parent = status.number("PPid")?;
        Some(ProcessInfo {
            process: status.number("Tgid")?,
            parent,
            session: status.number("NSsid").unwrap_or(0),
            group,
            name: status.field("Name")?.to_owned(),
            is_kernel: (parent == KTHREADD || parent == 0 && thread == KTHREADD)
                && status.field("VmSize").is_none()
                && status.number("Kthread") != Some(0),
            has_exited: status.has_exited(),
        })
    }

    fn open_files(&self, pid: u32, device: DeviceNumber) -> Vec<(u64, bool)> {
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

    fn mappings(&self, pid: u32, device: DeviceNumber) -> Vec<Mapped> {
        let all = proc::Mapping::all(pid, device).into_iter();
        all.map(|it| Mapped { inode: it.ino, is_shared: it.is_shared, can_store: it.can_store }).collect()
    }

    fn is_own(&self, thread: u32) -> bool {
        fuse::proxy::is_own(thread)
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        self.0.spawn_blocking(work);
    }
}

fn control_group(thread: u32) -> Option<u64> {
    let groups = proc::text(thread, "cgroup").ok()?;
    let path = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    // The group is outside this cgroup namespace.
    if path.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    let root = CGROUP_ROOTS.iter().map(Path::new).find(|root| root.join("cgroup.controllers").exists())?;
    Some(root.join(path).metadata().ok()?.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_belongs_to_its_running_process() {
        let proc = Proc(node::admin::runtime().unwrap().handle().clone());
        let info = proc.process_info(rustix::thread::gettid().as_raw_pid().cast_unsigned()).unwrap();
        assert_eq!((info.process, info.parent), (std::process::id(), std::os::unix::process::parent_id()));
        assert!(!info.has_exited && !info.is_kernel);
    }
}
