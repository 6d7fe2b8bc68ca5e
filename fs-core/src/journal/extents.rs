//! Maps positions in a journal to block addresses on the device.

use std::sync::Arc;

use block::device::{BlockDevice, IoBuf};

use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::types::{BlockAddr, InodeNo};

/// Smallest journal of a volume, in bytes.
pub const SIZE_BYTES_MIN: u64 = 8 << 20;
/// Largest journal of a volume, in bytes.
pub const SIZE_BYTES_MAX: u64 = 1 << 30;
/// The fewest blocks that hold a log flush and its headers. Only tests make such small journals.
const BLOCKS_MIN: u32 = 8;

/// A part of the journal's file that is contiguous on the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// First block, counted in the file.
    pub position: u64,
    /// The address of that block on the device.
    pub addr: BlockAddr,
    /// The length in blocks.
    pub count: u64,
}

/// Part of the log that is contiguous on the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    /// First block, counted in the journal.
    pub position: u32,
    /// The address of that block on the device.
    pub addr: BlockAddr,
    /// The length in blocks.
    pub count: u32,
}

/// The address of every block of a journal. The journal is circular: the first block follows the last.
#[derive(Debug, Clone)]
pub struct JournalMap {
    jid: u32,
    inode: InodeNo,
    block_size: BlockSize,
    blocks: u32,
    /// Sorted by position, without a gap.
    runs: Arc<[Run]>,
    /// The first and last address of each run, sorted by address.
    occupied: Arc<[(BlockAddr, BlockAddr)]>,
}

impl JournalMap {
    /// The map of journal `jid`, whose file is `inode` and consists of `extents` in the order of the file.
    ///
    /// # Errors
    /// `JournalShape` when there is a hole, when the size is not a journal's, or when extents overlap on the device.
    pub fn new(jid: u32, inode: InodeNo, block_size: BlockSize, extents: &[Extent]) -> Result<Self, FsError> {
        if let Some(end) = crate::mutants::journal_blocks().map(u64::from) {
            let part = |it: &Extent| Extent { count: it.count.min(end.saturating_sub(it.position)), ..*it };
            let extents: Vec<Extent> = extents.iter().map(part).filter(|extent| extent.count > 0).collect();
            return Self::with_any_size(jid, inode, block_size, &extents);
        }
        let map = Self::with_any_size(jid, inode, block_size, extents)?;
        let size = u64::from(map.blocks) << block_size.shift();
        if (SIZE_BYTES_MIN..=SIZE_BYTES_MAX).contains(&size) { Ok(map) } else { Err(shape_error(jid, inode)) }
    }

    /// As [`Self::new`], but a handful of blocks is enough: for tests of wrapping.
    ///
    /// # Errors
    /// `JournalShape`.
    pub(crate) fn with_any_size(
        jid: u32,
        inode: InodeNo,
        block_size: BlockSize,
        extents: &[Extent],
    ) -> Result<Self, FsError> {
        let mut runs: Vec<Run> = Vec::with_capacity(extents.len());
        let mut blocks = 0_u32;
        for extent in extents {
            let run = next_run(blocks, extent).ok_or_else(|| shape_error(jid, inode))?;
            blocks = blocks.checked_add(run.count).ok_or_else(|| shape_error(jid, inode))?;
            match runs.last_mut() {
                Some(last) if last.addr.checked_add(u64::from(last.count)) == Some(run.addr) => last.count += run.count,
                _ => runs.push(run),
            }
        }
        let mut occupied: Vec<_> =
            runs.iter().map(|run| (run.addr, BlockAddr(run.addr.0 + u64::from(run.count - 1)))).collect();
        occupied.sort_unstable();
        let overlapping = occupied.windows(2).any(|pair| matches!(pair, [(_, last), (first, _)] if last >= first));
        if overlapping || blocks < BLOCKS_MIN {
            return Err(shape_error(jid, inode));
        }
        Ok(Self { jid, inode, block_size, blocks, runs: runs.into(), occupied: occupied.into() })
    }

