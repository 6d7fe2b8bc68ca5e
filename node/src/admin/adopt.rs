//! Volumes of GFS2 that all nodes can mount, and the way back.
//!
//! A volume that lunfs has not made has no gap in which nodes could meet. They meet in a file of it: whoever does not know lunfs has an ordinary
//! file there, which nobody can change. Where its blocks are stands before the superblock (`cluster::area::pointer`).

use std::path::Path;
use std::sync::Arc;

use block::device::BlockDevice;
use cluster::area::pointer::FILE_NAME;
use cluster::area::{Area, AreaError, Extent, Flaw, Layout, Seal};
use cluster::times::Lease;
use fs_core::attr::{Caller, Capabilities, FileKind, InodeFlags};
use fs_core::error::FsError;
use fs_core::format::superblock::{LOCK_PROTOCOL, Superblock};
use fs_core::fs::Fs;
use fs_core::mount::read_superblock;
use fs_core::ops::label;
use fs_core::quota;

use super::offline::{Access, Offline, claim, open_raw};
use super::{not_mounted, runtime};
use crate::error::MountError;
use crate::linux::{self, place};

/// Why a volume is not adopted.
const FOREIGN_FILE: &str = "the root directory contains a .lunfs-nodes that lunfs did not create; mount with -o single, rename that file, unmount, and run lunfs adopt again";
const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };

/// The lock protocol of a volume that is being handed over: neither other nodes nor the kernel's GFS2 mount it.
const UNDER_WAY: &str = "lock_changing";

/// Makes the volume on `path` one that several nodes can mount. False: it was so already.
///
/// # Errors
/// Somebody has it mounted; it is too small, or too full.
pub fn adopt(path: &Path) -> Result<bool, MountError> {
    let (superblock, found) = {
        let (_claim, device) = claim(path, Access::Change)?;
        runtime()?.block_on(async {
            let superblock = read_superblock(&*device).await.map_err(|error| not_mounted(path, error))?;
            let found = find(path, &device, &superblock).await?;
            if device.grows() {
                // A node in single-node mode on another host would keep using its own copy of the block table.
                linux::refuse_if_used(Arc::clone(&device)).await?;
                device.allocate_fixed().await.map_err(|error| not_mounted(path, error.into()))?;
            }
            Ok::<_, MountError>((superblock, found))
        })?
    };
    let is_ours = superblock.lock_proto == LOCK_PROTOCOL;
    if is_ours && found == Found::Place {
        return Ok(false);
    }
    // Nobody has it, and what a crash has left is done.
    let volume = Offline::open(path, Access::Change, quota::Mode::Account)?;
    let place = if found == Found::Nothing {
        let layout = Layout::of_volume(volume.size_bytes()).ok_or(MountError::Area(AreaError::TooSmall))?;
        let make = async |fs: &Fs| {
            // What an interrupted attempt has left.
            if !remove_file(fs).await? {
                return Err(FsError::NotMountable(FOREIGN_FILE.to_owned()));
            }
            fs.make_piece(FILE_NAME, layout.len).await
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
            // Before nodes can meet: from here on the kernel's GFS2 does not mount it beside them.
            let set = label::set_protocol_on_device(&*device, LOCK_PROTOCOL, None).await;
            set.map_err(|error| not_mounted(path, error))?;
        }
        if let Some(place) = place {
            let seal = Seal { cluster: superblock.uuid, key: cluster::area::random_key() };
            let area = Area::create_in(Arc::clone(&device), place, seal, Lease::DEFAULT, &[])
                .await
                .map_err(MountError::Area)?;
            if has_directory_quotas {
                area.require_directory_quotas(true).await.map_err(MountError::Area)?;
            }
        }
        Ok(true)
    })
}

/// Makes the volume on `path` one that the kernel's GFS2 mounts, with the lock protocol `protocol`; `table`: the lock table, if it changes.
///
/// # Errors
/// Somebody has it mounted, on whatever machine.
pub fn release(path: &Path, protocol: &str, table: Option<&str>) -> Result<(), MountError> {
    let open = || Offline::open(path, Access::Change, quota::Mode::Account);
    open()?.close()?;
    let set = |device: &dyn BlockDevice, protocol, table| {
        let set = runtime()?.block_on(label::set_protocol_on_device(device, protocol, table));
        set.map_err(|error| not_mounted(path, error))
    };
    {
        // Who has found the place just now comes too late: nodes read the protocol when they have met.
        let (_kept, device) = open_raw(path, Access::Change)?;
        set(&*device, UNDER_WAY, None)?;
        runtime()?.block_on(async {
            match linux::area_of(&device).await {
                Ok(area) => area.remove().await.map_err(|error| MountError::Area(error.into())),
                Err(error) if is_none(&error) => Ok(()),
                Err(error) => Err(MountError::Area(error)),
            }
        })?;
    }
    // Only now: as long as nodes could meet there, its blocks were not to be given to others.
    let volume = open()?;
    volume.run(remove_file).map_err(|error| not_mounted(path, error))?;
    volume.close()?;
    let (_claim, device) = claim(path, Access::Change)?;
    runtime()?.block_on(quota::request_recount(&*device)).map_err(|error| not_mounted(path, error))?;
    set(&*device, protocol, table)
}

/// Where nodes can meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Place,
    /// Only the record was missing that says where it is.
    Lost,
    Nothing,
}

/// There is no area; every other error may hide one in which nodes are alive.
const fn is_none(error: &AreaError) -> bool {
    matches!(error, AreaError::TooSmall | AreaError::Header(Flaw::Empty | Flaw::Foreign | Flaw::Cluster))
}

async fn find(path: &Path, device: &Arc<dyn BlockDevice>, superblock: &Superblock) -> Result<Found, MountError> {
    match linux::area_of(device).await {
        Ok(_) => return Ok(Found::Place),
        Err(error) if is_none(&error) => {}
        Err(error) => return Err(MountError::Area(error)),
    }
    let file = match place::file(Arc::clone(device)).await {
        // A journal may have to be replayed first; then the file is made anew. But where it was there before, nodes may be alive.
        Err(FsError::Corrupt { .. }) if superblock.lock_proto != LOCK_PROTOCOL => None,
        found => found.map_err(|error| not_mounted(path, error))?,
    };
    let Some(extent) = file else { return Ok(Found::Nothing) };
    match Area::point_to(Arc::clone(device), extent, superblock.uuid).await {
        Ok(_) => Ok(Found::Lost),
        Err(AreaError::NoRoom) => Ok(Found::Nothing),
        Err(error) if is_none(&error) => Ok(Found::Nothing),
        Err(error) => Err(MountError::Area(error)),
    }
}

/// Removes the nodes' file. False: what has its name is somebody else's, and stays.
async fn remove_file(fs: &Fs) -> Result<bool, FsError> {
    let found = match fs.lookup(fs.root(), FILE_NAME).await {
        Ok(found) => found,
        Err(FsError::NotFound) => return Ok(true),
        Err(error) => return Err(error),
    };
    let ino = found.ino;
    // It is so from the moment that it is there.
    let is_ours =
        found.kind == FileKind::Regular && fs.flags(ino).await.is_ok_and(|flags| flags.contains(InodeFlags::IMMUTABLE));
    fs.forget(ino, 1);
    if !is_ours {
        return Ok(false);
    }
    fs.set_flags(ino, InodeFlags::default(), InodeFlags::IMMUTABLE, ROOT, Capabilities::ALL).await?;
    fs.unlink(fs.root(), FILE_NAME).await.map(|()| true)
}
