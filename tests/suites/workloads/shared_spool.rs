//! Three nodes append to one log and deliver into one spool, with pauses, so that they ship these operations.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use control::Command;
use control::activity::Activity;
use lunfs_tests::command::until;
use lunfs_tests::detached::{daemon_at, wait_for_successor};
use lunfs_tests::mount::{detach, process_state};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::nodes::Cut;
use lunfs_tests::watchdog::Watchdog;
use mounts::client::Daemon;

const NODES: usize = 3;
const ALL: [usize; NODES] = [0, 1, 2];
const WAIT_MAX: Duration = Duration::from_secs(120);
/// The messages of each node over which the glock transfers are counted.
const WINDOW: u64 = 10;

/// Returns when the message is in `new` and in the log.
fn deliver(dir: &Path, mut log: &File, name: &str) -> io::Result<()> {
    let temporary = dir.join("tmp").join(name);
    // Before Linux 6.12, a descriptor that can also read writes through the page cache, and such writes are not shipped.
    File::options().write(true).create_new(true).open(&temporary)?.write_all(name.as_bytes())?;
    std::fs::rename(temporary, dir.join("new").join(name))?;
    // The line is too long for a request's slot in the ledger.
    log.write_all(format!("{name:>1000}\n").as_bytes())
}

fn activity(dir: &Path) -> Activity {
    serde_json::from_value(Daemon::at(dir).unwrap().call(Command::Activity).unwrap()).unwrap()
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// One round of deliveries.
struct Deliveries {
    round: u64,
    dirs: [PathBuf; NODES],
    counts: [AtomicU64; NODES],
}

impl Deliveries {
    fn new(nodes: &Mounts, round: u64) -> Self {
        if round == 0 {
            ["tmp", "new"].iter().for_each(|name| std::fs::create_dir(nodes.dir(0).join(name)).unwrap());
            File::create(nodes.dir(0).join("log")).unwrap();
        }
        Self { round, dirs: ALL.map(|node| nodes.dir(node)), counts: Default::default() }
    }

    fn count(&self, node: usize) -> u64 {
        self.counts[node].load(Ordering::SeqCst)
    }

    fn name(&self, node: usize, number: u64) -> String {
        format!("{}-{node}-{number}", self.round)
    }

    fn names(&self, node: usize) -> impl Iterator<Item = String> {
        (0..self.count(node)).map(move |number| self.name(node, number))
    }

    fn await_window(&self, nodes: &[usize]) {
        let goals: Vec<u64> = nodes.iter().map(|node| self.count(*node) + WINDOW).collect();
        let is_reached = |(node, goal): (&usize, &u64)| self.count(*node) >= *goal;
        until("the nodes have delivered", WAIT_MAX, || nodes.iter().zip(&goals).all(is_reached));
    }

    /// Whether the nodes ship their next messages. In turns, a message moves up to three glocks.
    fn are_shipped(&self) -> bool {
        let transfers = || self.dirs.iter().map(|dir| activity(dir).demote_requests).sum::<u64>();
        let before = transfers();
        self.await_window(&ALL);
        transfers() - before < WINDOW
    }

    /// A node that ships its changes, so that it writes least.
    fn requester(&self) -> usize {
        let written = || self.dirs.each_ref().map(|dir| activity(dir).disk["write"].bytes);
        let before = written();
        self.await_window(&ALL);
        let after = written();
        ALL.into_iter().min_by_key(|node| after[*node] - before[*node]).unwrap()
    }

    /// Runs `incident` while the nodes deliver. Only the programs of the node `failing` may get an error.
    fn run(&self, failing: Option<usize>, incident: impl FnOnce()) {
        let is_over = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _end = SetOnDrop(is_over);
            for (node, dir) in self.dirs.iter().enumerate() {
                scope.spawn(move || {
                    let log = File::options().append(true).open(dir.join("log")).unwrap();
                    while !is_over.load(Ordering::SeqCst) {
                        let began = Instant::now();
                        match deliver(dir, &log, &self.name(node, self.count(node))) {
                            Err(_) if Some(node) == failing => return,
                            result => result.unwrap(),
                        }
                        self.counts[node].fetch_add(1, Ordering::SeqCst);
                        // A thread that hardly pauses takes the glocks, so the pause grows with the machine's load.
                        std::thread::sleep(began.elapsed().clamp(Duration::from_millis(5), Duration::from_millis(200)));
                    }
                });
            }
            incident();
        });
    }
}

