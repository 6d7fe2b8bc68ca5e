//! Serves the commands that report the nodes and locks of a volume, and `lunfs evict --confirm-dead`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::area::Area;
use cluster::engine::io as membership;
use cluster::engine::status::{MembershipRole, PeerStatus};
use control::{ErrorReply, Fencing, Locks, NodeState, NodeStatus, Nodes, Wait, WaitingRequest};
use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Name};
use futures_util::future::join_all;
use rustix::io::Errno;

use super::Core;
use crate::runtime::member::Member;

/// How long to wait for the journals of the nodes, before the last known ones are listed.
const JOURNALS_MAX: Duration = Duration::from_secs(1);
/// The same while a peer is unreachable or not recovered. A query that needs that peer gets no reply.
const JOURNALS_STALLED_MAX: Duration = Duration::from_millis(200);
/// The interval at which a caller checks whether the new members have been read from the disk.
const NEW_MEMBER_POLL: Duration = Duration::from_millis(20);
/// The most entries in each list of locks, because a reply is one line of limited length.
const LISTED_MAX: usize = 200;

/// How long `confirm_dead` waits for the recovery, before it reports that the recovery continues.
const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// The interval between its checks.
const RECOVERY_POLL: Duration = Duration::from_millis(100);

/// A handle for the status and the administration of the cluster.
#[derive(Clone)]
pub struct ClusterHandle {
    pub(crate) member: Member,
    pub(crate) core: Arc<Core>,
}

impl ClusterHandle {
    /// Whether this node has stopped for good, as after an eviction, a withdrawal or a failure of the device.
    pub fn has_ended(&self) -> bool {
        self.core.phase().has_failed()
    }

    /// The cluster area, behind the lease gate.
    pub fn area(&self) -> Area {
        self.member.cluster_area().clone().wrap_device(|_| Arc::clone(&self.core.device))
    }

    /// Adds the fault "node NAME `predicate`" to the event log, with one of the next heartbeats.
    pub fn log_event(&self, predicate: &str) {
        self.member.log_event(predicate);
    }

    /// This node's name and ID; both are empty while it is not part of the membership.
    pub fn identity(&self) -> (String, String) {
        let (statuses, nonce) = self.member.statuses();
        let own = statuses.into_iter().find(|status| status.node.nonce == nonce);
        own.map(|own| (own.descriptor.name, own.node.to_string())).unwrap_or_default()
    }

    /// Whether this node may access the disk now.
    pub fn has_lease(&self) -> bool {
        self.core.gate.is_open()
    }

    /// The IDs of the members.
    pub fn member_ids(&self) -> Vec<String> {
        self.member.inspect(|node| node.membership().epoch().members.iter().map(ToString::to_string).collect())
    }

    /// Waits, for at most `limit`, until this node knows the name and the version of each member. It learns of a new
    /// member from a datagram, but reads those facts from the disk with its next heartbeat.
    pub async fn until_members_are_known(&self, limit: Duration) {
        let are_known = || {
            self.member.inspect(|node| {
                let membership = node.membership();
                membership.present().iter().all(|it| it.version.is_some() || !membership.epoch().has(it.node))
            })
        };
        let poll = async {
            while !are_known() {
                self.core.clock.sleep(NEW_MEMBER_POLL).await;
            }
        };
        self.core.clock.timeout(limit, poll).await;
    }

    /// Whether a node has failed and is not recovered yet.
    pub fn awaits_recovery(&self) -> bool {
        self.member.inspect(|node| !node.membership().epoch().victims.is_empty())
    }

    /// The age of the oldest glock request.
    pub fn longest_lock_wait(&self) -> Duration {
        self.core.locks.waits().first().map_or(Duration::ZERO, |(.., waited)| *waited)
    }

    /// The names of the peers that answer datagrams, and whose connection is down or keeps breaking.
    pub fn unstable_peers(&self) -> Vec<String> {
        let peers = self.member.inspect(|node| node.membership().peer_statuses(self.member.now())).into_iter();
        peers
            .filter(|peer| peer.is_reachable && self.member.is_unstable(peer.node))
            .map(|peer| peer.descriptor.name)
            .collect()
    }

