//! The redo log of a repair: copies of all repaired blocks in free space, listed by a chain of index blocks.
//!
//! An index block is an array of big-endian 64-bit numbers: the next index block, then pairs of target and copy.

use std::sync::Arc;

use block::device::BlockDevice;
use fs_core::format::block_size::BlockSize;
use fs_core::format::repair_state::RedoLog;

use super::{Writer, read_block};
use crate::disk::block_with;
use crate::error::Result;
use crate::overlay::Overlay;

const fn pairs_per_index(size: BlockSize) -> usize {
    (size.bytes() - 8) / 16
}

fn add_to_checksum(crc: u32, target: u64, block: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(crc, &target.to_be_bytes()), block)
}

/// Takes the blocks for a log of `count` blocks from `free`; `None` if there are too few.
pub(super) fn allocate(size: BlockSize, count: usize, free: impl Iterator<Item = u64>) -> Option<Vec<u64>> {
    let needed = count + count.div_ceil(pairs_per_index(size));
    Some(free.take(needed).collect::<Vec<_>>()).filter(|blocks| blocks.len() == needed)
}

/// Writes the blocks of `changes` durably to `blocks`, which [`allocate`] returned.
pub(super) fn write(writer: &mut Writer<'_>, changes: &Overlay, blocks: &[u64]) -> Result<RedoLog> {
    let size = changes.size();
    let targets = changes.addrs();
    let mut crc32c = 0;
    let (indices, copies) = blocks.split_at(blocks.len() - targets.len());
    let pairs: Vec<[u64; 2]> = targets.iter().zip(copies).map(|(target, copy)| [*target, *copy]).collect();
    let nexts = indices.iter().skip(1).chain([&0]);
    for ((index, next), pairs) in indices.iter().zip(nexts).zip(pairs.chunks(pairs_per_index(size))) {
        let bytes: Vec<u8> = [next].into_iter().chain(pairs.as_flattened()).flat_map(|it| it.to_be_bytes()).collect();
        writer.push(*index, &block_with(size, 0, &bytes))?;
    }
    for [target, copy] in pairs {
        let block = changes.get(target)?;
        crc32c = add_to_checksum(crc32c, target, &block);
        writer.push(copy, &block)?;
    }
    writer.flush()?;
    let first_index = indices.first().copied().unwrap_or(0);
    Ok(RedoLog { block_bytes: size.bytes_u32(), first_index, blocks: targets.len() as u64, crc32c })
}

/// Applies `log` to `view`. A corrupt log is ignored, which leaves the volume to an ordinary repair.
pub(crate) fn load(device: &Arc<dyn BlockDevice>, log: RedoLog, view: &Overlay) -> Result<()> {
    let size = view.size();
    let device_blocks = device.geometry().size_bytes >> size.shift();
    let loaded = Overlay::new(Arc::clone(device), size);
    let read = |addr: u64| read_block(&**device, size, addr).ok().filter(|_| addr < device_blocks);
    let mut index = log.first_index;
    let mut left = log.blocks;
    let mut crc32c = 0;
    let mut last = None;
    while left > 0 && log.block_bytes == size.bytes_u32() {
        let Some(block) = read(index) else { return Ok(()) };
        let numbers: Vec<u64> = block.as_chunks::<8>().0.iter().map(|bytes| u64::from_be_bytes(*bytes)).collect();
        let Some((next, pairs)) = numbers.split_first() else { return Ok(()) };
        for [target, copy] in pairs.as_chunks::<2>().0.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            // Targets ascend, which also ends a cycle of index blocks.
            let is_valid = *target < device_blocks && last.replace(*target) < Some(*target);
            let Some(block) = read(*copy).filter(|_| is_valid) else { return Ok(()) };
            crc32c = add_to_checksum(crc32c, *target, &block);
            loaded.put(*target, &block)?;
            left -= 1;
        }
        index = *next;
    }
    if left == 0 && crc32c == log.crc32c { view.absorb(&loaded) } else { Ok(()) }
}
