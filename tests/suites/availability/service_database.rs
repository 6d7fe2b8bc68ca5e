//! The set-up of `docs/manual/database.md`, with Debian's PostgreSQL units under real systemd managers.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lunfs_tests::command::until;
use lunfs_tests::need;
use lunfs_tests::services::{FLOATING_V4, WAIT_MAX, signal};
use lunfs_tests::systemd::SystemdCluster;
use lunfs_tests::watchdog::Watchdog;
use parking_lot::Mutex;
use rustix::process::Signal;

const MANUAL: &str = include_str!("../../../docs/manual/database.md");
/// Replies to `POST /N` with status 200 once order N is committed.
const APPLICATION: &str = r#"
import http.server, subprocess, sys

class Shop(http.server.BaseHTTPRequestHandler):
    def execute(self, statement: str) -> None:
        psql = subprocess.run([sys.argv[1], "-Xq", "-d", "postgres", "-c", statement], capture_output=True)
        self.send_response(503 if psql.returncode else 200)
        self.end_headers()

    def do_GET(self) -> None:
        self.execute("create table if not exists orders (id int primary key, filler text)")

    def do_POST(self) -> None:
        self.execute(f"insert into orders values ({int(self.path[1:])}, repeat('x', 1000))")

class Server(http.server.ThreadingHTTPServer):
    def server_bind(self) -> None:
        # The base class would look up the host's name.
        http.server.socketserver.TCPServer.server_bind(self)

Server(("192.0.2.80", 8080), Shop).serve_forever()
"#;

/// Places orders continuously, and remembers those that were acknowledged.
struct Client {
    committed: Arc<Mutex<BTreeSet<u64>>>,
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Client {
    fn start(cluster: &SystemdCluster) -> Self {
        let (committed, is_done): (Arc<Mutex<BTreeSet<u64>>>, Arc<AtomicBool>) = Default::default();
        let (shared, stop) = (Arc::clone(&committed), Arc::clone(&is_done));
        let work = move || {
            for order in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                if post(order).is_ok_and(|reply| reply.starts_with("HTTP/1.0 200")) {
                    shared.lock().insert(order);
                }
                // Each order starts two processes, which would otherwise take the CPUs from the servers.
                std::thread::sleep(Duration::from_millis(100));
            }
        };
        // A thread inherits the network namespace.
        let thread = cluster.network().client().inside(|| std::thread::spawn(work));
        Self { committed, is_done, thread: Some(thread) }
    }

    #[track_caller]
    fn await_commits(&self) {
        let before = self.committed.lock().len();
        until("the client commits", WAIT_MAX, || self.committed.lock().len() >= before + 5);
    }

    fn end(mut self) -> BTreeSet<u64> {
        self.is_done.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        self.committed.lock().clone()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::Relaxed);
    }
}

