//! Probes: system calls that the daemon makes on its own mount, to refresh and inspect a kernel inode.
//!
//! FUSE never tells a server whether the kernel applied a reply. A thread that made the request itself can look. That
//! thread is a worker of the [proxy](crate::proxy).
#![allow(unsafe_code)] // rustix has no `open_by_handle_at`.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use fs_core::attr::Ownership;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, SeekFrom, Statx, StatxFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::kernel::{NodeId, Notifier};
use crate::proxy::{self, Kind};
use crate::system::mountinfo::{self, FsId};

/// Concurrent probes. Each occupies a blocking thread, and invalidations need some of those too.
const RUNNING_MAX: usize = 256;
/// The type of a FUSE file handle without a parent.
const FILEID_INO64_GEN: i32 = 0x81;

/// The inode to probe.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target {
    pub(super) node: NodeId,
    pub(super) ino: u64,
    pub(super) generation: u64,
    /// The thread whose request waits for the probe.
    pub(super) requester: u32,
}

/// What a probe does before it reads the kernel's cached attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    Nothing,
    /// Makes the kernel send GETATTR and process the reply.
    Refresh,
    /// Waits until the inode lock is free.
    PassInodeLock,
}

/// What a probe found.
#[derive(Debug, Clone, Copy)]
pub(super) struct Finding {
    /// The kernel's `i_size`.
    pub(super) size: u64,
    pub(super) owner: Ownership,
    /// The size in the daemon's reply to the probe's GETATTR.
    pub(super) reported: Option<u64>,
}

/// Why a probe found nothing.
#[derive(Debug)]
pub(super) enum Failure {
    /// The daemon cannot open the inode.
    Unreachable(io::Error),
    /// The probe's request failed.
    Request(io::Error),
}

/// A probe as the proxy gets it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Call {
    fs: (u32, u32),
    /// The kernel's node ID.
    node: u64,
    ino: u64,
    generation: u64,
    requester: u32,
    action: Action,
}

/// Size, user and group; or the error number of the probe's request.
type Outcome = Result<(u64, u32, u32), i32>;

/// In the proxy: where the mount was last found.
static POINT: Mutex<PathBuf> = Mutex::new(PathBuf::new());

/// Runs probes.
#[derive(Debug)]
pub(super) struct Probes {
    fs: OnceLock<FsId>,
    kernel: OnceLock<Notifier>,
    /// The threads that are probing, each with the size that was reported to it.
    running: Mutex<Vec<(u32, Option<u64>)>>,
    permits: Arc<Semaphore>,
}

impl Default for Probes {
    fn default() -> Self {
        Self {
            fs: OnceLock::new(),
            kernel: OnceLock::new(),
            running: Mutex::default(),
            permits: Arc::new(Semaphore::new(RUNNING_MAX)),
        }
    }
}

impl Probes {
    pub(super) fn mounted_as(&self, fs: FsId) {
        self.fs.set(fs).ok();
    }

    pub(super) fn connect(&self, notifier: Notifier) {
        self.kernel.set(notifier).ok();
    }

    /// Whether a request of `thread` belongs to a probe.
    pub(super) fn is_probe(&self, thread: u32) -> bool {
        self.running.lock().iter().any(|(probe, _)| *probe == thread)
    }

    /// Records the size that is reported to `thread`, if that is a probe.
    pub(super) fn report(&self, thread: u32, size: u64) {
        if let Some((_, reported)) = self.running.lock().iter_mut().find(|(probe, _)| *probe == thread) {
            *reported = Some(size);
        }
    }

    /// Runs one probe. It runs to its end even if the future is dropped.
    pub(super) async fn run(self: &Arc<Self>, target: Target, action: Action) -> Result<Finding, Failure> {
        let id = self.kernel.get().and_then(|kernel| kernel.id_of(target.node).ok());
        let fs = self.fs.get().ok_or_else(|| Failure::Unreachable(io::ErrorKind::NotConnected.into()))?;
        let Target { node, ino, generation, requester } = target;
        let call = Call { fs: (fs.major, fs.minor), node: id.unwrap_or(node.0), ino, generation, requester, action };
        let lost = || Failure::Unreachable(io::Error::other("the probe thread ended"));
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_| lost())?;
        let probes = Arc::clone(self);
        let relay = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            probes.relay(call)
        });
        relay.await.map_err(|_| lost())?
    }

    fn relay(&self, call: Call) -> Result<Finding, Failure> {
        let mut reported = None;
        let observe = |thread, begins| {
            let mut running = self.running.lock();
            if begins {
                running.push((thread, None));
            } else {
                reported = running.extract_if(.., |(probe, _)| *probe == thread).find_map(|(_, size)| size);
            }
        };
        let request = serde_json::to_vec(&call).map_err(|error| Failure::Unreachable(error.into()))?;
        let reply = proxy::call_observed(Kind::Probe, &[&request], observe);
        let reply = reply.unwrap_or_else(|| Err(io::Error::other("the daemon has no proxy process")));
        let outcome: Outcome =
            reply.and_then(|reply| Ok(serde_json::from_slice(&reply)?)).map_err(Failure::Unreachable)?;
        let (size, uid, gid) = outcome.map_err(|errno| Failure::Request(io::Error::from_raw_os_error(errno)))?;
        Ok(Finding { size, owner: Ownership { uid, gid }, reported })
    }
}

