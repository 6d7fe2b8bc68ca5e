//! Mounts a device as a [`Volume`]. The submodules have the single steps, the unmount, and the cleanup after failed
//! nodes.
//!
//! A mount reads the superblock and as much of the system files as it needs to find the journals. It then replays every
//! dirty journal that no peer owns, and only afterwards reads everything else, with an empty cache.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use block::device::BlockDevice;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::alloc::rgrps::Rgrps;
use crate::alloc::trim::TrimExclusion;
use crate::cache::Cache;
use crate::dir::CookieKey;
use crate::disk::{Checksums, Disk};
use crate::error::{CorruptKind, FsError};
use crate::format::log::{StatfsDelta, Writer};
use crate::format::meta::BlockKind;
use crate::format::superblock::LOCK_PROTOCOL;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{LockService, Mode, Name};
use crate::glock::{GlockGuard, Glocks};
use crate::inode::ranges::RangeLocks;
use crate::inode::refs::Refs;
use crate::journal::extents::JournalMap;
use crate::journal::head;
use crate::journal::log::{Journal, NodeFiles, Start};
use crate::patterns::Patterns;
use crate::patterns::data_runs::DataRuns;
use crate::peers::demote;
use crate::quota::{self, Quotas};
use crate::types::FileKind;
use crate::types::env::Env;
use crate::types::options::{MountOptions, Replay};
use crate::volume::atime::{self, AccessTimes};
use crate::volume::free_timeout::PeerFreeTimeout;
use crate::volume::freeze_barrier::FreezeBarrier;
use crate::volume::orphan_scan::LogEnd;
pub(crate) use crate::volume::orphan_scan::OrphanScan;
use crate::volume::walks::Walks;
use crate::volume::{Volume, groups};

mod checksums;
pub(crate) mod clean;
pub mod counts;
pub mod dead;
pub(crate) mod freeze;
pub mod in_use;
pub(crate) mod jindex;
mod journal_request;
mod journals;
pub(crate) mod orphan_scan;
pub(crate) mod quota_count;
mod quotas;
pub(crate) mod system;

pub use clean::unmount;
pub use system::read_superblock;
use system::{REPAIR, SystemInodes};

/// The most by which inode generations jump each time that a node acquires a resource group. File handles hold only 32
/// bits of a generation.
const GENERATION_JUMP_MAX: u64 = 1 << 12;
/// A shared mount keeps the glock and the dinode header of one inode for each of these in `cache_bytes`. Together they
/// take less than this, so that they at most double the memory that the option allows.
const CACHE_BYTES_PER_INODE: u64 = 1024;
/// How long a mount waits for the mount glock before it warns, and before it fails. Another node may need minutes to
/// replay the journals of a large volume and recount its blocks.
const MOUNT_LOCK_WARN_AFTER: Duration = Duration::from_secs(10);
const MOUNT_LOCK_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a mount waits for a volume that is frozen.
const THAW_TIMEOUT: Duration = Duration::from_secs(10);

