//! Claims, which mark a disk as in use on this host and make conflicting local users fail.
//!
//! Invariants
//! * A claim lasts as long as its descriptor, and so as long as the last process that inherited it. A process that dies
//!   leaves nothing behind.
//! * A claim coordinates the processes of one host. It has no effect on other hosts.
//! * A loop device and its backing file are one disk: a claim on the device also covers its range of the file.
//! * While a block device is claimed, one claim (or the kernel, for its mount) has it open with `O_EXCL`, which is how
//!   wipefs, mkfs and fsck detect use. Shared claims recognise each other by their locks, and take over `O_EXCL` from
//!   each other.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::{FileType, FlockOperation, OFlags};
use rustix::io::Errno;

use crate::ofd::{self, LockType, Range, try_lock};

/// How many times a shared claim checks whether a device is free of other kinds of users, and the pause between checks.
/// Two claims that check at the same moment see each other as such a user, so one check is not enough.
const CHECKS_MAX: u32 = 20;
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How often a claim without `O_EXCL` tries to acquire it.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How many times [`await_successor`] probes the device at most, and how many probes in a row must find it busy. The
/// kernel releases the device of an unmounted filesystem asynchronously, so one probe is not enough.
const PROBES_MAX: u32 = 20;
const BUSY_PROBES: u32 = 3;

/// Which other users on this host a claim tolerates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// None: for a single mount, or a tool that changes the disk. The disk must be writable.
    Exclusive,
    /// Other shared claims: for several nodes on one host, or for readers.
    Shared,
}

/// Why a disk could not be claimed.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// A mount or another process on this host uses the disk.
    #[error("{}: in use on this machine (mounted, or opened exclusively by another program); unmount it or stop that program", path.display())]
    InUse {
        /// The disk.
        path: PathBuf,
    },
    /// The path does not exist.
    #[error("{}: no such device or file; check the name (lsblk lists the block devices)", path.display())]
    NotFound {
        /// The disk.
        path: PathBuf,
    },
    /// The operating system reported another error.
    #[error("{}: cannot open and lock the device", path.display())]
    Io {
        /// The disk.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
}

/// A claim on a disk. Dropping it releases the disk.
#[derive(Debug)]
pub struct Claim {
    /// Declared first: it uses `fd`, and must stop before that is closed.
    opener: Option<ExclusiveOpener>,
    /// Carries the OFD lock that other lunfs processes respect.
    fd: OwnedFd,
    /// The backing file, if the disk is a loop device.
    _backing: Option<OwnedFd>,
    /// The `O_EXCL` descriptor, which keeps mounts and other programs from using a block device.
    exclusive: Arc<OnceLock<OwnedFd>>,
    path: PathBuf,
}

impl Claim {
    /// Claims a block device or an image file. Does not wait.
    ///
    /// # Errors
    /// `InUse`, `NotFound`, `Io`.
    pub fn take(path: &Path, sharing: Sharing) -> Result<Self, ClaimError> {
        match sharing {
            Sharing::Exclusive => {
                let mut claim = Self::against_lunfs(path)?;
                claim.exclude_others()?;
                Ok(claim)
            }
            Sharing::Shared => {
                let failed = |source| claim_failed(path, source);
                let is_device = is_device(path).map_err(failed)?;
                let exclusive = if is_device { open_unless_shared(path).map_err(failed)? } else { None };
                let mut claim = Self::locked(path, sharing)?;
                claim.exclusive = Arc::new(exclusive.map_or_else(OnceLock::new, OnceLock::from));
                claim.keep_exclusive();
                Ok(claim)
            }
        }
    }

    /// Takes a shared claim on a device whose exclusive holder the caller knows to be harmless, such as the superblock
    /// of a dead lunfs mount. The claim acquires `O_EXCL` when that holder is gone.
    ///
    /// # Errors
    /// `InUse`, `NotFound`, `Io`.
    pub fn shared_with_holder(path: &Path) -> Result<Self, ClaimError> {
        let mut claim = Self::locked(path, Sharing::Shared)?;
        claim.keep_exclusive();
        Ok(claim)
    }

