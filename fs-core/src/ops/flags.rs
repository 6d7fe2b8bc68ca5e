//! Reads and sets inode flags (chattr(1)).

use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::glock::service::Mode;
use crate::stage::Stage;
use crate::types::{Caller, Capabilities, FileKind, InodeFlags, InodeNo};
use crate::volume::Volume;

/// The flags of a file or directory.
///
/// # Errors
/// `Unsupported` for other inodes, which have none; read errors.
pub(crate) async fn get(volume: &Volume, ino: InodeNo) -> Result<InodeFlags, FsError> {
    let (_guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    check_kind(&dinode)?;
    Ok(visible_flags(&dinode))
}

fn check_kind(dinode: &Dinode) -> Result<(), FsError> {
    match dinode.kind {
        FileKind::Regular | FileKind::Directory => Ok(()),
        _ => Err(FsError::Unsupported("inode flags on anything but a regular file or directory")),
    }
}

/// The dinode bit for `chattr +j`. On a directory it is the bit that new files inherit, because directories themselves
/// are always journaled.
const fn journaled_bit(kind: FileKind) -> u32 {
    match kind {
        FileKind::Directory => flags::INHERIT_JDATA,
        _ => flags::JDATA,
    }
}

/// The user-visible flags and their dinode bits, except for `+j`, whose bit depends on the file type.
const BITS: [(InodeFlags, u32); 5] = [
    (InodeFlags::IMMUTABLE, flags::IMMUTABLE),
    (InodeFlags::APPEND_ONLY, flags::APPENDONLY),
    (InodeFlags::NO_ATIME, flags::NOATIME),
    (InodeFlags::SYNC, flags::SYNC),
    (InodeFlags::TOP_DIR, flags::TOPDIR),
];

fn bits(kind: FileKind) -> impl Iterator<Item = (InodeFlags, u32)> {
    BITS.into_iter().chain([(InodeFlags::JOURNALED, journaled_bit(kind))])
}

fn visible_flags(dinode: &Dinode) -> InodeFlags {
    let mut found = InodeFlags::default();
    for (flag, bit) in bits(dinode.kind).chain([(InodeFlags::HASHED, flags::EXHASH)]) {
        if dinode.flags & bit != 0 {
            found = found.union(flag);
        }
    }
    found
}

/// Sets each flag in the mask `within` to its value in `wanted`. The flag of a hashed directory cannot be changed.
///
/// # Errors
/// `NotPermitted` if the caller is not the owner, changes the immutable or append-only flag without the capability, or
/// changes other flags of an inode that stays immutable; `Invalid` for a directory flag on a file; `Unsupported`,
/// `ReadOnly`; read and journal errors.
pub async fn set(
    volume: &Volume,
    ino: InodeNo,
    wanted: InodeFlags,
    within: InodeFlags,
    caller: Caller,
    capabilities: Capabilities,
) -> Result<(), FsError> {
    volume.check_writable()?;
    let (_guard, dinode) = volume.lock_inode(ino, Mode::Exclusive).await?;
    check_kind(&dinode)?;
    if caller.uid != dinode.uid && !capabilities.owner {
        return Err(FsError::NotPermitted("the caller does not own the file"));
    }
    let mut new = dinode.flags;
    for (flag, bit) in bits(dinode.kind).filter(|(flag, _)| within.contains(*flag)) {
        new = if wanted.contains(flag) { new | bit } else { new & !bit };
    }
    let changed = new ^ dinode.flags;
    if changed & (flags::IMMUTABLE | flags::APPENDONLY) != 0 && !capabilities.immutable {
        return Err(FsError::NotPermitted("changing this flag requires CAP_LINUX_IMMUTABLE"));
    }
    if dinode.kind != FileKind::Directory && wanted.contains(InodeFlags::TOP_DIR) {
        return Err(FsError::Invalid("the flag applies only to directories"));
    }
    if changed == 0 {
        return Ok(());
    }
    // As on ext4, the other flags of an immutable inode cannot change.
    if dinode.flags & new & flags::IMMUTABLE != 0 {
        return Err(FsError::NotPermitted("the inode is immutable"));
    }
    if changed & flags::JDATA != 0 {
        prepare_journaling_change(volume, &dinode).await?;
    }
    let mut stage = Stage::new(volume, ino);
    let mut dinode = volume.dinode(ino).await?;
    dinode.flags = new;
    dinode.ctime = stage.time();
    stage.write_dinode(&dinode).await?;
    stage.commit().await?;
    Ok(())
}

/// Completes the file's pending writes before data journaling is switched on or off. The caller holds its glock, so no
/// write intervenes.
async fn prepare_journaling_change(volume: &Volume, dinode: &Dinode) -> Result<(), FsError> {
    if dinode.is_journaled() {
        if mutant!(UnjournaledTooEarly) {
            return Ok(());
        }
        // A replay must not overwrite later unjournaled writes with an image from the log.
        volume.journal.empty().await
    } else {
        if mutant!(JournaledTooEarly) {
            return Ok(());
        }
        // Dirty data must be written before its block is journaled, or it could reach the disk before the log does.
        volume.journal.sync_inode(dinode.ino).await
    }
}
