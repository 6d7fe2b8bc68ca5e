//! Reports the limits and the usage of directory quotas.

use super::{UNLIMITED, current_tag, open_top, retry};
use crate::dir;
use crate::error::FsError;
use crate::glock::service::{Mode, Name};
use crate::ops::child::ancestors;
use crate::quota::{self, Quota, QuotaId, certificate, directory};
use crate::types::InodeNo;
use crate::volume::Volume;

const BATCH: usize = 1024;

/// A directory quota.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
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

fn has_limit(account: &Quota) -> bool {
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
    Ok(None)
}

async fn path_of(volume: &Volume, top: InodeNo) -> Result<Vec<u8>, FsError> {
    let _rename = volume.glocks.lock(Name::RENAME, Mode::Exclusive).await?;
    let (above, mut path) = (ancestors(volume, top).await?, Vec::new());
    // Each parent stays locked until its child is, which keeps the child from being removed.
    let mut parent = volume.lock_inode(volume.superblock.root, Mode::Shared).await?;
    for child in above.into_iter().rev().skip(1) {
        let mut after = 0;
        let name = loop {
            let entries = dir::read(&volume.blocks(parent.1.ino), &parent.1, after, BATCH, &volume.cookies).await?;
            after = entries.last().ok_or(FsError::NotFound)?.cookie;
            if let Some(entry) = entries.into_iter().find(|entry| entry.ino == child) {
                break entry.name;
            }
        };
        path.push(b'/');
        path.extend(name);
        parent = volume.lock_inode(child, Mode::Shared).await?;
    }
    Ok(path)
}
