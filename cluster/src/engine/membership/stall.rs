//! Tolerates stalled nodes: delays their eviction beyond the lease, and computes until when a node may run its
//! services.
//!
//! The lease protects the filesystem and stays short. Eviction waits longer: `dead_after` for a node that is silent on
//! both disk and network, and [`DISK_STALL`](crate::times::DISK_STALL) for one that is reachable on the network.
//!
//! Services (supervised programs and floating addresses) keep running without a lease, so they need a deadline of their
//! own.
//! * A heartbeat that renews the lease and says `runs_services` allows them `dead_after`.
//! * A node whose renewal is late probes its peers. A reply is the peer's guarantee not to take over for `dead_after`.
//!   Replies from all peers extend the deadline, at most to the disk stall limit after the last renewal.
//! * A fencing confirmation that leaves the machine running takes effect only once that deadline has passed.

use std::collections::{BTreeMap, VecDeque};

use crate::area::descriptor::Fences;
use crate::area::tolerance::Tolerance;
use crate::engine::Engine;
use crate::epoch::MEMBER_COUNT_MAX;
use crate::id::{NodeId, Nonce, Span, Tick};
use crate::times::DeadAfter;

/// The maximum number of probes that wait for the driver. Further ones are dropped, as the network might drop them.
const PROBES_MAX: usize = 4 * MEMBER_COUNT_MAX;

/// A datagram between a stalled member and its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StallProbe {
    /// The sender is alive but cannot renew its lease.
    Request {
        /// By the sender's clock.
        sent: Tick,
    },
    /// The sender will not take over from the receiver for `dead_after`.
    Reply {
        /// Copied from the request, so that a delayed reply extends nothing.
        sent: Tick,
    },
}

/// The stall tolerance state of an engine.
#[derive(Debug, Default)]
pub(crate) struct StallState {
    runs_services: bool,
    /// How long the current heartbeat allows services to run; `None`: only for the lease.
    stated: Option<DeadAfter>,
    /// The shortest such time among the heartbeats that peers may still read.
    allowed: Option<DeadAfter>,
    /// A heartbeat whose write failed may reach the disk until then.
    late_until: Tick,
    /// Start of the last heartbeat that renewed the lease.
    renewed: Tick,
    /// The first epoch in which this incarnation saw itself as a member.
    joined_epoch: Option<u64>,
    peers: BTreeMap<Nonce, Contact>,
    probes: VecDeque<(Nonce, StallProbe)>,
}

/// The latest datagrams exchanged with one member or victim.
#[derive(Debug, Default, Clone, Copy)]
struct Contact {
    received: Option<Tick>,
    /// When the peer's last probe request arrived.
    probed: Option<Tick>,
    /// When this node last replied to one.
    replied: Option<Tick>,
    /// When this node sent the latest request that the peer has replied to.
    confirmed: Tick,
}

impl StallState {
    pub(crate) fn begin_incarnation(&mut self) {
        *self = Self { runs_services: self.runs_services, ..Self::default() };
    }

    pub(crate) fn send(&mut self, to: Nonce, probe: StallProbe) {
        if self.probes.len() < PROBES_MAX {
            self.probes.push_back((to, probe));
        }
    }

    fn contact(&self, node: NodeId) -> Contact {
        self.peers.get(&node.nonce).copied().unwrap_or_default()
    }
}

impl Engine {
    pub(crate) fn set_runs_services(&mut self, runs: bool, now: Tick) {
        if runs && !self.stall.runs_services {
            self.heartbeat.schedule_by(now);
        }
        self.stall.runs_services = runs;
    }

    /// Adds `fences` to the following heartbeats, or removes them.
    pub const fn announce(&mut self, fences: Fences, is_set: bool) {
        let own = &mut self.config.descriptor.fences.0;
        *own = if is_set { *own | fences.0 } else { *own & !fences.0 };
    }

    /// The next probe to send, and its receiver. To be called after every input until there is none.
    pub fn poll_probe(&mut self) -> Option<(Nonce, StallProbe)> {
        self.stall.probes.pop_front()
    }

