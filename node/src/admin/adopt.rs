//! Adopts a GFS2 volume, so that several lunfs nodes can mount it, and converts it back.
//!
//! A volume that lunfs has not made has no gap for the cluster area. The area goes into a file instead, which other
//! GFS2 implementations see as an ordinary immutable file. A pointer before the superblock records the file's location
//! (`cluster::area::pointer`).

use std::path::Path;
use std::sync::Arc;

use block::device::BlockDevice;
use cluster::area::pointer::FILE_NAME;
use cluster::area::{Area, AreaError, Extent, Flaw, Layout, Seal};
use cluster::times::Lease;
use fs_core::error::FsError;
use fs_core::format::superblock::{LOCK_PROTOCOL, Superblock};
use fs_core::fs::Fs;
use fs_core::mount::{in_use, read_superblock};
use fs_core::ops::label;
use fs_core::quota;
use fs_core::types::attr::{Caller, Capabilities, FileKind, InodeFlags};

use super::offline::{Access, Offline, claim, open_raw};
use super::{not_mounted, runtime};
use crate::error::MountError;
use crate::linux::{self, area_location};

/// The error if another file has the name of the cluster area's file.
const FOREIGN_FILE: &str = "the root directory contains a .lunfs-nodes that lunfs did not create; mount with -o single, rename that file, unmount, and run lunfs adopt again";
const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };

/// The lock protocol while a volume is being converted back. Neither lunfs nor the kernel's GFS2 mounts it then.
const TRANSITION_PROTOCOL: &str = "lock_changing";

/// Makes the volume on `path` mountable by several nodes. Returns false if it already was.
///
/// # Errors
/// The volume is mounted, too small, or too full.
pub fn adopt(path: &Path) -> Result<bool, MountError> {
    let (superblock, presence) = {
        let (_claim, device) = claim(path, Access::Change)?;
        runtime()?.block_on(async {
            let superblock = read_superblock(&*device).await.map_err(|error| not_mounted(path, error))?;
            let presence = detect_area(path, &device, &superblock).await?;
            if device.grows() {
                // A node in single-node mode on another host would keep using its own copy of the block table.
                linux::refuse_if_used(Arc::clone(&device)).await?;
                device.allocate_fixed().await.map_err(|error| not_mounted(path, error.into()))?;
            }
            Ok::<_, MountError>((superblock, presence))
        })?
    };
    let is_ours = superblock.lock_proto == LOCK_PROTOCOL;
    if is_ours && presence == AreaPresence::Present {
        return Ok(false);
    }
    // Opening verifies that no node has the volume mounted, and recovers it after a crash.
    let volume = Offline::open(path, Access::Change, quota::QuotaMode::Account)?;
    let new_area = if presence == AreaPresence::Absent {
        block::private::restrict_image(path).map_err(|error| MountError::Failed(error.to_string()))?;
        let layout = Layout::of_volume(volume.size_bytes).ok_or(MountError::Area(AreaError::TooSmall))?;
        let make = async |fs: &Fs| {
            // An interrupted attempt may have left the file behind.
            if !remove_file(fs).await? {
                return Err(FsError::NotMountable(FOREIGN_FILE.to_owned()));
            }
            fs.create_contiguous(FILE_NAME, layout.len).await
        };
        let offset_bytes = volume.run(make).map_err(|error| not_mounted(path, error))?;
        let offset_bytes = offset_bytes.ok_or(MountError::Area(AreaError::NoRoom))?;
        Some(Extent { offset_bytes, len_bytes: layout.len })
    } else {
        None
    };
    let recount = async |fs: &Fs| {
        fs.count_directory_quotas().await?;
        Ok(fs.next_directory_quota(0).await?.is_some())
    };
    let has_directory_quotas = volume.run(recount).map_err(|error| not_mounted(path, error))?;
    volume.close()?;
    let (_claim, device) = claim(path, Access::Change)?;
    runtime()?.block_on(async {
        if !is_ours {
            // This precedes the creation of the area, so that the kernel's GFS2 cannot mount the volume beside lunfs
            // nodes.
            let set = label::set_protocol_on_device(&*device, LOCK_PROTOCOL, None).await;
            set.map_err(|error| not_mounted(path, error))?;
        }
        if let Some(new_area) = new_area {
            let seal = Seal { cluster: superblock.uuid, key: cluster::area::random_key() };
            let area = Area::create_in(Arc::clone(&device), new_area, seal, Lease::DEFAULT, &[])
                .await
                .map_err(MountError::Area)?;
            if has_directory_quotas {
                area.require_directory_quotas(true).await.map_err(MountError::Area)?;
            }
        }
        Ok(true)
    })
}

