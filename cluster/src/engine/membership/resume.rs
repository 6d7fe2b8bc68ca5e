//! Lets a node that was evicted but not fenced resume as a new incarnation, with its locks and its journal.
//!
//! The *successor* joins without declaring its predecessor drained, so the predecessor's locks stay reserved while the
//! lock manager reclaims them. It then proposes the fencing confirmation `Drained` itself, with itself as the
//! recoverer. That epoch decides the race with any other confirmation: `Output::Recover` for the predecessor means that
//! the node has resumed, and a second `Output::Evicted` that it has not.

use crate::area::descriptor::{Fences, NodeDescriptor};
use crate::engine::io::{MembershipLossReason, Output};
use crate::engine::{Engine, Phase};
use crate::epoch::{Epoch, FencingConfirmation};
use crate::id::{NodeId, Tick};

/// The state of an attempt to resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Resume {
    /// There is no attempt.
    #[default]
    None,
    /// The driver may request an attempt.
    Offered,
    /// The successor joins and reclaims the locks, until the time limit.
    Reclaiming { predecessor: NodeId, until: Tick },
    /// The successor proposes the predecessor's fencing confirmation.
    Reclaimed { predecessor: NodeId, until: Tick },
    /// An epoch has recorded that confirmation.
    Confirmed { predecessor: NodeId },
    /// The driver was told of the failure, and has yet to report `Drained`.
    Failed { predecessor: NodeId },
}

impl Engine {
    /// After `Evicted`: whether the input `Resume` may be given instead of `Drained`.
    #[must_use]
    pub fn may_resume(&self) -> bool {
        self.resume == Resume::Offered
    }

    /// The incarnation whose locks and journal this node is taking over.
    #[must_use]
    pub const fn predecessor(&self) -> Option<NodeId> {
        match self.resume {
            Resume::Reclaiming { predecessor, .. }
            | Resume::Reclaimed { predecessor, .. }
            | Resume::Confirmed { predecessor } => Some(predecessor),
            Resume::None | Resume::Offered | Resume::Failed { .. } => None,
        }
    }

    /// Whether no attempt is undecided or has failed.
    pub(crate) const fn is_resume_settled(&self) -> bool {
        matches!(self.resume, Resume::None | Resume::Confirmed { .. })
    }

    /// Whether `node` is the predecessor, and this node must not confirm its fencing yet.
    pub(crate) const fn is_reserved_for_resume(&self, node: NodeId) -> bool {
        match self.resume {
            Resume::Reclaiming { predecessor, .. } | Resume::Failed { predecessor } => {
                predecessor.nonce.0 == node.nonce.0
            }
            _ => false,
        }
    }

    /// Handles this member's own eviction, and offers to resume if possible. `before` is the last epoch that it knew.
    pub(crate) fn handle_eviction(&mut self, node: NodeId, before: &Epoch, now: Tick) {
        let is_unfenced =
            self.epoch.victim(node.slot).is_some_and(|victim| victim.node == node && victim.fenced.is_none());
        // A node that is cut off from the network cannot join, and its peers would wait for the attempt to end.
        let was_stalled = self.is_suspended
            || before.members.iter().all(|peer| *peer == node || self.is_reachable(peer.nonce, now))
            || mutant!(CutOffNodeResumes);
        let is_idle =
            self.is_joined && self.leaving.is_none() && self.recovering.is_empty() && self.resume == Resume::None;
        self.lose_membership(MembershipLossReason::Evicted);
        if is_idle && is_unfenced && was_stalled && !self.config.descriptor.is_single_node {
            self.resume = Resume::Offered;
        }
    }

    pub(crate) fn begin_resume(&mut self, now: Tick) {
        let (Resume::Offered, Phase::Draining { node, .. }) = (self.resume, &self.phase) else { return };
        let node = *node;
        let until = now.after(self.times().answer().part(2, 1));
        self.resume = Resume::Reclaiming { predecessor: node, until };
        self.phase = Phase::Draining { node, is_drained: true };
    }

    pub(crate) fn handle_reclaimed(&mut self, now: Tick) {
        if let (Resume::Reclaiming { predecessor, until }, Some(_)) = (self.resume, self.member()) {
            self.resume = Resume::Reclaimed { predecessor, until };
            self.incarnations.record_drained(predecessor);
            self.heartbeat.schedule_by(now);
        }
    }

    /// Fails the attempt, if there is one, and tells the driver.
    pub(crate) fn fail_resume(&mut self) {
        let Some(predecessor) = self.predecessor() else { return };
        if matches!(self.phase, Phase::Member { .. } | Phase::Bootstrapping { .. }) {
            return self.lose_membership(MembershipLossReason::Evicted);
        }
        self.resume = Resume::Failed { predecessor };
        self.out.push_back(Output::Evicted { node: predecessor, reason: MembershipLossReason::Evicted });
    }

    /// Fails the attempt, if there is one, because the successor has lost its membership too.
    pub(crate) fn mark_resume_failed(&mut self) {
        if let Some(predecessor) = self.predecessor() {
            self.resume = Resume::Failed { predecessor };
        }
    }

    /// Ends the attempt because the filesystem has stopped. The predecessor becomes an ordinary drained incarnation.
    pub(crate) fn end_resume(&mut self) {
        if let Resume::Reclaiming { predecessor, .. } | Resume::Failed { predecessor } =
            std::mem::take(&mut self.resume)
        {
            self.incarnations.record_drained(predecessor);
        }
    }

    pub(crate) fn advance_resume(&mut self, now: Tick) {
        let Some(predecessor) = self.predecessor() else { return };
        let victim = self.epoch.victim(predecessor.slot).filter(|victim| victim.node == predecessor);
        let own = self.member().map(|node| (FencingConfirmation::Drained, node.slot));
        match (self.resume, victim.map(|victim| victim.fenced)) {
            (Resume::Confirmed { .. }, None) => self.resume = Resume::None,
            (Resume::Confirmed { .. }, Some(_)) => {}
            (Resume::Reclaimed { .. }, Some(Some(fenced))) if Some(fenced) == own => {
                self.resume = Resume::Confirmed { predecessor };
            }
            (_, Some(Some(_))) if mutant!(ResumedAfterFencing) => self.resume = Resume::Confirmed { predecessor },
            (Resume::Reclaiming { until, .. } | Resume::Reclaimed { until, .. }, Some(None))
                if now < until || mutant!(EndlessResume) => {}
            _ => self.fail_resume(),
        }
    }

    /// Whether a failure of this node may leave it unfenced for long.
    #[must_use]
    pub fn may_stay_unfenced(&self) -> bool {
        let own = &self.config.descriptor;
        let is_remote = |node: &NodeId| {
            let is_local =
                |peer: &NodeDescriptor| peer.host.same_boot(&own.host) && peer.host.namespaces == own.host.namespaces;
            node.nonce != self.nonce && !self.view.descriptor(node.nonce).is_some_and(is_local)
        };
        let has_method = own.fences.has(Fences::RESERVATION) || own.fences.has(Fences::AGENT);
        !has_method && self.epoch.members.iter().any(is_remote)
    }
}
