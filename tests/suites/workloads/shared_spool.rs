//! Three nodes append to one log and deliver into one spool, with pauses, so that they ship these operations.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fuse_mount::control::ExtendedCommand;
use fuse_mount::control::activity::Activity;
use fuse_mount::control::client::Daemon;
use lunfs_tests::command::until;
use lunfs_tests::mount::detach;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;

const NODES: usize = 3;
const WAIT_MAX: Duration = Duration::from_secs(120);
/// The messages of each node over which the glock transfers are counted.
const WINDOW: u64 = 10;

/// Returns when the message is in `new` and in the log.
fn deliver(dir: &Path, mut log: &File, name: &str) -> io::Result<()> {
    let temporary = dir.join("tmp").join(name);
    File::create_new(&temporary)?.write_all(name.as_bytes())?;
    std::fs::rename(temporary, dir.join("new").join(name))?;
    log.write_all(format!("{name}\n").as_bytes())
}

fn demote_requests(dir: &Path) -> u64 {
    let reply = Daemon::at(dir).unwrap().call_extended(ExtendedCommand::Activity).unwrap();
    serde_json::from_value::<Activity>(reply).unwrap().demote_requests
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Kills `victim` once the nodes ship. Returns the messages whose delivery has succeeded on the other nodes.
fn deliver_across_a_kill(nodes: &mut Mounts, round: u64, victim: usize) -> Vec<String> {
    let dirs: [_; NODES] = std::array::from_fn(|node| nodes.dir(node));
    let (delivered, is_over) = ([const { AtomicU64::new(0) }; NODES], AtomicBool::new(false));
    let name = |node: usize, number: u64| format!("{round}-{node}-{number}");
    let await_window = |nodes: &[usize]| {
        let goals: Vec<u64> = nodes.iter().map(|node| delivered[*node].load(Ordering::SeqCst) + WINDOW).collect();
        let is_reached = |(node, goal): (&usize, &u64)| delivered[*node].load(Ordering::SeqCst) >= *goal;
        until("the nodes have delivered", WAIT_MAX, || nodes.iter().zip(&goals).all(is_reached));
    };
    let survivors: Vec<usize> = (0..NODES).filter(|node| *node != victim).collect();
    std::thread::scope(|scope| {
        let _end = SetOnDrop(&is_over);
        for (node, (dir, count)) in dirs.iter().zip(&delivered).enumerate() {
            let is_over = &is_over;
            scope.spawn(move || {
                let log = File::options().append(true).open(dir.join("log")).unwrap();
                while !is_over.load(Ordering::SeqCst) {
                    let began = Instant::now();
                    match deliver(dir, &log, &name(node, count.load(Ordering::SeqCst))) {
                        Err(_) if node == victim => return,
                        result => result.unwrap(),
                    }
                    count.fetch_add(1, Ordering::SeqCst);
                    // A thread that hardly pauses takes the glocks, so the pause grows with the machine's load.
                    std::thread::sleep(began.elapsed().clamp(Duration::from_millis(5), Duration::from_millis(200)));
                }
            });
        }
        // In turns, a message moves up to three glocks.
        let transfers = || dirs.iter().map(|dir| demote_requests(dir)).sum::<u64>();
        until("the glocks have stopped moving", WAIT_MAX, || {
            let before = transfers();
            await_window(&[0, 1, 2]);
            transfers() - before < WINDOW
        });
        nodes.mounts.remove(victim).kill();
        await_window(&survivors);
    });
    detach(&dirs[victim]);
    nodes.mounts.insert(victim, nodes.mount(victim));
    let names = |node: usize| (0..delivered[node].load(Ordering::SeqCst)).map(move |number| name(node, number));
    survivors.into_iter().flat_map(names).collect()
}

#[test]
fn each_call_of_a_survivor_takes_effect_once() {
    let _watchdog = Watchdog::minutes("a shared spool", need::amount(10, 20));
    let Some(mut nodes) = Mounts::new("shared-spool", NODES) else { return };
    ["tmp", "new"].iter().for_each(|name| std::fs::create_dir(nodes.dir(0).join(name)).unwrap());
    File::create(nodes.dir(0).join("log")).unwrap();
    let mut delivered = Vec::new();
    for round in 0..need::amounts(3, 12, 60) {
        delivered.extend(deliver_across_a_kill(&mut nodes, round, round as usize % NODES));
        let dir = nodes.dir(round as usize % NODES);
        let log = std::fs::read_to_string(dir.join("log")).unwrap();
        let logged: BTreeSet<&str> = log.lines().collect();
        assert_eq!(logged.len(), log.lines().count(), "a message is logged twice");
        for name in &delivered {
            assert!(logged.contains(name.as_str()), "{name} is not logged");
            assert_eq!(&std::fs::read_to_string(dir.join("new").join(name)).unwrap(), name);
            assert_eq!(dir.join("tmp").join(name).metadata().unwrap_err().kind(), ErrorKind::NotFound);
        }
    }
    nodes.end();
}
