//! Runs probes, the daemon's system calls on its own mount, on a worker thread of the [proxy](fuse::proxy) process.
//!
//! This file has both sides: the daemon sends a `ProbeRequest` as JSON, and the proxy serves it in `execute`.
#![allow(unsafe_code)] // rustix has no `open_by_handle_at`.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use fs_core::types::attr::{Ownership, Timestamp};
use fuse::caller::{DataRequest, ThreadState};
use fuse::proxy::{self, CallKind};
use fuse::{FuseNodeId, Notifier};
use mounts::mountinfo::{self, FsId};
use parking_lot::Mutex;
use rustix::fs::{Advice, AtFlags, CWD, Mode, OFlags, SeekFrom, Statx, StatxFlags, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use support::proc;
use tokio::sync::Semaphore;

use crate::coherence::kernel::{self, Action, AttributeSnapshot, MountProbe, PROBE_ATIME, ProbeError, ReadBuffer};

/// Limit the concurrent probes that can wait for a lock, and those that cannot. Each occupies a blocking thread, and
/// invalidations need some of those too.
const WAITING_MAX: usize = 256;
const IMMEDIATE_MAX: usize = 32;
/// The same for the lookups of moved directories, which must not keep the other probes waiting.
const MOVES_MAX: usize = 16;
/// A forced lookup counts as failed if it has neither ended nor blocked after this time.
const LOOKUP_MAX: Duration = Duration::from_secs(2);
/// The interval at which the thread of a forced lookup is inspected.
const LOOKUP_POLL: Duration = Duration::from_millis(5);
/// How much of a writer's buffer one message of the proxy carries. JSON takes up to four bytes for each.
const SOURCE_PIECE_BYTES: usize = (proxy::MESSAGE_MAX_BYTES - 64) / 4;
/// The type of a FUSE file handle without a parent.
const FILEID_INO64_GEN: i32 = 0x81;

/// The inode and action of a probe, as sent to the proxy.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct ProbeTarget {
    fs: (u32, u32),
    /// The kernel's node ID.
    node: u64,
    ino: u64,
    generation: u64,
    requester: u32,
    action: Action,
}

#[derive(Debug, Serialize, Deserialize)]
enum ProbeRequest {
    Inode(ProbeTarget),
    /// The directory, the name, and the inode to hold meanwhile.
    Lookup(ProbeTarget, Vec<u8>, Option<ProbeTarget>),
    Buffer(DataRequest),
    Source(DataRequest),
}

/// Size, user, group, mode and ctime; or the error number of the probe's request.
type ProbeResult = Result<(u64, u32, u32, u16, (i64, u32)), i32>;

/// In the proxy: the mount point at which the mount was last found.
static MOUNT_POINT: Mutex<PathBuf> = Mutex::new(PathBuf::new());

/// Limits the concurrent probes. One that waits for no lock does not queue behind those that do.
#[derive(Debug)]
pub(super) struct ProbeRunner {
    waiting: Arc<Semaphore>,
    immediate: Arc<Semaphore>,
    moves: Arc<Semaphore>,
}

impl Default for ProbeRunner {
    fn default() -> Self {
        let [waiting, immediate, moves] = [WAITING_MAX, IMMEDIATE_MAX, MOVES_MAX].map(Semaphore::new).map(Arc::new);
        Self { waiting, immediate, moves }
    }
}

impl ProbeRunner {
    /// Runs `probe` in the proxy. `node` is the kernel's node ID of the inode.
    pub(super) fn run(
        &self,
        fs: Option<FsId>,
        node: u64,
        probe: Arc<MountProbe>,
    ) -> kernel::KernelCall<Result<AttributeSnapshot, ProbeError>> {
        let permits = if matches!(probe.action, Action::Nothing) { &self.immediate } else { &self.waiting };
        let permit = Arc::clone(permits).acquire_owned();
        Box::pin(async move {
            let fs = fs.ok_or_else(|| ProbeError::Unreachable(io::ErrorKind::NotConnected.into()))?;
            let MountProbe { ino, generation, requester, action, .. } = *probe;
            let call = ProbeTarget { fs: (fs.major, fs.minor), node, ino, generation, requester, action };
            let permit = permit.await;
            let relay = tokio::task::spawn_blocking(move || (relay(call, &probe), permit).0);
            relay.await.map_err(|error| ProbeError::Unreachable(error.into()))?
        })
    }

