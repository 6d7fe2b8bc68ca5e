//! The journal steps of a mount: finds the volume's journals, replays the dirty ones, and takes a free one for this
//! node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, Durability, IoBuf};
use futures_util::{FutureExt, StreamExt, TryStreamExt};

use super::journal_request;
use super::system::system_file;
use crate::cache::Cache;
use crate::dir;
use crate::disk::blocks::read_dinode;
use crate::disk::{Checksums, Disk};
use crate::error::{CorruptKind, FsError, one_line};
use crate::format::block_size::BlockSize;
use crate::format::dinode::Dinode;
use crate::format::indirect::{self, FIRST_IN_DINODE, FIRST_IN_INDIRECT};
use crate::format::log::{self, Writer};
use crate::format::marker::{self, RawMarker};
use crate::format::meta::BlockKind;
use crate::format::superblock::Superblock;
use crate::glock::Glocks;
use crate::glock::service::{Mode, Name};
use crate::inode::map;
use crate::journal::chain::Bounds;
use crate::journal::extents::{Extent, JournalMap};
use crate::journal::head::{self, Head};
use crate::journal::recover::{Recovery, Replayed};
use crate::mount::jindex::JOURNALS_MAX;
use crate::quota::certificate;
use crate::types::env::Env;
use crate::types::options::{MountOptions, Replay};
use crate::types::{BlockAddr, InodeNo};
use crate::volume::Volume;
use crate::volume::orphan_scan::{LogEnd, OrphanScan};

/// How often a mount retries after a transient failure, and the longest delay between attempts.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Journals whose heads are searched at once.
const SEARCHES_MAX: usize = 16;

/// The journals that `jindex` lists on the disk.
pub(super) struct FoundJournals {
    /// Indexed by journal number.
    pub(super) maps: Vec<JournalMap>,
    /// The error for one further, last journal that is incomplete. A peer may be adding it, or a crash has interrupted
    /// that. In that case a replay completes it, and no node has used it.
    pub(super) unfinished: Option<FsError>,
}

pub(super) async fn find_journals(disk: &Disk, superblock: &Superblock) -> Result<FoundJournals, FsError> {
    let cache = Cache::new(Arc::new(disk.with_same_device()), 8 << 20);
    let master = read_dinode(&cache, superblock.master).await?;
    let jindex = system_file(&cache, &master, "jindex").await?;
    let mut found = FoundJournals { maps: Vec::new(), unfinished: None };
    for jid in 0..JOURNALS_MAX {
        let name = format!("journal{jid}");
        let link = match dir::lookup(&cache, &jindex, name.as_bytes()).await {
            Ok(Some(link)) => link,
            Ok(None) => break,
            // A directory entry that has just been added may be only partly on the disk.
            Err(error @ FsError::Corrupt { .. }) if jid > 0 => {
                found.unfinished.get_or_insert(error);
                break;
            }
            Err(error) => return Err(error),
        };
        if let Some(error) = found.unfinished.take() {
            return Err(error);
        }
        let journal = read_journal_map(disk, &cache, link.ino, jid).await;
        match journal.and_then(|map| check_no_overlap(map, &found.maps)) {
            Ok(map) => found.maps.push(map),
            Err(error @ FsError::Corrupt { .. }) if jid > 0 => found.unfinished = Some(error),
            Err(error) => return Err(error),
        }
    }
    if found.maps.is_empty() {
        return Err(CorruptKind::SystemFileMissing { name: "journal0" }.at(jindex.ino.addr()));
    }
    Ok(found)
}

/// Checks that `journal` shares no block with `others`. That also bounds their total size by the device's.
fn check_no_overlap(journal: JournalMap, others: &[JournalMap]) -> Result<JournalMap, FsError> {
    if others.iter().any(|other| journal.overlaps(other)) {
        return Err(CorruptKind::JournalShape { jid: journal.jid() }.at(journal.inode().addr()));
    }
    Ok(journal)
}

async fn read_journal_map(disk: &Disk, cache: &Cache, ino: InodeNo, jid: u32) -> Result<JournalMap, FsError> {
    let dinode = read_dinode(cache, ino).await?;
    let blocks = dinode.size / disk.block_size().bytes_u64();
    if dinode.size > 1 << 30 {
        return Err(CorruptKind::JournalShape { jid }.at(ino.addr()));
    }
    prefetch_indirect_blocks(cache, &dinode).await;
    let extents = map::extents(cache, &dinode, 0, blocks).await?;
    if extents.iter().any(|extent| extent.addr.is_none()) {
        return Err(CorruptKind::JournalShape { jid }.at(ino.addr()));
    }
    let extents: Vec<Extent> = extents
        .into_iter()
        .filter_map(|extent| Some(Extent { position: extent.first, addr: extent.addr?, count: extent.count }))
        .collect();
    for extent in &extents {
        disk.check_pointer(extent.addr)?;
        disk.check_pointer(BlockAddr(extent.addr.0 + extent.count.saturating_sub(1)))?;
    }
    JournalMap::new(jid, ino, disk.block_size(), &extents)
}

