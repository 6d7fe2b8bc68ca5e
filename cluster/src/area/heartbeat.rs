//! The disk heartbeat: the first sector of a slot, which its owner rewrites periodically to show that it is alive.

use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::descriptor::{NodeDescriptor, RawNodeDescriptor};
use super::layout::SECTOR_BYTES;
use super::lineage::LineageStamp;
use super::release::LunfsVersion;
use super::seal::{Flaw, Kind, SEAL_BYTES, Seal, unsealed_record};
use super::tolerance::{RawTolerance, Tolerance};
use crate::id::{Generation, Nonce, SlotSet, Span};
use crate::times::Lease;

/// The state of the node that writes a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum State {
    /// Bootstrapping: the node found no live member and proposes itself. It is not a member yet.
    Bootstrapping = 1,
    /// A member.
    Member = 2,
    /// Suspended: the node is a member whose lease has expired, so its lease gate is closed.
    Suspended = 3,
    /// The node has left cleanly, with everything written back. The slot may be reused.
    Clean = 4,
    /// The node was evicted or could not leave cleanly. Its lease gate is closed permanently and no write is in flight.
    /// The journal needs recovery, after which the slot may be reused.
    Drained = 5,
    /// As `Drained`, but a write of the node's register failed and may still reach the disk, so the slot must not be
    /// reused.
    DrainedInDoubt = 6,
}

/// The inputs of a node for breaking a tie in a network partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TieBreakFlags {
    pub(crate) lacks_link: bool,
    pub(crate) is_unmounting: bool,
}

impl TieBreakFlags {
    pub(crate) fn of_sector(sector: &[u8]) -> Self {
        let is_set =
            |index: usize| sector.get(SEAL_BYTES + std::mem::offset_of!(RawHeartbeat, condition) + index) == Some(&1);
        Self { lacks_link: is_set(0), is_unmounting: is_set(1) }
    }
}

/// A disk heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The nonce of the incarnation that wrote it.
    pub nonce: Nonce,
    /// The writer's generation in this slot.
    pub generation: Generation,
    /// Increases with each heartbeat of this generation.
    pub sequence: u64,
    /// The writer's state.
    pub state: State,
    /// The lease duration: the writer may continue its I/O for this long after the heartbeat.
    pub lease: Lease,
    /// The members from which the writer has received a membership datagram within `net_silent`.
    pub reachable: SlotSet,
    /// The number of the latest epoch that the writer knows.
    pub epoch: u64,
    /// The duration of the previous heartbeat, including the read that follows the write.
    pub latency: Span,
    /// The writer's node descriptor.
    pub descriptor: NodeDescriptor,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawHeartbeat {
    nonce: U64,
    sequence: U64,
    epoch: U64,
    reachable: [u8; 16],
    generation: U32,
    lease_ms: U32,
    latency_us: U32,
    state: u8,
    condition: [u8; 3],
    descriptor: RawNodeDescriptor,
    tolerance: RawTolerance,
}

const _: () = assert!(size_of::<RawHeartbeat>() == 400);

impl Heartbeat {
    /// Encodes the sealed sector that belongs at `offset` in the area.
    #[must_use]
    pub fn encode(&self, seal: &Seal, offset: u64) -> Vec<u8> {
        self.encode_full(None, None, TieBreakFlags::default(), None, seal, offset)
    }

    /// As `encode`, with all fields that later releases have added.
    pub(crate) fn encode_full(
        &self,
        version: Option<LunfsVersion>,
        tolerance: Option<Tolerance>,
        condition: TieBreakFlags,
        stamp: Option<&LineageStamp>,
        seal: &Seal,
        offset: u64,
    ) -> Vec<u8> {
        let raw = RawHeartbeat {
            nonce: self.nonce.0.into(),
            sequence: self.sequence.into(),
            epoch: self.epoch.into(),
            reachable: self.reachable.0.to_be_bytes(),
            generation: self.generation.0.into(),
            lease_ms: self.lease.as_ms().into(),
            latency_us: U32::new(u32::try_from(self.latency.0).unwrap_or(u32::MAX)),
            state: self.state as u8,
            // The third byte tells 0.5.0 that this running node orders members by their machines.
            condition: [condition.lacks_link, condition.is_unmounting, tolerance.is_some()].map(u8::from),
            descriptor: self.descriptor.to_raw(),
            tolerance: RawTolerance::encode(tolerance),
        };
        let mut record = unsealed_record(SECTOR_BYTES, raw.as_bytes());
        if let Some(version) = version {
            version.write_to(&mut record);
        }
        if let Some(stamp) = stamp {
            stamp.write_to(&mut record);
        }
        seal.close(Kind::Heartbeat, offset, &mut record);
        record
    }

    /// Decodes the sector that was read at `offset` in the area.
    ///
    /// # Errors
    /// The first check that the record fails.
    pub fn decode(seal: &Seal, offset: u64, record: &[u8]) -> Result<Self, Flaw> {
        Self::decode_with(seal, offset, record).map(|(heartbeat, _)| heartbeat)
    }

    /// As `decode`, and also returns the tolerance if the heartbeat has one.
    ///
    /// # Errors
    /// The first check that the record fails.
    pub(crate) fn decode_with(seal: &Seal, offset: u64, record: &[u8]) -> Result<(Self, Option<Tolerance>), Flaw> {
        let body = seal.open(Kind::Heartbeat, offset, record)?;
        let (raw, _) = RawHeartbeat::read_from_prefix(body).map_err(|_| Flaw::Short)?;
        let state = [
            State::Bootstrapping,
            State::Member,
            State::Suspended,
            State::Clean,
            State::Drained,
            State::DrainedInDoubt,
        ]
        .into_iter()
        .find(|state| *state as u8 == raw.state)
        .ok_or(Flaw::Field("state"))?;
        let heartbeat = Self {
            nonce: Nonce(raw.nonce.get()),
            generation: Generation(raw.generation.get()),
            sequence: raw.sequence.get(),
            state,
            lease: Lease::from_ms(raw.lease_ms.get()).ok_or(Flaw::Field("lease"))?,
            reachable: SlotSet(u128::from_be_bytes(raw.reachable)),
            epoch: raw.epoch.get(),
            latency: Span(u64::from(raw.latency_us.get())),
            descriptor: NodeDescriptor::from_raw(&raw.descriptor)?,
        };
        Ok((heartbeat, raw.tolerance.decode()?))
    }
}