    /// See [`kernel::Kernel::look_up`].
    pub(super) fn look_up(&self, directory: Option<InodeAddress>, name: Vec<u8>) -> kernel::KernelCall<bool> {
        let permit = Arc::clone(&self.moves).acquire_owned();
        Box::pin(async move {
            let Some(InodeAddress { fs, node, ino, generation, requester }) = directory else { return true };
            let target = ProbeTarget { fs, node, ino, generation, requester, action: Action::Nothing };
            let permit = permit.await;
            let relay = move || (call_proxy(&ProbeRequest::Lookup(target, name, None), |_, _| {}), permit).0;
            !matches!(tokio::task::spawn_blocking(relay).await, Ok(Ok(Err::<(), i32>(libc::ESTALE))))
        })
    }
}

fn call_proxy<T: serde::de::DeserializeOwned>(request: &ProbeRequest, observe: impl FnMut(u32, bool)) -> io::Result<T> {
    let reply = proxy::call_observed(CallKind::Probe, &[&serde_json::to_vec(request)?], observe);
    Ok(serde_json::from_slice(&reply.unwrap_or_else(|| Err(io::Error::other("the daemon has no proxy process")))?)?)
}

fn relay(call: ProbeTarget, probe: &MountProbe) -> Result<AttributeSnapshot, ProbeError> {
    let observe = |thread, begins| probe.thread.store(if begins { thread } else { 0 }, Ordering::SeqCst);
    let outcome: ProbeResult = call_proxy(&ProbeRequest::Inode(call), observe).map_err(ProbeError::Unreachable)?;
    let (size, uid, gid, mode, (sec, nsec)) = outcome.map_err(|errno| ProbeError::Request(fuse::Errno(errno)))?;
    let owner = Ownership { uid, gid };
    let ctime = Timestamp { sec, nsec };
    Ok(AttributeSnapshot { size, owner, permissions: u32::from(mode) & 0o7777, ctime })
}

/// See [`kernel::Kernel::force_lookup`]. Blocks.
pub(super) fn force_lookup(notifier: &Notifier, fs: FsId, probe: &Arc<MountProbe>) -> bool {
    let (Some(lookup), Ok(node)) = (&probe.lookup, notifier.id_of(probe.node)) else { return false };
    let MountProbe { ino, generation, requester, action, .. } = **probe;
    let directory = ProbeTarget { fs: (fs.major, fs.minor), node, ino, generation, requester, action };
    let held = lookup.target.lock().and_then(|it| {
        Some(ProbeTarget {
            node: notifier.id_of(it.node).ok()?,
            ino: it.node.0,
            generation: it.generation,
            ..directory
        })
    });
    let relayed = Arc::clone(probe);
    let (sender, result) = mpsc::channel();
    let relay = move || {
        let is_done = held.is_some() && relay_lookup(&relayed, directory, held);
        sender.send(is_done || relay_lookup(&relayed, directory, None))
    };
    // The lookup can block for long, so it must not occupy a pool thread that an invalidation needs.
    if std::thread::Builder::new().spawn(relay).is_err() {
        return false;
    }
    let began = Instant::now();
    let mut previous = None;
    while began.elapsed() < LOOKUP_MAX {
        match result.recv_timeout(LOOKUP_POLL) {
            Err(RecvTimeoutError::Timeout) => {}
            outcome => return outcome == Ok(true),
        }
        // The thread waits interruptibly for replies. After its permission check, nothing else but the directory's
        // inode lock blocks it.
        let state = lookup.is_revalidating().then(|| ThreadState::of(probe.thread.load(Ordering::SeqCst)));
        if matches!(state, Some(ThreadState::Blocked { .. })) && state == previous {
            return true;
        }
        previous = state;
    }
    false
}

