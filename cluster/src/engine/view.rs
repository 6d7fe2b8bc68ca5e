//! Caches the cluster area as this node last read it, and tracks how long each heartbeat and join request has been
//! unchanged.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::io::{Config, Piece};
use crate::area::beat::{Beat, Condition, State};
use crate::area::claim::{Claim, LACKS_LINK_AT};
use crate::area::layout::SECTOR_BYTES;
use crate::area::lineage::Lineage;
use crate::area::person::Person;
use crate::area::reboot::Ended;
use crate::area::register::Record;
use crate::area::release::Version;
use crate::area::seal::Flaw;
use crate::area::tolerance::Tolerance;
use crate::epoch::Epoch;
use crate::id::{Generation, NodeId, Nonce, SlotNo, SlotSet, Span, Tick};

/// A slot as last read.
#[derive(Debug, Clone)]
pub(crate) struct SlotView {
    bytes: Vec<u8>,
    /// The decoded heartbeat sector.
    pub(crate) beat: Result<Beat, Flaw>,
    /// The stall tolerance that the heartbeat states.
    pub(crate) tolerance: Option<Tolerance>,
    /// The lunfs version that the heartbeat states.
    version: Version,
    /// The decoded Paxos register.
    pub(crate) register: Result<Record, Flaw>,
    pub(crate) lineage: Lineage,
    /// When the current heartbeat was first read, or the observation restarted.
    changed_at: Tick,
    /// When the last read of the slot began.
    read_began: Tick,
    /// How often the heartbeat was seen to change since the observation began.
    moves: u32,
    /// When the heartbeat was last seen to change. A restart of the observation keeps this.
    moved_at: Option<Tick>,
    /// Since when the heartbeats have said that the node is suspended ([`State::Frozen`]).
    frozen_since: Option<Tick>,
}

/// A join request sector as last read.
#[derive(Debug, Clone)]
pub(crate) struct ClaimView {
    bytes: Vec<u8>,
    /// The decoded request.
    pub(crate) claim: Result<Claim, Flaw>,
    changed_at: Tick,
    moves: u32,
}

/// The slots and join request sectors as last read.
#[derive(Debug, Default)]
pub(crate) struct View {
    slots: BTreeMap<SlotNo, SlotView>,
    claims: Vec<ClaimView>,
    /// When the last successful read began.
    pub(crate) read_began: Tick,
    /// When it completed.
    pub(crate) read_at: Option<Tick>,
    /// Since when the area has been observed without a gap.
    pub(crate) anew_at: Tick,
}

