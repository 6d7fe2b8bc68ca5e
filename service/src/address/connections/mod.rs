//! Resets the TCP connections of a floating address when it moves, so that no client waits indefinitely for a reply.
//!
//! The owner aborts them before it removes the address (`sockets`). In case it cannot, because it has lost its power or
//! its link, it also keeps a list of them in the memory of its peers (`replication`, `feed`), and the next owner makes
//! each listed client provoke a reset (`tickle`). An outdated entry is harmless, and nothing here delays a start.

mod feed;
pub(crate) mod replication;
mod sockets;
mod tickle;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlm::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::feed::Replica;
pub(super) use self::sockets::reset;
use super::is_floating;
use super::link::Links;
use crate::definition::Address;

/// Most recorded connections of a service. Older ones take precedence.
const CONNECTIONS_MAX: usize = 4096;
const SCAN_EVERY: Duration = Duration::from_secs(1);
const ADDRESS_POLL: Duration = Duration::from_millis(50);
/// The pause before each round of tickle ACKs. A client replies to at most one in 500 ms, and packets can be lost.
const TICKLE_PAUSES: [Duration; 5] = [
    Duration::from_millis(20),
    Duration::from_millis(700),
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(5),
];
/// How long the connections of a stopped service or a former member wait for the next owner.
const RETENTION: Duration = Duration::from_secs(3600);
/// Most lists that are retained, of stopped services and of former members each.
const RETAINED_MAX: usize = 16;

/// A TCP connection, as the owner of the floating address sees it. Both ends are of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Connection {
    local: SocketAddr,
    remote: SocketAddr,
}

type Set = BTreeSet<Connection>;

/// A list of connections, and the time at which its source ended.
#[derive(Default)]
struct Retained<T> {
    list: T,
    ended_at: Option<Instant>,
}

/// The connections of floating addresses that this node knows.
#[derive(Default)]
pub(crate) struct Connections {
    /// The lists of the services that run or ran here, by their addresses.
    own: Mutex<BTreeMap<Vec<IpAddr>, Retained<Set>>>,
    /// The union of `own`.
    published: watch::Sender<Arc<Set>>,
    replicas: Mutex<BTreeMap<NodeId, Retained<Replica>>>,
}

impl Connections {
    /// Drives `service`, an instance that has `addresses`. Meanwhile, it resets the connections of earlier instances
    /// and records those of this one.
    pub(crate) async fn track<T>(self: Arc<Self>, addresses: Vec<Address>, service: impl Future<Output = T>) -> T {
        if addresses.is_empty() {
            return service.await;
        }
        let ips: Vec<IpAddr> = addresses.iter().map(|address| address.ip).collect();
        let end = tokio::select! {
            end = service => end,
            never = self.take_over(&addresses, &ips) => match never {},
        };
        self.own.lock().entry(ips).and_modify(|own| own.ended_at = Some(Instant::now()));
        end
    }

    async fn take_over(&self, addresses: &[Address], ips: &[IpAddr]) -> Infallible {
        loop {
            let ips = ips.to_vec();
            if spawn_blocking(move || ips.into_iter().all(is_floating)).await.unwrap_or(false) {
                break;
            }
            sleep(ADDRESS_POLL).await;
        }
        // Before the first scan replaces the list of this node's previous instance.
        let previous = Set::clone(&self.published.borrow());
        tokio::join!(self.tickle(ips, previous), self.record(addresses, ips)).1
    }

    async fn tickle(&self, ips: &[IpAddr], mut known: Set) {
        known.retain(|connection| ips.contains(&connection.local.ip()));
        for pause in TICKLE_PAUSES {
            sleep(pause).await;
            // The previous owner's last changes may have arrived since the last round.
            for replica in self.replicas.lock().values() {
                known.extend(replica.list.connections.iter().filter(|connection| ips.contains(&connection.local.ip())));
            }
            let connections: Vec<Connection> = known.iter().copied().collect();
            if let Ok(Err(error)) = spawn_blocking(move || tickle::send(&connections)).await {
                tracing::warn!(%error, "cannot send tickle ACKs; clients of the previous owner may wait for a timeout");
            }
        }
    }