fn assert_delivered_once(dir: &Path, names: &[String]) {
    let log = std::fs::read_to_string(dir.join("log")).unwrap();
    let logged: BTreeSet<&str> = log.lines().map(str::trim_start).collect();
    assert_eq!(logged.len(), log.lines().count(), "a message is logged twice");
    for name in names {
        assert!(logged.contains(name.as_str()), "{name} is not logged");
        assert_eq!(&std::fs::read_to_string(dir.join("new").join(name)).unwrap(), name);
        assert_eq!(dir.join("tmp").join(name).metadata().unwrap_err().kind(), ErrorKind::NotFound);
    }
}

#[test]
fn each_call_of_a_survivor_takes_effect_once() {
    let _watchdog = Watchdog::minutes("a shared spool", need::amount(10, 20));
    let Some(mut nodes) = Mounts::new("shared-spool", NODES) else { return };
    let mut delivered = Vec::new();
    for round in 0..need::amounts(3, 12, 60) {
        let (deliveries, victim) = (Deliveries::new(&nodes, round), round as usize % NODES);
        let survivors = [1, 2].map(|distance| (victim + distance) % NODES);
        deliveries.run(Some(victim), || {
            until("the glocks have stopped moving", WAIT_MAX, || deliveries.are_shipped());
            nodes.mounts.remove(victim).kill();
            deliveries.await_window(&survivors);
        });
        detach(&nodes.dir(victim));
        nodes.mounts.insert(victim, nodes.mount(victim));
        delivered.extend(survivors.into_iter().flat_map(|node| deliveries.names(node)));
        assert_delivered_once(&nodes.dir(victim), &delivered);
    }
    nodes.end();
}

/// In even rounds the node's last call reaches its server, and only the reply is lost.
#[test]
fn each_call_of_a_node_that_is_cut_off_takes_effect_once() {
    let _watchdog = Watchdog::minutes("a shared spool and a partition", need::amount(10, 20));
    let Some(nodes) = Mounts::apart("shared-spool-cut", NODES) else { return };
    let mut delivered = Vec::new();
    for round in 0..need::amounts(2, 8, 24) {
        let deliveries = Deliveries::new(&nodes, round);
        deliveries.run(None, || {
            // On a busy host these disks are so slow that the nodes may keep taking turns. The result must be the same.
            let are_shipped = (0..5).any(|_| deliveries.are_shipped());
            println!("round {round}: the nodes {}", if are_shipped { "ship" } else { "take turns" });
            let victim = deliveries.requester();
            let old = daemon_at(&nodes.dir(victim));
            let replies = [1, 2].map(|distance| Cut::OneWay((victim + distance) % NODES, victim));
            let cuts = if round % 2 == 0 { &replies[..] } else { &[Cut::Node(victim)] };
            cuts.iter().for_each(|cut| nodes.hosts().cut(*cut));
            until("the node has stepped aside", WAIT_MAX, || matches!(process_state(old), None | Some('Z')));
            nodes.hosts().heal_all();
            wait_for_successor(&nodes.dir(victim), old);
            deliveries.await_window(&ALL);
        });
        delivered.extend(ALL.into_iter().flat_map(|node| deliveries.names(node)));
        assert_delivered_once(&nodes.dir(0), &delivered);
    }
    nodes.end();
}
