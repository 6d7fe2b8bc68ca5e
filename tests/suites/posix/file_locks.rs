//! Tests flock(2) and fcntl(2) locks across nodes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use lunfs_tests::command::{run, until};
use lunfs_tests::mount::detach;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::nodes::{Cut, Io};
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, fcntl_getlk};

/// Takes a lock, prints `locked` or the errno, and exits after a line of input.
const LOCKER: &str = r#"
import fcntl, os, sys
how, path, start, len = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
file = open(path, "r+")
try:
    if how == "flock": fcntl.flock(file, fcntl.LOCK_EX)
    elif how == "shared": fcntl.lockf(file, fcntl.LOCK_SH, len, start)
    elif how == "try": fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, len, start)
    else: fcntl.lockf(file, fcntl.LOCK_EX, len, start)
    print("locked", flush=True)
except OSError as error:
    print(error.errno, flush=True)
sys.stdin.readline()
"#;

struct Locker {
    process: Child,
    reply: Receiver<String>,
}

impl Locker {
    fn new(how: &str, path: &Path, start: u64, len: u64) -> Self {
        let mut process = Command::new("python3")
            .args(["-c", LOCKER, how])
            .arg(path)
            .args([start.to_string(), len.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (out, (sender, reply)) = (process.stdout.take().unwrap(), channel());
        thread::spawn(move || {
            for line in BufReader::new(out).lines() {
                sender.send(line.unwrap()).ok();
            }
        });
        Self { process, reply }
    }

    /// Waits for the result of the lock request.
    fn reply(&self) -> String {
        self.reply.recv().unwrap()
    }

    fn waits(&self) -> bool {
        self.reply.try_recv().is_err()
    }

    fn end(mut self) {
        drop(self.process.stdin.take());
        assert!(self.process.wait().unwrap().success());
    }

    fn kill(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

#[test]
fn file_locks_apply_on_all_nodes() {
    let _watchdog = Watchdog::minutes("locks of files", 10);
    let Some(mut nodes) = Mounts::new("nodes-locks", 3) else { return };
    let path = |node: usize| nodes.dir(node).join("file");
    std::fs::write(path(0), "x".repeat(100)).unwrap();
    for how in ["flock", "range"] {
        let first = Locker::new(how, &path(0), 10, 10);
        assert_eq!(first.reply(), "locked");
        let (second, third) = (Locker::new(how, &path(1), 15, 10), Locker::new(how, &path(1), 5, 10));
        // This request gives the two above some time to arrive, because `waits` is also true before they do. It
        // succeeds beside a flock(2) lock, which does not conflict with fcntl(2) locks.
        let tried = Locker::new("try", &path(2), 12, 1);
        assert_eq!(tried.reply(), if how == "flock" { "locked" } else { "11" });
        tried.end();
        assert!(second.waits() && third.waits());
        let status = run(need::lunfs(), ["status".as_ref(), "--json".as_ref(), nodes.dir(0).as_os_str()]).ok().stdout;
        let journal = |number: u32| status.contains(&format!("\"journal\":{number},"));
        assert!((0..3).all(journal), "each node has a journal of its own: {status}");
        let call = if how == "flock" { "flock" } else { "fcntl" };
        until("both are listed as waiting", Duration::from_secs(60), || {
            let listed = run(need::lunfs(), ["locks".as_ref(), nodes.dir(1).as_os_str()]).ok().stdout;
            listed.lines().filter(|line| line.contains(call) && line.contains(" waits ")).count() == 2
        });
        let listed = run(need::lunfs(), ["locks".as_ref(), nodes.dir(2).as_os_str()]).ok().stdout;
        let holders: Vec<&str> = listed.lines().filter(|line| line.contains(" holds ")).collect();
        assert!(matches!(holders[..], [line] if line.contains("node0") && line.ends_with("/file")), "{listed}");
        // A waiting process can be killed.
        third.kill();
        first.end();
        assert_eq!(second.reply(), "locked");
        second.kill();
        let last = Locker::new(how, &path(2), 0, 100);
        assert_eq!(last.reply(), "locked");
        last.end();
    }
    let (left, right) = (Locker::new("range", &path(0), 0, 10), Locker::new("range", &path(1), 10, 10));
    assert_eq!((left.reply(), right.reply()), ("locked".to_owned(), "locked".to_owned()));
    let readers = [0, 1, 2].map(|node| Locker::new("shared", &path(node), 50, 10));
    assert!(readers.iter().all(|reader| reader.reply() == "locked"));
    readers.into_iter().for_each(Locker::end);
    left.end();
    // The locks of a dead node are released by its recovery.
    let waiting = Locker::new("range", &path(2), 0, 100);
    let dead = nodes.mounts.remove(1);
    dead.kill();
    assert_eq!(waiting.reply(), "locked");
    waiting.end();
    detach(&nodes.dir(1));
    right.end();
    nodes.end();
}

/// After a lock is released, by an unlock or a close, a non-blocking request on any node succeeds at once.
#[test]
fn a_released_lock_is_granted_to_the_next_non_blocking_request() {
    let _watchdog = Watchdog::minutes("locks given up", 5);
    let Some(nodes) = Mounts::new("locks-next", 3) else { return };
    std::fs::write(nodes.dir(0).join("file"), "x").unwrap();
    let open = |node: usize| File::options().write(true).open(nodes.dir(node).join("file")).unwrap();
    let files = [open(0), open(1), open(2)];
    for round in 0..need::amount(500, 20_000) {
        let node = round % 3;
        fcntl_lock(&files[node], FlockOperation::NonBlockingLockExclusive).unwrap();
        if round % 2 == 0 {
            fcntl_lock(&files[node], FlockOperation::Unlock).unwrap();
        } else {
            drop(open(node));
        }
    }
    // The upgrade of a shared lock that has no other holder succeeds at once too.
    for round in 0..need::amount(500, 20_000) {
        let file = &files[round % 3];
        for how in [FlockOperation::NonBlockingLockShared, FlockOperation::NonBlockingLockExclusive] {
            flock(file, how).unwrap();
        }
        flock(file, FlockOperation::Unlock).unwrap();
    }
    drop(files);
    nodes.end();
}

/// After `umount -l`, processes keep using their files. The kernel ends the mount without waiting until the daemon has
/// seen the last close.
#[test]
fn a_lazily_unmounted_node_leaves_cleanly_after_its_last_lock_holder() {
    let _watchdog = Watchdog::minutes("leaving with locks", 5);
    let Some(mut nodes) = Mounts::new("locks-leave", 2) else { return };
    std::fs::write(nodes.dir(0).join("file"), "x").unwrap();
    for _ in 0..need::amount(5, 50) {
        let leaving = nodes.mounts.remove(1);
        let file = File::options().write(true).open(leaving.path("file")).unwrap();
        fcntl_lock(&file, FlockOperation::LockExclusive).unwrap();
        run("umount", ["-l".as_ref(), leaving.dir()]).ok();
        fcntl_lock(&file, FlockOperation::Unlock).unwrap();
        drop(file);
        assert_eq!(leaving.wait_for_end().0, Some(0));
        nodes.mounts.push(nodes.mount(1));
    }
    let log = nodes.mounts[0].log();
    assert!(!log.contains("fenced"), "{log}");
    nodes.end();
}

#[test]
fn a_waiting_flock_is_listed_with_its_mode_and_process() {
    let _watchdog = Watchdog::minutes("a waiting flock", 5);
    let Some(nodes) = Mounts::new("flock-listed", 2) else { return };
    let held = File::create(nodes.dir(0).join("file")).unwrap();
    flock(&held, FlockOperation::LockShared).unwrap();
    let mut waiter = Command::new("flock").arg(nodes.dir(1).join("file")).arg("true").spawn().unwrap();
    let mut listed = serde_json::Value::Null;
    until("the request is listed", Duration::from_secs(30), || {
        let locks = run(need::lunfs(), ["locks".as_ref(), "--json".as_ref(), nodes.dir(1).as_os_str()]).ok().stdout;
        listed = serde_json::from_str::<serde_json::Value>(&locks).unwrap()["files"][0].clone();
        !listed.is_null()
    });
    drop(held);
    assert!(waiter.wait().unwrap().success());
    assert_eq!((listed["mode"].as_str(), &listed["process"]), (Some("exclusive"), &waiter.id().into()), "{listed}");
    nodes.end();
}

/// Runs a function of `file_locks/scenarios.py` on two nodes.
fn scenario(name: &'static str) {
    need::tools(&["python3"]);
    let _watchdog = Watchdog::minutes(name, 5);
    let mounts = if ["restart", "crowd"].contains(&name) { Mounts::apart } else { Mounts::new };
    let Some(nodes) = mounts(&format!("locks-{name}"), 2) else { return };
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("file_locks/scenarios.py"), name]).args([nodes.dir(0), nodes.dir(1)]);
    assert!(python.arg(nodes.mounts[1].pid().unwrap().to_string()).arg(need::lunfs()).status().unwrap().success());
    nodes.end();
}

#[test]
fn a_request_interrupted_after_its_grant_leaves_the_locks_unchanged() {
    scenario("interrupted");
}

#[test]
fn requests_with_timeouts_leave_no_lock_after_close() {
    scenario("timeouts");
}

#[test]
fn overlapping_readers_do_not_starve_a_writer() {
    scenario("starvation");
}

#[test]
fn nested_shared_locks_pass_a_waiting_writer() {
    scenario("nested");
}

#[test]
fn a_downgrade_lets_no_waiting_writer_in() {
    scenario("downgrade");
}

#[test]
fn a_node_serves_its_flock_waiters_together_for_a_short_turn() {
    scenario("local_waiters");
}

#[test]
fn a_process_that_locks_again_at_once_keeps_its_flock_for_a_short_turn() {
    scenario("relocking");
}

#[test]
fn closing_another_descriptor_does_not_end_a_wait() {
    scenario("close_while_waiting");
}

#[test]
fn a_new_description_shares_no_lock_with_a_closed_one() {
    scenario("reopened");
}

#[test]
fn a_cached_flock_needs_no_peer_and_fails_no_try_lock() {
    scenario("cached");
}

#[test]
fn a_thousand_readers_share_one_request_to_the_master() {
    scenario("crowd");
}

#[test]
fn a_restart_keeps_the_maximum_of_ranges_on_a_slow_network() {
    scenario("restart");
}

#[test]
fn non_blocking_requests_fail_with_eagain_while_a_node_is_unfenced() {
    let _watchdog = Watchdog::minutes("non-blocking locks", 3);
    let Some(nodes) = Mounts::apart("locks-unfenced", 2) else { return };
    let open = |node: usize, name: &str| {
        File::options().read(true).append(true).create(true).open(nodes.dir(node).join(name)).unwrap()
    };
    // Node 1 masters the ranges of one file. Of the other, node 0 masters the locks and node 1 holds the glock.
    let (held, ranges, sized) = (open(1, "ranges"), open(0, "ranges"), open(0, "sized"));
    fcntl_lock(&held, FlockOperation::LockExclusive).unwrap();
    assert_eq!(fcntl_lock(&ranges, FlockOperation::NonBlockingLockShared), Err(Errno::AGAIN));
    for operation in [FlockOperation::LockExclusive, FlockOperation::Unlock] {
        flock(&sized, operation).unwrap();
        fcntl_lock(&sized, operation).unwrap();
    }
    std::fs::write(nodes.dir(1).join("sized"), "x").unwrap();

    nodes.hosts()[1].disk().set(Io::Held);
    nodes.hosts().cut(Cut::Node(1));
    thread::scope(|scope| {
        let requests = [
            scope.spawn(|| fcntl_lock(&ranges, FlockOperation::NonBlockingLockShared)),
            scope.spawn(|| fcntl_getlk(&ranges, &Flock::from(FlockType::WriteLock)).map(drop)),
            scope.spawn(|| fcntl_lock(&sized, FlockOperation::NonBlockingLockExclusive)),
            scope.spawn(|| flock(&sized, FlockOperation::NonBlockingLockExclusive)),
        ];
        let has_ended = || requests.iter().all(|request| request.is_finished());
        let limit = std::time::Instant::now() + Duration::from_secs(60);
        while !has_ended() && std::time::Instant::now() < limit {
            thread::sleep(Duration::from_millis(50));
        }
        let ended_in_time = has_ended();
        nodes.hosts().heal_all();
        assert!(ended_in_time, "non-blocking requests wait for the failed node");
        assert_eq!(requests.map(|request| request.join().unwrap()), [Err(Errno::AGAIN); 4]);
    });

    let other = open(1, "sized");
    until("the failed requests have left no lock", Duration::from_secs(60), || {
        flock(&other, FlockOperation::NonBlockingLockExclusive).is_ok()
            && fcntl_lock(&other, FlockOperation::NonBlockingLockExclusive).is_ok()
    });
    drop((held, ranges, sized, other));
    nodes.end();
}
