//! Reads and writes the content of regular files.

use std::ops::Range;
use std::sync::Arc;

use block::device::IoBuf;

use crate::cache::CacheView;
use crate::disk::blocks::{BlockImage, Blocks, Edit};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::meta::BlockKind;
use crate::inode::map::{self, Extent};
use crate::inode::ranges::RangeAccess;
use crate::stage::Stage;
use crate::types::lock::Name;
use crate::types::options::DataOrder;
use crate::types::read_data::ReadData;
use crate::types::{BlockAddr, InodeNo};
use crate::volume::Volume;

/// Blocks that one transaction writes at most.
pub(crate) const WRITE_BLOCKS_MAX: u64 = 256;
/// The largest gap between two extents that one read request covers.
const GAP_BLOCKS_MAX: u64 = 2;
/// A read of this many extents passes through the cache, because the requests that it saves cost more than a copy.
const FRAGMENTS_MIN: usize = 8;

#[derive(Clone, Copy)]
struct FileView<'a> {
    volume: &'a Volume,
    ino: InodeNo,
    cached_data: Option<CacheView<'a>>,
}

/// Reads up to `len` bytes from `offset` on; fewer at EOF. The caller holds the inode's glock.
///
/// # Errors
/// Read errors.
pub(crate) async fn read(volume: &Volume, dinode: &Dinode, offset: u64, len: u32) -> Result<ReadData, FsError> {
    let blocks = volume.blocks(dinode.ino);
    read_from(volume, blocks, Some(blocks), dinode, (offset, len)).await
}

/// As [`read`], with the cache view `tree` for the file's metadata and `cached_data` for its data. Without the latter,
/// all data comes from the disk.
pub(crate) async fn read_from(
    volume: &Volume,
    tree: CacheView<'_>,
    cached_data: Option<CacheView<'_>>,
    dinode: &Dinode,
    (offset, len): (u64, u32),
) -> Result<ReadData, FsError> {
    let file = FileView { volume, ino: dinode.ino, cached_data };
    let len = u64::from(len).min(dinode.size.saturating_sub(offset));
    let Ok(len_bytes) = usize::try_from(len) else { return Err(FsError::Invalid("read length out of range")) };
    if len == 0 {
        return Ok(ReadData::new(IoBuf::zeroed(0), 0, 0));
    }
    if dinode.is_stuffed() {
        let block = tree.meta(dinode.ino.addr(), BlockKind::DINODE).await?;
        let start = dinode::HEADER_BYTES + usize::try_from(offset).unwrap_or(usize::MAX);
        let bytes = block.get(start..start + len_bytes).unwrap_or_default();
        return Ok(ReadData::new(IoBuf::copied_from(bytes), 0, len_bytes));
    }
    let block_bytes = volume.disk.block_size().bytes_u64();
    let first = offset / block_bytes;
    let last = (offset + len - 1) / block_bytes;
    let start = usize::try_from(offset % block_bytes).unwrap_or(0);
    let _memory = volume.disk.admit_read(u32::try_from((last - first + 1) * block_bytes).unwrap_or(u32::MAX)).await;
    let _blocks = volume.ranges.lock(dinode.ino, first..last + 1, RangeAccess::Read).await;
    let extents = map::extents(&tree, dinode, first, last - first + 1).await?;
    if let [head, tail] = extents.as_slice()
        && let Some((buf, skipped)) = read_across_gap(file, head, tail).await?
    {
        return Ok(ReadData::new(buf, skipped + start, len_bytes));
    }
    // A prefetch joins the requests for blocks that lie close on the disk, whatever their order in the file.
    if let Some(cache) = cached_data.filter(|_| extents.len() >= FRAGMENTS_MIN) {
        let is_short = |extent: &&Extent| extent.count < volume.disk.request_cost_blocks() as u64;
        Box::pin(cache.prefetch(map::addrs_of(extents.iter().filter(is_short)), None).read()).await;
    }
    let buf = match extents.as_slice() {
        [single] => read_except(file, single, 0..0).await?,
        several => {
            let mut whole = IoBuf::with_capacity(
                usize::try_from((last - first + 1) * block_bytes).unwrap_or(usize::MAX).min(2 << 20),
            );
            let parts = several.iter().map(|extent| read_except(file, extent, 0..0));
            for part in futures_util::future::try_join_all(parts).await? {
                whole.extend_from_slice(&part);
            }
            whole
        }
    };
    Ok(ReadData::new(buf, start, len_bytes))
}

