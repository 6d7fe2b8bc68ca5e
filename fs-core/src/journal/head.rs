//! Finds the head of a log: the last header that was written.
//!
//! Sequence numbers rise from block 0 of the journal to the head. After it come the headers of the previous *pass* over
//! the circular journal, with smaller numbers. Blocks that are not valid headers are ignored, including torn ones:
//! their transaction was never reported as durable.
//!
//! That allows a binary search. The first header at or after a position either belongs to this pass, with a number at
//! or above that of the journal's first header, and then the head is there or later; or it belongs to the previous
//! pass. The last part before the head is then read block by block.
//!
//! The head is defined by a linear scan from block 0. The binary search must give the same result, and never an older
//! head. It is therefore trusted only if all headers that it saw are consistent. Each header takes a block and the next
//! number, so numbers never differ by more than positions do. Headers of the previous pass must also follow the head,
//! since what looks like one long pass may be the end of the previous one, with the start of a new one unseen before
//! it. Otherwise the linear scan decides.

use block::device::BlockDevice;

use super::extents::JournalMap;
use super::read_ahead::ReadAhead;
use crate::error::{CorruptKind, FsError};
use crate::format::log::{self, LogHeader, STAMP_OWNERS_INCOMPLETE};
use crate::format::orphan_groups::OrphanGroups;

/// No valid log reaches this sequence number. The limit leaves numbers for further headers.
const SEQUENCE_MAX: u64 = u64::MAX / 2;

/// The last header of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The header; `header.blkno` is its position.
    pub header: LogHeader,
    /// Whether the descriptors of the log flush that it commits name the glocks of all their blocks.
    pub owners_named: bool,
}

impl Head {
    /// Parses `block`, which is at `position` in the journal. `None` if it is not a valid header.
    #[must_use]
    pub(crate) fn parse(block: &[u8], position: u32) -> Option<Self> {
        let header = log::parse_header(block, position)?;
        let stamp = log::stamp(block).filter(|_| header.stamped);
        Some(Self { header, owners_named: stamp.is_some_and(|stamp| stamp.flags.get() & STAMP_OWNERS_INCOMPLETE == 0) })
    }
}

/// The state of a linear scan for the head. The caller pushes the blocks of a journal in order from the first.
#[derive(Debug, Default)]
pub(crate) struct Search {
    position: u32,
    first: Option<Head>,
    best: Option<Head>,
    /// The header that ended the search.
    end: Option<Head>,
}

impl Search {
    /// Examines the next block. Returns true when the search is over and needs no more blocks.
    pub(crate) fn push(&mut self, block: &[u8]) -> bool {
        if self.end.is_none()
            && let Some(head) = Head::parse(block, self.position)
        {
            self.first = self.first.or(Some(head));
            match self.best {
                Some(best) if head.header.sequence < best.header.sequence => self.end = Some(head),
                _ => self.best = Some(head),
            }
        }
        self.position = self.position.saturating_add(1);
        self.end.is_some()
    }

    /// The head; `None` when there was no valid header at all.
    #[must_use]
    pub(crate) const fn finish(self) -> Option<Head> {
        self.best
    }

    /// Reads and pushes the journal's blocks up to position `to`.
    async fn read_to(&mut self, device: &dyn BlockDevice, map: &JournalMap, to: u32) -> Result<(), FsError> {
        let mut log = ReadAhead::new(device, map, self.position, to.saturating_sub(self.position));
        while let Some(chunk) = log.next().await {
            let (_, blocks) = chunk?;
            if blocks.chunks_exact(map.block_size().bytes()).any(|block| self.push(block)) {
                break;
            }
        }
        Ok(())
    }
}

/// Finds the head of a journal.
///
/// # Errors
/// `JournalNoHead`, `JournalChain` for a number that no log ever reaches, `Device`.
pub async fn find(device: &dyn BlockDevice, map: &JournalMap) -> Result<Head, FsError> {
    let head = match binary_search(device, map, SearchLimits::new(map)).await? {
        Some(head) => Some(head),
        None => linear_scan(device, map).await?,
    };
    let head = head.ok_or_else(|| CorruptKind::JournalNoHead { jid: map.jid() }.at(map.inode().addr()))?;
    if head.header.sequence > SEQUENCE_MAX {
        return Err(map.chain_error(head.header.blkno));
    }
    Ok(head)
}

