//! Finding an inode by its number alone, as file handles do that are older than the mount (NFS, `open_by_handle_at`).
//!
//! The number is whatever a user sent: nothing about it is believed that a bitmap and the block itself do not say. Whether
//! it is still the inode that the handle was made for says its generation, which the host compares.

use crate::error::FsError;
use crate::format::dinode::flags;
use crate::format::rgrp::BlockState;
use crate::glock::service::{Mode, Name};
use crate::types::{Attr, InodeNo};
use crate::volume::{Volume, groups};

/// The inode of this number, with one more reference to it.
///
/// # Errors
/// `Stale` if there is none that a user may see: the block is no dinode, or one that waits to be freed, or a file of the
/// filesystem's own; errors of reading.
pub async fn by_number(volume: &Volume, ino: InodeNo) -> Result<Attr, FsError> {
    find(volume, ino, None, Orphan::Stale).await
}

/// How `reopen` treats an inode that is unlinked and still allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Orphan {
    /// As gone.
    Stale,
    /// As an open file.
    Open,
    /// As an open file from `O_TMPFILE`, which may still get its first name.
    Linkable,
}

/// As [`by_number`], for one generation only.
///
/// # Errors
/// As [`by_number`].
pub(crate) async fn reopen(volume: &Volume, ino: InodeNo, generation: u64, orphan: Orphan) -> Result<Attr, FsError> {
    find(volume, ino, Some(generation), orphan).await
}

async fn find(volume: &Volume, ino: InodeNo, generation: Option<u64>, orphan: Orphan) -> Result<Attr, FsError> {
    // Before it is locked: no lock is made for a number that means nothing.
    check_in_use(volume, ino, orphan).await?;
    let _guard = volume.glocks.lock(Name::inode(ino), Mode::Shared).await?;
    // Once more: from here on nobody frees it.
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
/// `Stale` unless the bitmap says that the block is an inode with a name, or an orphan that counts; errors of reading
/// the bitmap.
async fn check_in_use(volume: &Volume, ino: InodeNo, orphan: Orphan) -> Result<(), FsError> {
    groups::look(volume).await?;
    // A number outside the groups says nothing about the volume: it is the user who is wrong.
    if volume.rgrps.locate(ino.addr()).is_err() {
        return Err(FsError::Stale);
    }
    match volume.rgrps.state_of(ino.addr(), &[]).await? {
        BlockState::Dinode => Ok(()),
        BlockState::Unlinked if orphan != Orphan::Stale => Ok(()),
        _ => Err(FsError::Stale),
    }
}
