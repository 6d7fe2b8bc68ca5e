//! How much of the volume is in use: the statfs file, and what nodes have not added to it yet.

use std::time::Duration;

use zerocopy::FromBytes;

use super::system::SystemFiles;
use crate::blocks::{Blocks, Edit, read_dinode};
use crate::error::{CorruptKind, FsError, unless_unreadable};
use crate::format::dinode;
use crate::format::log::StatfsDelta;
use crate::format::meta::BlockKind;
use crate::format::system_files::RawStatfs;
use crate::glock::GlockGuard;
use crate::glock::service::{Mode, Name};
use crate::interrupt::{self, Steps, patiently};
use crate::mount::{jindex, survey};
use crate::quota::{directory, leftover};
use crate::stage::Stage;
use crate::types::InodeNo;
use crate::volume::Volume;

/// How long who asks for free space waits for other nodes.
const GLANCE_MAX: Duration = Duration::from_secs(1);

/// Where the counters stand in the dinode of a statfs file.
fn counts_in(block: &[u8]) -> Option<&[u8]> {
    block.get(dinode::HEADER_BYTES..dinode::HEADER_BYTES + size_of::<RawStatfs>())
}

pub(super) async fn read(blocks: &impl Blocks, ino: InodeNo) -> Result<StatfsDelta, FsError> {
    let dinode = read_dinode(blocks, ino).await?;
    let wrong = CorruptKind::SystemFileShape { name: "statfs" }.at(ino.addr());
    if !dinode.is_stuffed() || dinode.size < size_of::<RawStatfs>() as u64 {
        return Err(wrong);
    }
    let block = blocks.meta(ino.addr(), BlockKind::DINODE).await?;
    let raw = counts_in(&block).and_then(|bytes| RawStatfs::read_from_bytes(bytes).ok()).ok_or(wrong)?;
    Ok(raw.get())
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

/// Brings the statfs file up to date after others have left counters behind. No other node has the volume mounted; the journal `own`
/// is this node's.
pub(super) async fn settle(
    volume: &Volume,
    local: StatfsDelta,
    files: &SystemFiles,
    own: usize,
    recount: bool,
) -> Result<(), FsError> {
    if !recount && local == StatfsDelta::default() {
        return Ok(());
    }
    let truth = if recount {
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
    // The node's own file is written with every flush.
    for (_, ino) in files.statfs_changes.iter().enumerate().filter(|(jid, _)| *jid != own) {
        put(&mut stage, *ino, StatfsDelta::default()).await?;
    }
    write_master(volume, stage, truth, local).await
}

/// Moves this node's own counters into the statfs file, which other nodes change as well.
///
/// # Errors
/// Errors of reading and of the journal.
pub async fn fold(volume: &Volume) -> Result<(), FsError> {
    if volume.journal.local() == StatfsDelta::default() {
        return Ok(());
    }
    let _guard = volume.glocks.lock(Name::inode(volume.statfs_file), Mode::Exclusive).await?;
    *volume.statfs_master.lock() = read(&volume.blocks(volume.statfs_file), volume.statfs_file).await?;
    // After it has been read: what others still have is theirs to add.
    let (truth, local) = {
        let (master, local) = (*volume.statfs_master.lock(), volume.journal.local());
        (master.plus(local), local)
    };
    write_master(volume, Stage::new(volume, volume.statfs_file), truth, local).await
}

/// Cleans up after nodes that have gone: takes over their statfs and quota changes, and schedules the scan for orphans.
/// `settling` is held.
///
/// # Errors
/// Errors of reading and of the journal.
pub async fn take_over(volume: &Volume) -> Result<(), FsError> {
    // Nobody looks for a free journal meanwhile.
    let _mounting = volume.glocks.lock(Name::MOUNT, Mode::Exclusive).await?;
    let files = jindex::node_files(volume, "statfs_change").await?;
    let has_quotas = directory::is_used(volume).await? || volume.options.quota.accounts();
    let quota_files = if has_quotas { jindex::node_files(volume, "quota_change").await? } else { Vec::new() };
    // Before any counters are read: who has done half of this, and died, had this lock.
    let _guard = volume.glocks.lock(Name::inode(volume.statfs_file), Mode::Exclusive).await?;
    let mut journals = Vec::new();
    let (steps, mut is_changed) = (Steps::begin(), false);
    let added = async {
        is_changed = add_counters(volume, files, &mut journals).await?;
        // The glock of the quota file may wait for a failed node.
        steps.done();
        for (jid, file) in quota_files {
            if journals.iter().any(|journal| journal.name() == Name::journal(jid)) {
                unless_unreadable(leftover::merge(volume, file, &mut is_changed).await)?;
            }
        }
        Ok::<_, FsError>(())
    };
    let added = added.await;
    if is_changed {
        interrupt::bind();
        // Whoever takes one of the journals reads its counters from the disk.
        volume.journal.empty().await?;
    }
    journals.into_iter().for_each(|journal| journal.give_back(Mode::Unlocked));
    added?;
    survey::look(volume).await
}

/// The counters of a journal are its node's. Who has the lock of one that no node uses may change them: these locks go to `journals`.
/// False: there is nothing to be added.
async fn add_counters<'v>(
    volume: &'v Volume,
    files: Vec<(u32, InodeNo)>,
    journals: &mut Vec<GlockGuard<'v>>,
) -> Result<bool, FsError> {
    let statfs = volume.statfs_file;
    let mut truth = read(&volume.blocks(statfs), statfs).await?;
    let (mut stage, mut found) = (Stage::new(volume, statfs), false);
    for (jid, ino) in files.into_iter().filter(|(jid, _)| *jid != volume.journal.jid()) {
        let Some(journal) = volume.glocks.lock_at_once(Name::journal(jid), Mode::Exclusive).await? else { continue };
        journals.push(journal);
        // Its node has changed it without a lock.
        let now = volume.cache.since(volume.cache.ages().next());
        let change = read(&now, ino).await?;
        if change != StatfsDelta::default() {
            truth = truth.plus(change);
            put(&mut stage, ino, StatfsDelta::default()).await?;
            found = true;
        }
    }
    if found {
        write_master(volume, stage, truth, StatfsDelta::default()).await?;
    }
    Ok(found)
}

/// Looks what other nodes have added to the statfs file.
///
/// # Errors
/// Errors of reading.
pub async fn look(volume: &Volume) -> Result<(), FsError> {
    if volume.glocks.is_shared() {
        let _guard = volume.glocks.lock(Name::inode(volume.statfs_file), Mode::Shared).await?;
        let counts = read(&volume.blocks(volume.statfs_file), volume.statfs_file).await?;
        *volume.statfs_master.lock() = counts;
    }
    Ok(())
}

/// The same for who would rather have old numbers than wait: the node that has changed them last may be dead.
///
/// # Errors
/// Errors of reading.
pub async fn glance(volume: &Volume) -> Result<(), FsError> {
    let is_up_to_date = unless_unreadable(patiently(&volume.env, GLANCE_MAX, look(volume)).await)?.flatten().is_some();
    if !is_up_to_date && *volume.statfs_master.lock() == StatfsDelta::default() {
        let on_disk = volume.cache.since(volume.cache.ages().next());
        // It may just be written there.
        if let Ok(counts) = read(&on_disk, volume.statfs_file).await {
            *volume.statfs_master.lock() = counts;
        }
    }
    Ok(())
}

/// Writes `truth` into the statfs file, and takes `local` out of this node's own counters, in one transaction.
pub(super) async fn write_master(
    volume: &Volume,
    mut stage: Stage<'_>,
    truth: StatfsDelta,
    local: StatfsDelta,
) -> Result<(), FsError> {
    put(&mut stage, volume.statfs_file, truth).await?;
    let local = if mutant!(StatfsAddedTwice) { StatfsDelta::default() } else { local };
    stage.add_counts(StatfsDelta {
        total: local.total.wrapping_neg(),
        free: local.free.wrapping_neg(),
        dinodes: local.dinodes.wrapping_neg(),
    });
    stage.commit().await?;
    *volume.statfs_master.lock() = truth;
    Ok(())
}
