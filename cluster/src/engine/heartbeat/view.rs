//! Caches the cluster area as this node last read it, and tracks how long each heartbeat and join request has been
//! unchanged.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::area::descriptor::NodeDescriptor;
use crate::area::heartbeat::{Heartbeat, State, TieBreakFlags};
use crate::area::join_request::{JoinRequest, LACKS_LINK_AT};
use crate::area::layout::SECTOR_BYTES;
use crate::area::lineage::SlotLineage;
use crate::area::reboot::EndedByReboot;
use crate::area::register::RegisterRecord;
use crate::area::release::LunfsVersion;
use crate::area::seal::Flaw;
use crate::area::tolerance::Tolerance;
use crate::engine::io::{Config, Piece};
use crate::epoch::Epoch;
use crate::id::{Generation, NodeId, Nonce, SlotNo, SlotSet, Span, Tick};

/// A slot as last read.
#[derive(Debug, Clone)]
pub(crate) struct SlotView {
    bytes: Vec<u8>,
    /// The decoded heartbeat sector.
    pub(crate) heartbeat: Result<Heartbeat, Flaw>,
    /// The stall tolerance that the heartbeat states.
    pub(crate) tolerance: Option<Tolerance>,
    /// The lunfs version that the heartbeat states.
    version: LunfsVersion,
    /// The decoded Paxos register.
    pub(crate) register: Result<RegisterRecord, Flaw>,
    pub(crate) lineage: SlotLineage,
    /// When the current heartbeat was first read, or the observation restarted.
    changed_at: Tick,
    /// When the last read of the slot began.
    read_began: Tick,
    /// How often the heartbeat was seen to change since the observation began.
    advances: u32,
    /// When the heartbeat was last seen to change. A restart of the observation keeps this.
    advanced_at: Option<Tick>,
    /// Since when the heartbeats have said that the node is suspended ([`State::Suspended`]).
    suspended_since: Option<Tick>,
}

/// A join request sector as last read.
#[derive(Debug, Clone)]
pub(crate) struct JoinRequestView {
    bytes: Vec<u8>,
    /// The decoded request.
    pub(crate) request: Result<JoinRequest, Flaw>,
    changed_at: Tick,
    advances: u32,
}

/// The slots and join request sectors as last read.
#[derive(Debug, Default)]
pub(crate) struct AreaView {
    slots: BTreeMap<SlotNo, SlotView>,
    join_requests: Vec<JoinRequestView>,
    /// When the last successful read began.
    pub(crate) read_began: Tick,
    /// When the last read of all join requests began.
    pub(crate) join_requests_read_began: Tick,
    /// When the last successful read completed.
    pub(crate) read_at: Option<Tick>,
    /// Since when the area has been observed without a gap.
    pub(crate) observed_since: Tick,
}

impl AreaView {
    /// Applies the `pieces` of a read. If the previous read is more than `gap` ago, the observation restarts, because a
    /// record may have changed unseen.
    pub(crate) fn update(
        &mut self,
        config: &Config,
        gap: Span,
        pieces: &[Piece],
        bytes: Vec<Vec<u8>>,
        began: Tick,
        now: Tick,
    ) {
        self.note_read(gap, began, now);
        for (piece, bytes) in pieces.iter().zip(bytes) {
            match piece {
                Piece::Slot(slot) => self.update_slot(config, *slot, bytes, began, now),
                Piece::Claims => {
                    self.join_requests_read_began = began;
                    self.update_join_requests(config, &bytes, now);
                }
                Piece::Ring(_) => {}
            }
        }
    }

    /// Notes a read that began at `began` and is about to be applied.
    pub(crate) fn note_read(&mut self, gap: Span, began: Tick, now: Tick) {
        if self.read_at.is_none_or(|last| now.since(last) > gap) {
            self.restart_observation(now);
        }
        self.read_began = began;
        self.read_at = Some(now);
    }

    /// Applies the heartbeat sector of a slot that was read before. Its register stays as it was read then.
    pub(crate) fn update_heartbeat(&mut self, config: &Config, slot: SlotNo, sector: &[u8], began: Tick, now: Tick) {
        if let Some(old) = self.slots.get(&slot) {
            let bytes = [sector, register_part(&old.bytes)].concat();
            self.update_slot(config, slot, bytes, began, now);
        }
    }

    /// Whether the join request sectors from `first` on were last read as `bytes`.
    pub(crate) fn join_requests_equal(&self, first: u16, bytes: &[u8]) -> bool {
        let mut known = self.join_requests.iter().skip(first.into());
        let len = usize::try_from(SECTOR_BYTES).unwrap_or(usize::MAX);
        bytes.chunks(len).all(|sector| known.next().is_some_and(|view| view.bytes == sector))
    }

