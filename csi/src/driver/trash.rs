//! Removes the files of deleted volumes and abandoned copies in the background. Several controllers may do so at once.

use std::ffi::CStr;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use rustix::fs::{AtFlags, Dir, FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use uuid::Uuid;

use super::pool::{OrStatus, Pool, create_beneath, ignore, open_beneath};

/// The directory of the deleted volumes, from the root of the pool.
pub(super) const TRASH: &str = ".lunfs-csi/trash";
/// The directory of the unfinished copies, and the file that each running copy locks shared.
const STAGING: &str = ".lunfs-csi/staging";
const STAGING_LOCK: &str = ".lunfs-csi/staging.lock";
/// Limits the stack and the open descriptors, however deep a pod has nested its directories.
const DEPTH_MAX: usize = 32;
/// The interval at which the trash is emptied without a wakeup, for retries and for the leftovers of another
/// controller.
const INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Trash(mpsc::SyncSender<()>);

impl Trash {
    pub(super) fn start(pool: Arc<Pool>) -> io::Result<Self> {
        let (sender, wakeups) = mpsc::sync_channel(1);
        std::thread::Builder::new().name("lunfs-trash".to_owned()).spawn(move || {
            loop {
                if let Err(status) = pool.open_root().and_then(|root| empty(&root).or_status("remove a file")) {
                    tracing::warn!(directory = TRASH, error = status.message(), "cannot empty the trash; will retry");
                }
                if wakeups.recv_timeout(INTERVAL) == Err(mpsc::RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        })?;
        Ok(Self(sender))
    }

    pub(super) fn wake(&self) {
        self.0.try_send(()).ok();
    }
}

/// The staging directory, with the lock that keeps its unfinished copies out of the trash.
pub(super) struct Staging {
    pub(super) directory: OwnedFd,
    _lock: OwnedFd,
}

impl Staging {
    pub(super) fn enter(root: &OwnedFd) -> Result<Self, Errno> {
        discard_abandoned(root)?;
        create_beneath(root, TRASH)?;
        Self::lock(root, create_beneath(root, STAGING)?, FlockOperation::LockShared)
    }

    fn lock(root: &OwnedFd, directory: OwnedFd, how: FlockOperation) -> Result<Self, Errno> {
        let lock =
            rustix::fs::openat(root, STAGING_LOCK, OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::RUSR)?;
        rustix::fs::flock(&lock, how)?;
        Ok(Self { directory, _lock: lock })
    }
}

/// Moves a directory into the trash, if it exists.
pub(super) fn discard(root: &OwnedFd, parent: &OwnedFd, name: &str) -> Result<(), Errno> {
    let trash = create_beneath(root, TRASH)?;
    ignore(Errno::NOENT, rustix::fs::renameat(parent, name, &trash, format!("{name}.{}", Uuid::new_v4())))
}

/// Moves the unfinished copies to the trash if no copy is running. After that rename, a copy that has lost its lock
/// cannot be given its final name.
fn discard_abandoned(root: &OwnedFd) -> Result<(), Errno> {
    match open_beneath(root, STAGING).and_then(|it| Staging::lock(root, it, FlockOperation::NonBlockingLockExclusive)) {
        Ok(staging) => for_each(&staging.directory, |name| discard(root, &staging.directory, &name.to_string_lossy())),
        Err(Errno::NOENT | Errno::AGAIN) => Ok(()),
        Err(error) => Err(error),
    }
}

fn empty(root: &OwnedFd) -> Result<(), Errno> {
    let discarded = discard_abandoned(root);
    let emptied = open_beneath(root, TRASH).and_then(|trash| for_each(&trash, |name| remove_tree(&trash, name)));
    ignore(Errno::NOENT, emptied).and(discarded)
}

fn remove_tree(parent: &OwnedFd, name: impl rustix::path::Arg + Copy) -> Result<(), Errno> {
    let top = open_beneath(parent, name)?;
    let mut has_moved = true;
    while std::mem::take(&mut has_moved) {
        for_each(&top, |name| remove(&top, &top, name, 0, &mut has_moved))?;
    }
    rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)
}

/// Directories below [`DEPTH_MAX`] are moved to `top` for another pass.
fn remove(top: &OwnedFd, parent: &OwnedFd, name: &CStr, depth: usize, has_moved: &mut bool) -> Result<(), Errno> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) if depth == DEPTH_MAX => {
            *has_moved = true;
            rustix::fs::renameat(parent, name, top, Uuid::new_v4().to_string())
        }
        Err(Errno::ISDIR) => {
            let directory = open_beneath(parent, name)?;
            for_each(&directory, |name| remove(top, &directory, name, depth + 1, has_moved))?;
            rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)
        }
        result => result,
    }
}

/// Visits all entries, also after a failure, and returns the first error.
fn for_each(directory: &OwnedFd, mut visit: impl FnMut(&CStr) -> Result<(), Errno>) -> Result<(), Errno> {
    let mut result = Ok(());
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        if ![c".", c".."].contains(&entry.file_name()) {
            result = result.and(ignore(Errno::NOENT, visit(entry.file_name())));
        }
    }
    result
}