    /// When this node must begin to stop its services. No peer takes over before
    /// [`stop_time`](DeadAfter::stop_time) has passed after that. It may move in both directions with any input.
    #[must_use]
    pub fn service_deadline(&self) -> Tick {
        if self.member().is_none() || !self.is_joined || !self.is_resume_settled() {
            return Tick(0);
        }
        let peers = || self.epoch.members.iter().filter(|node| node.nonce != self.nonce);
        let Some(allowed) = self.stall.allowed else {
            return Tick(self.lease_until.0.saturating_sub(DeadAfter::MIN.stop_time().0));
        };
        let confirmed = peers().map(|node| self.stall.contact(*node).confirmed);
        let confirmed = if mutant!(OneReplyExtendsServices) { confirmed.max() } else { confirmed.min() };
        let from = confirmed.unwrap_or(Tick(u64::MAX)).max(self.stall.renewed);
        let limit = self.stall.renewed.after(allowed.usable(allowed.disk_stall()));
        let deadline = from.after(allowed.usable(allowed.span()));
        if mutant!(ServicesOutliveStall) { deadline } else { deadline.min(limit) }
    }

    /// The tolerance for the heartbeat that is about to be written. A smaller one applies from now on.
    pub(crate) fn prepare_tolerance(&mut self) -> Tolerance {
        let dead_after = self.dead_after();
        let stall = &mut self.stall;
        stall.stated = stall.runs_services.then_some(dead_after);
        if !mutant!(ShorterDeadAfterAppliedLate) {
            stall.allowed = stall.allowed.min(stall.stated);
        }
        Tolerance { dead_after, runs_services: stall.runs_services, settings: self.settings }
    }

    pub(crate) fn heartbeat_failed(&mut self, now: Tick) {
        self.stall.late_until = now.after(self.drain());
    }

    /// Notes that the heartbeat that began at `began` has renewed the lease.
    pub(crate) fn tolerance_renewed(&mut self, began: Tick) {
        self.stall.renewed = began;
        self.stall.joined_epoch.get_or_insert(self.epoch.number);
        if began >= self.stall.late_until || mutant!(FailedHeartbeatForgotten) {
            self.stall.allowed = self.stall.stated;
        }
    }

    /// When the last heartbeat began that has renewed the lease. The settings of that time are on the disk.
    #[must_use]
    pub const fn renewed_at(&self) -> Tick {
        self.stall.renewed
    }

    /// Drops the contacts of departed nodes.
    pub(crate) fn prune_contacts(&mut self) {
        let epoch = &self.epoch;
        self.stall.peers.retain(|nonce, _| epoch.lists_nonce(*nonce));
    }

    /// The tolerance in the last heartbeat of exactly this incarnation; `None` if it has none, as a failed node
    /// of early 0.1.0.
    fn tolerance_of(&self, node: NodeId) -> Option<Tolerance> {
        self.view.heartbeat_of(node).and(self.view.slot(node.slot)?.tolerance)
    }

    /// The `dead_after` that applies to `node`; `None`: only its lease counts.
    pub(crate) fn dead_after_of(&self, node: NodeId) -> Option<DeadAfter> {
        self.tolerance_of(node).map(|tolerance| tolerance.dead_after)
    }

    pub(crate) fn note_contact(&mut self, from: Nonce, now: Tick) {
        if self.epoch.lists_nonce(from) {
            self.stall.peers.entry(from).or_default().received = Some(now);
        }
    }

    /// When the last datagram of a member or victim arrived.
    pub(crate) fn last_received(&self, node: NodeId) -> Option<Tick> {
        self.stall.contact(node).received
    }

    /// Whether the member `node` answers this node's probes, and has sent none of its own for `span`. It has then been
    /// renewing its lease.
    pub(crate) fn has_had_disk(&self, node: NodeId, span: Span, now: Tick) -> bool {
        let contact = self.stall.contact(node);
        let is_stalled = contact.probed.is_some_and(|at| now.since(at) < span) && !mutant!(ResignsInCommonStall);
        now.since(contact.confirmed) < self.times().net_silent() && !is_stalled
    }