/// Whether the log of a fenced node still ends at `head`. A replay closes it with a header in the next block, and the
/// journal's next user overwrites `head` before that one.
pub(crate) async fn is_unreplayed(device: &dyn BlockDevice, map: &JournalMap, head: &Head) -> Result<bool, FsError> {
    let position = head.header.blkno;
    let next = map.advance(position, 1);
    let is_closed = Head::parse(&map.read(device, next, 1).await?, next)
        .is_some_and(|it| it.header.sequence > head.header.sequence);
    Ok(!is_closed && Head::parse(&map.read(device, position, 1).await?, position) == Some(*head))
}

/// The resource groups with orphans that header `sequence` at `position` lists; all, if it has no list or was
/// overwritten.
pub(crate) async fn orphan_groups(
    device: &dyn BlockDevice,
    map: &JournalMap,
    position: u32,
    sequence: u64,
) -> Result<OrphanGroups, FsError> {
    let block = map.read(device, position, 1).await?;
    let header = log::parse_header(&block, position).filter(|header| header.sequence == sequence);
    Ok(header.and_then(|_| OrphanGroups::parse(&block)).unwrap_or_else(OrphanGroups::all))
}

/// Finds the head by a linear scan from block 0.
async fn linear_scan(device: &dyn BlockDevice, map: &JournalMap) -> Result<Option<Head>, FsError> {
    let mut search = Search::default();
    search.read_to(device, map, map.blocks()).await?;
    Ok(search.finish())
}

/// How much the binary search reads, in blocks.
#[derive(Debug, Clone, Copy)]
struct SearchLimits {
    /// Ranges up to this size are scanned linearly: the journal's start, and the surroundings of the head.
    linear_blocks: u32,
    /// The size of the first read that looks for a header after a position. If it finds none, larger reads follow.
    probe: u32,
    /// The size of the largest such read.
    probe_max: u32,
}

impl SearchLimits {
    const fn new(map: &JournalMap) -> Self {
        let shift = map.block_size().shift();
        Self { linear_blocks: (256 << 10) >> shift, probe: (32 << 10) >> shift, probe_max: (1 << 20) >> shift }
    }
}

/// Finds the head by binary search. `None` if the result cannot be trusted.
async fn binary_search(
    device: &dyn BlockDevice,
    map: &JournalMap,
    limits: SearchLimits,
) -> Result<Option<Head>, FsError> {
    let mut start = Search::default();
    start.read_to(device, map, limits.linear_blocks.min(map.blocks())).await?;
    // A large transaction may cover the start.
    let first = match start.first {
        Some(first) => Some(first),
        None => first_header(device, map, start.position, map.blocks(), limits).await?,
    };
    let Some(first) = first else { return Ok(None) };
    let mut good = start.best.unwrap_or(first);
    if start.end.is_some() {
        return Ok(Some(good));
    }
    // The head is at or after `good`, and before `end`.
    let mut end = map.blocks();
    let mut before: Option<Head> = None;
    while end - good.header.blkno > limits.linear_blocks {
        let middle = good.header.blkno + (end - good.header.blkno) / 2;
        let Some(found) = first_header(device, map, middle, end, limits).await? else {
            end = middle;
            continue;
        };
        if found.header.sequence >= first.header.sequence {
            if !follows(map, good, found) {
                return Ok(None);
            }
            good = found;
        } else {
            if before.is_some_and(|before| !follows(map, found, before)) {
                return Ok(None);
            }
            before = Some(found);
            end = middle;
        }
    }
    let mut near = Search { position: good.header.blkno, ..Search::default() };
    near.read_to(device, map, end).await?;
    let Some(head) = near.best.filter(|head| head.header.blkno == good.header.blkno || follows(map, good, *head))
    else {
        return Ok(None);
    };
    // The header after the head must belong to the previous pass, and its number must lead to the start of this pass.
    let is_consistent = near.end.or(before).is_some_and(|before| {
        before.header.sequence < first.header.sequence && follows(map, before, first) && follows(map, before, head)
    });
    Ok(is_consistent.then_some(head))
}

