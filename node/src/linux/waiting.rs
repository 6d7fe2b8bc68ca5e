//! Finds out what a mount is waiting for. Each reason completes the sentence "waiting …".

use std::sync::{Arc, mpsc};
use std::time::Duration;

use cluster::engine::status::{MembershipRole, PeerStatus};
use cluster::id::Span;
use fs_core::glock::service::Name;
use support::progress::{self, Reporting};

use crate::linux::clock::now;
use crate::runtime::lifecycle::Phase;
use crate::runtime::member::{self, Member};
use crate::runtime::{ClusterNode, Core};

/// The reason of a mount that is waiting for no other node.
const FOR_JOURNALS: &str = "for the disk: reading the journals and replaying any that are dirty";
/// The end of the reason while another member replays the journal of a failed node.
const BY_PEER: &str = " by a peer";
/// How long the master of a lock may take to name its holders.
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether `reason` is a peer's replay of a failed node's journal.
#[must_use]
pub fn is_for_replay_by_peer(reason: &str) -> bool {
    reason.ends_with(BY_PEER)
}

/// Reports what mounting the filesystem waits for.
pub fn report_mount(cluster_node: Option<&ClusterNode>) -> Reporting {
    match cluster_node {
        Some(cluster_node) => report(&cluster_node.member, &cluster_node.core),
        None => progress::report(|| Some(FOR_JOURNALS.to_owned())),
    }
}

pub(super) fn report(member: &Member, core: &Arc<Core>) -> Reporting {
    let member = member.clone();
    let core = Arc::clone(core);
    progress::report(move || Some(reason(&member, &core)))
}

fn reason(member: &Member, core: &Arc<Core>) -> String {
    let phase = core.phase();
    let (peers, lease) = member.inspect(|node| {
        let membership = node.membership();
        let mut peers = membership.peer_statuses(now());
        peers.retain(|peer| peer.node.nonce != membership.nonce());
        (peers, membership.epoch().lease)
    });
    let stopped_after = lease.times().gap();
    // A peer that has returned may have bootstrapped the cluster meanwhile.
    if let Phase::Blocked(nodes) = &phase
        && (core.is_admitted() || peers.iter().all(|peer| peer.heartbeat_age >= stopped_after))
    {
        let nodes = nodes.join(", ");
        let remedy = "lunfs evict DEVICE NODE... --confirm-dead";
        return format!(
            "for {nodes} to boot and mount again: not unmounted and cannot be fenced. \
             If powered off for good, run: {remedy}"
        );
    }
    if !core.is_admitted() {
        let is_unplugged =
            member.inspect(|node| node.membership().lacks_link()) && peers.iter().all(|peer| !peer.is_reachable);
        return for_admission(&peers, stopped_after)
            + if is_unplugged { ". This host has no network link" } else { "" };
    }
    if !core.gate.is_open() {
        return "for the disk: this node cannot renew its lease. Check the storage path (dmesg)".to_owned();
    }
    let lock = core.locks.waits().first().map(|(name, ..)| *name);
    if phase == Phase::Active && lock.is_none() {
        return FOR_JOURNALS.to_owned();
    }
    for_failed(&peers).or_else(|| Some(for_lock(core, lock?))).unwrap_or_else(|| FOR_JOURNALS.to_owned())
}

/// `stopped_after`: the age from which a heartbeat counts as stopped.
fn for_admission(peers: &[PeerStatus], stopped_after: Span) -> String {
    let is_member = |peer: &PeerStatus| matches!(peer.part, MembershipRole::Member | MembershipRole::Leaving);
    let is_live = |peer: &PeerStatus| is_member(peer) && peer.heartbeat_age < stopped_after;
    // Such a member admits no node, and publishes no address.
    if let Some(node) = names(peers, |peer| is_live(peer) && peer.descriptor.is_single_node) {
        return format!("for {node} to release the volume: it has mounted it with -o single, or runs a command on it");
    }
    let with_addresses = |peer: &PeerStatus| {
        let addresses: Vec<String> =
            peer.descriptor.addresses.iter().map(|at| member::address(at).to_string()).collect();
        format!("{} ({})", name(peer), addresses.join(", "))
    };
    let unreachable: Vec<String> =
        peers.iter().filter(|peer| is_live(peer) && !peer.is_reachable).map(with_addresses).collect();
    if !unreachable.is_empty() {
        return format!(
            "for a reply from {}. Check the network, and the firewall for TCP and UDP",
            unreachable.join(", ")
        );
    }
    if let Some(nodes) = names(peers, |peer| is_member(peer) && !is_live(peer)) {
        return format!("to see whether the disk heartbeats of {nodes} have stopped");
    }
    match names(peers, is_live) {
        Some(nodes) => for_replay(peers).unwrap_or_else(|| format!("for {nodes} to admit this node")),
        None => for_failed(peers).unwrap_or_else(|| "for the disk: joining the cluster".to_owned()),
    }
}

