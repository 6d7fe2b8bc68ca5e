//! The message streams to and from the peers: batches outgoing messages, orders incoming ones by epoch, and dispatches
//! them.
//!
//! The transport delivers each stream reliably and in order. A stream carries a marker wherever its sender entered an
//! epoch. An *early* message, sent in an epoch that this node has not entered, is buffered. A *late* message, sent
//! before this node's current epoch, is still handled if it states a fact, such as a grant or an unlock. Late glimpses,
//! reports and requests for new locks are dropped, because the nodes that made them repeat them in the new epoch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{EpochRecord, Fault, GlimpseQuery, Lockspace, Output, Phase};
use crate::invariant::required;
use crate::name::{Epoch, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::ranges::RangeLockRequest;
use crate::wire::{self, Frames, Message};

/// The most bytes of early frames that are buffered for one node.
const EARLY_BYTES_MAX: usize = 256 << 20;
/// The most nodes that are not yet known as members whose frames are buffered.
const UNKNOWN_SENDERS_MAX: usize = 128;

#[derive(Debug)]
pub(super) struct PeerStream {
    pub(super) id: NodeId,
    /// The epoch of the last marker that was handled on its stream.
    pub(super) epoch: Epoch,
    /// The latest epoch for which it has sent all its reports.
    pub(super) reported: Epoch,
    /// This node has refused to return a lock of the peer's predecessor.
    pub(super) is_reclaim_refused: bool,
    /// The names that it masters and of which this node is the backup node.
    pub(super) backup: BTreeSet<ResourceName>,
    /// `backup` is complete.
    pub(super) is_backed_up: bool,
    out: Frames,
    /// The early messages, starting with the marker of their epoch.
    early: VecDeque<Message>,
    early_bytes: usize,
}

impl PeerStream {
    fn new(id: NodeId) -> Self {
        Self {
            id,
            epoch: Epoch(0),
            reported: Epoch(0),
            is_reclaim_refused: false,
            backup: BTreeSet::new(),
            is_backed_up: false,
            out: Frames::default(),
            early: VecDeque::new(),
            early_bytes: 0,
        }
    }
}

/// The streams of all other members.
#[derive(Debug, Default)]
pub(super) struct PeerStreamSet {
    by_slot: BTreeMap<u16, PeerStream>,
    /// The slots of the peers with frames to send.
    sending: BTreeSet<u16>,
    /// Frames from nodes that are not members in any epoch that this node has entered.
    unknown_senders: BTreeMap<NodeId, Vec<Vec<u8>>>,
    /// For each slot, the highest generation that has been a member.
    newest: BTreeMap<u16, u32>,
}

impl PeerStreamSet {
    pub(super) fn get(&self, id: NodeId) -> Option<&PeerStream> {
        self.by_slot.get(&id.slot).filter(|peer| peer.id == id)
    }

    pub(super) fn get_mut(&mut self, id: NodeId) -> Option<&mut PeerStream> {
        self.by_slot.get_mut(&id.slot).filter(|peer| peer.id == id)
    }

    /// The stream whose message is being handled. Only a new epoch removes a stream, and no message begins one.
    #[track_caller]
    pub(super) fn sender(&mut self, id: NodeId) -> Option<&mut PeerStream> {
        required(self.get_mut(id), "the sender of a message")
    }

    pub(super) fn in_slot(&self, slot: u16) -> Option<NodeId> {
        self.by_slot.get(&slot).map(|peer| peer.id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PeerStream> {
        self.by_slot.values()
    }

    pub(super) fn ids(&self) -> Vec<NodeId> {
        self.iter().map(|peer| peer.id).collect()
    }

    pub(super) fn next_frame(&mut self) -> Option<(NodeId, Vec<u8>)> {
        while let Some(slot) = self.sending.first().copied() {
            if let Some(peer) = self.by_slot.get_mut(&slot)
                && let Some(frame) = peer.out.pop()
            {
                return Some((peer.id, frame));
            }
            self.sending.remove(&slot);
        }
        None
    }

    /// Installs the members of a new epoch. Returns the peers that it has removed.
    pub(super) fn replace(&mut self, me: NodeId, record: &EpochRecord) -> Vec<NodeId> {
        let lost: Vec<NodeId> = self.ids().into_iter().filter(|id| !record.members.contains(id)).collect();
        for id in &lost {
            self.by_slot.remove(&id.slot);
        }
        for id in &record.members {
            if *id != me {
                self.by_slot.entry(id.slot).or_insert_with(|| PeerStream::new(*id));
            }
        }
        // Nodes may have joined, and even left, in epochs that this node has skipped.
        for id in record.members.iter().chain(&record.victims).chain(&record.latest) {
            let newest = self.newest.entry(id.slot).or_default();
            *newest = id.generation.max(*newest);
        }
        lost
    }

    /// Takes the frames that new members sent before this node knew them, and drops those of past incarnations.
    pub(super) fn take_frames_of_new_members(&mut self) -> Vec<(NodeId, Vec<Vec<u8>>)> {
        let unknown_senders = std::mem::take(&mut self.unknown_senders);
        let (seen, early) = unknown_senders.into_iter().partition(|(id, _)| self.has_seen_generation(*id));
        self.unknown_senders = early;
        BTreeMap::into_iter(seen).filter(|(id, _)| self.get(*id).is_some()).collect()
    }

    /// Whether `node`, or a later incarnation in its slot, is or has been a member.
    pub(super) fn has_seen_generation(&self, node: NodeId) -> bool {
        self.newest.get(&node.slot).is_some_and(|newest| node.generation <= *newest)
    }

    fn buffer_unknown_sender(&mut self, from: NodeId, bytes: Vec<u8>) -> Result<(), Fault> {
        // The sender is a past incarnation, and cannot become a member.
        if self.has_seen_generation(from) {
            return Ok(());
        }
        if self.unknown_senders.len() >= UNKNOWN_SENDERS_MAX && !self.unknown_senders.contains_key(&from) {
            return Err(Fault::TooMuch);
        }
        let frames = self.unknown_senders.entry(from).or_default();
        if frames.iter().map(Vec::len).sum::<usize>() + bytes.len() > EARLY_BYTES_MAX {
            return Err(Fault::TooMuch);
        }
        frames.push(bytes);
        Ok(())
    }
}

impl Lockspace {
    pub(super) fn send(&mut self, to: NodeId, message: &Message) {
        if let Some(peer) = self.peers.get_mut(to) {
            peer.out.push(message);
            self.peers.sending.insert(to.slot);
        }
    }

    pub(super) fn send_slot(&mut self, slot: u16, message: &Message) {
        if let Some(peer) = self.peers.by_slot.get_mut(&slot) {
            peer.out.push(message);
            self.peers.sending.insert(slot);
        }
    }

    pub(crate) fn send_all(&mut self, message: &Message) {
        for peer in self.peers.ids() {
            self.send(peer, message);
        }
    }

    pub(super) fn fault(&mut self, peer: NodeId, fault: Fault) {
        self.outputs.push_back(Output::Fault { peer, fault });
    }

    /// Decodes a frame and handles its messages, or buffers them if they are early.
    pub(super) fn frame(&mut self, from: NodeId, bytes: Vec<u8>) {
        if matches!(self.phase, Phase::Evicted | Phase::Suspended) || from == self.me {
            return;
        }
        let epoch = self.epoch;
        let Some(peer) = self.peers.get_mut(from) else {
            if let Err(fault) = self.peers.buffer_unknown_sender(from, bytes) {
                self.fault(from, fault);
            }
            return;
        };
        let messages = match wire::decode(&bytes) {
            Ok(messages) => messages,
            Err(error) => return self.fault(from, Fault::Frame(error)),
        };
        if !peer.early.is_empty() {
            peer.early_bytes = peer.early_bytes.saturating_add(bytes.len());
            if peer.early_bytes > EARLY_BYTES_MAX {
                return self.fault(from, Fault::TooMuch);
            }
            peer.early.extend(messages);
            return;
        }
        let mut messages: VecDeque<Message> = messages.into();
        while let Some(message) = messages.pop_front() {
            if let Message::Marker { epoch: sent } = message
                && sent > epoch
                && !mutant!(EarlyMessagesHandled)
            {
                messages.push_front(message);
                if let Some(peer) = self.peers.sender(from) {
                    peer.early = messages;
                    peer.early_bytes = bytes.len();
                }
                return;
            }
            self.message(from, message);
        }
    }

    /// Handles the buffered messages that belong to the epoch just entered, or to an earlier one.
    pub(super) fn handle_early_messages(&mut self) {
        for id in self.peers.ids() {
            while let Some(peer) = self.peers.get_mut(id)
                && let Some(message) = peer.early.pop_front()
            {
                if matches!(message, Message::Marker { epoch } if epoch > self.epoch) {
                    peer.early.push_front(message);
                    break;
                }
                self.message(id, message);
            }
            if let Some(peer) = self.peers.get_mut(id)
                && peer.early.is_empty()
            {
                peer.early_bytes = 0;
            }
        }
        for (id, frames) in self.peers.take_frames_of_new_members() {
            for frame in frames {
                self.frame(id, frame);
            }
        }
    }

    /// Dispatches a message that is not early.
    pub(super) fn message(&mut self, from: NodeId, message: Message) {
        let Some(peer) = self.peers.sender(from) else { return };
        let late = peer.epoch != self.epoch;
        // Until the peer has reported for this epoch, it may rely on earlier reports that this node has discarded.
        let may_be_stale = peer.reported != self.epoch;
        // A successor sends its pending requests without waiting for the replies to its reclaim.
        let may_lack_lock = may_be_stale || peer.is_reclaim_refused;
        match message {
            Message::Marker { epoch } => self.on_marker(from, epoch),
            // The `Holds` messages are the reports. In the current epoch, requesters repeat their requests and
            // glimpses, and the sender its reports. An offer ends with its epoch.
            Message::Request { .. }
            | Message::Forward { .. }
            | Message::Bounce { .. }
            | Message::Glimpse { .. }
            | Message::GlimpseCallback { .. }
            | Message::Offer { .. }
            | Message::HoldsMaster { .. }
            | Message::HoldsLock { .. }
            | Message::HoldsValue { .. }
            | Message::HoldsRange { .. }
            | Message::Reported
                if late => {}
            Message::HoldsMaster { .. }
            | Message::HoldsLock { .. }
            | Message::HoldsValue { .. }
            | Message::HoldsRange { .. }
            | Message::Reported
                if !may_be_stale && !mutant!(LateReportAccepted) =>
            {
                self.fault(from, Fault::Order("a report"));
            }
            Message::Request { name, request } => self.on_request(from, name, request),
            Message::Bounce { requester, term, name, request } => self.on_bounce(from, requester, term, name, request),
            Message::HoldsMaster { name } => self.on_holds_master(from, name),
            Message::HoldsLock { name, lock, op, mode, value } => {
                self.on_holds_lock(from, name, lock, op, mode, value);
            }
            Message::HoldsValue { name, value } => self.on_holds_value(from, name, value),
            Message::Reported => self.on_reported(from),
            // The peer has received and committed the reports of all members (`recovery/epoch.rs`).
            Message::Complete => self.on_complete(from, late),
            // Only the directory node of the name sends these. A peer that has not reported yet may have had that role
            // in an earlier epoch.
            Message::Forward { name, .. } | Message::BeMaster { name, .. }
                if !may_be_stale && self.directory.node_of(bucket_of(name)) != Some(from) =>
            {
                self.fault(from, Fault::Place("a directory node message"));
            }
            Message::Forward { requester, term, name, request } => {
                self.on_forward(from, requester, term, name, request)
            }
            Message::BeMaster { lock, term, name } => self.on_be_master(from, lock, term, name),
            Message::Granted { lock, op, mode, value } if !(late && mutant!(LateGrantDropped)) => {
                self.on_granted(from, lock, op, mode, value);
            }
            Message::Granted { .. } => (),
            Message::Queued { lock, op } => self.on_queued(from, lock, op),
            Message::Refused { lock, op, reason } => self.on_refused(from, lock, op, reason),
            Message::Blocking { lock, mode } => self.on_blocking(lock, mode),
            Message::Convert { request } => self.on_convert(from, &request, may_lack_lock),
            Message::Down { .. } | Message::Unlock { .. } if late && mutant!(LateReleaseDropped) => (),
            Message::Down { lock, op, mode, value } => self.on_down(from, lock, op, mode, value, may_lack_lock),
            Message::Unlock { lock, value } => self.on_unlock(from, lock, value),
            Message::Cancel { lock, op } => self.on_cancel(from, lock, op),
            Message::Register { name } => self.on_register(from, name, late),
            Message::Registered { name } => self.confirm_registered(name),
            // The migration of a mastership (`migration.rs`).
            Message::Offer { name, locks } => self.on_offer(from, name, locks),
            Message::Taken { name, taken } => self.on_taken(from, name, taken),
            Message::Moved { name, new } => self.on_moved(from, name, new),
            // A glimpse: the request to the master, its callback to a holder, and the reply (`lvb/glimpse.rs`).
            Message::Glimpse { requester, glimpse, name, holders } => {
                self.on_glimpse(from, requester, glimpse, GlimpseQuery { name, holders });
            }
            Message::GlimpseCallback { requester, glimpse, lock } => self.on_glimpse_callback(requester, glimpse, lock),
            Message::GlimpseReply { glimpse, value } => self.on_glimpse_reply(glimpse, value),
            // Byte-range locks (`ranges/`). `RangeRelease` releases a range, and `clock` is a logical clock.
            Message::RangeRequest { name, range_id: request, lock, flags, round, clock } => {
                let request = RangeLockRequest { round, ..RangeLockRequest::new(request, lock, flags) };
                self.on_range_request(from, name, request, clock, may_lack_lock);
            }
            Message::RangeAnswered { range_id: request, answer, round, clock } => {
                if self.observe_clock(from, clock) {
                    self.on_range_answered(from, request, answer, round);
                }
            }
            Message::RangeRelease { name, owner, range, shared } => {
                self.on_range_release(from, name, owner, (range, shared), may_lack_lock);
            }
            Message::RangeCancel { name, range_id: request } => {
                self.on_range_cancel(from, name, request, may_lack_lock)
            }
            Message::HoldsRange { name, lock } => self.on_holds_range(from, name, lock),
            // Deadlock detection (`ranges/deadlock.rs`).
            Message::ProbeRequest { probe, name, range_id: request } => {
                self.on_probe_request(from, probe, name, request)
            }
            Message::ProbeAgain { name, range_id: request, clock } => self.on_probe_restart(from, name, request, clock),
            Message::ProbeHolders { probe, name, wanted } => self.on_probe_holders(from, probe, name, wanted),
            Message::Unregister { name, term } => self.on_unregister(from, name, term),
            // The sender repeats its backup records in this epoch.
            Message::Backup { .. }
            | Message::BackupConfirmed { .. }
            | Message::BackupEnded { .. }
            | Message::BackupComplete
                if late => {}
            Message::Backup { name, confirm } => self.on_backup(from, name, confirm),
            Message::BackupConfirmed { name } => self.on_backup_confirmed(name),
            Message::BackupEnded { name } => self.with_peer(from, |peer| _ = peer.backup.remove(&name)),
            Message::BackupComplete => self.with_peer(from, |peer| peer.is_backed_up = true),
            Message::Reclaim { name, lock, op, mode, value } => {
                self.on_reclaim(from, name, (lock, op, mode), value, late)
            }
            Message::ReclaimRange { name, lock } => self.on_reclaim_range(from, name, lock),
            Message::Reclaimed { granted } => self.on_reclaimed(from, granted),
            Message::WithPayload { message, payload } => self.on_payload(from, *message, payload),
        }
    }

    pub(super) fn with_peer(&mut self, id: NodeId, change: impl FnOnce(&mut PeerStream)) {
        if let Some(peer) = self.peers.sender(id) {
            change(peer);
        }
    }

    fn on_marker(&mut self, from: NodeId, epoch: Epoch) {
        let Some(peer) = self.peers.sender(from) else { return };
        if epoch <= peer.epoch {
            return self.fault(from, Fault::Order("a marker"));
        }
        peer.epoch = epoch;
        peer.is_backed_up = false;
        peer.backup.clear();
        self.advance_phase();
    }

    fn on_reported(&mut self, from: NodeId) {
        let epoch = self.epoch;
        if let Some(peer) = self.peers.sender(from) {
            peer.reported = epoch;
        }
        self.advance_phase();
    }
}
