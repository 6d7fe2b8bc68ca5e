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
use mounts::{mountinfo, spec};
use node::linux::copies;
use node::runtime::Durable;
use support::progress;

use super::plan::MountPaths;
use super::registry::{Record, Registered, State};
use crate::error::DaemonError;
use crate::system::leftover;
use crate::system::options::Options;

impl MountPaths {
    /// Fails if a live daemon serves the device, unless both mounts are shared. Waits for a daemon that is exiting, and
    /// returns whether there was one.
    pub(super) fn refuse_if_mounted(&self, options: &Options) -> Result<bool, DaemonError> {
        let mut waited = false;
        while let Some(mut daemon) = Registered::conflicting(&self.device, !options.single) {
            let record = daemon.refresh().map_err(DaemonError::system("reading /run/lunfs"))?.clone();
            if record.state == State::Serving && !fuse::is_killed(record.pid) {
                return Err(already_mounted_error(record));
            }
            let reason = format!("for the previous daemon of this device (PID {}) to finish unmounting", record.pid);
            let _reporting = progress::report(move || Some(reason.clone()));
            daemon.wait().map_err(DaemonError::system("waiting for the previous daemon to exit"))?;
            waited = true;
        }
        Ok(waited)
    }

    /// Fails if an image file is larger than `RLIMIT_FSIZE`. A write beyond that limit would kill the daemon with
    /// SIGXFSZ.
    pub(super) fn check_file_size_limit(&self, size_bytes: u64) -> Result<(), DaemonError> {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Fsize).current;
        match limit.filter(|limit| *limit < size_bytes) {
            Some(limit_bytes) if self.device.is_file() => {
                Err(DaemonError::FileSizeLimit { image: self.device.clone(), limit_bytes })
            }
            _ => Ok(()),
        }
    }

    /// Claims and opens the device. The claim comes first, because opening some kinds of image writes to them, and a
    /// successful claim proves that no live daemon conflicts.
    pub(super) fn open(&self, options: &Options) -> Result<(Claim, Arc<dyn BlockDevice>), DaemonError> {
        let open = |read_only| block::open(&self.device, block::OpenOptions { read_only, io_uring: options.io_uring });
        if !options.single {
            // Other nodes on this host may have the device open as well.
            let claim = claim_shared(&self.device)?;
            let device = open(false)?;
            return if device.grows() {
                Err(DaemonError::Grows { device: self.device.clone() })
            } else {
                Ok((claim, device))
            };
        }
        if self.is_shareable {
            // A read-only mount of a VHDX file that has no live nodes.
            return Ok((claim_shared(&self.device)?, open(true)?));
        }
        // A mount that never writes opens the device read-only.
        let never_writes =
            options.fs.replay == Replay::Never || options.fs.read_only && block::vhdx::is_vhdx(&self.device);
        let open_claimed = || match open(never_writes) {
            Err(error) if options.fs.read_only && error.is_read_only_medium() => open(true),
            opened => opened,
        };
        match self.claim() {
            Ok(claim) => Ok((claim, open_claimed()?)),
            Err(DaemonError::Claim(error @ ClaimError::InUse { .. })) => {
                if self.refuse_if_mounted(options)? {
                    self.open(options)
                } else {
                    Err(DaemonError::Claim(error))
                }
            }
            // The claim could not open the device for writing. Opening it again gives the more precise error.
            Err(DaemonError::Claim(error)) => match open(false) {
                Err(error) if options.fs.read_only && error.is_read_only_medium() => {
                    let claim = claim_shared(&self.device)?;
                    leftover::clear_device(&self.device)?;
                    Ok((claim, open(true)?))
                }
                Err(open_error) => Err(DaemonError::Open(open_error)),
                Ok(_) => Err(DaemonError::Claim(error)),
            },
            Err(error) => Err(error),
        }
    }

    /// Claims the device for writing, and detaches its dead mounts.
    fn claim(&self) -> Result<Claim, DaemonError> {
        let mut claim = Claim::against_lunfs(&self.device)?;
        // The claim proves that the mounts of this device are dead. Their superblock would keep the device busy.
        leftover::clear_device(&self.device)?;
        match claim.exclude_others() {
            Err(ClaimError::InUse { .. }) if leftover::is_held(&self.device) => {
                // The dead mount's superblock keeps other programs off the device as well.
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

/// The error for a device that is already mounted. It names the current mount point, because the mount may have been
/// moved or detached.
fn already_mounted_error(record: Record) -> DaemonError {
    let mounts = mountinfo::read().unwrap_or_default();
    match mounts.iter().rev().find(|mount| mount.is_ours() && mount.source == record.device) {
        Some(mount) => {
            DaemonError::MountedAlready { device: record.device, mounted_on: mount.point.clone(), pid: record.pid }
        }
        None => DaemonError::MountedUnseen { device: record.device, pid: record.pid },
    }
}

/// Finds the device for `spec`. If an earlier daemon has served `volume_uuid`, that is a device which holds this volume
/// with all writes that are `durable`. The device may have another name by now, and its old name may belong to a
/// snapshot or another volume. If no device qualifies, returns one on which the join will fail.
///
/// # Errors
/// No device has that name or that volume.
pub(super) fn device_of(
    spec: &Path,
    volume_uuid: Option<[u8; 16]>,
    durable: Option<Durable>,
) -> Result<PathBuf, DaemonError> {
    let given = spec::resolve(spec);
    // An image file is identified by its path alone.
    let Some(volume_uuid) = volume_uuid.filter(|_| !given.as_ref().is_ok_and(|device| device.is_file())) else {
        return Ok(given?);
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(DaemonError::system("starting threads"))?;
    let linked = once_with(|| spec::resolve(Path::new(&format!("UUID={}", uuid::Uuid::from_bytes(volume_uuid)))).ok());
    let others = once_with(|| copies::with_uuid(volume_uuid, spec).unwrap_or_default());
    let mut outdated = None;
    for device in given.iter().cloned().chain(linked.flatten()).chain(others.flatten()) {
        if volume_on(&device) == Some(volume_uuid) {
            if durable.is_none_or(|durable| runtime.block_on(copies::holds(&device, durable))) {
                // A hung device delays the search, and running peers fence a machine whose new daemon is late.
                let is_in_use = runtime.block_on(copies::is_in_use(&device));
                return Ok(if is_in_use { device } else { runtime.block_on(copies::latest(device)) });
            }
            outdated.get_or_insert(device);
        }
    }
    Ok(outdated.map_or(given, Ok)?)
}

fn volume_on(device: &Path) -> Option<[u8; 16]> {
    let mut bytes = vec![0; superblock::SIZE_BYTES];
    File::open(device).and_then(|device| device.read_exact_at(&mut bytes, superblock::OFFSET_BYTES)).ok()?;
    Superblock::parse(&bytes).ok().map(|superblock| superblock.uuid)
}
