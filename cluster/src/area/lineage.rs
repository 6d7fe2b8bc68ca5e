//! The *lineage* of a slot: its recent owners, each with its last heartbeat. Lineages distinguish a disk from a
//! snapshot of it, and from a copy that has been mounted since, although all have the same UUID.
//!
//! Each heartbeat repeats the lineage that its node found in the slot. Releases up to 0.2.0 write none, which only
//! shortens it: a disk is rejected on evidence, never for the lack of it.

use block::device::DeviceError;
use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::Area;
use super::heartbeat::{Heartbeat, State};
use super::layout::SECTOR_BYTES;
use super::register::RegisterRecord;
use super::seal::{Flaw, Seal};
use super::survey::range;
use crate::engine::io::Piece;
use crate::id::{Generation, NodeId, Nonce, SlotNo};

/// The offset of the [`LineageStamp`] in a heartbeat.
const STAMP_AT: usize = 456;
const PREDECESSORS_MAX: usize = 128;

/// Values of `role`. Older releases leave it 0.
const READER: u8 = 1;
const WRITER: u8 = 2;

/// Identifies a heartbeat that the disk has acknowledged. Every later state of that disk holds this heartbeat, or a
/// successor of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    pub(crate) node: NodeId,
    pub(crate) sequence: u64,
}

impl Mark {
    /// The incarnation that wrote the heartbeat.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The form in which a mark is stored and sent. The first word is not 0, and differs for each incarnation.
    #[must_use]
    pub fn to_words(self) -> [u64; 3] {
        [self.node.nonce.0, u64::from(self.node.slot.0) << 32 | u64::from(self.node.generation.0), self.sequence]
    }

    /// The reverse of [`Mark::to_words`].
    #[must_use]
    pub fn from_words([nonce, slot_and_generation, sequence]: [u64; 3]) -> Option<Self> {
        let slot = u8::try_from(slot_and_generation >> 32).ok()?;
        let generation = u32::try_from(slot_and_generation % (1 << 32)).ok()?;
        let node = NodeId { slot: SlotNo(slot), generation: Generation(generation), nonce: Nonce(nonce) };
        (nonce != 0).then_some(Self { node, sequence })
    }
}

/// An incarnation that has owned a slot, with the sequence number of its last heartbeat.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct SlotOwner {
    nonce: U64,
    sequence: U64,
    generation: U32,
    role: u8,
    pad: [u8; 3],
}

impl SlotOwner {
    fn new(nonce: Nonce, generation: u32, sequence: u64, role: u8) -> Self {
        Self { nonce: nonce.0.into(), sequence: sequence.into(), generation: generation.into(), role, pad: [0; 3] }
    }

    fn mark(&self, slot: SlotNo) -> Mark {
        let node = NodeId { slot, generation: Generation(self.generation.get()), nonce: Nonce(self.nonce.get()) };
        Mark { node, sequence: self.sequence.get() }
    }
}

/// The lineage fields of a heartbeat. Those that change lie in the first 512 bytes of the sector, which no disk tears.
#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct LineageStamp {
    /// The sequence number of the node's [`Mark`]; 0 before its first lease.
    mark_sequence: U64,
    role: u8,
    pad: [u8; 47],
    /// The earlier owners of the slot, newest first, followed by zeroes.
    predecessors: [SlotOwner; PREDECESSORS_MAX],
}

impl LineageStamp {
    pub(crate) fn new(inherited: &SlotLineage, mark_sequence: u64, is_writer: bool) -> Self {
        let mut stamp = Self {
            mark_sequence: mark_sequence.into(),
            role: if is_writer { WRITER } else { READER },
            ..Self::new_zeroed()
        };
        for (to, from) in stamp.predecessors.iter_mut().zip(&inherited.owners) {
            *to = *from;
        }
        stamp
    }

    /// Writes the stamp into a heartbeat sector that is not sealed yet.
    pub(super) fn write_to(&self, sector: &mut [u8]) {
        self.write_to_prefix(sector.get_mut(STAMP_AT..).unwrap_or_default()).ok();
    }

    fn of(sector: &[u8]) -> Option<&Self> {
        Some(Self::ref_from_prefix(sector.get(STAMP_AT..)?).ok()?.0)
    }
}

/// The owners of one slot.
#[derive(Debug, Clone, Default)]
pub(crate) struct SlotLineage {
    /// The newest first. No incarnation that had a lease is missing between them.
    owners: Vec<SlotOwner>,
    is_unused: bool,
    /// The mark that the last owner has stated.
    pub(crate) stated_mark: Option<Mark>,
}

