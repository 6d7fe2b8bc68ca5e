//! The beat sector of a slot: who has it, and that he lives. Written by its owner at every beat.

use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::layout::SECTOR_BYTES;
use super::lineage::Stamp;
use super::person::{Person, RawPerson};
use super::release::Version;
use super::seal::{Flaw, Kind, SEAL_BYTES, Seal, record_of};
use super::tolerance::{RawTolerance, Tolerance};
use crate::id::{Generation, Nonce, SlotSet, Span};
use crate::times::Lease;

/// What the owner of a slot is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum State {
    /// Found nobody alive and proposes itself; not a member yet.
    Founding = 1,
    /// A member.
    Member = 2,
    /// A member whose lease has lapsed: its gate is closed.
    Frozen = 3,
    /// Left with everything in its place. The slot may be given away.
    Clean = 4,
    /// Evicted, or left in a hurry: the gate is closed for good and nothing is on its way. The journal needs recovery; the
    /// slot may be given away after it.
    Drained = 5,
    /// The same, but a write of its register failed, and may land late: the slot stays as it is.
    DrainedInDoubt = 6,
}

/// Why a node should lose a tie in a partition. Releases up to 0.2.0 write zeroes and ignore it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) lacks_link: bool,
    pub(crate) is_unmounting: bool,
}

impl Condition {
    pub(crate) fn of_sector(sector: &[u8]) -> Self {
        let is_set =
            |index: usize| sector.get(SEAL_BYTES + std::mem::offset_of!(RawBeat, condition) + index) == Some(&1);
        Self { lacks_link: is_set(0), is_unmounting: is_set(1) }
    }
}

/// A beat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Beat {
    /// Whose.
    pub nonce: Nonce,
    /// Which owner of the slot that is.
    pub generation: Generation,
    /// Rises with each beat of the generation.
    pub sequence: u64,
    /// What it is doing.
    pub state: State,
    /// The lease in force: for so long after this beat it may go on.
    pub lease: Lease,
    /// Whom it heard on the network in the last moments.
    pub hears: SlotSet,
    /// The last epoch it knows.
    pub epoch: u64,
    /// How long the last beat took, writing and reading.
    pub latency: Span,
    /// Who it is.
    pub person: Person,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawBeat {
    nonce: U64,
    sequence: U64,
    epoch: U64,
    hears: [u8; 16],
    generation: U32,
    lease_ms: U32,
    latency_us: U32,
    state: u8,
    condition: [u8; 2],
    pad: u8,
    person: RawPerson,
    tolerance: RawTolerance,
}

const _: () = assert!(size_of::<RawBeat>() == 400);

impl Beat {
    /// The sector, for `place`.
    #[must_use]
    pub fn encode(&self, seal: &Seal, place: u64) -> Vec<u8> {
        self.encode_with(None, seal, place)
    }

    /// The same for a node that states a tolerance.
    #[must_use]
    pub fn encode_with(&self, tolerance: Option<Tolerance>, seal: &Seal, place: u64) -> Vec<u8> {
        self.encode_as(None, tolerance, Condition::default(), None, seal, place)
    }

    /// The same for a node that may state its version and its lineage.
    pub(crate) fn encode_as(
        &self,
        version: Option<Version>,
        tolerance: Option<Tolerance>,
        condition: Condition,
        stamp: Option<&Stamp>,
        seal: &Seal,
        place: u64,
    ) -> Vec<u8> {
        let raw = RawBeat {
            nonce: self.nonce.0.into(),
            sequence: self.sequence.into(),
            epoch: self.epoch.into(),
            hears: self.hears.0.to_be_bytes(),
            generation: self.generation.0.into(),
            lease_ms: self.lease.as_ms().into(),
            latency_us: U32::new(u32::try_from(self.latency.0).unwrap_or(u32::MAX)),
            state: self.state as u8,
            condition: [condition.lacks_link, condition.is_unmounting].map(u8::from),
            pad: 0,
            person: self.person.to_raw(),
            tolerance: RawTolerance::encode(tolerance),
        };
        let mut record = record_of(SECTOR_BYTES, &raw);
        version.into_iter().for_each(|version| version.stamp(&mut record));
        stamp.into_iter().for_each(|stamp| stamp.write_to(&mut record));
        seal.close(Kind::Beat, place, &mut record);
        record
    }

    /// Reads a sector.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn decode(seal: &Seal, place: u64, record: &[u8]) -> Result<Self, Flaw> {
        Self::decode_with(seal, place, record).map(|(beat, _)| beat)
    }

    /// Reads a sector, and the tolerance if it states one.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn decode_with(seal: &Seal, place: u64, record: &[u8]) -> Result<(Self, Option<Tolerance>), Flaw> {
        let body = seal.open(Kind::Beat, place, record)?;
        let (raw, _) = RawBeat::read_from_prefix(body).map_err(|_| Flaw::Short)?;
        let state =
            [State::Founding, State::Member, State::Frozen, State::Clean, State::Drained, State::DrainedInDoubt]
                .into_iter()
                .find(|state| *state as u8 == raw.state)
                .ok_or(Flaw::Field("state"))?;
        let beat = Self {
            nonce: Nonce(raw.nonce.get()),
            generation: Generation(raw.generation.get()),
            sequence: raw.sequence.get(),
            state,
            lease: Lease::from_ms(raw.lease_ms.get()).ok_or(Flaw::Field("lease"))?,
            hears: SlotSet(u128::from_be_bytes(raw.hears)),
            epoch: raw.epoch.get(),
            latency: Span(u64::from(raw.latency_us.get())),
            person: Person::from_raw(&raw.person)?,
        };
        Ok((beat, raw.tolerance.decode()?))
    }
}
