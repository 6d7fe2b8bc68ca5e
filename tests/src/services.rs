//! Nodes that run services, each in a network namespace of its own, and a client on their Ethernet segment.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::command::{Outcome, bash, run, until};
use crate::mount::Mount;
use crate::need;
use crate::nodes::{Cut, Node, Nodes};
use crate::scratch::Scratch;
use crate::volume::{Kind, Volume, kind};

/// The longest wait for a condition on a busy machine.
pub const WAIT_MAX: Duration = Duration::from_secs(120);
/// A free IPv4 address on the segment, whose prefix length is 24.
pub const FLOATING_V4: &str = "192.0.2.80";
/// A free IPv6 address on the segment, whose prefix length is 64.
pub const FLOATING_V6: &str = "2001:db8::80";

/// A volume and its nodes, which are called `node0`, `node1` and so on.
pub struct ServiceCluster {
    mounts: Vec<Option<Mount>>,
    /// The nodes, followed by the client.
    hosts: Nodes,
    volume: Volume,
    scratch: Scratch,
}

impl ServiceCluster {
    /// Creates the volume and the network, and mounts nothing.
    #[must_use]
    pub fn new(name: &str, count: usize) -> Self {
        need::root_and_fuse();
        if kind() != Kind::Lunfs {
            need::skip("only lunfs has services");
        }
        let scratch = Scratch::new(name);
        // Services drop their privileges.
        std::fs::set_permissions(scratch.dir(), Permissions::from_mode(0o755)).unwrap();
        let volume = Volume::make(scratch.path("volume.img"), "768M", &["-j", &count.to_string(), "-J", "8"]);
        let hosts = Nodes::new(count + 1, volume.image());
        let cluster = Self { mounts: (0..count).map(|_| None).collect(), hosts, volume, scratch };
        cluster.connect_segment();
        cluster
    }

    /// The client never revalidates a neighbour entry, so it follows an address only if the new owner announces it.
    fn connect_segment(&self) {
        const CLIENT: &str =
            "ip link add lan type bridge mcast_snooping 0; ip link set lan address 02:00:00:00:03:01 up
            ip address add 192.0.2.1/24 dev lan; ip address add 2001:db8::1/64 dev lan nodad
            for family in ipv4 ipv6; do echo 3600 > /proc/sys/net/$family/neigh/lan/delay_first_probe_time; done";
        const PORT: &str = "ip link add port$1 type veth peer name lan netns \"$2\"; ip link set port$1 master lan up";
        const NODE: &str = "ip link set lan up
            ip address add 192.0.2.1$1/24 dev lan; ip address add 2001:db8::1$1/64 dev lan nodad";
        self.client().inside(|| bash(CLIENT, [""]).ok());
        for node in 0..self.mounts.len() {
            let namespace = self.hosts[node].inside(|| File::open("/proc/thread-self/ns/net").unwrap());
            let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
            self.client().inside(|| bash(PORT, [node.to_string(), path]).ok());
            self.hosts[node].inside(|| bash(NODE, [node.to_string()]).ok());
        }
    }

    /// The client's host.
    #[must_use]
    pub fn client(&self) -> &Node {
        self.hosts.last().unwrap()
    }

    /// The hosts of the nodes, followed by the client's.
    #[must_use]
    pub const fn hosts(&self) -> &Nodes {
        &self.hosts
    }

    /// The volume.
    #[must_use]
    pub const fn volume(&self) -> &Volume {
        &self.volume
    }

    /// The mount point of a node.
    #[must_use]
    pub fn dir(&self, node: usize) -> PathBuf {
        self.path(&format!("node{node}"))
    }

    /// A path outside the volume.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.path(name)
    }

    /// The options that give a node its name and its address on the cluster network.
    #[must_use]
    pub fn identity(&self, node: usize) -> String {
        format!("node=node{node},addr={}", self.hosts[node].address())
    }

    /// Mounts the volume with the daemon in the foreground, so that it stays down after a failure.
    pub fn mount(&mut self, node: usize, options: &str) {
        let (dir, options) = (self.dir(node), format!("{},{options}", self.identity(node)));
        self.mounts[node] = Some(self.hosts[node].inside(|| Mount::foreground(&self.volume, &dir, &options)));
        until("the control socket replies", WAIT_MAX, || self.command("list", node, &[]).status == 0);
    }

    /// Takes a node's mount out of the cluster, to unmount or kill it.
    pub fn take(&mut self, node: usize) -> Mount {
        self.mounts[node].take().expect("the node is mounted")
    }

    /// Takes ownership of a mount that the test has made.
    pub fn put(&mut self, node: usize, mount: Mount) {
        self.mounts[node] = Some(mount);
    }

    /// The process of a node's daemon.
    #[must_use]
    pub fn daemon(&self, node: usize) -> u32 {
        self.mounts[node].as_ref().and_then(Mount::pid).expect("the node is mounted")
    }

    /// Cuts or restores both network links of a node.
    pub fn set_connected(&self, node: usize, is_connected: bool) {
        if is_connected {
            self.hosts.heal(Cut::Node(node))
        } else {
            self.hosts.cut(Cut::Node(node))
        }
        let state = if is_connected { "up" } else { "down" };
        self.client().inside(|| run("ip", ["link", "set", &format!("port{node}"), state]).ok());
    }

    /// Runs `lunfs service ACTION MOUNTPOINT ARGUMENTS…` for a node.
    pub fn command(&self, action: &str, node: usize, arguments: &[&str]) -> Outcome {
        let dir = self.dir(node);
        let start = ["service".as_ref(), action.as_ref(), dir.as_os_str()];
        run(need::lunfs(), start.into_iter().chain(arguments.iter().map(OsStr::new)))
    }

    /// The JSON object that `node` lists for a service.
    #[must_use]
    pub fn report(&self, node: usize, service: &str) -> Value {
        let listed: Value = serde_json::from_str(&self.command("list", node, &["--json"]).stdout).unwrap_or_default();
        listed["services"][service].clone()
    }

    /// Waits until `owner` reports that it runs the service.
    #[track_caller]
    pub fn await_owner(&self, service: &str, owner: usize) {
        until(&format!("node{owner} runs {service}"), WAIT_MAX, || {
            let report = self.report(owner, service);
            report["state"] == "running" && report["node"] == format!("node{owner}").as_str()
        });
    }

    /// Whether the kernel of a node has an address.
    #[must_use]
    pub fn has_address(&self, node: usize, address: &str) -> bool {
        let address: IpAddr = address.parse().unwrap();
        self.hosts[node].inside(|| UdpSocket::bind((address, 0)).is_ok())
    }

    /// Unmounts all nodes and checks the volume with both checkers.
    pub fn end(mut self) {
        self.mounts.iter_mut().rev().filter_map(Option::take).for_each(Mount::umount);
        self.volume.assert_consistent();
    }
}

/// Signals one process.
pub fn signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
}
