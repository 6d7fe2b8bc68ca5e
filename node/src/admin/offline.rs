//! Opens an unmounted volume for the duration of a command.
//!
//! The device is claimed on this machine, and other nodes are excluded as by a mount with `-o single`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use block::OpenOptions;
use block::claim::{Claim, ClaimError, Sharing};
use block::device::BlockDevice;
use cluster::area::Extent;
use fs_core::error::{FsError, one_line};
use fs_core::fs::{Fs, MountOptions};
use fs_core::quota;
use tokio::runtime::Runtime;

use super::{keep_out, not_mounted, runtime};
use crate::error::MountError;
use crate::linux::Identity;
use crate::linux::clock::Clock;
use crate::runtime::ClusterNode;

/// Whether a command changes the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Read-only, except that journals are replayed.
    Read,
    /// Read-write.
    Change,
}

/// A volume, mounted within this process only.
pub struct Offline {
    runtime: Runtime,
    fs: Arc<Fs>,
    device: PathBuf,
    /// The size of the device.
    pub(super) size_bytes: u64,
    /// Whether the filesystem has yet to be unmounted.
    is_open: bool,
    membership: Option<ClusterNode>,
    _claim: Claim,
}

impl Offline {
    /// Mounts the volume on `path`.
    ///
    /// # Errors
    /// The volume is or may be mounted on some machine, or cannot be mounted.
    pub fn open(path: &Path, access: Access, quota: quota::QuotaMode) -> Result<Self, MountError> {
        let (claim, device) = claim(path, access)?;
        let size_bytes = device.geometry().size_bytes;
        let runtime = runtime()?;
        let mut options = MountOptions { read_only: access == Access::Read, quota, ..Default::default() };
        let membership = runtime.block_on(keep_out(&device, &Identity::at(path), &mut options, None))?;
        let device = membership.as_ref().map_or(device, ClusterNode::device);
        let mounting = match &membership {
            Some(member) => Fs::mount_with(device, options, Arc::new(Clock), Arc::new(member.single_node_locks())),
            None => Fs::mount(device, options, Arc::new(Clock)),
        };
        match runtime.block_on(mounting) {
            Ok(fs) => {
                let device = path.to_owned();
                let volume = Self { runtime, fs, device, size_bytes, is_open: true, membership, _claim: claim };
                let is_in_use = (access == Access::Change).then_some(true);
                let marked = volume.runtime.block_on(volume.fs.hold_in_use_mark(is_in_use));
                marked.map(|()| volume).map_err(|error| not_mounted(path, error))
            }
            Err(error) => {
                leave(&runtime, membership, true);
                Err(not_mounted(path, error))
            }
        }
    }

    /// Carries out one operation.
    ///
    /// # Errors
    /// Those of the operation.
    pub fn run<T>(&self, operation: impl AsyncFnOnce(&Fs) -> Result<T, FsError>) -> Result<T, FsError> {
        self.runtime.block_on(operation(&self.fs))
    }

    /// Unmounts the volume. On return all changes are on disk, and other nodes can mount it.
    ///
    /// # Errors
    /// The changes could not be written.
    pub fn close(mut self) -> Result<(), MountError> {
        self.unmount().map_err(|error| MountError::NotClean { device: self.device.clone(), problem: one_line(&error) })
    }

    fn unmount(&mut self) -> Result<(), FsError> {
        if !std::mem::take(&mut self.is_open) {
            return Ok(());
        }
        let unmounted = self.runtime.block_on(self.fs.unmount());
        leave(&self.runtime, self.membership.take(), unmounted.is_ok());
        unmounted
    }
}

impl Drop for Offline {
    fn drop(&mut self) {
        // A caller that has not called `close` is already reporting another error.
        let _ = self.unmount();
    }
}

fn leave(runtime: &Runtime, membership: Option<ClusterNode>, clean: bool) {
    if let Some(membership) = membership {
        runtime.block_on(membership.leave(clean));
    }
}

