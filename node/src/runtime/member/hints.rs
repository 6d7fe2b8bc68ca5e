//! Hints of the membership, on their way out and in.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};

use cluster::engine::io::{self as membership, Message};
use cluster::id::{Nonce, Tick};

use super::{Member, State, published};
use crate::engine::hint::{HINT_BYTES, Heard, Hint};
use crate::engine::io::Input;

/// What was sent, and what was heard.
#[derive(Debug, Default)]
pub(super) struct Hints {
    last: u64,
    heard: Heard,
    /// Members of whom it was said that they cannot be reached by streams.
    unreachable: BTreeSet<dlm::NodeId>,
    /// Where the last hints came from, the newest last. A member seldom reads what those who want to come in say about themselves.
    origins: VecDeque<(Nonce, SocketAddr)>,
}

/// Origins that are remembered.
const ORIGINS_MAX: usize = 64;

impl Hints {
    /// The next datagram to `to`.
    pub(super) fn next(&mut self, key: &[u8; 32], from: Nonce, to: Nonce, message: Message) -> Vec<u8> {
        self.last = self.last.wrapping_add(1);
        Hint { from, to, number: self.last, message }.encode(key)
    }

    /// A hint that counts came from this address.
    fn came_from(&mut self, node: Nonce, address: SocketAddr) {
        self.origins.retain(|(known, _)| *known != node);
        self.origins.push_back((node, address));
        if self.origins.len() > ORIGINS_MAX {
            self.origins.pop_front();
        }
    }

    /// Where a node can be answered that has not said its addresses yet.
    pub(super) fn origin(&self, node: Nonce) -> Option<SocketAddrV6> {
        let (_, address) = self.origins.iter().find(|(known, _)| *known == node)?;
        Some(published(address.ip(), address.port()))
    }
}

impl State {
    /// Where datagrams for a node go.
    pub(super) fn addresses_of(&self, node: Nonce) -> Vec<SocketAddrV6> {
        let mut addresses =
            self.node.membership().person(node).map_or_else(Vec::new, |person| person.addresses.clone());
        // It may have another address since it has published these.
        addresses.extend(self.hints.origin(node).filter(|origin| !addresses.contains(origin)));
        addresses
    }

    /// A member whose datagrams arrive, and that has had no stream for long, as behind a firewall that lets only some of them through. Locks
    /// cannot be spoken of with it, so it counts as not heard, and one of the two has to go.
    fn is_out_of_reach(&mut self, node: Nonce, now: Tick) -> bool {
        let epoch = self.node.membership().epoch();
        let Some(member) = epoch.member_called(node).map(crate::engine::lock_node) else { return false };
        let is_down = self.streams.is_down_for(member, epoch.lease.times().single_evidence(), now);
        if is_down && self.hints.unreachable.insert(member) {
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
        let sources = contacts.iter().filter(|(_, answers)| *answers).filter_map(|(peer, _)| state.hints.origin(*peer));
        (sources.map(|source| super::address(&source)).collect(), contacts.iter().any(|(_, answers)| !answers))
    }

    pub(crate) fn publish(&self, addresses: &[IpAddr]) {
        let addresses = addresses.iter().map(|address| published(*address, self.port())).collect();
        self.0.state.lock().node.publish(addresses);
    }
}

/// Takes datagrams, until it is aborted.
pub(super) async fn receive(member: Member) {
    // One byte more than a hint has, so that what is longer is seen to be.
    let mut datagram = [0; HINT_BYTES + 1];
    loop {
        // Errors are those of earlier datagrams that met nobody.
        let Ok((len, address)) = member.0.network.receive(&mut datagram).await else { continue };
        let (bytes, mut keys) = (datagram.get(..len).unwrap_or_default(), member.0.state.lock().keys.accepted());
        let is_known = keys.any(|key| handle(&member, &key, bytes, address)) || member.send_mark(bytes, address);
        if !is_known && len == HINT_BYTES {
            // This node may have missed a rotation.
            member.0.keys_outdated.notify_one();
        }
    }
}

/// Handles a datagram, and returns whether it was made with `key`.
fn handle(member: &Member, key: &[u8; 32], bytes: &[u8], address: SocketAddr) -> bool {
    let Some(hint) = Hint::decode(key, bytes) else {
        let unix_ms = member.clock().unix_at_zero().0.saturating_add(member.now().0) / 1000;
        let Some(reply) = answer(key, bytes, unix_ms, || member.look(|node| node.membership().nonce())) else {
            return member.receive_probe(key, bytes) || member.receive_step(key, bytes);
        };
        member.0.network.send(&reply, &[published(address.ip(), address.port())]);
        return true;
    };
    member.with(|state| {
        if hint.to == state.node.membership().nonce()
            && state.hints.heard.takes(&hint)
            && !state.is_out_of_reach(hint.from, member.now())
        {
            state.hints.came_from(hint.from, address);
            let input = membership::Input::Received { from: hint.from, message: hint.message };
            state.node.handle(Input::Membership(input), member.now());
            member.follow_stall(state);
        }
    });
    true
}

/// The reply of the node that `own` returns, if `datagram` is a clock request to it.
pub(crate) fn answer(key: &[u8; 32], datagram: &[u8], unix_ms: u64, own: impl FnOnce() -> Nonce) -> Option<Vec<u8>> {
    let key = clock_key(key);
    let request = Hint::decode(&key, datagram).filter(|hint| hint.message == Message::Ping && hint.to == own())?;
    Some(Hint { from: request.to, to: request.from, number: unix_ms, message: Message::Pong }.encode(&key))
}

/// The key of clock requests, which older releases therefore ignore.
pub(crate) fn clock_key(key: &[u8; 32]) -> [u8; 32] {
    key.map(|byte| byte ^ 0x5c)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Who wants to come in waits for answers of all members, and only one of them reads its claim soon.
    #[test]
    fn who_is_not_known_yet_is_answered_where_it_came_from() {
        let (mut hints, newcomer) = (Hints::default(), Nonce(7));
        assert_eq!(hints.origin(newcomer), None);
        for port in [1, 2] {
            hints.came_from(newcomer, SocketAddr::from(([192, 0, 2, 1], port)));
        }
        let origin = hints.origin(newcomer).unwrap();
        assert_eq!((origin.ip().to_ipv4_mapped(), origin.port()), (Some([192, 0, 2, 1].into()), 2));
        (100..200).for_each(|other| hints.came_from(Nonce(other), SocketAddr::from(([192, 0, 2, 2], 1))));
        assert_eq!((hints.origin(newcomer), hints.origins.len()), (None, ORIGINS_MAX));
    }
}
