//! Keeps this node and the nodes of [unsupported releases](LunfsVersion::is_supported) out of one cluster.
//!
//! The proposer may run another release, so its check cannot be relied on. But in every release it admits only a node
//! whose join request reports replies from all members. Hence the invariant: **no join request reports a link between
//! this node and an unsupported one.** This node sends no reply to such a node, and reports none from it.
//!
//! If both become members nevertheless, as when one epoch admits them together, the one that is not serving goes: this
//! node gives up before its first lease, and afterwards it evicts the other.

use std::collections::{BTreeMap, BTreeSet};

use crate::area::release::LunfsVersion;
use crate::engine::Engine;
use crate::engine::io::{MembershipLossReason, Message, Output};
use crate::id::{NodeId, Nonce, Tick};

/// What this node knows of the non-members that contact it.
#[derive(Debug, Default)]
pub(crate) struct Applicants {
    /// The senders of pings whose release is not known, with the time of their first ping.
    unidentified: BTreeMap<Nonce, Tick>,
    /// The unsupported nodes whose join requests are in the event log.
    logged: BTreeSet<Nonce>,
}

impl Applicants {
    /// Whether the next read must include the join requests.
    pub(crate) fn has_unidentified(&self) -> bool {
        !self.unidentified.is_empty()
    }
}

impl Engine {
    /// Whether a peer is known to run an unsupported release.
    pub(crate) fn is_unsupported(&self, peer: Nonce) -> bool {
        self.view.version(peer).is_some_and(|version| !version.is_supported())
    }

    /// Whether a ping from `peer` gets a reply now. If its release is not known, the reply follows the next read.
    pub(crate) fn may_reply_to(&mut self, peer: Nonce, now: Tick) -> bool {
        match self.view.version(peer) {
            Some(version) => version.is_supported(),
            None if self.epoch.lists_nonce(peer) => true,
            None => {
                let first_ping = *self.applicants.unidentified.entry(peer).or_insert(now);
                // A node that pings for so long without a join request uses a copy of the disk. It needs a reply before
                // its `cold_wait` ends, or it would fence this node. Half a lease leaves time for a slow read and a ping.
                self.view.join_requests_read_began >= first_ping.after(self.times().lease.part(1, 2))
            }
        }
    }

    /// After a read, replies to the nodes whose release it has shown to be supported, and logs those that are not.
    pub(crate) fn identify_applicants(&mut self, now: Tick) {
        for (peer, first_ping) in std::mem::take(&mut self.applicants.unidentified) {
            match self.view.version(peer) {
                _ if !self.received_at.contains_key(&peer) => {}
                None => drop(self.applicants.unidentified.insert(peer, first_ping)),
                Some(version) if version.is_supported() && !self.is_without_disk(now) => {
                    self.out.push_back(Output::Send { to: peer, message: Message::Pong });
                }
                Some(_) => {}
            }
        }
        self.applicants.logged.retain(|peer| self.view.version(*peer).is_some());
        for peer in self.joining_peers() {
            if self.is_joined && self.is_unsupported(peer) && self.applicants.logged.insert(peer) {
                let (peer, oldest) = (self.name_and_version(peer), LunfsVersion::OLDEST_SUPPORTED);
                self.log_event(&format!("refused to admit {peer}; upgrade it to {oldest} or later"));
            }
        }
    }

    /// Whether the releases of the other members allow this node its first lease. It gives up its membership if one is
    /// unsupported. It waits for a member whose release is not known, until that member is due for eviction.
    pub(crate) fn accepts_members(&mut self, me: NodeId, now: Tick) -> bool {
        let peers = || self.epoch.members.iter().filter(|node| **node != me);
        if peers().any(|node| self.is_unsupported(node.nonce)) {
            self.lose_membership(MembershipLossReason::UnsupportedMember);
            return false;
        }
        let is_overdue = |node: &NodeId| {
            self.member_since.get(node).is_some_and(|since| now.since(*since) >= self.times().single_evidence())
        };
        peers().all(|node| self.view.version(node.nonce).is_some() || is_overdue(node))
    }

    /// For example "node1 (lunfs 0.4.0)".
    pub(crate) fn name_and_version(&self, peer: Nonce) -> String {
        let name = self.view.descriptor(peer).map_or("a node", |descriptor| &descriptor.name);
        self.view.version(peer).map_or_else(|| name.to_owned(), |version| format!("{name} (lunfs {version})"))
    }
}