/// The first header in the positions `from..to`.
async fn first_header(
    device: &dyn BlockDevice,
    map: &JournalMap,
    from: u32,
    to: u32,
    limits: SearchLimits,
) -> Result<Option<Head>, FsError> {
    let mut at = from;
    let mut count = limits.probe.max(1);
    while at < to {
        let blocks = map.read(device, at, count.min(to - at)).await?;
        let mut found = (at..).zip(blocks.chunks_exact(map.block_size().bytes()));
        if let Some(head) = found.find_map(|(position, block)| Head::parse(block, position)) {
            return Ok(Some(head));
        }
        at = at.saturating_add(count);
        count = count.saturating_mul(2).min(limits.probe_max.max(1));
    }
    Ok(None)
}

/// Whether `later` can have been written less than one pass after `earlier`: there is a block for each sequence number
/// between them.
fn follows(map: &JournalMap, earlier: Head, later: Head) -> bool {
    let numbers = later.header.sequence.checked_sub(earlier.header.sequence);
    let positions = u64::from(map.distance(earlier.header.blkno, later.header.blkno));
    numbers.is_some_and(|numbers| numbers > 0 && numbers <= positions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::log::{NewHeader, StatfsDelta, Writer, flags};
    use crate::types::Timestamp;

    fn header(position: u32, sequence: u64) -> Vec<u8> {
        let mut block = vec![0; 512];
        let new = NewHeader {
            writer: Writer::SINGLE_NODE,
            jid: 0,
            sequence,
            flags: flags::UNMOUNT,
            tail: position,
            blkno: position,
            addr: 0,
            time: Timestamp { sec: 0, nsec: 0 },
            jinode: 0,
            statfs_addr: 0,
            quota_addr: 0,
            local: StatfsDelta::default(),
        };
        log::write_header(&mut block, &new, true);
        block
    }

    fn head_position(sequences: &[u64]) -> Option<u32> {
        let mut search = Search::default();
        for (position, sequence) in (0..).zip(sequences) {
            // Zero stands for a block that is no header.
            let block = if *sequence == 0 { vec![0x55; 512] } else { header(position, *sequence) };
            search.push(&block);
        }
        search.finish().map(|head| head.header.blkno)
    }

    #[test]
    fn the_head_is_the_last_header_before_the_numbers_fall() {
        assert_eq!(head_position(&[5, 6, 7, 8]), Some(3));
        assert_eq!(head_position(&[9, 6, 7, 8]), Some(0));
        assert_eq!(head_position(&[9, 10, 7, 8]), Some(1));
        assert_eq!(head_position(&[0, 9, 0, 10, 0, 0, 7, 11]), Some(3));
        assert_eq!(head_position(&[0, 0, 4, 0]), Some(2));
        assert_eq!(head_position(&[0, 0]), None);
        assert_eq!(head_position(&[]), None);
    }

    #[test]
    fn header_with_a_wrong_position_is_ignored() {
        let mut search = Search::default();
        search.push(&header(0, 5));
        search.push(&header(7, 99));
        search.push(&header(2, 6));
        assert_eq!(search.finish().map(|head| head.header.sequence), Some(6));
    }

    use crate::format::block_size::BlockSize;
    use crate::journal::extents::Extent;
    use crate::types::{BlockAddr, InodeNo};
    use block::device::{Durability, IoBuf};
    use block::faulty::FaultyDevice;
    use block::mem::MemDevice;
    use proptest::prelude::*;
    use std::sync::Arc;

    /// A journal of `blocks` blocks of 512 bytes.
    fn journal(blocks: u32) -> (FaultyDevice, JournalMap) {
        let device = FaultyDevice::new(Arc::new(MemDevice::new(u64::from(blocks) * 512)));
        let extents = [Extent { position: 0, addr: BlockAddr(0), count: u64::from(blocks) }];
        let size = BlockSize::new(512).unwrap();
        (device, JournalMap::with_any_size(0, InodeNo::FIRST, size, &extents).unwrap())
    }

    /// Models a log as a writer leaves it: the sequence number in each block, or zero for a block that is no header.
    fn written(blocks: usize, formatted: bool, start: usize, flushes: &[usize]) -> Vec<u64> {
        let mut log = vec![0; blocks];
        if formatted {
            // As mkfs leaves it: numbers rise from some position, and wrap at the end.
            for (step, at) in (0..blocks).enumerate() {
                log[(start + at) % blocks] = 1 + step as u64;
            }
        }
        let (mut next, mut sequence) = (start, blocks as u64 + 1);
        for flush in flushes {
            let length = (*flush).min(blocks / 2);
            for step in 0..length {
                log[(next + step) % blocks] = 0;
            }
            log[(next + length) % blocks] = sequence;
            next = (next + length + 1) % blocks;
            sequence += 1;
        }
        log
    }

    async fn search_all_ways(log: &[u64]) -> (Option<Head>, Option<Head>, Option<Head>) {
        let (device, map) = journal(u32::try_from(log.len()).unwrap());
        for (position, sequence) in (0..).zip(log) {
            let block = if *sequence == 0 { vec![0x55; 512] } else { header(position, *sequence) };
            device.write(u64::from(position) * 512, IoBuf::copied_from(&block), Durability::Cached).await.unwrap();
        }
        let limits = SearchLimits { linear_blocks: 8, probe: 2, probe_max: 8 };
        (
            binary_search(&device, &map, limits).await.unwrap(),
            linear_scan(&device, &map).await.unwrap(),
            find(&device, &map).await.ok(),
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn binary_search_agrees_with_the_linear_scan(
            blocks in 8_usize..300,
            formatted in proptest::bool::ANY,
            start in 0_usize..300,
            flushes in proptest::collection::vec(prop_oneof![6 => 0_usize..4, 2 => 4_usize..20, 1 => 20_usize..150], 0..200),
            lost in proptest::collection::vec((0_usize..300, 1_usize..40), 0..6),
        ) {
            let mut log = written(blocks, formatted, start % blocks, &flushes);
            for (from, count) in lost {
                for at in from..from + count {
                    log[at % blocks] = 0;
                }
            }
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (binary_search, scan, found) = runtime.block_on(search_all_ways(&log));
            prop_assert!(binary_search.is_none() || binary_search == scan, "{:?} {:?}", binary_search, scan);
            prop_assert_eq!(found, scan);
        }

        /// Some blocks keep their previous content, because the device has lost writes that it had confirmed.
        #[test]
        fn binary_search_finds_no_older_head_after_lost_writes(
            blocks in 8_usize..300,
            formatted in proptest::bool::ANY,
            start in 0_usize..300,
            flushes in proptest::collection::vec(prop_oneof![6 => 0_usize..4, 2 => 4_usize..20], 1..200),
            later in 1_usize..100,
            stale in (0_usize..300, 1_usize..40),
        ) {
            let start = start % blocks;
            let mut log = written(blocks, formatted, start, &flushes);
            // The log before the last flushes.
            let old = written(blocks, formatted, start, &flushes[..flushes.len().saturating_sub(later)]);
            let (from, count) = (stale.0 % blocks, stale.1);
            let to = (from + count).min(blocks);
            log[from..to].copy_from_slice(&old[from..to]);
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (binary_search, scan, _) = runtime.block_on(search_all_ways(&log));
            let number = |head: Option<Head>| head.map_or(0, |head| head.header.sequence);
            prop_assert!(binary_search.is_none() || number(binary_search) >= number(scan), "{:?} {:?}", binary_search, scan);
        }
    }

    #[tokio::test]
    async fn little_of_a_long_journal_is_read() {
        find_in_long_journal(777, &[20; 2000]).await;
    }

    #[tokio::test]
    async fn little_is_read_although_a_transaction_covers_the_start() {
        find_in_long_journal(65_500, &[&[600][..], &[20; 2000]].concat()).await;
    }

    async fn find_in_long_journal(start: usize, flushes: &[usize]) {
        const BLOCKS: u32 = 1 << 16;
        let (device, map) = journal(BLOCKS);
        let log = written(BLOCKS as usize, true, start, flushes);
        for (position, sequence) in (0..).zip(&log).filter(|(_, sequence)| **sequence > 0) {
            let block = IoBuf::copied_from(&header(position, *sequence));
            device.write(u64::from(position) * 512, block, Durability::Cached).await.unwrap();
        }
        let before = device.counts().reads.bytes;
        let head = find(&device, &map).await.unwrap();
        let bytes = device.counts().reads.bytes - before;
        assert_eq!(Some(&head.header.sequence), log.iter().max());
        assert!(bytes < 1 << 20, "{bytes} bytes of {}", u64::from(BLOCKS) * 512);
    }
}
