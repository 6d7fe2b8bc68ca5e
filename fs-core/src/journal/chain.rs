//! Parses a log from its tail to its head, block by block, into records for replay. It does no I/O; the caller reads
//! the blocks.
//!
//! Every block must be a descriptor, a block that a descriptor has announced, or a header with the next sequence
//! number, and the last one must end at the head. Anything else is corruption, and ends the walk.

use super::extents::JournalMap;
use super::head::Head;
use super::owner::Owner;
use super::replay::{Image, Record};
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::log::{self, DESCRIPTOR_BYTES, DescriptorKind, LogHeader};
use crate::format::meta::{self, BlockKind};
use crate::types::BlockAddr;

/// The blocks to which replay may write. The journal's own blocks are excluded too.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// The first such block: after the superblock, and after the gap for the cluster area if the volume is known to
    /// have one.
    pub first: BlockAddr,
    /// The end of the range. It is the end of the device, since a log may hold blocks of an area that the volume has
    /// just grown into.
    pub end: BlockAddr,
}

/// The kind of block that must come next.
#[derive(Debug)]
enum Expected {
    /// A descriptor or a header.
    Start,
    /// The image for the last of `entries`, which are in reverse order.
    Images { metadata: bool, entries: Vec<DescriptorEntry> },
    /// A continuation block of a revoke descriptor, of which `left` revokes remain.
    Revokes { left: usize },
}

/// A descriptor's entry for one image.
#[derive(Debug)]
struct DescriptorEntry {
    home: BlockAddr,
    escaped: bool,
    owner: Owner,
}

/// The state of a walk through the log. The caller pushes the blocks from the tail up to, but excluding, the head.
#[derive(Debug)]
pub(crate) struct Chain<'a> {
    map: &'a JournalMap,
    head: Head,
    bounds: Bounds,
    verify_checksums: bool,
    /// The number of blocks from the tail to the head.
    length: u32,
    /// The number of blocks pushed so far.
    pushed: u32,
    /// Sequence number of the last header.
    sequence: Option<u64>,
    expected: Expected,
}

impl<'a> Chain<'a> {
    /// Begins a walk that ends at `head`. With `verify_checksums`, each metadata image that has a checksum must match
    /// it.
    ///
    /// # Errors
    /// `JournalChain` if the head's tail is outside the journal.
    pub(crate) fn new(
        map: &'a JournalMap,
        head: Head,
        bounds: Bounds,
        verify_checksums: bool,
    ) -> Result<Self, FsError> {
        let LogHeader { tail, blkno, .. } = head.header;
        if tail >= map.blocks() || blkno >= map.blocks() {
            return Err(map.chain_error(blkno));
        }
        let length = map.distance(tail, blkno);
        Ok(Self { map, head, bounds, verify_checksums, length, pushed: 0, sequence: None, expected: Expected::Start })
    }

    /// The number of blocks that the caller must push.
    #[must_use]
    pub(crate) const fn length(&self) -> u32 {
        self.length
    }

    /// Parses the next block, and appends its records to `records`.
    ///
    /// # Errors
    /// `JournalChain`, `JournalTarget`.
    pub(crate) fn push(&mut self, block: &[u8], records: &mut Vec<Record>) -> Result<(), FsError> {
        if self.pushed >= self.length || block.len() != self.size().bytes() {
            return Err(self.corruption());
        }
        match std::mem::replace(&mut self.expected, Expected::Start) {
            Expected::Start => self.parse_descriptor_or_header(block, records)?,
            Expected::Images { metadata, mut entries } => {
                if let Some(entry) = entries.pop() {
                    self.check_image(metadata, &entry, block)?;
                    let DescriptorEntry { home, escaped, owner } = entry;
                    records.push(Record::Logged { home, image: Image { at: self.pushed, escaped, owner } });
                }
                if !entries.is_empty() {
                    self.expected = Expected::Images { metadata, entries };
                }
            }
            Expected::Revokes { left } => {
                if meta::header(block).is_none_or(|header| header.kind.get() != BlockKind::LOG_CONTINUATION.0) {
                    return Err(self.corruption());
                }
                self.take_revokes(block.get(meta::HEADER_BYTES..), left, records);
            }
        }
        self.pushed += 1;
        Ok(())
    }

    /// Ends the walk. The head commits the records since the previous header.
    ///
    /// # Errors
    /// `JournalChain` if the walk has not reached the head, or the head's sequence number is not the next one.
    pub(crate) fn finish(self, records: &mut Vec<Record>) -> Result<(), FsError> {
        let follows = self.sequence.is_none_or(|before| before.checked_add(1) == Some(self.head.header.sequence));
        if self.pushed != self.length || !matches!(self.expected, Expected::Start) || !follows {
            return Err(self.corruption());
        }
        records.push(Record::Committed { owners_named: self.head.owners_named });
        Ok(())
    }

