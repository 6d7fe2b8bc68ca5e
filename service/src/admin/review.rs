//! Compares an edit with the members of the cluster and with this host's network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Admin;
use crate::address::vet::{self, Objection};
use crate::catalog::{Catalog, Change, Rejection, Service};
use crate::definition::{Address, Definition, quoted};
use crate::edit::Edit;
use crate::group::Candidate;
use crate::node::{Member, View};
use crate::runner;
use crate::status::Phase;
use crate::store::REPLY_TIMEOUT;

/// The probable mistakes in a valid definition, as one node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Review {
    /// Reasons to refuse it, unless the operator insists.
    pub objections: Vec<String>,
    /// Findings that may be intended.
    pub warnings: Vec<String>,
    /// This host must meet the service's needs, because it may run the service or stands in for the one that does.
    pub is_candidate: bool,
}

/// The value of [`Catalog::on_link`] after an edit on this host. Unchanged addresses keep their classification.
pub(super) async fn on_link(previous: &Catalog, next: &Catalog) -> BTreeSet<IpAddr> {
    let addresses = |catalog: &Catalog| -> Vec<Address> {
        catalog.services.iter().flat_map(|service| service.definition.addresses.clone()).collect()
    };
    let old = addresses(previous);
    let new = addresses(next);
    let known = previous.on_link.clone();
    let is_on_link = move |address: &Address| {
        if old.contains(address) { known.contains(&address.ip) } else { vet::is_in_own_subnet(*address) }
    };
    let classify = move || new.into_iter().filter(is_on_link).map(|address| address.ip).collect();
    tokio::task::spawn_blocking(classify).await.unwrap_or_default()
}

fn members(view: &View) -> impl Iterator<Item = &Member> {
    view.peers.iter().chain([&view.own])
}

/// The addresses of `definition` that no service of `previous` has.
fn new_addresses(definition: &Definition, previous: &Catalog) -> Vec<Address> {
    let used = || previous.services.iter().flat_map(|service| &service.definition.addresses);
    definition.addresses.iter().copied().filter(|address| used().all(|used| used.ip != address.ip)).collect()
}

fn unknown_node(node: &str, view: &View) -> Option<String> {
    let names: Vec<&str> = members(view).map(|member| member.name.as_str()).collect();
    let listed = quoted(&names.join(", "));
    (!names.contains(&node)).then(|| format!("no mounted node is called {node}; the nodes are {listed}"))
}

impl Admin {
    /// Refuses an edit that the cluster cannot carry out.
    pub(super) async fn check(
        &self,
        edit: &Edit,
        previous: &Catalog,
        next: &Catalog,
        view: &View,
    ) -> Result<(), Rejection> {
        for definition in next.services.iter().map(|service| &service.definition) {
            for Address { ip, .. } in new_addresses(definition, previous) {
                if let Some(member) = members(view).find(|member| member.addresses.contains(&ip)) {
                    let node = quoted(&member.name);
                    let reason = format!("address {ip} belongs to node {node}; choose an unused address");
                    return Err(Rejection::of(&definition.name, "address", reason));
                }
            }
        }
        self.check_units(previous, next).await?;
        self.check_maintenance(edit, previous, view).await?;
        if let Edit::Change(Change::Move { name, node }) = edit {
            // A node that has just mounted needs a moment to read the definitions.
            let is_available = async {
                let is_target = |it: Candidate<'_>| it.name == node && it.status.is_available;
                while !self.collect_statuses(view).await.candidates().any(is_target) {
                    tokio::time::sleep(REPLY_TIMEOUT / 10).await;
                }
            };
            if timeout(REPLY_TIMEOUT * 3, is_available).await.is_err() {
                return Err(format!("node {node} is not available; mount the volume there with -o services").into());
            }
            let survey = self.collect_statuses(view).await;
            let is_cut_off = |service: &&Service| {
                let mut targets = survey.candidates().filter(|it| it.name == node);
                service.enabled && targets.any(|it| it.status.entry(service.key()).is_link_down)
            };
            if let Some(service) = next.group(name).into_iter().find(is_cut_off) {
                let name = &service.definition.name;
                return Err(format!("the network link of service {name} is down on {node}; nothing was changed").into());
            }
        }
        Ok(())
    }