impl SlotLineage {
    /// Decodes the lineage from `bytes`, the whole slot at `offset` in the area.
    pub(crate) fn decode(seal: &Seal, slot: SlotNo, offset: u64, bytes: &[u8]) -> Self {
        let heartbeat = Heartbeat::decode(seal, offset, bytes.get(range(0, SECTOR_BYTES)).unwrap_or_default());
        Self::of(slot, bytes, &heartbeat, &RegisterRecord::of_slot(seal, offset, bytes))
    }

    /// As `decode`, with the heartbeat and the register already decoded from `bytes`.
    pub(crate) fn of(
        slot: SlotNo,
        bytes: &[u8],
        heartbeat: &Result<Heartbeat, Flaw>,
        register: &Result<RegisterRecord, Flaw>,
    ) -> Self {
        let mut lineage = Self { is_unused: matches!(heartbeat, Err(Flaw::Empty)), ..Self::default() };
        if let (Ok(heartbeat), Some(stamp)) = (heartbeat, LineageStamp::of(bytes)) {
            let role = if stamp.role == 0 && heartbeat.state != State::Bootstrapping { WRITER } else { stamp.role };
            let last = SlotOwner::new(heartbeat.nonce, heartbeat.generation.0, heartbeat.sequence, role);
            let predecessors = stamp.predecessors.iter().copied().take_while(|owner| owner.nonce != 0);
            lineage.owners = std::iter::once(last).chain(predecessors).collect();
            lineage.stated_mark =
                (stamp.mark_sequence != 0).then(|| Mark { sequence: stamp.mark_sequence.get(), ..last.mark(slot) });
        }
        let Some(register) = register.as_ref().ok().filter(|register| register.nonce != Nonce(0)) else {
            return lineage;
        };
        // A bootstrapping node signs its register before any epoch records its generation.
        let is_listed = register.decided.member_by_nonce(register.nonce).is_some();
        let generation = register.decided.generation(slot).0.saturating_add((!is_listed).into());
        let signer = SlotOwner::new(register.nonce, generation, u64::MAX, READER);
        if lineage.owners.is_empty() || !lineage.holds(Mark { sequence: 0, ..signer.mark(slot) }) {
            // The heartbeat is torn, or a late write of another node has replaced it. Only the register shows the
            // owner.
            return Self { owners: vec![signer], ..Self::default() };
        }
        lineage
    }

    /// Whether the slot has had a later heartbeat of the incarnation in `mark`.
    pub(crate) fn is_beyond(&self, mark: Mark) -> bool {
        // An owner that only the register shows has no known heartbeat.
        let is_later = |sequence| sequence > mark.sequence && sequence != u64::MAX;
        self.owners.iter().any(|owner| owner.nonce == mark.node.nonce.0 && is_later(owner.sequence.get()))
    }

    /// False if the disk is older than `mark`, or has diverged from the disk that held it. `mark` must belong to this
    /// slot.
    pub(crate) fn holds(&self, mark: Mark) -> bool {
        match self.owners.iter().find(|owner| owner.nonce == mark.node.nonce.0) {
            Some(owner) => owner.sequence >= mark.sequence,
            None => !self.is_unused && self.owners.iter().all(|owner| owner.generation > mark.node.generation.0),
        }
    }
}

/// The lineages of all slots of a disk.
#[derive(Debug)]
pub struct DiskLineage(Vec<(SlotNo, SlotLineage)>);

impl DiskLineage {
    /// Reads all slots. Nodes may be writing meanwhile.
    ///
    /// # Errors
    /// The read failed.
    pub async fn read(area: &Area) -> Result<Self, DeviceError> {
        let seal = &area.header().seal;
        let layout = &area.header().layout;
        let slots = layout.all_slots().zip(area.read(&Vec::from_iter(layout.all_slots().map(Piece::Slot))).await?);
        Ok(Self(
            slots.map(|(slot, bytes)| (slot, SlotLineage::decode(seal, slot, layout.slot(slot), &bytes))).collect(),
        ))
    }

    /// Whether the disk holds `mark`, which must have existed before the lineages were read.
    #[must_use]
    pub fn holds(&self, mark: Mark) -> bool {
        self.0.iter().any(|(slot, lineage)| *slot == mark.node.slot && lineage.holds(mark))
    }

    /// Whether the disk holds all writable mounts of `earlier`, which was read first and may be the same disk.
    #[must_use]
    pub fn includes(&self, earlier: &Self) -> bool {
        earlier.0.iter().all(|(slot, lineage)| {
            lineage.owners.iter().filter(|owner| owner.role == WRITER).all(|owner| self.holds(owner.mark(*slot)))
        })
    }
}

#[cfg(test)]
#[path = "lineage_test.rs"]
mod tests;
