//! Checks the journals: their size and extents, that they are clean, and the sequence of their log headers.

use futures_util::{StreamExt, stream};

use super::VolumeChecker;
use super::report::CheckStage;
use super::rule::Rule;
use super::system;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::log;
use crate::format::meta::{self, BlockKind};
use crate::format::superblock::Superblock;
use crate::inode::map;
use crate::journal::chain::Bounds;
use crate::journal::extents::{Extent, JournalMap, SIZE_BYTES_MAX};
use crate::journal::head::{self, Head};
use crate::journal::recover::Recovery;
use crate::types::{BlockAddr, InodeNo, Timestamp};

/// Size of a read request, in bytes.
const READ_BYTES: u32 = 256 << 10;
/// Requests in flight for one journal.
const READS_AT_ONCE: usize = 4;
/// Journals that are checked concurrently. One keeps the device busy while another is mapped or searched for its head.
const JOURNALS_AT_ONCE: usize = 3;
/// The fewest log headers in a formatted journal, whose unused blocks are all headers.
const HEADERS_MIN: u32 = 2;

/// The result of checking all journals.
#[derive(Debug, Clone, Copy)]
pub(super) struct JournalSummary {
    /// All journals are clean, so the blocks in place are current.
    pub(super) clean: bool,
    /// lunfs wrote the head of every journal, so block checksums are valid.
    pub(super) stamped: bool,
}

/// Checks the journals with these inodes, in the order of their numbers.
pub(super) async fn check(checker: &VolumeChecker<'_>, journals: &[InodeNo]) -> JournalSummary {
    let mut summary = JournalSummary { clean: true, stamped: true };
    let checks = (0..).zip(journals).map(|(jid, ino)| check_one(checker, jid, *ino));
    let mut heads = stream::iter(checks).buffer_unordered(JOURNALS_AT_ONCE);
    while let Some(head) = heads.next().await {
        checker.tally.step(CheckStage::Journals, 1, journals.len() as u64);
        let Some(head) = head else {
            summary.clean = false;
            continue;
        };
        summary.clean &= head.header.is_clean();
        summary.stamped &= head.header.stamped;
    }
    summary
}

async fn check_one(checker: &VolumeChecker<'_>, jid: u32, ino: InodeNo) -> Option<Head> {
    let (dinode, _) = system::read_inode(checker, ino).await?;
    system::is_regular(checker, &dinode, "journal");
    let failed = |error: &FsError| report(checker, ino.addr(), error);
    let map = journal_map(checker, jid, &dinode).await.inspect_err(failed).ok()?;
    check_headers(checker, &map).await;
    let head = head::find(checker.reader.device(), &map).await.inspect_err(failed).ok()?;
    if !head.header.is_clean() {
        check_dirty(checker, &map, head).await;
    }
    Some(head)
}

/// Maps the blocks of a journal, and checks that it has a valid size and no hole.
async fn journal_map(checker: &VolumeChecker<'_>, jid: u32, dinode: &Dinode) -> Result<JournalMap, FsError> {
    let shape = || CorruptKind::JournalShape { jid }.at(dinode.ino.addr());
    let size = checker.reader.size();
    if dinode.size > SIZE_BYTES_MAX || !dinode.size.is_multiple_of(size.bytes_u64()) {
        return Err(shape());
    }
    let blocks = dinode.size >> size.shift();
    let extents: Vec<Extent> = map::extents(&checker.reader, dinode, 0, blocks)
        .await?
        .into_iter()
        .filter_map(|extent| Some(Extent { position: extent.first, addr: extent.addr?, count: extent.count }))
        .collect();
    let is_inside = |extent: &Extent| {
        let last = extent.addr.0.saturating_add(extent.count).saturating_sub(1);
        checker.reader.is_inside(extent.addr) && checker.reader.is_inside(BlockAddr(last))
    };
    let mapped: u64 = extents.iter().map(|extent| extent.count).sum();
    if mapped != blocks || !extents.iter().all(is_inside) {
        return Err(shape());
    }
    JournalMap::new(jid, dinode.ino, size, &extents)
}

