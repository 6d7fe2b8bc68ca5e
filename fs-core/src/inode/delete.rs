//! Frees orphans: inodes that have no links, once no node uses them.

use std::time::Duration;

use futures_util::future::join_all;

use crate::dir;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{Dinode, flags};
use crate::format::rgrp::BlockState;
use crate::glock::interrupt::{InterruptibleSteps, unless_interrupted, with_lock_timeout, yield_now};
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, served};
use crate::inode::truncate;
use crate::quota::directory;
use crate::stage::Stage;
use crate::types::{FileKind, InodeNo};
use crate::volume::Volume;
use crate::xattr::free;

/// The most leaf blocks of a directory that one transaction frees.
const LEAF_BLOCKS_MAX: usize = 64;
/// The most orphans whose iopen glocks are requested together.
const BULK_MAX: usize = 128;
/// How long the kernels of peers may take to evict an unused inode, so that the peers demote its iopen glock.
pub(crate) const FORGET_MAX: Duration = Duration::from_millis(50);

impl Volume {
    /// Frees the queued orphans. Returns true if there was one that no peer uses, or if another task was freeing some.
    /// On return, every orphan that was queued before the call has been processed.
    ///
    /// # Errors
    /// `Interrupted`, in which case the rest is freed later; device errors, `Corrupt`, `Withdrawn`.
    pub(crate) async fn delete_orphans(&self) -> Result<bool, FsError> {
        self.delete_orphans_within(FORGET_MAX).await
    }

    /// As [`Volume::delete_orphans`]. An inode counts as in use if the peers do not demote its iopen glock within
    /// `timeout`.
    pub(crate) async fn delete_orphans_within(&self, timeout: Duration) -> Result<bool, FsError> {
        let guard = self.deleting.try_lock();
        let has_waited = guard.is_err();
        let _deleting = match guard {
            Ok(guard) => guard,
            Err(_) => unless_interrupted(self.deleting.lock()).await?,
        };
        let found = Box::pin(self.delete_queued(timeout)).await;
        self.refs.freeing.count_pass();
        Ok(found? || has_waited)
    }

    /// One pass over the queue. The caller holds [`Volume::deleting`].
    async fn delete_queued(&self, mut timeout: Duration) -> Result<bool, FsError> {
        let mut found = false;
        // Orphans that are queued meanwhile are left out, because some may be queued again and again.
        let mut left = self.refs.orphans();
        let mut left_from_bulk = 0;
        while left > 0 {
            if left_from_bulk == 0 {
                if left > BULK_MAX {
                    yield_now().await;
                }
                let count = left.min(BULK_MAX);
                let freed = Box::pin(free_in_bulk(self, count)).await;
                left -= freed;
                left_from_bulk = count - freed;
                found |= freed > 0;
                continue;
            }
            left -= 1;
            left_from_bulk -= 1;
            let Some(ino) = self.refs.next_orphan() else { break };
            let was_used = self.refs.was_used_elsewhere(ino);
            let deleted = self.restart_if_contended(|| delete(self, ino, was_used, timeout)).await;
            if !was_used && matches!(deleted, Ok(false) | Err(FsError::Interrupted)) {
                *self.refs.freeing.delayed_at.lock() = Some(self.env.monotonic());
            }
            let is_free = match deleted {
                Ok(is_free) => is_free,
                Err(error) if error.is_unreadable() => {
                    self.refs.abandon_orphans();
                    false
                }
                Err(error) => {
                    // No other node knows of this orphan, so it is retried later, unless it is corrupt.
                    if !matches!(error, FsError::Corrupt { .. }) {
                        self.refs.used_elsewhere(ino);
                    }
                    return Err(error);
                }
            };
            found |= is_free;
            if !is_free {
                // Waits only once: the peers have had that time to evict the remaining orphans too. Those iopen glocks
                // are still requested.
                timeout = Duration::ZERO;
            }
        }
        Ok(found)
    }

