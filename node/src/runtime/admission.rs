//! Waits until this node is admitted to the cluster, or until joining has failed.

use std::time::Duration;

use super::ClusterNode;
use super::lifecycle::{Obstacle, Phase};
use crate::error::MountError;

/// How long admission may take. It usually takes a second, and a few more after a failure.
const JOIN_MAX: Duration = Duration::from_secs(30);
/// The limit for admission in leases, which applies if it exceeds [`JOIN_MAX`]. After a total failure the first node
/// watches the slots for several leases.
const JOIN_LEASES_MAX: u32 = 4;
const CONFIRM_POLL: Duration = Duration::from_millis(50);

/// Why a node was not admitted.
#[derive(Debug)]
pub enum JoinError {
    /// Neither a peer nor the disk has replied in time.
    NoReply,
    /// Any other reason.
    Refused(MountError),
}

impl ClusterNode {
    /// Returns when the volume can be mounted.
    ///
    /// # Errors
    /// The node was not admitted, or `stop` became ready. It has left the cluster then.
    pub async fn admitted(&self, stop: impl Future<Output = ()>) -> Result<(), JoinError> {
        let result = tokio::select! {
            biased;
            () = stop => Err(JoinError::Refused(MountError::Interrupted)),
            phase = self.wait_for_outcome() => self.admission_result(phase),
        };
        if result.is_err() {
            // Peers would have to fence a member that merely disappears.
            self.depart(true).await;
        }
        result
    }

    fn admission_result(&self, phase: Option<Phase>) -> Result<(), JoinError> {
        Err(JoinError::Refused(match phase.ok_or(JoinError::NoReply)? {
            Phase::Active => return Ok(()),
            Phase::Blocked(nodes) => MountError::NodesMayLive { nodes: nodes.join(", ") },
            Phase::Refused(Obstacle::Occupied(nodes)) if self.core.is_single_node => {
                MountError::InUseElsewhere { nodes: nodes.join(", ") }
            }
            Phase::Refused(Obstacle::Occupied(nodes)) => MountError::UsedInSingleNodeMode { node: nodes.join(", ") },
            Phase::Refused(Obstacle::PrivateLayer(nodes)) => MountError::PrivateLayer { nodes: nodes.join(", ") },
            Phase::Refused(Obstacle::OtherVersion(nodes)) => MountError::OtherVersion { nodes: nodes.join(", ") },
            _ => MountError::NotAdmitted,
        }))
    }

    async fn wait_for_outcome(&self) -> Option<Phase> {
        let clock = &self.core.clock;
        let began = clock.now();
        let boot_wait = self.member.fencer().boot_wait().filter(|_| !self.core.is_single_node);
        let mut phase = self.wait_for_join_phase().await;
        if matches!(phase, Some(Phase::Blocked(_))) {
            self.confirm_predecessors().await;
            phase = self.wait_for_join_phase().await;
        }
        // After a power cut, peers and switches may take minutes longer than this machine.
        let (None | Some(Phase::Blocked(_)), Some(limit)) = (&phase, boot_wait) else { return phase };
        tracing::warn!(
            timeout_s = limit.as_secs(),
            "this host has just booted, and a peer is down or unreachable; waiting for it"
        );
        clock.timeout(limit.saturating_sub(clock.elapsed(began)), self.core.until_phase(|it| !it.is_joining())).await;
        match self.core.phase() {
            Phase::Joining if !self.core.is_admitted() => None,
            _ => self.wait_for_join_phase().await,
        }
    }

    /// Waits until an epoch records the fencing of this machine's own failed nodes. Otherwise two machines with a
    /// failed node each would be refused in turn, each because of the other.
    async fn confirm_predecessors(&self) {
        let confirmed = async {
            while self.member.inspect(|node| node.membership().is_confirming_predecessor(self.member.now())) {
                self.core.clock.sleep(CONFIRM_POLL).await;
            }
        };
        // Members start fencing one lease apart, in the order of their rank.
        let (lease, members) = self.member.inspect(|node| {
            let epoch = node.membership().epoch();
            (Duration::from_millis(epoch.lease.as_ms().into()), u32::try_from(epoch.members.len()).unwrap_or(0))
        });
        self.core.clock.timeout(JOIN_MAX + lease * members, confirmed).await;
    }

    /// The first phase other than `Joining`, or `None` after a timeout.
    async fn wait_for_join_phase(&self) -> Option<Phase> {
        let mut timeout = JOIN_MAX;
        let mut was_stalled = false;
        loop {
            match self.core.clock.timeout(timeout, self.core.until_phase(|phase| *phase != Phase::Joining)).await {
                Some(Phase::Joining) => continue,
                Some(phase) => return Some(phase),
                // The recovery of failed nodes has no time limit.
                None if self.core.is_admitted() => continue,
                None => {}
            }
            if self.member.inspect(|node| node.membership().awaits_stalled_member(self.member.now())) {
                // That wait is bounded; the join needs its own time afterwards.
                timeout = JOIN_MAX;
                was_stalled = true;
                continue;
            }
            let lease = self.member.inspect(|node| node.membership().epoch().lease);
            let limit = Duration::from_millis(lease.as_ms().into()) * JOIN_LEASES_MAX;
            if timeout >= limit && !std::mem::take(&mut was_stalled) {
                return None;
            }
            timeout = limit.max(JOIN_MAX);
        }
    }
}
