//! Replays dirty journals. A log that recovery refuses is replayed as far as its blocks are valid.

use std::collections::BTreeMap;

use fs_core::check::read::Image;
use fs_core::format::log::{self, DESCRIPTOR_BYTES, DescriptorKind, LogHeader, RawLogHeader};
use fs_core::format::meta::{self, BlockKind};
use fs_core::journal::chain::Bounds;
use fs_core::journal::recover::Recovery;
use fs_core::types::addr::BlockAddr;
use fs_core::types::attr::Timestamp;
use pollster::block_on;
use zerocopy::FromBytes;

use crate::disk::{Disk, payload};
use crate::error::Result;
use crate::locate::journal::LocatedJournal;
use crate::report::{Action, Risk};

/// Consecutive headers differ by one in their sequence numbers. This allows for a few destroyed ones between them.
const SEQUENCE_GAP_MAX: u64 = 8;

/// A replayed journal.
pub(crate) struct Replay {
    pub(crate) action: Action,
    /// The kernel wrote the log, so the statfs file does not include its changes.
    pub(crate) is_foreign: bool,
}

/// Replays `journal` into the overlay of `disk`, if it is dirty. `first` is the lowest block that a log may write.
pub(crate) fn journal(disk: &Disk<'_>, journal: &LocatedJournal, first: u64, now: Timestamp) -> Result<Option<Replay>> {
    if journal.head.is_some_and(|head| head.header.is_clean()) {
        return Ok(None);
    }
    // One corrupt header can make an old transaction look like the head, and replaying it would revert later changes.
    let headers = headers(disk, journal);
    disk.proceed()?;
    let Some(last) = newest(&headers).filter(|header| !header.is_clean()) else { return Ok(None) };
    let jid = journal.map.jid();
    let bounds = Bounds { first: BlockAddr(first), end: BlockAddr(disk.blocks) };
    let recovery = Recovery {
        device: &*disk.changes,
        journal: &journal.map,
        bounds,
        checksums_hold: disk.checksums,
        writer_jid: 0,
        now,
    };
    let head = journal.head.filter(|head| head.header == last && !journal.is_inferred());
    let replay = async |head| recovery.apply(&recovery.inspect(recovery.settle(head).await?).await?).await;
    let replayed = head.and_then(|head| block_on(replay(head)).ok());
    let action = match replayed {
        Some(replayed) => {
            Action::new(Risk::Routine, "replay-journal", format!("replay journal {jid} ({} block(s))", replayed.blocks))
        }
        None => {
            let blocks = salvage(disk, journal, start(&headers, &last, journal), last.blkno, bounds);
            let message = format!("replay {blocks} valid blocks of corrupt journal {jid}; recent changes may be lost");
            Action::new(Risk::Review, "salvage-journal", message)
        }
    };
    disk.proceed()?;
    Ok(Some(Replay { action, is_foreign: !last.stamped }))
}

/// The valid headers, by position.
fn headers(disk: &Disk<'_>, journal: &LocatedJournal) -> Vec<LogHeader> {
    let parse = |(addr, block): (u64, Image)| {
        let (raw, _) = RawLogHeader::ref_from_prefix(&block).ok()?;
        log::parse_header(&block, raw.blkno.get()).filter(|it| journal.map.addr(it.blkno) == Some(BlockAddr(addr)))
    };
    disk.scan(journal.blocks.addrs()).filter_map(parse).collect()
}

fn follows(earlier: &LogHeader, later: &LogHeader) -> bool {
    (1..=SEQUENCE_GAP_MAX).contains(&later.sequence.wrapping_sub(earlier.sequence))
}

/// The header with the highest sequence number among those that follow the header before them.
fn newest(headers: &[LogHeader]) -> Option<LogHeader> {
    let pairs = headers.last().into_iter().chain(headers).zip(headers);
    let following = pairs.filter(|(earlier, later)| follows(earlier, later)).map(|(_, later)| *later);
    following.max_by_key(|header| header.sequence).or_else(|| headers.iter().max_by_key(|it| it.sequence).copied())
}

