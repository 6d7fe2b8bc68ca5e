//! Ranks the nodes for a group: the services that `after` ties to one node. All nodes apply the same rule.

use std::collections::BTreeSet;
use std::time::Duration;

use dlm::NodeId;

use crate::catalog::{Catalog, Key, Service};
use crate::status::{Phase, Status, StatusEntry};

/// A node that runs services, with its published status.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) id: NodeId,
    pub(crate) name: &'a str,
    pub(crate) status: &'a Status,
}

/// The services of a group that should run.
#[derive(Debug)]
pub(crate) struct Group<'a> {
    catalog: &'a Catalog,
    /// In start order, and not empty.
    pub(crate) members: Vec<&'a Service>,
}

impl<'a> Group<'a> {
    /// The groups, without the services that are disabled or in a handover, and without their dependents.
    pub(crate) fn all(catalog: &'a Catalog) -> Vec<Self> {
        let is_wanted = |service: &Service| service.enabled && !catalog.handover.contains(&service.definition.name);
        let reduce = |members| {
            let mut group = Self { catalog, members };
            let wanted = group.select(is_wanted);
            group.members.retain(|service| wanted.contains(&service.key()));
            group
        };
        catalog.groups().into_iter().map(reduce).filter(|group| !group.members.is_empty()).collect()
    }

    /// The members that pass `test` together with all their prerequisites.
    fn select(&self, test: impl Fn(&Service) -> bool) -> BTreeSet<Key> {
        let mut selected = BTreeSet::new();
        for service in &self.members {
            if test(service) && self.catalog.prerequisites(service).all(|it| selected.contains(&it.key())) {
                selected.insert(service.key());
            }
        }
        selected
    }

    fn entries(&self, node: Candidate<'_>) -> impl Iterator<Item = StatusEntry> {
        self.members.iter().map(move |service| node.status.entry(service.key()))
    }

    /// The members that `node` can start or keep.
    pub(crate) fn runnable_on(&self, node: Candidate<'_>) -> BTreeSet<Key> {
        self.select(|service| {
            let entry = node.status.entry(service.key());
            let is_usable = entry.phase.is_owner() || entry.phase != Phase::Failed && !entry.is_link_down;
            is_usable && service.definition.allows(node.name)
        })
    }

    /// The number of members that clients could not use on `node`.
    pub(crate) fn missing_on(&self, node: Candidate<'_>) -> usize {
        let runnable = self.runnable_on(node);
        let is_served = |it: &Service| runnable.contains(&it.key()) && !node.status.entry(it.key()).is_link_down;
        self.members.len() - self.select(is_served).len()
    }

    /// Whether `node` owns any member.
    pub(crate) fn is_on(&self, node: Candidate<'_>) -> bool {
        self.entries(node).any(|entry| entry.phase.is_owner())
    }

    /// Whether `node` has requested the lock of any member.
    pub(crate) fn is_awaited_by(&self, node: Candidate<'_>) -> bool {
        self.entries(node).any(|entry| entry.phase == Phase::Waiting)
    }

    /// Whether the group may stay on `node` or move there.
    pub(crate) fn admits(&self, node: Candidate<'_>) -> bool {
        (node.status.is_available || self.is_on(node))
            && !self.catalog.standby.contains(node.name)
            && !self.runnable_on(node).is_empty()
    }

    /// The member with the latest move.
    pub(crate) fn last_moved(&self) -> Option<&'a Service> {
        self.members.iter().copied().max_by_key(|service| service.moved_at)
    }

    /// How long a node of higher priority must be available before it gets the group. `None`: it never does.
    pub(crate) fn failback_delay(&self) -> Option<Duration> {
        let delay = |service: &&Service| self.catalog.options(service).failback_delay();
        self.members.iter().map(delay).max().filter(|_| self.members.iter().all(|it| it.definition.failback))
    }

    /// The priority of a node, 0 being the highest. The first member that lists nodes sets their order.
    fn rank(&self, node: &str) -> usize {
        if self.last_moved().is_some_and(|service| service.moved_to.as_deref() == Some(node)) {
            return 0;
        }
        let mut lists = self.members.iter().map(|service| &service.definition.nodes);
        let Some(nodes) = lists.find(|nodes| !nodes.is_empty()) else { return 1 };
        1 + nodes.iter().position(|listed| listed == node).unwrap_or(nodes.len())
    }

    /// The node that should own the group.
    pub(crate) fn best<'b>(&self, nodes: impl Iterator<Item = Candidate<'b>>) -> Option<Candidate<'b>> {
        nodes.filter(|node| self.admits(*node)).min_by_key(|node| {
            let missing = self.missing_on(*node);
            // If a new dependency joins services on two nodes, the prerequisite stays.
            let owned = self.entries(*node).enumerate().find(|(_, entry)| entry.phase.is_owner());
            // A group does not move between two nodes that are equally unable to run all of it.
            let stays = owned.filter(|(_, entry)| entry.is_sticky || missing > 0);
            let position = |found: Option<(usize, StatusEntry)>| found.map_or(usize::MAX, |(position, _)| position);
            (missing, position(stays), self.rank(node.name), position(owned), node.id)
        })
    }
}
