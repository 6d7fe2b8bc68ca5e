//! Sets and removes directory quotas. [`crate::quota::directory`] keeps their accounts.
//!
//! A quota is set on a *top* directory. Each dinode below it has a *tag* that selects the quota's account.
//!
//! Lock order: the quota's [walk lock](walk_lock), the freeze barrier, [`FORMAT`], rename, inodes, the quota file. The
//! tag of a top directory changes only under the rename glock. A record whose top directory lacks that tag is left over
//! from a crash.

pub(crate) mod maintenance;
pub(crate) mod query;
mod walk;

pub(super) use self::walk::prepare_move;
use crate::error::FsError;
use crate::format::directory_quota::{DirectoryQuotaEntry, Tag};
use crate::glock::interrupt::InterruptibleSteps;
use crate::glock::service::{Kind, Mode, Name};
use crate::inode::refs::RefGuard;
use crate::ops::child::{ancestors, lineage};
use crate::ops::handle::{self, Orphan};
use crate::quota::{QuotaRecord, SetQuota, certificate, directory};
use crate::types::InodeNo;
use crate::volume::Volume;

/// Held to add a quota, and to change the format version of the cluster area.
const FORMAT: Name = Name { kind: Kind::Quota, number: 0 };
/// The limit of a quota that is being removed. Scans would skip a record of zeroes.
const UNLIMITED: u64 = i64::MAX.unsigned_abs();

/// An inode has one account, so a file in two quotas would escape one of them.
const SHARED_FILE: &str = "a file in the directory has hard links and is charged to another quota; replace it with a \
                           copy (see 'find DIR -type f -links +1')";

/// Held to change the quota of `top`, until its tree is counted.
const fn walk_lock(top: InodeNo) -> Name {
    Name { kind: Kind::Quota, number: top.get() }
}

/// Runs `operation`. Whenever it ends with `Contended`, waits for that glock and runs it again.
async fn retry<T, F: Future<Output = Result<T, FsError>>>(
    volume: &Volume,
    operation: impl Fn() -> F,
) -> Result<T, FsError> {
    let steps = InterruptibleSteps::begin();
    let attempt = || async {
        let result = operation().await;
        steps.done();
        result
    };
    volume.restart_if_contended(attempt).await
}

async fn update(
    volume: &Volume,
    id: u32,
    change: &(dyn Fn(&mut QuotaRecord, &mut DirectoryQuotaEntry) + Sync),
) -> Result<(), FsError> {
    volume.check_writable()?;
    retry(volume, || Box::pin(directory::update(volume, id, change))).await
}