/// Reads two extents with one request if only a few blocks separate them, as indirect blocks do in a file that was
/// written sequentially. Returns the buffer, and the byte at which their joined content starts.
async fn read_across_gap(file: FileView<'_>, head: &Extent, tail: &Extent) -> Result<Option<(IoBuf, usize)>, FsError> {
    let volume = file.volume;
    let Some((from, resumed)) = head.addr.zip(tail.addr) else { return Ok(None) };
    let gap = resumed.0.checked_sub(from.0.saturating_add(head.count)).filter(|gap| *gap <= GAP_BLOCKS_MAX);
    let Some(gap) = gap else { return Ok(None) };
    let whole = Extent { count: head.count + gap + tail.count, ..*head };
    if volume.rgrps.check_data(from, whole.count).is_err() {
        return Ok(None);
    }
    let mut buf = read_except(file, &whole, head.count..head.count + gap).await?;
    let [head, gap, tail] =
        [head.count, gap, tail.count].map(|count| usize::try_from(count).unwrap_or(0) * volume.block_size().bytes());
    let (moved, to, start) = if head < tail { (0..head, gap, gap) } else { (head + gap..head + gap + tail, head, 0) };
    buf.copy_within(moved, to);
    Ok(Some((buf, start)))
}

/// Reads one extent of the locked inode `ino` from the cache or the disk. A hole reads as zeroes.
pub(super) async fn read_extent(volume: &Volume, ino: InodeNo, extent: &Extent) -> Result<IoBuf, FsError> {
    read_except(FileView { volume, ino, cached_data: Some(volume.blocks(ino)) }, extent, 0..0).await
}

/// As [`read_extent`]. The blocks with the indices `unused` may be unreadable, and get any content.
async fn read_except(
    FileView { volume, ino, cached_data }: FileView<'_>,
    extent: &Extent,
    unused: Range<u64>,
) -> Result<IoBuf, FsError> {
    let is_used = |index: &usize| !unused.contains(&(*index as u64));
    let block_bytes = volume.disk.block_size().bytes();
    let count = usize::try_from(extent.count).unwrap_or(usize::MAX);
    let Some(addr) = extent.addr else { return Ok(IoBuf::zeroed(count * block_bytes)) };
    volume.rgrps.check_data(addr, extent.count)?;
    // The cached images are collected before the disk is read. A dirty block stays cached until it is written, so in
    // this order one of the two sources has its current content.
    let mut cached = Vec::<(usize, BlockImage)>::new();
    for index in (0..count).filter(is_used) {
        if let Some(cached_data) = cached_data
            && let Some(image) = cached_data.get_prefetched(BlockAddr(addr.0 + index as u64)).await
        {
            cached.push((index, image));
        }
    }
    let mut buf = if cached.len() + unused.clone().count() == count {
        IoBuf::zeroed(count * block_bytes)
    } else {
        let is_needed = |index| is_used(&index) && cached.binary_search_by_key(&index, |(index, _)| *index).is_err();
        volume.disk.read_for(Some(ino), addr, count, is_needed).await?
    };
    for (index, image) in cached {
        if let Some(to) = buf.get_mut(index * block_bytes..(index + 1) * block_bytes) {
            to.copy_from_slice(&image);
        }
    }
    Ok(buf)
}

/// Writes `data` at `offset` into the staged transaction; at most [`WRITE_BLOCKS_MAX`] blocks. Changes `dinode` (size,
/// blocks, tree), which the caller writes back. The inode's lock is held exclusively.
///
/// # Errors
/// `NoSpace`, `TooLarge`; read errors.
pub(crate) async fn write(stage: &mut Stage<'_>, dinode: &mut Dinode, offset: u64, data: &[u8]) -> Result<(), FsError> {
    let end = offset.checked_add(data.len() as u64).filter(|end| *end <= i64::MAX.unsigned_abs());
    let end = end.ok_or(FsError::TooLarge)?;
    if dinode.is_stuffed() && end <= stage.block_size().stuffed_bytes_max() as u64 {
        write_stuffed(stage, dinode, offset, data).await?;
    } else {
        if dinode.is_stuffed() {
            map::unstuff(stage, dinode).await?;
        }
        if offset > dinode.size {
            clear_tail(stage, dinode, dinode.size).await?;
        }
        write_blocks(stage, dinode, offset, data).await?;
    }
    dinode.size = dinode.size.max(end);
    Ok(())
}

