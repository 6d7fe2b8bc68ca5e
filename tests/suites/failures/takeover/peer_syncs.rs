//! A sync on a peer fails for lost content in each state of the node that has lost it, and for nothing else.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Instant;

use lunfs_tests::services::signal;
use rustix::process::Signal;

use super::losses::session;
use super::*;

/// A sync waits for a member for at most 5 s. The rest is for a busy host.
const SYNC_MAX: Duration = Duration::from_secs(30);
const PORT: u16 = 7460;

fn child_of(parent: u32, pattern: &str) -> Option<u32> {
    run("pgrep", ["-P", &parent.to_string(), "-f", "--", pattern]).stdout.trim().parse().ok()
}

#[track_caller]
fn sync(path: &Path, status: i32) {
    let began = Instant::now();
    if path.is_dir() {
        run(need::lunfs(), ["sync".as_ref(), path.as_os_str()]).status_is(&[status]);
    } else {
        run("sync", [path]).status_is(&[status]);
    }
    assert!(began.elapsed() < SYNC_MAX, "the sync of {} took {:?}", path.display(), began.elapsed());
}

impl Pair {
    fn guardian(&self) -> u32 {
        child_of(daemon_at(self.node.dir()), "--guard$").unwrap()
    }

    /// Kills the daemon, and returns a socket on its port, beside which no new one can join.
    fn kill_and_take_port(&self) -> UdpSocket {
        let guardian = self.guardian();
        signal(guardian, Signal::STOP);
        self.node.kill();
        let mut socket = None;
        until("the port is free", WAIT_MAX, || {
            socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).ok();
            socket.is_some()
        });
        signal(guardian, Signal::CONT);
        socket.unwrap()
    }

    /// Overwrites `lost` in a program that exits, beside an intact file `kept`.
    fn prepare_loss(&self) {
        let [lost, _] = ["lost", "kept"].map(|name| self.file(name, "original"));
        session(r#"echo new >"$1""#, [&lost]).ok();
    }

    fn check_peer(&self, status: i32) {
        sync(&self.peer.path("lost"), status);
        sync(self.peer.dir(), status);
        sync(&self.peer.path("kept"), 0);
    }

    /// The IDs of the members, as the peer sees them.
    fn members(&self) -> Vec<Value> {
        let status = run(need::lunfs(), ["status".as_ref(), "--json".as_ref(), self.peer.dir().as_os_str()]);
        let status: Value = serde_json::from_str(&status.stdout).unwrap();
        let nodes = status["volumes"][self.peer.dir().to_str().unwrap()]["nodes"].as_array().unwrap();
        nodes.iter().filter(|node| node["state"] == "member").map(|node| node["id"].clone()).collect()
    }
}

#[test]
fn the_sync_of_a_peer_fails_before_a_new_daemon_has_joined() {
    need::uncommitted_changes();
    let pair = Pair::with_options("peer-sync-early", &format!("port={PORT}"));
    pair.prepare_loss();
    let old = daemon_at(pair.node.dir());
    let port = pair.kill_and_take_port();
    pair.check_peer(1);
    assert_eq!(fs::read(pair.peer.path("lost")).unwrap(), b"original");
    assert_eq!(pair.members().len(), 1);
    drop(port);
    wait_for_successor(pair.node.dir(), old);
    pair.loss(|loss| loss["is_refusing"] == false);
    pair.check_peer(1);
    // The new daemon has replaced the guardian's record, which could not tell this.
    session(r#"echo again >"$1""#, [&pair.peer.path("lost")]).ok();
    for dir in [pair.peer.dir(), pair.node.dir()] {
        sync(&dir.join("lost"), 0);
    }
    let cleared: Value = serde_json::from_str(&pair.lunfs("clear").ok().stdout).unwrap();
    assert_eq!(cleared["cleared"]["reports"].as_array().map(Vec::len), Some(1), "{cleared}");
    pair.check_peer(0);
    pair.end();
}

#[test]
fn a_loss_stays_on_record_if_its_mount_ends_without_a_new_daemon() {
    need::uncommitted_changes();
    let mut pair = Pair::with_options("peer-sync-unmounted", &format!("port={PORT}"));
    pair.prepare_loss();
    let guardian = pair.guardian();
    let _port = pair.kill_and_take_port();
    assert_eq!(fs::read(pair.peer.path("lost")).unwrap(), b"original");
    assert!(run(need::lunfs(), ["umount".as_ref(), pair.node.dir().as_os_str()]).stderr.contains("had died"));
    until("the guardian has exited", WAIT_MAX, || matches!(process_state(guardian), None | Some('Z')));
    pair.check_peer(1);
    pair.node = Detached::mount(pair.volume.image(), pair.scratch.path("again"), "node=node");
    sync(&pair.node.path("lost"), 1);
    assert_eq!(pair.lost_paths(), ["/lost"]);
    fs::rename(pair.peer.path("lost"), pair.peer.path("moved")).unwrap();
    sync(&pair.node.path("moved"), 1);
    fs::rename(pair.peer.path("moved"), pair.peer.path("lost")).unwrap();
    pair.lunfs("clear").ok();
    pair.check_peer(0);
    pair.end();
}

#[test]
fn a_member_that_is_still_mounting_neither_delays_nor_fails_the_syncs_of_intact_content() {
    need::uncommitted_changes();
    for is_lost in [false, true] {
        let pair = Pair::new("peer-sync-mounting");
        pair.prepare_loss();
        if !is_lost {
            sync(pair.node.dir(), 0);
        }
        let (guardian, peer, before) = (pair.guardian(), pair.peer.pid().unwrap(), pair.members());
        // The new daemon cannot join without the peer, and cannot take over without the guardian.
        signal(peer, Signal::STOP);
        let old = pair.node.kill();
        until("a new daemon has started", WAIT_MAX, || child_of(guardian, "--detached$").is_some());
        signal(guardian, Signal::STOP);
        signal(peer, Signal::CONT);
        until("it has joined", WAIT_MAX, || pair.members().iter().any(|id| !before.contains(id)));
        pair.check_peer(is_lost.into());
        signal(guardian, Signal::CONT);
        wait_for_successor(pair.node.dir(), old);
        pair.end();
    }
}

#[test]
fn the_fsync_of_a_writer_on_a_peer_fails_until_it_has_noticed_the_loss() {
    need::uncommitted_changes();
    let pair = Pair::new("peer-sync-writer");
    pair.prepare_loss();
    pair.node.crash();
    pair.loss(|loss| loss["is_refusing"] == false);
    pair.check_peer(1);
    writable(&pair.peer.path("kept")).sync_all().unwrap();
    let file = writable(&pair.peer.path("lost"));
    assert_eq!([errno(file.sync_all()), errno(file.sync_all())], [EIO; 2]);
    file.write_all_at(b"new", 0).and_then(|()| file.sync_all()).unwrap();
    // The recovery outlasts the daemon that has learnt of it, and does not satisfy sync(1).
    pair.restart();
    pair.check_peer(1);
    file.sync_all().unwrap();
    drop(file);
    pair.end();
}
