//! Gives the `service` crate its view of this node: lock manager, membership and the stored definitions.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use cluster::engine::io as membership;
use cluster::engine::status::{MembershipRole, PeerStatus};
use dlm::{LockId, Misuse};
use fs_core::error::{FsError, one_line};
use fs_core::fs::Fs;
use fs_core::glock::interrupt::{Interrupt, interruptible};
use fs_core::types::attr::{Caller, SetXattr};
use futures_util::future::BoxFuture;
use service::Interlock;
use service::admin::Admin;
use service::catalog::ATTRIBUTE;
use service::locks::Locks;
use service::manager::{Manager, Settings};
use service::node::{LockManager, Node, View};

use super::lifecycle::{LifecycleEvent, StopCause};
use super::{ClusterHandle, ClusterNode};
use crate::engine::io::Output;
use crate::runtime::member::Member;

/// The part of the services that follows the membership.
#[derive(Default)]
pub(super) struct Hooks {
    locks: OnceLock<Arc<Locks>>,
    pub(super) interlock: Interlock,
}

impl Hooks {
    pub(super) fn locks(&self) -> Option<&Arc<Locks>> {
        self.locks.get()
    }

    pub(super) fn locks_of(&self, member: &Member) -> &Arc<Locks> {
        self.locks.get_or_init(|| Locks::new(Box::new(member.clone())))
    }

    /// Returns whether the event concerned only services.
    pub(super) fn on_event(&self, event: &Output) -> bool {
        match (self.locks.get(), event) {
            (Some(locks), Output::Locks(event)) => return locks.on_event(event),
            (Some(locks), Output::Membership(cluster::engine::io::Output::EpochChanged { .. })) => locks.wake(),
            _ => {}
        }
        false
    }
}

impl ClusterNode {
    /// Prepares the service commands. With `settings`, it also starts this node's manager on the current runtime.
    pub fn services(&self, fs: &Arc<Fs>, settings: Option<Settings>) -> (Admin, Option<Manager>) {
        let hooks = &self.core.services;
        let locks = hooks.locks_of(&self.member);
        let node: Arc<dyn Node> =
            Arc::new(ServiceNode { member: self.member.clone(), nodes: self.cluster_handle(), fs: Arc::clone(fs) });
        let manager = settings.map(|settings| {
            let node = Arc::clone(&node);
            let interlock = hooks.interlock.clone();
            Manager::start(node, Arc::clone(locks), interlock, self.member.service_deadline(), settings)
        });
        (Admin::new(node, Arc::clone(locks), manager.clone()), manager)
    }
}

impl LockManager for Member {
    fn submit_new(&self, build: Box<dyn FnOnce(u64) -> dlm::Input + '_>) -> Result<(), Misuse> {
        self.new_lock(|LockId(id)| build(id))
    }

    fn submit(&self, input: dlm::Input) {
        if let Err(error) = self.lock(input) {
            tracing::debug!(%error, "cannot update a service lock");
        }
    }
}

#[derive(Clone)]
struct ServiceNode {
    member: Member,
    nodes: ClusterHandle,
    fs: Arc<Fs>,
}

/// An unmount must not wait for a lock that a failed node holds.
impl Interrupt for ServiceNode {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.fs.until_unmounting())
    }
}

impl Node for ServiceNode {
    fn view(&self) -> Option<View> {
        let (statuses, own, epoch, has_lease, successors) = self.member.inspect(|node| {
            let membership = node.membership();
            (
                membership.peer_statuses(self.member.now()),
                membership.member(),
                membership.epoch().clone(),
                membership.has_lease(),
                membership.successors(self.member.now()),
            )
        });
        let is_member = |status: &&PeerStatus| matches!(status.part, MembershipRole::Member | MembershipRole::Leaving);
        let describe = |status: &PeerStatus| service::node::Member {
            id: crate::engine::lock_node(status.node),
            name: status.descriptor.name.clone(),
            addresses: status
                .descriptor
                .addresses
                .iter()
                .map(|address| crate::runtime::member::address(address).ip())
                .collect(),
        };
        let is_healthy = |status: &PeerStatus| {
            is_member(&status)
                && status.is_reachable
                && !status.is_suspended
                && status.heartbeat_age < epoch.lease.times().lease
        };
        let is_stalled = !has_lease || self.fs.is_frozen() || !statuses.iter().all(is_healthy);
        let (own, peers): (Vec<_>, Vec<_>) =
            statuses.iter().filter(is_member).partition(|status| Some(status.node) == own);
        let own = describe(own.first()?);
        let peers = peers.into_iter().map(describe).collect();
        let successors = successors.into_iter().map(crate::engine::lock_node).collect();
        Some(View { epoch: epoch.number, own, peers, has_lease, is_stalled, successors })
    }

    fn resign(&self) {
        self.nodes.core.handle(&self.member, LifecycleEvent::Failed(StopCause::Resigned));
        self.member.input(membership::Input::Resign);
    }

    fn record(&self, event: &service::event::Event) {
        self.nodes.record(event);
    }

    fn set_runs_services(&self, runs_services: bool) {
        self.member.input(membership::Input::RunsServices(runs_services));
    }

    fn volume_id(&self) -> Option<String> {
        Some(format!("{:032x}", u128::from_be_bytes(self.fs.uuid())))
    }

    fn load(&self) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>> {
        Box::pin(async {
            match interruptible(Box::new(self.clone()), self.fs.getxattr(self.fs.root(), ATTRIBUTE)).await {
                Ok(bytes) => Ok(Some(bytes)),
                Err(FsError::NoAttribute | FsError::Unsupported(_)) => Ok(None),
                Err(error) => Err(format!("cannot read the service definitions: {}", one_line(&error))),
            }
        })
    }

    fn store(&self, catalog: Vec<u8>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let fs = &self.fs;
            let root = fs.root();
            let store = async {
                if fs.is_frozen() && !fs.is_counting_quotas() {
                    return Err(FsError::Frozen);
                }
                fs.setxattr(root, ATTRIBUTE, &catalog, &SetXattr::default(), Caller::default()).await?;
                // The change has set the ctime of the root directory, and may have added a block to it.
                fs.outdate_kernel_cache(root).await;
                fs.fsync(root).await
            };
            interruptible(Box::new(self.clone()), store).await.map_err(|error| match error {
                FsError::Unsupported(_) => "cannot store the service definitions: they need on-disk format 1802. \
                                            Unmount the volume on all nodes and run: tunegfs2 -r 1802 DEVICE"
                    .to_owned(),
                error => format!("cannot store the service definitions: {}", one_line(&error)),
            })
        })
    }
}