/// Mounts the volume on `device`.
///
/// # Errors
/// `NotMountable` with a reason; `Corrupt`, `Device`.
pub async fn mount(
    device: Arc<dyn BlockDevice>,
    options: MountOptions,
    env: Arc<dyn Env>,
    locks: Arc<dyn LockService>,
) -> Result<Volume, FsError> {
    // Without replay the quota files may be inconsistent too, and a read-only mount allocates nothing.
    let options = match options.replay {
        Replay::Always => options,
        Replay::Never => MountOptions { read_only: true, quota: quota::QuotaMode::Off, ..options },
    };
    let superblock = read_superblock(&*device).await?;
    if superblock.is_being_repaired() {
        return Err(FsError::NotMountable(REPAIR.into()));
    }
    let geometry = device.geometry();
    if geometry.logical_sector_bytes > superblock.block_size.bytes_u32() {
        return Err(FsError::NotMountable(format!(
            "its block size ({} bytes) is smaller than the device's sectors of {} bytes; use a device with smaller sectors",
            superblock.block_size.bytes(),
            geometry.logical_sector_bytes
        )));
    }
    if geometry.read_only && !options.read_only {
        return Err(FsError::NotMountable("the device is read-only; mount with -o ro".into()));
    }

    if locks.journal_writers().is_some() && superblock.lock_proto != LOCK_PROTOCOL {
        return Err(FsError::NotMountable(format!(
            "its lock protocol is {}, so kernel GFS2 could mount it concurrently; run 'lunfs adopt' first",
            superblock.lock_proto.escape_debug()
        )));
    }

    let disk = Arc::new(Disk::new(Arc::clone(&device), superblock.block_size));
    // In single-node mode, glocks cost nothing to acquire, and the kernel's cached attributes do not expire.
    let inodes_max = if locks.journal_writers().is_some() { options.cache_bytes / CACHE_BYTES_PER_INODE } else { 0 };
    let inodes_max = usize::try_from(inodes_max).unwrap_or(usize::MAX);
    let cache = Arc::new(Cache::new(Arc::clone(&disk), options.cache_bytes).keeping_dinode_headers(inodes_max));
    let refs = Refs::default();
    let root = superblock.root;
    let mark_iopen = refs.iopen_marker();
    let mounts_frozen = locks.mounts_frozen();
    let glocks = Glocks::new(locks, Arc::clone(cache.grant_counter())).with_payload_cache(Arc::clone(&cache));
    let glocks = Arc::new(glocks.with_retention(inodes_max, move |ino| ino == root || mark_iopen(ino)));
    disk.meter.attach(&env);
    disk.unreadable.attach(refs.paths(root));
    glocks.contention().attach(&env, refs.paths(root));
    // No other node mounts meanwhile, so a journal that no peer holds is free.
    let mounting = if glocks.is_shared() { Some(take_mount_glock(&env, &glocks).await?) } else { None };
    let writers = glocks.service.journal_writers();
    let me = writers.as_ref().map_or(Writer::SINGLE_NODE, |writers| writers.me);
    let others = writers.map(|writers| writers.others).unwrap_or_default();
    let is_first = others.is_empty();

    // Blocks read before the replay may be stale or torn, so they bypass the mount's `Disk` and cache.
    let early = Disk::new(device, superblock.block_size);
    let (journals, recovered, own) =
        journals::recover_and_take(&early, &superblock, &glocks, (&*env, &options, &others)).await?;
    let jid = u32::try_from(own).unwrap_or(u32::MAX);
    let count = u32::try_from(journals.len()).unwrap_or(u32::MAX);
    let is_restored = recovered.checksums == Checksums::Unverified
        && Box::pin(checksums::restore(early.device(), &glocks, (&env, &options), (jid, count))).await?;
    disk.set_checksums(if is_restored { Checksums::Verified } else { recovered.checksums });
    let node_glock = lock_own_node(&env, &glocks, jid, mounts_frozen).await?;
    let files = SystemInodes::find(&cache, &superblock, (own, count), options.quota).await?;
    groups::prefetch(&cache, &files.rindex).await?;
    let locations = groups::read(&*cache, &files.rindex, &disk).await?;
    let rgrps = Arc::new(Rgrps::new(
        Arc::clone(&disk),
        Arc::clone(&cache),
        Arc::clone(&glocks),
        locations,
        options.cache_bytes / 4,
        1 + u64::from(env.now().nsec) % GENERATION_JUMP_MAX,
    ));

    for journal in &journals {
        for run in journal.runs(0, journal.blocks()) {
            rgrps.check_data(run.addr, u64::from(run.count))?;
        }
    }

    // If peers may change the statfs file, it is read later, under its glock.
    let master = if is_first { counts::read(&*cache, files.statfs).await? } else { StatfsDelta::default() };
    let mut local = StatfsDelta::default();
    let mut is_leftover = false;
    // Only the first node takes over the `statfs_change` files of other journals. A read-only member takes over none,
    // because a writer can empty them at any time.
    let takes_over = |jid: usize| (is_first || jid == own) && !(options.read_only && glocks.is_shared());
    for (_, ino) in files.statfs_changes.iter().enumerate().filter(|(jid, _)| takes_over(*jid)) {
        let change = counts::read(&*cache, *ino).await?;
        is_leftover |= change != StatfsDelta::default();
        local.total = local.total.wrapping_add(change.total);
        local.free = local.free.wrapping_add(change.free);
        local.dinodes = local.dinodes.wrapping_add(change.dinodes);
    }
    let mut ends: Vec<(JournalMap, LogEnd)> = journals.into_iter().zip(recovered.heads).collect();
    let (own_map, own_head) = ends.remove(own);
    if own_head.leaves_orphans {
        rgrps.orphans.set_inherited(
            head::orphan_groups(&**disk.device(), &own_map, own_head.position, own_head.sequence).await?,
        );
    }
    // Pin them, because the journal changes these blocks without a read.
    let SystemInodes { statfs_change, inum_range, quota_change, .. } = files;
    for file in [statfs_change, inum_range] {
        cache.meta_pinned(file.addr(), BlockKind::DINODE).await?;
    }
    let start = Start { head: own_head.position, sequence: own_head.sequence, local, writer: me };
    let journal = Journal::new(
        Arc::clone(&disk),
        Arc::clone(&cache),
        Arc::clone(&rgrps),
        Arc::clone(&env),
        own_map,
        NodeFiles { statfs_change, inum_range, quota_change },
        start,
    );
    let quotas = Quotas::new(options.quota, files.quota, files.quota_change);
    journal.set_discards(options.discard && disk.device().geometry().discards);
    let volume = Volume {
        disk,
        cache,
        glocks: Arc::clone(&glocks),
        rgrps,
        journal,
        env,
        peer_free_timeout: PeerFreeTimeout::default(),
        walks: Walks::default(),
        patterns: Patterns::default(),
        ranges: RangeLocks::default(),
        data_runs: DataRuns::default(),
        ctime_reported_ms: AtomicI64::new(i64::MIN),
        credentials: OnceLock::new(),
        label: Mutex::new(superblock.lock_table.clone()),
        trimming: TrimExclusion::default(),
        cookies: CookieKey::new(&superblock.uuid),
        superblock,
        read_only: AtomicBool::new(options.read_only),
        is_made_synchronous: AtomicBool::new(false),
        access_times: atime::Current::new(AccessTimes::new(options.atime, options.nodiratime)),
        gate: FreezeBarrier::default(),
        options,
        refs,
        rindex: files.rindex.ino,
        groups_known: Mutex::new(None),
        statfs_file: files.statfs,
        statfs_master: Mutex::new(master),
        quotas,
        privileges_dropped: AtomicU64::new(0),
        deleting: tokio::sync::Mutex::new(()),
        orphan_scan_due: tokio::sync::Mutex::new(None),
        settling: tokio::sync::Mutex::new(()),
        frozen_elsewhere: watch::Sender::new(false),
        frozen_journals: Mutex::new(0),
        node_glock_demoted: tokio::sync::Notify::new(),
    };
    if node_glock.is_none() {
        volume.gate.close().await?.keep()?;
        glocks.freeze().await.keep();
        volume.frozen_elsewhere.send_replace(true);
        volume.node_glock_demoted.notify_one();
    }
    // fsck.gfs2 corrects the statfs file, but leaves the nodes' `statfs_change` files as they are.
    let is_foreign = recovered.foreign && is_leftover;
    // The changes of several nodes may sum to zero, and their files must still be cleared.
    let is_hidden = is_leftover && local == StatfsDelta::default();
    let recount = is_first.then_some(recovered.recount || is_foreign || is_hidden);
    let (done, ended) = tokio::sync::oneshot::channel::<()>();
    let completed = async {
        let mut completed = complete(&volume, &files, local, own, recount, recovered.follows_kernel).await;
        if completed.is_ok()
            && own_head.leaves_orphans
            && glocks.is_shared()
            && !volume.options.read_only
            && !volume.is_frozen()
        {
            // The writer in the flagged header is not a member, so the peers would scan at each change of membership.
            // This node does that scan, and therefore names itself as the writer.
            completed = volume.journal.record_orphans().await;
        }
        // From here on a peer can freeze this node.
        drop(node_glock);
        // The next node may already be waiting for the mount glock. Release it before the demotion task below stops.
        drop(mounting);
        drop(done);
        completed
    };
    // Serve demote requests meanwhile: a peer may need a glock that this node holds, and hold one that this node needs.
    let serve_peers = async {
        if glocks.is_shared() {
            demote::serve(&volume, ended.map(drop)).await;
        }
    };
    futures_util::future::join(completed, serve_peers).await.0?;
    let others = ends.into_iter().filter(|(_, end)| end.leaves_orphans).collect();
    if recovered.orphans_likely && !volume.options.read_only {
        *volume.orphan_scan_due.lock().await = Some(OrphanScan { journals: others, next_group: 0 });
    }
    Ok(volume)
}

