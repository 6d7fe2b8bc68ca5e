//! Writes this node's events to the event log in the cluster area, counts those of failover services, and passes on
//! *notices*: the events for which the daemon runs the operator's event program.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use cluster::area::release::LunfsVersion;
use cluster::area::roster::PresentNode;
use cluster::engine::notice::Notice;
use cluster::epoch::Epoch;
use cluster::id::NodeId;
use parking_lot::Mutex;
use service::event::Event;
use service::locks::Locks;
use service::manager::Manager;

use super::ClusterHandle;

/// Beyond this many names, the counters of the service with the oldest last event are dropped.
const COUNTED_SERVICES_MAX: usize = 64;
/// How often a flush checks whether the event log is written.
const FLUSH_POLL: Duration = Duration::from_millis(10);

/// The number of events of each kind.
type EventCounts = BTreeMap<String, u64>;

/// The state behind the reports on services and nodes.
#[derive(Default)]
pub(super) struct Reports {
    /// The service with the latest event is last.
    counts: Mutex<Vec<(String, EventCounts)>>,
    /// The last known journal of each node.
    pub(super) journals: Mutex<HashMap<dlm::NodeId, u32>>,
}

impl ClusterHandle {
    /// Logs and counts an event of a service.
    pub(super) fn record(&self, event: &Event) {
        let text = event.to_string();
        let notice = match event {
            Event::Service { service, kind, node, previous, cause, .. } => {
                self.count(service, kind.name());
                let mut notice = Notice::new(&format!("service_{}", kind.name()), node, &text);
                notice.facts = vec![("SERVICE", service.clone()), ("CAUSE", cause.clone())];
                notice.facts.extend(previous.clone().map(|previous| ("PREVIOUS_NODE", previous)));
                notice
            }
            Event::Standby { node, is_standby, .. } => {
                Notice::new(if *is_standby { "node_standby" } else { "node_unstandby" }, node, &text)
            }
        };
        self.log_notice(notice);
    }

    fn count(&self, service: &str, kind: &str) {
        let mut all = self.core.reports.counts.lock();
        let known = all.iter().position(|(name, _)| name == service);
        let (name, mut counts) =
            known.map_or_else(|| (service.to_owned(), EventCounts::new()), |index| all.remove(index));
        *counts.entry(kind.to_owned()).or_default() += 1;
        if all.len() >= COUNTED_SERVICES_MAX {
            all.remove(0);
        }
        all.push((name, counts));
    }

    /// The events on this node since the daemon started, by service and kind, for the services with the latest events.
    pub fn service_event_counts(&self) -> BTreeMap<String, BTreeMap<String, u64>> {
        self.core.reports.counts.lock().iter().cloned().collect()
    }

    /// As [`service::readiness::of_services`]. Without a lease, no service is ready.
    pub fn service_readiness(&self, manager: &Manager) -> Option<BTreeMap<String, bool>> {
        let locks: &Locks = self.core.services.locks()?;
        let mut services = service::readiness::of_services(manager, locks)?;
        let has_lease = self.has_lease();
        for is_ready in services.values_mut() {
            *is_ready &= has_lease;
        }
        Some(services)
    }

    /// Adds an event to the event log and to the notices.
    pub fn log_notice(&self, notice: Notice) {
        self.member.with_recorder(|engine, now| engine.log_notice(notice, now));
    }

    /// Logs "node NAME `predicate`" as an event of this `kind`.
    pub fn log_own(&self, kind: &str, predicate: &str) {
        let (name, _) = self.identity();
        self.log_notice(Notice::new(kind, &name, &format!("node {name} {predicate}")));
    }

    /// Takes the notices since the last call. A node that was known only by its ID when it joined gets its name.
    pub fn take_notices(&self) -> Vec<Notice> {
        let (mut notices, present) = self.member.with_recorder(|engine, _| (engine.take_notices(), engine.present()));
        for notice in &mut notices {
            if let Some(known) = present.iter().find(|it| it.node.to_string() == notice.node && !it.name.is_empty()) {
                notice.text = notice.text.replacen(&notice.node, &known.name, 1);
                notice.node.clone_from(&known.name);
            }
        }
        notices
    }

    /// Waits until there may be notices. Only one task may wait.
    pub async fn until_notices(&self) {
        self.member.until_notices().await;
    }

    /// Waits until the event log is written, for at most one lease. Leaving the cluster does not imply this.
    pub async fn flush_events(&self) {
        let lease = self.member.inspect(|node| node.membership().epoch().lease);
        let written = async {
            while self.core.gate.is_open() && self.member.inspect(|node| node.membership().has_unwritten_events()) {
                self.member.hurry_events();
                self.core.clock.sleep(FLUSH_POLL).await;
            }
        };
        self.core.clock.timeout(Duration::from_millis(lease.as_ms().into()), written).await;
    }

    /// Writes the events of which no other node has a copy. If it cannot, it returns them for
    /// [`ClusterHandle::inherit_events`].
    pub async fn close_events(&self) -> Option<String> {
        let is_pending = || self.member.inspect(|node| node.membership().has_unwritten_reports());
        if is_pending() {
            self.flush_events().await;
        }
        is_pending().then(|| self.member.inspect(|node| node.membership().unwritten_events()))
    }

    /// Logs the events that an earlier daemon could not write.
    pub fn inherit_events(&self, lines: &str) {
        self.member.with_recorder(|engine, _| engine.inherit_events(lines));
    }

    /// The versions of the nodes that are requesting to join.
    pub fn joining_versions(&self) -> Vec<LunfsVersion> {
        self.member.inspect(|node| node.membership().joining_versions())
    }

    /// The latest epoch, its members and victims, and this node if it is a member.
    pub fn present(&self) -> (Epoch, Vec<PresentNode>, Option<NodeId>) {
        self.member.inspect(|node| {
            let membership = node.membership();
            (membership.epoch().clone(), membership.present(), membership.member())
        })
    }
}
