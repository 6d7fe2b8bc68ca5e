//! Freeing an inode that has no names and no users any more.

use std::time::Duration;

use futures_util::future::join_all;

use crate::blocks::Edit;
use crate::dir;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{Dinode, flags};
use crate::format::meta::BlockKind;
use crate::format::rgrp::BlockState;
use crate::glock::GlockGuard;
use crate::glock::service::{Mode, Name};
use crate::inode::truncate;
use crate::interrupt::{Steps, patiently, unless_interrupted, yield_now};
use crate::quota::directory;
use crate::stage::Stage;
use crate::types::{FileKind, InodeNo};
use crate::volume::Volume;
use crate::xattr::free;

/// Blocks that one step of freeing a directory's leaves takes.
const LEAF_BLOCKS_MAX: usize = 64;
/// The orphans whose iopen glocks are requested together.
const BULK_MAX: usize = 128;
/// How long the kernels of other nodes may take to forget an inode that nobody uses there.
pub const FORGET_MAX: Duration = Duration::from_millis(50);

impl Volume {
    /// Frees the inodes that nobody uses any more. Returns whether there was one, or somebody else was busy with it: on
    /// return, all that waited before the call is freed.
    ///
    /// # Errors
    /// `Interrupted`: the rest is freed later; device errors, `Corrupt`, `Withdrawn`.
    pub async fn delete_orphans(&self) -> Result<bool, FsError> {
        self.delete_orphans_within(FORGET_MAX).await
    }

    /// The same. An inode counts as in use if the peers do not release it within `patience`.
    pub(crate) async fn delete_orphans_within(&self, mut patience: Duration) -> Result<bool, FsError> {
        let turn = self.deleting.try_lock();
        let mut found = turn.is_err();
        let _turn = match turn {
            Ok(turn) => turn,
            Err(_) => unless_interrupted(self.deleting.lock()).await?,
        };
        // Not those that come meanwhile: some may come again and again.
        let (mut left, mut unclaimed) = (self.refs.orphans(), 0);
        while left > 0 {
            if unclaimed == 0 {
                if left > BULK_MAX {
                    yield_now().await;
                }
                let count = left.min(BULK_MAX);
                let freed = Box::pin(free_in_bulk(self, count)).await;
                (left, unclaimed, found) = (left - freed, count - freed, found || freed > 0);
                continue;
            }
            (left, unclaimed) = (left - 1, unclaimed - 1);
            let Some(ino) = self.refs.next_orphan() else { break };
            let was_used = self.refs.was_used_elsewhere(ino);
            let is_free = loop {
                match delete(self, ino, was_used, patience).await {
                    Ok(is_free) => break is_free,
                    Err(error) if error.is_unreadable() => {
                        self.refs.abandon_orphans();
                        break false;
                    }
                    Err(error) => self.wait_for_lock(error).await.inspect_err(|error| {
                        // Nobody else knows that there is something to be freed; what is damaged stays so.
                        if !matches!(error, FsError::Corrupt { .. }) {
                            self.refs.used_elsewhere(ino);
                        }
                    })?,
                }
            };
            found |= is_free;
            if !is_free {
                // Others are asked all the same, and had time for the next ones.
                patience = Duration::ZERO;
            }
        }
        Ok(found)
    }

    /// Has the kernel evict this node's orphans. The dentry of a name that a peer has removed would pin them.
    pub(crate) fn prune_orphans(&self) {
        let orphans = self.rgrps.orphans.own().into_iter().filter_map(|addr| InodeNo::new(addr.0));
        for ino in orphans.filter(|ino| self.refs.may_have_stale_names(*ino)) {
            drop(self.glocks.recall(Name::iopen(ino), Mode::Unlocked));
        }
    }

    /// Makes room where that is possible: frees inodes that nobody uses any more, and lets go of blocks whose freeing
    /// is not durable yet. Returns whether there was anything to do.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn reclaim(&self) -> Result<bool, FsError> {
        let mut found = self.delete_orphans().await?;
        if self.journal.has_pending_frees() {
            self.journal.sync().await?;
            found = true;
        }
        // Also if somebody else is about it.
        self.journal.discard_freed().await?;
        Ok(found)
    }
}

