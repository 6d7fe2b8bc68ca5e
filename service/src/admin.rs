//! The operator's commands. They work on any member, whether or not it runs services.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::address::vet::{self, Objection};
use crate::catalog::{Catalog, Change, Key, Service};
use crate::definition::{Definition, Invalid, quoted};
use crate::locks::{Beacon, Locks};
use crate::manager::Manager;
use crate::node::{Member, Node, View};
use crate::placement::{Candidate, best};
use crate::status::{Cause, Phase, Status};

/// A node that takes longer to reply is reported as unresponsive.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for the catalog lock, and for a service to stop.
const LOCK_TIMEOUT: Duration = Duration::from_secs(45);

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
    /// Its name.
    pub node: String,
    /// The cause of its last failure.
    pub cause: Option<Cause>,
    /// Only known for the local node.
    pub detail: Option<String>,
}

/// The probable mistakes in a valid definition, as one node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Review {
    /// Reasons to refuse it, unless the operator insists.
    pub objections: Vec<String>,
    /// Findings that may be intended.
    pub warnings: Vec<String>,
    /// This node may run the service, so its host must meet the service's needs.
    pub is_candidate: bool,
}

/// The replies of the members.
#[derive(Default)]
struct Survey<'a> {
    /// The nodes that run services.
    nodes: Vec<(&'a Member, Status)>,
    unresponsive: Vec<&'a Member>,
}

/// Lists and changes the services of a volume. Errors are messages for the operator.
pub struct Admin {
    node: Arc<dyn Node>,
    locks: Arc<Locks>,
    manager: Option<Manager>,
    /// Held during a read for a report, so that blocked reads do not pile up.
    reading: Arc<Mutex<()>>,
}

/// Why the definitions are unavailable.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The volume failed or did not respond.
    #[error("{0}")]
    Unreadable(String),
    /// The stored bytes are unusable.
    #[error(
        "the service definitions on the volume are invalid: {0}. To delete them, run: setfattr -x \
         trusted.lunfs.services MOUNTPOINT"
    )]
    Invalid(#[from] Invalid),
}

pub(crate) async fn load(node: &dyn Node) -> Result<Catalog, LoadError> {
    let stored = node.load().await.map_err(LoadError::Unreadable)?;
    Ok(stored.as_deref().map(Catalog::decode).transpose()?.unwrap_or_default())
}

impl Admin {
    /// `manager` is given if this node runs services.
    #[must_use]
    pub fn new(node: Arc<dyn Node>, locks: Arc<Locks>, manager: Option<Manager>) -> Self {
        Self { node, locks, manager, reading: Arc::default() }
    }

    /// Reports on all services. While the volume is blocked, it uses the manager's copy of the definitions.
    ///
    /// # Errors
    /// The definitions cannot be read.
    pub async fn list(&self) -> Result<Vec<Report>, LoadError> {
        let node = Arc::clone(&self.node);
        let read = async {
            let reading = Arc::clone(&self.reading).lock_owned().await;
            // The task finishes the read even after a timeout.
            tokio::spawn(async move { (load(&*node).await, reading).0 }).await
        };
        let catalog = match timeout(REPLY_TIMEOUT, read).await {
            Ok(Ok(loaded)) => Some(loaded?),
            _ => self.manager.as_ref().and_then(Manager::catalog),
        };
        let blocked = "cannot read the service definitions because the volume is blocked; see 'lunfs status'";
        let catalog = catalog.ok_or_else(|| LoadError::Unreadable(blocked.to_owned()))?;
        if catalog.services.is_empty() {
            return Ok(Vec::new());
        }
        let view = self.view().map_err(LoadError::Unreadable)?;
        let survey = self.survey(&view, Beacon::Status).await;
        Ok(catalog.services.iter().map(|service| self.report(service, catalog.revision, &view, &survey)).collect())
    }

