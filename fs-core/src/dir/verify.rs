//! Validates a directory leaf by leaf, in the order of hashes, and continues past corrupt blocks.

use std::ops::Range;

use super::area;
use super::leaf::LeafChain;
use super::table::{self, HashTableLayout, SlotReader};
use crate::disk::blocks::Blocks;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::dirent::{self, DirentTarget};
use crate::format::meta::BlockKind;
use crate::types::BlockAddr;

type TargetVisitor<'a> = &'a mut (dyn FnMut(DirentTarget<'_>) + Send);

/// Checks the leaf that starts at `hash`, with its chain and its slots, or all of a stuffed directory. Returns the
/// number of leaves, and the hash at which the next one starts. Leaves never merge, so that hash stays the start of a
/// leaf.
pub(crate) async fn leaf(
    blocks: &impl Blocks,
    dir: &Dinode,
    hash: u32,
    visit: TargetVisitor<'_>,
) -> (Result<u64, FsError>, Option<u32>) {
    if !dir.is_hashed() {
        return (stuffed(blocks, dir.ino.addr(), visit).await.map(|()| 0), None);
    }
    let mut table = SlotReader::default();
    let start = table::slot_of(hash, dir);
    let mut first = None;
    let mut end = start;
    let leaves = loop {
        let next = if end < table::slots(dir) { table.leaf(blocks, dir, end).await.map(Some) } else { Ok(None) };
        match (first, next) {
            (Some(first), Ok(next)) if next != Some(first) => break chain(blocks, dir, first, start..end, visit).await,
            (_, Ok(None)) => break Ok(0),
            (_, Ok(next)) => (first, end) = (next, end + 1),
            (_, Err(error)) => {
                end = (end + 1).next_multiple_of(HashTableLayout::of(dir, blocks.block_size()).per_block);
                break Err(error);
            }
        }
    };
    (leaves, u32::try_from(u64::from(end) << 32 >> dir.depth).ok())
}

/// Validates and visits each entry of the stuffed directory at `addr`.
pub(super) async fn stuffed(blocks: &impl Blocks, addr: BlockAddr, visit: TargetVisitor<'_>) -> Result<(), FsError> {
    let image = blocks.meta(addr, BlockKind::DINODE).await?;
    for entry in dirent::entries(addr, area::part(&image, dinode::HEADER_BYTES)) {
        if let Some(target) = entry?.target {
            visit(target);
        }
    }
    Ok(())
}

/// Checks the chain that starts at `first`, to which `slots` point. Returns its length.
async fn chain(
    blocks: &impl Blocks,
    dir: &Dinode,
    first: BlockAddr,
    slots: Range<u32>,
    visit: TargetVisitor<'_>,
) -> Result<u64, FsError> {
    let mut chain = LeafChain::new(dir, first);
    let mut leaves = 0;
    while let Some(loaded) = chain.next(blocks).await? {
        let range = table::range(dir, loaded.leaf.depth, slots.start);
        // The slots before these have had their own check, and may lie in a corrupt block.
        if range.end != slots.end {
            return Err(CorruptKind::HashTableRange { slot: range.end.min(slots.end) }.at(dir.ino.addr()));
        }
        loaded.visit(dir, &range, &mut *visit)?;
        leaves += 1;
    }
    Ok(leaves)
}
