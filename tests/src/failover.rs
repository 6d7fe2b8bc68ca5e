//! The failover scenario, for a test and a benchmark: Apache serves the volume on a floating address, and five nodes
//! fail one by one while a client keeps fetching.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::Signal;

use crate::command::until;
use crate::need;
use crate::services::{FLOATING_V4, FLOATING_V6, ServiceCluster, WAIT_MAX, signal};

const NODES: usize = 5;
const PAGE: &str = "served from the shared disk\n";
/// Apache's log is on the volume, so a running Apache keeps the mount busy.
const CONFIGURATION: &str = "
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule headers_module /usr/lib/apache2/modules/mod_headers.so
ServerName web
Listen 80
User www-data
Group www-data
DefaultRuntimeDir ${OUTSIDE}
PidFile ${OUTSIDE}/${LUNFS_NODE}.pid
ErrorLog ${LUNFS_MOUNT}/error.log
DocumentRoot ${LUNFS_MOUNT}/html
Header set X-Node ${LUNFS_NODE}
";
/// Beside Apache, each instance records outside the volume that it is alive, and which records it has fsynced.
const SERVICE: &str = r#"
export OUTSIDE=$1
while :; do echo "$LUNFS_NODE.$$" >>"$1/alive"; sleep 0.02; done &
for ((n = 0; ; n++)); do
    record="$LUNFS_NODE.$$.$n."
    echo "$record" >>"$LUNFS_MOUNT/records" && sync "$LUNFS_MOUNT/records" && echo "$record" >>"$1/acknowledged"
    sleep 0.05
done &
rm -f "$1/$LUNFS_NODE.pid"
exec apache2 -f "$LUNFS_MOUNT/apache2.conf" -DFOREGROUND
"#;

/// The node that served the page, if any.
fn fetch(address: &str) -> Option<usize> {
    let address: IpAddr = address.parse().unwrap();
    let mut stream = TcpStream::connect_timeout(&(address, 80).into(), Duration::from_millis(50)).ok()?;
    stream.set_read_timeout(Some(Duration::from_millis(250))).ok()?;
    stream.write_all(b"GET /index.html HTTP/1.0\r\n\r\n").ok()?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).ok()?;
    let node = reply.lines().find_map(|line| line.strip_prefix("X-Node: node"))?.parse().ok()?;
    (reply.starts_with("HTTP/1.1 200") && reply.ends_with(PAGE)).then_some(node)
}

