//! Implements unlink and rmdir.

use crate::dir;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::format::rgrp::BlockState;
use crate::glock::service::Mode;
use crate::ops::attrs::{check_changeable, check_sticky};
use crate::ops::child::Below;
use crate::ops::lookup::{check_directory, check_target, find};
use crate::prefetch::tree;
use crate::stage::Stage;
use crate::types::{FileKind, InodeNo, Ownership};
use crate::volume::{Volume, one_link_less, touch};

/// Removes the directory entry of anything but a directory. The inode is freed once it has no links and no node uses
/// it.
///
/// # Errors
/// `NotFound`, `IsDirectory`, `NotPermitted`, `ReadOnly`; read and journal errors.
pub(crate) async fn unlink(volume: &Volume, parent: InodeNo, name: &[u8]) -> Result<(), FsError> {
    remove(volume, parent, name, false).await
}

/// Removes an empty directory.
///
/// # Errors
/// `NotFound`, `NotDirectory`, `NotEmpty`, `NotPermitted`, `ReadOnly`; read and journal errors.
pub(crate) async fn rmdir(volume: &Volume, parent: InodeNo, name: &[u8]) -> Result<(), FsError> {
    match name {
        b"." => Err(FsError::Invalid("cannot remove \".\"")),
        b".." => Err(FsError::NotEmpty),
        _ => remove(volume, parent, name, true).await,
    }
}

async fn remove(volume: &Volume, parent: InodeNo, name: &[u8], directory: bool) -> Result<(), FsError> {
    volume.check_writable()?;
    let mut below = Below::default();
    while !attempt(volume, parent, name, directory, &below).await? {
        below.check(volume, parent, name).await?;
    }
    Ok(())
}

/// Makes one attempt. Returns false if the entry must first be verified with [`Below::check`].
async fn attempt(
    volume: &Volume,
    parent: InodeNo,
    name: &[u8],
    directory: bool,
    below: &Below,
) -> Result<bool, FsError> {
    let (_dir_guard, mut dir) = volume.lock_for_entry(parent, name, Mode::Exclusive).await?;
    check_directory(&dir)?;
    let link = find(volume, &dir, name).await?;
    match (directory, link.kind == FileKind::Directory) {
        (true, false) => return Err(FsError::NotDirectory),
        (false, true) => return Err(FsError::IsDirectory),
        _ => {}
    }
    tree::on_removal(volume, &link);
    let Some((_guard, mut inode)) = below.lock(volume, parent, &link).await? else { return Ok(false) };
    check_target(&link, &inode)?;
    check_changeable(&dir)?;
    check_changeable(&inode)?;
    check_sticky(volume, &dir, Ownership { uid: inode.uid, gid: inode.gid })?;
    if directory && !dir::is_empty(&inode)? {
        return Err(FsError::NotEmpty);
    }

    let mut stage = Stage::new(volume, parent);
    dir::remove(&mut stage, &mut dir, name).await?;
    touch(&mut dir, stage.time());
    if directory {
        one_link_less(&mut dir)?;
    }
    stage.write_dinode(&dir).await?;
    let orphan = drop_link(&mut stage, &mut inode).await?;
    stage.completing(None).commit().await?;
    if orphan {
        volume.note_unlinked(&link);
    }
    volume.sync_if_synchronous(&dir).await?;
    Ok(true)
}

/// Stages the loss of one link; a directory loses all. Returns whether the inode is unlinked afterwards.
///
/// # Errors
/// `Corrupt`; read errors.
pub(crate) async fn drop_link(stage: &mut Stage<'_>, inode: &mut Dinode) -> Result<bool, FsError> {
    stage.set_owner(inode.ino);
    if inode.kind == FileKind::Directory {
        inode.nlink = 0;
    } else {
        one_link_less(inode)?;
    }
    inode.ctime = stage.time();
    let orphan = inode.nlink == 0;
    if orphan {
        stage.set_inode_state(inode.ino, BlockState::Dinode, BlockState::Unlinked).await?;
    }
    stage.write_dinode(inode).await?;
    Ok(orphan)
}