    async fn record(&self, addresses: &[Address], ips: &[IpAddr]) -> Infallible {
        let scanner = Arc::new(Mutex::new(Scanner { addresses: addresses.to_vec(), ..Scanner::default() }));
        let mut has_warned = false;
        self.own.lock().entry(ips.to_vec()).or_default().ended_at = None;
        loop {
            sleep(SCAN_EVERY).await;
            let scanner = Arc::clone(&scanner);
            match spawn_blocking(move || scanner.lock().scan()).await.map_err(io::Error::other).flatten() {
                Ok(list) => {
                    let mut own = self.own.lock();
                    if own.get(ips).is_none_or(|known| known.list != list) {
                        own.insert(ips.to_vec(), Retained { list, ended_at: None });
                        self.publish(&own);
                    }
                }
                Err(error) if !std::mem::replace(&mut has_warned, true) => tracing::warn!(
                    %error,
                    "cannot list TCP connections, so a failover will not reset them; load the module tcp_diag"
                ),
                Err(_) => {}
            }
        }
    }

    fn publish(&self, own: &BTreeMap<Vec<IpAddr>, Retained<Set>>) {
        self.published.send_replace(Arc::new(own.values().flat_map(|own| &own.list).copied().collect()));
    }

    fn with_replica<T>(&self, peer: NodeId, work: impl FnOnce(&mut Replica) -> T) -> T {
        work(&mut self.replicas.lock().entry(peer).or_default().list)
    }

    /// Notes which peers have left, and drops the lists that have been retained for long enough.
    fn expire(&self, members: &[NodeId]) {
        let mut replicas = self.replicas.lock();
        for (peer, replica) in replicas.iter_mut() {
            replica.ended_at = (!members.contains(peer)).then(|| replica.ended_at.unwrap_or_else(Instant::now));
        }
        drop_expired(&mut replicas);
        drop(replicas);
        let mut own = self.own.lock();
        if drop_expired(&mut own) {
            self.publish(&own);
        }
    }
}

/// Drops the oldest list if it has expired or there are too many, and returns whether it did.
fn drop_expired<K: Ord + Clone, T>(lists: &mut BTreeMap<K, Retained<T>>) -> bool {
    let ended = || lists.iter().filter_map(|(key, list)| Some((list.ended_at?, key)));
    let oldest = ended().min().filter(|(at, _)| at.elapsed() >= RETENTION || ended().count() > RETAINED_MAX);
    oldest.map(|(_, key)| key.clone()).is_some_and(|key| lists.remove(&key).is_some())
}

/// Lists the connections of one instance of a service.
#[derive(Default)]
struct Scanner {
    addresses: Vec<Address>,
    links: Links,
    known: Set,
}

impl Scanner {
    fn scan(&mut self) -> io::Result<Set> {
        let ips: Vec<IpAddr> = self.addresses.iter().map(|address| address.ip).collect();
        let mut list = Set::new();
        let mut new = Vec::new();
        sockets::list(&ips, |sockets::Socket { connection, .. }| {
            if self.known.contains(&connection) {
                list.insert(connection);
            } else if new.len() < CONNECTIONS_MAX && !ips.contains(&connection.remote.ip()) {
                new.push(connection);
            }
            ControlFlow::Continue(())
        })?;
        // A client does not learn of a connection that ends while the link or the address is missing.
        if !self.links.are_usable(&self.addresses) || !ips.into_iter().all(is_floating) {
            list.clone_from(&self.known);
        }
        new.truncate(CONNECTIONS_MAX.saturating_sub(list.len()));
        list.extend(new);
        self.known.clone_from(&list);
        Ok(list)
    }
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}