/// Has the proxy make a forced lookup while it holds the inode `held`. Returns whether it has revalidated the dentry.
fn relay_lookup(probe: &MountProbe, directory: ProbeTarget, held: Option<ProbeTarget>) -> bool {
    let Some(lookup) = &probe.lookup else { return false };
    lookup.target.lock().take_if(|_| held.is_none());
    let observe = |thread, begins| {
        if begins {
            // Opening by handle checks the permissions of the mount's root.
            lookup.checks.store(-i32::from(held.is_some() && probe.node == FuseNodeId::ROOT), Ordering::SeqCst);
        }
        probe.thread.store(if begins { thread } else { 0 }, Ordering::SeqCst);
    };
    let request = ProbeRequest::Lookup(directory, lookup.name.to_vec(), held);
    // The daemon intends that error.
    matches!(call_proxy(&request, observe), Ok(Ok(()) | Err(libc::ESTALE))) && lookup.is_revalidating()
}

/// The proxy's side of a lookup. The inner error is the error number of the lookup itself.
fn look_up(directory: ProbeTarget, name: &[u8], held: Option<ProbeTarget>) -> io::Result<Result<(), i32>> {
    let mount = open_mount(FsId { major: directory.fs.0, minor: directory.fs.1 })?;
    let _held = held.map(|inode| open_by_handle(&mount, inode)).transpose()?;
    let is_root = stat(&mount, AtFlags::STATX_DONT_SYNC)?.stx_ino == directory.ino;
    let directory = if is_root { mount } else { open_by_handle(&mount, directory)? };
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(directory, name, flags, Mode::empty()).map(drop).map_err(Errno::raw_os_error))
}

/// Has the proxy find the parts of a READ's buffer that are shared mappings of this mount. Blocks.
pub(super) fn find_buffer(read: DataRequest) -> ReadBuffer {
    match call_proxy(&ProbeRequest::Buffer(read), |_, _| {}) {
        Ok(Ok(parts)) => ReadBuffer { parts, candidates: Vec::new() },
        Ok(Err(candidates)) => ReadBuffer { parts: Vec::new(), candidates },
        Err(_) => ReadBuffer::default(),
    }
}

/// Has the proxy copy the data of a WRITE from the caller's buffer. Blocks.
pub(super) fn copy_buffer(write: DataRequest) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    for done in (0..write.len).step_by(SOURCE_PIECE_BYTES) {
        let piece = DataRequest {
            offset: write.offset + done,
            len: (write.len - done).min(SOURCE_PIECE_BYTES as u64),
            ..write
        };
        data.extend(call_proxy::<Option<Vec<u8>>>(&ProbeRequest::Source(piece), |_, _| {}).ok()??);
    }
    Some(data)
}

/// The proxy's side of a probe, on a thread with its own working directory. Holds no reference to the mount on return.
///
/// # Errors
/// The inode cannot be opened.
pub fn execute(request: &[u8]) -> io::Result<Vec<u8>> {
    let target = match serde_json::from_slice(request)? {
        ProbeRequest::Inode(target) => target,
        ProbeRequest::Lookup(target, name, held) => return Ok(serde_json::to_vec(&look_up(target, &name, held)?)?),
        ProbeRequest::Buffer(read) => return Ok(serde_json::to_vec(&read.destinations())?),
        ProbeRequest::Source(write) => return Ok(serde_json::to_vec(&write.source())?),
    };
    let inode = open_target(target)?;
    let outcome: ProbeResult = run_action(&inode, target.action)
        .and_then(|()| stat(&inode, AtFlags::STATX_DONT_SYNC))
        .map(|stat| {
            (stat.stx_size, stat.stx_uid, stat.stx_gid, stat.stx_mode, (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec))
        })
        .map_err(|error| error.raw_os_error().unwrap_or(libc::EIO));
    Ok(serde_json::to_vec(&outcome)?)
}