/// The top directory of `entry` with a reference, unless it has been removed.
async fn open_top<'v>(
    volume: &'v Volume,
    entry: &DirectoryQuotaEntry,
) -> Result<Option<(InodeNo, RefGuard<'v>)>, FsError> {
    let Some(top) = InodeNo::new(entry.top.get()) else { return Ok(None) };
    match retry(volume, || handle::find(volume, top, Some(entry.generation.get()), Orphan::Stale)).await {
        Ok(_) => Ok(Some((top, volume.refs.adopt(top)))),
        Err(FsError::Stale) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn current_tag(volume: &Volume, ino: InodeNo) -> Result<Tag, FsError> {
    let _locked = volume.lock_inode(ino, Mode::Shared).await?;
    directory::tag_of(volume, ino).await
}

async fn tag_top(volume: &Volume, top: InodeNo, tag: Tag) -> Result<(), FsError> {
    let _rename = volume.glocks.lock(Name::RENAME, Mode::Exclusive).await?;
    walk::lock_and_tag(volume, top, tag).await
}

/// Creates or changes the quota of the referenced directory `top`; a limit of zero removes it. Returns when the tree is
/// counted. After an error the background task finishes the count or the removal.
pub(crate) async fn set(volume: &Volume, top: InodeNo, change: &SetQuota) -> Result<(), FsError> {
    volume.check_writable()?;
    if change.limit_blocks.max(change.warn_blocks) > Some(UNLIMITED) {
        return Err(FsError::OutOfRange("the block count exceeds the maximum volume size"));
    }
    let _walk = volume.glocks.lock(walk_lock(top), Mode::Exclusive).await?;
    if current_tag(volume, top).await?.has(Tag::REMOVING) {
        finish(volume, top).await?;
    }
    let permit = volume.gate.pass().await?;
    let tag = current_tag(volume, top).await?;
    match change.limit_blocks {
        None if !tag.is_top() => return Err(FsError::Invalid("the directory has no quota; set a limit")),
        Some(0) if !tag.is_top() => {}
        Some(_) if !tag.is_top() => Box::pin(create(volume, top, change)).await?,
        Some(0) => begin_removal(volume, top).await?,
        _ => update(volume, tag.id.get(), &|record, _| set_limits(record, change)).await?,
    }
    drop(permit);
    // The walk can take long, and resumes after a crash only if the record is durable.
    volume.journal.sync().await?;
    let is_refused = finish(volume, top).await?.is_some() && !tag.is_top();
    if is_refused {
        let permit = volume.gate.pass().await?;
        begin_removal(volume, top).await?;
        drop(permit);
        finish(volume, top).await?;
    }
    let _permit = volume.gate.pass().await?;
    maintenance::correct_format(volume).await?;
    volume.journal.sync().await?;
    if is_refused { Err(FsError::Invalid(SHARED_FILE)) } else { Ok(()) }
}

async fn begin_removal(volume: &Volume, top: InodeNo) -> Result<(), FsError> {
    let tag = current_tag(volume, top).await?;
    update(volume, tag.id.get(), &|_, entry| entry.is_settled = 0).await?;
    tag_top(volume, top, Tag { flags: (Tag::TOP | Tag::REMOVING).into(), ..tag }).await?;
    update(volume, tag.id.get(), &|record, _| record.limit_blocks = UNLIMITED).await
}

fn set_limits(record: &mut QuotaRecord, change: &SetQuota) {
    record.limit_blocks = change.limit_blocks.unwrap_or(record.limit_blocks);
    record.warn_blocks = change.warn_blocks.unwrap_or(record.warn_blocks);
}

async fn create(volume: &Volume, top: InodeNo, change: &SetQuota) -> Result<(), FsError> {
    if top == volume.superblock.root {
        return Err(FsError::Invalid("the root directory of the volume cannot have a quota; choose a subdirectory"));
    }
    let _format = volume.glocks.lock(FORMAT, Mode::Exclusive).await?;
    if directory::serial(volume, true).await?.is_none() {
        retry(volume, || directory::new_serial(volume, 0)).await?;
    }
    let header = directory::header(volume, true).await?.ok_or(FsError::Bug("the directory quota header is missing"))?;
    if header.count == 0 {
        // After a crash, only the header makes a mount restore the format version.
        volume.journal.sync().await?;
        certificate::certify(&**volume.disk.device()).await?;
    }
    volume.glocks.service.require_directory_quotas(true).await?;

    let _rename = volume.glocks.lock(Name::RENAME, Mode::Exclusive).await?;
    if lineage(volume, top).await?.1.is_some() {
        return Err(FsError::Invalid("a parent directory has a quota, and quotas cannot be nested"));
    }
    let dinode = volume.lock_inode(top, Mode::Shared).await?.1;
    if dinode.nlink > 2 && has_quota_below(volume, top).await? {
        return Err(FsError::Invalid("a subdirectory has a quota, and quotas cannot be nested"));
    }
    let id = directory::unused_id(volume, &header).await?;
    let begin = |record: &mut QuotaRecord, entry: &mut DirectoryQuotaEntry| {
        set_limits(record, change);
        *entry = DirectoryQuotaEntry { top: top.get().into(), generation: dinode.generation.into(), is_settled: 0 };
    };
    update(volume, id, &begin).await?;
    walk::lock_and_tag(volume, top, Tag { serial: header.serial, id: id.into(), flags: Tag::TOP.into() }).await
}

/// Whether a descendant of `dir` has a quota. The caller holds the rename glock.
async fn has_quota_below(volume: &Volume, dir: InodeNo) -> Result<bool, FsError> {
    for (_, entry) in directory::entries(volume, 0, usize::MAX).await? {
        let Some((top, _held)) = open_top(volume, &entry).await? else { continue };
        match ancestors(volume, top).await {
            Ok(above) if top != dir && above.contains(&dir) => return Ok(true),
            Ok(_) | Err(FsError::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

/// Completes the count or the removal of the quota of `top`, if one has begun. The caller holds its walk lock.
/// Returns a file that stays in another quota.
async fn finish(volume: &Volume, top: InodeNo) -> Result<Option<InodeNo>, FsError> {
    let tag = current_tag(volume, top).await?;
    if !tag.is_top() || directory::entry(volume, tag.id.get()).await?.is_settled != 0 {
        return Ok(None);
    }
    let shared = Box::pin(walk::tag_tree(volume, top, tag)).await?;
    if let Some(file) = shared {
        tracing::warn!(directory = top.get(), inode = file.get(), "{SHARED_FILE}");
    }
    let _permit = volume.gate.pass().await?;
    if tag.has(Tag::REMOVING) {
        tag_top(volume, top, Tag::default()).await?;
        update(volume, tag.id.get(), &|_, entry| *entry = DirectoryQuotaEntry::default()).await?;
    } else {
        update(volume, tag.id.get(), &|_, entry| entry.is_settled = 1).await?;
    }
    Ok(shared)
}