    /// Claims a disk against other lunfs processes only. Success proves that none of them uses the disk, even if
    /// another program or a mount does. Does not wait.
    ///
    /// # Errors
    /// `InUse`, `Io`.
    pub fn against_lunfs(path: &Path) -> Result<Self, ClaimError> {
        Self::locked(path, Sharing::Exclusive)
    }

    fn locked(path: &Path, sharing: Sharing) -> Result<Self, ClaimError> {
        let failed = |source| claim_failed(path, source);
        let (write, kind) = match sharing {
            Sharing::Exclusive => (true, LockType::Exclusive),
            Sharing::Shared => (false, LockType::Shared),
        };
        let fd = open(path, write, false).map_err(failed)?;
        try_lock(&fd, kind, Range::WHOLE).map_err(failed)?;
        // The backing file may have been renamed, or be unreachable for this process. It is then not locked.
        let backing = Backing::of(fd.as_fd()).and_then(|it| Some((open(&it.path, write, false).ok()?, it.range)));
        let backing = backing.map(|(file, range)| try_lock(&file, kind, range).map(|()| file));
        let backing = backing.transpose().map_err(failed)?;
        Ok(Self { opener: None, fd, _backing: backing, exclusive: Arc::default(), path: path.to_owned() })
    }

    /// Makes the kernel refuse mounts and other exclusive users of a device, until this claim is dropped or
    /// [`Claim::lend`] is called. Does nothing for an image file, or if this claim holds `O_EXCL` already.
    ///
    /// # Errors
    /// `InUse`, `Io`.
    pub fn exclude_others(&mut self) -> Result<(), ClaimError> {
        let failed = |source| claim_failed(&self.path, source);
        self.opener = None;
        if !self.excludes_others() && is_device(&self.path).map_err(failed)? {
            self.exclusive = Arc::new(open(&self.path, true, true).map_err(failed)?.into());
        }
        Ok(())
    }

    /// Acquires `O_EXCL` as soon as the current holder of the device releases it. Does not wait. Does nothing for an
    /// image file, or if this claim is the holder.
    pub fn keep_exclusive(&mut self) {
        let is_device = rustix::fs::fstat(&self.fd)
            .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::BlockDevice);
        if is_device && self.opener.is_none() && !self.excludes_others() {
            let started = ExclusiveOpener::start(self.fd.as_fd(), Arc::clone(&self.exclusive));
            self.opener = started.inspect_err(|error| {
                tracing::warn!(device = %self.path.display(), %error, "cannot start a thread; other programs may not see that the device is in use");
            }).ok();
        }
    }

    /// Releases `O_EXCL`, so that the kernel can take the device for the caller's mount. Other lunfs processes stay
    /// locked out.
    pub(crate) fn lend(&mut self) {
        self.opener = None;
        self.exclusive = Arc::default();
    }

    /// Lends the device to the kernel for `mount`. No other claim can have mounted it since this one acquired `O_EXCL`,
    /// so mount(2) creates a new superblock or fails. Returns `None`, without calling `mount`, if this claim is not the
    /// holder or another program keeps the device locked with flock(2).
    pub fn lend_for<T>(&mut self, mount: impl FnOnce() -> T) -> Option<T> {
        // Another claim may acquire O_EXCL before the kernel does. This lock keeps it from mounting first.
        let lock = || rustix::fs::flock(&self.fd, FlockOperation::NonBlockingLockExclusive).is_ok();
        let lock_or_pause = |_| {
            let is_locked = lock();
            if !is_locked {
                std::thread::sleep(CHECK_INTERVAL);
            }
            is_locked
        };
        if !self.excludes_others() || !(0..CHECKS_MAX).any(lock_or_pause) {
            return None;
        }
        self.lend();
        let mounted = mount();
        rustix::fs::flock(&self.fd, FlockOperation::Unlock).ok();
        Some(mounted)
    }

    /// Whether this claim itself has the block device open with `O_EXCL`.
    #[must_use]
    pub fn excludes_others(&self) -> bool {
        self.exclusive.get().is_some()
    }

    /// Access to the `O_EXCL` descriptor that this claim has, or acquires before its next [`Claim::lend`].
    #[must_use]
    pub fn exclusive_open(&self) -> ExclusiveOpen {
        ExclusiveOpen(Arc::downgrade(&self.exclusive))
    }

    /// Takes a result of [`ExclusiveOpen::share`] as this claim's `O_EXCL` descriptor, if it is of the same device.
    pub fn inherit(&mut self, exclusive: OwnedFd) {
        let number = |fd| rustix::fs::fstat(fd).map(|stat| stat.st_rdev);
        if number(exclusive.as_fd()) == number(self.fd.as_fd()) {
            self.opener = None;
            self.exclusive.set(exclusive).ok();
        }
    }
}