/// Takes the mount glock. It keeps peers from mounting, and from changing the system files that a mount reads without
/// their glocks.
async fn take_mount_glock<'a>(env: &Arc<dyn Env>, glocks: &'a Glocks) -> Result<GlockGuard<'a>, FsError> {
    let lock = || glocks.lock(Name::MOUNT, Mode::Exclusive);
    if let Some(lock) = with_lock_timeout(env, MOUNT_LOCK_WARN_AFTER, lock()).await? {
        return Ok(lock);
    }
    tracing::warn!(
        "waiting for the mount lock: another node is mounting or not responding; see 'lunfs status' on a mounted node"
    );
    let lock = with_lock_timeout(env, MOUNT_LOCK_TIMEOUT, lock()).await?;
    lock.ok_or_else(|| {
        FsError::NotMountable("timed out waiting for the mount lock: another node is not responding; see 'lunfs status' on a mounted node".into())
    })
}

/// Takes the per-node glock of journal `jid`. A node that has frozen the volume holds it; a recovery only delays it.
/// `None`: the volume is frozen.
async fn lock_own_node<'a>(
    env: &Arc<dyn Env>,
    glocks: &'a Glocks,
    jid: u32,
    mounts_frozen: bool,
) -> Result<Option<GlockGuard<'a>>, FsError> {
    let waits = std::iter::repeat_n(
        THAW_TIMEOUT,
        (MOUNT_LOCK_TIMEOUT.as_secs() / THAW_TIMEOUT.as_secs()).try_into().unwrap_or(0),
    );
    for wait in mounts_frozen.then_some(THAW_TIMEOUT / 10).into_iter().chain(waits) {
        if let Some(lock) = with_lock_timeout(env, wait, glocks.lock(Name::node(jid), Mode::Exclusive)).await? {
            return Ok(Some(lock));
        }
        if glocks.service.is_held_by_live_peer(Name::node(jid)).await {
            if mounts_frozen {
                return Ok(None);
            }
            return Err(FsError::NotMountable("another node has frozen it; run 'lunfs thaw' on that node".into()));
        }
        tracing::warn!("the mount waits until a failed node is recovered; see 'lunfs status' on a mounted node");
    }
    Err(FsError::NotMountable("timed out waiting for a failed node; see 'lunfs status' on a mounted node".into()))
}