/// Makes the volume on `path` mountable by the kernel's GFS2 with the lock protocol `protocol`. `table`, if given,
/// replaces the lock table name.
///
/// # Errors
/// The volume is mounted on some machine.
pub fn release(path: &Path, protocol: &str, table: Option<&str>) -> Result<(), MountError> {
    let open = || Offline::open(path, Access::Change, quota::QuotaMode::Account);
    open()?.close()?;
    let set = |device: &dyn BlockDevice, protocol, table| {
        let set = runtime()?.block_on(label::set_protocol_on_device(device, protocol, table));
        set.map_err(|error| not_mounted(path, error))
    };
    {
        // A node that has just found the cluster area still fails to mount, because it reads the lock protocol after
        // joining.
        let (_guard, device) = open_raw(path, Access::Change)?;
        set(&*device, TRANSITION_PROTOCOL, None)?;
        runtime()?.block_on(async {
            match linux::area_of(&device).await {
                Ok(area) => area.remove().await.map_err(|error| MountError::Area(error.into())),
                Err(error) if means_no_area(&error) => Ok(()),
                Err(error) => Err(MountError::Area(error)),
            }
        })?;
    }
    // The file goes last: its blocks must not be reused while nodes could still write to the area in it.
    let volume = open()?;
    volume.run(remove_file).map_err(|error| not_mounted(path, error))?;
    volume.close()?;
    let (_claim, device) = claim(path, Access::Change)?;
    // An unmount only warns if it cannot clear the mark, but the kernel would refuse the volume.
    runtime()?.block_on(in_use::clear_if_clean(&device)).map_err(|error| not_mounted(path, error))?;
    runtime()?.block_on(quota::request_recount(&*device)).map_err(|error| not_mounted(path, error))?;
    set(&*device, protocol, table)
}

/// Whether a volume has a cluster area.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AreaPresence {
    Present,
    /// The area exists, but its pointer was missing and has been rewritten.
    PointerRestored,
    Absent,
}

/// Whether `error` means that there is no cluster area. Any other error may hide an area with live nodes.
const fn means_no_area(error: &AreaError) -> bool {
    matches!(error, AreaError::TooSmall | AreaError::Header(Flaw::Empty | Flaw::Foreign | Flaw::Cluster))
}

async fn detect_area(
    path: &Path,
    device: &Arc<dyn BlockDevice>,
    superblock: &Superblock,
) -> Result<AreaPresence, MountError> {
    match linux::area_of(device).await {
        Ok(_) => return Ok(AreaPresence::Present),
        Err(error) if means_no_area(&error) => {}
        Err(error) => return Err(MountError::Area(error)),
    }
    let file = match area_location::file(Arc::clone(device)).await {
        // If the volume is not adopted yet, it may only need a journal replay, and the file is created afterwards. On
        // an adopted volume the error stands, because nodes may be using the file.
        Err(FsError::Corrupt { .. }) if superblock.lock_proto != LOCK_PROTOCOL => None,
        found => found.map_err(|error| not_mounted(path, error))?,
    };
    let Some(extent) = file else { return Ok(AreaPresence::Absent) };
    match Area::point_to(Arc::clone(device), extent, superblock.uuid).await {
        Ok(_) => Ok(AreaPresence::PointerRestored),
        Err(AreaError::NoRoom) => Ok(AreaPresence::Absent),
        Err(error) if means_no_area(&error) => Ok(AreaPresence::Absent),
        Err(error) => Err(MountError::Area(error)),
    }
}

/// Removes the cluster area's file, if any. Returns false if another file has its name; that file stays.
async fn remove_file(fs: &Fs) -> Result<bool, FsError> {
    let found = match fs.lookup(fs.root(), FILE_NAME).await {
        Ok(found) => found,
        Err(FsError::NotFound) => return Ok(true),
        Err(error) => return Err(error),
    };
    let ino = found.ino;
    // lunfs creates the file with the immutable flag already set.
    let is_ours =
        found.kind == FileKind::Regular && fs.flags(ino).await.is_ok_and(|flags| flags.contains(InodeFlags::IMMUTABLE));
    fs.forget(ino, 1);
    if !is_ours {
        return Ok(false);
    }
    fs.set_flags(ino, InodeFlags::default(), InodeFlags::IMMUTABLE, ROOT, Capabilities::ALL).await?;
    fs.unlink(fs.root(), FILE_NAME).await.map(|()| true)
}
