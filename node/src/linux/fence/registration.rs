//! Keeps this node's handles to the paths of the disk. All calls block.
//!
//! A disk registers machines, not nodes. A second node's registration would replace that of the first, which then could
//! not be fenced. So only one node of a machine registers. The other nodes write under its registration, and announce
//! that they have none.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::disk::{self, BackingDisk, DiskProtocol};
use super::host_lock::RegistrationLock;
use crate::fence::FenceError;
use crate::fence::nvme::{Nvme, NvmeDevice};
use crate::fence::reservation::{ReservationFence, Reservations};
use crate::fence::scsi::{Scsi, SgDevice};

const NAME: &str = "reservation";

pub(super) type PathToDisk = Box<dyn Reservations + Send>;

/// A path's sysfs directory and its inode number, which changes when the path is removed and added again.
pub(super) type PathId = (PathBuf, u64);

/// Finds and opens the paths to a disk.
pub(super) trait PathSource: Send {
    /// The paths that work now.
    fn list(&self) -> Vec<PathId>;

    fn open(&self, path: &Path) -> std::io::Result<PathToDisk>;

    /// See [`disk::redetect_write_cache`].
    fn redetect_write_cache(&self, _path: &Path) {}

    /// See [`RegistrationLock::complete`].
    fn complete_lock(&self) {}
}

/// The paths below a block device of this host.
struct KernelPaths {
    device: PathBuf,
    kind: DiskProtocol,
    lock: RegistrationLock,
}

impl PathSource for KernelPaths {
    fn list(&self) -> Vec<PathId> {
        let paths = BackingDisk::below(&self.device).map(|disk| disk.working_paths()).unwrap_or_default();
        paths.into_iter().filter_map(|path| path.metadata().ok().map(|metadata| (path, metadata.ino()))).collect()
    }

    fn open(&self, path: &Path) -> std::io::Result<PathToDisk> {
        let device = Path::new("/dev").join(path.file_name().unwrap_or_default());
        let device = File::options().read(true).write(true).open(device)?;
        Ok(match self.kind {
            DiskProtocol::Scsi => Box::new(Scsi(SgDevice(device))) as PathToDisk,
            DiskProtocol::Nvme => Box::new(Nvme(NvmeDevice(device))),
        })
    }

    fn redetect_write_cache(&self, path: &Path) {
        if self.kind == DiskProtocol::Scsi {
            disk::redetect_write_cache(path);
        }
    }

    fn complete_lock(&self) {
        self.lock.complete();
    }
}

/// A disk that may support reservations. This node is the one of its machine that registers there.
pub(super) struct DiskRegistration {
    pub(super) fence: ReservationFence<dyn Reservations + Send>,
    source: Box<dyn PathSource>,
    /// The paths of `fence`, in its order.
    open: Vec<PathId>,
    /// Whether `open` has changed since the registration of each path was verified.
    pub(super) has_new_paths: bool,
}

impl DiskRegistration {
    /// Opens `disk`, which is below `device`, and changes nothing there.
    pub(super) fn open(device: &Path, disk: &BackingDisk) -> Result<Self, FenceError> {
        let failed = |source| FenceError::Io { method: NAME, doing: "cannot inspect the disk", source };
        let reason = "another node on this host is registered with the disk, and this node shares its registration";
        let lock = RegistrationLock::lock(disk).map_err(failed)?;
        let lock = lock.ok_or_else(|| FenceError::Unusable { method: NAME, reason: reason.to_owned() })?;
        Ok(Self::over(Box::new(KernelPaths { device: device.to_owned(), kind: disk.kind, lock })))
    }

    pub(super) fn over(source: Box<dyn PathSource>) -> Self {
        Self { fence: ReservationFence::new(Vec::new(), 0), source, open: Vec::new(), has_new_paths: false }
    }

    /// Follows added and failed paths. Unchanged paths stay open, because each close makes udev probe the device.
    ///
    /// # Errors
    /// There are paths, and none can be opened.
    pub(super) fn refresh(&mut self) -> Result<(), FenceError> {
        self.source.complete_lock();
        let listed = self.source.list();
        if listed == self.open {
            return Ok(());
        }
        let mut open = Vec::new();
        let mut paths = Vec::new();
        let mut error = None;
        for id in listed {
            match self.source.open(&id.0) {
                Ok(path) => {
                    open.push(id);
                    paths.push(path);
                }
                Err(source) => error = Some(FenceError::Io { method: NAME, doing: "cannot open the disk", source }),
            }
        }
        if open != self.open {
            self.fence.use_paths(paths);
            self.open = open;
            self.has_new_paths = true;
        }
        error.filter(|_| self.open.is_empty()).map_or(Ok(()), Err)
    }

    /// Call it after registering, and before the next write. See [`disk::redetect_write_cache`].
    pub(super) fn redetect_write_cache(&self, is_wanted: impl Fn(&PathId) -> bool) {
        for (path, _) in self.open.iter().filter(|id| is_wanted(id)) {
            self.source.redetect_write_cache(path);
        }
    }

    /// The working paths that do not have this node's key.
    pub(super) fn unregistered_paths(&mut self) -> Vec<PathId> {
        self.has_new_paths = false;
        self.fence.unregistered_paths().into_iter().filter_map(|index| self.open.get(index).cloned()).collect()
    }

    /// The positions of those `paths` in `fence` that are still open.
    pub(super) fn indexes(&self, paths: &[PathId]) -> Vec<usize> {
        paths.iter().filter_map(|path| self.open.iter().position(|open| open == path)).collect()
    }
}
