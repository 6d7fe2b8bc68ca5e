//! Floating addresses: the host's own configuration, restarts and losses of links, and the clients' connections.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::Permissions;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use lunfs_tests::command::{bash, until};
use lunfs_tests::mount::{Mount, detach};
use lunfs_tests::need;
use lunfs_tests::services::{FLOATING_V4, FLOATING_V6, ServiceCluster, WAIT_MAX};
use lunfs_tests::watchdog::Watchdog;

const BOTH: [&str; 2] = [FLOATING_V4, FLOATING_V6];
/// Appends its node to the file `argv[1]`. Sends each client of either family the node's number, and then nothing.
const SERVER: &str = r#"
import os, socket, sys
node = os.environ["LUNFS_NODE"]
print(node, file=open(sys.argv[1], "a"), flush=True)
listener = socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True)
clients = []
while True:
    clients.append(listener.accept()[0])
    clients[-1].send(node[-1].encode())
"#;
/// The addresses of node0. The IPv6 address has a lifetime, as after SLAAC.
const CONFIGURE: &str = "ip address add 192.0.2.10/24 dev lan
    ip address add 2001:db8::10/64 dev lan nodad valid_lft 86400 preferred_lft 86400";
/// Another interface with the default routes, which match the floating addresses while `lan` is unconfigured.
const UPLINK: &str = "ip link add uplink type veth peer name router; ip link set uplink up; ip link set router up
    ip route add 10.0.0.0/8 $(ip route show default | cut -d ' ' -f 2-)
    ip address add 198.51.100.2/24 dev uplink; ip route replace default via 198.51.100.1
    ip address add 2001:db8:1::2/64 dev uplink nodad; ip route replace default via 2001:db8:1::1";

/// For a test in which no node fails: a stall must not restart the service.
const NO_EVICTIONS: &str = "lease=2,dead_after=120";

/// Nodes that log when they have copied the connections of a peer.
fn mounted(name: &str, count: usize, times: &str) -> (Watchdog, ServiceCluster) {
    need::tools(&["python3"]);
    let (watchdog, mut cluster) = (Watchdog::minutes("service addresses", 5), ServiceCluster::new(name, count));
    let wrapper = format!("#!/bin/sh\nLUNFS_LOG=info,service=debug exec '{}' \"$@\"\n", need::lunfs().display());
    std::fs::write(cluster.path("lunfs"), wrapper).unwrap();
    std::fs::set_permissions(cluster.path("lunfs"), Permissions::from_mode(0o755)).unwrap();
    (0..count).for_each(|node| mount(&mut cluster, node, times));
    (watchdog, cluster)
}

fn mount(cluster: &mut ServiceCluster, node: usize, times: &str) {
    let options = format!("services,{times},{}", cluster.identity(node));
    let mount = || Mount::foreground_of(&cluster.path("lunfs"), cluster.volume(), &cluster.dir(node), &options);
    let mount = cluster.hosts()[node].inside(mount);
    cluster.put(node, mount);
    until("the control socket replies", WAIT_MAX, || cluster.command("list", node, &[]).status == 0);
}

fn shell(cluster: &ServiceCluster, node: usize, script: &str) -> String {
    cluster.hosts()[node].inside(|| bash(&format!("set -e\n{script}"), [""]).ok().stdout)
}

fn shell_on_client(cluster: &ServiceCluster, script: &str) {
    shell(cluster, cluster.hosts().len() - 1, script);
}

fn add_server(cluster: &ServiceCluster, nodes: &str) {
    let (v4, v6, starts) = (format!("{FLOATING_V4}/24"), format!("{FLOATING_V6}/64"), cluster.path("starts"));
    let flags = ["web", "--nodes", nodes, "--address", &v4, "--address", &v6, "--"];
    cluster.command("add", 0, &[&flags[..], &["python3", "-c", SERVER, starts.to_str().unwrap()]].concat()).ok();
}

fn starts(cluster: &ServiceCluster) -> Vec<String> {
    std::fs::read_to_string(cluster.path("starts")).unwrap().lines().map(str::to_owned).collect()
}

/// Waits until `owner` serves the client on `ip`, and returns the connection.
#[track_caller]
fn connect(cluster: &ServiceCluster, ip: &str, owner: usize) -> TcpStream {
    let (address, mut connection) = (SocketAddr::new(ip.parse().unwrap(), 80), None);
    let attempt = || {
        let (mut stream, mut node) = (TcpStream::connect_timeout(&address, Duration::from_millis(500)).ok()?, [0]);
        stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        stream.read_exact(&mut node).ok()?;
        (node == owner.to_string().as_bytes()).then_some(stream)
    };
    until(&format!("node{owner} serves {ip}"), WAIT_MAX, || {
        connection = cluster.client().inside(attempt);
        connection.is_some()
    });
    connection.unwrap()
}