/// A thread that repeats some work in the network namespace of its creator until it is dropped.
struct Repeater {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Repeater {
    fn start(mut work: impl FnMut() + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                work();
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Repeater {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

/// A time at which a node was seen to serve the page.
type Fetched = (Instant, usize);
/// A node had the address at some time between two instants.
type Sighting = (usize, Instant, Instant);

struct Scenario {
    cluster: ServiceCluster,
    fetched: Arc<Mutex<Vec<Fetched>>>,
    outages: Vec<(&'static str, Duration)>,
}

impl Scenario {
    /// Causes an event, waits until `owner` serves both addresses, and records the longest gap between two pages.
    fn step(&mut self, event: &'static str, owner: usize, cause: impl FnOnce(&mut ServiceCluster)) {
        self.cluster.hosts().note(event);
        let first = self.fetched.lock().len().saturating_sub(1);
        cause(&mut self.cluster);
        let is_served = || self.fetched.lock().last().is_some_and(|(_, node)| *node == owner);
        until(&format!("node{owner} serves the page after: {event}"), WAIT_MAX, is_served);
        let gap = self.fetched.lock()[first..].windows(2).map(|pair| pair[1].0 - pair[0].0).max();
        self.outages.push((event, gap.unwrap_or_default()));
        self.cluster.client().inside(|| until("IPv6 has moved too", WAIT_MAX, || fetch(FLOATING_V6) == Some(owner)));
        self.cluster.await_owner("web", owner);
        until("the new owner has fsynced a record", WAIT_MAX, || {
            let acknowledged = std::fs::read_to_string(self.cluster.path("acknowledged")).unwrap_or_default();
            acknowledged.lines().last().is_some_and(|record| record.starts_with(&format!("node{owner}.")))
        });
    }
}

/// Runs the scenario with additional mount options, and returns the time without service for each event. It asserts
/// that there were never two owners, and that every fsynced record has survived.
#[must_use]
pub fn run(options: &str) -> Vec<(&'static str, Duration)> {
    need::tools(&["apache2"]);
    let options = &format!("services,{options}");
    let mut cluster = ServiceCluster::new("failover", NODES);
    (0..NODES).for_each(|node| cluster.mount(node, options));
    std::fs::create_dir(cluster.dir(0).join("html")).unwrap();
    std::fs::write(cluster.dir(0).join("html/index.html"), PAGE).unwrap();
    std::fs::write(cluster.dir(0).join("apache2.conf"), CONFIGURATION).unwrap();

    let (fetched, sightings) = (Arc::<Mutex<Vec<Fetched>>>::default(), Arc::<Mutex<Vec<Sighting>>>::default());
    let pages = Arc::clone(&fetched);
    let fetch_once = move || fetch(FLOATING_V4).into_iter().for_each(|node| pages.lock().push((Instant::now(), node)));
    let mut observers = vec![cluster.client().inside(|| Repeater::start(fetch_once))];
    for node in 0..NODES {
        let sightings = Arc::clone(&sightings);
        let sample_address = move || {
            let before = Instant::now();
            if std::net::UdpSocket::bind((FLOATING_V4, 0)).is_ok() {
                sightings.lock().push((node, before, Instant::now()));
            }
        };
        observers.push(cluster.hosts()[node].inside(|| Repeater::start(sample_address)));
    }

    let mut scenario = Scenario { cluster, fetched, outages: Vec::new() };
    scenario.step("service add", 0, |cluster| {
        let (v4, v6, outside) = (format!("{FLOATING_V4}/24"), format!("{FLOATING_V6}/64"), cluster.path(""));
        let check = format!("http://{FLOATING_V4}/index.html");
        let nodes = "node0,node1,node2,node3,node4";
        let definition = ["web", "--nodes", nodes, "--address", &v4, "--address", &v6, "--check", &check, "--"];
        let command = ["bash", "-c", SERVICE, "web", outside.to_str().unwrap()];
        cluster.command("add", 3, &[&definition[..], &command].concat()).ok();
    });
    scenario.outages.clear();
    scenario.step("link cut", 1, |cluster| cluster.set_connected(0, false));
    scenario.step("failback after the cut", 0, |cluster| {
        cluster.take(0).kill();
        cluster.set_connected(0, true);
        cluster.mount(0, options);
    });
    scenario.step("umount", 1, |cluster| cluster.take(0).umount());
    scenario.step("SIGKILL", 2, |cluster| cluster.take(1).kill());
    scenario.step("hang (SIGSTOP)", 3, |cluster| signal(cluster.daemon(2), Signal::STOP));
    scenario.cluster.take(2).kill();
    scenario.step("SIGTERM", 4, |cluster| {
        signal(cluster.daemon(3), Signal::TERM);
        let (status, log) = cluster.take(3).wait_for_end();
        assert!(status == Some(0) && !log.contains("mount is busy"), "{log}");
    });
    scenario.step("failback from the last node", 0, |cluster| cluster.mount(0, options));
    drop(observers);

    let Scenario { cluster, outages, .. } = scenario;
    cluster.command("disable", 4, &["web"]).ok();
    let owners = [0, 1, 0, 1, 2, 3, 4, 0];
    assert_one_instance(&std::fs::read_to_string(cluster.path("alive")).unwrap(), &owners);
    assert_one_address_owner(&sightings.lock(), &owners);
    let records = std::fs::read_to_string(cluster.dir(4).join("records")).unwrap();
    for record in std::fs::read_to_string(cluster.path("acknowledged")).unwrap().lines() {
        assert!(records.contains(record), "the fsynced record {record} is lost");
    }
    cluster.end();
    outages
}

/// No instance wrote a line after its successor had, and the instances ran on `owners` in this order.
fn assert_one_instance(alive: &str, owners: &[usize]) {
    let mut instances: Vec<&str> = alive.lines().collect();
    instances.dedup();
    assert_eq!(instances.iter().collect::<BTreeSet<_>>().len(), instances.len(), "instances overlap: {instances:?}");
    let mut nodes: Vec<usize> = instances.iter().map(|instance| instance[4..5].parse().unwrap()).collect();
    nodes.dedup();
    assert_eq!(nodes, owners, "{instances:?}");
}

/// Two nodes that had the address together would alternate in the sightings. A sighting that took long cannot be
/// ordered, and is ignored.
fn assert_one_address_owner(sightings: &[Sighting], owners: &[usize]) {
    let mut quick: Vec<_> = sightings.iter().filter(|(_, from, to)| *to - *from < Duration::from_millis(1)).collect();
    quick.sort_by_key(|(_, from, _)| *from);
    let mut nodes: Vec<usize> = quick.into_iter().map(|(node, ..)| *node).collect();
    nodes.dedup();
    assert_eq!(nodes, owners, "the nodes that had the address, in order");
}
