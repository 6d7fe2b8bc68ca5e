//! Combines membership (`cluster`), the lock manager (`dlm`) and the recovery of failed nodes into one state machine
//! without I/O. A mounted volume and the simulation drive the same code.
//!
//! ```text
//!                     disk, time, datagrams                  frames from peers         lock requests
//!                              │                                     │                       │
//!                              ▼            epochs, fenced           ▼                       ▼
//!                    cluster::Engine ───────────────────────▶ dlm::Lockspace ──▶ grants, blocking callbacks, …
//!                              │  ▲                                  ▲
//!        this node recovers X  ▼  │ X is recovered                   │ locks in X's journal · journal replayed
//!                           recovery ────────────────────────────────┴──▶ the same to all members
//! ```
//!
//! Invariants
//! * A journal is read only after its node was fenced, and only by the recoverer that the epoch names.
//! * No lock under which a failed node may have made changes is granted before its journal is replayed. All other locks
//!   are granted as soon as the journal has been scanned.
//! * After each loss of membership the node is a new incarnation. Frames and recoveries of the former incarnation are
//!   void, and so are its locks unless the node [resumes](cluster::engine::resume).

pub(crate) mod bridge;
pub(crate) mod datagram;
pub mod frame;
pub mod io;
pub(crate) mod probe;
mod recovery;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddrV6;

use cluster::engine::Engine;
use cluster::engine::io as membership;
use cluster::epoch::Epoch;
use cluster::id::Tick;
use dlm::wire::Payload;
use dlm::{EpochRecord, Lockspace, Misuse, NodeId, Reclaiming};

use frame::{Frame, RecoveryMessage};
use io::{Input, InvalidMessage, Output};
use recovery::{PeerScans, Recoveries};

/// The state of one incarnation, which exists while this node is a member.
#[derive(Debug)]
struct IncarnationState {
    locks: Lockspace,
    epoch: Epoch,
    recoveries: Recoveries,
    /// The scan results that peers are sending for the journals that they recover.
    peer_scans: PeerScans,
    /// This node has used locks since it entered the epoch, so its peers may lack some of its lock state.
    has_used_locks: bool,
    /// This node is leaving, and has told the membership that its peers have all of its lock state.
    has_reported_transfer: bool,
    /// The membership has yet to be told how the reclaim of the inherited locks has ended.
    is_reclaiming: bool,
}

/// The state machine of one node.
#[derive(Debug)]
pub struct Node {
    membership: Engine,
    incarnation: Option<IncarnationState>,
    /// The locks of an evicted incarnation, kept for the next one in case this node resumes.
    suspended: Option<Lockspace>,
    /// The content of the last [`Output::Peers`].
    peers: Vec<(NodeId, Vec<SocketAddrV6>)>,
    out: VecDeque<Output>,
}

/// The lock manager's ID for a member.
#[must_use]
pub const fn lock_node(node: cluster::id::NodeId) -> NodeId {
    NodeId { slot: node.slot.0 as u16, generation: node.generation.0 }
}

impl Node {
    /// Creates a node, which begins to join.
    #[must_use]
    pub(crate) fn new(config: membership::Config, now: Tick) -> Self {
        let mut node = Self {
            membership: Engine::new(config, now),
            incarnation: None,
            suspended: None,
            peers: Vec::new(),
            out: VecDeque::new(),
        };
        node.process_membership_outputs();
        node
    }

    /// Handles an input. It never blocks and reads no clock: the caller supplies `now`, which must not decrease.
    pub(crate) fn handle(&mut self, input: Input, now: Tick) {
        match input {
            // Most inputs are frames, and the membership does not need to see them.
            Input::Frame { from, bytes } => {
                self.on_frame(from, bytes);
                self.process_lock_outputs();
                self.report_reclaim(now);
                return self.report_lock_transfer(now);
            }
            Input::Membership(input) => self.membership.handle(input, now),
            Input::Scanned { victim, subjects } => self.on_scanned(victim, subjects, now),
            Input::Replayed { victim } => self.on_replayed(victim, now),
        }
        self.process_outputs(now);
    }

    fn process_outputs(&mut self, now: Tick) {
        self.process_membership_outputs();
        self.process_lock_outputs();
        self.report_reclaim(now);
        self.report_lock_transfer(now);
    }

