//! Claim sectors: nodes that want to join. Anybody may write any of them; who finds another's claim in his takes another.

use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::layout::SECTOR_BYTES;
use super::person::{Person, RawPerson};
use super::reboot::Ended;
use super::release::Version;
use super::seal::{Flaw, Kind, Seal, record_of};
use crate::id::{Generation, NodeId, Nonce, SlotNo, SlotSet, Span};

/// Most generations of which one claim can tell that they are over.
pub const DRAINED_COUNT_MAX: usize = 8;

/// A claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// Whose.
    pub nonce: Nonce,
    /// Rises with each beat.
    pub sequence: u64,
    /// Who has answered it on the network in the last moments.
    pub hears: SlotSet,
    /// How long the last beat took.
    pub latency: Span,
    /// It is not wanted any more.
    pub withdrawn: bool,
    /// Generations that are certain to write nothing any more: what this process was before it was evicted, and processes
    /// of its host that have exited. At most [`DRAINED_COUNT_MAX`]. True for ever, also when the claim is long past.
    pub drained: Vec<NodeId>,
    /// For each of them, in their order: a write of its register failed, and may land late.
    pub in_doubt: Vec<bool>,
    /// Who it is.
    pub person: Person,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawNode {
    slot: u8,
    pad: [u8; 3],
    generation: U32,
    nonce: U64,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawClaim {
    nonce: U64,
    sequence: U64,
    hears: [u8; 16],
    latency_us: U32,
    withdrawn: u8,
    /// A bit for each of `drained`, the lowest for the first.
    in_doubt: u8,
    drained_count: u8,
    pad: u8,
    drained: [RawNode; DRAINED_COUNT_MAX],
    person: RawPerson,
}

const _: () = assert!(size_of::<RawClaim>() == 488);

/// This byte is 1 if the host has no network link. Releases up to 0.2.0 write 0.
pub(crate) const LACKS_LINK_AT: usize = 1023;

impl Claim {
    /// The sector, for `place`.
    #[must_use]
    pub fn encode(&self, seal: &Seal, place: u64) -> Vec<u8> {
        self.encode_as(None, &[], false, seal, place)
    }

    /// The same for a node that may state its version, a reboot and its link.
    pub(crate) fn encode_as(
        &self,
        version: Option<Version>,
        ended: &[Ended],
        lacks_link: bool,
        seal: &Seal,
        place: u64,
    ) -> Vec<u8> {
        let none = RawNode { slot: 0, pad: [0; 3], generation: 0.into(), nonce: 0.into() };
        let mut drained = [none; DRAINED_COUNT_MAX];
        for (raw, node) in drained.iter_mut().zip(&self.drained) {
            *raw = RawNode {
                slot: node.slot.0,
                pad: [0; 3],
                generation: node.generation.0.into(),
                nonce: node.nonce.0.into(),
            };
        }
        let raw = RawClaim {
            nonce: self.nonce.0.into(),
            sequence: self.sequence.into(),
            hears: self.hears.0.to_be_bytes(),
            latency_us: U32::new(u32::try_from(self.latency.0).unwrap_or(u32::MAX)),
            withdrawn: u8::from(self.withdrawn),
            in_doubt: self
                .in_doubt
                .iter()
                .take(DRAINED_COUNT_MAX)
                .rev()
                .fold(0, |bits, bit| bits << 1 | u8::from(*bit)),
            drained_count: u8::try_from(self.drained.len().min(DRAINED_COUNT_MAX)).unwrap_or(0),
            pad: 0,
            drained,
            person: self.person.to_raw(),
        };
        let mut record = record_of(SECTOR_BYTES, &raw);
        version.into_iter().for_each(|version| version.stamp(&mut record));
        Ended::write(ended, &mut record);
        record.get_mut(LACKS_LINK_AT).into_iter().for_each(|byte| *byte = lacks_link.into());
        seal.close(Kind::Claim, place, &mut record);
        record
    }

    /// Reads a sector.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn decode(seal: &Seal, place: u64, record: &[u8]) -> Result<Self, Flaw> {
        let body = seal.open(Kind::Claim, place, record)?;
        let (raw, _) = RawClaim::read_from_prefix(body).map_err(|_| Flaw::Short)?;
        let drained = raw.drained.get(..usize::from(raw.drained_count)).ok_or(Flaw::Field("number of generations"))?;
        Ok(Self {
            nonce: Nonce(raw.nonce.get()),
            sequence: raw.sequence.get(),
            hears: SlotSet(u128::from_be_bytes(raw.hears)),
            latency: Span(u64::from(raw.latency_us.get())),
            withdrawn: raw.withdrawn != 0,
            drained: drained
                .iter()
                .map(|raw| NodeId {
                    slot: SlotNo(raw.slot),
                    generation: Generation(raw.generation.get()),
                    nonce: Nonce(raw.nonce.get()),
                })
                .collect(),
            in_doubt: (0..drained.len()).map(|index| raw.in_doubt >> index & 1 != 0).collect(),
            person: Person::from_raw(&raw.person)?,
        })
    }
}