/// Reads every block of the journal. Sequence numbers must rise, except for one drop after the head of the log.
async fn check_headers(checker: &VolumeChecker<'_>, map: &JournalMap) {
    let mut order = SequenceTracker::default();
    let step = READ_BYTES >> map.block_size().shift();
    let reads = (0..map.blocks()).step_by(step as usize).map(|position| async move {
        (position, map.read(checker.reader.device(), position, step.min(map.blocks() - position)).await)
    });
    let mut reads = stream::iter(reads).buffered(READS_AT_ONCE);
    while let Some((position, blocks)) = reads.next().await
        && !checker.tally.is_cancelled()
    {
        let Ok(blocks) = blocks else {
            checker.tally.report_at(map.addr(position).unwrap_or_default(), Rule::Unreadable);
            return;
        };
        for (at, block) in (position..).zip(blocks.chunks_exact(map.block_size().bytes())) {
            check_header(checker, map, at, block, &mut order);
        }
    }
    if checker.tally.is_cancelled() {
        return;
    }
    let jid = map.jid();
    if order.count < HEADERS_MIN && order.count > 0 {
        checker.tally.report_at(map.inode().addr(), Rule::JournalUnformatted { jid, found: order.count });
    }
    if order.out_of_order > 0 {
        checker.tally.report_at(map.inode().addr(), Rule::JournalSequence { jid, count: order.out_of_order });
    }
}

/// Tracks the sequence numbers of the log headers read so far.
#[derive(Default)]
struct SequenceTracker {
    count: u32,
    first: u64,
    last: u64,
    has_wrapped: bool,
    /// The number of headers that are out of order.
    out_of_order: u32,
}

impl SequenceTracker {
    fn push(&mut self, sequence: u64) {
        if self.count == 0 {
            self.first = sequence;
        } else if sequence < self.last && !self.has_wrapped && sequence < self.first {
            self.has_wrapped = true;
        } else if sequence <= self.last || (self.has_wrapped && sequence >= self.first) {
            self.out_of_order += 1;
        }
        self.count += 1;
        self.last = sequence;
    }
}

/// A block with the type of a log header must be a valid one, unless its write was torn.
fn check_header(
    checker: &VolumeChecker<'_>,
    map: &JournalMap,
    position: u32,
    block: &[u8],
    order: &mut SequenceTracker,
) {
    match log::parse_header(block, position) {
        Some(header) => order.push(header.sequence),
        None if meta::header(block).is_some_and(|header| header.kind.get() == BlockKind::LOG_HEADER.0) => {
            let addr = map.addr(position).unwrap_or_default();
            checker.tally.report_at(addr, Rule::JournalHeader { jid: map.jid(), position });
        }
        None => {}
    }
}

/// Reports a dirty journal, which needs replay, and any corruption in its log.
async fn check_dirty(checker: &VolumeChecker<'_>, map: &JournalMap, head: Head) {
    let addr = map.addr(head.header.blkno).unwrap_or_default();
    checker.tally.report_at(addr, Rule::JournalDirty { jid: map.jid() });
    let recovery = Recovery {
        device: checker.reader.device(),
        journal: map,
        bounds: Bounds {
            first: BlockAddr(Superblock::addr(checker.reader.size()).0 + 1),
            end: BlockAddr(checker.reader.block_count()),
        },
        checksums_hold: false,
        writer_jid: 0,
        now: Timestamp::default(),
    };
    if let Err(error) = recovery.inspect(head).await {
        report(checker, map.inode().addr(), &error);
    }
}

fn report(checker: &VolumeChecker<'_>, at: BlockAddr, error: &FsError) {
    match error {
        FsError::Corrupt { addr, kind } => checker.tally.report_at(*addr, *kind),
        _ => checker.tally.report_at(at, Rule::Unreadable),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_out_of_order(sequences: &[u64]) -> u32 {
        let mut order = SequenceTracker::default();
        sequences.iter().for_each(|sequence| order.push(*sequence));
        order.out_of_order
    }

    #[test]
    fn sequence_numbers_may_drop_only_once() {
        assert_eq!(count_out_of_order(&[5, 6, 7, 8]), 0);
        assert_eq!(count_out_of_order(&[8, 9, 1, 2, 7]), 0);
        assert_eq!(count_out_of_order(&[9, 1, 2]), 0);
        assert_eq!(count_out_of_order(&[8, 9, 9, 1]), 1, "the same number twice");
        assert_eq!(count_out_of_order(&[8, 9, 1, 0, 2]), 1, "a second fall");
        assert_eq!(count_out_of_order(&[8, 9, 1, 2, 8]), 1, "newer than the start behind the fall");
    }
}