    /// Refuses to leave a service unmanaged that no node could then start, and a standby that it would outlast.
    async fn check_maintenance(&self, edit: &Edit, catalog: &Catalog, view: &View) -> Result<(), Rejection> {
        match edit {
            Edit::Unmanage(name) if !catalog.unmanaged.contains(name) => {
                let survey = self.collect_statuses(view).await;
                let owner = catalog.service(name).and_then(|service| survey.owner(service));
                if !matches!(owner, Some((_, Phase::Starting | Phase::Running))) {
                    let reason = format!("service {name} is not running; nothing was changed. See 'lunfs status'");
                    return Err(reason.into());
                }
            }
            Edit::Standby { node, is_standby: true } if !catalog.unmanaged.is_empty() => {
                let survey = self.collect_statuses(view).await;
                let is_on_node = |service: &Service| survey.owner(service).is_some_and(|(owner, _)| owner == node);
                if let Some(service) = catalog.services.iter().find(|it| catalog.is_unmanaged(it) && is_on_node(it)) {
                    let name = &service.definition.name;
                    let remedy = "Run 'lunfs service manage' first";
                    return Err(format!("service {name} is unmanaged on {node}; nothing was changed. {remedy}").into());
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Refuses a new unit that, on this host, is a foundation of the volume or has a member in common with another
    /// service. Each node repeats this check before a start.
    async fn check_units(&self, previous: &Catalog, next: &Catalog) -> Result<(), Rejection> {
        // Only a node that runs services has to keep its search for systemctl off the volume.
        let mount = self.manager.as_ref().map_or_else(|| "/dev/null".into(), |it| it.context.settings.mount.clone());
        let previous = previous.clone();
        let next = next.clone();
        let find = move || {
            let is_new =
                |new: &&Definition| previous.service(&new.name).is_none_or(|old| old.definition.program != new.program);
            let mut new = next.services.iter().map(|service| &service.definition).filter(is_new);
            new.find_map(|new| {
                let reason = runner::unit_foundation(&mount, new).or_else(|| runner::unit_conflict(&mount, new, &next));
                Some(Rejection::of(&new.name, "unit", reason?))
            })
        };
        tokio::task::spawn_blocking(find).await.ok().flatten().map_or(Ok(()), Err)
    }

    /// Reviews the parts of `definition` that are new since `previous`.
    pub(super) async fn review_service(&self, definition: &Definition, previous: &Catalog, view: &View) -> Review {
        let is_candidate = self.manager.is_some() && definition.allows(&view.own.name);
        let mut review = Review { is_candidate, ..Review::default() };
        let listed = previous.service(&definition.name).map(|old| old.definition.nodes.as_slice()).unwrap_or_default();
        let nodes = definition.nodes.iter().filter(|node| !listed.contains(node));
        for (node, unknown) in nodes.filter_map(|node| Some((node, unknown_node(node, view)?))) {
            // Any other name may be that of a node which mounts later.
            if !node.chars().all(|letter| letter.is_alphanumeric() || "._-".contains(letter)) {
                review.objections.push(format!("'{node}' is not a node name; separate the nodes with commas"));
            } else if let Some(member) = members(view).find(|member| member.name.eq_ignore_ascii_case(node)) {
                review.objections.push(format!("node names are case-sensitive: write {}, not {node}", member.name));
            } else {
                review.warnings.push(unknown);
            }
        }
        if !new_addresses(definition, previous).is_empty() {
            review.warnings.extend(vet::cloud_warning(&definition.name));
        }
        let vet = async |address| (address, tokio::task::spawn_blocking(move || vet::objection(address)).await);
        for (address, vetted) in join_all(new_addresses(definition, previous).into_iter().map(vet)).await {
            match vetted.map_err(std::io::Error::other).flatten() {
                Ok(None) => {}
                Ok(Some(objection)) => {
                    let is_binding = is_candidate || objection != Objection::OffLink;
                    let findings = if is_binding { &mut review.objections } else { &mut review.warnings };
                    findings.push(format!("address {address} {objection}"));
                }
                Err(error) => review.warnings.push(format!("cannot check whether address {address} is free: {error}")),
            }
        }
        review
    }

    /// Objects to each new setting that leaves a service, or one that starts after it, without a node.
    pub(super) async fn review_placement(
        &self,
        previous: &Catalog,
        next: &Catalog,
        view: &View,
    ) -> Vec<(Option<String>, Review)> {
        // A handover only delays the start.
        let settled = |catalog: &Catalog| catalog.clone().without_handover().unwrap_or_else(|_| catalog.clone());
        let (previous, next) = (settled(previous), settled(next));
        let has_new_settings = |new: &&Service| {
            previous.service(&new.definition.name).is_some_and(|old| previous.spec(old) != next.spec(new))
        };
        let edited = next.groups().into_iter().filter(|group| group.iter().any(has_new_settings)).flatten();
        let edited: Vec<&Service> = edited.filter(|new| new.enabled).collect();
        if edited.is_empty() {
            return Vec::new();
        }
        let survey = self.collect_statuses(view).await;
        let review = |new: &Service| {
            let name = &new.definition.name;
            survey.target(&previous, previous.service(name)?)?;
            let objection = format!("service {name} would stop: no available node could run it after this change");
            let review = Review { objections: vec![objection], ..Review::default() };
            survey.target(&next, new).is_none().then_some((None, review))
        };
        edited.into_iter().filter_map(review).collect()
    }

    /// Reviews a change of the standby state of `node`.
    pub(super) async fn review_standby(&self, node: &str, previous: &Catalog, next: &Catalog, view: &View) -> Review {
        let mut review = Review::default();
        let is_listed = previous.services.iter().any(|service| service.definition.nodes.iter().any(|it| it == node));
        if !is_listed && !previous.standby.contains(node) {
            review.objections.extend(unknown_node(node, view));
        }
        let survey = self.collect_statuses(view).await;
        for service in &next.services {
            if survey.target(previous, service).is_some() && survey.target(next, service).is_none() {
                review.warnings.push(format!("service {} stops: no other node can run it", service.definition.name));
            }
        }
        review
    }
}
