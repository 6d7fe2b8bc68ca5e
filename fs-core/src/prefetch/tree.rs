//! Prefetches the exclusive glocks of a tree that a thread is changing, in batches that span directories.
//!
//! Peers that have read the tree hold its glocks shared, so each change would otherwise wait for their demotions. The
//! prefetch goes depth-first. It takes entries in readdir order as fts(3) does, or for links by inode number as cp(1)
//! does. Where the thread takes another order, the prefetch continues in the directory of the latest miss.
//!
//! Any prediction can be wrong, as for `rm *.log`. The prefetch therefore spares large files, and releases the glocks
//! that the walk has not used. They would otherwise block the peers if this node failed.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, join_all, select};

use super::scan;
use crate::dir::{self, Link};
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, served};
use crate::inode::refs::RefGuard;
use crate::patterns::PrefetchJob;
use crate::patterns::tree_walks::TreeWalk;
use crate::types::grant_seq::GrantSeq;
use crate::types::{DirEntry, FileKind, InodeNo};
use crate::volume::Volume;

/// The most glocks that are requested together. More would delay the thread's own requests.
const BATCH_MAX: usize = 128;
/// The most directories that wait for their visit. Each holds a reference.
const PENDING_MAX: usize = 4096;
/// A glock that takes longer is in use, or held by a failed node. The thread will wait for it.
const LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// Larger directories are not sorted, because each batch reads all their entries.
const SORTED_ENTRIES_MAX: u32 = 4096;
/// Peers keep their cache of a larger file. Reading it again would cost them far more than the prefetch can save.
const FILE_BYTES_MAX: u64 = 256 << 10;
/// An unused glock is released after this time, even if the thread keeps making changes.
const UNUSED_MAX: Duration = Duration::from_secs(5);

/// Called when a program opens the directory `dir`.
pub(crate) fn on_opendir(volume: &Volume, dir: InodeNo) {
    if volume.glocks.is_shared() {
        let thread = calling_thread(volume);
        volume.patterns.trees.lock().note_open(thread, dir);
    }
}

fn calling_thread(volume: &Volume) -> Option<u32> {
    volume.credentials.get().and_then(|credentials| credentials.thread())
}

/// Locks `ino` exclusively for a change of its attributes, which may be a step of a walk.
///
/// # Errors
/// As [`Volume::lock_inode`].
pub(crate) async fn lock_for_change(volume: &Volume, ino: InodeNo) -> Result<(GlockGuard<'_>, Dinode), FsError> {
    let is_missing = lacks_glock(volume, ino);
    let (guard, dinode) = volume.lock_inode(ino, Mode::Exclusive).await?;
    let is_directory = dinode.kind == FileKind::Directory;
    note_change(volume, Change { ino, is_missing, is_directory, kind: ChangeKind::Attributes });
    Ok((guard, dinode))
}

/// Called before the inode of `link` is locked for the removal of that entry.
pub(crate) fn on_removal(volume: &Volume, link: &Link) {
    let (ino, is_directory) = (link.ino, link.kind == FileKind::Directory);
    note_change(volume, Change { ino, is_missing: lacks_glock(volume, ino), is_directory, kind: ChangeKind::Removal });
}

/// Called before the file `ino` is locked for a new link.
pub(crate) fn on_link(volume: &Volume, ino: InodeNo) {
    let is_missing = lacks_glock(volume, ino);
    note_change(volume, Change { ino, is_missing, is_directory: false, kind: ChangeKind::Link });
}

fn lacks_glock(volume: &Volume, ino: InodeNo) -> bool {
    volume.glocks.is_shared() && !volume.glocks.has(Name::inode(ino), Mode::Exclusive)
}

#[derive(PartialEq, Eq)]
enum ChangeKind {
    Attributes,
    Removal,
    Link,
}

struct Change {
    ino: InodeNo,
    /// The node has had to request the glock.
    is_missing: bool,
    is_directory: bool,
    kind: ChangeKind,
}

