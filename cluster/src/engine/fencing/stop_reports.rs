//! Lets a node that has lost the disk report over the network that its writes have stopped. Its machine then keeps its
//! power, and with it its other volumes.
//!
//! A *stop report* confirms fencing because its sender can never write again. That holds in two cases:
//! * The node is leaving uncleanly, and its final heartbeat, which would say the same, has not reached the disk.
//! * The node replies to a *query*. A peer sends that only after the eviction is decided and the last lease has
//!   expired, so the next heartbeat that could renew the lease reads the eviction.
//!
//! A *resignation* says only that its sender has closed its lease gate permanently and has stopped its services. Peers
//! evict it at once, so that the services need not wait for the disk stall limit. A write may still be in flight.
//!
//! All three stay true, so none needs replay protection. They are stall probes with times that no clock shows.

use std::collections::{BTreeMap, BTreeSet};

use crate::area::descriptor::Fences;
use crate::engine::stall::StallProbe;
use crate::engine::{Engine, Phase};
use crate::epoch::Epoch;
use crate::id::{NodeId, Nonce, Span, Tick};

const QUERY: StallProbe = StallProbe::Reply { sent: Tick(0) };
const REPORT: StallProbe = StallProbe::Request { sent: Tick(0) };
const RESIGNATION: StallProbe = StallProbe::Request { sent: Tick(1) };

#[derive(Debug, Default)]
pub(crate) struct StopReports {
    /// No write of this node's filesystem or register can reach the disk until the lease is renewed.
    has_stopped: bool,
    /// How long this node has been running since it last renewed its lease. It counts keepalive intervals and reads no
    /// clock, so that a pause does not pass for a loss of the disk.
    unrenewed_for: Span,
    is_resigning: bool,
    resigned: BTreeSet<Nonce>,
    reported: BTreeSet<Nonce>,
    /// When each victim was first queried, and when last.
    queried: BTreeMap<Nonce, (Tick, Tick)>,
}

impl StallProbe {
    /// Whether this is a query. The driver drops it while a service is left on this node.
    #[must_use]
    pub fn is_stop_query(self) -> bool {
        self == QUERY
    }
}

impl StopReports {
    pub(crate) const fn lease_renewed(&mut self) {
        self.has_stopped = false;
        self.unrenewed_for = Span(0);
    }

    pub(crate) fn prune(&mut self, epoch: &Epoch) {
        self.resigned.retain(|nonce| epoch.lists_nonce(*nonce));
        self.reported.retain(|nonce| epoch.lists_nonce(*nonce));
        self.queried.retain(|nonce, _| epoch.lists_nonce(*nonce));
    }
}

impl Engine {
    /// Records that the lease gate is closed, and that no write of the filesystem or the register can reach the disk.
    pub const fn note_writes_stopped(&mut self) {
        self.stop_reports.has_stopped = self.is_suspended;
    }

    /// The peers that could take over this node's services if it resigned. There are none until it has lacked the disk
    /// for four leases and `dead_after`, while those peers had theirs. A write that hangs in the path also rules out a
    /// resignation, unless a reservation can fence it: peers would have to wait for it, or power the machine off.
    #[must_use]
    pub fn successors(&self, now: Tick) -> Vec<NodeId> {
        let limit = self.times().single_evidence().max(self.dead_after().span());
        if self.member().is_none() || self.stop_reports.unrenewed_for < limit {
            return Vec::new();
        }
        let can_preempt = |peer: NodeId| {
            let fences = self.view.descriptor_of(peer).map(|descriptor| descriptor.fences);
            self.config.descriptor.fences.has(Fences::RESERVATION)
                && fences.is_some_and(|fences| fences.has(Fences::RESERVATION))
        };
        let peers = self.epoch.members.iter().copied().filter(|peer| peer.nonce != self.nonce);
        // The previous release does not know resignations.
        peers
            .filter(|peer| self.view.version(peer.nonce).is_some_and(|version| !version.is_previous_release()))
            .filter(|peer| self.has_had_disk(*peer, self.dead_after().span(), now))
            .filter(|peer| self.stop_reports.has_stopped || can_preempt(*peer))
            .collect()
    }

    pub(crate) fn resign(&mut self, now: Tick) {
        self.stop_reports.is_resigning = self.is_joined;
        self.keepalive_at = now;
    }

    /// Whether the member or victim `node` has resigned.
    pub(crate) fn has_resigned(&self, node: NodeId) -> bool {
        self.stop_reports.resigned.contains(&node.nonce)
    }

    /// Handles a query, a report or a resignation. Returns whether `probe` is one.
    pub(crate) fn handle_stop_probe(&mut self, from: Nonce, probe: StallProbe, now: Tick) -> bool {
        let has_stopped = self.stop_reports.has_stopped || mutant!(StopReportedWithWrites);
        match probe {
            QUERY if has_stopped && self.member().is_some() => self.stall.send(from, REPORT),
            QUERY => {}
            REPORT => _ = self.stop_reports.reported.insert(from),
            RESIGNATION => {
                self.note_contact(from, now);
                if self.stop_reports.resigned.insert(from) {
                    self.heartbeat.schedule_by(now);
                }
            }
            _ => return false,
        }
        true
    }

    /// Sends the resignation to all members, and the report if this node is leaving uncleanly and without the disk.
    /// Call it once in each keepalive interval.
    pub(crate) fn send_stop_reports(&mut self, now: Tick) {
        self.stop_reports.unrenewed_for = self.stop_reports.unrenewed_for.plus(self.times().keepalive());
        let is_late = self.leaving.is_some_and(|(_, since)| now.since(since) >= self.times().heartbeat());
        let is_finishing = matches!(self.phase, Phase::Finishing { clean: false, .. });
        for peer in self.epoch.members.iter().filter(|node| node.nonce != self.nonce) {
            if self.stop_reports.is_resigning {
                self.stall.send(peer.nonce, RESIGNATION);
            }
            if is_finishing && is_late && self.stop_reports.has_stopped {
                self.stall.send(peer.nonce, REPORT);
            }
        }
    }

    /// Whether the report of `victim` confirms its fencing.
    pub(crate) fn has_reported_stop(&self, victim: NodeId, now: Tick) -> bool {
        self.stop_reports.reported.contains(&victim.nonce)
            && self.has_no_lease(victim)
            && self.has_stopped_services(victim, now)
    }

    /// Queries a victim that is still on the network but without a lease. Returns whether a fence agent should wait for
    /// the report, or for it to take effect.
    pub(crate) fn awaits_stop_report(&mut self, victim: NodeId, now: Tick) -> bool {
        let times = self.times();
        if self.stop_reports.reported.contains(&victim.nonce) {
            return true;
        }
        let is_reachable = self.last_received(victim).is_some_and(|at| now.since(at) < times.net_silent());
        if !is_reachable || !self.has_no_lease(victim) {
            return false;
        }
        let (first, last) = self.stop_reports.queried.entry(victim.nonce).or_insert((now, Tick(0)));
        if now.since(*last) >= times.keepalive() {
            *last = now;
            self.stall.send(victim.nonce, QUERY);
        }
        // A write that has failed just now counts as in flight for the drain time.
        now.since(*first) < times.lease.plus(self.drain())
    }
}
