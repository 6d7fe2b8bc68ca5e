//! Waits until this node is admitted to the cluster, or until joining has failed.

use std::time::Duration;

use super::Sharing;
use super::lifecycle::{Obstacle, Phase};
use crate::error::MountError;

/// How long admission may take. It usually takes a second, and a few more after a failure.
const JOIN_MAX: Duration = Duration::from_secs(30);
/// The same in leases, if that is longer: after a total failure the first node watches the slots for several.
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

impl Sharing {
    /// Returns when the volume can be mounted.
    ///
    /// # Errors
    /// The node was not admitted, or `stop` became ready. It has left the cluster then.
    pub async fn admitted(&self, stop: impl Future<Output = ()>) -> Result<(), JoinError> {
        let result = tokio::select! {
            biased;
            () = stop => Err(JoinError::Refused(MountError::Interrupted)),
            phase = self.outcome() => self.judge(phase),
        };
        if result.is_err() {
            // Peers would have to fence a member that merely disappears.
            self.depart(true).await;
        }
        result
    }

    fn judge(&self, phase: Option<Phase>) -> Result<(), JoinError> {
        Err(JoinError::Refused(match phase.ok_or(JoinError::NoReply)? {
            Phase::Active => return Ok(()),
            Phase::Blocked(nodes) => MountError::NodesMayLive { nodes: nodes.join(", ") },
            Phase::Refused(Obstacle::Occupied(nodes)) if self.core.is_sole => {
                MountError::InUseElsewhere { nodes: nodes.join(", ") }
            }
            Phase::Refused(Obstacle::Occupied(nodes)) => MountError::HadAlone { node: nodes.join(", ") },
            Phase::Refused(Obstacle::OtherVersion(nodes)) => MountError::OtherVersion { nodes: nodes.join(", ") },
            _ => MountError::NotAdmitted,
        }))
    }

    async fn outcome(&self) -> Option<Phase> {
        let (clock, began) = (&self.core.clock, self.core.clock.now());
        let boot_wait = self.member.fencer().boot_wait().filter(|_| !self.core.is_sole);
        let mut phase = self.reply().await;
        if matches!(phase, Some(Phase::Blocked(_))) {
            self.confirm_predecessors().await;
            phase = self.reply().await;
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
            _ => self.reply().await,
        }
    }

    /// Waits until an epoch records the fencing of this machine's own failed nodes. Otherwise two machines with a
    /// failed node each would be refused in turn, each because of the other.
    async fn confirm_predecessors(&self) {
        let confirmed = async {
            while self.member.look(|node| node.membership().is_confirming_predecessor(self.member.now())) {
                self.core.clock.sleep(CONFIRM_POLL).await;
            }
        };
        // Members start fencing one lease apart, in the order of their rank.
        let (lease, members) = self.member.look(|node| {
            let epoch = node.membership().epoch();
            (Duration::from_millis(epoch.lease.as_ms().into()), u32::try_from(epoch.members.len()).unwrap_or(0))
        });
        self.core.clock.timeout(JOIN_MAX + lease * members, confirmed).await;
    }

    /// The first phase other than `Joining`, or `None` after a timeout.
    async fn reply(&self) -> Option<Phase> {
        let (mut within, mut was_stalled) = (JOIN_MAX, false);
        loop {
            match self.core.clock.timeout(within, self.core.until_phase(|phase| *phase != Phase::Joining)).await {
                Some(Phase::Joining) => continue,
                Some(phase) => return Some(phase),
                // The recovery of failed nodes has no time limit.
                None if self.core.is_admitted() => continue,
                None => {}
            }
            if self.member.look(|node| node.membership().awaits_stalled_member(self.member.now())) {
                // That wait is bounded; the join needs its own time afterwards.
                (within, was_stalled) = (JOIN_MAX, true);
                continue;
            }
            let lease = self.member.look(|node| node.membership().epoch().lease);
            let limit = Duration::from_millis(lease.as_ms().into()) * JOIN_LEASES_MAX;
            if within >= limit && !std::mem::take(&mut was_stalled) {
                return None;
            }
            within = limit.max(JOIN_MAX);
        }
    }
}