fn note_change(volume: &Volume, change: Change) {
    if !volume.glocks.is_shared() || served::is_serving() {
        return;
    }
    let patterns = &volume.patterns;
    let thread = calling_thread(volume);
    let now = volume.env.monotonic();
    // A program that has not listed its files is not going through a tree.
    let is_miss = change.is_missing && patterns.listings.lock().all.contains(change.ino);
    // The change of a directory counts as one within it. The last step of a walk would otherwise widen the tree.
    let mut path = if is_miss { volume.refs.ancestors(change.ino) } else { Vec::new() };
    path.extend((is_miss && change.is_directory).then_some(change.ino));
    let mut trees = patterns.trees.lock();
    let Some(walk) = trees.resume(thread, now).or_else(|| is_miss.then(|| trees.begin(thread, now))) else { return };
    let mut progress = walk.progress.lock();
    progress.makes_links |= change.kind == ChangeKind::Link;
    // cp(1) also sets the attributes of its copies, which are not in the tree.
    progress.changes_directories |= change.kind == ChangeKind::Removal || change.is_directory && is_miss;
    let is_hit = progress.note_change(change.ino);
    let is_due = is_miss && !is_hit && progress.note_miss(path, |dir| trees.has_opened(thread, dir));
    drop((progress, trees));
    walk.progressed.notify_one();
    if is_due && let Ok(prefetching) = walk.prefetching.clone().try_lock_owned() {
        patterns.submit(PrefetchJob::Tree { walk, _prefetching: prefetching });
    }
}

/// The position of the prefetch in a directory. The reference keeps this node and its peers from freeing that.
struct Cursor<'a> {
    dir: InodeNo,
    /// The cookie of the last entry, or its inode number if `is_sorted`.
    after: u64,
    is_sorted: bool,
    _reference: RefGuard<'a>,
}

impl<'a> Cursor<'a> {
    const fn new(dir: InodeNo, reference: RefGuard<'a>) -> Self {
        Self { dir, after: 0, is_sorted: false, _reference: reference }
    }

    /// The next `count` entries, or fewer at the end of the directory. The caller holds its glock.
    async fn next(&mut self, volume: &Volume, dinode: &Dinode, count: usize) -> Result<Vec<DirEntry>, FsError> {
        let (mut cookie, wanted) = if self.is_sorted { (0, SORTED_ENTRIES_MAX as usize) } else { (self.after, count) };
        let mut entries = Vec::new();
        while entries.len() < wanted {
            let blocks = volume.blocks(self.dir);
            let found = dir::read(&blocks, dinode, cookie, wanted - entries.len(), &volume.cookies).await?;
            let Some(last) = found.last() else { break };
            cookie = last.cookie;
            entries.extend(found.into_iter().filter(|entry| !entry.is_special()));
        }
        if self.is_sorted {
            entries.retain(|entry| entry.ino.get() > self.after);
            entries.sort_unstable_by_key(|entry| entry.ino);
            entries.truncate(count);
            self.after = entries.last().map_or(self.after, |entry| entry.ino.get());
        } else {
            self.after = cookie;
        }
        Ok(entries)
    }
}

/// An entry whose glock the prefetch requests.
struct Entry<'a> {
    ino: InodeNo,
    mode: Mode,
    subdirectory: Option<Cursor<'a>>,
    /// The directory of the entry, and the grant under which it was read.
    parent: (InodeNo, GrantSeq),
}

/// Runs until the walk has ended, or `stop` is ready. An unmount or a restart of the daemon waits for this function.
pub(super) async fn run(volume: &Volume, walk: &TreeWalk, stop: impl Future<Output = ()>) {
    let mut stop = pin!(stop);
    let (mut cursors, mut tree) = (Vec::new(), 0);
    // The inodes whose glocks the prefetch has requested, with the time of that, the oldest first.
    let mut requested = VecDeque::new();
    while stop.as_mut().now_or_never().is_none() {
        let now = volume.env.monotonic();
        let (missed, allowance, time_left) = {
            let mut progress = walk.progress.lock();
            if std::mem::replace(&mut tree, progress.tree) != tree {
                cursors.clear();
            }
            (progress.take_missed_directories(), progress.allowance().min(BATCH_MAX), progress.time_left(now))
        };
        while let Some((ino, _)) = requested.pop_front_if(|(_, at)| time_left.is_zero() || *at + UNUSED_MAX <= now) {
            if walk.progress.lock().is_unused(ino) {
                volume.glocks.demote_queue().add_idle(Name::inode(ino));
            }
        }
        if time_left.is_zero() {
            return;
        }
        for dir in missed {
            if let Some(reference) = volume.refs.hold_if_referenced(dir) {
                cursors.push(Cursor::new(dir, reference));
            }
        }
        if cursors.is_empty() || allowance == 0 {
            match select(stop.as_mut(), select(pin!(walk.progressed.notified()), volume.env.sleep(time_left))).await {
                Either::Left(_) => return,
                Either::Right(_) => continue,
            }
        }
        let mut batch = Vec::new();
        while batch.len() < allowance
            && let Some(mut cursor) = cursors.pop()
        {
            // Errors are ignored. They recur when the thread reads the directory.
            let read = read_entries(volume, walk, &mut cursor, allowance - batch.len());
            let entries = with_lock_timeout(&volume.env, LOCK_TIMEOUT, read).await;
            if let Ok(Some(Some(entries))) = entries {
                batch.extend(entries);
                if batch.len() >= allowance {
                    cursors.push(cursor);
                }
            }
        }
        requested.extend(lock_and_read(volume, &batch).await.into_iter().map(|ino| (ino, now)));
        for entry in batch.into_iter().rev() {
            // Otherwise a peer may have removed and freed the subdirectory before this node locked it.
            let (parent, since) = entry.parent;
            let is_valid =
                scan::is_granted(volume, entry.ino) && volume.glocks.has_held_since(Name::inode(parent), since);
            if let Some(cursor) = entry.subdirectory
                && is_valid
                && cursors.len() < PENDING_MAX
                && walk.progress.lock().visit(cursor.dir)
            {
                cursors.push(cursor);
            }
        }
    }
}

