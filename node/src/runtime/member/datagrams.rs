//! Sends and receives the member's UDP datagrams. It handles membership datagrams and clock requests, and passes the
//! other types to `stall`, `keys` and `marks`.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};

use cluster::engine::io::{self as membership, Message};
use cluster::id::{Nonce, Tick};

use super::{Member, State, published};
use crate::engine::datagram::{DATAGRAM_BYTES, MembershipDatagram, ReplayFilter};
use crate::engine::io::Input;

/// The sequence numbers of sent and received membership datagrams, and their source addresses.
#[derive(Debug, Default)]
pub(super) struct DatagramState {
    last_sequence: u64,
    replay_filter: ReplayFilter,
    /// The members that were already logged as unreachable by TCP.
    unreachable: BTreeSet<dlm::NodeId>,
    /// The latest senders, newest last, each with the source address and the arrival of its last datagram. A member
    /// seldom reads the join requests on the disk, so it may know no other address of a joining node.
    origins: VecDeque<(Nonce, SocketAddr, Tick)>,
}

/// The most source addresses that are remembered.
const ORIGINS_MAX: usize = 64;

impl DatagramState {
    /// Encodes the next datagram to `to`.
    pub(super) fn next(&mut self, key: &[u8; 32], from: Nonce, to: Nonce, message: Message) -> Vec<u8> {
        self.last_sequence = self.last_sequence.wrapping_add(1);
        MembershipDatagram { from, to, number: self.last_sequence, message }.encode(key)
    }

    /// Records the source address of an accepted datagram.
    fn record_origin(&mut self, node: Nonce, address: SocketAddr, now: Tick) {
        self.origins.retain(|(known, ..)| *known != node);
        self.origins.push_back((node, address, now));
        if self.origins.len() > ORIGINS_MAX {
            self.origins.pop_front();
        }
    }

    /// The source address of a node's last datagram. It allows a reply before the node's published addresses are read.
    pub(super) fn origin(&self, node: Nonce) -> Option<SocketAddrV6> {
        let (_, address, _) = self.origins.iter().find(|(known, ..)| *known == node)?;
        Some(published(address.ip(), address.port()))
    }
}

impl State {
    /// The addresses to which datagrams for a node are sent.
    pub(super) fn addresses_of(&self, node: Nonce) -> Vec<SocketAddrV6> {
        let mut addresses =
            self.node.membership().descriptor(node).map_or_else(Vec::new, |descriptor| descriptor.addresses.clone());
        // The node's address may have changed since it published these.
        addresses.extend(self.datagrams.origin(node).filter(|origin| !addresses.contains(origin)));
        addresses
    }

    /// Whether a member has had no stream for long although its datagrams arrive, as behind a firewall that passes only
    /// UDP. No lock messages can reach it, so the caller ignores its datagrams. It then counts as unreachable, and one
    /// of the two nodes has to leave.
    fn lacks_stream(&mut self, node: Nonce, now: Tick) -> bool {
        let epoch = self.node.membership().epoch();
        let Some(member) = epoch.member_by_nonce(node).map(crate::engine::lock_node) else { return false };
        let is_down = self.streams.is_down_for(member, epoch.lease.times().single_evidence(), now);
        if is_down && self.datagrams.unreachable.insert(member) {
            tracing::error!(node = %member, "peer is reachable by UDP but not by TCP; open its port for both");
        }
        is_down
    }
}

impl Member {
    /// The source addresses of the peers that answer, and whether another one does not.
    pub(crate) fn sources_of_peers(&self) -> (Vec<SocketAddr>, bool) {
        let state = self.0.state.lock();
        let contacts = state.node.membership().contacts(self.now());
        let sources =
            contacts.iter().filter(|(_, answers)| *answers).filter_map(|(peer, _)| state.datagrams.origin(*peer));
        (sources.map(|source| super::address(&source)).collect(), contacts.iter().any(|(_, answers)| !answers))
    }

    /// When the last membership datagram of `node` has arrived, also after its eviction.
    pub(crate) fn last_datagram_of(&self, node: Nonce) -> Option<Tick> {
        self.0.state.lock().datagrams.origins.iter().find(|(known, ..)| *known == node).map(|(.., at)| *at)
    }