    /// Number of the journal.
    #[must_use]
    pub const fn jid(&self) -> u32 {
        self.jid
    }

    /// The journal's file.
    #[must_use]
    pub const fn inode(&self) -> InodeNo {
        self.inode
    }

    /// Block size of the volume.
    #[must_use]
    pub const fn block_size(&self) -> BlockSize {
        self.block_size
    }

    /// Blocks of the journal.
    #[must_use]
    pub const fn blocks(&self) -> u32 {
        self.blocks
    }

    /// The position `count` blocks after `position`, wrapping at the end of the journal.
    #[must_use]
    pub const fn advance(&self, position: u32, count: u32) -> u32 {
        let sum = position as u64 + count as u64;
        // The remainder is below `blocks`, which is a u32.
        #[allow(clippy::cast_possible_truncation)]
        let position = (sum % self.blocks as u64) as u32;
        position
    }

    /// The number of blocks from position `from` forward to position `to`.
    #[must_use]
    pub const fn distance(&self, from: u32, to: u32) -> u32 {
        if to >= from { to - from } else { self.blocks - from + to }
    }

    /// The address of the block at `position`; `None` past the end of the journal.
    #[must_use]
    pub fn addr(&self, position: u32) -> Option<BlockAddr> {
        let run = self.runs[..self.runs.partition_point(|run| run.position <= position)].last()?;
        let within = position - run.position;
        (within < run.count).then(|| BlockAddr(run.addr.0 + u64::from(within)))
    }

    /// Whether the block at `addr` belongs to the journal.
    #[must_use]
    pub fn contains(&self, addr: BlockAddr) -> bool {
        let before = self.occupied.partition_point(|(first, _)| *first <= addr);
        self.occupied[..before].last().is_some_and(|(_, last)| addr <= *last)
    }

    /// Whether a block belongs to both journals.
    #[must_use]
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.occupied.iter().any(|(first, last)| {
            let before = other.occupied.partition_point(|(start, _)| start <= last);
            other.occupied[..before].last().is_some_and(|(_, end)| end >= first)
        })
    }

    /// Splits the `count` blocks from `position` into runs that are contiguous on the device, wrapping at the end of
    /// the journal. It covers the journal at most once, and yields nothing for a position past the end.
    pub(crate) fn runs(&self, position: u32, count: u32) -> impl Iterator<Item = Run> + '_ {
        let mut position = position;
        let mut left = if position < self.blocks { count.min(self.blocks) } else { 0 };
        let mut index = self.runs.partition_point(|run| run.position <= position).saturating_sub(1);
        std::iter::from_fn(move || {
            if left == 0 {
                return None;
            }
            let run = self.runs.get(index)?;
            let within = position - run.position;
            let part =
                Run { position, addr: BlockAddr(run.addr.0 + u64::from(within)), count: left.min(run.count - within) };
            left -= part.count;
            index = (index + 1) % self.runs.len();
            position = self.advance(position, part.count);
            Some(part)
        })
    }

    /// Reads `count` blocks from `position`, wrapping at the end of the journal.
    ///
    /// # Errors
    /// `Device`.
    pub async fn read(&self, device: &dyn BlockDevice, position: u32, count: u32) -> Result<IoBuf, FsError> {
        let size = self.block_size;
        let len = |blocks: u32| (blocks as usize) << size.shift();
        let mut whole: Option<IoBuf> = None;
        for run in self.runs(position, count) {
            let part = device.read(run.addr.0 << size.shift(), IoBuf::zeroed(len(run.count))).await?;
            match &mut whole {
                // Nearly always there is one part, which needs no copy.
                None => whole = Some(part),
                Some(whole) => whole.extend_from_slice(&part),
            }
        }
        Ok(whole.unwrap_or_else(|| IoBuf::zeroed(0)))
    }

    /// The error for corruption at block `position` of the log.
    pub(crate) fn chain_error(&self, position: u32) -> FsError {
        let addr = self.addr(position).unwrap_or_else(|| self.inode.addr());
        CorruptKind::JournalChain { jid: self.jid, position }.at(addr)
    }
}