    /// Tells the membership, once, whether the inherited locks are held again.
    fn report_reclaim(&mut self, now: Tick) {
        let Some(incarnation) = self.incarnation.as_mut().filter(|incarnation| incarnation.is_reclaiming) else {
            return;
        };
        let Some(state) = incarnation.locks.reclaiming().filter(|state| *state != Reclaiming::Pending) else { return };
        incarnation.is_reclaiming = false;
        self.handle(Input::Membership(membership::Input::Reclaimed(state == Reclaiming::Done)), now);
    }

    /// See [`Engine::check_for_revert`].
    pub(crate) fn check_for_revert(&mut self, node: cluster::id::NodeId, slot: &[u8], now: Tick) {
        self.membership.check_for_revert(node, slot);
        self.process_outputs(now);
    }

    /// Passes a local request to the lock manager: [`dlm::Input::Request`], `Create`, `Convert`, `Unlock`, `Cancel`,
    /// `Glimpse`, `Show` or `Range`. The node generates all other inputs of the lockspace itself.
    ///
    /// # Errors
    /// [`Misuse`]; [`Misuse::Outside`] also while this node is not a member. Nothing has changed then.
    pub fn lock(&mut self, input: dlm::Input) -> Result<(), Misuse> {
        use dlm::Input::{Epoch, Fenced, Frame, Recovered, Scanned};
        let is_internal = matches!(input, Frame { .. } | Epoch(_) | Fenced { .. } | Scanned { .. } | Recovered { .. });
        let result = self.locks_mut().filter(|_| !is_internal).ok_or(Misuse::Outside)?.handle(input);
        if let Some(incarnation) = &mut self.incarnation {
            incarnation.has_used_locks = true;
        }
        self.process_lock_outputs();
        result
    }

    pub(crate) fn take_payload(&mut self, lock: dlm::LockId) -> Option<Payload> {
        self.locks_mut()?.take_payload(lock)
    }

