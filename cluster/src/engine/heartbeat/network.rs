//! Exchanges membership datagrams and tracks which peers are reachable. A datagram only shows that a link works, or
//! prompts a read; the membership state itself is on the disk.

use std::collections::BTreeMap;

use crate::engine::io::{Message, Output};
use crate::engine::{Engine, Phase};
use crate::id::{NodeId, Nonce, SlotSet, Tick};

impl Engine {
    pub(crate) fn handle_datagram(&mut self, from: Nonce, message: Message, now: Tick) {
        if matches!(self.phase, Phase::Left | Phase::Registering) {
            return;
        }
        self.received_at.insert(from, now);
        self.note_contact(from, now);
        match message {
            Message::Ping => {
                if !self.is_without_disk(now) && self.may_reply_to(from, now) {
                    self.out.push_back(Output::Send { to: from, message: Message::Pong });
                } else if self.epoch.member_by_nonce(from).is_none() {
                    // If this node is stalled, a probe tells that to a joining node. Members get probes anyway.
                    self.probe(from, now);
                }
            }
            Message::Pong => {
                let is_first = self.replied_at.insert(from, now).is_none();
                // The members admit a node as soon as its join request says that it reaches them all.
                let reaches_all = || self.epoch.members.iter().all(|member| self.is_reachable(member.nonce, now));
                if is_first && matches!(self.phase, Phase::Joining { .. }) && reaches_all() {
                    self.heartbeat.schedule_by(now);
                }
            }
            Message::ReadArea => {
                self.interrupt_steady_reads(now);
                self.heartbeat.schedule_by(now);
            }
        }
    }

    /// Whether this member has been without a lease for two leases. It then stops replying to pings: peers assume that
    /// a node that replies without disk heartbeats uses another disk, and would not run a fence agent against it.
    pub(crate) fn is_without_disk(&self, now: Tick) -> bool {
        self.is_joined && self.is_suspended && now.since(self.lease_until) >= self.times().lease.part(2, 1)
    }

    pub(crate) fn keep_alive(&mut self, now: Tick) {
        if now < self.keepalive_at || matches!(self.phase, Phase::Left | Phase::Registering) {
            self.keepalive_at = self.keepalive_at.max(now);
            if now >= self.keepalive_at {
                self.keepalive_at = now.after(self.times().keepalive());
            }
            return;
        }
        self.keepalive_at = now.after(self.times().keepalive());
        let silent = self.times().net_silent();
        self.received_at.retain(|_, at| now.since(*at) < silent);
        self.replied_at.retain(|_, at| now.since(*at) < silent);
        self.send_stop_reports(now);
        if !matches!(self.phase, Phase::Draining { .. } | Phase::Finishing { .. }) {
            for node in self.epoch.members.clone() {
                if node.nonce != self.nonce {
                    self.ping(node.nonce, now);
                    self.probe(node.nonce, now);
                }
            }
            // Joining nodes learn from the ping how to reach this node, if its address differs from the published one.
            self.send_to_joining_nodes(Message::Ping);
        }
    }

    /// Skips one ping after a reply. With the replies to its own pings, the peer still gets a datagram per keepalive.
    fn ping(&mut self, to: Nonce, now: Tick) {
        let has_replied =
            self.replied_at.get(&to).is_some_and(|at| now.since(*at) < self.times().keepalive().part(11, 10));
        if !has_replied {
            self.out.push_back(Output::Send { to, message: Message::Ping });
        }
    }

    pub(crate) fn send_to_members(&mut self, message: Message) {
        for node in &self.epoch.members {
            if node.nonce != self.nonce {
                self.out.push_back(Output::Send { to: node.nonce, message });
            }
        }
    }

    /// The members from which a datagram has arrived within `net_silent`.
    pub(crate) fn recent_senders(&self, now: Tick) -> SlotSet {
        self.recent_members(&self.received_at, now)
    }

    /// The members that have replied within `net_silent`, so that the link to them works in both directions. It
    /// omits those of unsupported releases, so that no proposer admits this node beside them.
    pub(crate) fn reachable_members(&self, now: Tick) -> SlotSet {
        let unsupported = self.epoch.members.iter().filter(|node| self.is_unsupported(node.nonce));
        self.recent_members(if mutant!(OneWayJoinAdmitted) { &self.received_at } else { &self.replied_at }, now)
            .without(unsupported.map(|node| node.slot).collect())
    }

    /// Whether `node`, which need not be a member, has replied within `net_silent`.
    pub(crate) fn is_reachable(&self, node: Nonce, now: Tick) -> bool {
        self.replied_at.get(&node).is_some_and(|at| now.since(*at) < self.times().net_silent())
    }

    fn recent_members(&self, last: &BTreeMap<Nonce, Tick>, now: Tick) -> SlotSet {
        let silent = self.times().net_silent();
        let is_recent = |node: &&NodeId| last.get(&node.nonce).is_some_and(|at| now.since(*at) < silent);
        self.epoch.members.iter().filter(is_recent).map(|node| node.slot).collect()
    }

    /// Tells the members and the joining nodes to read the cluster area.
    pub(crate) fn announce_change(&mut self) {
        self.send_to_members(Message::ReadArea);
        self.send_to_joining_nodes(Message::ReadArea);
    }

    fn send_to_joining_nodes(&mut self, message: Message) {
        for to in self.joining_peers() {
            self.out.push_back(Output::Send { to, message });
        }
    }

    pub(crate) fn joining_peers(&self) -> Vec<Nonce> {
        let requests =
            self.view.join_requests().filter_map(|(_, view)| view.live(&self.view, self.times().disk_silent()));
        requests
            .map(|request| request.nonce)
            .filter(|it| *it != self.nonce && self.epoch.member_by_nonce(*it).is_none())
            .collect()
    }

    /// The other members and the joining nodes, and whether each of them replies to pings.
    #[must_use]
    pub fn contacts(&self, now: Tick) -> Vec<(Nonce, bool)> {
        let members = self.epoch.members.iter().map(|node| node.nonce).filter(|nonce| *nonce != self.nonce);
        members.chain(self.joining_peers()).map(|nonce| (nonce, self.is_reachable(nonce, now))).collect()
    }

    /// Replaces the addresses in the following heartbeats and join requests.
    pub fn publish(&mut self, addresses: Vec<std::net::SocketAddrV6>) {
        self.config.descriptor.addresses = addresses;
    }
}
