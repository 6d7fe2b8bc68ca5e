//! Defines receipts, which record that a node has executed a peer's shipped change.
//!
//! They follow the counters in the dinode of the node's `statfs_change` file. That is beyond the file's size, so other
//! implementations of GFS2 ignore them.

use std::ops::Range;

use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block_size::BlockSize;
use super::dinode;
use super::system_files::RawStatfs;

const FIRST_BYTE: usize = dinode::HEADER_BYTES + size_of::<RawStatfs>();

/// Identifies a shipped change, and the slot for its receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CallId {
    pub(crate) slot: usize,
    /// The requester's incarnation.
    pub(crate) requester: u64,
    pub(crate) number: u64,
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
    /// Whether the slot exists on a volume with this block size.
    pub(crate) const fn fits(&self, size: BlockSize) -> bool {
        self.slot < (size.bytes() - FIRST_BYTE) / size_of::<RawReceipt>()
    }

    const fn bytes(&self) -> Range<usize> {
        let start = FIRST_BYTE.saturating_add(self.slot.saturating_mul(size_of::<RawReceipt>()));
        start..start.saturating_add(size_of::<RawReceipt>())
    }

    /// The outcome of the change, if the dinode `block` has its receipt.
    pub(crate) fn outcome_in(&self, block: &[u8]) -> Option<Outcome> {
        let raw = RawReceipt::ref_from_bytes(block.get(self.bytes())?).ok()?;
        let is_same_call = raw.requester.get() == self.requester && raw.number.get() == self.number;
        is_same_call.then(|| Outcome { ino: raw.ino.get(), formal: raw.formal.get() })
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
