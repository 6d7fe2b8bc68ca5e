//! Frees the leaves of a directory that is being deleted, in transactions of bounded size.
//!
//! Slots are zeroed in ascending order, at the latest in the transaction that frees their leaf. The first leaf of a
//! chain is freed last. After a crash, the deletion therefore resumes from the last commit, and no block is freed
//! twice.

use std::ops::Range;

use super::leaf::{LeafChain, LoadedLeaf};
use super::table::{self, HashTableLayout, SlotReader};
use crate::disk::blocks::Edit;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::dirent::Leaf;
use crate::format::indirect::pointer;
use crate::format::meta::BlockKind;
use crate::inode::map::free_block;

/// The result of one call of [`free_leaves`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// More leaves remain, from this slot of the hash table on.
    More(u32),
    /// All leaves are freed. The caller frees the blocks of the hash table like those of a file.
    Done,
}

/// Frees leaves of `dir`, whose slots before `from` must be zero. 0 is always correct; the slot from [`Progress::More`]
/// is faster. Frees or changes about `blocks_max` blocks besides the dinode, and at least a few.
///
/// # Errors
/// `Corrupt`, and as [`Edit::edit`].
pub(crate) async fn free_leaves(
    edit: &mut impl Edit,
    dir: &mut Dinode,
    from: u32,
    blocks_max: usize,
) -> Result<Progress, FsError> {
    if !dir.is_hashed() {
        return Ok(Progress::Done);
    }
    // Progress needs three blocks: a chained leaf, the first leaf that must skip it, and a block of the table.
    let mut budget = blocks_max.max(3);
    let layout = HashTableLayout::of(dir, edit.block_size());
    let mut slot = from;
    while slot < table::slots(dir) {
        let end = (slot - slot % layout.per_block).saturating_add(layout.per_block).min(table::slots(dir));
        let Some(used) = first_used(edit, dir, layout, slot..end).await? else {
            slot = end;
            continue;
        };
        if budget < 2 {
            return Ok(Progress::More(used));
        }
        // One for this block of the table; the rest is for leaves.
        budget -= 1;
        slot = free_range(edit, dir, used..end, &mut budget).await?;
        table::set_slots(edit, dir, used..slot, None).await?;
        if slot < end {
            return Ok(Progress::More(slot));
        }
    }
    Ok(Progress::Done)
}

/// The first nonzero slot of `range`, which lies in one block of the table.
async fn first_used(
    edit: &impl Edit,
    dir: &Dinode,
    layout: HashTableLayout,
    range: Range<u32>,
) -> Result<Option<u32>, FsError> {
    let (number, index) = layout.locate(range.start);
    let hole = CorruptKind::HashTableHole { slot: range.start }.at(dir.ino.addr());
    let addr = table::block_addr(edit, dir, number).await?.ok_or(hole)?;
    let image = edit.meta(addr, layout.kind).await?;
    Ok(range.zip(index..).find(|(_, index)| pointer(&image, layout.first, *index).is_some()).map(|(slot, _)| slot))
}

/// Frees the leaves of `range`, which lies in one block of the table. Returns the first slot that still needs its leaf;
/// the caller zeroes the earlier ones.
async fn free_range(
    edit: &mut impl Edit,
    dir: &mut Dinode,
    range: Range<u32>,
    budget: &mut usize,
) -> Result<u32, FsError> {
    let mut table = SlotReader::default();
    let mut slot = range.start;
    while slot < range.end {
        let addr = table.leaf(edit, dir, slot).await?;
        let mut chain = LeafChain::new(dir, addr);
        let Some(head) = chain.next(edit).await? else { return Ok(slot) };
        let leaf_end = table::range(dir, head.leaf.depth, slot).end;
        let end = leaf_end.min(range.end);
        for same in slot + 1..end {
            if table.leaf(edit, dir, same).await? != addr {
                return Err(CorruptKind::HashTableRange { slot: same }.at(dir.ino.addr()));
            }
        }
        // A leaf whose slots continue in the next block of the table is freed with its last slot.
        if end == leaf_end && !free_chain(edit, dir, &head, &mut chain, budget).await? {
            return Ok(slot);
        }
        slot = end;
    }
    Ok(slot)
}

/// Frees the leaves chained to `head`, and then `head`. Returns false if the budget runs out first.
async fn free_chain(
    edit: &mut impl Edit,
    dir: &mut Dinode,
    head: &LoadedLeaf,
    chain: &mut LeafChain,
    budget: &mut usize,
) -> Result<bool, FsError> {
    let mut next = head.leaf.next;
    // The last block of the budget is for the head, which is either freed or changed.
    while *budget > 1
        && let Some(loaded) = chain.next(edit).await?
    {
        free_block(edit, dir, loaded.addr).await?;
        *budget -= 1;
        next = loaded.leaf.next;
    }
    if *budget > 0 && next.is_none() {
        free_block(edit, dir, head.addr).await?;
        *budget -= 1;
        return Ok(true);
    }
    if next != head.leaf.next {
        *budget = budget.saturating_sub(1);
        let now = edit.now();
        let block = edit.edit(head.addr, BlockKind::LEAF).await?;
        Leaf { next, ..head.leaf }.write_to(block, dir.ino, now);
    }
    Ok(false)
}
