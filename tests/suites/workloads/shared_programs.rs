//! Runs programs written for one machine on several nodes at once. Their fcntl(2) locks and lock files apply on all
//! nodes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use lunfs_tests::command::{Outcome, finish, run};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;

/// Runs a Python script with `args`.
fn python(script: &str, args: &[&str]) -> Outcome {
    run("python3", ["-c", script].iter().chain(args))
}

/// Walks a ring of byte locks, taking each before it releases the previous one, as ctdb's ping_pong does. A process
/// thus waits for the one ahead of it. Under each lock it increments a counter, by read and write or in a mapping.
const PING_PONG: &str = r#"
import fcntl, mmap, os, struct, sys
path, places, rounds, is_mapped = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4] == "mapped"
file = os.open(path, os.O_RDWR)
memory = mmap.mmap(file, 8 * places) if is_mapped else None
fcntl.lockf(file, fcntl.LOCK_EX, 1, 0)
place = 0
for _ in range(rounds):
    after = (place + 1) % places
    fcntl.lockf(file, fcntl.LOCK_EX, 1, after)
    if is_mapped:
        count, = struct.unpack_from("<Q", memory, 8 * place)
        struct.pack_into("<Q", memory, 8 * place, count + 1)
    else:
        count, = struct.unpack("<Q", os.pread(file, 8, 8 * place))
        os.pwrite(file, struct.pack("<Q", count + 1), 8 * place)
    fcntl.lockf(file, fcntl.LOCK_UN, 1, place)
    place = after
"#;

fn ping_pong(count: usize, way: &str) {
    let _watchdog = Watchdog::minutes("ping_pong", need::amount(10, 30));
    let Some(nodes) = Mounts::new("ping-pong", count) else { return };
    // One more lock than nodes, or all processes would deadlock in a wait-for cycle.
    let (slots, rounds) = (count + 1, need::amount(300, 20_000));
    std::fs::write(nodes.dir(0).join("ring"), vec![0; 8 * slots]).unwrap();
    let started = Instant::now();
    nodes.all(|_, dir| {
        let ring = dir.join("ring");
        python(PING_PONG, &[ring.to_str().unwrap(), &slots.to_string(), &rounds.to_string(), way]).ok();
    });
    let seconds = started.elapsed().as_secs_f64();
    println!("{count} nodes, {way}: {:.0} locks a second", (count * rounds) as f64 / seconds);
    for node in 0..count {
        let (ring, mut sum) = (File::open(nodes.dir(node).join("ring")).unwrap(), 0);
        for slot in 0..slots {
            let mut bytes = [0; 8];
            ring.read_exact_at(&mut bytes, 8 * slot as u64).unwrap();
            sum += u64::from_le_bytes(bytes);
        }
        assert_eq!(sum, (count * rounds) as u64, "counts are lost, as node {node} sees it");
    }
    nodes.end();
}

#[test]
fn ping_pong_of_two_nodes() {
    ping_pong(2, "read and written");
    ping_pong(2, "mapped");
}

#[test]
fn ping_pong_of_five_nodes() {
    ping_pong(5, "mapped");
}

/// Increments a counter on each page of a mapping under a lock, and releases the lock while the pages are in writeback.
const COUNT: &str = r#"
import ctypes, fcntl, mmap, os, struct, sys
path, pages, rounds = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
file = os.open(path, os.O_RDWR)
memory = mmap.mmap(file, 4096 * pages)
begin_to_write = ctypes.CDLL(None).sync_file_range
for _ in range(rounds):
    fcntl.lockf(file, fcntl.LOCK_EX)
    for page in range(pages):
        count, = struct.unpack_from("<Q", memory, 4096 * page)
        struct.pack_into("<Q", memory, 4096 * page, count + 1)
    begin_to_write(file, ctypes.c_longlong(0), ctypes.c_longlong(0), 2)
    fcntl.lockf(file, fcntl.LOCK_UN)
"#;

#[test]
fn pages_in_writeback_are_seen_by_the_next_lock_holder() {
    let _watchdog = Watchdog::minutes("pages that are being written", 10);
    let Some(nodes) = Mounts::new("written-back", 2) else { return };
    let (pages, rounds) = (200, 20);
    let counts = |node| std::fs::read(nodes.dir(node).join("counts")).unwrap();
    std::fs::write(nodes.dir(0).join("counts"), vec![0; 4096 * pages]).unwrap();
    nodes.all(|_, dir| {
        let counts = dir.join("counts");
        python(COUNT, &[counts.to_str().unwrap(), &pages.to_string(), &rounds.to_string()]).ok();
    });
    for node in 0..2 {
        let counts = counts(node);
        let wrong: Vec<_> =
            counts.chunks(4096).map(|page| page[0]).enumerate().filter(|(_, count)| *count != 2 * rounds).collect();
        assert_eq!(wrong, [], "pages and their counts, as node {node} sees them");
    }
    nodes.end();
}

