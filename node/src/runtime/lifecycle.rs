//! The life cycle of a node, as a state machine without I/O.
//!
//! ```text
//!   Joining ◀──▶ Blocked            Resuming
//!      │            │                 ▲  │
//!      ├────────────┴──────▶ Active ──┘◀─┘
//!      ▼                       │
//!   Refused ─── leave ──────▶ Leaving ──────▶ Left
//!                                              ▲
//!   any phase ── failure ───▶ Stopped ─────────┘
//! ```
//!
//! A node that was evicted but not fenced [resumes](cluster::engine::resume) with its locks and open files. Its lease
//! gate stays closed until an epoch makes the new incarnation the recoverer of the old one. Instead of a replay, the
//! journal then gets its new writer.
//!
//! Invariants
//! * A node stops at most once, and its lease gate never opens afterwards.
//! * The membership gets each [`Signal`] only when no write is in flight.

use cluster::engine::io::MembershipLossReason;
use cluster::id::{NodeId, Tick};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Joining,
    /// Joining waits for these nodes, which have failed and cannot be fenced.
    Blocked(Vec<String>),
    Refused(Obstacle),
    Active,
    /// The gate stays closed, although the new incarnation has a lease until this time.
    Resuming(Tick),
    Leaving,
    /// Every operation fails.
    Stopped,
    Left {
        has_failed: bool,
    },
}

impl Phase {
    pub(crate) const fn has_failed(&self) -> bool {
        matches!(self, Self::Stopped | Self::Left { has_failed: true })
    }

    pub(super) const fn is_joining(&self) -> bool {
        matches!(self, Self::Joining | Self::Blocked(_))
    }

    pub(super) const fn is_serving(&self) -> bool {
        matches!(self, Self::Active | Self::Resuming(_))
    }
}

/// Why the current members prevent this node from joining, with their names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// They, or this node, want single-node mode.
    Occupied(Vec<String>),
    /// They run on other hosts, and they or this node have a private layer.
    PrivateLayer(Vec<String>),
    /// They have no protocol in common with this node.
    OtherVersion(Vec<String>),
}

/// Why a node stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopCause {
    Evicted(MembershipLossReason),
    StreamLost(dlm::NodeId),
    /// The node is on the losing side of a partition, and leaves.
    CutOff,
    DeviceRemoved,
    /// Heartbeats have failed for the disk stall limit.
    DeviceFailing,
    /// The node has lost the disk, and leaves so that a peer can run its services.
    Resigned,
    /// The disk lacks a heartbeat that it had acknowledged.
    RolledBack,
    /// The disk has a heartbeat that this process has yet to write.
    Reverted,
    /// Peers may be about to evict the node, and the frontend still has cached pages.
    PagesBlocked,
    Withdrawn {
        remounts: bool,
    },
    /// The mount was interrupted, or the membership has ended unexpectedly.
    Abandoned,
}