    /// The next output. After each [`Node::handle`] and [`Node::lock`], call it until it returns `None`, and carry out
    /// the outputs in order.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// When to input [`membership::Input::DeadlinePassed`]. [`Node::handle`] can change it; lock
    /// requests do not.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Tick> {
        self.membership.next_deadline()
    }

    /// Read access to the membership engine.
    #[must_use]
    pub const fn membership(&self) -> &Engine {
        &self.membership
    }

    /// The membership, for calls that cause none of its outputs. Those would bypass the locks.
    pub(crate) const fn membership_mut(&mut self) -> &mut Engine {
        &mut self.membership
    }

    /// Read access to the lockspace; `None` if this node is neither a member nor about to resume.
    #[must_use]
    pub fn locks(&self) -> Option<&Lockspace> {
        self.incarnation.as_ref().map(|incarnation| &incarnation.locks).or(self.suspended.as_ref())
    }

    fn locks_mut(&mut self) -> Option<&mut Lockspace> {
        self.incarnation.as_mut().map(|incarnation| &mut incarnation.locks).or(self.suspended.as_mut())
    }

    /// The lockspace of a new incarnation.
    fn new_locks(&mut self, node: cluster::id::NodeId) -> Lockspace {
        let mut locks = Lockspace::new(lock_node(node));
        if let Some(predecessor) = self.suspended.take() {
            locks.inherit(predecessor);
        }
        locks
    }

    /// Drains the membership's outputs: queues them for the driver, and applies epochs and evictions to the lockspace.
    fn process_membership_outputs(&mut self) {
        while let Some(output) = self.membership.poll_output() {
            if let membership::Output::Recover { victim } = output {
                if self.incarnation.as_mut().is_some_and(|incarnation| incarnation.recoveries.begin(victim)) {
                    self.out.push_back(Output::Scan { victim });
                }
                continue;
            }
            self.out.push_back(Output::Membership(output.clone()));
            match output {
                membership::Output::Joined { node, epoch } => {
                    self.incarnation = Some(IncarnationState {
                        is_reclaiming: self.suspended.is_some(),
                        locks: self.new_locks(node),
                        epoch: Epoch::none(epoch.lease),
                        recoveries: Recoveries::default(),
                        peer_scans: PeerScans::default(),
                        has_used_locks: false,
                        has_reported_transfer: false,
                    });
                    self.enter_epoch(&epoch);
                }
                membership::Output::EpochChanged { epoch } => self.enter_epoch(&epoch),
                membership::Output::Evicted { .. } | membership::Output::Left { .. } => {
                    self.process_lock_outputs();
                    self.suspended = self
                        .incarnation
                        .take()
                        .map(|incarnation| incarnation.locks)
                        .filter(|_| self.membership.may_resume());
                    if let Some(lockspace) = &mut self.suspended {
                        lockspace.suspend();
                    }
                }
                _ => {}
            }
        }
        if !self.membership.may_resume() && self.membership.predecessor().is_none() {
            self.suspended = None;
        }
        self.update_peers();
    }

    /// Queues the lock manager's outputs for the driver.
    fn process_lock_outputs(&mut self) {
        while let Some(output) = self.locks_mut().and_then(Lockspace::poll_output) {
            self.out.push_back(match output {
                dlm::Output::Send { to, frame: lock_frame } => {
                    Output::Send { to, bytes: frame::encode_locks(lock_frame) }
                }
                dlm::Output::Fault { peer, fault } => {
                    Output::ProtocolViolation { peer, what: InvalidMessage::Locks(fault) }
                }
                other => Output::Locks(other),
            });
        }
    }

    /// Passes a new epoch to the lock manager, along with the victims that it records as fenced.
    fn enter_epoch(&mut self, epoch: &Epoch) {
        let Some(incarnation) = &mut self.incarnation else { return };
        let before = std::mem::replace(&mut incarnation.epoch, epoch.clone());
        incarnation.has_used_locks = false;
        incarnation.has_reported_transfer = false;
        incarnation.locks.keep_backup_records(self.membership.may_stay_unfenced());
        notify_lockspace(&mut incarnation.locks, dlm::Input::Epoch(epoch_record(&before, epoch)));
        for victim in
            epoch.victims.iter().filter(|victim| victim.fenced.is_some() || mutant!(FencedWithoutConfirmation))
        {
            notify_lockspace(&mut incarnation.locks, dlm::Input::Fenced { victim: lock_node(victim.node) });
        }
        incarnation.recoveries.retain(epoch);
        incarnation.peer_scans.retain(epoch);
        // The driver must know the new peers before it gets a message for them.
        self.update_peers();
        let Some(incarnation) = &self.incarnation else { return };
        // New members have missed the earlier recovery messages.
        let new: Vec<NodeId> =
            epoch.members.iter().filter(|node| !before.has(**node)).copied().map(lock_node).collect();
        let messages: Vec<RecoveryMessage> = incarnation.recoveries.messages().collect();
        self.send(&new, &messages);
        self.process_lock_outputs();
    }

    /// Tells the membership, once per epoch, that this leaving node has transferred its lock state to its peers and may
    /// go.
    fn report_lock_transfer(&mut self, now: Tick) {
        let Some(incarnation) = &mut self.incarnation else { return };
        let is_me = |node: &cluster::id::NodeId| lock_node(*node) == incarnation.locks.me();
        let leaves =
            incarnation.epoch.members.iter().any(|node| is_me(node) && incarnation.epoch.leaving.contains(node.slot));
        let is_done = incarnation.locks.may_leave() && !incarnation.has_used_locks || mutant!(LeftBeforeLockTransfer);
        if leaves && is_done && !incarnation.has_reported_transfer {
            incarnation.has_reported_transfer = true;
            let epoch = incarnation.epoch.number;
            self.membership.handle(membership::Input::LocksTransferred { epoch }, now);
            self.process_membership_outputs();
        }
    }

    /// Outputs the peers that need a stream, if they or their addresses have changed.
    fn update_peers(&mut self) {
        let mut peers = Vec::new();
        if let Some(incarnation) = &self.incarnation {
            for node in incarnation.epoch.members.iter().filter(|node| lock_node(**node) != incarnation.locks.me()) {
                let addresses = self.membership.descriptor(node.nonce).map(|descriptor| descriptor.addresses.clone());
                peers.push((lock_node(*node), addresses.unwrap_or_default()));
            }
        }
        if peers != self.peers {
            self.peers.clone_from(&peers);
            self.out.push_back(Output::Peers(peers));
        }
    }

    fn on_frame(&mut self, from: NodeId, bytes: Vec<u8>) {
        let Some(incarnation) = &mut self.incarnation else { return };
        match frame::decode(bytes) {
            Ok(Frame::Locks(bytes)) => notify_lockspace(&mut incarnation.locks, dlm::Input::Frame { from, bytes }),
            Ok(Frame::Journal(part)) => match incarnation.peer_scans.receive(from, part) {
                Ok(Some(input)) => notify_lockspace(&mut incarnation.locks, input),
                Ok(None) => {}
                Err(violation) => self.out.push_back(Output::ProtocolViolation { peer: from, what: violation }),
            },
            Err(violation) => self.out.push_back(Output::ProtocolViolation { peer: from, what: violation }),
        }
    }

    /// This node has scanned a victim's journal. Tells all members, which can then grant the locks that the journal
    /// does not touch, and requests the replay.
    fn on_scanned(&mut self, victim: cluster::id::NodeId, subjects: dlm::Subjects, now: Tick) {
        let subjects = if mutant!(ScanForgotten) { dlm::Subjects::Some(BTreeSet::new()) } else { subjects };
        let Some(incarnation) = &mut self.incarnation else { return };
        if !incarnation.recoveries.scanned(victim, &subjects) {
            return;
        }
        notify_lockspace(&mut incarnation.locks, dlm::Input::Scanned { victim: lock_node(victim), subjects });
        let messages: Vec<RecoveryMessage> = incarnation.recoveries.messages_for(victim).collect();
        self.send_to_all(&messages);
        if mutant!(ReplayedTooEarly) {
            self.send_to_all(&[RecoveryMessage::Replayed { victim: lock_node(victim) }]);
        }
        if mutant!(RecoveredTooEarly) {
            self.membership.handle(membership::Input::Recovered { victim }, now);
        }
        self.out.push_back(Output::Replay { victim });
    }

    /// This node has replayed a victim's journal. Tells all members, which can then grant the remaining locks.
    fn on_replayed(&mut self, victim: cluster::id::NodeId, now: Tick) {
        let Some(incarnation) = &mut self.incarnation else { return };
        if !incarnation.recoveries.replayed(victim) {
            return;
        }
        notify_lockspace(&mut incarnation.locks, dlm::Input::Recovered { victim: lock_node(victim) });
        self.send_to_all(&[RecoveryMessage::Replayed { victim: lock_node(victim) }]);
        self.membership.handle(membership::Input::Recovered { victim }, now);
    }

    fn send_to_all(&mut self, parts: &[RecoveryMessage]) {
        let Some(incarnation) = &self.incarnation else { return };
        let all: Vec<NodeId> = incarnation.epoch.members.iter().copied().map(lock_node).collect();
        self.send(&all, parts);
    }

    fn send(&mut self, nodes: &[NodeId], parts: &[RecoveryMessage]) {
        let Some(me) = self.incarnation.as_ref().map(|incarnation| incarnation.locks.me()) else { return };
        for to in nodes.iter().filter(|node| **node != me) {
            let frames = parts.iter().map(|part| Output::Send { to: *to, bytes: frame::encode_recovery(part) });
            self.out.extend(frames);
        }
    }
}