/// Opens idle connections to `owner`, more than one page of the feed holds, and waits until `next_owner` has copied
/// them.
fn idle_clients(cluster: &mut ServiceCluster, owner: usize, next_owner: usize) -> Vec<TcpStream> {
    const EACH: usize = 20;
    let mount = cluster.take(next_owner);
    let seen = mount.log().len();
    let clients: Vec<_> = BOTH.repeat(EACH).into_iter().map(|ip| connect(cluster, ip, owner)).collect();
    let is_complete = |line: &str| {
        let count = line.split_once("copied the connections").and_then(|(_, fields)| fields.split_once("count="));
        count.is_some_and(|(_, count)| count.trim().parse() == Ok(clients.len()))
    };
    until("the next owner has copied the connections", WAIT_MAX, || mount.log()[seen..].lines().any(is_complete));
    cluster.put(next_owner, mount);
    clients
}

/// Waits until all `clients` are reset. It sends nothing, because any segment would itself provoke a reset.
#[track_caller]
fn await_resets(event: &str, clients: &[TcpStream]) {
    let is_reset = |client: &TcpStream| client.peer_addr().is_err();
    until(&format!("all clients are reset after {event}"), Duration::from_secs(30), || clients.iter().all(is_reset));
}

#[test]
fn addresses_survive_restarts_of_their_interface_and_leave_the_host_alone() {
    const SOURCES: &str = "ip route get 192.0.2.1; ip route get 2001:db8::1; ip route get 203.0.113.1";
    let (_watchdog, cluster) = mounted("address-restarts", 1, NO_EVICTIONS);
    shell(&cluster, 0, UPLINK);
    // A macvlan can be deleted and created again from one side. Each new one has another index and MAC address.
    let create = format!("ip link add lan link wire up type macvlan; {CONFIGURE}");
    shell(
        &cluster,
        0,
        &format!("ip address flush dev lan; ip link set lan down; ip link set lan name wire up; {create}"),
    );
    shell(&cluster, 0, "echo 1 > /proc/sys/net/ipv4/conf/wire/arp_ignore");
    add_server(&cluster, "node0");
    let await_loss = "timeout 1 sh -c 'while ip address show lan | grep -q 192.0.2.80; do sleep 0.02; done' || :";
    for restart in [
        ":".to_owned(),
        format!("ip address flush dev lan scope global; sleep 1.2; {CONFIGURE}"),
        format!("ip address del 192.0.2.10/24 dev lan; {await_loss}; ip address add 192.0.2.10/24 dev lan"),
        "ip address del 192.0.2.10/24 dev lan; ip address add 192.0.2.10/24 dev lan".to_owned(),
        format!("ip link del lan; {create}"),
        format!(
            "ip link set lan down; ip link set lan address 02:00:00:00:03:77 up; {}",
            CONFIGURE.replace(" add ", " replace ")
        ),
    ] {
        // A route without a source or a gateway takes the interface's first address.
        shell(&cluster, 0, &format!("{restart}; ip route replace 203.0.113.0/24 dev lan"));
        BOTH.into_iter().for_each(|ip| drop(connect(&cluster, ip, 0)));
        until(&format!("the host sends from its own addresses after: {restart}"), Duration::from_secs(10), || {
            let sources = shell(&cluster, 0, SOURCES);
            sources.matches("src 192.0.2.10 ").count() == 2 && sources.contains("src 2001:db8::10 ")
        });
        let (uplink, route) = (shell(&cluster, 0, "ip address show uplink"), "ip -6 route show 2001:db8::/64");
        assert!(!BOTH.iter().any(|ip| uplink.contains(ip)), "{restart}: {uplink}");
        let route = shell(&cluster, 0, route);
        assert!(route.contains("expires 86") && route.lines().count() == 1, "{restart}: {route}");
    }
    assert_eq!(starts(&cluster), ["node0"]);
    cluster.command("disable", 0, &["web"]).ok();
    let left = shell(&cluster, 0, "ip address show lan; ip route; ip -6 route");
    assert!(left.contains("192.0.2.10/24") && left.contains("2001:db8::10/64"), "{left}");
    assert!(!BOTH.iter().any(|ip| left.contains(ip)), "{left}");
    cluster.end();
}