impl StopCause {
    /// Whether a new node should replace this one.
    pub(super) const fn remounts(self) -> bool {
        !matches!(self, Self::Withdrawn { remounts: false } | Self::Abandoned)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LifecycleEvent {
    /// An epoch has admitted an incarnation.
    Joined(NodeId),
    /// The epoch allows a member to mount the volume.
    Ready,
    /// The nodes that have failed and cannot be fenced. May be empty.
    Unfenced(Vec<String>),
    Refused(Obstacle),
    LeaseUntil(Tick),
    LeaseExpired,
    /// Messages to or from `peer` were lost. A lease that is renewed from now on lasts at least until `renewed_until`.
    StreamLost {
        peer: dlm::NodeId,
        renewed_until: Tick,
    },
    Evicted {
        node: NodeId,
        reason: MembershipLossReason,
        may_resume: bool,
    },
    /// This node is the recoverer of its predecessor.
    RecoversPredecessor,
    Failed(StopCause),
    Leave {
        clean: bool,
    },
    Left,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Connects the glocks and the frontend to the first incarnation.
    Attach(NodeId),
    /// Names a new incarnation in the log headers.
    SetWriter(NodeId),
    OpenGate(Tick),
    /// Invalidates the frontend's pages until the gate opens again.
    Suspend {
        is_evicted: bool,
    },
    /// Records the new writer in the journal, and reports this predecessor as recovered.
    TakeOver(NodeId),
    /// Closes the gate for good.
    CloseGate,
    /// Closes the gate for good, voids all locks and invalidates the frontend's caches.
    Stop(StopCause),
    /// Fails the requests for locks.
    EndLocks,
    AfterDrain(Signal),
}

/// The input that the member gets once no write is in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    /// The node is suspended, so the watchdog can be disarmed.
    Suspended,
    /// The evicted incarnation may be succeeded by one that keeps its locks.
    Resume,
    /// The evicted incarnation may be recovered.
    Drained,
    /// Leaves the cluster. A clean leave unlocks all locks first.
    Leave { clean: bool },
}

#[derive(Debug, Default)]
pub(super) struct NodeLifecycle {
    phase: Phase,
    /// The incarnation that holds the glocks.
    node: Option<NodeId>,
    /// The evicted incarnation whose journal and locks this node takes over.
    predecessor: Option<NodeId>,
    /// See [`LifecycleEvent::StreamLost`].
    lost_stream: Option<(dlm::NodeId, Tick)>,
}

impl NodeLifecycle {
    pub(super) const fn phase(&self) -> &Phase {
        &self.phase
    }

    pub(super) const fn node(&self) -> Option<NodeId> {
        self.node
    }

    pub(super) const fn predecessor(&self) -> Option<NodeId> {
        self.predecessor
    }

    /// Returns the actions to take, in order.
    pub(super) fn handle(&mut self, event: LifecycleEvent) -> Vec<Action> {
        match (event, &self.phase) {
            (_, Phase::Left { .. }) => Vec::new(),
            (LifecycleEvent::Joined(node), _) => self.on_joined(node),
            (LifecycleEvent::Ready, phase) if phase.is_joining() && self.node.is_some() => {
                self.enter(Phase::Active, [])
            }
            (LifecycleEvent::Unfenced(nodes), phase) if phase.is_joining() => {
                self.enter(if nodes.is_empty() { Phase::Joining } else { Phase::Blocked(nodes) }, [])
            }
            // The member in single-node mode is normally `lunfs evict`, which is about to end the wait.
            (LifecycleEvent::Refused(Obstacle::Occupied(_)), Phase::Blocked(_)) => Vec::new(),
            (LifecycleEvent::Refused(obstacle), phase) if phase.is_joining() => {
                self.enter(Phase::Refused(obstacle), [])
            }
            (LifecycleEvent::LeaseUntil(until), _) => self.on_lease(until),
            (LifecycleEvent::LeaseExpired, phase) if phase.is_serving() => {
                vec![Action::Suspend { is_evicted: false }, Action::AfterDrain(Signal::Suspended)]
            }
            (LifecycleEvent::StreamLost { peer, renewed_until }, phase) if *phase != Phase::Leaving => {
                self.lost_stream.get_or_insert((peer, renewed_until));
                Vec::new()
            }
            (LifecycleEvent::Evicted { node, reason, may_resume }, _) => self.on_evicted(node, reason, may_resume),
            (LifecycleEvent::RecoversPredecessor, &Phase::Resuming(until)) => {
                let take_over = self.predecessor.map(Action::TakeOver);
                self.enter(Phase::Active, [Action::OpenGate(until)].into_iter().chain(take_over))
            }
            (LifecycleEvent::Failed(cause), _) => self.fail(cause),
            (LifecycleEvent::Leave { clean }, _) => self.on_leave(clean),
            (LifecycleEvent::Left, phase) if phase.is_serving() => {
                self.enter(Phase::Left { has_failed: true }, [Action::Stop(StopCause::Abandoned)])
            }
            (LifecycleEvent::Left, phase) => {
                self.enter(Phase::Left { has_failed: phase.has_failed() }, [Action::CloseGate, Action::EndLocks])
            }
            _ => Vec::new(),
        }
    }