/// Passes an input that the node itself has generated to the lock manager. Such an input is never a misuse.
fn notify_lockspace(locks: &mut Lockspace, input: dlm::Input) {
    let result = locks.handle(input);
    debug_assert!(result.is_ok(), "{result:?}");
}

/// Converts an epoch to the lock manager's form. `before` is the previous epoch that this node has entered.
fn epoch_record(before: &Epoch, epoch: &Epoch) -> EpochRecord {
    let victims: BTreeSet<_> = epoch.victims.iter().map(|victim| victim.node).collect();
    // An evicted node is a victim at least in the next epoch. After missed epochs, a clean leave cannot be told from an
    // eviction, so no node counts as having left.
    let follows = before.number.checked_add(1) == Some(epoch.number);
    let left = before
        .members
        .iter()
        .filter(|node| follows && before.leaving.contains(node.slot) && !epoch.has(**node) && !victims.contains(*node));
    let leaving = epoch.members.iter().filter(|node| epoch.leaving.contains(node.slot) && !mutant!(LeaverNotNamed));
    EpochRecord {
        epoch: dlm::Epoch(epoch.number),
        members: epoch.members.iter().copied().map(lock_node).collect(),
        victims: victims.iter().copied().map(lock_node).collect(),
        leaving: leaving.copied().map(lock_node).collect(),
        left: left.copied().map(lock_node).collect(),
        latest: (0_u16..)
            .zip(epoch.generations)
            .map(|(slot, generation)| NodeId { slot, generation: generation.0 })
            .collect(),
    }
}