fn shape_error(jid: u32, inode: InodeNo) -> FsError {
    CorruptKind::JournalShape { jid }.at(inode.addr())
}

/// Converts `extent` to a run. `None` if it does not start at `position`, or is out of range.
fn next_run(position: u32, extent: &Extent) -> Option<Run> {
    let count = u32::try_from(extent.count).ok().filter(|count| *count > 0)?;
    // Byte offsets on the device stay below 2⁶⁴.
    extent.addr.checked_add(extent.count).filter(|end| end.0 < 1 << 52)?;
    (extent.position == u64::from(position)).then_some(Run { position, addr: extent.addr, count })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(position: u64, addr: u64, count: u64) -> Extent {
        Extent { position, addr: BlockAddr(addr), count }
    }

    fn map(extents: &[Extent]) -> Result<JournalMap, FsError> {
        JournalMap::with_any_size(3, InodeNo::FIRST, BlockSize::MAX, extents)
    }

    #[test]
    fn a_circular_range_splits_where_the_device_is_not_contiguous() {
        let map = map(&[extent(0, 100, 4), extent(4, 104, 2), extent(6, 50, 5)]).unwrap();
        let runs = |position, count| map.runs(position, count).map(|run| (run.addr.0, run.count)).collect::<Vec<_>>();
        assert_eq!(map.blocks(), 11);
        assert_eq!(runs(0, 6), [(100, 6)]);
        assert_eq!(runs(5, 4), [(105, 1), (50, 3)]);
        assert_eq!(runs(9, 5), [(53, 2), (100, 3)]);
        assert_eq!(runs(3, 99), [(103, 3), (50, 5), (100, 3)]);
        assert_eq!(runs(11, 1), []);
        for position in 0..11 {
            let addr = map.addr(position).unwrap();
            assert_eq!(map.runs(position, 1).next().map(|run| run.addr), Some(addr));
            assert!(map.contains(addr));
        }
        assert_eq!(map.addr(11), None);
        assert!([49, 55, 99, 106].iter().all(|addr| !map.contains(BlockAddr(*addr))));
        assert_eq!((map.advance(10, 3), map.distance(10, 2), map.distance(2, 2)), (2, 3, 0));
    }

    #[test]
    fn two_journals_have_no_block_in_common() {
        let one = map(&[extent(0, 100, 10), extent(10, 50, 10)]).unwrap();
        let other = |addr, count| map(&[extent(0, 200, 20), extent(20, addr, count)]).unwrap();
        for (addr, count) in [(95, 6), (109, 1), (59, 100), (50, 10), (40, 100)] {
            assert!(one.overlaps(&other(addr, count)) && other(addr, count).overlaps(&one), "{addr} {count}");
        }
        for (addr, count) in [(40, 10), (60, 40), (110, 1)] {
            assert!(!one.overlaps(&other(addr, count)) && !other(addr, count).overlaps(&one), "{addr} {count}");
        }
    }

    #[test]
    fn holes_overlaps_and_impossible_sizes_are_refused() {
        for extents in [
            &[][..],
            &[extent(0, 100, 3)],
            &[extent(1, 100, 30)],
            &[extent(0, 100, 30), extent(31, 200, 3)],
            &[extent(0, 100, 30), extent(30, 90, 11)],
            &[extent(0, 100, 30), extent(30, 200, 0)],
            &[extent(0, 100, 1 << 40)],
            &[extent(0, u64::MAX - 3, 30)],
        ] {
            let error = map(extents).unwrap_err();
            assert!(matches!(error, FsError::Corrupt { kind: CorruptKind::JournalShape { jid: 3 }, .. }));
        }
        let sized = |count| JournalMap::new(0, InodeNo::FIRST, BlockSize::MAX, &[extent(0, 100, count)]);
        assert!(sized(2047).is_err() && sized(2048).is_ok() && sized(262_144).is_ok() && sized(262_145).is_err());
    }
}