    /// The status of all members and victims.
    pub async fn report(&self, fs: &Arc<Fs>) -> Nodes {
        let journals = self.journals(fs).await;
        let freezer = self.freezer(fs).await;
        let (statuses, own, epoch, has_lease) = self.member.inspect(|node| {
            let membership = node.membership();
            (
                membership.peer_statuses(self.member.now()),
                membership.nonce(),
                membership.epoch().clone(),
                membership.has_lease(),
            )
        });
        let describe = |status: &PeerStatus| NodeStatus {
            name: status.descriptor.name.clone(),
            id: status.node.to_string(),
            addresses: status.descriptor.addresses.iter().map(crate::runtime::member::address).collect(),
            state: match status.part {
                MembershipRole::Member | MembershipRole::Leaving if status.is_suspended => NodeState::Suspended,
                MembershipRole::Member => NodeState::Member,
                MembershipRole::Leaving => NodeState::Leaving,
                MembershipRole::Evicted { is_blocked: false } => NodeState::Evicted,
                MembershipRole::Evicted { is_blocked: true } => NodeState::Unfenced,
                MembershipRole::Recovering { .. } => NodeState::Recovering,
            },
            journal: journals.get(&crate::engine::lock_node(status.node)).copied(),
            silent_ms: status.heartbeat_age.as_ms(),
            is_reachable: status.is_reachable,
            is_asked: status.node.nonce == own,
        };
        let own_status = statuses.iter().find(|status| status.node.nonce == own);
        let own_name = own_status.map(|status| status.descriptor.name.clone()).unwrap_or_default();
        let fencing = self.member.fencing().into_iter();
        Nodes {
            nodes: statuses.iter().map(describe).collect(),
            epoch: epoch.number,
            lease_ms: epoch.lease.as_ms(),
            has_lease,
            frozen_by: freezer.or_else(|| fs.has_frozen().then_some(own_name)),
            is_single_node: statuses.iter().any(|status| status.descriptor.is_single_node),
            fencing: fencing
                .map(|finding| Fencing { method: finding.method.to_owned(), problem: finding.answer.err() })
                .collect(),
        }
    }

    /// The name of the peer that has frozen the volume. That peer holds the per-node glocks of all other nodes.
    pub async fn freezer(&self, fs: &Fs) -> Option<String> {
        match fs.is_frozen() {
            true => self.core.locks.names_of_holders(Name::node(fs.jid())).await.into_iter().next(),
            false => None,
        }
    }

    /// The journal of each node: the current one if that is known in time, or else the last known one.
    async fn journals(&self, fs: &Arc<Fs>) -> HashMap<dlm::NodeId, u32> {
        let statuses = self.member.inspect(|node| node.membership().peer_statuses(self.member.now()));
        let is_stalled = self.awaits_recovery() || statuses.iter().any(|status| !status.is_reachable);
        let limit = if is_stalled { JOURNALS_STALLED_MAX } else { JOURNALS_MAX };
        self.core.clock.timeout(limit, self.query_journals(fs)).await;
        let mut known = self.core.reports.journals.lock();
        known.retain(|node, _| statuses.iter().any(|status| crate::engine::lock_node(status.node) == *node));
        known.clone()
    }

    /// Finds the journal of each node through the holders of the journal glocks.
    async fn query_journals(&self, fs: &Arc<Fs>) {
        // The number of journals is in a file that a peer may be changing, and this node may have no lease, so the read
        // may block. It runs in a task, because an operation that has requested a glock must continue until the grant.
        let fs = Arc::clone(fs);
        let (reply, journals) = tokio::sync::oneshot::channel();
        self.core.clock.spawn(async move { drop(reply.send(fs.journals().await)) });
        let Ok(Ok(journals)) = journals.await else { return };
        let me = self.member.inspect(|node| node.membership().member());
        let query = async |jid| {
            let writers = match jid == journals.own {
                true => Vec::from_iter(me.map(crate::engine::lock_node)),
                false => self.core.locks.holders(Name::journal(jid)).await,
            };
            self.core.reports.journals.lock().extend(writers.into_iter().map(|node| (node, jid)));
        };
        join_all((0..journals.count).map(query)).await;
    }

