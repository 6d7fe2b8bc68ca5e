//! The prefetch for directory scans: directory leaves, and the glocks and dinodes of the entries that readdir has
//! returned.
//!
//! It fetches inodes by *neighbourhood*: those that lie in the same range of 128 blocks on the disk.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};

use crate::dir;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::format::meta::BlockKind;
use crate::glock::GlockGuard;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode, Name};
use crate::patterns::PrefetchTarget;
use crate::types::{DirEntry, FileKind, InodeNo};
use crate::volume::Volume;

/// The entries of a subdirectory that a tree scan prefetches.
const ENTRIES_AHEAD: usize = 128;
/// The most neighbourhoods that are fetched concurrently.
const BATCHES_MAX: usize = 4;
/// The most further neighbourhoods that one lookup fetches.
const FOLLOWING_MAX: u64 = 7;
/// The most inodes that one request prefetches. They must fit into the queue of idle glocks.
const INODES_MAX: usize = 8192;
/// A neighbourhood with fewer inodes is skipped. They are better read concurrently with the next entries of their
/// directory.
const NEIGHBOURHOOD_SIZE_MIN: usize = 8;
/// The timeout for try-locks, which can wait for a recovery.
const TRY_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// The number of leaves that one readdir call needs, and the number that is read if one of those is not cached.
const LEAVES_NEEDED: usize = 8;
const LEAVES_AHEAD: usize = 512;

pub(crate) fn is_granted(volume: &Volume, ino: InodeNo) -> bool {
    !volume.glocks.is_shared() || volume.glocks.has(Name::inode(ino), Mode::Shared)
}

pub(crate) fn is_cached(volume: &Volume, ino: InodeNo) -> bool {
    is_granted(volume, ino) && volume.blocks(ino).has(ino.addr())
}

/// Reads the dinodes of those `inodes` whose glocks the node holds.
pub(crate) async fn read_dinodes(volume: &Volume, inodes: &[InodeNo]) {
    let mut prefetch = volume.cache.begin_prefetch(Some(BlockKind::DINODE));
    for ino in inodes.iter().filter(|ino| is_granted(volume, **ino)) {
        prefetch.add(volume.blocks(*ino), [ino.addr()]);
    }
    prefetch.read().await;
}

async fn try_lock_and_read(volume: &Volume, inodes: &[InodeNo]) {
    let try_lock = async |ino| drop(volume.glocks.lock_at_once(Name::inode(ino), Mode::Shared).await);
    let locks = join_all(inodes.iter().copied().filter(|ino| !is_granted(volume, *ino)).map(try_lock));
    with_lock_timeout(&volume.env, TRY_LOCK_TIMEOUT, locks.map(Ok)).await.ok();
    read_dinodes(volume, inodes).await;
}

/// As [`fetch_neighbourhoods`], for a lookup of `ino`. The longer a series of lookups lasts, the more following
/// neighbourhoods it fetches too.
pub(crate) async fn on_lookup(volume: &Volume, ino: InodeNo) -> bool {
    let mut inodes = vec![ino];
    {
        let mut listings = volume.patterns.listings.lock();
        if listings.inodes.contains(ino) {
            let count = listings.lookups.extend(volume.env.monotonic()).min(FOLLOWING_MAX);
            inodes.extend(listings.inodes.following(ino, count));
        }
    }
    fetch_neighbourhoods(volume, &inodes).await
}

/// Fetches the neighbourhoods of those `inodes` that readdir has returned. Returns whether it fetched any.
pub(crate) async fn fetch_neighbourhoods(volume: &Volume, inodes: &[InodeNo]) -> bool {
    let mut batches = Vec::new();
    let mut budget = INODES_MAX.min(volume.cache.prefetch_budget());
    for ino in inodes {
        let batch = volume.patterns.listings.lock().inodes.take_around(*ino);
        if batch.len() >= NEIGHBOURHOOD_SIZE_MIN {
            budget = budget.saturating_sub(batch.len());
            batches.push(batch);
        }
        if budget == 0 {
            break;
        }
    }
    stream::iter(&batches).for_each_concurrent(BATCHES_MAX, |batch| try_lock_and_read(volume, batch)).await;
    !batches.is_empty()
}

pub(super) async fn fetch_first_entries(volume: &Volume, guard: GlockGuard<'_>, dir: &Dinode) -> Result<(), FsError> {
    if dir.kind != FileKind::Directory {
        return Ok(());
    }
    let entries = list(volume, dir, 0, ENTRIES_AHEAD).await?;
    drop(guard);
    let inodes: Vec<_> = entries.iter().filter(|entry| !entry.is_special()).map(|entry| entry.ino).collect();
    try_lock_and_read(volume, &inodes).await;
    Ok(())
}

/// As [`dir::read`], but prefetches leaves and records the entries for later prefetches. The caller holds the glock.
pub(crate) async fn list(
    volume: &Volume,
    dir: &Dinode,
    after: u64,
    count_max: usize,
) -> Result<Vec<DirEntry>, FsError> {
    let blocks = volume.blocks(dir.ino);
    if !dir::leaves_after(&blocks, dir, after, LEAVES_NEEDED).await.iter().all(|leaf| blocks.has(*leaf)) {
        // A program may only be checking whether the directory is empty.
        let count = if after == 0 { LEAVES_NEEDED } else { LEAVES_AHEAD.min(volume.cache.prefetch_budget()) };
        let leaves = dir::leaves_after(&blocks, dir, after, count).await;
        Box::pin(blocks.prefetch(leaves, Some(BlockKind::LEAF)).read()).await;
    }
    let entries = dir::read(&blocks, dir, after, count_max, &volume.cookies).await?;
    let mut listings = volume.patterns.listings.lock();
    let mut xattrs = volume.patterns.xattrs.lock();
    for entry in entries.iter().filter(|entry| !entry.is_special()) {
        xattrs.insert(entry.ino);
        listings.inodes.insert(entry.ino);
        listings.all.insert(entry.ino);
        if entry.kind == FileKind::Regular {
            listings.files.insert(entry.ino);
        }
    }
    Ok(entries)
}

/// Reads the directory far ahead of a program that needs all attributes, because inodes that are adjacent on the disk
/// are scattered over the readdir order.
pub(crate) async fn list_ahead(volume: &Volume, dir: &Dinode, after: u64) {
    // In a larger directory, these entries are too far apart for one request.
    let is_too_large = dir.entries as usize > INODES_MAX * volume.disk.request_cost_blocks();
    let listings = &volume.patterns.listings;
    if is_too_large
        || listings
            .lock()
            .prefetched_cookies
            .as_ref()
            .is_some_and(|(ino, cookies)| *ino == dir.ino && cookies.contains(&after))
    {
        return;
    }
    let entries = list(volume, dir, after, INODES_MAX.min(volume.cache.prefetch_budget())).await.unwrap_or_default();
    listings.lock().prefetched_cookies = entries.last().map(|last| (dir.ino, after + 1..last.cookie));
}

/// Called when a readdir with attributes of `dir` has begun with `entries`. If a tree scan is in progress, this queues
/// prefetches of the subdirectories that it will read next.
pub(crate) fn on_readdir_start(volume: &Volume, dir: InodeNo, entries: &[DirEntry], is_cached: bool) {
    let children = entries.iter().filter(|entry| entry.kind == FileKind::Directory && !entry.is_special());
    let children: Vec<_> = children.map(|entry| entry.ino).collect();
    let next = volume.patterns.listings.lock().descend(dir, is_cached, &children);
    for ino in next {
        super::submit(volume, ino, PrefetchTarget::Entries);
    }
}