#[test]
fn addresses_outside_the_hosts_subnets_get_a_route_each() {
    let (_watchdog, cluster) = mounted("address-routed", 1, NO_EVICTIONS);
    shell(&cluster, 0, "ip route replace default via 192.0.2.1; ip route replace default via 2001:db8::1");
    shell_on_client(&cluster, "ip address add 203.0.113.1/24 dev lan; ip address add 2001:db8:2::1/64 dev lan nodad");
    let starts = cluster.path("starts");
    let first = ["first", "--force", "--address", "203.0.113.81/24", "--address", "2001:db8:2::81/64", "--"];
    cluster.command("add", 0, &[&first[..], &["sleep", "600"]].concat()).ok();
    let second = ["web", "--force", "--address", "203.0.113.82/24", "--address", "2001:db8:2::82/64", "--"];
    cluster.command("add", 0, &[&second[..], &["python3", "-c", SERVER, starts.to_str().unwrap()]].concat()).ok();
    cluster.command("rm", 0, &["first"]).ok();
    let routes = shell(&cluster, 0, "ip route get 203.0.113.1; ip route get 2001:db8:2::1");
    assert!(!routes.contains("via") && routes.contains("src 203.0.113.82 "), "{routes}");
    ["203.0.113.82", "2001:db8:2::82"].into_iter().for_each(|ip| drop(connect(&cluster, ip, 0)));
    cluster.command("rm", 0, &["web"]).ok();
    assert_eq!(shell(&cluster, 0, "ip route show 203.0.113.0/24"), "");
    cluster.end();
}

#[test]
fn the_loss_of_its_link_moves_a_service_and_resets_its_clients() {
    let (_watchdog, mut cluster) = mounted("address-link-loss", 2, NO_EVICTIONS);
    shell(&cluster, 0, UPLINK);
    add_server(&cluster, "node0,node1");
    let clients = idle_clients(&mut cluster, 0, 1);
    shell_on_client(&cluster, "ip link set port0 down");
    cluster.await_owner("web", 1);
    await_resets("the loss of the carrier", &clients);
    shell_on_client(&cluster, "ip link set port0 up");
    BOTH.into_iter().for_each(|ip| drop(connect(&cluster, ip, 0)));

    // Only the default route is left for the IPv6 address.
    shell(&cluster, 0, "ip address del 2001:db8::10/64 dev lan");
    BOTH.into_iter().for_each(|ip| drop(connect(&cluster, ip, 1)));
    assert!(!BOTH.iter().any(|ip| cluster.has_address(0, ip)));

    // After a new mount, node0 has never seen the subnet, and still must not take the address for a routed one.
    cluster.take(0).umount();
    mount(&mut cluster, 0, NO_EVICTIONS);
    let remounted = cluster.take(0);
    until("node0 declines", WAIT_MAX, || remounted.log().contains("this host has no address in the subnet"));
    cluster.put(0, remounted);
    assert_eq!(starts(&cluster), ["node0", "node1", "node0", "node1"]);
    shell(&cluster, 0, "ip address add 2001:db8::10/64 dev lan nodad");
    BOTH.into_iter().for_each(|ip| drop(connect(&cluster, ip, 0)));
    cluster.end();
}

#[test]
fn idle_clients_are_reset_after_each_kind_of_failover() {
    let (_watchdog, mut cluster) = mounted("address-resets", 4, "lease=2,dead_after=5");
    add_server(&cluster, "node0,node1,node2,node3");
    let clients = idle_clients(&mut cluster, 0, 1);
    cluster.set_connected(0, false);
    cluster.take(0).kill();
    cluster.await_owner("web", 1);
    await_resets("a power loss", &clients);

    // The peers may not know these connections yet.
    let clients = BOTH.map(|ip| connect(&cluster, ip, 1));
    cluster.take(1).kill();
    let has_ended =
        |client: &TcpStream| client.peek(&mut [0]).map_or_else(|_| client.peer_addr().is_err(), |len| len == 0);
    until("the clients of the killed daemon know", Duration::from_secs(30), || clients.iter().all(has_ended));

    let clients = idle_clients(&mut cluster, 2, 3);
    cluster.command("move", 2, &["web", "node3"]).ok();
    await_resets("a move", &clients);
    let clients = idle_clients(&mut cluster, 3, 2);
    cluster.take(3).umount();
    await_resets("an unmount", &clients);
    (0..2).for_each(|node| detach(&cluster.dir(node)));
    cluster.end();
}
