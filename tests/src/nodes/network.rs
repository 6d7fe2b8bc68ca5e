//! The network of the nodes: a network namespace for each, and one more that routes between them.
//!
//! The namespaces are anonymous and do not touch the machine's own network, so several networks can exist at once, and
//! the kernel removes them with the test process, however that ends. The router drops the packets of a cut silently, as
//! a broken switch does: the hosts see no error and no link down, existing connections stall, and new ones get no
//! reply.
#![allow(unsafe_code)] // unshare(2) has no safe form.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};

use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::command::bash;

/// A network partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cut {
    /// A node from all others.
    Node(usize),
    /// Two nodes from each other.
    Link(usize, usize),
    /// Packets from the first node do not reach the second; the other direction works.
    OneWay(usize, usize),
}

impl Cut {
    /// The routing rules that drop the packets.
    fn rules(self) -> Vec<String> {
        let one_way = |from, to| format!("from {} to {} blackhole", address(from), address(to));
        match self {
            Self::Node(node) => {
                vec![format!("from {} blackhole", address(node)), format!("to {} blackhole", address(node))]
            }
            // A random choice may name one node twice; it always reaches itself.
            Self::Link(one, other) | Self::OneWay(one, other) if one == other => Vec::new(),
            Self::Link(one, other) => vec![one_way(one, other), one_way(other, one)],
            Self::OneWay(from, to) => vec![one_way(from, to)],
        }
    }
}

/// The address at which its peers reach a node.
pub(super) fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 100 + u8::try_from(node).expect("fewer nodes"))
}

/// The address of the router on each link.
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);

/// A network namespace. It exists as long as this value or a process in it does.
pub(super) struct Namespace(File);

impl Namespace {
    fn new() -> Self {
        let make = || {
            // SAFETY: only the network namespace of this thread changes, and the thread ends here; no file descriptor
            // depends on it.
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("root can make a network namespace");
            File::open("/proc/thread-self/ns/net").unwrap()
        };
        Self(std::thread::spawn(make).join().unwrap())
    }

    /// Runs `work` on a thread in this namespace. Sockets and processes that it creates stay there.
    pub(super) fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            work()
        };
        let done = std::thread::scope(|scope| scope.spawn(enter).join());
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs commands of ip(8) in this namespace.
    fn ip(&self, lines: &[String]) {
        self.inside(|| drop(bash("ip -batch - <<<\"$1\"", [lines.join("\n")]).ok()));
    }
}

/// Hosts that reach each other through a common router.
pub(super) struct Network {
    hosts: Vec<Namespace>,
    router: Namespace,
    /// By the priority of their rules in the router.
    cuts: Mutex<BTreeMap<usize, Cut>>,
}

impl Network {
    pub(super) fn new(hosts: usize) -> Self {
        let router = Namespace::new();
        router.inside(|| {
            // Reverse path filtering would make a cut in one direction drop the packets of the other too.
            for (name, value) in [("ip_forward", "1"), ("conf/all/rp_filter", "0"), ("conf/default/rp_filter", "0")] {
                std::fs::write(format!("/proc/sys/net/ipv4/{name}"), value).unwrap();
            }
        });
        let hosts: Vec<Namespace> = (0..hosts).map(|_| Namespace::new()).collect();
        // Neighbour entries are static, so that a host cannot notice a cut by unanswered ARP requests.
        let (near, far) = (|node| format!("02:00:00:00:01:{node:02x}"), |node| format!("02:00:00:00:02:{node:02x}"));
        let mut lines = Vec::new();
        for (node, host) in hosts.iter().enumerate() {
            let (address, near, far) = (address(node), near(node), far(node));
            let path = format!("/proc/{}/fd/{}", std::process::id(), host.0.as_raw_fd());
            lines.extend([
                format!("link add node{node} address {near} type veth peer name eth0 address {far} netns {path}"),
                format!("address add {ROUTER}/32 dev node{node}"),
                format!("link set node{node} up"),
                format!("route add {address}/32 dev node{node}"),
                format!("neighbour add {address} lladdr {far} nud permanent dev node{node}"),
            ]);
        }
        router.ip(&lines);
        for (node, host) in hosts.iter().enumerate() {
            host.ip(&[
                "link set lo up".into(),
                format!("address add {}/32 dev eth0", address(node)),
                "link set eth0 up".into(),
                format!("route add {ROUTER} dev eth0"),
                format!("route add default via {ROUTER} dev eth0 src {}", address(node)),
                format!("neighbour add {ROUTER} lladdr {} nud permanent dev eth0", near(node)),
            ]);
        }
        Self { hosts, router, cuts: Mutex::default() }
    }

    pub(super) fn host(&self, node: usize) -> &Namespace {
        &self.hosts[node]
    }

    /// Adds a cut, unless the same cut exists.
    pub(super) fn cut(&self, cut: Cut) {
        let mut cuts = self.cuts.lock();
        if cuts.values().any(|one| *one == cut) {
            return;
        }
        let priority = (1..).find(|number| !cuts.contains_key(number)).unwrap();
        let lines: Vec<String> =
            cut.rules().iter().map(|rule| format!("rule add priority {priority} {rule}")).collect();
        self.router.ip(&lines);
        cuts.insert(priority, cut);
    }

    /// Removes a cut, if it exists.
    pub(super) fn heal(&self, cut: Cut) {
        let mut cuts = self.cuts.lock();
        let Some(priority) = cuts.iter().find_map(|(priority, one)| (*one == cut).then_some(*priority)) else { return };
        let lines: Vec<String> =
            cut.rules().iter().map(|rule| format!("rule delete priority {priority} {rule}")).collect();
        self.router.ip(&lines);
        cuts.remove(&priority);
    }

    /// The current cuts.
    pub(super) fn cuts(&self) -> Vec<Cut> {
        self.cuts.lock().values().copied().collect()
    }
}
