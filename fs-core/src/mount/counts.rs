//! Maintains the statfs counters: the shared statfs file, and each node's changes that are not yet added to it.

use std::time::Duration;

use zerocopy::FromBytes;

use super::system::SystemInodes;
use crate::disk::blocks::{Blocks, Edit, read_dinode};
use crate::error::{CorruptKind, FsError, unless_unreadable};
use crate::format::dinode;
use crate::format::log::StatfsDelta;
use crate::format::meta::BlockKind;
use crate::format::system_files::RawStatfs;
use crate::glock::GlockGuard;
use crate::glock::interrupt::{self, InterruptibleSteps, with_lock_timeout};
use crate::glock::service::{Mode, Name};
use crate::mount::{jindex, orphan_scan};
use crate::ops::free_status;
use crate::quota::{directory, leftover};
use crate::stage::Stage;
use crate::types::InodeNo;
use crate::volume::Volume;

/// How long a query of the free space waits for the glock of the statfs file.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The counters in the dinode of a statfs file.
fn decode(block: &[u8], ino: InodeNo) -> Result<StatfsDelta, FsError> {
    let raw = block.get(dinode::HEADER_BYTES..).and_then(|bytes| RawStatfs::read_from_prefix(bytes).ok());
    Ok(raw.ok_or_else(|| corruption(ino))?.0.get())
}

fn corruption(ino: InodeNo) -> FsError {
    CorruptKind::SystemFileShape { name: "statfs" }.at(ino.addr())
}

pub(super) async fn read(blocks: &impl Blocks, ino: InodeNo) -> Result<StatfsDelta, FsError> {
    let dinode = read_dinode(blocks, ino).await?;
    if !dinode.is_stuffed() || dinode.size < size_of::<RawStatfs>() as u64 {
        return Err(corruption(ino));
    }
    decode(&blocks.meta(ino.addr(), BlockKind::DINODE).await?, ino)
}

async fn put(stage: &mut Stage<'_>, ino: InodeNo, counts: StatfsDelta) -> Result<(), FsError> {
    use zerocopy::IntoBytes;
    stage.set_owner(ino);
    let block = stage.edit(ino.addr(), BlockKind::DINODE).await?;
    if let Some(to) = block.get_mut(dinode::HEADER_BYTES..dinode::HEADER_BYTES + size_of::<RawStatfs>()) {
        to.copy_from_slice(RawStatfs::new(counts).as_bytes());
    }
    Ok(())
}

/// Adds the changes that earlier mounts have left to the statfs file, or recounts it, and clears their `statfs_change`
/// files. No peer has the volume mounted. `own` is this node's journal.
pub(super) async fn reconcile(
    volume: &Volume,
    local: StatfsDelta,
    files: &SystemInodes,
    own: usize,
    recount: bool,
) -> Result<(), FsError> {
    if !recount && local == StatfsDelta::default() {
        return Ok(());
    }
    let totals = if recount {
        let survey = volume.rgrps.survey().await?;
        let number = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        StatfsDelta {
            total: number(volume.rgrps.blocks_total()),
            free: number(survey.free),
            dinodes: number(survey.dinodes),
        }
    } else {
        volume.counts()
    };
    let mut stage = Stage::new(volume, volume.statfs_file);
    // This node's own file is written by its log flush.
    for (_, ino) in files.statfs_changes.iter().enumerate().filter(|(jid, _)| *jid != own) {
        put(&mut stage, *ino, StatfsDelta::default()).await?;
    }
    write_master(volume, stage, totals, local).await
}

/// Moves this node's statfs changes into the statfs file, under that file's glock.
///
/// # Errors
/// Errors of reading and of the journal.
pub async fn fold(volume: &Volume) -> Result<(), FsError> {
    if volume.journal.local() == StatfsDelta::default() {
        return Ok(());
    }
    let _guard = volume.glocks.lock(Name::inode(volume.statfs_file), Mode::Exclusive).await?;
    *volume.statfs_master.lock() = read(&volume.blocks(volume.statfs_file), volume.statfs_file).await?;
    // Add only this node's changes to the value just read. Each peer adds its own.
    let (totals, local) = {
        // One statement, so that `statfs_master` stays locked while the local changes are read.
        let (master, local) = (*volume.statfs_master.lock(), volume.journal.local());
        (master.plus(local), local)
    };
    write_master(volume, Stage::new(volume, volume.statfs_file), totals, local).await
}