    fn enter(&mut self, phase: Phase, actions: impl IntoIterator<Item = Action>) -> Vec<Action> {
        self.phase = phase;
        actions.into_iter().collect()
    }

    fn on_joined(&mut self, node: NodeId) -> Vec<Action> {
        let action = match (self.node, &self.phase) {
            (None, _) => Action::Attach(node),
            (Some(_), Phase::Resuming(_)) => Action::SetWriter(node),
            // The filesystem does not belong to this incarnation. A successor has inherited locks that need recovery.
            (Some(_), _) => return vec![Action::AfterDrain(Signal::Leave { clean: self.predecessor.is_none() })],
        };
        self.node = Some(node);
        vec![action]
    }

    /// Peers drop the stream of a node that they evict, and the node may notice that first. It therefore stops only if
    /// its next heartbeat shows that it is still a member. Until then the loss can only delay lock requests.
    fn on_lease(&mut self, until: Tick) -> Vec<Action> {
        if let Some((peer, _)) = self.lost_stream.take_if(|(_, renewed_until)| until >= *renewed_until) {
            return self.fail(StopCause::StreamLost(peer));
        }
        match self.phase {
            Phase::Resuming(_) => self.enter(Phase::Resuming(until), []),
            Phase::Stopped => Vec::new(),
            _ => vec![Action::OpenGate(until)],
        }
    }

    fn on_evicted(&mut self, node: NodeId, reason: MembershipLossReason, may_resume: bool) -> Vec<Action> {
        let resumes = may_resume && self.phase.is_serving();
        self.predecessor = resumes.then_some(node);
        self.lost_stream = None;
        if resumes {
            let suspend = [Action::OpenGate(Tick(0)), Action::Suspend { is_evicted: true }];
            return self
                .enter(Phase::Resuming(Tick(0)), suspend.into_iter().chain([Action::AfterDrain(Signal::Resume)]));
        }
        // A bootstrapping node can be evicted before it was ever a member. It has lost nothing, and joins again.
        let stop = self.node.and_then(|_| self.stop(StopCause::Evicted(reason)));
        stop.into_iter().chain([Action::AfterDrain(Signal::Drained)]).collect()
    }

    fn stop(&mut self, cause: StopCause) -> Option<Action> {
        (std::mem::replace(&mut self.phase, Phase::Stopped) != Phase::Stopped).then_some(Action::Stop(cause))
    }

    fn fail(&mut self, cause: StopCause) -> Vec<Action> {
        self.stop(cause).map_or_else(Vec::new, |stop| vec![stop, Action::AfterDrain(Signal::Leave { clean: false })])
    }

    fn on_leave(&mut self, clean: bool) -> Vec<Action> {
        // A replay that the disk has blocked must not continue after the peers were told that nothing is in flight.
        let close = (!clean || matches!(self.phase, Phase::Resuming(_))).then_some(Action::CloseGate);
        let phase = if self.phase == Phase::Stopped { Phase::Stopped } else { Phase::Leaving };
        self.enter(phase, close.into_iter().chain([Action::AfterDrain(Signal::Leave { clean })]))
    }
}

#[cfg(test)]
mod tests {
    use cluster::id::{Generation, Nonce, SlotNo};
    use proptest::prelude::*;

    use super::*;

    const PEER: dlm::NodeId = dlm::NodeId { slot: 2, generation: 1 };

    fn node(generation: u32) -> NodeId {
        NodeId { slot: SlotNo(1), generation: Generation(generation), nonce: Nonce(generation.into()) }
    }

    fn evicted(may_resume: bool) -> LifecycleEvent {
        LifecycleEvent::Evicted { node: node(1), reason: MembershipLossReason::Evicted, may_resume }
    }

    fn active() -> NodeLifecycle {
        let mut lifecycle = NodeLifecycle::default();
        assert_eq!(lifecycle.handle(LifecycleEvent::Joined(node(1))), [Action::Attach(node(1))]);
        lifecycle.handle(LifecycleEvent::Ready);
        assert_eq!(lifecycle.phase, Phase::Active);
        lifecycle
    }