    /// Compares a new service with the members and with this host's network. Changes nothing.
    ///
    /// # Errors
    /// [`Self::change`] would refuse to add it.
    pub async fn review(&self, definition: &Definition) -> Result<Review, String> {
        let (change, view) = (Change::Add(definition.clone()), self.view()?);
        let blocked = |_| "cannot read the service definitions; nothing was changed. See 'lunfs status'".to_owned();
        let node = Arc::clone(&self.node);
        // The task finishes the read even after a timeout.
        let loaded = timeout(LOCK_TIMEOUT, tokio::spawn(async move { load(&*node).await })).await.map_err(blocked)?;
        let catalog = loaded.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        catalog.with(&change).map_err(|error| error.to_string())?;
        self.check_against_cluster(&change, &view).await?;

        let is_candidate = self.manager.is_some() && definition.allows(&view.own.name);
        let mut review = Review { is_candidate, ..Review::default() };
        let members: Vec<&str> = view.peers.iter().chain([&view.own]).map(|member| member.name.as_str()).collect();
        for node in definition.nodes.iter().filter(|node| !members.contains(&node.as_str())) {
            let members = quoted(&members.join(", "));
            review.warnings.push(format!("no mounted node is called {node}; the nodes are {members}"));
        }
        let vet = async |&address| (address, tokio::task::spawn_blocking(move || vet::objection(address)).await);
        for (address, vetted) in join_all(definition.addresses.iter().map(vet)).await {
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
        Ok(review)
    }

    /// Stores a change and announces it. After a removal or a disable, it also waits until the service has stopped.
    ///
    /// # Errors
    /// The change is invalid or cannot be stored, or the service has not stopped in time.
    pub async fn change(&self, change: &Change) -> Result<(), String> {
        let claim = self.locks.claim_catalog();
        if timeout(LOCK_TIMEOUT, claim.granted()).await != Ok(true) {
            return Err("cannot lock the service definitions; nothing was changed. See 'lunfs status'".to_owned());
        }
        let catalog = load(&*self.node).await.map_err(|error| error.to_string())?;
        let catalog = catalog.with(change).map_err(|error| error.to_string())?;
        let view = self.view()?;
        self.check_against_cluster(change, &view).await?;
        self.node.store(catalog.encode().map_err(|error| error.to_string())?).await?;
        drop(claim);
        self.locks.notify_catalog_changed();
        self.survey(&self.view()?, Beacon::CatalogChanged).await;
        if let Change::Remove(name) | Change::Disable(name) = change
            && timeout(LOCK_TIMEOUT, self.locks.claim_service(Key::of(name)).granted()).await != Ok(true)
        {
            return Err(format!("the change is stored, but service {name} may still be running; see 'lunfs status'"));
        }
        Ok(())
    }

    async fn check_against_cluster(&self, change: &Change, view: &View) -> Result<(), String> {
        match change {
            Change::Add(definition) => {
                for member in view.peers.iter().chain([&view.own]) {
                    if let Some(address) =
                        definition.addresses.iter().find(|address| member.addresses.contains(&address.ip))
                    {
                        let (ip, node) = (address.ip, quoted(&member.name));
                        return Err(format!("address {ip} belongs to node {node}; choose an unused address"));
                    }
                }
            }
            Change::Move { node, .. } => {
                // A node that has just mounted needs a moment to read the definitions.
                let is_available = async {
                    let is_it = |(member, status): &(&Member, Status)| member.name == *node && status.is_available;
                    while !self.survey(view, Beacon::Status).await.nodes.iter().any(is_it) {
                        tokio::time::sleep(REPLY_TIMEOUT / 10).await;
                    }
                };
                if timeout(REPLY_TIMEOUT * 3, is_available).await.is_err() {
                    return Err(format!("node {node} is not available; mount the volume there with -o services"));
                }
            }
            Change::Remove(_) | Change::Enable(_) | Change::Disable(_) => {}
        }
        Ok(())
    }

    fn view(&self) -> Result<View, String> {
        self.node.view().ok_or_else(|| "this node is not a cluster member at present; see 'lunfs status'".to_owned())
    }

    async fn survey<'a>(&self, view: &'a View, beacon: Beacon) -> Survey<'a> {
        let ask = async |peer: &'a Member| (peer, timeout(REPLY_TIMEOUT, self.locks.glimpse(peer.id, beacon)).await);
        let own = self.locks.published().map(|status| (&view.own, status));
        let mut survey = Survey::default();
        for (peer, reply) in join_all(view.peers.iter().map(ask)).await {
            match reply {
                Ok(status) => survey.nodes.extend(status.map(|status| (peer, status))),
                Err(_) => survey.unresponsive.push(peer),
            }
        }
        survey.nodes.extend(own);
        survey
    }

    fn report(&self, service: &Service, revision: u64, view: &View, survey: &Survey<'_>) -> Report {
        let Survey { nodes, unresponsive } = survey;
        let key = service.key();
        let candidates = nodes.iter().map(|(member, status)| Candidate {
            id: member.id,
            name: &member.name,
            is_available: status.is_available,
            entry: status.entry(key),
        });
        let find = |matches: fn(Phase) -> bool| candidates.clone().find(|node| matches(node.entry.phase));
        let active = find(Phase::is_owner)
            .or_else(|| find(|phase| phase == Phase::Stopping))
            .or_else(|| find(|phase| phase == Phase::Waiting));
        let failure = |node: Candidate<'_>| Failure {
            node: node.name.to_owned(),
            cause: node.entry.cause,
            detail: self.manager.as_ref().filter(|_| node.id == view.own.id).and_then(|own| own.last_failure(key)),
        };
        let failures: Vec<_> =
            candidates.clone().filter(|node| node.entry.phase == Phase::Failed).map(failure).collect();
        let idle = if failures.is_empty() { Phase::Standby } else { Phase::Failed };
        Report {
            service: service.clone(),
            phase: active.map_or(idle, |node| node.entry.phase),
            node: active.map(|node| node.name.to_owned()),
            target: best(service, candidates.clone()).filter(|_| service.enabled).map(|node| node.name.to_owned()),
            failures,
            last_failure: active.filter(|node| node.entry.cause.is_some()).map(failure),
            unresponsive: unresponsive
                .iter()
                .map(|member| member.name.clone())
                .filter(|name| service.definition.allows(name))
                .collect(),
            is_current: nodes.iter().all(|(_, status)| status.revision == revision),
        }
    }
}
