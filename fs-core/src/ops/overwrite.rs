//! Runs `O_DIRECT` writes of whole blocks below EOF concurrently.
//!
//! The node holds the glock exclusively and such writes share it, so the device gets them concurrently, and the data
//! bypasses the block cache. A demotion waits for them as for any holder.
//!
//! A write into a hole reserves its blocks, writes them, and only then adds them to the file. Other holders therefore
//! see only null pointers become valid ones, in a tree of constant height.

use std::ops::Range;
use std::sync::atomic::Ordering;

use block::device::IoBuf;
use futures_util::future::join_all;

use crate::cache::CacheView;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::glock::interrupt;
use crate::glock::service::{Mode, Name};
use crate::inode::map::{self, Extent};
use crate::inode::ranges::{RangeAccess, RangeGuard};
use crate::inode::{content, placement};
use crate::ops::attrs::CAPABILITY;
use crate::stage::Stage;
use crate::types::{Caller, FileKind, InodeNo};
use crate::volume::{Volume, touch};
use crate::xattr;

/// The range lock that orders changes of the dinode and its tree. No file has this block.
pub(super) const DINODE: Range<u64> = u64::MAX - 1..u64::MAX;

/// Writes all of `data` in place and returns the dinode. Returns `None` if the write must be the glock's only holder.
///
/// # Errors
/// Read, device and journal errors.
pub(super) async fn overwrite(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    data: &[u8],
    caller: Caller,
) -> Result<Option<Dinode>, FsError> {
    let name = Name::inode(ino);
    // Unless the node already holds the glock exclusively, no other write is using it, so sharing gains nothing.
    let Some(write) = DirectWrite::new(volume, ino, offset, data).filter(|_| volume.glocks.has(name, Mode::Exclusive))
    else {
        return Ok(None);
    };
    let guard = volume.glocks.lock_uncommitted_for_node(name).await?;
    let dinode = volume.dinode(ino).await?;
    let Some(extents) = write.map(volume.blocks(ino), &dinode).await? else { return Ok(None) };
    // A write into a hole cannot become durable before a peer's earlier write, but an overwrite can.
    if extents.iter().any(|extent| extent.addr.is_some()) {
        volume.glocks.await_served_commit(&guard, u64::MAX).await?;
    }
    let written = if extents.iter().all(|extent| extent.addr.is_some()) {
        let _blocks = write.transfer(&extents).await?;
        // After the data: a reader that has seen the new mtime must not read the old content.
        Some(update_times(volume, ino).await?)
    } else if extents.len() > 1 {
        // If the allocation failed, the existing blocks would have changed already.
        return Ok(None);
    } else {
        let steps = interrupt::InterruptibleSteps::begin();
        match Box::pin(write.allocate(&dinode, caller)).await {
            Ok(None) | Err(FsError::NoSpace | FsError::QuotaExceeded { .. } | FsError::Contended { .. }) => {
                steps.done();
                None
            }
            written => written?,
        }
    };
    guard.note_change();
    Ok(written)
}

pub(super) struct DirectWrite<'a> {
    volume: &'a Volume,
    ino: InodeNo,
    blocks: Range<u64>,
    data: &'a [u8],
}

impl<'a> DirectWrite<'a> {
    /// `None` unless the write consists of whole blocks.
    pub(super) fn new(volume: &'a Volume, ino: InodeNo, offset: u64, data: &'a [u8]) -> Option<Self> {
        let block_bytes = volume.block_size().bytes_u64();
        let len = data.len() as u64;
        let first = offset / block_bytes;
        let count = len / block_bytes;
        let is_aligned = offset.is_multiple_of(block_bytes) && len.is_multiple_of(block_bytes);
        (is_aligned && (1..=content::WRITE_BLOCKS_MAX).contains(&count)).then_some(Self {
            volume,
            ino,
            blocks: first..first + count,
            data,
        })
    }

    /// The extents of the write, if it can share the glock.
    pub(super) async fn map(&self, blocks: CacheView<'_>, dinode: &Dinode) -> Result<Option<Vec<Extent>>, FsError> {
        let volume = self.volume;
        let Range { start, end } = self.blocks.clone();
        if !can_share_glock(dinode, end.saturating_mul(volume.block_size().bytes_u64()))
            || end > map::capacity_blocks(volume.block_size(), dinode.height)
            || xattr::find(&blocks, dinode, volume.superblock.fs_format, CAPABILITY).await?.is_some()
        {
            return Ok(None);
        }
        let extents = map::extents(&blocks, dinode, start, end - start).await?;
        for extent in &extents {
            let Some(addr) = extent.addr else { continue };
            // Only an exclusive holder makes a block dirty.
            if volume.journal.has_unwritten(self.ino, addr, extent.count) {
                return Ok(None);
            }
            volume.rgrps.check_data(addr, extent.count)?;
        }
        Ok(Some(extents))
    }