    /// Queues the orphans whose iopen glocks no peer holds any more. It only try-locks, so a peer that still uses one
    /// is not disturbed.
    pub(crate) async fn requeue_unused_orphans(&self) -> Result<(), FsError> {
        let try_lock = |ino: InodeNo| async move {
            if let Some(iopen) = self.glocks.lock_at_once(Name::iopen(ino), Mode::Exclusive).await? {
                // A local operation may have begun to use the inode.
                iopen.demote(if self.refs.mark_iopen(ino) { Mode::Shared } else { Mode::Unlocked });
                self.refs.requeue_unused(ino);
            }
            Ok::<_, FsError>(())
        };
        for orphans in self.refs.in_use_by_peers().chunks(BULK_MAX) {
            join_all(orphans.iter().copied().map(try_lock)).await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    /// Records that this node has removed `link`, the last one of its inode. The kernel drops that dentry, but not one
    /// of another name, which a peer has removed, and none for a peer's change.
    pub(crate) fn note_unlinked(&self, link: &dir::Link) {
        let ino = link.ino;
        let has_stale_alias =
            || link.kind != FileKind::Directory && self.refs.has_aliases(ino) && self.refs.may_have_stale_dentries(ino);
        if self.refs.unlinked(ino) && (served::is_serving() || has_stale_alias()) {
            drop(self.glocks.begin_invalidation(Name::iopen(ino), Mode::Unlocked));
        }
    }

    /// Has the kernel evict this node's orphans again. The end of a use without an open file, such as an `O_PATH`
    /// descriptor, causes no request.
    pub(crate) fn prune_orphans(&self) {
        let orphans = self.rgrps.orphans.own().into_iter().filter_map(|addr| InodeNo::new(addr.0));
        for ino in orphans.filter(|ino| self.refs.may_have_stale_dentries(*ino)) {
            drop(self.glocks.begin_invalidation(Name::iopen(ino), Mode::Unlocked));
        }
    }

    /// Reclaims space: frees the queued orphans, and commits pending frees so that their blocks become available.
    /// Returns whether there was anything to do.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn reclaim(&self) -> Result<bool, FsError> {
        let found = self.delete_orphans().await?;
        Ok(self.commit_frees().await? || found)
    }

    /// Makes the blocks that this node has freed available. Returns whether that took a commit.
    pub(crate) async fn commit_frees(&self) -> Result<bool, FsError> {
        let found = self.journal.has_pending_frees();
        if found {
            self.journal.sync().await?;
        }
        // This also waits for discards that another task has begun.
        self.journal.discard_freed().await?;
        Ok(found)
    }
}

/// Frees those of the next `count` orphans that are small and that no peer uses, with one round trip for all iopen
/// glocks. Returns their number. The others, and any error, are left to [`delete`].
async fn free_in_bulk(volume: &Volume, count: usize) -> usize {
    let orphans = volume.refs.peek_orphans(if volume.glocks.is_shared() { count } else { 0 });
    let try_lock_orphan = async |ino: InodeNo| {
        let name = Name::inode(ino);
        let has_group = volume
            .rgrps
            .location(volume.rgrps.near(ino.addr()))
            .is_some_and(|it| volume.glocks.has(Name::rgrp(it.addr.0), Mode::Exclusive));
        if !has_group || !volume.glocks.has(name, Mode::Exclusive) || volume.glocks.is_new(name) {
            return None;
        }
        let lock = volume.glocks.lock_at_once(name, Mode::Exclusive).await.ok()??;
        let dinode = Dinode::parse(ino, &volume.blocks(ino).get(ino.addr())?, volume.block_size()).ok()?;
        let is_small = match dinode.kind {
            FileKind::Directory => dinode.is_stuffed() && !directory::tag_of(volume, ino).await.ok()?.is_top(),
            _ => dinode.height <= 1,
        };
        if dinode.nlink > 0 || !is_small || volume.refs.is_referenced(ino) {
            return None;
        }
        Some((ino, lock, volume.glocks.lock_at_once(Name::iopen(ino), Mode::Exclusive).await.ok()??))
    };
    let mut freed = 0;
    let mut result = Ok::<_, FsError>(());
    for (ino, _lock, iopen) in join_all(orphans.iter().copied().map(try_lock_orphan)).await.into_iter().flatten() {
        let free_unlinked = async {
            if volume.rgrps.state_of(ino.addr(), &[]).await? == BlockState::Unlinked {
                free(volume, ino).await?;
                volume.refs.dequeue(ino);
                freed += 1;
            }
            Ok(())
        };
        if result.is_ok() {
            result = free_unlinked.await;
        }
        iopen.demote(Mode::Unlocked);
    }
    freed
}

/// Frees an inode and all its blocks, if its bitmap state is unlinked. It may be interrupted after any transaction,
/// even by a crash, and be called again. Returns false if a peer still uses the inode.
///
/// `was_used` says that a peer used it at the last attempt. `timeout` is how long peers may take to demote its iopen
/// glock.
///
/// # Errors
/// `Interrupted`; `Corrupt`; device errors.
pub(crate) async fn delete(volume: &Volume, ino: InodeNo, was_used: bool, timeout: Duration) -> Result<bool, FsError> {
    if volume.glocks.is_shared() && !is_unreferenced_orphan(volume, ino).await? {
        return Ok(true);
    }
    // Tries the iopen glock first. Taking the inode glock would invalidate the pages of a peer's program that runs from
    // the unlinked file, at every attempt.
    if was_used {
        match lock_iopen(volume, ino, timeout).await? {
            Some(iopen) => iopen.demote(if volume.refs.mark_iopen(ino) { Mode::Shared } else { Mode::Unlocked }),
            None => return Ok(false),
        }
    }
    let _lock = volume.glocks.lock(Name::inode(ino), Mode::Exclusive).await?;
    // A shipped create may have opened the orphan while the glock was released. Its last reference queues it again.
    if volume.glocks.is_shared() && volume.refs.watch(ino) {
        return Ok(true);
    }
    if volume.rgrps.state_of(ino.addr(), &[]).await? != BlockState::Unlinked {
        note_freed_by_peer(volume, ino);
        return Ok(true);
    }
    if !volume.glocks.is_shared() || volume.glocks.is_new(Name::inode(ino)) {
        return free(volume, ino).await.map(|()| true);
    }
    // All peers have demoted the inode glock, and each that references the inode took the iopen glock first. On this
    // request, a peer whose kernel merely caches the inode evicts it.
    let Some(iopen) = lock_iopen(volume, ino, timeout).await? else { return Ok(false) };
    let freed = free(volume, ino).await;
    iopen.demote(Mode::Unlocked);
    freed.map(|()| true)
}

/// Takes the iopen glock exclusively. Returns `None` if a peer still uses or caches the inode, which is then retried
/// later.
async fn lock_iopen(volume: &Volume, ino: InodeNo, timeout: Duration) -> Result<Option<GlockGuard<'_>>, FsError> {
    let name = Name::iopen(ino);
    let mut iopen = with_lock_timeout(&volume.env, timeout, volume.glocks.lock(name, Mode::Exclusive)).await?;
    if iopen.is_none() {
        // The timeout can be shorter than a round trip, so only a refusal shows that a peer holds the glock.
        iopen = volume.glocks.lock_at_once(name, Mode::Exclusive).await?;
    }
    if iopen.is_none() {
        volume.refs.used_elsewhere(ino);
    }
    Ok(iopen)
}