/// Cleans up after nodes that have left or failed: merges their statfs and quota changes, and schedules the scan for
/// orphans. The caller holds `Volume::settling`.
///
/// # Errors
/// Errors of reading and of the journal.
pub async fn clean_up_after_peers(volume: &Volume) -> Result<(), FsError> {
    // No mounting node may look for a free journal while this function holds their glocks.
    let _mounting = volume.glocks.lock(Name::MOUNT, Mode::Exclusive).await?;
    let files = jindex::node_files(volume, "statfs_change").await?;
    let has_quotas = directory::is_used(volume).await? || volume.quotas.keeps_owners();
    let quota_files = if has_quotas { jindex::node_files(volume, "quota_change").await? } else { Vec::new() };
    // Lock before reading any counters. A node that failed halfway through this held the glock, so its journal is
    // replayed first.
    let _guard = volume.glocks.lock(Name::inode(volume.statfs_file), Mode::Exclusive).await?;
    let mut journals = Vec::new();
    let steps = InterruptibleSteps::begin();
    let mut is_changed = false;
    let added = async {
        let files = without_writer(volume, files, &mut journals).await?;
        is_changed = add_counters(volume, &files).await?;
        // Allow interruption again, because a failed node may block the quota glock.
        steps.done();
        for (jid, file) in quota_files {
            if files.iter().any(|(other, _)| *other == jid) {
                unless_unreadable(leftover::merge(volume, file, &mut is_changed).await)?;
            }
        }
        Ok::<_, FsError>(())
    };
    let added = added.await;
    if is_changed {
        interrupt::mark_uninterruptible();
        // A node that takes one of these journals reads its counters from the disk.
        volume.journal.empty().await?;
    }
    for journal in journals {
        journal.demote(Mode::Unlocked);
    }
    added?;
    orphan_scan::schedule(volume).await
}

/// Those of `files` that no node writes while this one holds the mount glock. A journal's glock protects its change
/// files; the glocks taken are appended to `journals`.
async fn without_writer<'v>(
    volume: &'v Volume,
    files: Vec<(u32, InodeNo)>,
    journals: &mut Vec<GlockGuard<'v>>,
) -> Result<Vec<(u32, InodeNo)>, FsError> {
    let mut found = Vec::new();
    for (jid, ino) in files.into_iter().filter(|(jid, _)| *jid != volume.journal.jid()) {
        match volume.glocks.lock_at_once(Name::journal(jid), Mode::Exclusive).await? {
            Some(journal) => journals.push(journal),
            // It may have taken the journal of a failed node, whose changes it cannot add itself.
            None if free_status::is_read_only_peer(volume, jid).await => {}
            None => continue,
        }
        found.push((jid, ino));
    }
    Ok(found)
}

/// Moves the statfs changes in `files` to the statfs file, and returns whether there were any.
async fn add_counters(volume: &Volume, files: &[(u32, InodeNo)]) -> Result<bool, FsError> {
    let statfs = volume.statfs_file;
    let mut totals = read(&volume.blocks(statfs), statfs).await?;
    let mut stage = Stage::new(volume, statfs);
    let mut found = false;
    for &(_, ino) in files {
        // Bypass the cache, because the journal's node has changed the file without its inode glock.
        let on_disk = volume.cache.since(volume.cache.grant_counter().next());
        let change = read(&on_disk, ino).await?;
        if change != StatfsDelta::default() {
            totals = totals.plus(change);
            put(&mut stage, ino, StatfsDelta::default()).await?;
            found = true;
        }
    }
    if found {
        write_master(volume, stage, totals, StatfsDelta::default()).await?;
    }
    Ok(found)
}

/// Rereads the statfs file, to which peers may have added their changes.
///
/// # Errors
/// Errors of reading.
pub(crate) async fn refresh(volume: &Volume) -> Result<(), FsError> {
    if volume.glocks.is_shared() {
        let _guard = volume.glocks.lock(Name::inode(volume.statfs_file), Mode::Shared).await?;
        let mut counts = read(&volume.blocks(volume.statfs_file), volume.statfs_file).await?;
        if volume.options.read_only && volume.glocks.service.journal_writers().is_some_and(|it| it.others.is_empty()) {
            // No writer is there to add what failed nodes have left. The cache would return this node's own file as it
            // was at the mount.
            for (_, ino) in jindex::node_files(volume, "statfs_change").await? {
                counts = counts.plus(decode(&volume.disk.read_meta(ino.addr(), BlockKind::DINODE).await?, ino)?);
            }
        }
        *volume.statfs_master.lock() = counts;
    }
    Ok(())
}

/// As [`refresh`], but prefers stale counters to a long wait. The last node that changed them may have failed.
///
/// # Errors
/// Errors of reading.
pub(crate) async fn refresh_with_timeout(volume: &Volume) -> Result<(), FsError> {
    let is_up_to_date =
        unless_unreadable(with_lock_timeout(&volume.env, REFRESH_TIMEOUT, refresh(volume)).await)?.flatten().is_some();
    if !is_up_to_date && *volume.statfs_master.lock() == StatfsDelta::default() {
        let on_disk = volume.cache.since(volume.cache.grant_counter().next());
        // Ignore errors: without the glock, a peer may be writing the block.
        if let Ok(counts) = read(&on_disk, volume.statfs_file).await {
            *volume.statfs_master.lock() = counts;
        }
    }
    Ok(())
}

/// Writes `totals` into the statfs file and subtracts `local` from this node's changes, in one transaction.
pub(super) async fn write_master(
    volume: &Volume,
    mut stage: Stage<'_>,
    totals: StatfsDelta,
    local: StatfsDelta,
) -> Result<(), FsError> {
    put(&mut stage, volume.statfs_file, totals).await?;
    let local = if mutant!(StatfsAddedTwice) { StatfsDelta::default() } else { local };
    stage.add_counts(StatfsDelta {
        total: local.total.wrapping_neg(),
        free: local.free.wrapping_neg(),
        dinodes: local.dinodes.wrapping_neg(),
    });
    stage.commit().await?;
    *volume.statfs_master.lock() = totals;
    Ok(())
}