fn post(order: u64) -> std::io::Result<String> {
    let address = SocketAddr::new(FLOATING_V4.parse().unwrap(), 8080);
    let (mut stream, mut reply) = (TcpStream::connect_timeout(&address, Duration::from_millis(500))?, String::new());
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(format!("POST /{order} HTTP/1.0\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut reply).map(|_| reply)
}

/// Boots three nodes with the package's own units and generator. They share `/etc/postgresql`.
fn booted(version: &str) -> SystemdCluster {
    let mut cluster = SystemdCluster::new("database", 3);
    for unit in ["postgresql.service", "postgresql@.service"] {
        std::fs::copy(Path::new("/lib/systemd/system").join(unit), cluster.path("units").join(unit)).unwrap();
    }
    symlink("/lib/systemd/system-generators/postgresql-generator", cluster.path("generators/postgresql")).unwrap();
    // Stands for a long checkpoint: the server outlives postgresql.service by a second.
    let stop = "ExecStop=/usr/bin/pg_ctlcluster --skip-systemctl-redirect -m fast %i stop";
    let slow = format!("[Service]\nExecStop=\nExecStop=/bin/sleep 1\n{stop}\n");
    cluster.add_unit("postgresql@.service.d/slow.conf", &slow);
    cluster.write("shop.py", APPLICATION);
    let program = format!("{} /usr/lib/postgresql/{version}/bin/psql", cluster.path("shop.py").display());
    cluster.add_unit("shop.service", &format!("[Service]\nUser=postgres\nExecStart=/usr/bin/python3 {program}\n"));
    std::fs::create_dir(cluster.path("etc")).unwrap();
    let prepare = r#"mount --bind "$1/etc" /etc/postgresql; mount -t tmpfs shm /dev/shm
        install -d -o postgres /run/postgresql "$1/log-$NODE"; mount --bind "$1/log-$NODE" /var/log/postgresql"#;
    (0..3).for_each(|node| cluster.boot(node, prepare, ""));
    cluster
}

#[test]
fn postgresql_and_its_application_keep_every_commit_and_never_run_twice() {
    let _watchdog = Watchdog::minutes("database", 10);
    need::tools(&["pg_createcluster", "pg_isready"]);
    let versions = std::fs::read_dir("/usr/lib/postgresql").unwrap().flatten();
    let version = versions.filter_map(|entry| entry.file_name().into_string().ok()).max().unwrap();
    let mut cluster = booted(&version);
    let (dir, server) = (cluster.dir(), format!("postgresql@{version}-shop.service"));
    let data = format!("{dir}/postgresql");
    cluster.run(0, &["pg_createcluster", &version, "shop", "--datadir", &data, "--", "--no-sync"]).ok();
    cluster.run(0, &["lunfs", "sync", &dir]).ok();
    (0..3).for_each(|node| _ = cluster.run(node, &["systemctl", "daemon-reload"]).ok());

    let services = MANUAL.split_once("```toml\n").and_then(|(_, rest)| rest.split_once("```")).unwrap().0;
    let apply = |cluster: &SystemdCluster, text: &str| {
        cluster.write("services.toml", text);
        cluster.service(0, "apply", &[cluster.path("services.toml").to_str().unwrap()]).ok();
    };
    let oracles = [&server, "shop.service"].map(|unit| cluster.watch_overlap(unit));
    let client = Client::start(&cluster);
    let mut since = Instant::now();
    let mut expect = |cluster: &SystemdCluster, event: &str, owner: usize| {
        ["db", "shop"].iter().for_each(|service| cluster.await_owner(service, owner));
        client.await_commits();
        println!("{event}: {:.1} s", std::mem::replace(&mut since, Instant::now()).elapsed().as_secs_f64());
    };
    let postmaster = |cluster: &SystemdCluster, node: usize| cluster.property(node, &server, "MainPID");

    apply(&cluster, services);
    expect(&cluster, "apply", 0);
    cluster.run(2, &["systemctl", "start", "postgresql"]).ok();
    cluster.service(2, "move", &["db", "n2"]).ok();
    expect(&cluster, "move", 1);
    cluster.run(0, &["lunfs", "standby", &dir, "n2"]).ok();
    expect(&cluster, "standby", 0);
    cluster.run(0, &["lunfs", "unstandby", &dir, "n2"]).ok();
    cluster.service(0, "move", &["db", "n3"]).ok();
    expect(&cluster, "second move", 2);

    let before = postmaster(&cluster, 2);
    apply(&cluster, &services.replace("pg_isready -q", "pg_isready -q -t 4").replace("\"2m\"", "\"3m\""));
    expect(&cluster, "edit", 2);
    assert_eq!(postmaster(&cluster, 2), before, "the edit needs no restart");

    cluster.run(2, &["sh", "-c", "kill -KILL $0", &before]).ok();
    until("the server is restarted", WAIT_MAX, || ![before.as_str(), "0"].contains(&postmaster(&cluster, 2).as_str()));
    expect(&cluster, "server killed", 2);

    // The other nodes are on standby, so the database has to come back on the node that has lost its cached changes.
    ["n1", "n2"].iter().for_each(|node| _ = cluster.run(0, &["lunfs", "standby", &dir, node]).ok());
    let before = postmaster(&cluster, 2);
    signal(cluster.daemon(2), Signal::KILL);
    until("the server is restarted", WAIT_MAX, || ![before.as_str(), "0"].contains(&postmaster(&cluster, 2).as_str()));
    expect(&cluster, "daemon killed", 2);
    ["n1", "n2"].iter().for_each(|node| _ = cluster.run(0, &["lunfs", "unstandby", &dir, node]).ok());

    cluster.power_off(2);
    until("n3 is evicted", WAIT_MAX, || cluster.run(0, &["lunfs", "evict", &dir, "n3", "--confirm-dead"]).status == 0);
    expect(&cluster, "power failure", 0);

    let committed = client.end();
    let query = ["runuser", "-u", "postgres", "--", "psql", "-XAt", "-c", "select id from orders"];
    let stored: BTreeSet<u64> = cluster.run(0, &query).ok().stdout.lines().map(|id| id.parse().unwrap()).collect();
    assert_eq!(Vec::from_iter(committed.difference(&stored)), [&0; 0], "acknowledged commits are lost");
    assert_eq!(oracles.map(|oracle| oracle.end()), [[0, 1, 0, 2, 0]; 2]);
    println!("{} commits", committed.len());
    cluster.end();
}