fn for_failed(peers: &[PeerStatus]) -> Option<String> {
    if let Some(nodes) = names(peers, |peer| peer.part == MembershipRole::Evicted { is_blocked: true }) {
        return Some(format!(
            "for {nodes}: failed and cannot be fenced. Mount the volume there again, or verify that the machine is \
             powered off and run on a mounted node: lunfs evict MOUNTPOINT NODE --confirm-dead"
        ));
    }
    let fencing = names(peers, |peer| matches!(peer.part, MembershipRole::Evicted { .. }));
    fencing.map(|nodes| format!("for the fencing of {nodes}")).or_else(|| for_replay(peers))
}

fn for_replay(peers: &[PeerStatus]) -> Option<String> {
    let replaying = names(peers, |peer| matches!(peer.part, MembershipRole::Recovering { .. }));
    let is_recoverer = |member: &PeerStatus| {
        let role = MembershipRole::Recovering { by: member.node.slot };
        member.part == MembershipRole::Member && peers.iter().any(|victim| victim.part == role)
    };
    let by = if peers.iter().any(is_recoverer) { BY_PEER } else { "" };
    replaying.map(|nodes| format!("for the journal replay of {nodes}{by}"))
}

fn for_lock(core: &Arc<Core>, lock: Name) -> String {
    let (sender, receiver) = mpsc::channel();
    let locks = Arc::clone(&core.locks);
    core.clock.spawn(async move { drop(sender.send(locks.names_of_holders(lock).await)) });
    let holders = receiver.recv_timeout(HOLDERS_TIMEOUT).unwrap_or_default();
    let holders = if holders.is_empty() { "another node".to_owned() } else { holders.join(", ") };
    let lock = if lock == Name::MOUNT { "the mount lock".to_owned() } else { format!("lock {lock}") };
    format!("for {lock}, held by {holders}. See 'lunfs status' on a mounted node")
}

fn name(peer: &PeerStatus) -> String {
    if peer.descriptor.name.is_empty() { peer.node.to_string() } else { peer.descriptor.name.clone() }
}

fn names(peers: &[PeerStatus], is_meant: impl Fn(&PeerStatus) -> bool) -> Option<String> {
    let names: Vec<String> = peers.iter().filter(|peer| is_meant(peer)).map(name).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use cluster::area::descriptor::NodeDescriptor;
    use cluster::id::{Generation, NodeId, Nonce, SlotNo};

    use super::*;

    fn peer(name: &str, part: MembershipRole, heartbeat_age_ms: u64, is_reachable: bool) -> PeerStatus {
        PeerStatus {
            node: NodeId { slot: SlotNo(1), generation: Generation(1), nonce: Nonce(1) },
            descriptor: NodeDescriptor { name: name.to_owned(), ..NodeDescriptor::default() },
            part,
            is_suspended: false,
            heartbeat_age: Span::ms(heartbeat_age_ms),
            is_reachable,
        }
    }

    #[test]
    fn the_reason_names_the_peers_that_cause_the_wait() {
        let reason = |peers: &[PeerStatus]| for_admission(peers, Span::ms(1000));
        let (live, stopped) =
            (peer("a", MembershipRole::Member, 0, true), peer("b", MembershipRole::Member, 2000, false));
        assert_eq!(reason(std::slice::from_ref(&live)), "for a to admit this node");
        assert_eq!(reason(&[live.clone(), stopped.clone()]), "to see whether the disk heartbeats of b have stopped");
        assert!(reason(&[stopped, peer("c", MembershipRole::Member, 0, false)]).starts_with("for a reply from c ("));
        let mut single = peer("e", MembershipRole::Member, 0, false);
        single.descriptor.is_single_node = true;
        assert!(reason(&[single]).starts_with("for e to release the volume"));
        let failed = |part| for_failed(&[live.clone(), peer("d", part, 9000, false)]);
        assert_eq!(failed(MembershipRole::Member), None);
        assert_eq!(failed(MembershipRole::Evicted { is_blocked: false }).unwrap(), "for the fencing of d");
        assert_eq!(failed(MembershipRole::Recovering { by: SlotNo(0) }).unwrap(), "for the journal replay of d");
        let is_by_peer =
            |slot| is_for_replay_by_peer(&failed(MembershipRole::Recovering { by: SlotNo(slot) }).unwrap());
        assert!(is_by_peer(1) && !is_by_peer(0));
        assert!(failed(MembershipRole::Evicted { is_blocked: true }).unwrap().contains("--confirm-dead"));
    }
}
