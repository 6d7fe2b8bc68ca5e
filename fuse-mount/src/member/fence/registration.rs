//! This node's registration with the disk. All calls block.
//!
//! A disk knows machines, not nodes: the registration of a second node would take the place of the first one's, and nobody could fence
//! the first one any more. So one node of a machine registers; others write under its registration, and say that they have none.

use std::fs::File;
use std::path::Path;

use cluster::fence::nvme::{Nvme, NvmeDevice};
use cluster::fence::reservation::{ReservationFence, Reservations};
use cluster::fence::scsi::{Scsi, SgDevice};
use cluster::fence::{FenceError, FenceMethod, Target};
use cluster::id::Nonce;
use rustix::fs::{FlockOperation, flock};

use super::disk::{Disk, Kind};

const NAME: &str = "reservation";

type PathToDisk = Box<dyn Reservations + Send>;

fn paths_of(disk: &Disk) -> impl Iterator<Item = std::io::Result<PathToDisk>> {
    disk.paths.iter().map(|path| {
        let device = Path::new("/dev").join(path.file_name().unwrap_or_default());
        let device = File::options().read(true).write(true).open(device)?;
        Ok(match disk.kind {
            Kind::Scsi => Box::new(Scsi(SgDevice(device))) as PathToDisk,
            Kind::Nvme => Box::new(Nvme(NvmeDevice(device))),
        })
    })
}

/// A disk that knows reservations. This node is the one of its machine that registers there.
pub(super) struct Registration {
    fence: ReservationFence<PathToDisk>,
    is_registered: bool,
    /// Locked by the node that registers.
    _owner: File,
}

impl Registration {
    /// Opens the disk, and changes nothing there.
    pub(super) fn open(disk: &Disk) -> Result<Self, FenceError> {
        let failed = |doing| move |source| FenceError::Io { method: NAME, doing, source };
        let unusable = |reason: &str| FenceError::Unusable { method: NAME, reason: reason.to_owned() };
        // Of the folders that the kernel has for the disk, because other programs lock its device.
        let folder = disk.paths.first().ok_or_else(|| unusable("no path to the disk"))?;
        let owner = File::open(folder).map_err(failed("cannot inspect the disk"))?;
        flock(&owner, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
            unusable("another node on this host is registered with the disk, and this node shares its registration")
        })?;
        let paths = paths_of(disk).collect::<Result<_, _>>().map_err(failed("cannot open the disk"))?;
        Ok(Self { fence: ReservationFence::new(paths, 0), is_registered: false, _owner: owner })
    }

    /// Whether the disk keeps everybody out who is not registered.
    pub(super) fn is_reserved(&mut self) -> Result<bool, FenceError> {
        self.fence.is_reserved()
    }

    /// Registers a name in place of the last one, and sees to it that only registered nodes write.
    pub(super) fn register(&mut self, nonce: Nonce) -> Result<(), FenceError> {
        self.fence.renew(nonce.0)?;
        self.is_registered = true;
        Ok(())
    }

    /// The disk has forgotten that it is reserved: who was fenced may write again.
    pub(super) fn is_forgotten(&mut self) -> bool {
        // An error says nothing: who was fenced itself gets some, and reads why.
        self.is_registered && matches!(self.fence.is_reserved(), Ok(false))
    }

    /// `disk`: as it is to be found now.
    pub(super) fn fence(&mut self, target: &Target, disk: Option<&Disk>) -> Result<(), FenceError> {
        let paths: Vec<_> = disk.into_iter().flat_map(paths_of).flatten().collect();
        if !paths.is_empty() {
            self.fence.use_paths(paths);
        }
        self.fence.fence(target)
    }

    /// Nobody here writes any more.
    pub(super) fn give_up(&mut self, users: &Users) -> Result<(), FenceError> {
        // Other nodes of this machine write under it.
        if std::mem::take(&mut self.is_registered) && users.is_last() { self.fence.give_up() } else { Ok(()) }
    }
}

/// What each node of this machine holds that uses a disk.
#[derive(Debug)]
pub(super) struct Users(File);

impl Users {
    pub(super) fn join(disk: &Disk) -> std::io::Result<Self> {
        let folder = disk.paths.first().ok_or(std::io::ErrorKind::NotFound)?;
        let file = File::open(folder.join("queue"))?;
        flock(&file, FlockOperation::NonBlockingLockShared)?;
        Ok(Self(file))
    }

    fn is_last(&self) -> bool {
        flock(&self.0, FlockOperation::NonBlockingLockExclusive).is_ok()
    }
}
