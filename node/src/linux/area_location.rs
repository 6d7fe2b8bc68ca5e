//! Locates the cluster area of a volume: in the gap before its first resource group, or in a file if it is an adopted
//! GFS2 volume.

use std::sync::Arc;

use block::device::BlockDevice;
use cluster::area::pointer::FILE_NAME;
use cluster::area::{Area, AreaError, Extent};
use fs_core::error::FsError;
use fs_core::format::geometry::ALIGN_BYTES;
use fs_core::format::superblock::LOCK_PROTOCOL;
use fs_core::fs::{Fs, MountOptions, Replay};
use fs_core::mount::read_superblock;
use fs_core::types::attr::InodeFlags;

use crate::linux::clock::Clock;
use cluster::area::seal::Flaw;

use crate::error::MountError;

/// Opens the cluster area of the volume on `device`, and restores the pointer to it if that was erased.
///
/// # Errors
/// The volume has no area, or the area belongs to an earlier volume.
pub(crate) async fn area_of(device: &Arc<dyn BlockDevice>) -> Result<Area, AreaError> {
    locate(device, true).await
}

/// Opens the cluster area of the volume on `device`. Unlike a mount, this does not restore an erased pointer.
///
/// # Errors
/// The volume has no area, or it is unusable.
pub async fn find_area(device: &Arc<dyn BlockDevice>) -> Result<Area, AreaError> {
    locate(device, false).await
}

async fn locate(device: &Arc<dyn BlockDevice>, restores_pointer: bool) -> Result<Area, AreaError> {
    let found = Area::open(Arc::clone(device), &[]).await;
    // The mount reports a bad superblock later.
    let Ok(superblock) = read_superblock(&**device).await else { return found };
    match found.and_then(|area| area.of_volume(superblock.uuid)) {
        // `fsck.gfs2 -y` erases the pointer to the area's file. Without this search, machines that then mount the
        // volume would not notice each other.
        Err(AreaError::Header(flaw)) if superblock.lock_proto == LOCK_PROTOCOL => {
            match file(Arc::clone(device)).await {
                Ok(Some(extent)) if restores_pointer => {
                    Area::point_to(Arc::clone(device), extent, superblock.uuid).await
                }
                Ok(Some(extent)) => Area::find(Arc::clone(device), extent, &[]).await?.of_volume(superblock.uuid),
                _ => Err(AreaError::Header(flaw)),
            }
        }
        found => found,
    }
}

/// The extent of the cluster area's file, if there is one. Writes nothing, because nodes may be alive.
///
/// # Errors
/// `Corrupt`, also if the volume merely needs a journal replay; device errors.
pub(crate) async fn file(device: Arc<dyn BlockDevice>) -> Result<Option<Extent>, FsError> {
    let options = MountOptions { read_only: true, replay: Replay::Never, ..Default::default() };
    let fs = Fs::mount(device, options, Arc::new(Clock)).await?;
    let found = match fs.lookup(fs.root(), FILE_NAME).await {
        Ok(file) => {
            // A file copied from an adopted volume also has an area header, but need not be contiguous. Unlike the
            // original, it is not immutable.
            let is_ours = fs.flags(file.ino).await?.contains(InodeFlags::IMMUTABLE);
            let start = if is_ours { fs.device_offset(file.ino, 0).await? } else { None };
            start.map(|start| {
                let offset_bytes = start.next_multiple_of(ALIGN_BYTES);
                Extent { offset_bytes, len_bytes: file.size_bytes.saturating_sub(offset_bytes - start) }
            })
        }
        Err(FsError::NotFound) => None,
        Err(error) => return Err(error),
    };
    fs.unmount().await?;
    Ok(found)
}

/// The error for an area that cannot be opened: `UnknownArea` if it may exist, with live nodes that this node cannot see.
pub(super) fn mount_error(error: AreaError) -> MountError {
    match error {
        AreaError::Header(Flaw::Version(_)) | AreaError::Device(_) => MountError::UnknownArea(error),
        error => MountError::Area(error),
    }
}

/// The area that was opened, or `None` if the volume certainly has none.
pub(super) fn unless_absent<T>(opened: Result<T, AreaError>) -> Result<Option<T>, MountError> {
    match opened.map_err(mount_error) {
        Err(MountError::Area(_)) => Ok(None),
        opened => opened.map(Some),
    }
}