/// Whether an inode is unlinked and has no reference on this node. A peer may have freed it long ago.
async fn is_unreferenced_orphan(volume: &Volume, ino: InodeNo) -> Result<bool, FsError> {
    let _lock = volume.glocks.lock(Name::inode(ino), Mode::Shared).await?;
    // An operation that references it from now on holds its glock, and the node takes the iopen glock before it demotes
    // that.
    if volume.refs.watch(ino) {
        return Ok(false);
    }
    volume.glocks.lock_locally(Name::iopen(ino)).await?.demote(Mode::Unlocked);
    match volume.dinode(ino).await {
        Ok(dinode) if dinode.nlink == 0 => return Ok(true),
        Ok(_) | Err(FsError::Corrupt { .. }) => note_freed_by_peer(volume, ino),
        Err(error) => return Err(error),
    }
    Ok(false)
}

/// Removes `ino` from this node's orphans. The caller holds its glock, so no new inode in that block is unlinked
/// meanwhile.
fn note_freed_by_peer(volume: &Volume, ino: InodeNo) {
    volume.rgrps.orphans.set(volume.rgrps.near(ino.addr()), ino.addr(), false);
}

async fn free(volume: &Volume, ino: InodeNo) -> Result<(), FsError> {
    let steps = InterruptibleSteps::begin();
    let dinode = volume.dinode(ino).await?;
    if dinode.kind == FileKind::Directory
        && let tag = directory::tag_of(volume, ino).await?
        && tag.is_top()
    {
        Box::pin(directory::end(volume, tag.id.get(), ino)).await?;
        steps.done();
    }
    if dinode.kind == FileKind::Directory && dinode.is_hashed() {
        free_directory(volume, ino, &steps).await?;
    }
    if dinode.eattr.is_some() {
        free::free_all(volume, ino).await?;
    }
    loop {
        volume.refs.freeing.count_step();
        let mut stage = Stage::new(volume, ino);
        let mut dinode = volume.dinode(ino).await?;
        let done = truncate::free_step(&mut stage, &mut dinode, 0).await?;
        if done {
            if dinode.blocks != 1 {
                return Err(CorruptKind::DinodeBlocks { blocks: dinode.blocks }.at(ino.addr()));
            }
            stage.set_inode_state(ino, BlockState::Unlinked, BlockState::Free).await?;
            stage.commit().await?;
            steps.done();
            return Ok(());
        }
        stage.write_dinode(&dinode).await?;
        stage.commit().await?;
        steps.done();
        yield_now().await;
    }
}

/// Frees the leaves, and turns the inode into a regular file, so that a retry after a crash does not look for leaves.
/// Only the blocks of the hash table remain, which are freed as file content.
async fn free_directory(volume: &Volume, ino: InodeNo, steps: &InterruptibleSteps) -> Result<(), FsError> {
    let mut from = 0;
    loop {
        volume.refs.freeing.count_step();
        let mut stage = Stage::new(volume, ino);
        let mut dinode = volume.dinode(ino).await?;
        let progress = dir::free_leaves(&mut stage, &mut dinode, from, LEAF_BLOCKS_MAX).await?;
        let done = match progress {
            dir::Progress::Done => {
                dinode.kind = FileKind::Regular;
                dinode.flags &= !flags::EXHASH;
                dinode.depth = 0;
                dinode.entries = 0;
                true
            }
            dir::Progress::More(slot) => {
                from = slot;
                false
            }
        };
        stage.write_dinode(&dinode).await?;
        stage.commit().await?;
        steps.done();
        if done {
            return Ok(());
        }
        yield_now().await;
    }
}
