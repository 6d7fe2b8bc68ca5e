//! Opens directories of the pool. No path leaves the pool, and a bare mount point is never mistaken for it.

use std::io;
use std::io::ErrorKind::{QuotaExceeded, StorageFull, TooManyLinks};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use mounts::client::Daemon;
use mounts::mountinfo::{self, Mount};
use mounts::registry::Registered;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use tonic::{Code, Status};

use super::volume_id::VolumeId;
use crate::status::{self, Condition};

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The pool on this node. It holds no descriptor between calls, because that would keep the mount busy.
pub(super) struct Pool {
    pub(super) point: PathBuf,
    condition: Mutex<Condition>,
}

impl Pool {
    pub(super) fn new(point: PathBuf) -> Self {
        let message = "the pool has not reported its health yet".to_owned();
        Self { point, condition: Mutex::new(Condition { message, ..Condition::default() }) }
    }

    /// The last known health.
    pub(super) fn condition(&self) -> Condition {
        self.condition.lock().clone()
    }

    /// Reads and stores the current health. Blocks for a few seconds at most.
    pub(super) fn refresh_condition(&self) -> Condition {
        let condition = Condition::read(&self.point);
        self.condition.lock().clone_from(&condition);
        condition
    }

    /// The pool's entry in the mount table. Does not access the pool.
    pub(super) fn mount(&self) -> tonic::Result<Mount> {
        mountinfo::ours_at(&self.point).or_status("read the mount table")?.ok_or_else(|| self.not_mounted())
    }

    pub(super) fn daemon(&self) -> tonic::Result<Daemon> {
        Daemon::at(&self.point).ok_or_else(|| Status::unavailable("the pool has no daemon; see 'lunfs status'"))
    }

    pub(super) fn daemon_pid(&self) -> tonic::Result<Option<u32>> {
        Ok(Registered::of(self.mount()?.fs).map(|daemon| daemon.record.pid))
    }

    pub(super) fn open_root(&self) -> tonic::Result<OwnedFd> {
        let fs = self.mount()?.fs;
        let root = rustix::fs::open(&self.point, DIRECTORY, Mode::empty()).or_status("open the pool")?;
        let device = rustix::fs::fstat(&root).or_status("open the pool")?.st_dev;
        // The pool may have been unmounted meanwhile.
        if device == rustix::fs::makedev(fs.major, fs.minor) { Ok(root) } else { Err(self.not_mounted()) }
    }

    pub(super) fn open_volume(&self, id: &VolumeId) -> tonic::Result<OwnedFd> {
        let missing = |why| Err(Status::not_found(format!("volume {id}: {} {why}", id.path().display())));
        match open_beneath(self.open_root()?, format!(".{}", id.path().display())) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::NAMETOOLONG) => missing("is not a directory of the pool"),
            Err(Errno::LOOP | Errno::XDEV) => missing("leads through a symbolic link or another mount"),
            result => result.or_status("open the volume"),
        }
    }

    /// The error of a call that has waited for the pool.
    pub(super) fn with_health(&self, code: Code, failure: &str) -> Status {
        Status::new(code, format!("{failure}; {}; see 'lunfs status'", self.condition().message))
    }

    fn not_mounted(&self) -> Status {
        Status::unavailable(status::not_mounted(&self.point))
    }
}

/// Opens a directory. It follows no symbolic link, because a pod could point one at another volume.
pub(super) fn open_beneath(parent: impl AsFd, path: impl rustix::path::Arg) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    rustix::fs::openat2(parent, path, DIRECTORY, Mode::empty(), resolve)
}

/// Opens a directory, and first creates the missing parts of its path, for root only.
pub(super) fn create_beneath(root: &OwnedFd, path: &str) -> Result<OwnedFd, Errno> {
    Path::new(path).iter().try_fold(open_beneath(root, ".")?, |parent, name| match open_beneath(&parent, name) {
        Err(Errno::NOENT) => {
            ignore(Errno::EXIST, rustix::fs::mkdirat(&parent, name, Mode::RWXU))?;
            rustix::fs::fsync(&parent)?;
            open_beneath(&parent, name)
        }
        result => result,
    })
}

/// Treats the error `done` as success: it means that an earlier call has made the change.
pub(super) fn ignore(done: Errno, result: Result<(), Errno>) -> Result<(), Errno> {
    if result == Err(done) { Ok(()) } else { result }
}

pub(super) trait OrStatus<T> {
    /// Converts the error of a system call. `action` follows "cannot".
    fn or_status(self, action: &str) -> tonic::Result<T>;
}

impl<T, E: Into<io::Error>> OrStatus<T> for Result<T, E> {
    fn or_status(self, action: &str) -> tonic::Result<T> {
        self.map_err(|error| {
            let error = error.into();
            let code = match Errno::from_io_error(&error) {
                _ if matches!(error.kind(), StorageFull | QuotaExceeded | TooManyLinks) => Code::ResourceExhausted,
                // The change may have taken effect. This code makes Kubernetes retry until it knows.
                Some(Errno::IO | Errno::NOTCONN | Errno::CONNABORTED | Errno::STALE | Errno::INTR) => Code::Unavailable,
                _ => Code::Internal,
            };
            Status::new(code, format!("cannot {action}: {error}"))
        })
    }
}
