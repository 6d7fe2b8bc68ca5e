//! Collects the state of the services from the members of the cluster.

use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Admin;
use crate::catalog::{Catalog, Service};
use crate::group::{Candidate, Group};
use crate::locks::Beacon;
use crate::node::{Member, View};
use crate::options::Options;
use crate::status::{Cause, Phase, Status};
use crate::store::REPLY_TIMEOUT;

/// A service and its state in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The stored service.
    pub service: Service,
    /// The state on the owner or, without one, on the node that waits for the lock.
    pub phase: Phase,
    /// The node that `phase` refers to.
    pub node: Option<String>,
    /// The node that should own the service. `None`: no node can run it.
    pub target: Option<String>,
    /// The nodes that have given up.
    pub failures: Vec<Failure>,
    /// The last failure on `node`, since the service was added, enabled or moved.
    pub last_failure: Option<Failure>,
    /// The nodes that may run the service and did not reply, so one of them could be its owner.
    #[serde(default)]
    pub unresponsive: Vec<String>,
    /// All nodes that replied act on the current definitions.
    pub is_current: bool,
}

/// The last failure of a service on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The name of the node.
    pub node: String,
    /// The cause of its last failure.
    pub cause: Option<Cause>,
    /// The details of the failure. Only known for the local node.
    pub detail: Option<String>,
}

/// All services of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// In the order in which they were added.
    pub services: Vec<Item>,
    /// The nodes in standby.
    pub standby: Vec<String>,
    /// The services that were removed, and may not have stopped yet.
    pub removed: Vec<String>,
    /// The definitions were stored on a volume with another UUID, so all services are disabled.
    pub is_foreign: bool,
}

/// A service with its state, its settings and its place among the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// The definition and its state.
    pub report: Report,
    /// Its other settings.
    pub options: Options,
    /// The number of its group of services that run on one node, and its position in their start order.
    pub start_order: (usize, usize),
    /// It waits until the instances that it replaces have stopped.
    pub is_in_handover: bool,
    /// It runs, but its check was edited and has not passed since.
    pub is_unverified: bool,
    /// The nodes on which the link of one of its addresses is unusable.
    pub links_down: Vec<String>,
    /// No node starts, restarts or moves it. Its phase is `Starting` while the operator can start it by hand.
    #[serde(default)]
    pub is_unmanaged: bool,
}

/// The replies of the members.
#[derive(Default)]
pub(super) struct MemberStatuses<'a> {
    /// The nodes that run services.
    nodes: Vec<(&'a Member, Status)>,
    unresponsive: Vec<&'a Member>,
}

impl MemberStatuses<'_> {
    pub(super) fn candidates(&self) -> impl Iterator<Item = Candidate<'_>> {
        self.nodes.iter().map(|(member, status)| Candidate { id: member.id, name: &member.name, status })
    }

    /// The node that holds the lock of `service`, and the phase there.
    pub(super) fn owner(&self, service: &Service) -> Option<(&str, Phase)> {
        let mut phases = self.candidates().map(|node| (node.name, node.status.entry(service.key()).phase));
        phases.find(|(_, phase)| phase.is_owner())
    }

    /// The node that should own `service`.
    pub(super) fn target(&self, catalog: &Catalog, service: &Service) -> Option<String> {
        let group = Group::all(catalog).into_iter().find(|group| group.members.contains(&service))?;
        let best = group.best(self.candidates()).filter(|best| group.runnable_on(*best).contains(&service.key()))?;
        Some(best.name.to_owned())
    }
}

impl Admin {
    pub(super) async fn collect_statuses<'a>(&self, view: &'a View) -> MemberStatuses<'a> {
        self.collect_statuses_within(view, REPLY_TIMEOUT).await
    }

    pub(super) async fn collect_statuses_within<'a>(&self, view: &'a View, limit: Duration) -> MemberStatuses<'a> {
        let locks = &self.store.locks;
        let ask = async |peer: &'a Member| (peer, timeout(limit, locks.glimpse(peer.id, Beacon::Status)).await);
        let own = locks.published().map(|status| (&view.own, status));
        let mut survey = MemberStatuses::default();
        for (peer, reply) in join_all(view.peers.iter().map(ask)).await {
            match reply {
                Ok(status) => survey.nodes.extend(status.map(|status| (peer, status))),
                Err(_) => survey.unresponsive.push(peer),
            }
        }
        survey.nodes.extend(own);
        survey
    }

    pub(super) fn item(&self, catalog: &Catalog, service: &Service, view: &View, survey: &MemberStatuses<'_>) -> Item {
        let position = |(number, group): (usize, Vec<_>)| Some((number, group.iter().position(|it| *it == service)?));
        let links_down = survey.candidates().filter(|node| node.status.entry(service.key()).is_link_down);
        Item {
            report: self.report(catalog, service, view, survey),
            options: catalog.options(service).clone(),
            start_order: catalog.groups().into_iter().enumerate().find_map(position).unwrap_or_default(),
            is_in_handover: catalog.handover.contains(&service.definition.name),
            is_unverified: survey.candidates().any(|node| node.status.entry(service.key()).is_unverified),
            links_down: links_down.map(|node| node.name.to_owned()).collect(),
            is_unmanaged: catalog.is_unmanaged(service),
        }
    }

    fn report(&self, catalog: &Catalog, service: &Service, view: &View, survey: &MemberStatuses<'_>) -> Report {
        let key = service.key();
        let entry = |node: Candidate<'_>| node.status.entry(key);
        let find = |matches: fn(Phase) -> bool| survey.candidates().find(|node| matches(entry(*node).phase));
        let active = find(Phase::is_owner)
            .or_else(|| find(|phase| phase == Phase::Stopping))
            .or_else(|| find(|phase| phase == Phase::Waiting));
        let failure = |node: Candidate<'_>| Failure {
            node: node.name.to_owned(),
            cause: entry(node).cause.or(entry(node).is_link_down.then_some(Cause::Address)),
            detail: self.manager.as_ref().filter(|_| node.id == view.own.id).and_then(|own| own.last_failure(key)),
        };
        let failures: Vec<_> =
            survey.candidates().filter(|node| entry(*node).phase == Phase::Failed).map(failure).collect();
        let idle = if failures.is_empty() { Phase::Standby } else { Phase::Failed };
        let unresponsive = survey.unresponsive.iter().map(|member| member.name.clone());
        Report {
            service: service.clone(),
            phase: active.map_or(idle, |node| entry(node).phase),
            node: active.map(|node| node.name.to_owned()),
            target: survey.target(catalog, service),
            failures,
            last_failure: active.filter(|node| entry(*node).cause.is_some()).map(failure),
            unresponsive: unresponsive.filter(|name| service.definition.allows(name)).collect(),
            is_current: survey.candidates().all(|node| node.status.revision == catalog.revision),
        }
    }
}
