//! The state of each block that a bitmap describes, stored sparsely.
//!
//! A resource group is divided into buckets of 4,096 blocks. A bucket holds four bits per block (two for the bitmap
//! state, one for "referenced", one for "valid dinode") and two sums. It is allocated when one of those becomes
//! nonzero, so free space costs no memory. Scans skip absent buckets and examine the others a word at a time.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::format::rgrp::{BlockState, RgrpLocation};
use crate::types::BlockAddr;

/// Binary logarithm of the blocks in a [`BlockBucket`].
const BUCKET_SHIFT: u32 = 12;
const BUCKET_BLOCKS: u32 = 1 << BUCKET_SHIFT;
/// Blocks in a word of 64 bits. As in the on-disk bitmap, each has two bits, and the first block has the lowest.
const WORD_BLOCKS: u32 = 32;
const BUCKET_WORDS: usize = (BUCKET_BLOCKS / WORD_BLOCKS) as usize;
/// The low bit of each block in a word.
const LOW_BITS: u64 = 0x5555_5555_5555_5555;

/// Mark: an inode refers to the block.
const CLAIMED: u64 = 1;
/// Mark: the block is a valid dinode.
const VALID_DINODE: u64 = 2;

/// Fingerprints that are zero if the directory entries of a bucket's inodes are correct.
///
/// Each dinode adds a hash of its number, formal number and type once for each link, and each entry subtracts the hash
/// of its own copy of those fields. A consistent volume is thus verified without a table of inodes, and only buckets
/// with a nonzero sum are examined again. A wrong sum is zero by chance once in 2⁶⁴.
#[derive(Debug, Default)]
pub(super) struct Sums {
    /// Compares entries with the link counts, formal numbers and types of inodes.
    links: AtomicU64,
    /// Compares each directory's `..` with the directory that contains its entry.
    parents: AtomicU64,
}

/// 32 blocks.
#[derive(Default)]
struct BlockWord {
    /// Their states in the bitmap.
    states: AtomicU64,
    /// [`CLAIMED`] and [`VALID_DINODE`].
    marks: AtomicU64,
}

impl BlockWord {
    /// The low bit of each block in state dinode or unlinked. Those states are 3 and 2.
    fn dinodes(&self) -> u64 {
        self.states.load(Ordering::Relaxed) >> 1 & LOW_BITS
    }

    /// The low bit of each block that is not free.
    fn allocated(&self) -> u64 {
        self.states.load(Ordering::Relaxed) & LOW_BITS | self.dinodes()
    }

    /// The low bit of each referenced block.
    fn claimed(&self) -> u64 {
        self.marks.load(Ordering::Relaxed) & LOW_BITS
    }
}

struct BlockBucket {
    words: [BlockWord; BUCKET_WORDS],
    sums: Sums,
}

impl BlockBucket {
    fn new() -> Box<Self> {
        Box::new(Self { words: std::array::from_fn(|_| BlockWord::default()), sums: Sums::default() })
    }

    /// The word of the block at `index` of the group.
    fn word(&self, index: u32) -> &BlockWord {
        &self.words[(index / WORD_BLOCKS) as usize % BUCKET_WORDS]
    }
}

/// Position of the two bits of the block at `index` in its word.
const fn shift(index: u32) -> u32 {
    index % WORD_BLOCKS * 2
}

/// The block states of a resource group.
pub(super) struct GroupMap {
    pub(super) location: RgrpLocation,
    /// Its bitmap could be read. Otherwise its blocks are not checked.
    pub(super) is_readable: bool,
    /// The table is allocated with the first bucket.
    buckets: OnceLock<Box<[OnceLock<Box<BlockBucket>>]>>,
}

/// The result of recording a reference to a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimOutcome {
    /// No error was detected.
    Valid,
    /// The block has been referenced before.
    Duplicate,
    /// The bitmap has another state.
    WrongState(BlockState),
    /// No bitmap describes it.
    Outside,
}

impl GroupMap {
    pub(super) const fn new(location: RgrpLocation) -> Self {
        Self { location, is_readable: false, buckets: OnceLock::new() }
    }

    fn table(&self) -> &[OnceLock<Box<BlockBucket>>] {
        self.buckets.get().map_or(&[], |table| table)
    }

    fn bucket(&self, number: usize) -> Option<&BlockBucket> {
        self.table().get(number)?.get().map(Box::as_ref)
    }

    /// The bucket of the block at `index`, allocated if absent. `None` beyond the group.
    fn allocate(&self, index: u32) -> Option<&BlockBucket> {
        let len = self.location.data.div_ceil(BUCKET_BLOCKS);
        let table = self.buckets.get_or_init(|| (0..len).map(|_| OnceLock::new()).collect());
        Some(table.get((index >> BUCKET_SHIFT) as usize)?.get_or_init(BlockBucket::new))
    }

    fn word(&self, index: u32) -> Option<&BlockWord> {
        Some(self.bucket((index >> BUCKET_SHIFT) as usize)?.word(index))
    }

