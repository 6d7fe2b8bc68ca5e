//! Reads the resource group index (rindex), and rereads it when a peer has grown the volume.
//!
//! A node that adds groups holds the index's glock exclusively, and writes the index back before it demotes. A node
//! that has kept that glock since it read the index therefore knows every group that a block on the disk can point to.

use zerocopy::FromBytes;

use crate::cache::Cache;
use crate::disk::Disk;
use crate::disk::blocks::{Blocks, read_dinode};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::meta::BlockKind;
use crate::format::rgrp::{RINDEX_ENTRY_BYTES, RawRindexEntry, RgrpLocation};
use crate::glock::service::{Mode, Name};
use crate::inode::tree;
use crate::types::BlockAddr;
use crate::types::grant_seq::GrantSeq;
use crate::volume::Volume;

/// The size of the smallest resource group: a header and four data blocks.
const RGRP_BLOCKS_MIN: u64 = 5;

/// Makes sure that this node knows all groups, including those that a peer has added.
///
/// # Errors
/// `Withdrawn` if the volume has become larger than this host's device; `Corrupt`; read errors.
pub(crate) async fn refresh(volume: &Volume) -> Result<(), FsError> {
    let lock = Name::inode(volume.rindex);
    let known = *volume.groups_known.lock();
    if !volume.glocks.is_shared() || known.is_some_and(|since| volume.glocks.has_held_since(lock, since)) {
        return Ok(());
    }
    let _guard = volume.glocks.lock(lock, Mode::Shared).await?;
    Box::pin(refresh_locked(volume)).await.map(drop)
}

/// As `refresh`, for a caller that holds the index's glock. Returns the dinode of the index.
///
/// # Errors
/// As `refresh`.
pub(crate) async fn refresh_locked(volume: &Volume) -> Result<Dinode, FsError> {
    let blocks = volume.blocks(volume.rindex);
    let rindex = read_dinode(&blocks, volume.rindex).await?;
    if rindex.size / RINDEX_ENTRY_BYTES as u64 > volume.rgrps.count() as u64 {
        let locations = match read(&blocks, &rindex, &volume.disk).await {
            Err(error) if error.is_unreadable() => return Err(error),
            locations => locations,
        };
        // Without the new groups, this node could not distinguish pointers into them from corruption.
        volume.rgrps.add(locations.inspect_err(|error| volume.disk.health.withdraw(error))?);
    }
    *volume.groups_known.lock() = Some(volume.glocks.grant_seq(Name::inode(volume.rindex)));
    Ok(rindex)
}

/// Reads the index into the cache with large requests, as far as it fits.
pub(crate) async fn prefetch(cache: &Cache, rindex: &Dinode) -> Result<(), FsError> {
    let block_bytes = cache.block_size().bytes_u64();
    let mut at = 0;
    let end = (rindex.size / block_bytes).min(cache.prefetch_budget() as u64);
    while at < end {
        let extent = tree::extent_at(cache, rindex, at, end).await?;
        let Some(addr) = extent.addr else { break };
        cache
            .since(GrantSeq::START)
            .prefetch((addr.0..addr.0.saturating_add(extent.count)).map(BlockAddr), None)
            .read()
            .await;
        at += extent.count;
    }
    Ok(())
}

/// Reads the locations of the resource groups, in order. It goes block by block and stops at the first invalid entry,
/// so it allocates memory only for groups that fit on the device.
pub(crate) async fn read(blocks: &impl Blocks, rindex: &Dinode, disk: &Disk) -> Result<Vec<RgrpLocation>, FsError> {
    let at = rindex.ino.addr();
    let entry_bytes = RINDEX_ENTRY_BYTES as u64;
    let size_max = disk.block_count() / RGRP_BLOCKS_MIN * entry_bytes;
    let wrong_size = CorruptKind::RindexSize { size: rindex.size }.at(at);
    if rindex.size == 0 || !rindex.size.is_multiple_of(entry_bytes) || rindex.size > size_max {
        return Err(wrong_size);
    }
    let mut locations = Vec::new();
    if rindex.is_stuffed() {
        let block = blocks.meta(at, BlockKind::DINODE).await?;
        let size = usize::try_from(rindex.size).unwrap_or(usize::MAX);
        let content = block.get(dinode::HEADER_BYTES..).and_then(|content| content.get(..size)).ok_or(wrong_size)?;
        add_locations(at, content, disk, &mut locations)?;
        return Ok(locations);
    }
    let block_bytes = disk.block_size().bytes_u64();
    let mut number = 0;
    let count = rindex.size.div_ceil(block_bytes);
    // An entry may begin in one block and end in the next.
    let mut unparsed: Vec<u8> = Vec::new();
    while number < count {
        let extent = tree::extent_at(blocks, rindex, number, count).await?;
        let Some(start) = extent.addr else {
            return Err(CorruptKind::SystemFileShape { name: "rindex" }.at(at));
        };
        for step in 0..extent.count {
            unparsed.extend_from_slice(&blocks.data(BlockAddr(start.0.saturating_add(step))).await?);
            let left = rindex.size - (number + step) * block_bytes;
            if left < block_bytes {
                unparsed.truncate(unparsed.len() - usize::try_from(block_bytes - left).unwrap_or(0));
            }
            let whole = unparsed.len() - unparsed.len() % RINDEX_ENTRY_BYTES;
            add_locations(at, unparsed.get(..whole).unwrap_or_default(), disk, &mut locations)?;
            unparsed.drain(..whole);
        }
        number = extent.first + extent.count;
    }
    Ok(locations)
}

/// Appends the groups in `entries`, a part of the rindex whose dinode is at `at`. They must follow those in
/// `locations`.
fn add_locations(at: BlockAddr, entries: &[u8], disk: &Disk, locations: &mut Vec<RgrpLocation>) -> Result<(), FsError> {
    for entry in entries.as_chunks::<RINDEX_ENTRY_BYTES>().0 {
        let raw = RawRindexEntry::ref_from_bytes(entry).map_err(|_| CorruptKind::ShortBlock.at(at))?;
        let location = RgrpLocation::parse(at, raw, disk.block_size())?;
        if locations.last().is_some_and(|last| location.addr < last.end()) {
            return Err(CorruptKind::RindexOrder { rgrp: location.addr }.at(at));
        }
        if location.end().0 > disk.block_count() {
            let needed = location.end().0.saturating_mul(disk.block_size().bytes_u64());
            return Err(FsError::NotMountable(format!(
                "the device has {} bytes, but the volume needs {needed}: the device was truncated, or another node has \
                 grown the volume; rescan the device on this host and mount again",
                disk.device().geometry().size_bytes
            )));
        }
        locations.push(location);
    }
    Ok(())
}