async fn write_stuffed(stage: &mut Stage<'_>, dinode: &Dinode, offset: u64, data: &[u8]) -> Result<(), FsError> {
    let block = stage.edit(dinode.ino.addr(), BlockKind::DINODE).await?;
    let payload = block.get_mut(dinode::HEADER_BYTES..).unwrap_or_default();
    let old_end = usize::try_from(dinode.size).unwrap_or(usize::MAX).min(payload.len());
    let at = usize::try_from(offset).unwrap_or(usize::MAX).min(payload.len());
    // Bytes beyond EOF are undefined, and must not become visible.
    if let Some(gap) = payload.get_mut(old_end..) {
        gap.fill(0);
    }
    if let Some(to) = payload.get_mut(at..at + data.len()) {
        to.copy_from_slice(data);
    }
    Ok(())
}

async fn write_blocks(stage: &mut Stage<'_>, dinode: &mut Dinode, offset: u64, data: &[u8]) -> Result<(), FsError> {
    if data.is_empty() {
        return Ok(());
    }
    let block_bytes = stage.block_size().bytes_u64();
    let end = offset + data.len() as u64;
    let first = offset / block_bytes;
    let last = (end - 1) / block_bytes;
    let old_size = dinode.size;
    let extents = map::map_for_write(stage, dinode, first, last - first + 1).await?;
    for extent in extents {
        let Some(start) = extent.addr else { continue };
        stage.check_data(start, extent.count)?;
        for step in 0..extent.count {
            let block = extent.first + step;
            let addr = BlockAddr(start.0 + step);
            let block_start = block * block_bytes;
            let from = offset.max(block_start);
            let to = end.min(block_start + block_bytes);
            let part = part_of(data, from - offset, to - from);
            let whole = part.len() as u64 == block_bytes;
            let is_covered = from == block_start && to >= old_size.min(block_start + block_bytes);
            let keeps_old = block_start < old_size && !is_covered;
            let image: BlockImage = if whole {
                Arc::from(part)
            } else {
                let mut image = if extent.fresh || !keeps_old {
                    std::iter::repeat_n(0, stage.block_size().bytes()).collect()
                } else {
                    stage.data(addr).await?
                };
                let bytes = Arc::make_mut(&mut image);
                let valid = usize::try_from(old_size.saturating_sub(block_start)).unwrap_or(usize::MAX);
                if let Some(beyond_eof) = bytes.get_mut(valid..) {
                    beyond_eof.fill(0);
                }
                let at = usize::try_from(from - block_start).unwrap_or(usize::MAX);
                if let Some(target) = bytes.get_mut(at..at + part.len()) {
                    target.copy_from_slice(part);
                }
                image
            };
            let longer = to > old_size && !mutant!(LongerFileNotOrdered);
            // If a hole is partly filled, the rest of the block must still read as zeroes after a crash: an earlier
            // fsync has guaranteed that.
            let keeps_zeroes = extent.fresh && keeps_old;
            let by_option = stage.volume().options.data == DataOrder::Ordered && (extent.fresh || longer);
            // A block that this transaction has unstuffed stays ordered, regardless of this argument.
            put(stage, dinode, addr, image, by_option || keeps_zeroes);
            if !whole && to >= old_size {
                stage.note_end_of_file(addr, usize::try_from(to - block_start).unwrap_or(usize::MAX));
            }
        }
    }
    Ok(())
}

/// Stages new content for a block of the file: for the log if the inode has journaled data, otherwise for a write in
/// place. For `ordered`, see [`Stage::put_data`].
pub(super) fn put(stage: &mut Stage<'_>, dinode: &Dinode, addr: BlockAddr, image: BlockImage, ordered: bool) {
    if dinode.is_journaled() {
        stage.create_jdata(addr, image);
    } else {
        stage.put_data(addr, image, ordered);
    }
}

fn part_of(data: &[u8], from: u64, len: u64) -> &[u8] {
    let (Ok(from), Ok(len)) = (usize::try_from(from), usize::try_from(len)) else { return &[] };
    data.get(from..from + len).unwrap_or_default()
}

/// Zeroes the block that contains byte `size` from that byte on, unless it is the first byte of a block. Data beyond
/// EOF must not appear when the file grows.
///
/// # Errors
/// Read errors.
pub(crate) async fn clear_tail(stage: &mut Stage<'_>, dinode: &Dinode, size: u64) -> Result<(), FsError> {
    let block_bytes = stage.block_size().bytes_u64();
    if !dinode.is_stuffed() && size.is_multiple_of(block_bytes) {
        return Ok(());
    }
    let end = (size / block_bytes).saturating_add(1).saturating_mul(block_bytes);
    zero_in_block(stage, dinode, size, end, true).await
}