    /// The words of a bucket, each with the index of its first block. None if the bucket is absent.
    fn bucket_words(&self, number: usize) -> impl Iterator<Item = (u32, &BlockWord)> {
        let words = self.bucket(number).map_or(&[][..], |bucket| &bucket.words);
        self.bucket_range(number).step_by(WORD_BLOCKS as usize).zip(words)
    }

    fn words(&self) -> impl Iterator<Item = (u32, &BlockWord)> {
        (0..self.buckets()).flat_map(|number| self.bucket_words(number))
    }

    /// Stores part of the on-disk bitmap: whole words, for the blocks from index `first` on. Ignores bits beyond the
    /// group.
    pub(super) fn load(&self, first: u32, bitmap: &[u8]) {
        if bitmap.iter().fold(0, |bits, byte| bits | byte) == 0 {
            return;
        }
        let (words, _) = bitmap.as_chunks::<8>();
        for (index, word) in (first..self.location.data).step_by(WORD_BLOCKS as usize).zip(words) {
            let blocks = WORD_BLOCKS.min(self.location.data - index);
            let states = u64::from_le_bytes(*word) & u64::MAX >> (2 * (WORD_BLOCKS - blocks));
            if states != 0
                && let Some(bucket) = self.allocate(index)
            {
                bucket.word(index).states.store(states, Ordering::Relaxed);
            }
        }
    }

    pub(super) fn state(&self, index: u32) -> BlockState {
        let states = self.word(index).map_or(0, |word| word.states.load(Ordering::Relaxed));
        BlockState::from_bits((states >> shift(index) & 3) as u8)
    }

    /// Sets a mark. Returns whether it was set before.
    fn mark(&self, index: u32, mark: u64) -> bool {
        let bit = mark << shift(index);
        self.allocate(index).is_some_and(|bucket| bucket.word(index).marks.fetch_or(bit, Ordering::Relaxed) & bit != 0)
    }

    pub(super) fn is_valid_dinode(&self, index: u32) -> bool {
        self.word(index).is_some_and(|word| word.marks.load(Ordering::Relaxed) & VALID_DINODE << shift(index) != 0)
    }

    /// Marks the block at `index` as a valid dinode.
    pub(super) fn mark_valid_dinode(&self, index: u32) {
        self.mark(index, VALID_DINODE);
    }

    fn count(&self, select: impl Fn(&BlockWord) -> u64) -> u32 {
        self.words().map(|(_, word)| select(word).count_ones()).sum()
    }

    pub(super) fn free_count(&self) -> u32 {
        self.location.data.saturating_sub(self.count(BlockWord::allocated))
    }

    /// Includes unlinked dinodes.
    pub(super) fn dinode_count(&self) -> u32 {
        self.count(BlockWord::dinodes)
    }

    pub(super) fn claimed_count(&self) -> u32 {
        self.count(BlockWord::claimed)
    }

    /// Indices of the blocks of a bucket in state dinode or unlinked, ascending.
    pub(super) fn dinodes(&self, bucket: usize) -> impl Iterator<Item = u32> {
        self.bucket_words(bucket).flat_map(|(first, word)| indices(first, word.dinodes()))
    }

    /// Indices of the unreferenced blocks in state used, ascending.
    pub(super) fn leaked(&self) -> impl Iterator<Item = u32> {
        self.words().flat_map(|(first, word)| indices(first, word.allocated() & !word.dinodes() & !word.claimed()))
    }

    /// Number of buckets; zero while none is allocated.
    pub(super) fn buckets(&self) -> usize {
        self.table().len()
    }

    /// Whether a sum of the bucket is nonzero, so that an entry or a parent of one of its inodes is wrong.
    pub(super) fn has_mismatch(&self, bucket: usize) -> bool {
        self.bucket(bucket).is_some_and(|BlockBucket { sums, .. }| {
            sums.links.load(Ordering::Relaxed) != 0 || sums.parents.load(Ordering::Relaxed) != 0
        })
    }

    /// The blocks of a bucket.
    pub(super) fn bucket_range(&self, bucket: usize) -> Range<u32> {
        let start = u32::try_from(bucket << BUCKET_SHIFT).unwrap_or(u32::MAX);
        start.min(self.location.data)..start.saturating_add(BUCKET_BLOCKS).min(self.location.data)
    }
}

/// Indices of the blocks whose low bit is set in `bits`, for a word that starts at index `first`.
fn indices(first: u32, mut bits: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let index = (bits != 0).then(|| first + bits.trailing_zeros() / 2)?;
        bits &= bits - 1;
        Some(index)
    })
}

/// All resource groups, by address.
#[derive(Default)]
pub(super) struct BlockMap {
    pub(super) groups: Vec<GroupMap>,
}

impl BlockMap {
    /// The group whose bitmap describes `addr`: its number, and the block's index in it.
    pub(super) fn find(&self, addr: BlockAddr) -> Option<(usize, u32)> {
        let after = self.groups.partition_point(|group| group.location.addr <= addr);
        let number = after.checked_sub(1)?;
        let index = self.groups.get(number)?.location.index_of(addr)?;
        Some((number, index))
    }