/// The `O_EXCL` descriptor of a shared claim. This does not keep it open.
#[derive(Debug)]
pub struct ExclusiveOpen(Weak<OnceLock<OwnedFd>>);

impl ExclusiveOpen {
    /// A copy that can outlive the claim, and then counts as a shared claim itself. `None` while the claim lacks the
    /// descriptor.
    #[must_use]
    pub fn share(&self) -> Option<OwnedFd> {
        let copy = self.0.upgrade()?.get()?.try_clone().ok()?;
        try_lock(&copy, LockType::Shared, Range::WHOLE).ok().map(|()| copy)
    }
}

/// A thread that opens a device with `O_EXCL` once that is possible. The kernel has no notification for it.
#[derive(Debug)]
struct ExclusiveOpener {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl ExclusiveOpener {
    fn start(device: BorrowedFd<'_>, exclusive: Arc<OnceLock<OwnedFd>>) -> io::Result<Self> {
        // The device's path may refer to another disk later.
        let path = PathBuf::from(format!("/proc/self/fd/{}", device.as_raw_fd()));
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::Builder::new().name("lunfs-claim".to_owned()).spawn(move || {
            loop {
                if let Ok(fd) = open(&path, false, true) {
                    exclusive.set(fd).ok();
                    return;
                }
                if stopped.recv_timeout(RETRY_INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for ExclusiveOpener {
    fn drop(&mut self) {
        self.stop.send(()).ok();
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

/// To be called after a shared claim was dropped. If other shared claims of the block device remain, waits until one
/// of them holds `O_EXCL`, for at most a second.
pub fn await_successor(path: &Path) {
    let mut busy = 0;
    for _ in 0..PROBES_MAX {
        if !is_device(path).unwrap_or(false) || !has_shared_claim(path) {
            return;
        }
        busy = if open(path, false, true).is_err() { busy + 1 } else { 0 };
        if busy == BUSY_PROBES {
            return;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn claim_failed(path: &Path, source: io::Error) -> ClaimError {
    let path = path.to_owned();
    match source.raw_os_error().map(Errno::from_raw_os_error) {
        // EBUSY comes from opening a device, ETXTBSY from opening a running executable, and EAGAIN from the lock.
        Some(Errno::BUSY | Errno::TXTBSY | Errno::AGAIN) => ClaimError::InUse { path },
        Some(Errno::NOENT) => ClaimError::NotFound { path },
        _ => ClaimError::Io { path, source },
    }
}

fn is_device(path: &Path) -> io::Result<bool> {
    Ok(std::fs::metadata(path)?.file_type().is_block_device())
}

/// O_EXCL on a device makes the kernel refuse mounts and other exclusive users for as long as it is open.
fn open(path: &Path, write: bool, exclusive: bool) -> io::Result<OwnedFd> {
    let flags = if exclusive { OFlags::EXCL | OFlags::CLOEXEC } else { OFlags::CLOEXEC };
    let file =
        std::fs::OpenOptions::new().read(true).write(write).custom_flags(flags.bits().cast_signed()).open(path)?;
    Ok(file.into())
}

/// Opens a device with `O_EXCL`. Returns `None` if it is busy and has a shared claim, which then accounts for the
/// holder.
fn open_unless_shared(path: &Path) -> io::Result<Option<OwnedFd>> {
    for _ in 1..CHECKS_MAX {
        match open(path, false, true) {
            Err(error) if error.raw_os_error() == Some(Errno::BUSY.raw_os_error()) => {}
            opened => return opened.map(Some),
        }
        if has_shared_claim(path) {
            return Ok(None);
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
    open(path, false, true).map(Some)
}

fn has_shared_claim(path: &Path) -> bool {
    open(path, false, false).and_then(ofd::has_shared_lock).unwrap_or(false)
}

/// The backing file of a loop device, or of a partition of one, and the range of it that the device covers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Backing {
    pub(crate) path: PathBuf,
    range: Range,
}

impl Backing {
    /// `None` for other devices, and if sysfs lacks the information.
    pub(crate) fn of(disk: BorrowedFd<'_>) -> Option<Self> {
        let number = rustix::fs::fstat(disk).ok()?.st_rdev;
        let major = rustix::fs::major(number);
        let minor = rustix::fs::minor(number);
        Self::in_sysfs(Path::new(&format!("/sys/dev/block/{major}:{minor}")))
    }

    fn in_sysfs(device: &Path) -> Option<Self> {
        let text = |path: PathBuf| std::fs::read_to_string(path).ok();
        let number = |path: PathBuf| text(path)?.trim().parse::<i64>().ok();
        let is_partition = device.join("partition").exists();
        let whole = if is_partition { device.join("..") } else { device.to_owned() };
        let path = text(whole.join("loop/backing_file"))?;
        let offset = number(whole.join("loop/offset"))?;
        let range = if is_partition {
            // sysfs counts in sectors of 512 bytes, whatever the device's are.
            let bytes = |name: &str| number(device.join(name))?.checked_mul(512);
            Range { start: offset.checked_add(bytes("start")?)?, len: bytes("size")? }
        } else {
            Range { start: offset, len: number(whole.join("loop/sizelimit"))? }
        };
        Some(Self { path: PathBuf::from(path.trim_end_matches('\n')), range })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_device_and_partition_map_to_ranges_of_the_backing_file() {
        let sysfs = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = sysfs.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("loop0/loop/backing_file", "/images/a b.img\n");
        write("loop0/loop/offset", "4096\n");
        write("loop0/loop/sizelimit", "0\n");
        write("loop0/loop0p1/partition", "1\n");
        write("loop0/loop0p1/start", "2048\n");
        write("loop0/loop0p1/size", "100\n");
        write("sda/size", "100\n");
        let path = PathBuf::from("/images/a b.img");
        let whole = Backing { path: path.clone(), range: Range { start: 4096, len: 0 } };
        assert_eq!(Backing::in_sysfs(&sysfs.path().join("loop0")), Some(whole));
        let part = Backing { path, range: Range { start: 4096 + 2048 * 512, len: 100 * 512 } };
        assert_eq!(Backing::in_sysfs(&sysfs.path().join("loop0/loop0p1")), Some(part));
        assert_eq!(Backing::in_sysfs(&sysfs.path().join("sda")), None);
    }

    #[test]
    fn disjoint_ranges_of_a_file_do_not_conflict() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        std::fs::write(&path, "x").unwrap();
        let locked = |start, len| {
            let fd = open(&path, true, false).unwrap();
            try_lock(&fd, LockType::Exclusive, Range { start, len }).map(|()| fd)
        };
        let first = locked(0, 100).unwrap();
        let _second = locked(100, 100).unwrap();
        assert!(locked(99, 1).is_err());
        assert!(Claim::take(&path, Sharing::Exclusive).is_err());
        drop(first);
        assert!(locked(99, 1).is_ok());
    }
}
