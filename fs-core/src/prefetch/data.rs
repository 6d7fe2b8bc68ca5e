//! Prefetches file data, for sequential reads, partial overwrites and scans of small files.

use std::ops::Range;

use futures_util::future::join;

use super::scan::is_granted;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::format::indirect::{FIRST_IN_DINODE, pointer};
use crate::glock::GlockGuard;
use crate::inode::map::{self, Extent};
use crate::patterns::PrefetchTarget;
use crate::types::{BlockAddr, FileKind, InodeNo};
use crate::volume::Volume;

/// The data of small files is prefetched in batches of about this many blocks, or this fraction of the prefetch budget
/// if that is less.
const SCAN_BATCH_BLOCKS: usize = 128;
const SCAN_BUDGET_DIVISOR: usize = 16;
/// The largest file whose data a scan prefetches.
const SMALL_BYTES_MAX: u64 = 128 << 10;
/// A writer that has dirty data within this many blocks before its position moves forward, though it may leave gaps.
const WRITER_GAP_BLOCKS: u64 = 4;
/// The blocks that are read for such a writer at once.
const WRITER_AHEAD_BLOCKS: u64 = 64;

/// Called before a buffered write. If it keeps a part of a block that is not cached, and its writer moves forward, this
/// reads that block together with the next ones.
pub(crate) async fn before_write(volume: &Volume, dinode: &Dinode, bytes: Range<u64>) -> Result<(), FsError> {
    let (blocks, block_bytes) = (volume.blocks(dinode.ino), volume.block_size().bytes_u64());
    if dinode.is_stuffed() || bytes.end >= dinode.size {
        return Ok(());
    }
    let mut missing = None;
    for edge in [bytes.end, bytes.start].into_iter().filter(|edge| !edge.is_multiple_of(block_bytes)) {
        let block = edge / block_bytes;
        if map::extent_at(&blocks, dinode, block, block + 1).await?.addr.is_some_and(|addr| !blocks.has(addr)) {
            missing = Some(block);
        }
    }
    let Some(first) = missing else { return Ok(()) };
    let behind = first.saturating_sub(WRITER_GAP_BLOCKS);
    let is_dirty = |it: &Extent| it.addr.is_some_and(|addr| volume.journal.has_unwritten(dinode.ino, addr, it.count));
    if map::extents(&blocks, dinode, behind, first - behind).await?.iter().any(is_dirty) {
        let count = WRITER_AHEAD_BLOCKS.min(dinode.size.div_ceil(block_bytes) - first);
        Box::pin(blocks.prefetch(map::addrs_of(&map::extents(&blocks, dinode, first, count).await?), None).read())
            .await;
    }
    Ok(())
}

/// Detects a sequential reader and queues readahead for it. Called under the glock, before a read for which the kernel
/// does no readahead.
pub(crate) async fn on_stream_read(volume: &Volume, dinode: &Dinode, offset: u64, len: u32) -> Result<(), FsError> {
    let end = offset.saturating_add(len.into());
    if dinode.is_stuffed() || len == 0 || end >= dinode.size {
        return Ok(());
    }
    let blocks = volume.blocks(dinode.ino);
    let last = (end - 1) >> volume.block_size().shift();
    let is_cached = map::extent_at(&blocks, dinode, last, last + 1).await?.addr.is_none_or(|addr| blocks.has(addr));
    let ahead = volume.patterns.streams.lock().read(dinode.ino, offset..end, is_cached);
    if let Some(bytes) = ahead.filter(|bytes| bytes.start < dinode.size) {
        super::submit(volume, dinode.ino, PrefetchTarget::Data(bytes));
    }
    Ok(())
}

pub(super) async fn read_ahead(
    volume: &Volume,
    guard: GlockGuard<'_>,
    dinode: &Dinode,
    bytes: Range<u64>,
) -> Result<(), FsError> {
    let blocks = volume.blocks(dinode.ino);
    let block_bytes = volume.block_size().bytes_u64();
    let first = bytes.start / block_bytes;
    let end = bytes.end.min(dinode.size).div_ceil(block_bytes);
    if dinode.kind != FileKind::Regular || first >= end {
        return Ok(());
    }
    let extents = map::extents(&blocks, dinode, first, end - first).await?;
    let data = blocks.prefetch(map::addrs_of(&extents), None);
    // Also read the indirect block for the next readahead. The glock is then released, so that writers and peers do not
    // wait for the data.
    let next = end + (end - first);
    let indirect = async {
        map::extent_at(&blocks, dinode, next, next + 1).await.ok();
        drop(guard);
    };
    join(indirect, data.read()).await;
    Ok(())
}

/// Called before a read from the start of a file. If the file is small, not cached, and was returned by a readdir, this
/// reads it together with such files near it on the disk.
pub(crate) async fn on_first_read(volume: &Volume, ino: InodeNo) {
    let listings = &volume.patterns.listings;
    let is_cached = || small_file(volume, ino).unwrap_or_default().iter().all(|addr| volume.blocks(ino).has(*addr));
    if !listings.lock().files.contains(ino) || is_cached() {
        return;
    }
    let mut prefetch = volume.cache.begin_prefetch(None);
    for (file, blocks) in batch_of(volume, ino) {
        listings.lock().files.remove(file);
        prefetch.add(volume.blocks(file), blocks);
    }
    Box::pin(prefetch.read()).await;
}

/// Divides the listed files in the neighbourhood of `ino` into batches. Returns the batch that has `ino`, with the
/// blocks to read for each file.
fn batch_of(volume: &Volume, ino: InodeNo) -> Vec<(InodeNo, Vec<BlockAddr>)> {
    let files = volume.patterns.listings.lock().files.around(ino);
    let batch_blocks = SCAN_BATCH_BLOCKS.min(volume.cache.prefetch_budget() / SCAN_BUDGET_DIVISOR);
    let mut batch = Vec::new();
    let mut count = 0;
    for file in files {
        if count >= batch_blocks {
            if file > ino {
                break;
            }
            batch.clear();
            count = 0;
        }
        let blocks = small_file(volume, file).filter(|_| is_granted(volume, file)).unwrap_or_default();
        count += blocks.len();
        batch.push((file, blocks));
    }
    batch
}

/// The data blocks of a small file whose dinode is cached.
fn small_file(volume: &Volume, ino: InodeNo) -> Option<Vec<BlockAddr>> {
    let image = volume.blocks(ino).get(ino.addr())?;
    let dinode = Dinode::parse(ino, &image, volume.block_size()).ok()?;
    let count = usize::try_from(dinode.size.div_ceil(volume.block_size().bytes_u64())).ok()?;
    let is_small = dinode.kind == FileKind::Regular && dinode.height == 1 && dinode.size <= SMALL_BYTES_MAX;
    is_small.then(|| (0..count).filter_map(|index| pointer(&image, FIRST_IN_DINODE, index)).collect())
}