    fn group(&self, addr: BlockAddr) -> Option<(&GroupMap, u32)> {
        let (number, index) = self.find(addr)?;
        Some((self.groups.get(number)?, index))
    }

    /// Records a reference to `addr`, which must be in state used. `hint` is the group of the caller's previous
    /// reference, which usually saves the search.
    pub(super) fn claim(&self, addr: BlockAddr, hint: &mut usize) -> ClaimOutcome {
        if self.groups.get(*hint).is_none_or(|group| group.location.index_of(addr).is_none()) {
            *hint = self.find(addr).map_or(*hint, |(number, _)| number);
        }
        let Some(group) = self.groups.get(*hint) else { return ClaimOutcome::Outside };
        let Some(index) = group.location.index_of(addr) else { return ClaimOutcome::Outside };
        // Mark it even if its state is wrong: the caller relies on following each block at most once.
        if group.mark(index, CLAIMED) {
            return ClaimOutcome::Duplicate;
        }
        match group.state(index) {
            state if group.is_readable && state != BlockState::Used => ClaimOutcome::WrongState(state),
            _ => ClaimOutcome::Valid,
        }
    }

    /// Clears all references, for a second pass over the inodes.
    pub(super) fn clear_claims(&self) {
        for (_, word) in self.groups.iter().flat_map(GroupMap::words) {
            word.marks.fetch_and(!LOW_BITS, Ordering::Relaxed);
        }
    }

    /// The state of the block at `addr` and whether it is a valid dinode, if a readable bitmap describes it.
    pub(super) fn lookup(&self, addr: BlockAddr) -> Option<(BlockState, bool)> {
        let (group, index) = self.group(addr).filter(|(group, _)| group.is_readable)?;
        Some((group.state(index), group.is_valid_dinode(index)))
    }

    /// Adds to the sum of links in the bucket of `addr`. Returns false if no bitmap describes `addr`.
    pub(super) fn add_link(&self, addr: BlockAddr, number: u64) -> bool {
        self.sums(addr).map(|sums| sums.links.fetch_add(number, Ordering::Relaxed)).is_some()
    }

    /// Adds to the sum of parents in the bucket of `addr`.
    pub(super) fn add_parent(&self, addr: BlockAddr, number: u64) {
        if let Some(sums) = self.sums(addr) {
            sums.parents.fetch_add(number, Ordering::Relaxed);
        }
    }

    fn sums(&self, addr: BlockAddr) -> Option<&Sums> {
        let (group, index) = self.group(addr)?;
        Some(&group.allocate(index)?.sums)
    }

    /// The number of the group of `addr`, and that of its bucket in the group.
    pub(super) fn bucket(&self, addr: BlockAddr) -> Option<(usize, usize)> {
        let (number, index) = self.find(addr)?;
        Some((number, (index >> BUCKET_SHIFT) as usize))
    }

    /// Blocks that the bitmaps describe.
    pub(super) fn blocks_total(&self) -> u64 {
        self.groups.iter().map(|group| u64::from(group.location.data)).sum()
    }
}

/// Hashes three numbers into one.
pub(super) fn mix(a: u64, b: u64, c: u64) -> u64 {
    let step = |state: u64, word: u64| {
        let mut number = (state ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        number ^ (number >> 31)
    };
    step(step(step(0, a), b), c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn word_scans_agree_with_single_states_and_ignore_bits_beyond_the_group() {
        let data = 3 * BUCKET_BLOCKS + 36;
        let group = GroupMap::new(RgrpLocation { addr: BlockAddr(17), length: 1, data0: BlockAddr(18), data });
        let mut bitmap: Vec<u8> = (0..4000).map(|index| mix(index, 0, 0).to_le_bytes()[0]).collect();
        bitmap[1024..2048].fill(0);
        group.load(0, &bitmap[..488]);
        group.load(488 * 4, &bitmap[488..]);
        assert!(group.bucket(1).is_none());
        let with = |states: &[BlockState]| -> Vec<u32> {
            let state = |index: u32| BlockState::from_bits(bitmap[index as usize / 4] >> (index % 4 * 2));
            (0..data)
                .inspect(|index| assert_eq!(group.state(*index), state(*index)))
                .filter(|index| states.contains(&state(*index)))
                .collect()
        };
        let dinodes: Vec<u32> = (0..group.buckets()).flat_map(|bucket| group.dinodes(bucket)).collect();
        assert_eq!(dinodes, with(&[BlockState::Dinode, BlockState::Unlinked]));
        assert_eq!(group.dinode_count() as usize, dinodes.len());
        assert_eq!(group.free_count() as usize, with(&[BlockState::Free]).len());
        let used = with(&[BlockState::Used]);
        assert!(!group.mark(used[0], CLAIMED) && group.mark(used[0], CLAIMED));
        assert_eq!(group.leaked().collect::<Vec<_>>(), used[1..]);
    }
}