    /// When a join request or the heartbeat of a slot outside `members` was last seen to change.
    pub(crate) fn outside_changed_at(&self, members: SlotSet) -> Tick {
        let slots = self.slots().filter(|(slot, _)| !members.contains(*slot)).map(|(_, view)| view.changed_at);
        slots.chain(self.join_requests.iter().map(|view| view.changed_at)).max().unwrap_or_default()
    }

    /// Restarts the observation: every record counts as unchanged only from `now` on.
    pub(crate) fn restart_observation(&mut self, now: Tick) {
        self.observed_since = now;
        for slot in self.slots.values_mut() {
            slot.changed_at = now;
            slot.advances = 0;
            slot.suspended_since = slot.suspended_since.map(|_| now);
        }
        for request in &mut self.join_requests {
            request.changed_at = now;
            request.advances = 0;
        }
    }

    /// Whether the heartbeat sector in `bytes` differs from the one last read from `slot`.
    pub(crate) fn has_new_heartbeat(&self, slot: SlotNo, bytes: &[u8]) -> bool {
        self.slots.get(&slot).is_none_or(|view| heartbeat_part(&view.bytes) != heartbeat_part(bytes))
    }

    /// Applies a slot that was read outside the heartbeat cycle.
    pub(crate) fn refresh_slot(&mut self, config: &Config, slot: SlotNo, bytes: &[u8], now: Tick) {
        self.update_slot(config, slot, bytes.to_vec(), self.read_began, now);
    }

    fn update_slot(&mut self, config: &Config, slot: SlotNo, bytes: Vec<u8>, began: Tick, now: Tick) {
        if let Some(old) = self.slots.get_mut(&slot)
            && old.bytes == bytes
        {
            old.read_began = began;
            return;
        }
        let offset = config.layout.slot(slot);
        let (heartbeat, tolerance) = match Heartbeat::decode_with(&config.seal, offset, heartbeat_part(&bytes)) {
            Ok((heartbeat, tolerance)) => (Ok(heartbeat), tolerance),
            Err(flaw) => (Err(flaw), None),
        };
        let version = LunfsVersion::of_sector(heartbeat_part(&bytes));
        let Some(old) = self.slots.remove(&slot) else {
            let register = RegisterRecord::of_slot(&config.seal, offset, &bytes);
            let suspended_since = is_suspended(&heartbeat).then_some(now);
            let view = SlotView {
                lineage: SlotLineage::of(slot, &bytes, &heartbeat, &register),
                bytes,
                heartbeat,
                tolerance,
                version,
                register,
                changed_at: now,
                read_began: began,
                advances: 0,
                advanced_at: None,
                suspended_since,
            };
            self.slots.insert(slot, view);
            return;
        };
        // Registers change far less often than heartbeats, so an unchanged one is not decoded again.
        let same_register = register_part(&old.bytes) == register_part(&bytes);
        let register = if same_register { old.register } else { RegisterRecord::of_slot(&config.seal, offset, &bytes) };
        let lineage = SlotLineage::of(slot, &bytes, &heartbeat, &register);
        // A torn heartbeat is being written. The previous one stays valid, and this counts as no change.
        let is_torn = matches!(heartbeat, Err(Flaw::Torn));
        let (same_owner, same_heartbeat) = match (&old.heartbeat, &heartbeat) {
            (Ok(a), Ok(b)) => (a.nonce == b.nonce, (a.nonce, a.sequence) == (b.nonce, b.sequence)),
            _ => (is_torn, is_torn),
        };
        let (heartbeat, tolerance, version) =
            if is_torn { (old.heartbeat, old.tolerance, old.version) } else { (heartbeat, tolerance, version) };
        let (changed_at, advances, advanced_at) = if same_heartbeat {
            (old.changed_at, old.advances, old.advanced_at)
        } else {
            (now, old.advances.saturating_add(1), Some(now))
        };
        let before = old.suspended_since.filter(|_| same_owner);
        let suspended_since = is_suspended(&heartbeat).then(|| before.unwrap_or(now));
        let view = SlotView {
            bytes,
            heartbeat,
            tolerance,
            version,
            register,
            lineage,
            changed_at,
            read_began: began,
            advances,
            advanced_at,
            suspended_since,
        };
        self.slots.insert(slot, view);
    }