/// As [`Cursor::next`]. `None` if a peer has taken the directory's glock, or the directory is removed.
async fn read_entries<'a>(
    volume: &'a Volume,
    walk: &TreeWalk,
    cursor: &mut Cursor<'a>,
    count: usize,
) -> Result<Option<Vec<Entry<'a>>>, FsError> {
    let name = Name::inode(cursor.dir);
    let Some(_guard) = volume.glocks.lock_if_granted(name, Mode::Shared).await? else { return Ok(None) };
    let dinode = volume.blocks(cursor.dir).dinode(cursor.dir).await?;
    if dinode.kind != FileKind::Directory || dinode.nlink == 0 {
        return Ok(None);
    }
    if cursor.after == 0 {
        cursor.is_sorted = walk.progress.lock().makes_links && dinode.entries <= SORTED_ENTRIES_MAX;
    }
    let found = cursor.next(volume, &dinode, count).await?;
    let parent = (cursor.dir, volume.glocks.grant_seq(name));
    let mut entries = Vec::new();
    let mut progress = walk.progress.lock();
    for DirEntry { ino, kind, .. } in found {
        let is_directory = kind == FileKind::Directory;
        if is_directory && !progress.is_recursive {
            continue;
        }
        let mode = if is_directory && !progress.changes_directories { Mode::Shared } else { Mode::Exclusive };
        progress.note_prefetch(ino, mode == Mode::Exclusive);
        let subdirectory = is_directory.then(|| Cursor::new(ino, volume.refs.hold(ino)));
        entries.push(Entry { ino, mode, subdirectory, parent });
    }
    Ok(Some(entries))
}

/// Returns the inodes whose exclusive glocks it has requested. Shared glocks come first: they reveal the sizes, and the
/// peers keep their caches.
async fn lock_and_read(volume: &Volume, batch: &[Entry<'_>]) -> Vec<InodeNo> {
    let glocks = &volume.glocks;
    let wanted = Vec::from_iter(batch.iter().filter(|entry| !glocks.has(Name::inode(entry.ino), entry.mode)));
    let share = async |entry: &&Entry<'_>| drop(glocks.lock(Name::inode(entry.ino), Mode::Shared).await);
    let missing = wanted.iter().filter(|entry| !scan::is_granted(volume, entry.ino));
    with_lock_timeout(&volume.env, LOCK_TIMEOUT, join_all(missing.map(share)).map(Ok)).await.ok();
    scan::read_dinodes(volume, &Vec::from_iter(batch.iter().map(|entry| entry.ino))).await;

    let is_small = |ino: &InodeNo| {
        let dinode = volume.blocks(*ino).cached_dinode(*ino).filter(|_| scan::is_granted(volume, *ino));
        dinode.is_some_and(|dinode| dinode.size <= FILE_BYTES_MAX)
    };
    let changed = Vec::from_iter(wanted.iter().filter(|entry| entry.mode == Mode::Exclusive).map(|entry| entry.ino));
    // The holders are shared, so the thread can read an inode while its glock is being converted.
    let upgrade = async |ino| drop(glocks.lock_for_node(Name::inode(ino)).await);
    let small = changed.iter().copied().filter(is_small);
    with_lock_timeout(&volume.env, LOCK_TIMEOUT, join_all(small.map(upgrade)).map(Ok)).await.ok();
    changed
}