/// Where replay starts: at the tail that `last` records, but not before a clean header or a break in the sequence.
fn start(headers: &[LogHeader], last: &LogHeader, journal: &LocatedJournal) -> u32 {
    let (before, after) = headers.split_at(headers.partition_point(|header| header.blkno < last.blkno));
    let mut earlier = before.iter().rev().chain(after.iter().rev()).filter(|it| it.sequence < last.sequence).peekable();
    let tails = [Some(last.tail), earlier.peek().map(|header| header.tail)];
    let Some(tail) = tails.into_iter().flatten().find(|tail| *tail < journal.map.blocks()) else { return last.blkno };
    let length = journal.map.distance(tail, last.blkno);
    let mut oldest = last;
    for header in earlier {
        if journal.map.distance(header.blkno, last.blkno) >= length {
            return tail;
        }
        if header.is_clean() {
            return header.blkno;
        }
        if !follows(header, oldest) {
            break;
        }
        oldest = header;
    }
    oldest.blkno
}

/// Writes the valid images between the positions `from` and `to` that no later record replaces or revokes. Returns
/// their number.
fn salvage(disk: &Disk<'_>, journal: &LocatedJournal, from: u32, to: u32, bounds: Bounds) -> usize {
    let map = &journal.map;
    let length = journal.map.distance(from, to);
    let read = |step: u32| map.addr(map.advance(from, step)).filter(|_| step < length).and_then(|it| disk.read(it.0));
    let numbers = |bytes: &[u8]| bytes.as_chunks::<8>().0.iter().map(|it| u64::from_be_bytes(*it)).collect::<Vec<_>>();
    // For each target block: the position of its image, counted from `from`, and whether the image's magic number was
    // escaped.
    let mut latest: BTreeMap<u64, (u32, bool)> = BTreeMap::new();
    let mut revokes_left = 0;
    for (step, block) in (0..length).filter_map(|step| Some((step, read(step)?))) {
        let mut revoked = Vec::new();
        if let Some((kind, blocks, count)) = log::parse_descriptor(&block) {
            let entries = numbers(block.get(DESCRIPTOR_BYTES..).unwrap_or_default());
            let steps = (step + 1..).take(count.min(blocks.saturating_sub(1)) as usize);
            revokes_left = 0;
            match kind {
                DescriptorKind::METADATA => {
                    let is_valid = |target: u64, image: &[u8]| {
                        meta::header(image).is_some_and(|header| BlockKind(header.kind.get()).is_checksummed())
                            && (!disk.checksums || meta::verify(BlockAddr(target), image).is_ok())
                    };
                    let images = entries.into_iter().zip(steps);
                    let valid = images.filter(|(target, at)| read(*at).is_some_and(|image| is_valid(*target, &image)));
                    latest.extend(valid.map(|(target, at)| (target, (at, false))));
                }
                DescriptorKind::JDATA => {
                    let pairs = entries.as_chunks::<2>().0.iter().zip(steps);
                    latest.extend(pairs.map(|([target, escaped], at)| (*target, (at, *escaped != 0))));
                }
                DescriptorKind::REVOKE => (revoked, revokes_left) = (entries, count as usize),
                _ => {}
            }
        } else if meta::check(BlockAddr(0), &block, BlockKind::LOG_CONTINUATION).is_ok() {
            revoked = numbers(payload(&block));
        }
        revoked.truncate(revokes_left);
        revokes_left -= revoked.len();
        for target in revoked {
            latest.remove(&target);
        }
    }
    latest.retain(|target, _| (bounds.first.0..bounds.end.0).contains(target) && !map.contains(BlockAddr(*target)));
    for (target, (step, is_escaped)) in &latest {
        let Some(mut image) = read(*step).map(|image| image.to_vec()) else { continue };
        if let Some(magic) = image.first_chunk_mut().filter(|_| *is_escaped) {
            *magic = meta::MAGIC.to_be_bytes();
        }
        disk.write(*target, &image);
    }
    latest.len()
}