    /// The register in the `bytes` of a slot, which may differ from those in the view.
    pub(crate) fn register_in(
        &self,
        config: &Config,
        slot: SlotNo,
        bytes: &[u8],
    ) -> Result<Cow<'_, RegisterRecord>, Flaw> {
        match self.slots.get(&slot) {
            Some(view) if register_part(&view.bytes) == register_part(bytes) => {
                view.register.as_ref().map(Cow::Borrowed).map_err(|flaw| *flaw)
            }
            _ => RegisterRecord::of_slot(&config.seal, config.layout.slot(slot), bytes).map(Cow::Owned),
        }
    }

    /// The same for the lineage.
    pub(crate) fn lineage_in(&self, config: &Config, slot: SlotNo, bytes: &[u8]) -> SlotLineage {
        match self.slots.get(&slot) {
            Some(view) if view.bytes == bytes => view.lineage.clone(),
            _ => SlotLineage::decode(&config.seal, slot, config.layout.slot(slot), bytes),
        }
    }

    fn update_join_requests(&mut self, config: &Config, bytes: &[u8], now: Tick) {
        let len = usize::try_from(SECTOR_BYTES).unwrap_or(usize::MAX);
        for (index, sector) in (0_u16..config.layout.claim_count).zip(bytes.chunks_exact(len)) {
            let old = self.join_requests.get_mut(usize::from(index));
            if old.as_ref().is_some_and(|old| old.bytes == sector) {
                continue;
            }
            let request = JoinRequest::decode(&config.seal, config.layout.join_request(index), sector);
            let bytes = sector.to_vec();
            match old {
                None => self.join_requests.push(JoinRequestView { bytes, request, changed_at: now, advances: 0 }),
                Some(old) if old.request == request => old.bytes = bytes,
                Some(old) => {
                    let advances = old.advances.saturating_add(1);
                    *old = JoinRequestView { bytes, request, changed_at: now, advances };
                }
            }
        }
    }

    pub(crate) fn slot(&self, slot: SlotNo) -> Option<&SlotView> {
        self.slots.get(&slot)
    }

    /// All slots that were read.
    pub(crate) fn slots(&self) -> impl Iterator<Item = (SlotNo, &SlotView)> {
        self.slots.iter().map(|(slot, view)| (*slot, view))
    }

    /// All join request sectors, with their indexes.
    pub(crate) fn join_requests(&self) -> impl Iterator<Item = (u16, &JoinRequestView)> {
        (0_u16..).zip(&self.join_requests)
    }

    /// The last heartbeat of exactly this incarnation.
    pub(crate) fn heartbeat_of(&self, node: NodeId) -> Option<&Heartbeat> {
        let heartbeat = self.slot(node.slot)?.heartbeat.as_ref().ok()?;
        (heartbeat.nonce == node.nonce && heartbeat.generation == node.generation).then_some(heartbeat)
    }

    /// The descriptor of the node with this nonce, from its heartbeat or else its join request.
    pub(crate) fn descriptor(&self, nonce: Nonce) -> Option<&NodeDescriptor> {
        let heartbeats = self.slots.values().filter_map(|view| view.heartbeat.as_ref().ok());
        let join_requests = self.join_requests.iter().filter_map(|view| view.request.as_ref().ok());
        let heartbeat =
            heartbeats.filter(|heartbeat| heartbeat.nonce == nonce).map(|heartbeat| &heartbeat.descriptor).next();
        heartbeat.or_else(|| {
            join_requests.filter(|request| request.nonce == nonce).map(|request| &request.descriptor).next()
        })
    }

    /// The version of the node with this nonce, from its heartbeat or else its join request.
    pub(crate) fn version(&self, nonce: Nonce) -> Option<LunfsVersion> {
        let slot = self.slots.values().find(|view| view.heartbeat.as_ref().is_ok_and(|it| it.nonce == nonce));
        let request = || self.join_requests.iter().find(|view| view.is_of(nonce));
        slot.map(|view| view.version).or_else(|| Some(LunfsVersion::of_sector(&request()?.bytes)))
    }

    pub(crate) fn tie_break(&self, slot: SlotNo) -> TieBreakFlags {
        self.slot(slot).map(|view| TieBreakFlags::of_sector(&view.bytes)).unwrap_or_default()
    }

    /// The sequence number of the last heartbeat of this generation.
    pub(crate) fn sequence(&self, slot: SlotNo, generation: Generation) -> Option<u64> {
        let heartbeat = self.slot(slot)?.heartbeat.as_ref().ok()?;
        (heartbeat.generation == generation).then_some(heartbeat.sequence)
    }

    /// The statement that `node` has ended with the heartbeat that was read last.
    pub(crate) fn ended(&self, node: NodeId) -> EndedByReboot {
        EndedByReboot::new(node.nonce, self.sequence(node.slot, node.generation).unwrap_or(0))
    }

    /// The descriptor of exactly this incarnation, from its heartbeat or else its register.
    pub(crate) fn descriptor_of(&self, node: NodeId) -> Option<&NodeDescriptor> {
        let register = self.slot(node.slot)?.register.as_ref().ok();
        let signed = register.filter(|record| record.nonce == node.nonce);
        self.heartbeat_of(node).map(|heartbeat| &heartbeat.descriptor).or(signed.map(|record| &record.descriptor))
    }

    /// How long the heartbeat of a slot is known to have been unchanged, up to the start of its last read.
    pub(crate) fn unchanged_for(&self, slot: SlotNo) -> Span {
        self.slot(slot).map_or(Span(0), |view| view.read_began.since(view.changed_at))
    }

    /// Since when a slot has been observed without a change.
    pub(crate) fn unchanged_since(&self, slot: SlotNo) -> Tick {
        self.slot(slot).map_or(self.read_began, |view| view.changed_at)
    }

    /// How long the owner of a slot is known to have been suspended.
    pub(crate) fn suspended_for(&self, slot: SlotNo) -> Span {
        self.slot(slot).and_then(|view| Some(view.read_began.since(view.suspended_since?))).unwrap_or_default()
    }

    /// Whether any register is signed with this nonce, which has therefore had a slot.
    pub(crate) fn has_signed(&self, nonce: Nonce) -> bool {
        self.slots.values().any(|view| matches!(&view.register, Ok(record) if record.nonce == nonce))
    }

    /// The highest decided epoch of all registers.
    pub(crate) fn decided(&self) -> Option<&Epoch> {
        self.slots
            .values()
            .filter_map(|view| view.register.as_ref().ok())
            .map(|record| &record.decided)
            .max_by_key(|epoch| epoch.number)
    }

    /// `Some` if a join request reports that `node` has drained. The value is whether a write of its register may still
    /// reach the disk.
    pub(crate) fn drained(&self, node: NodeId) -> Option<bool> {
        self.join_requests.iter().filter_map(|view| view.request.as_ref().ok()).find_map(|request| {
            let index = request.drained.iter().position(|drained| *drained == node)?;
            Some(request.in_doubt.get(index).copied().unwrap_or(false))
        })
    }
}

