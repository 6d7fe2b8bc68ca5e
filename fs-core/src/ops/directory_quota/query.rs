//! Reports the limits and the usage of directory quotas.

use super::{UNLIMITED, current_tag, open_top, retry};
use crate::dir;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::glock::service::{Mode, Name};
use crate::ops::child::ancestors;
use crate::quota::{self, Quota, QuotaId, certificate, directory};
use crate::types::{FileKind, InodeNo};
use crate::volume::Volume;

const BATCH: usize = 1024;
/// The most directory names that a report caches: twice the number of possible quotas.
const NAMES_MAX: usize = 1 << 17;

/// A directory quota.
#[derive(Debug, Clone, Copy)]
pub struct DirectoryQuota {
    /// Limits and usage.
    pub account: Quota,
    /// The directory on which it is set.
    pub top: InodeNo,
    /// False while the tree is being counted, or needs a recount.
    pub is_counted: bool,
}

/// The account that limits the referenced inode `ino`.
pub(crate) async fn account_of(volume: &Volume, ino: InodeNo) -> Result<Option<Quota>, FsError> {
    if ino == volume.superblock.root || !directory::is_used(volume).await? {
        return Ok(None);
    }
    // Without a quota, statfs(2) must not take a file's glock from its writer.
    if !volume.glocks.has(Name::inode(ino), Mode::Shared)
        && matches!(directory::header(volume, false).await, Ok(Some(header)) if header.count == 0)
    {
        return Ok(None);
    }
    let Some((_, id)) = current_tag(volume, ino).await?.account() else { return Ok(None) };
    Ok(Some(retry(volume, || quota::account(volume, QuotaId::group(id), false)).await?).filter(has_limit))
}

pub(super) fn has_limit(account: &Quota) -> bool {
    !matches!(account.limit_blocks, 0 | UNLIMITED)
}

/// The quota that covers the referenced inode `ino`.
pub(crate) async fn get(volume: &Volume, ino: InodeNo) -> Result<Option<DirectoryQuota>, FsError> {
    let Some(account) = account_of(volume, ino).await? else { return Ok(None) };
    let entry = directory::entry(volume, account.id.id).await?;
    let is_counted = entry.is_settled != 0 && certificate::is_certified(&**volume.disk.device()).await?;
    Ok(InodeNo::new(entry.top.get()).map(|top| DirectoryQuota { account, top, is_counted }))
}

/// The first quota from ID `from` on, and the path of its directory in the volume.
pub(crate) async fn next(volume: &Volume, mut from: u32) -> Result<Option<(DirectoryQuota, Vec<u8>)>, FsError> {
    while directory::is_used(volume).await?
        && let Some((id, entry)) = directory::entries(volume, from, 1).await?.pop()
    {
        from = id + 1;
        let Some((top, _held)) = open_top(volume, &entry).await? else { continue };
        let Some(quota) = get(volume, top).await?.filter(|quota| quota.account.id.id == id) else { continue };
        match path_of(volume, top).await {
            Err(FsError::NotFound) => {}
            path => return Ok(Some((quota, path?))),
        }
    }
    volume.quotas.directories.names.lock().clear();
    Ok(None)
}

/// The name of a subdirectory of `parent`, which is locked. One readdir serves all quotas below `parent`.
async fn name_of(volume: &Volume, parent: &Dinode, child: InodeNo) -> Result<Vec<u8>, FsError> {
    let names = &volume.quotas.directories.names;
    let blocks = volume.blocks(parent.ino);
    let remembered = names.lock().get(&child).cloned();
    if let Some(name) = remembered
        && dir::lookup(&blocks, parent, &name).await?.is_some_and(|link| link.ino == child)
    {
        return Ok(name);
    }
    let mut after = 0;
    let mut found = None;
    loop {
        let entries = dir::read(&blocks, parent, after, BATCH, &volume.cookies).await?;
        let Some(last) = entries.last() else { return found.ok_or(FsError::NotFound) };
        after = last.cookie;
        let mut names = names.lock();
        for entry in entries.into_iter().filter(|entry| entry.kind == FileKind::Directory && !entry.is_special()) {
            if entry.ino == child {
                found = Some(entry.name.clone());
            }
            if names.len() >= NAMES_MAX {
                names.clear();
            }
            names.insert(entry.ino, entry.name);
        }
    }
}

async fn path_of(volume: &Volume, top: InodeNo) -> Result<Vec<u8>, FsError> {
    let _rename = volume.glocks.lock(Name::RENAME, Mode::Exclusive).await?;
    let above = ancestors(volume, top).await?;
    let mut path = Vec::new();
    // Each parent stays locked until its child is, which keeps the child from being removed.
    let mut parent = volume.lock_inode(volume.superblock.root, Mode::Shared).await?;
    for child in above.into_iter().rev().skip(1) {
        path.push(b'/');
        path.extend(name_of(volume, &parent.1, child).await?);
        parent = volume.lock_inode(child, Mode::Shared).await?;
    }
    Ok(path)
}
