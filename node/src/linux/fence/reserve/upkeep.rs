//! Keeps a member's registration valid: registers new paths, restores lost keys, and verifies every member's key.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cluster::area::descriptor::{Fences, NodeDescriptor};
use cluster::engine::status::MembershipRole;

use super::super::disk;
use super::registers::SlotRegisters;
use super::{Reserver, describe_error, shared_initiator, unreadable, unusable};
use crate::engine::io::Output;
use crate::fence::FenceError;
use crate::fence::reservation::{Audit, Restored};
use crate::linux::clock::now;
use crate::linux::fence::FencingMember;

/// Interval at which sysfs is checked for path changes.
const TICK: Duration = Duration::from_secs(1);
/// Interval at which the keys are read while the membership does not change and there is no fault.
const AUDIT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which unchanged paths are verified. A live migration replaces the initiator without a path event.
const VERIFY_INTERVAL: Duration = Duration::from_secs(60);

/// The nodes of the current epoch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EpochNodes {
    /// Key and descriptor of each member.
    pub(super) members: Vec<(u64, NodeDescriptor)>,
    pub(super) victims: Vec<u64>,
}

impl EpochNodes {
    /// `None`: this node has no lease.
    fn of(member: &FencingMember) -> Option<Self> {
        let statuses =
            member.inspect(|node| node.membership().has_lease().then(|| node.membership().peer_statuses(now())))?;
        let mut nodes = Self::default();
        for status in statuses {
            match status.part {
                MembershipRole::Member | MembershipRole::Leaving => {
                    nodes.members.push((status.node.nonce.0, status.descriptor))
                }
                MembershipRole::Evicted { .. } | MembershipRole::Recovering { .. } => {
                    nodes.victims.push(status.node.nonce.0)
                }
            }
        }
        Some(nodes)
    }

