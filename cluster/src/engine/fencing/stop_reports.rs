//! Lets a node that has lost the disk report over the network that its writes have stopped. Its machine then keeps its
//! power, and with it its other volumes.
//!
//! A *stop report* confirms fencing because its sender can never write again. That holds in two cases:
//! * The node is leaving uncleanly, and its final heartbeat, which would say the same, has not reached the disk.
//! * The node replies to a *query*. A peer sends that only after the eviction is decided and the last lease has
//!   expired, so the next heartbeat that could renew the lease reads the eviction.
//!
//! Both stay true, so neither needs replay protection. They are stall probes with the time zero.

use std::collections::{BTreeMap, BTreeSet};

use crate::engine::stall::StallProbe;
use crate::engine::{Engine, Phase};
use crate::epoch::Epoch;
use crate::id::{NodeId, Nonce, Tick};

const QUERY: StallProbe = StallProbe::Reply { sent: Tick(0) };
const REPORT: StallProbe = StallProbe::Request { sent: Tick(0) };

#[derive(Debug, Default)]
pub(crate) struct StopReports {
    /// No write of this node's filesystem or register can reach the disk until the lease is renewed.
    has_stopped: bool,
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
    }

    pub(crate) fn prune(&mut self, epoch: &Epoch) {
        self.reported.retain(|nonce| epoch.lists_nonce(*nonce));
        self.queried.retain(|nonce, _| epoch.lists_nonce(*nonce));
    }
}

impl Engine {
    /// Records that the lease gate is closed, and that no write of the filesystem or the register can reach the disk.
    pub const fn note_writes_stopped(&mut self) {
        self.stop_reports.has_stopped = self.is_suspended;
    }

    /// Handles a query or a report. Returns whether `probe` is one.
    pub(crate) fn handle_stop_probe(&mut self, from: Nonce, probe: StallProbe) -> bool {
        let has_stopped = self.stop_reports.has_stopped || mutant!(StopReportedWithWrites);
        match probe {
            QUERY if has_stopped && self.member().is_some() => self.stall.send(from, REPORT),
            QUERY => {}
            REPORT => _ = self.stop_reports.reported.insert(from),
            _ => return false,
        }
        true
    }

    /// Sends the report to all members if this node is leaving uncleanly and without the disk.
    pub(crate) fn report_stop_if_leaving(&mut self, now: Tick) {
        let is_late = self.leaving.is_some_and(|(_, since)| now.since(since) >= self.times().heartbeat());
        if matches!(self.phase, Phase::Finishing { clean: false, .. }) && is_late && self.stop_reports.has_stopped {
            for peer in self.epoch.members.iter().filter(|node| node.nonce != self.nonce) {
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
        now.since(*first) < times.lease.plus(times.drain())
    }
}
