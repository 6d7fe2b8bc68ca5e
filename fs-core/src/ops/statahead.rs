//! Implements statahead: requests the glocks of the inodes that a program will access next, concurrently.
//!
//! Requested one at a time, each would cost a round trip and a read, and the peer that changed them would write them
//! back one by one.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::StreamExt;
use parking_lot::Mutex;

use crate::dir;
use crate::format::dinode::Dinode;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode, Name};
use crate::ops::glimpse;
use crate::prefetch::scan as prefetch;
use crate::types::{Attr, InodeNo};
use crate::volume::Volume;
use crate::volume::walks::DirectoryWalk;

/// The most glocks that are requested concurrently.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// How long each of those requests may take.
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// The number of entries that are read to predict the next step of a possible walk.
const PROBE_ENTRIES: usize = 8;

/// Records a lookup of `name`, whose inode is `ino`. If it continues a walk through `dir`, returns the next inodes
/// whose glocks this node lacks, and the mode that the walk needs. The caller has locked `dir`.
pub(crate) async fn after(volume: &Volume, dir: &Dinode, name: &[u8], ino: InodeNo) -> (Vec<InodeNo>, Mode) {
    let walk = if volume.glocks.is_shared() { volume.walks.find_predicted(dir.ino, ino) } else { None };
    let mode = walk.map_or(Mode::Shared, |walk| walk.mode);
    let is_missing = |ino: &InodeNo| !volume.glocks.has(Name::inode(*ino), mode);
    if !volume.glocks.is_shared() || !is_missing(&ino) {
        return (Vec::new(), mode);
    }
    // Read errors are ignored here. A lookup of the unreadable entry reports them.
    let count = if walk.is_some() { CONCURRENT_REQUESTS_MAX + 1 } else { PROBE_ENTRIES };
    let entries = dir::read_after(&volume.blocks(dir.ino), dir, name, count, &volume.cookies).await;
    let mut next: Vec<InodeNo> = entries.unwrap_or_default().iter().map(|entry| entry.ino).filter(is_missing).collect();
    // The first inode that is not prefetched shows whether the walk continues.
    let expected = if walk.is_some() { next.pop() } else { next.first().copied() };
    if let Some(next) = expected {
        volume.walks.advance(walk, DirectoryWalk { dir: dir.ino, at: ino, next, mode });
    }
    if walk.is_none() {
        next.clear();
    }
    (next, mode)
}

/// Prefetches the glocks and dinodes of `inodes`. Errors are ignored: an operation that needs one of the inodes locks
/// it again and reports them.
pub(crate) async fn lock_all(volume: &Volume, inodes: Vec<InodeNo>, mode: Mode) {
    if inodes.is_empty() {
        return;
    }
    Box::pin(prefetch::fetch_neighbourhoods(volume, &inodes)).await;
    // If this node holds the iopen glock, a peer may be writing the inode, and a glimpse can get its attributes without
    // taking the glock.
    let is_worth_it = |ino: &InodeNo| mode == Mode::Exclusive || !volume.glocks.has(Name::iopen(*ino), Mode::Shared);
    let lock = |ino| async move { _ = volume.glocks.lock(Name::inode(ino), mode).await };
    let all = futures_util::stream::iter(inodes.iter().copied().filter(is_worth_it));
    // The caller did not ask for these inodes, so it waits only briefly.
    let locked = async {
        all.for_each_concurrent(CONCURRENT_REQUESTS_MAX, lock).await;
        Ok(())
    };
    with_lock_timeout(&volume.env, LOCK_TIMEOUT, locked).await.ok();
    prefetch::read_dinodes(volume, &inodes).await;
}

/// Prefetches the attributes of `inodes`. For each whose glock this node lacks, it glimpses at the peer that is
/// changing it, or else takes the glock. Returns the attributes from the glimpses.
pub(crate) async fn glimpse_or_lock_all(
    volume: &Volume,
    inodes: impl Iterator<Item = InodeNo> + Send,
) -> HashMap<InodeNo, Attr> {
    let inodes: Vec<_> = inodes.collect();
    let missing = inodes.iter().copied().filter(|ino| !prefetch::is_granted(volume, *ino));
    // Errors are ignored here. They recur when the caller reads the inode.
    let glimpsed = Mutex::new(HashMap::new());
    let glimpsed_ref = &glimpsed;
    let ask = |ino| async move {
        match glimpse::request(volume, ino).await {
            Ok(Some(seen)) => _ = glimpsed_ref.lock().insert(ino, seen.attr),
            _ => _ = volume.glocks.lock(Name::inode(ino), Mode::Shared).await,
        }
    };
    futures_util::stream::iter(missing).for_each_concurrent(CONCURRENT_REQUESTS_MAX, ask).await;
    prefetch::read_dinodes(volume, &inodes).await;
    glimpsed.into_inner()
}
