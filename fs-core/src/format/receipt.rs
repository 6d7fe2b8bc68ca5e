//! Defines receipts, which record that a node has executed a peer's shipped change.
//!
//! They are in the dinodes of two per-node files, beyond the files' size, so other implementations of GFS2 ignore them.

use std::ops::Range;

use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block_size::BlockSize;
use super::dinode;
use super::log::Writer;
use super::system_files::RawStatfs;

const FIRST_BYTE: usize = dinode::HEADER_BYTES + size_of::<RawStatfs>();
/// The slots of a node, and so the most changes that it has in flight, in `statfs_change` and in `inum_range`. With
/// blocks of 4 KiB, the first file has space for 15 nodes, and the second for all others.
const FIRST_SLOTS_PER_NODE: usize = 8;
const FURTHER_SLOTS_PER_NODE: usize = 2;
/// The number of the first slot in `inum_range`. A node of 0.5.0 sends numbers beyond the first file, which must be
/// refused, but none this high.
const FIRST_FURTHER_SLOT: usize = 1 << 16;
/// The bits of a call's number below its epoch.
pub(crate) const COUNT_BITS: u32 = 40;

/// Identifies a shipped change, and the slot for its receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CallId {
    pub(crate) slot: usize,
    /// The requester's incarnation.
    pub(crate) requester: u64,
    /// It begins with the epoch, so it grows even if the slot passes to another requester.
    pub(crate) number: u64,
}

/// What a slot says about a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finding {
    Applied(Outcome),
    Absent,
    /// The slot has the receipt of a change with a higher number, which may have replaced this one's.
    Reused,
}

/// The inode that a change has created or moved; zero for other changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Outcome {
    pub(crate) ino: u64,
    pub(crate) formal: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Receipt {
    pub(crate) id: CallId,
    pub(crate) outcome: Outcome,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawReceipt {
    requester: U64,
    number: U64,
    ino: U64,
    formal: U64,
}

/// The per-node file that has a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReceiptFile {
    StatfsChange,
    InumRange,
}

impl ReceiptFile {
    /// Its name without the journal's number.
    pub(crate) const fn prefix(self) -> &'static str {
        match self {
            Self::StatfsChange => "statfs_change",
            Self::InumRange => "inum_range",
        }
    }
}

const fn slots_per_file(block_bytes: usize) -> usize {
    block_bytes.saturating_sub(FIRST_BYTE) / size_of::<RawReceipt>()
}

/// The slots of the node that uses journal `jid`. With small blocks they need not exist.
pub(crate) const fn slots_of(jid: u32, size: BlockSize) -> Range<usize> {
    let per_file = slots_per_file(size.bytes());
    let (first, count) = match (jid as usize).checked_sub(per_file / FIRST_SLOTS_PER_NODE) {
        None => (jid as usize * FIRST_SLOTS_PER_NODE, FIRST_SLOTS_PER_NODE),
        Some(further) => (FIRST_FURTHER_SLOT + further * FURTHER_SLOTS_PER_NODE, FURTHER_SLOTS_PER_NODE),
    };
    first..first + count
}

impl CallId {
    /// The change number `count` of `requester`, which it makes in `epoch`.
    pub(crate) fn new(slot: usize, requester: Writer, epoch: u64, count: u64) -> Self {
        let requester = u64::from(requester.slot) << 32 | u64::from(requester.generation);
        Self { slot, requester, number: epoch << COUNT_BITS | count & ((1 << COUNT_BITS) - 1) }
    }

    #[allow(clippy::cast_possible_truncation)] // It takes the two halves.
    pub(crate) const fn requester(&self) -> Writer {
        Writer { slot: (self.requester >> 32) as u32, generation: self.requester as u32 }
    }

    /// `None` if the slot does not exist on a volume with this block size.
    pub(crate) const fn file(&self, size: BlockSize) -> Option<ReceiptFile> {
        if self.index() >= slots_per_file(size.bytes()) {
            None
        } else if self.slot < FIRST_FURTHER_SLOT {
            Some(ReceiptFile::StatfsChange)
        } else {
            Some(ReceiptFile::InumRange)
        }
    }

    const fn index(&self) -> usize {
        if self.slot < FIRST_FURTHER_SLOT { self.slot } else { self.slot - FIRST_FURTHER_SLOT }
    }

    /// The slot's bytes in the dinode of its file.
    const fn bytes(&self) -> Range<usize> {
        let start = FIRST_BYTE.saturating_add(self.index().saturating_mul(size_of::<RawReceipt>()));
        start..start.saturating_add(size_of::<RawReceipt>())
    }

    /// Looks for the change's receipt in `block`, the dinode of its [file](CallId::file).
    pub(crate) fn find_in(&self, block: &[u8]) -> Finding {
        match block.get(self.bytes()).and_then(|bytes| RawReceipt::ref_from_bytes(bytes).ok()) {
            Some(raw) if (raw.requester.get(), raw.number.get()) == (self.requester, self.number) => {
                Finding::Applied(Outcome { ino: raw.ino.get(), formal: raw.formal.get() })
            }
            Some(raw) if raw.number.get() > self.number => Finding::Reused,
            _ => Finding::Absent,
        }
    }
}

impl Receipt {
    pub(crate) fn write_to(&self, block: &mut [u8]) {
        let raw = RawReceipt {
            requester: self.id.requester.into(),
            number: self.id.number.into(),
            ino: self.outcome.ino.into(),
            formal: self.outcome.formal.into(),
        };
        if let Some(bytes) = block.get_mut(self.id.bytes()) {
            bytes.copy_from_slice(raw.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_of_64_nodes_has_slots_of_its_own_and_the_first_15_keep_theirs() {
        let size = BlockSize::MAX;
        let mut places = BTreeSet::new();
        for slot in (0..64).flat_map(|jid| slots_of(jid, size)) {
            let id = CallId { slot, requester: 1, number: 1 };
            let bytes = id.bytes();
            assert!(bytes.end <= size.bytes() && places.insert((id.file(size).unwrap().prefix(), bytes.start)));
        }
        assert_eq!([0, 14, 15].map(|jid| slots_of(jid, size)), [0..8, 112..120, 65_536..65_538]);
        assert_eq!(CallId { slot: 15 * 8, requester: 1, number: 1 }.file(size), None, "the slot of a node of 0.5.0");
    }
}
