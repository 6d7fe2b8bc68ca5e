//! Join requests, with which nodes ask for admission. The sectors have no owner: a joining node that finds another
//! node's request in the sector that it chose moves to a different one.

use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::descriptor::{NodeDescriptor, RawNodeDescriptor};
use super::layout::SECTOR_BYTES;
use super::reboot::EndedByReboot;
use super::release::LunfsVersion;
use super::seal::{Flaw, Kind, Seal, unsealed_record};
use crate::id::{Generation, NodeId, Nonce, SlotNo, SlotSet, Span};

/// The maximum number of incarnations that one join request can report as drained.
pub const DRAINED_COUNT_MAX: usize = 8;

/// A join request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRequest {
    /// The nonce of the joining node.
    pub nonce: Nonce,
    /// Increases with each rewrite, which happens at the heartbeat interval.
    pub sequence: u64,
    /// The members that have replied to the node's membership datagrams within `net_silent`.
    pub reachable: SlotSet,
    /// The duration of the node's previous write and read of the area.
    pub latency: Span,
    /// The node has been admitted or has given up, so members must not admit this request.
    pub withdrawn: bool,
    /// Incarnations that can never write again: earlier ones of this process, and those of same-host processes that
    /// have exited. At most [`DRAINED_COUNT_MAX`]. The statement stays true however old the request is.
    pub drained: Vec<NodeId>,
    /// For each entry of `drained`: whether a write of its register failed and may still reach the disk.
    pub in_doubt: Vec<bool>,
    /// The node descriptor of the joining node.
    pub descriptor: NodeDescriptor,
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
struct RawJoinRequest {
    nonce: U64,
    sequence: U64,
    reachable: [u8; 16],
    latency_us: U32,
    withdrawn: u8,
    /// One bit for each entry of `drained`, starting with the lowest bit.
    in_doubt: u8,
    drained_count: u8,
    pad: u8,
    drained: [RawNode; DRAINED_COUNT_MAX],
    descriptor: RawNodeDescriptor,
}

const _: () = assert!(size_of::<RawJoinRequest>() == 488);

/// The offset of the byte that is 1 if the host has no network link. Releases up to 0.2.0 write 0.
pub(crate) const LACKS_LINK_AT: usize = 1023;

impl JoinRequest {
    /// Encodes the sealed sector that belongs at `offset` in the area.
    #[must_use]
    pub fn encode(&self, seal: &Seal, offset: u64) -> Vec<u8> {
        self.encode_full(None, &[], false, seal, offset)
    }

    /// As `encode`, with the node's version, the incarnations that its reboot has ended, and its link state.
    pub(crate) fn encode_full(
        &self,
        version: Option<LunfsVersion>,
        ended: &[EndedByReboot],
        lacks_link: bool,
        seal: &Seal,
        offset: u64,
    ) -> Vec<u8> {
        let mut drained = [RawNode::new_zeroed(); DRAINED_COUNT_MAX];
        for (raw, node) in drained.iter_mut().zip(&self.drained) {
            *raw = RawNode {
                slot: node.slot.0,
                pad: [0; 3],
                generation: node.generation.0.into(),
                nonce: node.nonce.0.into(),
            };
        }
        let raw = RawJoinRequest {
            nonce: self.nonce.0.into(),
            sequence: self.sequence.into(),
            reachable: self.reachable.0.to_be_bytes(),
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
            descriptor: self.descriptor.to_raw(),
        };
        let mut record = unsealed_record(SECTOR_BYTES, raw.as_bytes());
        if let Some(version) = version {
            version.write_to(&mut record);
        }
        EndedByReboot::write(ended, &mut record);
        if let Some(byte) = record.get_mut(LACKS_LINK_AT) {
            *byte = lacks_link.into();
        }
        seal.close(Kind::Claim, offset, &mut record);
        record
    }

    /// Decodes the sector that was read at `offset` in the area.
    ///
    /// # Errors
    /// The first check that the record fails.
    pub fn decode(seal: &Seal, offset: u64, record: &[u8]) -> Result<Self, Flaw> {
        let body = seal.open(Kind::Claim, offset, record)?;
        let (raw, _) = RawJoinRequest::read_from_prefix(body).map_err(|_| Flaw::Short)?;
        let drained = raw.drained.get(..usize::from(raw.drained_count)).ok_or(Flaw::Field("number of generations"))?;
        Ok(Self {
            nonce: Nonce(raw.nonce.get()),
            sequence: raw.sequence.get(),
            reachable: SlotSet(u128::from_be_bytes(raw.reachable)),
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
            descriptor: NodeDescriptor::from_raw(&raw.descriptor)?,
        })
    }
}