    /// The time at which `node` will have been silent on both disk and network for `span`, if it stays silent.
    pub(crate) fn silence_deadline(&self, node: NodeId, span: Span) -> Tick {
        let received = self.stall.contact(node).received.filter(|_| !mutant!(NetworkBlipEndsStall));
        self.view.unchanged_since(node.slot).max(received.unwrap_or_default()).after(span)
    }

    /// Whether members would still wait for the member `node`. A bootstrapping node must not evict it sooner.
    pub(crate) fn is_tolerated(&self, node: NodeId, now: Tick) -> bool {
        let dead_after = self.dead_after_of(node).filter(|_| self.epoch.has(node));
        let (Some(dead_after), Some(descriptor)) = (dead_after, self.view.descriptor_of(node)) else { return false };
        let is_stalled = self.stall.contact(node).probed.is_some_and(|at| now.since(at) < dead_after.span());
        let limit = if is_stalled { dead_after.disk_stall() } else { dead_after.span() };
        self.view.unchanged_for(node.slot) < limit && self.reboot_effective_at(node, &descriptor.host).is_none()
    }

    /// Whether a member has missed its heartbeats but may not be evicted yet. No node can join meanwhile.
    #[must_use]
    pub fn awaits_stalled_member(&self, now: Tick) -> bool {
        let is_late = |node: &NodeId| self.view.unchanged_for(node.slot) >= self.times().disk_silent();
        self.epoch.members.iter().any(|node| is_late(node) && self.is_tolerated(*node, now))
    }

    /// Whether a peer has failed or has let its lease expire, so that a request for its locks may wait for long.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        let is_late = |node: &NodeId| self.view.unchanged_for(node.slot) >= self.times().disk_silent();
        !self.epoch.victims.is_empty() || self.epoch.members.iter().any(is_late)
    }

    /// Sends a probe request if this node is a member whose renewal is late. A short `dead_after` ends the service
    /// deadline before the lease.
    pub(crate) fn probe(&mut self, to: Nonce, now: Tick) {
        if self.member().is_some() && self.is_joined && now.since(self.stall.renewed) >= self.times().gap() {
            self.stall.send(to, StallProbe::Request { sent: now });
        }
    }

    pub(crate) fn probe_received(&mut self, from: Nonce, probe: StallProbe, now: Tick) {
        if !self.epoch.lists_nonce(from) || self.handle_stop_probe(from, probe, now) {
            return;
        }
        let may_reply = self.member().is_some() && self.epoch.member_by_nonce(from).is_some();
        let contact = self.stall.peers.entry(from).or_default();
        match probe {
            StallProbe::Request { sent } => {
                contact.received = Some(now);
                contact.probed = Some(now);
                if may_reply {
                    contact.replied = Some(now);
                    self.stall.send(from, StallProbe::Reply { sent });
                }
            }
            StallProbe::Reply { sent } => {
                let sent = if mutant!(DelayedReplyCounts) { now } else { sent.min(now) };
                contact.confirmed = contact.confirmed.max(sent);
            }
        }
    }

    /// Whether a victim's services are gone: it has resigned, its machine is off, or its service deadline and its time
    /// to stop them have certainly passed.
    pub(crate) fn has_stopped_services(&self, victim: NodeId, now: Tick) -> bool {
        if self.has_resigned(victim) || self.is_reported_off(victim) {
            return true;
        }
        let tolerance = self.tolerance_of(victim).filter(|tolerance| tolerance.runs_services);
        let (Some(Tolerance { dead_after, .. }), Some(heartbeat)) = (tolerance, self.view.heartbeat_of(victim)) else {
            return true;
        };
        let stale = self.view.unchanged_for(victim.slot);
        // A victim does not probe a node that joined after its last heartbeat.
        let is_probed =
            self.stall.joined_epoch.is_some_and(|epoch| epoch <= heartbeat.epoch) || mutant!(NewcomerTakesOver);
        let replied = self.stall.contact(victim).replied.filter(|_| !mutant!(ReplyNotHonoured));
        let is_released = is_probed && replied.is_none_or(|at| now.since(at) >= dead_after.span());
        stale >= if is_released { dead_after.span() } else { dead_after.disk_stall() } || mutant!(ServicesNotAwaited)
    }
}