/// Reads the indirect blocks of a journal level by level. They are adjacent, so that takes few requests.
async fn prefetch_indirect_blocks(cache: &Cache, dinode: &Dinode) {
    let mut parents = vec![dinode.ino.addr()];
    let mut first = FIRST_IN_DINODE;
    for _ in 1..dinode.height {
        let mut children = Vec::new();
        for block in parents.iter().filter_map(|addr| cache.get(*addr)) {
            children.extend(
                (0..indirect::count(&block, first)).filter_map(|index| indirect::pointer(&block, first, index)),
            );
            children.truncate(cache.limit_blocks() / 2);
        }
        cache.prefetch(&children, BlockKind::INDIRECT).await;
        parents = children;
        first = FIRST_IN_INDIRECT;
    }
}

/// The state of the journals after replay.
pub(super) struct Recovered {
    /// The position at which each journal continues.
    pub(super) heads: Vec<LogEnd>,
    /// How far block checksums can be trusted.
    pub(super) checksums: Checksums,
    /// A journal was replayed, now or before this mount, so there may be orphans. The closing header of a replay does
    /// not show whether the replaying node went on to free them.
    pub(super) orphans_likely: bool,
    /// The counters in the statfs files are not to be trusted.
    pub(super) recount: bool,
    /// Another implementation has closed a journal, or has erased the marker.
    pub(super) foreign: bool,
    /// Kernel GFS2 wrote the head of a journal.
    pub(super) follows_kernel: bool,
}

/// Returns the orphan scan that is needed for nodes that are gone, if any. Their journals are flagged, by a replay or
/// by the nodes themselves.
pub(super) async fn needed_orphan_scan(volume: &Volume) -> Result<Option<OrphanScan>, FsError> {
    let mut others = Vec::new();
    // A current peer frees its own orphans.
    let peers = volume.glocks.service.journal_writers().map(|writers| writers.others).unwrap_or_default();
    for journal in find_journals(&volume.disk, &volume.superblock).await?.maps {
        if journal.jid() != volume.journal.jid() {
            let header = head::find(&**volume.disk.device(), &journal).await?.header;
            let end = LogEnd::of(&header);
            let is_scanned = volume.refs.has_scanned(journal.jid(), end.sequence);
            if end.leaves_orphans && !peers.contains(&header.writer) && !is_scanned {
                others.push((journal, end));
            }
        }
    }
    Ok((!others.is_empty()).then_some(OrphanScan { journals: others, next_group: 0 }))
}

