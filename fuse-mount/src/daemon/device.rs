//! Finds, claims and opens the device of a mount.

use std::fs::File;
use std::iter::once_with;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use block::claim::{Claim, ClaimError, Sharing};
use block::device::BlockDevice;
use fs_core::format::superblock::{self, Superblock};
use fs_core::fs::Replay;
use node::linux::{copies, progress};
use node::runtime::Durable;

use super::plan::Places;
use super::registry::{Record, Registered, State};
use crate::error::MountError;
use crate::system::options::Options;
use crate::system::{leftover, mountinfo, spec};

impl Places {
    /// Refuses what a living daemon serves, unless both share it. One that is on its way out is waited for; whether there was one.
    pub(super) fn refuse_if_mounted(&self, options: &Options) -> Result<bool, MountError> {
        let mut waited = false;
        while let Some(mut daemon) = Registered::in_the_way(&self.device, !options.single) {
            let record = daemon.refresh().map_err(MountError::system("reading /run/lunfs"))?.clone();
            if record.state == State::Serving && !crate::kernel::is_killed(record.pid) {
                return Err(mounted_already(record));
            }
            let reason = format!("for the previous daemon of this device (PID {}) to finish unmounting", record.pid);
            let _reporting = progress::report(move || Some(reason.clone()));
            daemon.wait().map_err(MountError::system("waiting for the previous daemon to exit"))?;
            waited = true;
        }
        Ok(waited)
    }

    /// A write beyond the limit of a file's size does not only fail, it ends the process.
    pub(super) fn check_limit(&self, size_bytes: u64) -> Result<(), MountError> {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Fsize).current;
        match limit.filter(|limit| *limit < size_bytes) {
            Some(limit_bytes) if self.device.is_file() => {
                Err(MountError::FileSizeLimit { image: self.device.clone(), limit_bytes })
            }
            _ => Ok(()),
        }
    }

    /// Claims and opens the device. The claim comes first: opening some kinds of image writes to them, and what is
    /// claimed has no living daemon.
    pub(super) fn open(&self, options: &Options) -> Result<(Claim, Arc<dyn BlockDevice>), MountError> {
        let open = |read_only| block::open(&self.device, block::OpenOptions { read_only, io_uring: options.io_uring });
        if !options.single {
            // Other nodes of this machine may have it as well.
            let (claim, device) = (claim_shared(&self.device)?, open(false)?);
            return if device.grows() {
                Err(MountError::Grows { device: self.device.clone() })
            } else {
                Ok((claim, device))
            };
        }
        if self.is_shareable {
            // A read-only mount of a VHDX file that has no live nodes.
            return Ok((claim_shared(&self.device)?, open(true)?));
        }
        // What only looks does not get the means to write.
        let never_writes =
            options.fs.replay == Replay::Never || options.fs.read_only && block::vhdx::is_vhdx(&self.device);
        let open_claimed = || match open(never_writes) {
            Err(error) if options.fs.read_only && error.is_read_only_medium() => open(true),
            opened => opened,
        };
        match self.claim() {
            Ok(claim) => Ok((claim, open_claimed()?)),
            Err(MountError::Claim(error @ ClaimError::InUse { .. })) => {
                if self.refuse_if_mounted(options)? {
                    self.open(options)
                } else {
                    Err(MountError::Claim(error))
                }
            }
            // It cannot be opened for writing. Opening it once more says best why not.
            Err(MountError::Claim(error)) => match open(false) {
                Err(error) if options.fs.read_only && error.is_read_only_medium() => {
                    let claim = claim_shared(&self.device)?;
                    leftover::clear_device(&self.device)?;
                    Ok((claim, open(true)?))
                }
                Err(better) => Err(MountError::Open(better)),
                Ok(_) => Err(MountError::Claim(error)),
            },
            Err(error) => Err(error),
        }
    }

    /// Claims the device for writing, and clears away dead mounts of it.
    fn claim(&self) -> Result<Claim, MountError> {
        let mut claim = Claim::against_ours(&self.device)?;
        // The claim proves that they are dead. The kernel holds the device for them.
        leftover::clear_device(&self.device)?;
        match claim.exclude_others() {
            Err(ClaimError::InUse { .. }) if leftover::is_held(&self.device) => {
                // It keeps everybody else from the device, too.
                tracing::warn!(device = %self.device.display(), "a dead mount still holds the device because its files are open; mounting anyway");
                claim.keep_exclusive();
            }
            result => result?,
        }
        Ok(claim)
    }
}

/// Takes a shared claim, even if the superblock of a dead mount still holds the device.
pub(super) fn claim_shared(device: &Path) -> Result<Claim, ClaimError> {
    match Claim::take(device, Sharing::Shared) {
        Err(ClaimError::InUse { .. }) if leftover::is_held(device) => Claim::shared_with_holder(device),
        // That superblock may have been destroyed just now.
        Err(ClaimError::InUse { .. }) => Claim::take(device, Sharing::Shared),
        claim => claim,
    }
}

/// Says where it is mounted now: it may have been moved, or taken out of the tree.
fn mounted_already(record: Record) -> MountError {
    let mounts = mountinfo::read().unwrap_or_default();
    match mounts.iter().rev().find(|mount| mount.is_ours() && mount.source == record.device) {
        Some(mount) => {
            MountError::MountedAlready { device: record.device, mounted_on: mount.point.clone(), pid: record.pid }
        }
        None => MountError::MountedUnseen { device: record.device, pid: record.pid },
    }
}

/// The device that holds the volume which `was` mounted, with all that is `durable`. It may have another name by now,
/// and a snapshot or another volume its old one. Without such a device, the result is one that joining refuses.
///
/// # Errors
/// No device has that name or that volume.
pub(super) fn device_of(spec: &Path, was: Option<[u8; 16]>, durable: Option<Durable>) -> Result<PathBuf, MountError> {
    let given = spec::resolve(spec);
    // An image file is what its path says.
    let Some(was) = was.filter(|_| !given.as_ref().is_ok_and(|device| device.is_file())) else { return given };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.map_err(MountError::system("starting threads"))?;
    let linked = once_with(|| spec::resolve(Path::new(&format!("UUID={}", uuid::Uuid::from_bytes(was)))).ok());
    let others = once_with(|| copies::with_uuid(was, spec));
    let mut outdated = None;
    for device in given.iter().cloned().chain(linked.flatten()).chain(others.flatten()) {
        if volume_on(&device) == Some(was) {
            if durable.is_none_or(|durable| runtime.block_on(copies::holds(&device, durable))) {
                return Ok(runtime.block_on(copies::latest(device)));
            }
            outdated.get_or_insert(device);
        }
    }
    outdated.map_or(given, Ok)
}

fn volume_on(device: &Path) -> Option<[u8; 16]> {
    let mut bytes = vec![0; superblock::SIZE_BYTES];
    File::open(device).and_then(|device| device.read_exact_at(&mut bytes, superblock::OFFSET_BYTES)).ok()?;
    Superblock::parse(&bytes).ok().map(|superblock| superblock.uuid)
}