/// The proxy's side of a probe, on a thread with its own working directory. Holds no reference to the mount on return.
///
/// # Errors
/// The inode cannot be opened.
pub(crate) fn execute(request: &[u8]) -> io::Result<Vec<u8>> {
    let target: Call = serde_json::from_slice(request)?;
    let fs = FsId { major: target.fs.0, minor: target.fs.1 };
    let by_handle = open_mount(fs).and_then(|mount| open_by_handle(&mount, target));
    let inode = by_handle.or_else(|error| open_like_requester(fs, target).ok_or(error))?;
    let outcome: Outcome = act(&inode, target.action)
        .and_then(|()| stat(&inode, AtFlags::STATX_DONT_SYNC))
        .map(|stat| (stat.stx_size, stat.stx_uid, stat.stx_gid))
        .map_err(|error| error.raw_os_error().unwrap_or(libc::EIO));
    Ok(serde_json::to_vec(&outcome)?)
}

fn open_mount(fs: FsId) -> io::Result<OwnedFd> {
    let open = |point: &Path| {
        let mount = open_path(point).ok()?;
        stat(&mount, AtFlags::STATX_DONT_SYNC).is_ok_and(|stat| fs_of(&stat) == fs).then_some(mount)
    };
    let last = POINT.lock().clone();
    if let Some(mount) = open(&last) {
        return Ok(mount);
    }
    let mut mounts = mountinfo::read()?.into_iter().filter(|mount| mount.fs == fs);
    let found = mounts.find_map(|mount| Some((open(&mount.point)?, mount.point)));
    let (mount, point) = found.ok_or_else(|| io::Error::other("the mount is detached or covered"))?;
    *POINT.lock() = point;
    Ok(mount)
}

fn act(inode: &OwnedFd, action: Action) -> io::Result<()> {
    match action {
        Action::Nothing => {}
        Action::Refresh => drop(stat(inode, AtFlags::STATX_FORCE_SYNC)?),
        Action::PassInodeLock => {
            let path = format!("/proc/thread-self/fd/{}", inode.as_raw_fd());
            // This takes the lock and then fails, without opening the file. A read-only mount refuses it too early.
            if rustix::fs::removexattr(&path, "lunfs.probe") == Err(Errno::ROFS) {
                let file = rustix::fs::open(&path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
                rustix::fs::seek(file, SeekFrom::End(0))?;
            }
        }
    }
    Ok(())
}

fn stat(inode: &OwnedFd, sync: AtFlags) -> io::Result<Statx> {
    Ok(rustix::fs::statx(inode, c"", AtFlags::EMPTY_PATH | sync, StatxFlags::BASIC_STATS)?)
}

const fn fs_of(stat: &Statx) -> FsId {
    FsId { major: stat.stx_dev_major, minor: stat.stx_dev_minor }
}

/// `O_PATH` sends no request, breaks no lease and causes no inotify event.
fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

fn open_by_handle(mount: &OwnedFd, target: Call) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Handle {
        len_bytes: u32,
        kind: i32,
        words: [u32; 3],
    }
    let low = |number: u64| u32::try_from(number & u64::from(u32::MAX)).unwrap_or(0);
    let words = [low(target.node >> 32), low(target.node), low(target.generation)];
    let mut handle = Handle { len_bytes: 12, kind: FILEID_INO64_GEN, words };
    // The call refuses an `O_PATH` descriptor as the mount, but accepts the working directory.
    rustix::process::fchdir(mount)?;
    let flags = libc::O_PATH | libc::O_CLOEXEC;
    // SAFETY: `handle` has the layout of `struct file_handle` with the length that it states, and outlives the call.
    let fd = unsafe { libc::syscall(libc::SYS_open_by_handle_at, libc::AT_FDCWD, &raw mut handle, flags) };
    let opened = match i32::try_from(fd) {
        // SAFETY: the descriptor is new, and nothing else owns it.
        Ok(fd @ 0..) => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    };
    rustix::process::chdir("/")?;
    opened
}

/// Finds the inode among the requester's descriptors. This needs neither a visible mount nor `CAP_DAC_READ_SEARCH`.
fn open_like_requester(fs: FsId, target: Call) -> Option<OwnedFd> {
    let is_target = |stat: Statx| fs_of(&stat) == fs && stat.stx_ino == target.ino;
    let links = std::fs::read_dir(format!("/proc/{}/fd", target.requester)).ok()?.flatten().map(|link| link.path());
    links
        .filter(|link| rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).is_ok_and(is_target))
        .filter_map(|link| open_path(&link).ok())
        // The requester may have reused the number meanwhile.
        .find(|inode| stat(inode, AtFlags::STATX_DONT_SYNC).is_ok_and(is_target))
}