    /// Locks the range and writes the data to `extents`, which have no holes.
    pub(super) async fn transfer(&self, extents: &[Extent]) -> Result<RangeGuard<'_>, FsError> {
        let Self { volume, ino, blocks, data } = self;
        interrupt::mark_uninterruptible();
        let range = volume.ranges.lock(*ino, blocks.clone(), RangeAccess::Write).await;
        let position =
            |block: u64| usize::try_from((block - blocks.start) << volume.block_size().shift()).unwrap_or(usize::MAX);
        let write = |extent: &Extent| {
            let part = data.get(position(extent.first)..position(extent.first + extent.count))?;
            Some(volume.journal.overwrite_data(extent.addr?, IoBuf::copied_from(part)))
        };
        // No write may be in flight on return, so an error does not cancel the others.
        join_all(extents.iter().filter_map(write)).await.into_iter().collect::<Result<(), _>>()?;
        Ok(range)
    }

    /// Writes into a hole. `None`: a concurrent write has filled a part of it first.
    async fn allocate(&self, dinode: &Dinode, caller: Caller) -> Result<Option<Dinode>, FsError> {
        let &Self { volume, ino, .. } = self;
        let mut stage = Stage::new(volume, ino).on_behalf_of(caller);
        let mut extents = Vec::new();
        // Allocates before taking the range locks, whose holders must not wait for a peer. Later, the stage only
        // try-locks.
        let Range { start: mut first, end } = self.blocks;
        let is_sparse = placement::is_sparse(&stage, dinode, first, end).await?;
        while first < end {
            let extent = if is_sparse {
                placement::allocate_sparse(&mut stage, dinode, first, end).await?
            } else {
                let goal = extents.last().and_then(Extent::end_addr).unwrap_or(dinode.goal);
                let (addr, len) = stage.allocate_data(ino, goal, u32::try_from(end - first).unwrap_or(1)).await?;
                Extent { first, count: len.into(), addr: Some(addr), fresh: true }
            };
            extents.push(extent);
            first += extent.count;
        }
        let _blocks = self.transfer(&extents).await?;
        volume.disk.note_staged_write();
        let _dinode = volume.ranges.lock(ino, DINODE, RangeAccess::Write).await;
        let mut dinode = volume.dinode(ino).await?;
        for extent in &extents {
            if !map::fill_hole(&mut stage, &mut dinode, extent).await? {
                return Ok(None);
            }
        }
        commit(stage, dinode).await.map(Some)
    }
}

/// Whether a write that ends at byte `end` is permitted and keeps the size and the mode, and logs no data.
fn can_share_glock(dinode: &Dinode, end: u64) -> bool {
    dinode.kind == FileKind::Regular
        && end <= dinode.size
        && !dinode.is_stuffed()
        && !dinode.is_journaled()
        && dinode.flags & (flags::IMMUTABLE | flags::APPENDONLY | flags::TRUNC_IN_PROG) == 0
        && dinode.permissions & 0o6000 == 0
}

async fn update_times(volume: &Volume, ino: InodeNo) -> Result<Dinode, FsError> {
    let dinode = volume.dinode(ino).await?;
    let now_ms = volume.env.now().as_ms();
    // The writes of one millisecond share their times, unless a stat may have seen them.
    let is_unseen = volume.ctime_reported_ms.load(Ordering::SeqCst) < now_ms;
    if dinode.mtime == dinode.ctime && dinode.ctime.as_ms() == now_ms && is_unseen {
        return Ok(dinode);
    }
    let _dinode = volume.ranges.lock(ino, DINODE, RangeAccess::Write).await;
    Box::pin(commit(Stage::new(volume, ino), volume.dinode(ino).await?)).await
}

/// Commits `dinode` with new times. The caller has read it under the [`DINODE`] lock.
async fn commit(mut stage: Stage<'_>, mut dinode: Dinode) -> Result<Dinode, FsError> {
    touch(&mut dinode, stage.volume().env.now());
    stage.write_dinode(&dinode).await?;
    stage.commit().await?;
    Ok(dinode)
}