/// Zeroes the bytes `from..to`, which lie in one block, unless that block is a hole. For `ordered`, see
/// [`Stage::put_data`].
///
/// # Errors
/// Read errors.
pub(crate) async fn zero_in_block(
    stage: &mut Stage<'_>,
    dinode: &Dinode,
    from: u64,
    to: u64,
    ordered: bool,
) -> Result<(), FsError> {
    let within =
        |byte: u64, start: u64, len: usize| usize::try_from(byte.saturating_sub(start)).unwrap_or(len).min(len);
    if dinode.is_stuffed() {
        let block = stage.edit(dinode.ino.addr(), BlockKind::DINODE).await?;
        let content = block.get_mut(dinode::HEADER_BYTES..).unwrap_or_default();
        let len = content.len();
        if let Some(range) = content.get_mut(within(from, 0, len)..within(to, 0, len)) {
            range.fill(0);
        }
        return Ok(());
    }
    let block_bytes = stage.block_size().bytes_u64();
    let block = from / block_bytes;
    let extents = map::extents(&*stage, dinode, block, 1).await?;
    let Some(addr) = extents.first().and_then(|extent| extent.addr) else { return Ok(()) };
    stage.volume().rgrps.check_data(addr, 1)?;
    let mut image = stage.data(addr).await?;
    let range = within(from, block * block_bytes, image.len())..within(to, block * block_bytes, image.len());
    let is_zero = image.get(range.clone()).unwrap_or_default().iter().all(|byte| *byte == 0);
    // For an ordered write, zeroes that are only in the cache are not enough.
    if is_zero && !(ordered && stage.is_unwritten(addr) && !mutant!(ZeroesInMemory)) {
        return Ok(());
    }
    if let Some(bytes) = Arc::make_mut(&mut image).get_mut(range) {
        bytes.fill(0);
    }
    put(stage, dinode, addr, image, ordered);
    Ok(())
}

/// Whole content of a system file, at most `limit` bytes.
///
/// # Errors
/// Read errors; `Invalid` for a larger file.
pub(crate) async fn read_whole(blocks: &impl Blocks, dinode: &Dinode, limit: u64) -> Result<Vec<u8>, FsError> {
    if dinode.size > limit {
        return Err(FsError::Invalid("system file too large"));
    }
    let size = usize::try_from(dinode.size).unwrap_or(usize::MAX);
    if dinode.is_stuffed() {
        let block = blocks.meta(dinode.ino.addr(), BlockKind::DINODE).await?;
        return Ok(block.get(dinode::HEADER_BYTES..dinode::HEADER_BYTES + size).unwrap_or_default().to_vec());
    }
    let block_bytes = blocks.block_size().bytes_u64();
    let mut content = Vec::with_capacity(size);
    for extent in map::extents(blocks, dinode, 0, dinode.size.div_ceil(block_bytes)).await? {
        for step in 0..extent.count {
            match extent.addr {
                Some(addr) => content.extend_from_slice(&blocks.data(BlockAddr(addr.0 + step)).await?),
                None => content.resize(content.len() + blocks.block_size().bytes(), 0),
            }
        }
    }
    content.truncate(size);
    Ok(content)
}

/// The first offset at or after `offset` where data, or a hole, starts; `None` past the end.
///
/// # Errors
/// Read errors.
pub(crate) async fn seek(volume: &Volume, dinode: &Dinode, offset: u64, hole: bool) -> Result<Option<u64>, FsError> {
    if offset >= dinode.size {
        return Ok(None);
    }
    if dinode.is_stuffed() {
        return Ok(Some(if hole { dinode.size } else { offset }));
    }
    let block_bytes = volume.disk.block_size().bytes_u64();
    let end = dinode.size.div_ceil(block_bytes);
    let runs = &volume.data_runs;
    let grant = volume.glocks.grant_seq(Name::inode(dinode.ino));
    let first = offset / block_bytes;
    let Range { start, end: mut at } = if hole { runs.around(dinode.ino, grant, first) } else { first..first };
    // Bounds the loop. Data and holes alternate, so only a tree that contains an array twice has more extents.
    let mut left = dinode.blocks.saturating_mul(2).saturating_add(2);
    while at < end {
        left = left.checked_sub(1).ok_or(CorruptKind::DinodeBlocks { blocks: dinode.blocks }.at(dinode.ino.addr()))?;
        let extent = map::extent_at(&volume.blocks(dinode.ino), dinode, at, end).await?;
        if extent.addr.is_none() == hole {
            break;
        }
        at = extent.first + extent.count;
    }
    if hole {
        runs.record(dinode.ino, grant, start..at);
    }
    Ok(if at < end { Some(offset.max(at * block_bytes)) } else { hole.then_some(dinode.size) })
}