    /// The glock requests that are waiting, and the file locks that this node knows of. `requests` are the FUSE
    /// requests that are waiting.
    pub async fn locks(&self, mut requests: Vec<WaitingRequest>) -> Locks {
        let mut waits = self.core.locks.waits();
        let mut files = self.core.frontend.file_locks();
        let left_out = truncate_list(&mut requests) + truncate_list(&mut waits) + truncate_list(&mut files);
        let wait = async |(name, exclusive, waited): (Name, bool, Duration)| Wait {
            kind: kind(name.kind).to_owned(),
            number: name.number,
            exclusive,
            waits_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
            held_by: self.core.locks.names_of_holders(name).await,
        };
        Locks {
            requests,
            waits: join_all(waits.into_iter().map(wait)).await,
            files,
            left_out,
            held: self.core.locks.count() as u64,
        }
    }

    /// Passes on the operator's confirmation that a node is dead, and returns when its journal is recovered. `name` is
    /// the node's name, or its slot and generation.
    ///
    /// # Errors
    /// `name` matches no node or several, the node has a recent disk heartbeat, or the recovery takes too long.
    pub async fn confirm_dead(&self, name: &str) -> Result<(), ErrorReply> {
        let error_reply = |errno: Errno, message: String| ErrorReply { errno: errno.raw_os_error(), message };
        let (statuses, lease) = self
            .member
            .inspect(|node| (node.membership().peer_statuses(self.member.now()), node.membership().epoch().lease));
        let matching: Vec<&PeerStatus> =
            statuses.iter().filter(|status| matches_name(name, status.node, &status.descriptor.name)).collect();
        let dead = match matching.as_slice() {
            [dead] => *dead,
            [] => {
                let names: Vec<&str> = statuses.iter().map(|status| status.descriptor.name.as_str()).collect();
                return Err(error_reply(
                    Errno::NOENT,
                    format!("{name}: no such node; the nodes are {}", names.join(", ")),
                ));
            }
            several => {
                let ids: Vec<String> = several.iter().map(|status| status.node.to_string()).collect();
                let ids = ids.join(", ");
                return Err(error_reply(
                    Errno::NOTUNIQ,
                    format!("{name}: several nodes have this name; give one of their IDs: {ids}"),
                ));
            }
        };
        let silent_max = lease.times().disk_silent();
        if dead.heartbeat_age < silent_max {
            let silent = dead.heartbeat_age.as_ms();
            let rest = (silent_max.as_ms() - dead.heartbeat_age.as_ms()).div_ceil(1000);
            let message = format!(
                "cannot evict {name}: it is alive or has only just failed (last disk heartbeat {silent} ms ago); unmount the volume on that node, or try again in {rest} s"
            );
            return Err(error_reply(Errno::BUSY, message));
        }
        let node = dead.node;
        self.member.input(membership::Input::ConfirmDead { slot: node.slot, generation: node.generation });
        let is_gone = async {
            while self.member.inspect(|member| member.membership().epoch().nodes().any(|known| known == node)) {
                self.core.clock.sleep(RECOVERY_POLL).await;
            }
        };
        let timed_out = || {
            error_reply(
                Errno::TIMEDOUT,
                format!("timed out waiting for the recovery of {name}; recovery continues, see 'lunfs status'"),
            )
        };
        self.core.clock.timeout(RECOVERY_MAX, is_gone).await.ok_or_else(timed_out)
    }
}

/// Truncates a list to [`LISTED_MAX`] entries, and returns the number omitted.
fn truncate_list<T>(list: &mut Vec<T>) -> u64 {
    let left_out = list.len().saturating_sub(LISTED_MAX);
    list.truncate(LISTED_MAX);
    left_out as u64
}

const fn kind(kind: Kind) -> &'static str {
    match kind {
        Kind::Inode => "inode",
        Kind::Iopen => "use of inode",
        Kind::Rgrp => "resource group",
        Kind::Journal => "journal",
        Kind::Quota => "quota",
        Kind::NonDisk => "volume",
    }
}

/// Whether `name` refers to `node`: by its name `own_name`, or by slot and generation, which tell nodes of the same
/// name apart.
pub(super) fn matches_name(name: &str, node: cluster::id::NodeId, own_name: &str) -> bool {
    name == own_name || name == node.to_string()
}