/// Excludes other processes and nodes from a device until it is dropped.
pub struct ExclusiveDevice {
    exclusion: Exclusion,
    _claim: Claim,
}

impl ExclusiveDevice {
    /// As [`crate::runtime::ClusterHandle::rotate_key`].
    ///
    /// # Errors
    /// The volume has no cluster area, or the device cannot be written.
    pub fn rotate_key(&self, reset: bool) -> Result<(), MountError> {
        let unusable = || MountError::Failed("the device is read-only or has no cluster area".to_owned());
        let nodes = self.exclusion.member.as_ref().ok_or_else(unusable)?.cluster_handle();
        self.exclusion.runtime.block_on(nodes.rotate_key(reset)).map_err(|refusal| MountError::Failed(refusal.message))
    }
}

/// Claims and opens a device for raw access, without mounting it. A read-only device suffices for `Access::Read`.
///
/// # Errors
/// The volume is mounted on some machine, or the device cannot be opened.
pub fn open_raw(path: &Path, access: Access) -> Result<(ExclusiveDevice, Arc<dyn BlockDevice>), MountError> {
    let (claim, device) = claim(path, access)?;
    let runtime = runtime()?;
    let mut options = MountOptions { read_only: access == Access::Read, ..Default::default() };
    let membership = runtime.block_on(keep_out(&device, &Identity::at(path), &mut options, None))?;
    let device = membership.as_ref().map_or(device, ClusterNode::device);
    Ok((ExclusiveDevice { exclusion: Exclusion { runtime, member: membership }, _claim: claim }, device))
}

/// Membership of the cluster in single-node mode. No node can mount the volume until this is dropped.
pub struct Exclusion {
    runtime: Runtime,
    member: Option<ClusterNode>,
}

impl Exclusion {
    /// Joins the cluster in `area` of `device`, which the caller has claimed and opened from `path`. `dead` names the
    /// nodes that the operator confirms to be powered off. The returned device is usable only while the lease is valid.
    ///
    /// # Errors
    /// `InUseElsewhere`, `NodesMayLive`, and other failures to join.
    pub fn take(
        path: &Path,
        device: Arc<dyn BlockDevice>,
        area: Extent,
        dead: &[String],
    ) -> Result<(Self, Arc<dyn BlockDevice>), MountError> {
        let runtime = runtime()?;
        let member = runtime.block_on(ClusterNode::for_repair(device, path, area, dead))?;
        let device = member.device();
        Ok((Self { runtime, member: Some(member) }, device))
    }
}

impl Drop for Exclusion {
    fn drop(&mut self) {
        leave(&self.runtime, self.member.take(), true);
    }
}

/// Claims and opens a device on this machine.
pub(crate) fn claim(path: &Path, access: Access) -> Result<(Claim, Arc<dyn BlockDevice>), MountError> {
    let open = |read_only| block::open(path, OpenOptions { read_only, io_uring: false });
    match Claim::take(path, Sharing::Exclusive) {
        Ok(claim) => match open(access == Access::Read && block::vhdx::is_vhdx(path)) {
            // The claim has succeeded because Linux lets most read-only block devices be opened for writing.
            // `block::open` checks the read-only flag itself.
            Err(refused) if access == Access::Read && refused.is_read_only_medium() => Ok((claim, open(true)?)),
            opened => Ok((claim, opened?)),
        },
        Err(error @ ClaimError::InUse { .. }) => Err(error.into()),
        Err(error) => match open(false) {
            // An exclusive claim must open the device for writing, which this one refuses. A shared claim need not.
            Err(refused) if access == Access::Read && refused.is_read_only_medium() => {
                Ok((Claim::take(path, Sharing::Shared)?, open(true)?))
            }
            // The error from opening describes a bad path better than that of the claim.
            Err(open_error) => Err(open_error.into()),
            Ok(_) => Err(error.into()),
        },
    }
}
