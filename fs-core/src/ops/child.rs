//! Locks an inode while its parent directory is locked, without risking a deadlock.
//!
//! On a consistent volume an operation may wait for a child while it holds the parent, because all operations lock
//! directories from the root down. On a corrupt volume an entry may lead to an ancestor, and two operations could
//! deadlock. An operation therefore waits for another local holder of the child only after it has verified that the
//! entry leads down.

use std::time::Duration;

use crate::dir::{self, Link};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::directory_quota::Tag;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, served};
use crate::ops::lookup::{check_directory, check_target};
use crate::quota::directory;
use crate::types::{FileKind, InodeNo};
use crate::volume::Volume;

/// A rename verifies this many entries unless a peer replaces one meanwhile.
const USUAL_CHECKS_MAX: usize = 2;
/// After more checks, an operation waits this long for an unverified child. A peer that keeps replacing the entry could
/// otherwise make it restart without end.
const UNVERIFIED_WAIT_MAX: Duration = Duration::from_secs(1);

/// A deeper directory is treated as part of a cycle.
const DEPTH_MAX: usize = 1 << 16;

/// The directory `ino` and its ancestors, with the root last. The caller holds the rename glock and no inode glock.
///
/// # Errors
/// `NotFound` if one of them was removed, `PointerCircle`; read errors.
pub(crate) async fn ancestors(volume: &Volume, ino: InodeNo) -> Result<Vec<InodeNo>, FsError> {
    Ok(lineage(volume, ino).await?.0)
}

/// As [`ancestors`], with the tag of the nearest one that has a directory quota.
pub(crate) async fn lineage(volume: &Volume, ino: InodeNo) -> Result<(Vec<InodeNo>, Option<Tag>), FsError> {
    let mut found = vec![ino];
    let mut top = None;
    let mut at = ino;
    let mut held = None;
    while at != volume.superblock.root {
        let (_guard, dir) = volume.lock_inode(at, Mode::Shared).await?;
        check_directory(&dir)?;
        if dir.nlink == 0 {
            return Err(FsError::NotFound);
        }
        let Some(parent) = dir::lookup(&volume.blocks(dir.ino), &dir, dir::DOT_DOT).await? else {
            return Err(FsError::NotFound);
        };
        if parent.ino == at || found.len() > DEPTH_MAX {
            return Err(CorruptKind::PointerCircle.at(at.addr()));
        }
        if top.is_none() {
            top = Some(directory::tag_of(volume, at).await?).filter(|tag| tag.is_top());
        }
        // The parent of a linked directory exists. The reference keeps it allocated if both are removed meanwhile.
        held = Some(volume.refs.hold(parent.ino));
        at = parent.ino;
        found.push(at);
    }
    drop(held);
    Ok((found, top))
}

/// The directory entries, with their directories, that are verified to lead down the tree.
#[derive(Debug, Default)]
pub(crate) struct Below(Vec<(InodeNo, Link)>);

impl Below {
    /// Exclusively locks the inode of `link`, an entry of the locked directory `dir`. Returns `None` if another local
    /// operation holds it and the entry is not verified. The caller then releases all its glocks, calls
    /// [`Below::check`], and restarts.
    ///
    /// # Errors
    /// Read errors.
    pub(crate) async fn lock<'v>(
        &self,
        volume: &'v Volume,
        dir: InodeNo,
        link: &Link,
    ) -> Result<Option<(GlockGuard<'v>, Dinode)>, FsError> {
        let name = Name::inode(link.ino);
        volume.note_change(link.ino);
        let guard = if self.0.contains(&(dir, *link)) {
            Some(volume.glocks.lock(name, Mode::Exclusive).await?)
        } else if self.0.len() > USUAL_CHECKS_MAX {
            with_lock_timeout(&volume.env, UNVERIFIED_WAIT_MAX, volume.glocks.lock(name, Mode::Exclusive)).await?
        } else {
            volume.glocks.try_lock(name, Mode::Exclusive).await?
        };
        let Some(guard) = guard else { return Ok(None) };
        // The transaction would do this later, while it holds a resource group too.
        volume.glocks.recall_delegations(link.ino).await?;
        if served::is_serving() {
            // As after a demotion, the kernel's dentries of the inode may outlast their entries.
            volume.refs.mark_iopen(link.ino);
        }
        let dinode = volume.dinode(link.ino).await?;
        Ok(Some((guard, dinode)))
    }

    /// Verifies that the entry `name` of `dir` leads down the tree. The caller holds no glocks.
    ///
    /// # Errors
    /// `DirentTarget` or `PointerCircle` if it does not; read errors.
    pub(crate) async fn check(&mut self, volume: &Volume, dir: InodeNo, name: &[u8]) -> Result<(), FsError> {
        let mut rename = None;
        let (link, _held) = loop {
            let (guard, dinode) = volume.lock_inode(dir, Mode::Shared).await?;
            check_directory(&dinode)?;
            // If the entry is gone, or is removed later, the caller notices when it restarts.
            let Some(link) = dir::lookup(&volume.blocks(dinode.ino), &dinode, name).await? else { return Ok(()) };
            if link.kind != FileKind::Directory || rename.is_some() {
                break (link, volume.refs.hold(link.ino));
            }
            drop(guard);
            rename = Some(volume.glocks.lock(Name::RENAME, Mode::Exclusive).await?);
        };
        {
            let (_guard, dinode) = volume.lock_inode(link.ino, Mode::Shared).await?;
            check_target(&link, &dinode)?;
        }
        if link.kind == FileKind::Directory {
            match ancestors(volume, link.ino).await {
                Ok(above) if above.get(1) == Some(&dir) => {}
                Ok(_) => return Err(CorruptKind::DirentTarget.at(link.ino.addr())),
                Err(FsError::NotFound) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.0.push((dir, link));
        Ok(())
    }
}