    #[test]
    fn a_resuming_node_opens_its_gate_only_as_the_recoverer_of_its_predecessor() {
        let mut lifecycle = active();
        assert_eq!(lifecycle.handle(evicted(true)).last(), Some(&Action::AfterDrain(Signal::Resume)));
        assert_eq!(lifecycle.handle(LifecycleEvent::LeaseUntil(Tick(9))), []);
        assert_eq!(lifecycle.handle(LifecycleEvent::Joined(node(2))), [Action::SetWriter(node(2))]);
        assert_eq!(
            lifecycle.handle(LifecycleEvent::RecoversPredecessor),
            [Action::OpenGate(Tick(9)), Action::TakeOver(node(1))]
        );
        assert_eq!(lifecycle.handle(LifecycleEvent::RecoversPredecessor), []);
    }

    #[test]
    fn a_node_that_stops_while_resuming_does_not_leave_cleanly() {
        let mut lifecycle = active();
        lifecycle.handle(evicted(true));
        lifecycle.handle(LifecycleEvent::Failed(StopCause::DeviceRemoved));
        assert_eq!(
            lifecycle.handle(LifecycleEvent::Joined(node(2))),
            [Action::AfterDrain(Signal::Leave { clean: false })]
        );
    }

    #[test]
    fn an_eviction_before_the_first_admission_does_not_stop_the_node() {
        let mut lifecycle = NodeLifecycle::default();
        assert_eq!(lifecycle.handle(evicted(false)), [Action::AfterDrain(Signal::Drained)]);
        assert_eq!(lifecycle.handle(LifecycleEvent::Joined(node(2))), [Action::Attach(node(2))]);
    }

    #[test]
    fn a_lost_stream_stops_the_node_only_if_a_later_heartbeat_finds_it_a_member() {
        let mut lifecycle = active();
        lifecycle.handle(LifecycleEvent::StreamLost { peer: PEER, renewed_until: Tick(10) });
        assert_eq!(lifecycle.handle(LifecycleEvent::LeaseUntil(Tick(9))), [Action::OpenGate(Tick(9))]);
        assert_eq!(
            lifecycle.handle(LifecycleEvent::LeaseUntil(Tick(10)))[0],
            Action::Stop(StopCause::StreamLost(PEER))
        );
    }

    #[test]
    fn unexpected_end_of_membership_stops_the_node() {
        assert_eq!(active().handle(LifecycleEvent::Left), [Action::Stop(StopCause::Abandoned)]);
    }

    fn events() -> Vec<LifecycleEvent> {
        let failures = [StopCause::DeviceRemoved, StopCause::Withdrawn { remounts: false }].map(LifecycleEvent::Failed);
        let mut events = vec![
            LifecycleEvent::Joined(node(2)),
            LifecycleEvent::Ready,
            LifecycleEvent::LeaseUntil(Tick(5)),
            LifecycleEvent::LeaseExpired,
        ];
        events.extend([
            evicted(true),
            evicted(false),
            LifecycleEvent::RecoversPredecessor,
            LifecycleEvent::Unfenced(Vec::new()),
        ]);
        events.extend([
            LifecycleEvent::Leave { clean: true },
            LifecycleEvent::Leave { clean: false },
            LifecycleEvent::Left,
        ]);
        events.extend(failures.into_iter().chain([LifecycleEvent::StreamLost { peer: PEER, renewed_until: Tick(1) }]));
        events
    }

    proptest! {
        #[test]
        fn a_node_stops_once_and_never_opens_its_gate_afterwards(
            events in prop::collection::vec(prop::sample::select(events()), 0..24)
        ) {
            let mut lifecycle = NodeLifecycle::default();
            let actions: Vec<Action> = events.into_iter().flat_map(|event| lifecycle.handle(event)).collect();
            let mut later = actions.iter().skip_while(|action| !matches!(action, Action::Stop(_))).skip(1);
            prop_assert!(!later.any(|action| matches!(action, Action::Stop(_) | Action::OpenGate(_))));
        }
    }
}
