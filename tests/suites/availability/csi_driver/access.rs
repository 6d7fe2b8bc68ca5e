//! Access modes, through restarts and failures.

use std::io::Write;
use std::os::fd::AsRawFd;

use lunfs_tests::detached::{daemon_at, wait_for_successor};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};

use super::*;

const ONE_POD: u64 = 6;
const ONE_NODE: u64 = 7;

fn exclusive(id: &str, target: &str) -> Call {
    publish(id, target, capability(ONE_NODE, EMPTY))
}

/// Runs `work` while the node plugin's mount has no daemon.
fn between_daemons(site: &Site, work: impl FnOnce()) {
    let mount = &site.mounts[1];
    let guardian = run("pgrep", ["-P", &daemon_at(mount.dir()).to_string(), "-f", "--", "--guard"]).ok().stdout;
    // Not by a command, whose exec(2) would wait to close the test's files on the mount.
    let guardian = Pid::from_raw(guardian.trim().parse().unwrap()).unwrap();
    kill_process(guardian, Signal::STOP).unwrap();
    let old = mount.kill();
    work();
    kill_process(guardian, Signal::CONT).unwrap();
    wait_for_successor(mount.dir(), old);
}

#[test]
fn a_volume_stays_on_its_node_through_restarts_until_its_last_pod_ends() {
    let mut site = Site::new("csi-exclusive");
    let (peer, [first, second, remote]) = (Plugin::peer(&site), ["1", "2", "remote"].map(|name| site.target(name)));
    let assert_refused = || assert_eq!(peer.call(&exclusive("a", &remote)).unwrap_err().0, FAILED_PRECONDITION);
    site.ok(&create("a", MIB));
    // As the mount of a release without locks, which the kubelet publishes again.
    site.ok(&publish("a", &first, writable()));
    site.ok(&exclusive("a", &first));
    assert_refused();
    site.fails(FAILED_PRECONDITION, &publish("a", &second, capability(ONE_POD, EMPTY)));
    site.ok(&exclusive("a", &second));
    site.node = Plugin::start(site.scratch.dir(), "node", "120");
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| site.mounts[1].restart().ok());
        while !restart.is_finished() {
            assert_refused();
        }
    });
    site.mounts[1].crash();
    site.ok(&unpublish("a", &first));
    assert_refused();
    assert_eq!(write(&second, 1), Ok(()));
    site.ok(&unpublish("a", &second));
    peer.call(&exclusive("a", &remote)).unwrap();
    peer.call(&unpublish("a", &remote)).unwrap();
    site.ok(&delete("a"));
    site.end();
}

#[test]
fn a_fenced_holder_cannot_write_after_its_return_and_its_other_volumes_go_on() {
    let mut site = Site::new("csi-fenced");
    let (peer, [old, other, new]) = (Plugin::peer(&site), ["old", "other", "new"].map(|name| site.target(name)));
    let [mut lost, mut kept] = [("a", &old), ("b", &other)].map(|(id, target)| {
        site.ok(&create(id, MIB));
        site.ok(&exclusive(id, target));
        fs::create_dir_all(format!("{target}/one/two")).unwrap();
        write(target, 1).unwrap();
        let file = fs::File::create(format!("{target}/one/two/log")).unwrap();
        file.sync_all().unwrap();
        // As subPath mounts.
        let hold = |path| rustix::fs::open(format!("{target}/{path}"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        (file, hold("one/two").unwrap(), hold("file").unwrap())
    });
    let take_over = || until("the peer gets the volume", WAIT_MAX, || peer.call(&exclusive("a", &new)).is_ok());
    between_daemons(&site, take_over);
    site.mounts[1].restart().ok();
    for ((file, directory, closed), target, works) in [(&mut lost, &old, false), (&mut kept, &other, true)] {
        assert_eq!(fs::write(format!("/proc/self/fd/{}", closed.as_raw_fd()), "x").is_ok(), works);
        let created = rustix::fs::mkdirat(directory, "three", Mode::RWXU);
        assert_eq!([file.write_all(b"x").is_ok(), created.is_ok(), write(target, 1).is_ok()], [works; 3]);
    }
    drop((lost, kept));
    site.node = Plugin::start(site.scratch.dir(), "node", "120");
    assert!(site.fails(UNAVAILABLE, &exclusive("a", &old)).contains("another node"));
    fs::write(format!("{new}/one/two/log"), "new").unwrap();
    peer.call(&unpublish("a", &new)).unwrap();
    site.ok(&exclusive("a", &old));
    assert_eq!(fs::read_to_string(format!("{old}/one/two/log")).unwrap(), "new");
    for (id, target) in [("a", &old), ("b", &other)] {
        site.ok(&unpublish(id, target));
        site.ok(&delete(id));
    }
    site.end();
}

#[test]
fn a_killed_plugin_or_an_absent_daemon_leaves_no_volume_locked() {
    need::tools(&["strace"]);
    let mut site = Site::new("csi-release");
    let (peer, [target, remote]) = (Plugin::peer(&site), ["local", "remote"].map(|name| site.target(name)));
    let await_release = || {
        until("the peer gets the volume", WAIT_MAX, || peer.call(&exclusive("a", &remote)).is_ok());
        peer.call(&unpublish("a", &remote)).unwrap();
    };
    site.ok(&create("a", MIB));
    site.interrupt(("open_tree", 1), &exclusive("a", &target));
    await_release();
    site.ok(&exclusive("a", &target));
    between_daemons(&site, || drop(site.ok(&unpublish("a", &target))));
    await_release();
    site.ok(&delete("a"));
    site.end();
}

#[test]
fn a_list_of_access_modes_works_in_any_order() {
    let site = Site::new("csi-two-modes");
    let peer = Plugin::peer(&site);
    let (once, many, readers) = (ONE_NODE, MULTI_NODE_MULTI_WRITER, MULTI_NODE_READER_ONLY);
    for (first, second) in [(once, many), (readers, many), (once, readers), (readers, once)] {
        let id = format!("{first}-{second}");
        let [local, remote, reader] = ["local", "remote", "reader"].map(|name| site.target(&format!("{name}{id}")));
        let modes = EMPTY.with(1, &id).with(3, capability(first, EMPTY)).with(3, capability(second, EMPTY));
        site.ok(&Call("Controller/CreateVolume", modes));
        // The kubelet passes only the first mode.
        let pod = |target| publish(&id, target, capability(first, EMPTY));
        let read_only = Call(pod(&reader).0, pod(&reader).1.with_number(6, 1));
        peer.call(&read_only).unwrap();
        site.ok(&pod(&local));
        peer.call(&read_only).unwrap();
        assert_eq!([write(&local, 1), write(&reader, 1)], [Ok(()), Err(ErrorKind::ReadOnlyFilesystem)], "{id}");
        assert_eq!(peer.call(&pod(&remote)).is_ok(), second == many, "{id}");
    }
}