impl View {
    /// Applies the `pieces` of a read. If the previous read is more than `gap` ago, the observation restarts, because a
    /// record may have changed unseen.
    pub(crate) fn take(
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
                Piece::Slot(slot) => self.take_slot(config, *slot, bytes, began, now),
                Piece::Claims => self.take_claims(config, &bytes, now),
                Piece::Ring(_) => {}
            }
        }
    }

    /// Notes a read that began at `began` and is about to be applied.
    pub(crate) fn note_read(&mut self, gap: Span, began: Tick, now: Tick) {
        if self.read_at.is_none_or(|last| now.since(last) > gap) {
            self.observe_anew(now);
        }
        (self.read_began, self.read_at) = (began, Some(now));
    }

    /// Applies the heartbeat sector of a slot that was read before. Its register stays as it was read then.
    pub(crate) fn take_beat(&mut self, config: &Config, slot: SlotNo, sector: &[u8], began: Tick, now: Tick) {
        if let Some(old) = self.slots.get(&slot) {
            let bytes = [sector, register_part(&old.bytes)].concat();
            self.take_slot(config, slot, bytes, began, now);
        }
    }

    /// Whether the join request sectors from `first` on were last read as `bytes`.
    pub(crate) fn has_claims(&self, first: u16, bytes: &[u8]) -> bool {
        let mut known = self.claims.iter().skip(first.into());
        let len = usize::try_from(SECTOR_BYTES).unwrap_or(usize::MAX);
        bytes.chunks(len).all(|sector| known.next().is_some_and(|view| view.bytes == sector))
    }

    /// When a join request or the heartbeat of a slot outside `members` was last seen to change.
    pub(crate) fn outside_changed_at(&self, members: SlotSet) -> Tick {
        let slots = self.slots().filter(|(slot, _)| !members.contains(*slot)).map(|(_, view)| view.changed_at);
        slots.chain(self.claims.iter().map(|view| view.changed_at)).max().unwrap_or_default()
    }

    /// Restarts the observation: every record counts as unchanged only from `now` on.
    pub(crate) fn observe_anew(&mut self, now: Tick) {
        self.anew_at = now;
        for slot in self.slots.values_mut() {
            (slot.changed_at, slot.moves) = (now, 0);
            slot.frozen_since = slot.frozen_since.map(|_| now);
        }
        for claim in &mut self.claims {
            (claim.changed_at, claim.moves) = (now, 0);
        }
    }

    /// Whether the heartbeat sector in `bytes` differs from the one last read from `slot`.
    pub(crate) fn is_news(&self, slot: SlotNo, bytes: &[u8]) -> bool {
        self.slots.get(&slot).is_none_or(|view| beat_part(&view.bytes) != beat_part(bytes))
    }

    /// Applies a slot that was read outside the heartbeat cycle.
    pub(crate) fn look_at(&mut self, config: &Config, slot: SlotNo, bytes: &[u8], now: Tick) {
        self.take_slot(config, slot, bytes.to_vec(), self.read_began, now);
    }

    fn take_slot(&mut self, config: &Config, slot: SlotNo, bytes: Vec<u8>, began: Tick, now: Tick) {
        if let Some(old) = self.slots.get_mut(&slot)
            && old.bytes == bytes
        {
            old.read_began = began;
            return;
        }
        let place = config.layout.slot(slot);
        let (beat, tolerance) = match Beat::decode_with(&config.seal, place, beat_part(&bytes)) {
            Ok((beat, tolerance)) => (Ok(beat), tolerance),
            Err(flaw) => (Err(flaw), None),
        };
        let version = Version::of_sector(beat_part(&bytes));
        let Some(old) = self.slots.remove(&slot) else {
            let register = Record::of_slot(&config.seal, place, &bytes);
            let frozen_since = is_frozen(&beat).then_some(now);
            let (changed_at, read_began, moves, moved_at) = (now, began, 0, None);
            let view = SlotView {
                lineage: Lineage::of(slot, &bytes, &beat, &register),
                bytes,
                beat,
                tolerance,
                version,
                register,
                changed_at,
                read_began,
                moves,
                moved_at,
                frozen_since,
            };
            self.slots.insert(slot, view);
            return;
        };
        // Registers change far less often than heartbeats, so an unchanged one is not decoded again.
        let same_register = register_part(&old.bytes) == register_part(&bytes);
        let register = if same_register { old.register } else { Record::of_slot(&config.seal, place, &bytes) };
        let lineage = Lineage::of(slot, &bytes, &beat, &register);
        // A torn heartbeat is being written. The previous one stays valid, and this counts as no change.
        let is_torn = matches!(beat, Err(Flaw::Torn));
        let (same_owner, same_beat) = match (&old.beat, &beat) {
            (Ok(a), Ok(b)) => (a.nonce == b.nonce, (a.nonce, a.sequence) == (b.nonce, b.sequence)),
            _ => (is_torn, is_torn),
        };
        let (beat, tolerance, version) =
            if is_torn { (old.beat, old.tolerance, old.version) } else { (beat, tolerance, version) };
        let (changed_at, moves, moved_at) = if same_beat {
            (old.changed_at, old.moves, old.moved_at)
        } else {
            (now, old.moves.saturating_add(1), Some(now))
        };
        let before = old.frozen_since.filter(|_| same_owner);
        let frozen_since = is_frozen(&beat).then(|| before.unwrap_or(now));
        let view = SlotView {
            bytes,
            beat,
            tolerance,
            version,
            register,
            lineage,
            changed_at,
            read_began: began,
            moves,
            moved_at,
            frozen_since,
        };
        self.slots.insert(slot, view);
    }

    /// The register in the `bytes` of a slot, which may differ from those in the view.
    pub(crate) fn register_in(&self, config: &Config, slot: SlotNo, bytes: &[u8]) -> Result<Cow<'_, Record>, Flaw> {
        match self.slots.get(&slot) {
            Some(view) if register_part(&view.bytes) == register_part(bytes) => {
                view.register.as_ref().map(Cow::Borrowed).map_err(|flaw| *flaw)
            }
            _ => Record::of_slot(&config.seal, config.layout.slot(slot), bytes).map(Cow::Owned),
        }
    }

    /// The same for the lineage.
    pub(crate) fn lineage_in(&self, config: &Config, slot: SlotNo, bytes: &[u8]) -> Lineage {
        match self.slots.get(&slot) {
            Some(view) if view.bytes == bytes => view.lineage.clone(),
            _ => Lineage::decode(&config.seal, slot, config.layout.slot(slot), bytes),
        }
    }

    fn take_claims(&mut self, config: &Config, bytes: &[u8], now: Tick) {
        let len = usize::try_from(SECTOR_BYTES).unwrap_or(usize::MAX);
        for (index, sector) in (0_u16..config.layout.claim_count).zip(bytes.chunks_exact(len)) {
            let old = self.claims.get_mut(usize::from(index));
            if old.as_ref().is_some_and(|old| old.bytes == sector) {
                continue;
            }
            let claim = Claim::decode(&config.seal, config.layout.claim(index), sector);
            let bytes = sector.to_vec();
            match old {
                None => self.claims.push(ClaimView { bytes, claim, changed_at: now, moves: 0 }),
                Some(old) if old.claim == claim => old.bytes = bytes,
                Some(old) => {
                    let moves = old.moves.saturating_add(1);
                    *old = ClaimView { bytes, claim, changed_at: now, moves };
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
    pub(crate) fn claims(&self) -> impl Iterator<Item = (u16, &ClaimView)> {
        (0_u16..).zip(&self.claims)
    }

    /// The last heartbeat of exactly this incarnation.
    pub(crate) fn beat_of(&self, node: NodeId) -> Option<&Beat> {
        let beat = self.slot(node.slot)?.beat.as_ref().ok()?;
        (beat.nonce == node.nonce && beat.generation == node.generation).then_some(beat)
    }

    /// The descriptor of the node with this nonce, from its heartbeat or else its join request.
    pub(crate) fn person(&self, nonce: Nonce) -> Option<&Person> {
        let beats = self.slots.values().filter_map(|view| view.beat.as_ref().ok());
        let claims = self.claims.iter().filter_map(|view| view.claim.as_ref().ok());
        let beat = beats.filter(|beat| beat.nonce == nonce).map(|beat| &beat.person).next();
        beat.or_else(|| claims.filter(|claim| claim.nonce == nonce).map(|claim| &claim.person).next())
    }

    /// The version in the last heartbeat of exactly this incarnation, or else in its join request.
    pub(crate) fn version_of(&self, node: NodeId) -> Option<Version> {
        let beat = self.beat_of(node).and(self.slot(node.slot)).map(|view| view.version);
        beat.or_else(|| Some(Version::of_sector(&self.claims.iter().find(|view| view.is_of(node.nonce))?.bytes)))
    }

    pub(crate) fn condition(&self, slot: SlotNo) -> Condition {
        self.slot(slot).map(|view| Condition::of_sector(&view.bytes)).unwrap_or_default()
    }

    /// The sequence number of the last heartbeat of this generation.
    pub(crate) fn sequence(&self, slot: SlotNo, generation: Generation) -> Option<u64> {
        let beat = self.slot(slot)?.beat.as_ref().ok()?;
        (beat.generation == generation).then_some(beat.sequence)
    }

    /// The statement that `node` has ended with the heartbeat that was read last.
    pub(crate) fn ended(&self, node: NodeId) -> Ended {
        Ended::new(node.nonce, self.sequence(node.slot, node.generation).unwrap_or(0))
    }

    /// The descriptor of exactly this incarnation, from its heartbeat or else its register.
    pub(crate) fn person_of(&self, node: NodeId) -> Option<&Person> {
        let register = self.slot(node.slot)?.register.as_ref().ok();
        let signed = register.filter(|record| record.nonce == node.nonce);
        self.beat_of(node).map(|beat| &beat.person).or(signed.map(|record| &record.person))
    }

    /// How long the heartbeat of a slot is known to have been unchanged, up to the start of its last read.
    pub(crate) fn stale(&self, slot: SlotNo) -> Span {
        self.slot(slot).map_or(Span(0), |view| view.read_began.since(view.changed_at))
    }

    /// Since when a slot has been observed without a change.
    pub(crate) fn unchanged_since(&self, slot: SlotNo) -> Tick {
        self.slot(slot).map_or(self.read_began, |view| view.changed_at)
    }

    /// How long the owner of a slot is known to have been suspended.
    pub(crate) fn frozen(&self, slot: SlotNo) -> Span {
        self.slot(slot).and_then(|view| Some(view.read_began.since(view.frozen_since?))).unwrap_or_default()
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
        self.claims.iter().filter_map(|view| view.claim.as_ref().ok()).find_map(|claim| {
            let index = claim.drained.iter().position(|drained| *drained == node)?;
            Some(claim.in_doubt.get(index).copied().unwrap_or(false))
        })
    }
}

fn is_frozen(beat: &Result<Beat, Flaw>) -> bool {
    matches!(beat, Ok(beat) if beat.state == State::Frozen)
}

/// The heartbeat sector of a slot.
fn beat_part(slot: &[u8]) -> &[u8] {
    usize::try_from(SECTOR_BYTES).ok().and_then(|len| slot.get(..len)).unwrap_or_default()
}

/// Both register copies of a slot.
fn register_part(slot: &[u8]) -> &[u8] {
    usize::try_from(SECTOR_BYTES).ok().and_then(|len| slot.get(len..)).unwrap_or_default()
}

impl SlotView {
    /// Whether the heartbeat was seen to change since the observation began.
    pub(crate) const fn has_moved(&self) -> bool {
        self.moves > 0
    }

    /// When the heartbeat was last seen to change.
    pub(crate) const fn moved_at(&self) -> Option<Tick> {
        self.moved_at
    }
}

impl ClaimView {
    /// The request, if it is not withdrawn and was seen to change less than `within` ago.
    pub(crate) fn live(&self, view: &View, within: Span) -> Option<&Claim> {
        let claim = self.claim.as_ref().ok()?;
        let moving = self.moves > 0 && view.read_began.since(self.changed_at) < within;
        (moving && !claim.withdrawn).then_some(claim)
    }

    /// Whether the sector may be reused: it holds no valid request, a withdrawn one, or one unchanged for `within`.
    pub(crate) fn is_free(&self, view: &View, within: Span) -> bool {
        match &self.claim {
            Ok(claim) => claim.withdrawn || view.read_began.since(self.changed_at) >= within,
            Err(_) => true,
        }
    }

    pub(crate) fn has_link(&self) -> bool {
        self.bytes.get(LACKS_LINK_AT) != Some(&1)
    }

    pub(crate) fn states(&self, ended: Ended) -> bool {
        self.claim.is_ok() && ended.is_in(&self.bytes)
    }

    pub(crate) fn is_of(&self, nonce: Nonce) -> bool {
        matches!(&self.claim, Ok(claim) if claim.nonce == nonce)
    }
}
