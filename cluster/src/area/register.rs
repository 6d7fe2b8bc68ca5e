//! The register of a slot: its owner's Disk Paxos state, and the last epoch that the owner knows to be decided.
//!
//! Two copies are written alternately. A torn write destroys only the copy with the older sequence number, so an
//! acknowledged write is never lost.

use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::descriptor::{NodeDescriptor, RawNodeDescriptor};
use super::layout::{REGISTER_BYTES, SECTOR_BYTES};
use super::seal::{Flaw, Kind, Seal};
use crate::epoch::{Epoch, FencingConfirmation, MEMBER_COUNT_MAX, Victim};
use crate::id::{Generation, NodeId, Nonce, SLOT_COUNT_MAX, SlotNo, SlotSet};
use crate::paxos;
use crate::times::Lease;

/// One decoded copy of a slot's register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterRecord {
    /// Increases with each write. The lowest bit selects the copy.
    pub sequence: u64,
    /// The nonce of the incarnation that wrote it.
    pub nonce: Nonce,
    /// The writer's node descriptor. It is repeated here because a late write of an earlier owner may overwrite the
    /// heartbeat, and peers need the descriptor to fence the writer.
    pub descriptor: NodeDescriptor,
    /// The writer's Paxos state for deciding the next epoch.
    pub paxos: paxos::Register<Epoch>,
    /// The last epoch that the writer knows to be decided.
    pub decided: Epoch,
}