    fn names(&self, keys: &[u64]) -> String {
        let named = self.members.iter().filter(|(key, _)| keys.contains(key));
        named.map(|(_, descriptor)| descriptor.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}

/// Checks the paths and keys periodically, until this node has left the cluster.
pub(in crate::linux) async fn watch(member: FencingMember) {
    let reserver = &member.fencer.reserver;
    let mut audited = Instant::now();
    let mut verified = Instant::now();
    let mut known = EpochNodes::default();
    loop {
        tokio::time::sleep(TICK).await;
        if member.has_left() {
            return;
        }
        let Some(nodes) = EpochNodes::of(&member).filter(|_| reserver.key().is_some()) else { continue };
        // A single path is looked up again by each audit, and by a write that the disk refuses.
        let is_multipath = reserver.disk.as_ref().is_ok_and(|disk| disk.multipath.is_some() || disk.paths.len() > 1);
        let has_new_paths = (is_multipath || audited.elapsed() >= AUDIT_INTERVAL)
            && reserver.with_registration(|registration| Ok(registration.has_new_paths)).await.unwrap_or(false);
        if has_new_paths || verified.elapsed() >= VERIFY_INTERVAL {
            verified = Instant::now();
            reserver.repair(None).await;
        }
        if has_new_paths || nodes != known || audited.elapsed() >= AUDIT_INTERVAL || reserver.fault().is_some() {
            audited = Instant::now();
            if reserver.check(&nodes).await {
                member.report(Output::ReservationLost);
            }
            // A peer may see only one of the paths.
            if reserver.fault().is_some()
                && reserver.with_registration(|it| Ok(it.fence.has_separate_paths())).await.unwrap_or(false)
            {
                member.announce_fences(Fences::RESERVATION, false);
            }
            known = nodes;
        }
    }
}

impl Reserver {
    /// Verifies the keys and the reservation, and updates the fault. Returns whether the disk had lost its keys.
    pub(super) async fn check(self: &Arc<Self>, nodes: &EpochNodes) -> bool {
        if self.key().is_none() {
            return false;
        }
        let audit = || {
            let members = nodes.members.clone();
            self.with_registration(move |registration| registration.fence.audit(&members))
        };
        let mut found = audit().await;
        let has_lost_keys = matches!(found, Ok(Audit::KeysLost));
        if has_lost_keys {
            self.set_fault(Some(unusable("the disk lost its keys and its reservation")));
            if self.repair(None).await {
                found = audit().await;
            }
        }
        match found {
            Ok(Audit::InForce) => self.set_fault(self.verify_members(nodes, Vec::new()).await.err()),
            Ok(Audit::KeysMissing(keys)) => self.set_fault(self.verify_members(nodes, keys).await.err()),
            Ok(Audit::Unreserved(keys)) => self.set_fault(Some(unusable(format!(
                "the disk will be reserved when node {} has registered. If this persists, unmount and mount the \
                 volume there",
                nodes.names(&keys)
            )))),
            Ok(Audit::Preempted) => self.set_fault(Some(unusable(
                "this node's key was removed from the disk. Unmount the volume and mount it again",
            ))),
            Ok(Audit::KeysLost) => {}
            Err(error) => self.set_fault(Some(error)),
        }
        has_lost_keys
    }

    /// Records which nodes' keys are verified, and fails if the key of a member is `missing`. That member may write
    /// with another node's registration, so the absence of its key must not count as a fencing confirmation later.
    async fn verify_members(self: &Arc<Self>, nodes: &EpochNodes, mut missing: Vec<u64>) -> Result<(), FenceError> {
        if !missing.is_empty() {
            // A member may have left or been fenced a moment ago.
            let registers = SlotRegisters::read(&self.area).await.map_err(unreadable)?;
            missing.retain(|key| registers.is_member(*key));
        }
        let members = nodes.members.iter().map(|(key, _)| *key).filter(|key| !missing.contains(key));
        let verified: Vec<u64> = members.chain(nodes.victims.iter().copied()).collect();
        self.with_registration(move |registration| {
            registration.fence.retain_verified(|key| verified.contains(key));
            Ok(())
        })
        .await?;
        if missing.is_empty() {
            return Ok(());
        }
        Err(unusable(format!(
            "the disk does not list the key of node {}, so it cannot fence that node. If the node shares an initiator \
             with another one, use a fence agent; otherwise unmount and mount the volume there",
            nodes.names(&missing)
        )))
    }

    /// A write that began after `repairs` repairs has failed with a reservation conflict. Returns whether to retry it.
    pub(super) async fn resolve_conflict(self: &Arc<Self>, repairs: u64) -> bool {
        let reserver = Arc::clone(self);
        // The writer may run outside the runtime, or be cancelled.
        self.runtime.spawn(async move { reserver.repair(Some(repairs)).await }).await.unwrap_or(false)
    }

    /// Registers the paths that lack this node's key. Returns whether a path was registered, by this call or after
    /// `since` repairs.
    pub(super) async fn repair(self: &Arc<Self>, since: Option<u64>) -> bool {
        let _registering = self.registering.lock().await;
        if since.is_some_and(|since| since != self.repairs.load(Ordering::Relaxed)) {
            return true;
        }
        let Some(key) = self.key() else { return false };
        self.register_paths(key).await.unwrap_or_else(|error| {
            self.set_fault(Some(error));
            false
        })
    }

    async fn register_paths(self: &Arc<Self>, key: u64) -> Result<bool, FenceError> {
        let paths = self.with_registration(|registration| Ok(registration.unregistered_paths())).await?;
        if paths.is_empty() {
            return Ok(false);
        }
        let registers = SlotRegisters::read(&self.area).await.map_err(unreadable)?;
        if !registers.is_member(key) {
            return Ok(false);
        }
        let names = paths.iter().map(|(path, _)| disk::name(path)).collect::<Vec<_>>().join(", ");
        let reserver = Arc::clone(self);
        let peers = registers.peers(&self.host, &[]);
        let no_writes =
            (Arc::clone(&self.writes).write_owned().await, Arc::clone(&self.area_writes).write_owned().await);
        let restored = self.with_registration(move |registration| {
            let read = || reserver.runtime.block_on(SlotRegisters::read(&reserver.area));
            let is_member = || reserver.key() == Some(key) && read().is_ok_and(|registers| registers.is_member(key));
            let indexes = registration.indexes(&paths);
            let restored = registration.fence.restore(&indexes, &peers, is_member)?;
            match restored {
                Restored::Paths(1..) => {
                    reserver.repairs.fetch_add(1, Ordering::Relaxed);
                    registration.redetect_write_cache(|id| paths.contains(id));
                }
                Restored::Unsafe => reserver.is_barred.store(true, Ordering::Relaxed),
                _ => {}
            }
            drop(no_writes);
            Ok(restored)
        });
        match restored.await? {
            Restored::Paths(0) => Err(unusable(format!("cannot register path {names}"))),
            Restored::Paths(_) => {
                tracing::info!(path = %names, "registered a path with the disk");
                Ok(true)
            }
            Restored::Fenced => Ok(false),
            Restored::Unsafe => Err(unusable("this node may have been evicted and cannot unregister; its writes fail")),
            Restored::SharedInitiator(peer) => {
                self.key.store(0, Ordering::Relaxed);
                Err(shared_initiator(&registers.name(peer)))
            }
        }
    }

    /// Sets or clears the fault, and logs each change.
    pub(super) fn set_fault(&self, fault: Option<FenceError>) {
        let text = fault.as_ref().map(describe_error);
        let mut current = self.fault.lock();
        match &text {
            _ if text == *current => {}
            Some(error) => tracing::error!(%error, "fencing by reservation does not work"),
            None => tracing::info!("fencing by reservation works again"),
        }
        *current = text;
    }
}
