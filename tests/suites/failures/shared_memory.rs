//! Three nodes share an SQLite database in WAL mode, and fail at random moments. The database stays intact, and keeps
//! every synced commit. Its programs are restarted after an error; no operator steps in.
//!
//! `LUNFS_SEED` selects the failures, and `LUNFS_PEER_FAILURES` sets their number.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use lunfs_tests::cgroup::Cgroup;
use lunfs_tests::command::{finish, run};
use lunfs_tests::detached::{Detached, daemon_at};
use lunfs_tests::need;
use lunfs_tests::nodes::{Io, Nodes};
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::scratch::{Scratch, kill};
use lunfs_tests::volume::{Volume, binary_named};
use lunfs_tests::watchdog::Watchdog;

const WAIT_MAX: Duration = Duration::from_secs(120);
const NODES: usize = 3;
/// The node and the function in `client.py` of each program.
const CLIENTS: [(usize, &str); 7] = [
    (0, "write_synced"),
    (0, "checkpoint"),
    (1, "write_unsynced"),
    (1, "write_per_request"),
    (1, "read"),
    (2, "read"),
    (2, "write_per_request"),
];

#[derive(Debug, Clone, Copy)]
enum Failure {
    Daemon,
    /// The programs end too, and the node mounts the volume again.
    Machine,
}

struct Client {
    process: Child,
    group: Cgroup,
}

/// The fields are in the order in which they have to be dropped.
struct Site {
    clients: [Option<Client>; CLIENTS.len()],
    mounts: [Option<Detached>; NODES],
    hosts: Nodes,
    volume: Volume,
    records: PathBuf,
    scratch: Scratch,
    rng: Rng,
    boots: usize,
    restarts: usize,
}

impl Site {
    fn new(rng: Rng) -> Self {
        let scratch = Scratch::new("shared-memory");
        let volume = Volume::make(scratch.path("volume.img"), "1G", &["-j", "4"]);
        let hosts = Nodes::new(NODES, volume.image());
        let records = scratch.path("records");
        std::fs::create_dir(&records).unwrap();
        let (clients, mounts) = Default::default();
        let mut site = Self { clients, mounts, hosts, volume, records, scratch, rng, boots: 0, restarts: 0 };
        for node in 0..NODES {
            site.hosts[node].disk().set(Io::Slow(Duration::from_millis(1)));
            site.mounts[node] = Some(site.mount(node).join().unwrap());
        }
        site
    }

    fn mount(&mut self, node: usize) -> std::thread::JoinHandle<Detached> {
        self.boots += 1;
        let disk = self.hosts[node].disk().path().to_owned();
        let dir = self.scratch.path(&format!("node{node}-{}", self.boots));
        std::thread::spawn(move || Detached::mount(&disk, dir, &format!("node=node{node}")))
    }

    fn command(&mut self, group: &Cgroup, dir: &Path, function: &str, index: usize) -> std::process::Command {
        let mut command = group.command("python3");
        command.arg("-BS").arg(need::repository().join("tests/suites/failures/shared_memory/client.py")).arg(function);
        command.arg(dir).arg(&self.records).arg(index.to_string()).arg(self.rng.next_u64().to_string());
        command
    }

    fn dir(&self, node: usize) -> Option<PathBuf> {
        self.mounts[node].as_ref().map(|mount| mount.dir().to_owned())
    }

    fn run_once(&mut self, function: &str) {
        let (group, dir) = (Cgroup::create(), self.dir(0).unwrap());
        finish(self.command(&group, &dir, function, 0)).ok();
    }

    /// Restarts the programs that have exited, until `condition` holds.
    #[track_caller]
    fn until(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let started = Instant::now();
        while !condition(self) {
            let violations = std::fs::read_to_string(self.records.join("violations")).unwrap_or_default();
            assert!(violations.is_empty(), "{violations}");
            assert!(started.elapsed() < WAIT_MAX, "waited {WAIT_MAX:?} in vain until {what}");
            for (index, (node, function)) in CLIENTS.into_iter().enumerate() {
                if self.clients[index].take_if(|it| it.process.try_wait().unwrap().is_some()).is_some() {
                    self.restarts += 1;
                }
                if let Some(dir) = self.dir(node).filter(|_| self.clients[index].is_none()) {
                    let group = Cgroup::create();
                    let process = self.command(&group, &dir, function, index).spawn().unwrap();
                    self.clients[index] = Some(Client { process, group });
                }
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// The number of transactions that each program has completed.
    fn progress(&self) -> [u64; CLIENTS.len()] {
        std::array::from_fn(|index| self.records.join(format!("{index}.done")).metadata().map_or(0, |it| it.len()))
    }

    fn await_progress(&mut self) {
        let before = self.progress();
        let has_progress = |site: &Self| site.progress().into_iter().zip(before).all(|(now, before)| now > before + 1);
        self.until("every program makes progress", has_progress);
    }

    fn fail(&mut self, node: usize, failure: Failure) {
        let dir = self.dir(node).unwrap();
        let old = daemon_at(&dir);
        kill(old);
        if let Failure::Daemon = failure {
            return self.until("a new daemon has taken over", |_| daemon_at(&dir) != old);
        }
        let indices = (0..CLIENTS.len()).filter(|index| CLIENTS[*index].0 == node);
        let clients: Vec<Client> = indices.filter_map(|index| self.clients[index].take()).collect();
        for client in &clients {
            client.group.kill();
        }
        self.mounts[node] = None;
        for mut client in clients {
            client.process.wait().unwrap();
        }
        let mounting = self.mount(node);
        self.until("the node has mounted again", |_| mounting.is_finished());
        self.mounts[node] = Some(mounting.join().unwrap());
    }
}

#[test]
fn sqlite_keeps_every_synced_commit_when_nodes_fail_at_random() {
    let count = test_kit::seeds::setting("LUNFS_PEER_FAILURES", 4);
    let _watchdog = Watchdog::minutes("node failures under SQLite", 10 + count / 2);
    need::root_and_fuse();
    need::linux_at_least((5, 14), "SQLite's WAL mode");
    need::tools(&["python3", "fsck.gfs2"]);
    let seed = seed();
    println!("repeat with LUNFS_SEED={seed} LUNFS_PEER_FAILURES={count}");
    let mut rng = Rng::new(seed);
    let mut site = Site::new(Rng::new(rng.next_u64()));
    site.run_once("create");
    site.await_progress();
    assert_eq!(site.restarts, 0, "errors before the first failure");

    for number in 1..=count {
        let end = Instant::now() + Duration::from_millis(rng.below(1500));
        site.until("the moment has come", |_| Instant::now() >= end);
        let (node, failure) = (rng.index(NODES), [Failure::Daemon, Failure::Machine][rng.index(2)]);
        println!("{number}: {failure:?} of node{node}");
        site.fail(node, failure);
        site.await_progress();
    }
    println!("{count} failures, {} restarts of programs, transactions: {:?}", site.restarts, site.progress());
    for mut client in site.clients.iter_mut().filter_map(Option::take) {
        client.group.kill();
        client.process.wait().unwrap();
    }
    site.run_once("verify");
    for mount in site.mounts.iter_mut().filter_map(Option::take) {
        mount.umount();
    }
    run(binary_named("fsck.lunfs"), ["-n".as_ref(), site.volume.image().as_os_str()]).ok();
    site.volume.assert_clean();
}
