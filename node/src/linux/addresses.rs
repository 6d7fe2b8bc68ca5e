//! Keeps the addresses that a node publishes, and the state of its link, in step with the host.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use cluster::area::descriptor::ADDRESS_COUNT_MAX;
use cluster::engine::io as membership;
use if_addrs::Interface;

use crate::runtime::member::Member;

/// The interval at which the host's interfaces are read while a peer is unreachable.
const POLL: Duration = Duration::from_millis(500);

/// While all peers are reachable, the host is inspected once in this many intervals. While one is not, the choice of
/// addresses rotates at this rate.
const POLLS_PER_TURN: usize = 4;

/// The network interfaces of this host, with one entry for each address.
#[derive(Default)]
pub(super) struct Interfaces {
    all: Vec<Interface>,
    /// The entries that a peer on another host could use.
    usable: Vec<Interface>,
    /// The names of the interfaces through which such a peer has been reached.
    links: BTreeSet<String>,
    /// The source addresses with which such a peer has been reached.
    confirmed: BTreeSet<IpAddr>,
}

impl Interfaces {
    pub(super) fn read() -> Self {
        Self::default().refreshed(&[])
    }

    /// Reads the interfaces again, and records which of them lead to `peers`, the addresses from which datagrams are
    /// arriving. Blocks.
    fn refreshed(mut self, peers: &[SocketAddr]) -> Self {
        if let Some(all) = if_addrs::get_if_addrs().ok().filter(|all| *all != self.all) {
            // A link-local address means nothing without its interface.
            let is_usable =
                |it: &&Interface| !it.is_loopback() && !it.is_link_local() && !service::is_floating(it.ip());
            self.usable = all.iter().filter(is_usable).cloned().collect();
            self.all = all;
        }
        let remote = peers.iter().filter(|peer| self.all.iter().all(|own| own.ip() != peer.ip()));
        self.confirmed.extend(remote.filter_map(source_towards));
        self.confirmed.retain(|ip| self.usable.iter().any(|it| it.ip() == *ip));
        self.links.extend(self.usable.iter().filter(|it| self.confirmed.contains(&it.ip())).map(|it| it.name.clone()));
        self
    }

    fn has_link(&self) -> bool {
        self.usable.iter().any(|it| it.is_oper_up() && (self.links.is_empty() || self.links.contains(&it.name)))
    }

    /// The addresses to publish. A host without a network is reachable only from itself.
    pub(super) fn choice(&self, turn: usize) -> Vec<IpAddr> {
        if self.usable.is_empty() {
            return self.all.iter().filter(|it| it.is_loopback()).map(Interface::ip).collect();
        }
        choose(self.usable.iter().map(Interface::ip).collect(), &self.confirmed, turn)
    }
}

/// Chooses the addresses to publish. If not all fit, the `confirmed` ones stay and the rest rotate with `turn`.
fn choose(all: Vec<IpAddr>, confirmed: &BTreeSet<IpAddr>, turn: usize) -> Vec<IpAddr> {
    if all.len() <= ADDRESS_COUNT_MAX {
        return all;
    }
    let kept: Vec<IpAddr> = confirmed.iter().copied().take(ADDRESS_COUNT_MAX / 2).collect();
    let others = all.iter().filter(|ip| !kept.contains(ip));
    let free = ADDRESS_COUNT_MAX - kept.len();
    let first = turn.wrapping_mul(free) % (all.len() - kept.len());
    kept.iter().chain(others.cycle().skip(first).take(free)).copied().collect()
}

/// Looks up the source address for `peer` in the routing table. Sends nothing.
fn source_towards(peer: &SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
}

/// Passes changes of the link state, and if `publishes` also of the addresses, to `member` until it has left.
/// `publishes` is false if the operator has named the addresses.
pub(super) async fn follow(member: Member, publishes: bool) {
    let mut interfaces = Interfaces::default();
    let mut searches = 0;
    let mut peer_count = 0;
    for poll in (0..POLLS_PER_TURN).cycle().take_while(|_| !member.has_left()) {
        let (peers, misses_peer) = member.sources_of_peers();
        let is_new = std::mem::replace(&mut peer_count, peers.len()) != peers.len();
        if poll == 0 || is_new || misses_peer {
            searches += usize::from(misses_peer);
            let Ok(found) = tokio::task::spawn_blocking(move || interfaces.refreshed(&peers)).await else { return };
            interfaces = found;
            member.input(membership::Input::HasLink(interfaces.has_link()));
            if publishes {
                member.publish(&interfaces.choice(searches / POLLS_PER_TURN));
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_of_many_addresses_gets_its_turn_and_a_proven_one_stays() {
        let all: Vec<IpAddr> = (0..80).map(|network| IpAddr::from([10, network, 0, 1])).collect();
        let choices: Vec<_> = (0..12).map(|turn| choose(all.clone(), &BTreeSet::from([all[50]]), turn)).collect();
        assert!(choices.iter().all(|choice| choice.len() == ADDRESS_COUNT_MAX && choice[0] == all[50]));
        assert_eq!(BTreeSet::from_iter(choices.concat()), BTreeSet::from_iter(all));
    }
}