/// Replays every dirty journal except those of peers. A read-only mount does so too, because the blocks in place are
/// stale. Returns `None` if the glock of such a journal is not available, so that it is not known yet whether a peer
/// uses it.
async fn recover_journals(
    disk: &Disk,
    superblock: &Superblock,
    journals: &[JournalMap],
    env: &dyn Env,
    options: &MountOptions,
    glocks: &Glocks,
) -> Result<Option<Recovered>, FsError> {
    let device = &**disk.device();
    if options.replay == Replay::Never {
        return inspect_journals(device, superblock, journals).await.map(Some);
    }
    let others = glocks.service.journal_writers().map(|writers| writers.others).unwrap_or_default();
    let searches: Vec<_> = journals.iter().map(|journal| head::find(device, journal).boxed()).collect();
    let heads: Vec<Head> = futures_util::stream::iter(searches).buffered(SEARCHES_MAX).try_collect().await?;
    // A peer that resumes after an eviction keeps its journal and that journal's glock, but as a new `Writer`. `others`
    // may then lack the writer of the journal's head.
    for (journal, head) in journals.iter().zip(&heads).filter(|_| glocks.is_shared()) {
        let is_orphaned = !head.header.is_clean() && !others.contains(&head.header.writer);
        if is_orphaned && !mutant!(JournalGlockNotChecked) && !is_unused(device, glocks, journal, head).await? {
            return Ok(None);
        }
    }
    let marker = read_marker(device, superblock).await?;
    let marked = marker.is_some();
    // Another implementation that has written to the volume preserves the checksum fields without updating them.
    let checksums = match (heads.iter().all(|head| head.header.stamped), marked) {
        (true, true) => Checksums::Verified,
        (true, false) => Checksums::Unverified,
        (false, _) => Checksums::Off,
    };
    let writable = !device.geometry().read_only;
    if marked && checksums == Checksums::Off {
        tracing::warn!("another GFS2 implementation has written to the volume; block checksums are disabled");
        if writable && !options.read_only {
            remove_marker(device).await?;
        }
    }
    let follows_kernel = heads.iter().any(|head| head.header.flags & log::flags::OF_KERNEL != 0);
    if follows_kernel && writable && others.is_empty() {
        // Record this before a replay or a commit replaces that head.
        certificate::request_recount(device).await?;
    }
    let mut recovered = Recovered {
        heads: Vec::new(),
        checksums,
        orphans_likely: false,
        recount: false,
        foreign: checksums == Checksums::Unverified,
        follows_kernel,
    };
    for (journal, head) in journals.iter().zip(heads) {
        if !head.header.is_clean() && others.contains(&head.header.writer) {
            recovered.heads.push(LogEnd { in_use: true, ..LogEnd::of(&head.header) });
            continue;
        }
        if head.header.is_clean() {
            let mut end = LogEnd::of(&head.header);
            // A peer frees its own orphans. If it leaves, `needed_orphan_scan` finds its flag.
            end.leaves_orphans &= !others.contains(&head.header.writer);
            recovered.foreign |= !head.header.stamped;
            recovered.orphans_likely |= end.leaves_orphans;
            recovered.heads.push(end);
            continue;
        }
        if !writable {
            return Err(FsError::NotMountable(format!(
                "journal {} must be replayed, but the device is open read-only; mount it read-write once, or use \
                 -o norecovery with -o single to read it without replay",
                journal.jid()
            )));
        }
        let recovery = Recovery {
            device,
            journal,
            bounds: Bounds {
                first: first_replay_target(marker.as_ref(), superblock.block_size),
                end: BlockAddr(disk.block_count()),
            },
            checksums_hold: checksums == Checksums::Verified,
            writer_jid: 0,
            now: env.now(),
        };
        let log = recovery.inspect(recovery.settle(head).await?).await?;
        let replayed = recovery.apply(&log).await?;
        tracing::warn!(
            journal = journal.jid(),
            blocks = replayed.blocks,
            revoked = replayed.revoked,
            "journal replayed after an unclean shutdown"
        );
        recovered.orphans_likely = true;
        recovered.recount |= !replayed.stamped;
        let Replayed { position, sequence, .. } = replayed;
        recovered.heads.push(LogEnd { position, sequence, leaves_orphans: true, in_use: false });
    }
    Ok(Some(recovered))
}

/// Whether no node holds the journal's glock and `head` is still its head. Only a mounting node could take it then.
async fn is_unused(
    device: &dyn BlockDevice,
    glocks: &Glocks,
    journal: &JournalMap,
    head: &Head,
) -> Result<bool, FsError> {
    Ok(glocks.is_journal_free(journal.jid()).await? && head::find(device, journal).await? == *head)
}

/// Reads the heads of the journals without replaying them, for `norecovery`. An unreadable journal does not fail the
/// mount.
async fn inspect_journals(
    device: &dyn BlockDevice,
    superblock: &Superblock,
    journals: &[JournalMap],
) -> Result<Recovered, FsError> {
    let mut checksums = read_marker(device, superblock).await?.is_some();
    let mut heads = Vec::new();
    let mut unreplayed = Vec::new();
    for journal in journals {
        let end = match head::find(device, journal).await {
            Ok(head) => {
                checksums &= head.header.stamped;
                if !head.header.is_clean() {
                    unreplayed.push(journal.jid().to_string());
                }
                LogEnd::of(&head.header)
            }
            Err(error) => {
                tracing::warn!(journal = journal.jid(), error = %one_line(&error), "cannot read the journal; ignoring it because of norecovery");
                checksums = false;
                LogEnd { position: 0, sequence: 0, leaves_orphans: false, in_use: false }
            }
        };
        heads.push(end);
    }
    if !unreplayed.is_empty() {
        tracing::warn!(
            "not replayed: journal {}. Files and directories may be older than their last commit, or appear corrupt, \
             until the volume is mounted without norecovery",
            unreplayed.join(", ")
        );
    }
    let checksums = if checksums { Checksums::Verified } else { Checksums::Off };
    Ok(Recovered { heads, checksums, orphans_likely: false, recount: false, foreign: false, follows_kernel: false })
}

pub(super) async fn read_marker(
    device: &dyn BlockDevice,
    superblock: &Superblock,
) -> Result<Option<RawMarker>, FsError> {
    let bytes = device.read(marker::OFFSET_BYTES, IoBuf::zeroed(marker::SIZE_BYTES)).await?;
    Ok(RawMarker::parse(&bytes, superblock.uuid))
}