/// Moves money between accounts, one transaction each time. The sum must stay constant.
const TRANSFERS: &str = r#"
import random, sqlite3, sys
path, node, rounds = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
base = sqlite3.connect(path, timeout=300, isolation_level=None)
random.seed(node)
for number in range(rounds):
    base.execute("BEGIN IMMEDIATE")
    one, other, amount = random.randrange(50), random.randrange(50), random.randrange(10)
    base.execute("UPDATE accounts SET amount = amount - ? WHERE id = ?", (amount, one))
    base.execute("UPDATE accounts SET amount = amount + ? WHERE id = ?", (amount, other))
    base.execute("INSERT INTO transfers VALUES (?, ?, ?)", (node, number, "x" * random.randrange(3000)))
    base.execute("COMMIT")
    if number % 10 == 0:
        assert base.execute("SELECT sum(amount) FROM accounts").fetchone() == (5000,)
"#;

#[test]
fn sqlite_on_all_nodes() {
    let _watchdog = Watchdog::minutes("sqlite on all nodes", need::amount(10, 60));
    let Some(nodes) = Mounts::new("shared-sqlite", 3) else { return };
    let rounds = need::amount(40, 2000);
    let path = |dir: &Path| dir.join("base").to_str().unwrap().to_owned();
    let make = r#"
import sqlite3, sys
base = sqlite3.connect(sys.argv[1])
base.execute("CREATE TABLE accounts (id INTEGER PRIMARY KEY, amount INTEGER)")
base.execute("CREATE TABLE transfers (node INTEGER, number INTEGER, text TEXT, PRIMARY KEY (node, number))")
base.executemany("INSERT INTO accounts VALUES (?, 100)", [(id,) for id in range(50)])
base.commit()"#;
    python(make, &[&path(&nodes.dir(0))]).ok();
    nodes.all(|node, dir| {
        python(TRANSFERS, &[&path(dir), &node.to_string(), &rounds.to_string()]).ok();
    });
    let check = r#"
import sqlite3, sys
base = sqlite3.connect(sys.argv[1])
print(base.execute("PRAGMA integrity_check").fetchone()[0], base.execute("SELECT count(*) FROM transfers").fetchone()[0])"#;
    for node in 0..3 {
        assert_eq!(python(check, &[&path(&nodes.dir(node))]).ok().stdout.trim(), format!("ok {}", 3 * rounds));
    }
    nodes.end();
}

fn git(dir: &Path, args: &[&str]) -> Outcome {
    finish(lunfs_tests::git::git(dir, args))
}

/// Each node commits in a clone of its own, and pushes to one repository that all share.
#[test]
fn git_on_all_nodes() {
    let _watchdog = Watchdog::minutes("git on all nodes", need::amount(10, 60));
    need::tools(&["git"]);
    let Some(nodes) = Mounts::new("shared-git", 3) else { return };
    let rounds = need::amounts(2, 4, 100);
    let first = nodes.dir(0);
    git(&first, &["init", "-q", "--bare", "-b", "main", "shared"]).ok();
    // Two concurrent garbage collections would refuse each other.
    git(&first.join("shared"), &["config", "receive.autogc", "false"]).ok();
    git(&first, &["clone", "-q", "shared", "begin"]).ok();
    git(&first.join("begin"), &["commit", "-q", "--allow-empty", "-m", "begin"]).ok();
    git(&first.join("begin"), &["push", "-q", "origin", "HEAD:main"]).ok();
    nodes.all(|node, dir| {
        let own = format!("clone{node}");
        git(dir, &["clone", "-q", "shared", &own]).ok();
        let own = dir.join(own);
        for round in 0..rounds {
            std::fs::write(own.join(format!("{node}-{round}")), "x".repeat(round * 100)).unwrap();
            git(&own, &["add", "-A"]).ok();
            git(&own, &["commit", "-q", "-m", &format!("{node} {round}")]).ok();
            // A push that loses the race is rejected, so rebase and retry.
            while git(&own, &["push", "-q", "origin", "HEAD:main"]).status != 0 {
                git(&own, &["pull", "-q", "--rebase", "origin", "main"]).ok();
            }
        }
    });
    for node in 0..3 {
        let shared = nodes.dir(node).join("shared");
        git(&shared, &["fsck", "--full", "--strict"]).ok();
        let count = git(&shared, &["rev-list", "--count", "main"]).ok().stdout;
        assert_eq!(count.trim(), (3 * rounds + 1).to_string());
    }
    nodes.end();
}