fn open_target(target: ProbeTarget) -> io::Result<OwnedFd> {
    let fs = FsId { major: target.fs.0, minor: target.fs.1 };
    let by_handle = open_mount(fs).and_then(|mount| open_by_handle(&mount, target));
    by_handle.or_else(|error| open_through_requester(fs, target).ok_or(error))
}

/// An inode that the kernel holds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct InodeAddress {
    pub fs: (u32, u32),
    /// The kernel's node ID.
    pub node: u64,
    pub ino: u64,
    pub generation: u64,
    /// A thread that may have it open.
    pub requester: u32,
}

/// Opens an inode with `O_PATH`. Not for a thread of the daemon, because it may send requests.
pub fn open_inode(InodeAddress { fs, node, ino, generation, requester }: InodeAddress) -> io::Result<OwnedFd> {
    open_target(ProbeTarget { fs, node, ino, generation, requester, action: Action::Nothing })
}

fn open_mount(fs: FsId) -> io::Result<OwnedFd> {
    let open = |point: &Path| {
        let mount = open_path(point).ok()?;
        stat(&mount, AtFlags::STATX_DONT_SYNC).is_ok_and(|stat| fs_of(&stat) == fs).then_some(mount)
    };
    let last = MOUNT_POINT.lock().clone();
    if let Some(mount) = open(&last) {
        return Ok(mount);
    }
    let mut mounts = mountinfo::read()?.into_iter().filter(|mount| mount.fs == fs);
    let found = mounts.find_map(|mount| Some((open(&mount.point)?, mount.point)));
    let (mount, point) = found.ok_or_else(|| io::Error::other("the mount is detached or covered"))?;
    *MOUNT_POINT.lock() = point;
    Ok(mount)
}

fn run_action(inode: &OwnedFd, action: Action) -> io::Result<()> {
    let path = format!("/proc/thread-self/fd/{}", inode.as_raw_fd());
    let open = || rustix::fs::open(&path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    match action {
        Action::Nothing => {}
        Action::Apply => {
            let times = Timestamps {
                last_access: Timespec { tv_sec: PROBE_ATIME.sec, tv_nsec: PROBE_ATIME.nsec.into() },
                last_modification: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
            };
            match rustix::fs::utimensat(inode, c"", &times, AtFlags::EMPTY_PATH) {
                Err(Errno::ROFS) => drop(stat(inode, AtFlags::STATX_FORCE_SYNC)?),
                applied => applied?,
            }
        }
        Action::DropPages { from } => {
            let file = open()?;
            let advised = rustix::fs::fadvise(&file, from, None, Advice::DontNeed);
            // close(2) takes the inode lock, which the request that waits for this probe may hold.
            std::thread::Builder::new().spawn(move || drop(file))?;
            advised?;
        }
        Action::Refresh | Action::Read => drop(stat(inode, AtFlags::STATX_FORCE_SYNC)?),
        Action::PassInodeLock => {
            // This takes the inode lock and then fails, without opening the file. The kernel checks no permission in
            // that namespace, so it sends no GETATTR, whose reply could drop the file's pages. A read-only mount
            // refuses the call before taking the lock, so a seek to the end takes the lock there.
            match rustix::fs::removexattr(&path, "system.lunfs.probe") {
                Err(Errno::ROFS) => drop(rustix::fs::seek(open()?, SeekFrom::End(0))?),
                // These precede the lock.
                Err(error @ (Errno::NOENT | Errno::NOMEM)) => return Err(error.into()),
                _ => {}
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

fn open_by_handle(mount: &OwnedFd, target: ProbeTarget) -> io::Result<OwnedFd> {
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
fn open_through_requester(fs: FsId, target: ProbeTarget) -> Option<OwnedFd> {
    let is_target = |stat: Statx| fs_of(&stat) == fs && stat.stx_ino == target.ino;
    let links = proc::open_files(target.requester).ok()?.into_iter();
    links
        .filter(|link| rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).is_ok_and(is_target))
        .filter_map(|link| open_path(&link).ok())
        // The requester may have reused the descriptor number meanwhile.
        .find(|inode| stat(inode, AtFlags::STATX_DONT_SYNC).is_ok_and(is_target))
}
