//! Finds an inode by its number alone, for file handles that may predate the mount (NFS, `open_by_handle_at`).
//!
//! The number is untrusted input, and is checked against the bitmap and the block itself. The host compares the
//! generation to see whether it is still the inode for which the handle was made.

use crate::error::FsError;
use crate::format::dinode::flags;
use crate::format::rgrp::BlockState;
use crate::glock::service::{Mode, Name};
use crate::types::{Attr, InodeNo};
use crate::volume::{Volume, groups};

/// Takes a reference to the inode with this number, and returns its attributes.
///
/// # Errors
/// `Stale` if the block is not a dinode, or is that of an orphan or a system file; read errors.
pub(crate) async fn by_number(volume: &Volume, ino: InodeNo) -> Result<Attr, FsError> {
    find(volume, ino, None, Orphan::Stale).await
}

/// How `Fs::reopen` treats an inode that is unlinked and still allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Orphan {
    /// As gone.
    Stale,
    /// As an open file.
    Open,
    /// As an open file from `O_TMPFILE`, which may still get its first link.
    Linkable,
}

/// As [`by_number`], for one `generation` only if that is given.
pub(crate) async fn find(
    volume: &Volume,
    ino: InodeNo,
    generation: Option<u64>,
    orphan: Orphan,
) -> Result<Attr, FsError> {
    // Checked before locking, so that an invalid number creates no glock.
    check_in_use(volume, ino, orphan).await?;
    let _guard = volume.glocks.lock(Name::inode(ino), Mode::Shared).await?;
    // Checked again under the glock, which keeps the inode from being freed.
    check_in_use(volume, ino, orphan).await?;
    let dinode = volume.dinode(ino).await?;
    let is_gone = dinode.nlink == 0 && orphan == Orphan::Stale || generation.is_some_and(|it| it != dinode.generation);
    if is_gone || dinode.flags & flags::SYSTEM != 0 {
        return Err(FsError::Stale);
    }
    volume.refs.take(ino);
    match orphan {
        _ if dinode.nlink > 0 => {}
        Orphan::Linkable => volume.refs.created_unlinked(ino),
        Orphan::Open | Orphan::Stale => _ = volume.refs.watch(ino),
    }
    Ok(volume.attr(&dinode))
}

/// # Errors
/// `Stale` unless the bitmap shows a linked dinode, or an unlinked one that `orphan` accepts; errors from reading the
/// bitmap.
async fn check_in_use(volume: &Volume, ino: InodeNo, orphan: Orphan) -> Result<(), FsError> {
    groups::refresh(volume).await?;
    // A number outside the resource groups is bad input, not corruption.
    if volume.rgrps.locate(ino.addr()).is_err() {
        return Err(FsError::Stale);
    }
    match volume.rgrps.state_of(ino.addr(), &[]).await? {
        BlockState::Dinode => Ok(()),
        BlockState::Unlinked if orphan != Orphan::Stale => Ok(()),
        _ => Err(FsError::Stale),
    }
}