    fn parse_descriptor_or_header(&mut self, block: &[u8], records: &mut Vec<Record>) -> Result<(), FsError> {
        let Some((kind, length, count)) = log::parse_descriptor(block) else {
            return self.parse_header(block, records);
        };
        // The log ends at the head, so a descriptor that reaches beyond it is left from an earlier pass over the
        // journal.
        if length == 0 || length > self.length - self.pushed {
            return Err(self.corruption());
        }
        let length = length as usize;
        let count = count as usize;
        let size = self.size();
        let payload = block.get(DESCRIPTOR_BYTES..).unwrap_or_default();
        match kind {
            DescriptorKind::METADATA if count <= size.descriptor_pointers() && length == count + 1 => {
                let numbers = |from: usize| numbers(payload.get(from..).unwrap_or_default());
                self.expect_images(
                    true,
                    numbers(0).zip(owners(payload, 8, count)).take(count).map(|(home, owner)| DescriptorEntry {
                        home: BlockAddr(home),
                        escaped: false,
                        owner,
                    }),
                )
            }
            DescriptorKind::JDATA if count <= size.descriptor_pointers() / 2 && length == count + 1 => {
                let (pairs, _) = payload.as_chunks::<16>();
                let entries = pairs.iter().zip(owners(payload, 16, count)).take(count).map(|(pair, owner)| {
                    let mut pair = numbers(pair);
                    let (home, escape) = (pair.next().unwrap_or(0), pair.next().unwrap_or(0));
                    DescriptorEntry { home: BlockAddr(home), escaped: escape != 0, owner }
                });
                self.expect_images(false, entries)
            }
            DescriptorKind::REVOKE if length == revoke_blocks(size, count) => {
                self.take_revokes(Some(payload), count, records);
                Ok(())
            }
            // An unknown kind is an error too, because skipping it would leave its changes undone.
            _ => Err(self.corruption()),
        }
    }

    fn parse_header(&mut self, block: &[u8], records: &mut Vec<Record>) -> Result<(), FsError> {
        let head = Head::parse(block, self.position()).ok_or_else(|| self.corruption())?;
        let sequence = head.header.sequence;
        // Where a write was lost, a header from an earlier pass over the journal remains.
        let follows = self.sequence.is_none_or(|before| before.checked_add(1) == Some(sequence));
        if !follows || sequence >= self.head.header.sequence {
            return Err(self.corruption());
        }
        self.sequence = Some(sequence);
        records.push(Record::Committed { owners_named: head.owners_named });
        Ok(())
    }

    fn expect_images(&mut self, metadata: bool, entries: impl Iterator<Item = DescriptorEntry>) -> Result<(), FsError> {
        let mut entries: Vec<DescriptorEntry> = entries.collect();
        for entry in &entries {
            let within = (self.bounds.first..self.bounds.end).contains(&entry.home);
            if !within || self.map.contains(entry.home) {
                let kind = CorruptKind::JournalTarget { jid: self.map.jid(), target: entry.home };
                return Err(kind.at(self.map.addr(self.position()).unwrap_or(entry.home)));
            }
        }
        entries.reverse();
        if !entries.is_empty() {
            self.expected = Expected::Images { metadata, entries };
        }
        Ok(())
    }

    fn check_image(&self, metadata: bool, entry: &DescriptorEntry, block: &[u8]) -> Result<(), FsError> {
        let is_valid = if metadata {
            meta::header(block).is_some() && (!self.verify_checksums || meta::verify(entry.home, block).is_ok())
        } else {
            // Escaping has zeroed the first four bytes, so a block without those zeroes is not the announced image.
            !entry.escaped || block.starts_with(&[0; 4])
        };
        if is_valid { Ok(()) } else { Err(self.corruption()) }
    }

    fn take_revokes(&mut self, payload: Option<&[u8]>, left: usize, records: &mut Vec<Record>) {
        let before = records.len();
        let homes = numbers(payload.unwrap_or_default()).take(left);
        records.extend(homes.map(|home| Record::Revoked { home: BlockAddr(home) }));
        let left = left.saturating_sub(records.len() - before);
        if left > 0 {
            self.expected = Expected::Revokes { left };
        }
    }

    fn size(&self) -> BlockSize {
        self.map.block_size()
    }

    fn position(&self) -> u32 {
        self.map.advance(self.head.header.tail, self.pushed)
    }

    fn corruption(&self) -> FsError {
        self.map.chain_error(self.position())
    }
}

/// The number of log blocks that a descriptor with `count` revokes takes.
fn revoke_blocks(size: BlockSize, count: usize) -> usize {
    1 + count.saturating_sub(size.descriptor_pointers()).div_ceil(size.indirect_pointers())
}

fn numbers(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks::<8>().0.iter().map(|number| u64::from_be_bytes(*number))
}

/// The owners that follow `count` entries of `entry_bytes` each. They are unknown if the descriptor has no space left
/// for them, which happens only with other implementations.
fn owners(payload: &[u8], entry_bytes: usize, count: usize) -> impl Iterator<Item = Owner> {
    let list = payload.get(entry_bytes * count..).filter(|list| list.len() >= 8 * count).unwrap_or_default();
    numbers(list).take(count).map(Owner::from_bits).chain(std::iter::repeat(Owner::UNKNOWN))
}