/// Brings the system files up to date, using the journal that this node has taken. `recount` is `Some` if no peer has
/// the volume mounted, and then says whether the statfs counters must be recomputed from the resource groups.
async fn complete(
    volume: &Volume,
    files: &SystemInodes,
    local: StatfsDelta,
    own: usize,
    recount: Option<bool>,
    follows_kernel: bool,
) -> Result<(), FsError> {
    if !volume.options.read_only {
        match recount {
            Some(recount) => counts::reconcile(volume, local, files, own, recount).await?,
            None if volume.is_frozen() => counts::refresh(volume).await?,
            None => {
                counts::fold(volume).await?;
                counts::refresh(volume).await?;
            }
        }
    }
    Box::pin(quotas::prepare(volume, files, recount.is_some(), follows_kernel)).await?;
    if volume.glocks.is_shared() && recount.is_some() && !volume.options.read_only {
        // The next node to mount reads the `statfs_change` files from the disk, and must not find the merged changes
        // again.
        volume.journal.empty().await?;
    }
    // Fail now if the root directory is missing, since every operation needs it.
    let (_, root) = volume.lock_inode(volume.superblock.root, Mode::Shared).await?;
    if root.kind != FileKind::Directory {
        return Err(CorruptKind::SystemFileShape { name: "root directory" }.at(root.ino.addr()));
    }
    Ok(())
}