/// The first block to which replay may write: after the superblock, and after the gap for the cluster area if the
/// volume has one.
pub(super) fn first_replay_target(marker: Option<&RawMarker>, size: BlockSize) -> BlockAddr {
    let gap_end = marker.map_or(0, |marker| marker.area_offset_bytes.get().saturating_add(marker.area_len_bytes.get()));
    BlockAddr((Superblock::addr(size).0 + 1).max(gap_end >> size.shift()))
}

async fn remove_marker(device: &dyn BlockDevice) -> Result<(), FsError> {
    device.write(marker::OFFSET_BYTES, IoBuf::zeroed(marker::SIZE_BYTES), Durability::Durable).await?;
    Ok(())
}

/// Replays the dirty journals and takes a free one. If all are in use, it asks the peers to add one. Returns all
/// journals, their state, and the number of this node's.
pub(super) async fn recover_and_take(
    disk: &Disk,
    superblock: &Superblock,
    glocks: &Glocks,
    (env, options, others): (&dyn Env, &MountOptions, &BTreeSet<Writer>),
) -> Result<(Vec<JournalMap>, Recovered, usize), FsError> {
    let mut has_asked = false;
    let mut attempts = 0;
    let mut refusals = 0_u32;
    loop {
        let found = find_journals(disk, superblock).await?;
        let Some(mut recovered) = recover_journals(disk, superblock, &found.maps, env, options, glocks).await? else {
            if refusals == ATTEMPTS_MAX {
                tracing::warn!("the mount waits for the glock of a journal that needs replay; see 'lunfs status'");
            }
            refusals = refusals.saturating_add(1);
            env.sleep(RETRY_DELAY).await;
            continue;
        };
        if found.unfinished.is_some() && attempts < ATTEMPTS_MAX {
            // The replay has completed the last journal, or the peer that is adding it soon will.
            attempts += 1;
            env.sleep(RETRY_DELAY.min(Duration::from_millis(2 << attempts))).await;
            continue;
        }
        if let Some(error) = found.unfinished {
            return Err(error);
        }
        if let Some(own) = take_free_journal(disk, glocks, &found.maps, &mut recovered).await? {
            return Ok((found.maps, recovered, own));
        }
        let journals = found.maps.len();
        // With more members than journals, another journal is needed even if one is free now.
        if attempts < ATTEMPTS_MAX && (has_asked || journals > others.len()) {
            // Try-locks fail during the recovery of a failed node, and a peer that adds a journal holds its glock
            // briefly.
            attempts += 1;
            env.sleep(RETRY_DELAY.min(Duration::from_millis(2 << attempts))).await;
            continue;
        }
        if has_asked && journals > others.len() {
            // Each peer has at most one journal, so one is free. The lock manager refuses its glock until a failure is
            // resolved.
            if attempts == ATTEMPTS_MAX {
                tracing::warn!("the mount waits for a journal until a failed node is recovered; see 'lunfs status'");
            }
            attempts = ATTEMPTS_MAX + 1;
            env.sleep(RETRY_DELAY).await;
            continue;
        }
        if has_asked {
            return Err(FsError::NotMountable(format!(
                "all {journals} journals are in use and no mounted node could add one; check that the volume has free \
                 space and is not frozen, and see the logs of the mounted nodes"
            )));
        }
        has_asked = true;
        attempts = 0;
        journal_request::request_from_peers(glocks, env, u32::try_from(journals).unwrap_or(u32::MAX)).await;
    }
}

/// Takes a journal that no node uses, and returns its number.
async fn take_free_journal(
    disk: &Disk,
    glocks: &Glocks,
    journals: &[JournalMap],
    recovered: &mut Recovered,
) -> Result<Option<usize>, FsError> {
    if !glocks.is_shared() {
        return Ok(Some(0));
    }
    for (index, (journal, end)) in
        journals.iter().zip(&mut recovered.heads).enumerate().filter(|(_, (_, end))| !end.in_use)
    {
        // The node keeps this grant until it unmounts.
        let lock = glocks.lock_at_once(Name::journal(journal.jid()), Mode::Exclusive).await?;
        let Some(lock) = lock else { continue };
        // Reread the head, because the previous holder may have written to the journal since the first read.
        let header = head::find(&**disk.device(), journal).await?.header;
        if header.is_clean() {
            *end = LogEnd::of(&header);
            recovered.orphans_likely |= end.leaves_orphans;
            return Ok(Some(index));
        }
        lock.demote(Mode::Unlocked);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_never_writes_to_the_cluster_area() {
        let size = BlockSize::MAX;
        let gap = RawMarker::new([7; 16], Some((128 << 10, (1 << 20) - (128 << 10))));
        assert_eq!(first_replay_target(Some(&gap), size), BlockAddr(256));
        for marker in [None, Some(&RawMarker::new([7; 16], None))] {
            assert_eq!(first_replay_target(marker, size), BlockAddr(17));
        }
    }
}