/// Frees those of the next `count` orphans that are small and that no peer uses, with one round trip for all iopen
/// glocks. Returns their number. The others, and any error, are left to [`delete`].
async fn free_in_bulk(volume: &Volume, count: usize) -> usize {
    let orphans = volume.refs.peek_orphans(if volume.glocks.is_shared() { count } else { 0 });
    let claim = async |ino: InodeNo| {
        let name = Name::inode(ino);
        let has_group = volume
            .rgrps
            .place(volume.rgrps.near(ino.addr()))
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
        if dinode.nlink > 0 || !is_small || volume.refs.are_there(ino) {
            return None;
        }
        Some((ino, lock, volume.glocks.lock_at_once(Name::iopen(ino), Mode::Exclusive).await.ok()??))
    };
    let (mut freed, mut result) = (0, Ok::<_, FsError>(()));
    for (ino, _lock, only_user) in join_all(orphans.iter().copied().map(claim)).await.into_iter().flatten() {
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
        only_user.give_back(Mode::Unlocked);
    }
    freed
}

/// Frees the inode and all that belongs to it, if its block is in state unlinked; else it is not ours to free. May be
/// interrupted at any transaction, also by a crash, and be called again. `was_used`: one of them said so
/// at the last time. `patience`: how long other nodes may take to say that nobody uses it there.
/// False: somebody does.
///
/// # Errors
/// `Interrupted`; `Corrupt`; device errors.
pub async fn delete(volume: &Volume, ino: InodeNo, was_used: bool, patience: Duration) -> Result<bool, FsError> {
    if volume.glocks.is_shared() && !is_left(volume, ino).await? {
        return Ok(true);
    }
    // Programs that run from a removed file would lose its pages each time that this node tries.
    if was_used {
        match only_user(volume, ino, patience).await? {
            Some(only_user) => only_user.give_back(Mode::Unlocked),
            None => return Ok(false),
        }
    }
    let _lock = volume.glocks.lock(Name::inode(ino), Mode::Exclusive).await?;
    if volume.rgrps.state_of(ino.addr(), &[]).await? != BlockState::Unlinked {
        note_freed_by_peer(volume, ino);
        return Ok(true);
    }
    if !volume.glocks.is_shared() || volume.glocks.is_new(Name::inode(ino)) {
        return free(volume, ino).await.map(|()| true);
    }
    // All others have given the inode's lock back; those whose users hold on to it have taken this one before. Where only a kernel remembers
    // it, it forgets it now.
    let Some(only_user) = only_user(volume, ino, patience).await? else { return Ok(false) };
    let freed = free(volume, ino).await;
    only_user.give_back(Mode::Unlocked);
    freed.map(|()| true)
}

/// `None`: somebody else uses the inode, or his kernel remembers it. It is looked at again later.
async fn only_user(volume: &Volume, ino: InodeNo, patience: Duration) -> Result<Option<GlockGuard<'_>>, FsError> {
    let only_user = volume.glocks.lock(Name::iopen(ino), Mode::Exclusive);
    let only_user = patiently(&volume.env, patience, only_user).await?;
    if only_user.is_none() {
        volume.refs.used_elsewhere(ino);
    }
    Ok(only_user)
}

/// Whether an inode that nobody here uses any more may have no names. Others may have freed it long ago.
async fn is_left(volume: &Volume, ino: InodeNo) -> Result<bool, FsError> {
    let _lock = volume.glocks.lock(Name::inode(ino), Mode::Shared).await?;
    // Whoever holds on to it from now on has its lock, and says so before that goes.
    if volume.refs.watch(ino) {
        return Ok(false);
    }
    volume.glocks.reserve(Name::iopen(ino)).await?.give_back(Mode::Unlocked);
    match volume.dinode(ino).await {
        Ok(dinode) if dinode.nlink == 0 => return Ok(true),
        Ok(_) | Err(FsError::Corrupt { .. }) => note_freed_by_peer(volume, ino),
        Err(error) => return Err(error),
    }
    Ok(false)
}

/// The caller holds the inode's glock, so no new inode in that block is unlinked meanwhile.
fn note_freed_by_peer(volume: &Volume, ino: InodeNo) {
    volume.rgrps.orphans.set(volume.rgrps.near(ino.addr()), ino.addr(), false);
}

async fn free(volume: &Volume, ino: InodeNo) -> Result<(), FsError> {
    let steps = Steps::begin();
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
        dinode.write_to(stage.edit(ino.addr(), BlockKind::DINODE).await?);
        stage.commit().await?;
        steps.done();
        yield_now().await;
    }
}

/// Frees the leaves, and makes the inode look like a file, so that whoever goes on after a crash does not look for
/// leaves any more: what is left are the blocks of the hash table, which are freed as content.
async fn free_directory(volume: &Volume, ino: InodeNo, steps: &Steps) -> Result<(), FsError> {
    let mut from = 0;
    loop {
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
        dinode.write_to(stage.edit(ino.addr(), BlockKind::DINODE).await?);
        stage.commit().await?;
        steps.done();
        if done {
            return Ok(());
        }
        yield_now().await;
    }
}
