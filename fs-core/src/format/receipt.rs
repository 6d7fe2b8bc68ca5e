//! Defines receipts, which record that a node has executed a peer's shipped change.
//!
//! They follow the counters in the dinode of the node's `statfs_change` file. That is beyond the file's size, so other
//! implementations of GFS2 ignore them.

use std::ops::Range;

use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block_size::BlockSize;
use super::dinode;
use super::log::Writer;
use super::system_files::RawStatfs;

const FIRST_BYTE: usize = dinode::HEADER_BYTES + size_of::<RawStatfs>();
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

    /// Whether the slot exists on a volume with this block size.
    pub(crate) const fn fits(&self, size: BlockSize) -> bool {
        self.slot < (size.bytes() - FIRST_BYTE) / size_of::<RawReceipt>()
    }

    const fn bytes(&self) -> Range<usize> {
        let start = FIRST_BYTE.saturating_add(self.slot.saturating_mul(size_of::<RawReceipt>()));
        start..start.saturating_add(size_of::<RawReceipt>())
    }

    /// Looks for the change's receipt in the dinode `block`.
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
