//! Every record of a cluster area, decoded for inspection. A corrupt record is a result here, not an error.

use super::header::Header;
use super::heartbeat::Heartbeat;
use super::join_request::JoinRequest;
use super::layout::{Layout, REGISTER_BYTES, SECTOR_BYTES};
use super::register::RegisterRecord;
use super::ring::{ENTRY_COUNT, Entry};
use super::seal::Flaw;
use crate::epoch::Epoch;
use crate::id::SlotNo;

/// The records of an area at one moment.
#[derive(Debug, Clone)]
pub struct Survey {
    /// Both copies of the header.
    pub headers: [DecodedRecord<Header>; 2],
    /// The join request sectors.
    pub claims: Vec<DecodedRecord<JoinRequest>>,
    /// All slots, in order.
    pub slots: Vec<Slot>,
    /// The entries of all event log rings.
    pub entries: Vec<DecodedRecord<Entry>>,
}

/// A record, or the reason why it is not valid.
#[derive(Debug, Clone)]
pub struct DecodedRecord<T> {
    /// Offset in the area, in bytes.
    pub offset_bytes: u64,
    /// The record. [`Flaw::Empty`] if it was never written.
    pub record: Result<T, Flaw>,
}

impl<T> DecodedRecord<T> {
    /// The flaw of a record that was written and is not valid.
    #[must_use]
    pub fn corruption(&self) -> Option<Flaw> {
        self.record.as_ref().err().copied().filter(|flaw| *flaw != Flaw::Empty)
    }

    /// Whether the record was never written.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        matches!(self.record, Err(Flaw::Empty))
    }
}

/// The records of one slot.
#[derive(Debug, Clone)]
pub struct Slot {
    /// Its number.
    pub number: SlotNo,
    /// The heartbeat.
    pub heartbeat: DecodedRecord<Heartbeat>,
    /// Both copies of the Paxos register.
    pub registers: [DecodedRecord<RegisterRecord>; 2],
}

impl Slot {
    /// Whether no node has ever used the slot.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.heartbeat.is_empty() && self.registers.iter().all(DecodedRecord::is_empty)
    }

    /// Whether both register copies are corrupt, so that the slot cannot vote.
    #[must_use]
    pub fn has_lost_register(&self) -> bool {
        self.registers.iter().all(|copy| copy.corruption().is_some())
    }
}

impl Survey {
    /// Decodes `area`, the bytes of the area that `header` describes.
    #[must_use]
    pub(crate) fn decode(header: &Header, area: &[u8]) -> Self {
        let seal = &header.seal;
        let layout = &header.layout;
        let slot = |number| Slot {
            number,
            heartbeat: decode_at(area, layout.slot(number), SECTOR_BYTES, |at, bytes| {
                Heartbeat::decode(seal, at, bytes)
            }),
            registers: [0, 1].map(|copy| {
                decode_at(area, layout.register(number, copy), REGISTER_BYTES, |at, bytes| {
                    RegisterRecord::decode(seal, at, bytes)
                })
            }),
        };
        let join_request = |index| {
            decode_at(area, layout.join_request(index), SECTOR_BYTES, |at, bytes| JoinRequest::decode(seal, at, bytes))
        };
        let entry = |offset| decode_at(area, offset, SECTOR_BYTES, |at, bytes| Entry::decode(seal, at, bytes));
        Self {
            headers: [0, layout.header_b].map(|offset| decode_at(area, offset, SECTOR_BYTES, Header::decode)),
            claims: (0..layout.claim_count).map(join_request).collect(),
            slots: layout.all_slots().map(slot).collect(),
            entries: entry_offsets(layout).map(entry).collect(),
        }
    }

    /// The latest epoch that any register records as decided.
    #[must_use]
    pub fn epoch(&self) -> Option<&Epoch> {
        let registers = self.slots.iter().flat_map(|slot| &slot.registers);
        let decided = registers.filter_map(|copy| Some(&copy.record.as_ref().ok()?.decided));
        decided.filter(|epoch| epoch.number != 0).max_by_key(|epoch| epoch.number)
    }
}

/// The offsets of all event log entries.
pub(super) fn entry_offsets(layout: &Layout) -> impl Iterator<Item = u64> + use<> {
    let first = layout.rings;
    (0..u64::from(layout.ring_count) * ENTRY_COUNT).map(move |index| first + index * SECTOR_BYTES)
}

/// The index range of a record in the bytes of an area.
pub(super) fn range(offset_bytes: u64, len_bytes: u64) -> std::ops::Range<usize> {
    let index = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    index(offset_bytes)..index(offset_bytes.saturating_add(len_bytes))
}

fn decode_at<T>(
    area: &[u8],
    offset_bytes: u64,
    len_bytes: u64,
    decode: impl Fn(u64, &[u8]) -> Result<T, Flaw>,
) -> DecodedRecord<T> {
    let bytes = area.get(range(offset_bytes, len_bytes)).ok_or(Flaw::Short);
    DecodedRecord { offset_bytes, record: bytes.and_then(|bytes| decode(offset_bytes, bytes)) }
}