impl RegisterRecord {
    /// The register of a slot that was never written.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            sequence: 0,
            nonce: Nonce(0),
            descriptor: NodeDescriptor::default(),
            paxos: paxos::Register::empty(0),
            decided: Epoch::none(Lease::DEFAULT),
        }
    }

    /// The copy, 0 or 1, in which this record is stored.
    #[must_use]
    pub fn copy(&self) -> u8 {
        u8::from(self.sequence % 2 == 1)
    }

    /// Decodes the newer valid copy. `slot` holds the whole slot, starting with its heartbeat, and `offset` is its
    /// position in the area. A torn copy counts as never written.
    ///
    /// # Errors
    /// Both copies are invalid and neither is empty. Such a register is unreadable rather than unused, and the caller
    /// must conclude nothing from it.
    pub fn of_slot(seal: &Seal, offset: u64, slot: &[u8]) -> Result<Self, Flaw> {
        let copy = |number: u64| {
            let at = SECTOR_BYTES + number * REGISTER_BYTES;
            let start = usize::try_from(at).map_err(|_| Flaw::Short)?;
            let end = usize::try_from(at + REGISTER_BYTES).map_err(|_| Flaw::Short)?;
            Self::decode(seal, offset.saturating_add(at), slot.get(start..end).ok_or(Flaw::Short)?)
        };
        match (copy(0), copy(1)) {
            (Ok(a), Ok(b)) => Ok(if a.sequence > b.sequence { a } else { b }),
            (Ok(one), Err(_)) | (Err(_), Ok(one)) => Ok(one),
            (Err(Flaw::Empty), Err(_)) | (Err(_), Err(Flaw::Empty)) => Ok(Self::empty()),
            (Err(flaw), Err(_)) => Err(flaw),
        }
    }

    /// Encodes the sealed copy that belongs at `offset` in the area.
    #[must_use]
    pub fn encode(&self, seal: &Seal, offset: u64) -> Vec<u8> {
        let raw = RawRegister {
            sequence: self.sequence.into(),
            nonce: self.nonce.0.into(),
            instance: self.paxos.instance.into(),
            promised: self.paxos.promised.into(),
            accepted: self.paxos.accepted.as_ref().map_or(0, |(ballot, _)| *ballot).into(),
            value: RawEpoch::from(self.paxos.accepted.as_ref().map_or(&self.decided, |(_, value)| value)),
            decided: RawEpoch::from(&self.decided),
            descriptor: self.descriptor.to_raw(),
        };
        seal.record(Kind::Register, offset, REGISTER_BYTES, raw.as_bytes())
    }

    /// Decodes the copy that was read at `offset` in the area.
    ///
    /// # Errors
    /// The first check that the record fails.
    pub fn decode(seal: &Seal, offset: u64, record: &[u8]) -> Result<Self, Flaw> {
        let body = seal.open(Kind::Register, offset, record)?;
        let (raw, _) = RawRegister::read_from_prefix(body).map_err(|_| Flaw::Short)?;
        let value = Epoch::try_from(&raw.value)?;
        let accepted = raw.accepted.get();
        Ok(Self {
            sequence: raw.sequence.get(),
            nonce: Nonce(raw.nonce.get()),
            descriptor: NodeDescriptor::from_raw(&raw.descriptor)?,
            paxos: paxos::Register {
                instance: raw.instance.get(),
                promised: raw.promised.get(),
                accepted: (accepted != 0).then_some((accepted, value)),
            },
            decided: Epoch::try_from(&raw.decided)?,
        })
    }
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawMember {
    slot: u8,
    /// 1 if the member is leaving.
    is_leaving: u8,
    pad: [u8; 2],
    generation: U32,
    nonce: U64,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawVictim {
    slot: u8,
    /// The fencing confirmation, a [`FencingConfirmation`]; 0 if the victim is not fenced yet.
    confirmation: u8,
    /// The slot of the member that recovers its journal; 0 while the victim is not fenced.
    recoverer: u8,
    pad: u8,
    generation: U32,
    nonce: U64,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawEpoch {
    number: U64,
    lease_ms: U32,
    member_count: u8,
    victim_count: u8,
    pad: [u8; 2],
    members: [RawMember; MEMBER_COUNT_MAX],
    victims: [RawVictim; SLOT_COUNT_MAX],
    generations: [U32; SLOT_COUNT_MAX],
    vacant: [u8; 16],
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawRegister {
    sequence: U64,
    nonce: U64,
    instance: U64,
    /// The highest ballot that the writer has started.
    promised: U64,
    /// Ballot of `value`; 0: no value was accepted.
    accepted: U64,
    /// The accepted proposal. Meaningless while `accepted` is 0.
    value: RawEpoch,
    decided: RawEpoch,
    descriptor: RawNodeDescriptor,
}

const _: () = assert!(size_of::<RawEpoch>() == 3616);
const _: () = assert!(size_of::<RawRegister>() == 7592);

impl From<&Epoch> for RawEpoch {
    fn from(epoch: &Epoch) -> Self {
        let mut members = [RawMember::new_zeroed(); MEMBER_COUNT_MAX];
        let mut victims = [RawVictim::new_zeroed(); SLOT_COUNT_MAX];
        for (raw, node) in members.iter_mut().zip(&epoch.members) {
            *raw = RawMember {
                slot: node.slot.0,
                is_leaving: u8::from(epoch.leaving.contains(node.slot)),
                pad: [0; 2],
                generation: node.generation.0.into(),
                nonce: node.nonce.0.into(),
            };
        }
        for (raw, victim) in victims.iter_mut().zip(&epoch.victims) {
            *raw = RawVictim {
                slot: victim.node.slot.0,
                confirmation: victim.fenced.map_or(0, |(confirmation, _)| confirmation as u8),
                recoverer: victim.fenced.map_or(0, |(_, slot)| slot.0),
                pad: 0,
                generation: victim.node.generation.0.into(),
                nonce: victim.node.nonce.0.into(),
            };
        }
        Self {
            number: epoch.number.into(),
            lease_ms: epoch.lease.as_ms().into(),
            member_count: u8::try_from(epoch.members.len()).unwrap_or(u8::MAX),
            victim_count: u8::try_from(epoch.victims.len()).unwrap_or(u8::MAX),
            pad: [0; 2],
            members,
            victims,
            generations: epoch.generations.map(|generation| generation.0.into()),
            vacant: epoch.vacant.0.to_be_bytes(),
        }
    }
}

impl TryFrom<&RawEpoch> for Epoch {
    type Error = Flaw;

    fn try_from(raw: &RawEpoch) -> Result<Self, Flaw> {
        let members = raw.members.get(..usize::from(raw.member_count)).ok_or(Flaw::Field("number of members"))?;
        let victims = raw.victims.get(..usize::from(raw.victim_count)).ok_or(Flaw::Field("number of victims"))?;
        let node = |slot: u8, generation: U32, nonce: U64| NodeId {
            slot: SlotNo(slot),
            generation: Generation(generation.get()),
            nonce: Nonce(nonce.get()),
        };
        let victim = |raw: &RawVictim| {
            let fenced = match raw.confirmation {
                0 => None,
                number => {
                    let confirmation =
                        FencingConfirmation::ALL.into_iter().find(|confirmation| *confirmation as u8 == number);
                    Some((confirmation.ok_or(Flaw::Field("proof"))?, SlotNo(raw.recoverer)))
                }
            };
            Ok(Victim { node: node(raw.slot, raw.generation, raw.nonce), fenced })
        };
        let epoch = Self {
            number: raw.number.get(),
            lease: Lease::from_ms(raw.lease_ms.get()).ok_or(Flaw::Field("lease"))?,
            members: members.iter().map(|raw| node(raw.slot, raw.generation, raw.nonce)).collect(),
            leaving: members.iter().filter(|raw| raw.is_leaving != 0).map(|raw| SlotNo(raw.slot)).collect(),
            victims: victims.iter().map(victim).collect::<Result<_, _>>()?,
            generations: raw.generations.map(|generation| Generation(generation.get())),
            vacant: SlotSet(u128::from_be_bytes(raw.vacant)),
        };
        if epoch.is_consistent() { Ok(epoch) } else { Err(Flaw::Field("list of members")) }
    }
}