    pub(crate) fn publish(&self, addresses: &[IpAddr]) {
        let addresses = addresses.iter().map(|address| published(*address, self.port())).collect();
        self.0.state.lock().node.membership_mut().publish(addresses);
    }
}

/// Receives and handles datagrams, until the task is aborted.
pub(super) async fn receive(member: Member) {
    // One extra byte, so that an oversized datagram is detected.
    let mut datagram = [0; DATAGRAM_BYTES + 1];
    loop {
        // An error concerns an earlier datagram that found no receiver.
        let Ok((len, address)) = member.0.network.receive(&mut datagram).await else { continue };
        let bytes = datagram.get(..len).unwrap_or_default();
        let mut keys = member.0.state.lock().keys.accepted();
        let is_known = keys.any(|key| handle(&member, &key, bytes, address)) || member.send_mark(bytes, address);
        if !is_known && len == DATAGRAM_BYTES {
            // This node may have missed a key rotation.
            member.0.keys_outdated.notify_one();
        }
    }
}

/// Handles a datagram, and returns whether it was made with `key`.
fn handle(member: &Member, key: &[u8; 32], bytes: &[u8], address: SocketAddr) -> bool {
    let Some(decoded) = MembershipDatagram::decode(key, bytes) else {
        let unix_ms = member.clock().unix_at_zero().0.saturating_add(member.now().0) / 1000;
        let Some(reply) = clock_reply(key, bytes, unix_ms, || member.inspect(|node| node.membership().nonce())) else {
            return member.receive_probe(key, bytes) || member.receive_step(key, bytes);
        };
        member.0.network.send(&reply, &[published(address.ip(), address.port())]);
        return true;
    };
    member.update(|state| {
        if decoded.to == state.node.membership().nonce()
            && state.datagrams.replay_filter.accept(&decoded)
            && !state.lacks_stream(decoded.from, member.now())
        {
            state.datagrams.record_origin(decoded.from, address, member.now());
            let input = membership::Input::Received { from: decoded.from, message: decoded.message };
            state.node.handle(Input::Membership(input), member.now());
            member.process_stall_outputs(state);
        }
    });
    true
}

/// The reply to `datagram`, if that is a clock request to the node whose nonce `own` returns. A clock request asks for
/// the wall-clock time.
pub(crate) fn clock_reply(
    key: &[u8; 32],
    datagram: &[u8],
    unix_ms: u64,
    own: impl FnOnce() -> Nonce,
) -> Option<Vec<u8>> {
    let key = clock_key(key);
    let request = MembershipDatagram::decode(&key, datagram)
        .filter(|decoded| decoded.message == Message::Ping && decoded.to == own())?;
    Some(
        MembershipDatagram { from: request.to, to: request.from, number: unix_ms, message: Message::Pong }.encode(&key),
    )
}

/// The key of clock requests, which tells them from membership datagrams.
pub(crate) fn clock_key(key: &[u8; 32]) -> [u8; 32] {
    key.map(|byte| byte ^ 0x5c)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A joining node needs replies from all members, and only one of them reads its join request promptly.
    #[test]
    fn unknown_node_is_answered_at_its_source_address() {
        let (mut datagrams, newcomer) = (DatagramState::default(), Nonce(7));
        assert_eq!(datagrams.origin(newcomer), None);
        for port in [1, 2] {
            datagrams.record_origin(newcomer, SocketAddr::from(([192, 0, 2, 1], port)), Tick(0));
        }
        let origin = datagrams.origin(newcomer).unwrap();
        assert_eq!((origin.ip().to_ipv4_mapped(), origin.port()), (Some([192, 0, 2, 1].into()), 2));
        for other in 100..200 {
            datagrams.record_origin(Nonce(other), SocketAddr::from(([192, 0, 2, 2], 1)), Tick(0));
        }
        assert_eq!((datagrams.origin(newcomer), datagrams.origins.len()), (None, ORIGINS_MAX));
    }
}
