//! Inodes that will be looked at next: their locks are asked for side by side.
//!
//! One after the other, each would cost the time of a message and of a read, and whoever has changed them would write them back one by one.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::StreamExt;
use parking_lot::Mutex;

use crate::dir;
use crate::format::dinode::Dinode;
use crate::glock::service::{Mode, Name};
use crate::interrupt::patiently;
use crate::ops::glimpse;
use crate::prefetch::inodes as prefetch;
use crate::types::{Attr, InodeNo};
use crate::volume::Volume;
use crate::volume::walks::Walk;
pub use crate::volume::walks::Walks;

/// Locks that are asked for at once.
const ASKED_AT_ONCE: usize = 64;
/// How long each of them may take.
const AHEAD_MAX: Duration = Duration::from_millis(100);
/// Names that are read to see whether somebody is on his way.
const FIRST: usize = 8;

/// Somebody looks at `name`, which stands for `ino`: what will be looked at next, if he walks through `dir`, and the lock that he will need of
/// it; only what this node has not locked. The caller has `dir` locked.
pub async fn after(volume: &Volume, dir: &Dinode, name: &[u8], ino: InodeNo) -> (Vec<InodeNo>, Mode) {
    let walk = if volume.glocks.is_shared() { volume.walks.to(dir.ino, ino) } else { None };
    let mode = walk.map_or(Mode::Shared, |walk| walk.mode);
    let is_missing = |ino: &InodeNo| !volume.glocks.has(Name::inode(*ino), mode);
    if !volume.glocks.is_shared() || !is_missing(&ino) {
        return (Vec::new(), mode);
    }
    // A name that cannot be read is met again by who looks for it.
    let count = if walk.is_some() { ASKED_AT_ONCE + 1 } else { FIRST };
    let entries = dir::read_after(&volume.blocks(dir.ino), dir, name, count, &volume.cookies).await;
    let mut next: Vec<InodeNo> = entries.unwrap_or_default().iter().map(|entry| entry.ino).filter(is_missing).collect();
    // The first one that is left out shows whether it goes on.
    let expected = if walk.is_some() { next.pop() } else { next.first().copied() };
    if let Some(next) = expected {
        volume.walks.go_on(walk, Walk { dir: dir.ino, at: ino, next, mode });
    }
    if walk.is_none() {
        next.clear();
    }
    (next, mode)
}

/// Gets the locks of `inodes`, and reads them. Whoever needs one of them again asks again, and meets what goes wrong.
pub async fn lock_all(volume: &Volume, inodes: Vec<InodeNo>, mode: Mode) {
    if inodes.is_empty() {
        return;
    }
    Box::pin(prefetch::around(volume, &inodes)).await;
    // One that is in somebody's hands here may just be written there, and can be looked at without taking it.
    let is_worth_it = |ino: &InodeNo| mode == Mode::Exclusive || !volume.glocks.has(Name::iopen(*ino), Mode::Shared);
    let lock = |ino| async move { _ = volume.glocks.lock(Name::inode(ino), mode).await };
    let all = futures_util::stream::iter(inodes.iter().copied().filter(is_worth_it));
    // Nobody waits long for what he has not asked for.
    let locked = async {
        all.for_each_concurrent(ASKED_AT_ONCE, lock).await;
        Ok(())
    };
    patiently(&volume.env, AHEAD_MAX, locked).await.ok();
    prefetch::read(volume, &inodes).await;
}

/// Looks at all `inodes` of which this node has no lock: gets it, or what others tell of those that they are changing, which is returned.
pub async fn look_at_all(volume: &Volume, inodes: impl Iterator<Item = InodeNo> + Send) -> HashMap<InodeNo, Attr> {
    let inodes: Vec<_> = inodes.collect();
    let missing = inodes.iter().copied().filter(|ino| !prefetch::is_granted(volume, *ino));
    // What goes wrong does so again for whoever looks at the inode.
    let told = Mutex::new(HashMap::new());
    let told_to = &told;
    let ask = |ino| async move {
        match glimpse::look(volume, ino).await {
            Ok(Some(seen)) => _ = told_to.lock().insert(ino, seen.attr),
            _ => _ = volume.glocks.lock(Name::inode(ino), Mode::Shared).await,
        }
    };
    futures_util::stream::iter(missing).for_each_concurrent(ASKED_AT_ONCE, ask).await;
    prefetch::read(volume, &inodes).await;
    told.into_inner()
}
