//! Describes each member and victim as this node sees it, for the code that drives the engine, for status output, and
//! for the roster (the list on disk of the nodes that have mounted).

use crate::area::descriptor::NodeDescriptor;
use crate::area::heartbeat::State;
use crate::area::release::LunfsVersion;
use crate::area::roster::PresentNode;
use crate::engine::Engine;
use crate::id::{NodeId, SlotNo, Span, Tick};

/// The role of a node in the current epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipRole {
    /// A member.
    Member,
    /// A member that is about to leave.
    Leaving,
    /// Evicted, but not fenced yet.
    Evicted {
        /// It cannot be fenced, so recovery waits for an operator confirmation or for the node's return.
        is_blocked: bool,
    },
    /// Evicted and fenced.
    Recovering {
        /// The slot of the member that recovers its journal.
        by: SlotNo,
    },
}

/// The status of a member or victim, which may be this node itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// The incarnation.
    pub node: NodeId,
    /// Its node descriptor.
    pub descriptor: NodeDescriptor,
    /// Its role in the current epoch.
    pub part: MembershipRole,
    /// It is suspended: it has no lease, so its filesystem I/O is blocked.
    pub is_suspended: bool,
    /// How long its disk heartbeat has been seen unchanged.
    pub heartbeat_age: Span,
    /// Its datagrams reach this node. Always true for this node itself.
    pub is_reachable: bool,
}

impl Engine {
    /// The members of the current epoch, followed by its victims.
    #[must_use]
    pub fn present(&self) -> Vec<PresentNode> {
        let describe = |node: NodeId| {
            let (descriptor, version) = if node.nonce == self.nonce {
                (Some(&self.config.descriptor), Some(LunfsVersion::own()))
            } else {
                (
                    self.view.descriptor_of(node).or_else(|| self.view.descriptor(node.nonce)),
                    self.view.version(node.nonce),
                )
            };
            let name = descriptor.map(|descriptor| descriptor.name.clone()).unwrap_or_default();
            PresentNode {
                node,
                name,
                version,
                is_single_node: descriptor.is_some_and(|descriptor| descriptor.is_single_node),
            }
        };
        let victims = self.epoch.victims.iter().map(|victim| victim.node);
        self.epoch.members.iter().copied().chain(victims).map(describe).collect()
    }

    /// The versions of the nodes that are requesting to join.
    #[must_use]
    pub fn joining_versions(&self) -> Vec<LunfsVersion> {
        let within = self.times().disk_silent();
        let requests = self.view.join_requests().filter_map(|(_, request)| request.live(&self.view, within));
        requests.filter_map(|request| self.view.version(request.nonce)).collect()
    }

    /// The status of all members and victims of the current epoch, in slot order.
    #[must_use]
    pub fn peer_statuses(&self, now: Tick) -> Vec<PeerStatus> {
        let members = self.epoch.members.iter().map(|node| {
            let role =
                if self.epoch.leaving.contains(node.slot) { MembershipRole::Leaving } else { MembershipRole::Member };
            (*node, role)
        });
        let victims = self.epoch.victims.iter().map(|victim| {
            let is_blocked = self.blocked.iter().any(|(node, _)| *node == victim.node);
            (
                victim.node,
                victim
                    .fenced
                    .map_or(MembershipRole::Evicted { is_blocked }, |(_, by)| MembershipRole::Recovering { by }),
            )
        });
        let senders = self.recent_senders(now);
        // A peer is reported as suspended only after a lease, because a new member's heartbeats have that state too
        // until its first lease.
        let may_be_new =
            |node: NodeId| self.view.suspended_for(node.slot) < Span::ms(u64::from(self.epoch.lease.as_ms()));
        let mut peer_statuses: Vec<PeerStatus> = members
            .chain(victims)
            .map(|(node, role)| {
                let is_self = node.nonce == self.nonce;
                let state = self.view.heartbeat_of(node).map(|heartbeat| heartbeat.state);
                // A node that has just been admitted has its descriptor only in its join request.
                let read = || self.view.descriptor_of(node).or_else(|| self.view.descriptor(node.nonce));
                let descriptor = if is_self { Some(&self.config.descriptor) } else { read() };
                PeerStatus {
                    node,
                    descriptor: descriptor.cloned().unwrap_or_default(),
                    part: role,
                    is_suspended: if is_self {
                        self.is_suspended
                    } else {
                        // A peer that has lost the disk cannot write that it is suspended.
                        let lacks_disk = state.is_some() && self.has_no_lease(node) && senders.contains(node.slot);
                        state == Some(State::Suspended) && !may_be_new(node) || lacks_disk
                    },
                    heartbeat_age: if is_self {
                        now.since(self.heartbeat.began())
                    } else {
                        self.view.unchanged_for(node.slot)
                    },
                    is_reachable: is_self || senders.contains(node.slot),
                }
            })
            .collect();
        peer_statuses.sort_by_key(|status| status.node);
        peer_statuses
    }
}
