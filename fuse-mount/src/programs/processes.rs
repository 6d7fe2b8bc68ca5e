//! The processes of this host, as `/proc` shows them. All calls may block, and none sends a request to a FUSE mount.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::time::{ClockId, clock_gettime};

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
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    fn running(&self, pid: u32) -> Option<Running> {
        parse_stat(pid, &text(pid, "stat")?)
    }

    fn family(&self, thread: u32) -> Option<Family> {
        let status = text(thread, "status")?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
        let number = |name| field(name)?.split_ascii_whitespace().next()?.parse().ok();
        let (process, parent, session) = (number("Tgid:")?, number("PPid:")?, number("NSsid:").unwrap_or(0));
        let is_kernel = parent == KTHREADD && field("VmSize:").is_none() && number("Kthread:") != Some(0);
        Some(Family { process, parent, session, name: field("Name:")?.to_owned(), is_kernel })
    }

    fn open_files(&self, pid: u32, device: Device) -> Vec<(u64, bool)> {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().map(|entry| entry.path());
        let links = ["cwd", "root", "exe"].into_iter().map(|link| format!("/proc/{pid}/{link}").into()).chain(files);
        let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
        let describe = |link: PathBuf| {
            let stat = rustix::fs::statx(CWD, &link, flags, StatxFlags::empty()).ok()?;
            // The mode of a descriptor's link shows its access mode.
            let is_rdwr = || link.symlink_metadata().is_ok_and(|it| it.mode() & 0o777 == 0o700);
            ((stat.stx_dev_major, stat.stx_dev_minor) == device).then(|| (stat.stx_ino, is_rdwr()))
        };
        links.filter_map(describe).collect()
    }

    fn mappings(&self, pid: u32, (major, minor): Device) -> Vec<(u64, bool)> {
        let device = format!("{major:02x}:{minor:02x}");
        let mapping = |line: &str| match line.split(' ').take(5).collect::<Vec<_>>()[..] {
            [_, access, _, on, inode] if on == device => {
                Some((inode.parse().ok()?, access.contains('w') && access.ends_with('s')))
            }
            _ => None,
        };
        text(pid, "maps").unwrap_or_default().lines().filter_map(mapping).collect()
    }

    fn control_group(&self, thread: u32) -> Option<u64> {
        let groups = text(thread, "cgroup")?;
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

pub(crate) fn text(pid: u32, file: &str) -> Option<String> {
    fs::read(format!("/proc/{pid}/{file}")).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

fn parse_stat(pid: u32, stat: &str) -> Option<Running> {
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
    // A process whose main thread has ended looks like a zombie.
    let has_exited = matches!(*fields.first()?, "Z" | "X") && matches!(*fields.get(17)?, "0" | "1");
    let (parent, started) = (fields.get(1)?.parse().ok()?, fields.get(19)?.parse().ok()?);
    (!has_exited).then(|| Running { pid, parent, started, name: name.to_owned() })
}

/// Whether a thread is blocked in one of these system calls.
pub(crate) fn is_in_call(thread: u32, calls: &[libc::c_long]) -> bool {
    text(thread, "syscall")
        .and_then(|call| call.split(' ').next()?.parse().ok())
        .is_some_and(|call| calls.contains(&call))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stat(name: &str, state: char, threads: u32) -> String {
        format!("7 ({name}) {state} 3 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 4711 0 0\n")
    }

    #[test]
    fn a_zombie_has_exited_unless_it_has_other_threads() {
        assert_eq!(parse_stat(7, &stat("a", 'Z', 1)), None);
        assert!(parse_stat(7, &stat("a", 'Z', 2)).is_some());
        let proc = Proc(node::admin::runtime().unwrap().handle().clone());
        let own = proc.running(std::process::id()).unwrap();
        let family = proc.family(rustix::thread::gettid().as_raw_pid().cast_unsigned()).unwrap();
        assert_eq!((family.process, family.parent), (own.pid, own.parent));
        assert!(own.started <= now_ticks());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_name_cannot_forge_the_other_fields(name in "[() Z0-9\n]{0,15}", cut in 0_usize..80) {
            let stat = stat(&name, 'S', 1);
            prop_assert_eq!(parse_stat(7, &stat), Some(Running { pid: 7, parent: 3, started: 4711, name }));
            parse_stat(7, stat.get(..cut).unwrap_or_default());
        }
    }
}