fn is_suspended(heartbeat: &Result<Heartbeat, Flaw>) -> bool {
    matches!(heartbeat, Ok(heartbeat) if heartbeat.state == State::Suspended)
}

/// The heartbeat sector of a slot.
fn heartbeat_part(slot: &[u8]) -> &[u8] {
    usize::try_from(SECTOR_BYTES).ok().and_then(|len| slot.get(..len)).unwrap_or_default()
}

/// Both register copies of a slot.
fn register_part(slot: &[u8]) -> &[u8] {
    usize::try_from(SECTOR_BYTES).ok().and_then(|len| slot.get(len..)).unwrap_or_default()
}

impl SlotView {
    /// Whether the heartbeat was seen to change since the observation began.
    pub(crate) const fn has_advanced(&self) -> bool {
        self.advances > 0
    }

    /// When the heartbeat was last seen to change.
    pub(crate) const fn advanced_at(&self) -> Option<Tick> {
        self.advanced_at
    }
}

impl JoinRequestView {
    /// The request, if it is not withdrawn and was seen to change less than `within` ago.
    pub(crate) fn live(&self, view: &AreaView, within: Span) -> Option<&JoinRequest> {
        let request = self.request.as_ref().ok()?;
        let is_advancing = self.advances > 0 && view.read_began.since(self.changed_at) < within;
        (is_advancing && !request.withdrawn).then_some(request)
    }

    /// Whether the sector may be reused: it holds no valid request, a withdrawn one, or one unchanged for `within`.
    pub(crate) fn is_free(&self, view: &AreaView, within: Span) -> bool {
        match &self.request {
            Ok(request) => request.withdrawn || view.read_began.since(self.changed_at) >= within,
            Err(_) => true,
        }
    }

    pub(crate) fn has_link(&self) -> bool {
        self.bytes.get(LACKS_LINK_AT) != Some(&1)
    }

    pub(crate) fn reports_reboot(&self, ended: EndedByReboot) -> bool {
        self.request.is_ok() && ended.is_in(&self.bytes)
    }

    pub(crate) fn is_of(&self, nonce: Nonce) -> bool {
        matches!(&self.request, Ok(request) if request.nonce == nonce)
    }
}
