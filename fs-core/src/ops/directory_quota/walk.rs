//! Tags or untags a tree that is in use.
//!
//! One pass misses no inode:
//! * A directory is tagged before it is listed, so new inodes inherit the tag.
//! * It is listed under one hold of its glock, which excludes renames within it.
//! * A rename between directories tags a file, unless it and both directories have the same tag. It refuses a directory
//!   until its subtree is finished.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::FutureExt;

use super::query::has_limit;
use super::retry;
use crate::dir;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::directory_quota::Tag;
use crate::glock::interrupt::{self, with_lock_timeout, yield_now};
use crate::glock::service::{Mode, Name};
use crate::inode::refs::RefGuard;
use crate::ops::lookup::{check_directory, check_target, find};
use crate::ops::statahead;
use crate::quota::directory::{stage_tag, tag_of};
use crate::quota::{self, QuotaId};
use crate::stage::Stage;
use crate::types::{DirEntry, FileKind, InodeNo};
use crate::volume::Volume;

const BATCH: usize = 256;
/// How long the walk waits for an inode while it holds the directory.
const CHILD_WAIT_MAX: Duration = Duration::from_secs(2);

/// Gives every inode below `top`, which has `tag`, the tag that it would inherit. Returns a file that stays in
/// another quota, because it may have a link there.
pub(super) async fn tag_tree(volume: &Volume, top: InodeNo, tag: Tag) -> Result<Option<InodeNo>, FsError> {
    let shared = OnceLock::new();
    let mut stack = vec![(top, volume.refs.hold(top), false)];
    while let Some((ino, held, is_listed)) = stack.pop() {
        let _permit = volume.gate.pass().await?;
        if !is_listed {
            let pending = retry(volume, || tag_entries(volume, ino, tag, &shared)).await?;
            stack.push((ino, held, true));
            stack.extend(pending.into_iter().map(|(ino, held)| (ino, held, false)));
        } else if ino != top {
            lock_and_tag(volume, ino, tag.inherited()).await?;
        }
    }
    Ok(shared.into_inner())
}

/// Returns the subdirectories that need a visit.
async fn tag_entries<'v>(
    volume: &'v Volume,
    ino: InodeNo,
    top: Tag,
    shared: &OnceLock<InodeNo>,
) -> Result<BTreeMap<InodeNo, RefGuard<'v>>, FsError> {
    let (_guard, dir) = volume.lock_inode(ino, Mode::Shared).await?;
    check_directory(&dir)?;
    let mut pending = BTreeMap::new();
    let mut after = 0;
    loop {
        if interrupt::wait_for_interrupt().now_or_never().is_some() {
            return Err(FsError::Interrupted);
        }
        let entries = dir::read(&volume.blocks(ino), &dir, after, BATCH, &volume.cookies).await?;
        let Some(last) = entries.last().filter(|_| dir.nlink > 0) else { return Ok(pending) };
        after = last.cookie;
        let children: Vec<_> = entries.iter().filter(|entry| !entry.is_special()).map(|entry| entry.ino).collect();
        statahead::lock_all(volume, children, Mode::Exclusive).await;
        for child in entries.iter().filter(|entry| !entry.is_special()) {
            pending.extend(tag_child(volume, &dir, child, top, shared).await?.map(|held| (child.ino, held)));
        }
        yield_now().await;
    }
}

/// Returns a reference to the inode if it is a directory that needs a visit.
async fn tag_child<'v>(
    volume: &'v Volume,
    parent: &Dinode,
    entry: &DirEntry,
    top: Tag,
    shared: &OnceLock<InodeNo>,
) -> Result<Option<RefGuard<'v>>, FsError> {
    let link @ dir::Link { ino, .. } = find(volume, parent, &entry.name).await?;
    let locked = with_lock_timeout(&volume.env, CHILD_WAIT_MAX, volume.lock_inode(ino, Mode::Exclusive)).await?;
    let (_guard, inode) = locked.ok_or(FsError::Contended { lock: Name::inode(ino) })?;
    check_target(&link, &inode)?;
    let found = tag_of(volume, ino).await?;
    let wanted = top.inherited();
    let is_removal = top.has(Tag::REMOVING);
    if inode.kind != FileKind::Directory {
        if !is_removal && found != wanted && inode.nlink > 1 && is_limited(volume, found).await? {
            shared.get_or_init(|| ino);
        } else if found != wanted && (!is_removal || found.id == top.id) {
            write_tag(volume, ino, wanted).await?;
        }
        return Ok(None);
    }
    // Kernel GFS2 can move one quota into another. After an interrupted count, an untagged directory can hold tags.
    if found.is_top() || (found == wanted && !is_removal) {
        return Ok(None);
    }
    if dir::lookup(&volume.blocks(ino), &inode, dir::DOT_DOT).await?.is_none_or(|link| link.ino != parent.ino) {
        return Err(CorruptKind::DirentTarget.at(ino.addr()));
    }
    write_tag(volume, ino, Tag { serial: top.serial, id: wanted.id, flags: Tag::PENDING.into() }).await?;
    Ok(Some(volume.refs.hold(ino)))
}

/// Whether the quota of `tag` still exists.
async fn is_limited(volume: &Volume, tag: Tag) -> Result<bool, FsError> {
    let Some((_, id)) = tag.account() else { return Ok(false) };
    Ok(has_limit(&quota::account(volume, QuotaId::group(id), false).await?))
}

/// Keeps a locked inode that moves between two directories of the quota `top` from evading a walk.
pub(crate) async fn prepare_move(volume: &Volume, moved: &dir::Link, top: Tag) -> Result<(), FsError> {
    let found = tag_of(volume, moved.ino).await?;
    match moved.kind {
        _ if found == top.inherited() || found.is_top() => Ok(()),
        FileKind::Directory => Err(FsError::CrossesQuota),
        _ => write_tag(volume, moved.ino, top.inherited()).await,
    }
}

pub(super) async fn lock_and_tag(volume: &Volume, ino: InodeNo, tag: Tag) -> Result<(), FsError> {
    let _locked = volume.lock_inode(ino, Mode::Exclusive).await?;
    write_tag(volume, ino, tag).await
}

async fn write_tag(volume: &Volume, ino: InodeNo, tag: Tag) -> Result<(), FsError> {
    volume.check_writable()?;
    let write = || async {
        let mut stage = Stage::new(volume, ino);
        stage.ignore_limits();
        stage_tag(&mut stage, ino, tag).await?;
        stage.commit().await.map(drop)
    };
    Box::pin(retry(volume, write)).await
}
