//! Probes: system calls that the daemon makes on its own mount, to refresh and inspect a kernel inode.
//!
//! FUSE never tells a server whether the kernel applied a reply. A thread that made the request itself can look.
#![allow(unsafe_code)] // rustix has no `open_by_handle_at`, and closing descriptors by number is unsafe.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};

use fs_core::attr::Ownership;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, SeekFrom, Statx, StatxFlags};
use rustix::io::Errno;
use tokio::sync::Semaphore;

use crate::kernel::{NodeId, Notifier};
use crate::system::mountinfo::{self, FsId};

/// Concurrent probes. Each occupies a blocking thread, and invalidations need some of those too.
const RUNNING_MAX: usize = 256;
/// Probe threads that are kept for reuse.
const IDLE_MAX: usize = 4;
const STACK_BYTES: usize = 256 << 10;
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

type Job = Box<dyn FnOnce() + Send>;

/// Runs probes.
#[derive(Debug)]
pub(super) struct Probes {
    fs: OnceLock<FsId>,
    kernel: OnceLock<Notifier>,
    /// Where the mount was last found.
    point: Mutex<PathBuf>,
    idle: Mutex<Vec<Sender<Job>>>,
    /// The threads that are probing, each with the size that was reported to it.
    running: Mutex<Vec<(u32, Option<u64>)>>,
    permits: Arc<Semaphore>,
}

impl Default for Probes {
    fn default() -> Self {
        Self {
            fs: OnceLock::new(),
            kernel: OnceLock::new(),
            point: Mutex::default(),
            idle: Mutex::default(),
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
        let target = Target { node: id.map_or(target.node, NodeId), ..target };
        let lost = || Failure::Unreachable(io::Error::other("the probe thread ended"));
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_| lost())?;
        let probes = Arc::clone(self);
        // A probe thread cannot wake a task: that may write to a descriptor of the runtime.
        let relay = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let idle = probes.idle.lock().pop();
            let thread = idle.map_or_else(start_thread, Ok).map_err(Failure::Unreachable)?;
            let ((sender, result), own) = (channel(), Arc::clone(&probes));
            thread.send(Box::new(move || drop(sender.send(own.probe(target, action))))).map_err(|_| lost())?;
            let result = result.recv().map_err(|_| lost())?;
            let mut idle = probes.idle.lock();
            if idle.len() < IDLE_MAX {
                idle.push(thread);
            }
            result
        });
        relay.await.map_err(|_| lost())?
    }

    /// On a probe thread. Holds no reference to the mount on return.
    fn probe(&self, target: Target, action: Action) -> Result<Finding, Failure> {
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        self.running.lock().push((thread, None));
        let cached = self.open(target).map_err(Failure::Unreachable).and_then(|inode| {
            act(&inode, action).and_then(|()| stat(&inode, AtFlags::STATX_DONT_SYNC)).map_err(Failure::Request)
        });
        let reported = self.running.lock().extract_if(.., |(probe, _)| *probe == thread).find_map(|(_, size)| size);
        cached.map(|stat| Finding {
            size: stat.stx_size,
            owner: Ownership { uid: stat.stx_uid, gid: stat.stx_gid },
            reported,
        })
    }

    fn open(&self, target: Target) -> io::Result<OwnedFd> {
        let fs = *self.fs.get().ok_or(io::ErrorKind::NotConnected)?;
        let by_handle = self.open_mount(fs).and_then(|mount| open_by_handle(&mount, target));
        by_handle.or_else(|error| open_like_requester(fs, target).ok_or(error))
    }

    fn open_mount(&self, fs: FsId) -> io::Result<OwnedFd> {
        let open = |point: &Path| {
            let mount = open_path(point).ok()?;
            stat(&mount, AtFlags::STATX_DONT_SYNC).is_ok_and(|stat| fs_of(&stat) == fs).then_some(mount)
        };
        let last = self.point.lock().clone();
        if let Some(mount) = open(&last) {
            return Ok(mount);
        }
        let mut mounts = mountinfo::read()?.into_iter().filter(|mount| mount.fs == fs);
        let found = mounts.find_map(|mount| Some((open(&mount.point)?, mount.point)));
        let (mount, point) = found.ok_or_else(|| io::Error::other("the mount is detached or covered"))?;
        *self.point.lock() = point;
        Ok(mount)
    }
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

fn open_by_handle(mount: &OwnedFd, target: Target) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Handle {
        len_bytes: u32,
        kind: i32,
        words: [u32; 3],
    }
    let low = |number: u64| u32::try_from(number & u64::from(u32::MAX)).unwrap_or(0);
    let words = [low(target.node.0 >> 32), low(target.node.0), low(target.generation)];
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
fn open_like_requester(fs: FsId, target: Target) -> Option<OwnedFd> {
    let is_target = |stat: Statx| fs_of(&stat) == fs && stat.stx_ino == target.ino;
    let links = std::fs::read_dir(format!("/proc/{}/fd", target.requester)).ok()?.flatten().map(|link| link.path());
    links
        .filter(|link| rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).is_ok_and(is_target))
        .filter_map(|link| open_path(&link).ok())
        // The requester may have reused the number meanwhile.
        .find(|inode| stat(inode, AtFlags::STATX_DONT_SYNC).is_ok_and(is_target))
}

/// Starts a thread with its own working directory and its own, empty descriptor table.
///
/// If the daemon is killed during a probe, the thread cannot exit until the guardian has replied. It must
/// not keep the daemon's descriptors open meanwhile: the guardian and the peers detect the death by their closing.
fn start_thread() -> io::Result<Sender<Job>> {
    let ((jobs, queue), (started, start)) = (channel::<Job>(), channel());
    std::thread::Builder::new().name("lunfs-probe".to_owned()).stack_size(STACK_BYTES).spawn(move || {
        let isolated = isolate();
        let is_isolated = isolated.is_ok();
        if started.send(isolated).is_ok() && is_isolated {
            queue.iter().for_each(|job| job());
        }
    })?;
    start.recv().map_err(io::Error::other)?.map(|()| jobs)
}

fn isolate() -> io::Result<()> {
    // SAFETY: this thread uses only the descriptors that it opens afterwards, and passes none to another thread.
    if unsafe { libc::unshare(libc::CLONE_FILES | libc::CLONE_FS) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let links = std::fs::read_dir("/proc/thread-self/fd")?.flatten();
    let copies: Vec<i32> = links.filter_map(|link| link.file_name().to_str()?.parse().ok()).collect();
    for fd in copies {
        // SAFETY: the table is this thread's copy, and no value on this thread owns one of its descriptors.
        unsafe { libc::close(fd) };
    }
    Ok(())
}
