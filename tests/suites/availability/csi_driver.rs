//! `lunfs csi` over its sockets, on real mounts and without Kubernetes. `tests/kubernetes/run` runs it in a cluster.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

mod access;
mod busy;
mod copies;
mod grpc;
mod plugins;
mod settings;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, symlink};

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::detached::Detached;
use lunfs_tests::mount::mounts_below;
use lunfs_tests::volume::Volume;
use lunfs_tests::{need, released};

use self::grpc::*;
use self::plugins::{Call, Plugin, Site, WAIT_MAX};

const MIB: u64 = 1 << 20;
const MULTI_NODE_READER_ONLY: u64 = 3;
const MULTI_NODE_MULTI_WRITER: u64 = 5;

fn capability(mode: u64, mount: Message) -> Message {
    EMPTY.with(2, mount).with(3, EMPTY.with_number(1, mode))
}

fn writable() -> Message {
    capability(MULTI_NODE_MULTI_WRITER, EMPTY)
}

fn with_group(group: &str) -> Message {
    capability(MULTI_NODE_MULTI_WRITER, EMPTY.with(3, group))
}

fn create(name: &str, bytes: u64) -> Call {
    Call("Controller/CreateVolume", EMPTY.with(1, name).with(2, EMPTY.with_number(1, bytes)).with(3, writable()))
}

fn expand(id: &str, bytes: u64) -> Call {
    Call("Controller/ControllerExpandVolume", EMPTY.with(1, id).with(2, EMPTY.with_number(1, bytes)))
}

fn validate(id: &str, capability: Message) -> Call {
    Call("Controller/ValidateVolumeCapabilities", EMPTY.with(1, id).with(3, capability))
}

fn delete(id: &str) -> Call {
    Call("Controller/DeleteVolume", EMPTY.with(1, id))
}

fn publish(id: &str, target: &str, capability: Message) -> Call {
    Call("Node/NodePublishVolume", EMPTY.with(1, id).with(4, target).with(5, capability))
}

fn unpublish(id: &str, target: &str) -> Call {
    Call("Node/NodeUnpublishVolume", EMPTY.with(1, id).with(2, target))
}

fn stats(id: &str, target: &str) -> Call {
    Call("Node/NodeGetVolumeStats", EMPTY.with(1, id).with(2, target))
}

fn write(target: &str, bytes: usize) -> Result<(), ErrorKind> {
    fs::write(format!("{target}/file"), vec![1; bytes]).map_err(|error| error.kind())
}

#[test]
fn a_volume_is_limited_expanded_and_deleted_by_idempotent_calls() {
    let site = Site::new("csi-life");
    let [target, reader] = ["writer", "reader"].map(|name| site.target(name));
    let volume = site.ok(&create("a", 4 * MIB - 1)).message(1);
    assert_eq!((volume.number(1), volume.text(2)), (4 * MIB, "a".to_owned()));
    fs::write(site.scratch.path("node/.lunfs-csi/volumes/a/old"), "").unwrap();
    site.ok(&publish("a", &target, with_group("2000")));
    let read_only = publish("a", &reader, with_group("3000"));
    site.ok(&Call(read_only.0, read_only.1.with_number(6, 1)));
    assert_eq!(mounts_below(&site.scratch.path("pods")), 2);
    assert_eq!(write(&reader, 1), Err(ErrorKind::ReadOnlyFilesystem));
    assert_eq!(write(&target, 8 << 20), Err(ErrorKind::QuotaExceeded));
    assert_eq!(["", "file", "old"].map(|name| fs::metadata(format!("{reader}/{name}")).unwrap().gid()), [2000; 3]);

    assert_eq!(site.ok(&expand("a", 16 * MIB)).number(1), 16 * MIB);
    assert_eq!(site.ok(&expand("a", MIB)).number(1), 16 * MIB);
    assert_eq!(write(&target, 8 << 20), Ok(()));
    let reply = site.call(&stats("a", &target)).unwrap();
    let [available, total, used] = [1, 2, 3].map(|field| reply.message(1).number(field));
    assert_eq!((total, available + used, used / MIB, reply.message(2).number(1)), (16 * MIB, 16 * MIB, 8, 0));

    fs::create_dir_all(format!("{target}{}", "/d".repeat(100))).unwrap();
    site.ok(&delete("a"));
    assert!(
        site.call(&stats("a", &target)).map_or_else(|(code, _)| code == NOT_FOUND, |it| it.message(2).number(1) == 1)
    );
    site.ok(&unpublish("a", &target));
    site.ok(&unpublish("a", &reader));
    site.end();
}

#[test]
fn a_volume_of_0_2_0_keeps_its_data_and_size() {
    let site =
        Site::on("csi-old", |scratch| Volume::existing(released::unpack("d7090fa5", "state-clean.img", scratch)));
    let target = site.target("pod");
    site.ok(&publish("claim", &target, writable()));
    assert_eq!(fs::read_to_string(format!("{target}/data")).unwrap(), "kept\n");
    assert_eq!(site.call(&stats("claim", &target)).unwrap().message(1).number(2), 4 * MIB);
    assert_eq!(site.ok(&expand("claim", 8 * MIB)).number(1), 8 * MIB);
    site.ok(&unpublish("claim", &target));
    site.ok(&delete("claim"));
    site.end();
}

#[test]
fn invalid_requests_get_the_codes_of_the_specification() {
    let site = Site::new("csi-codes");
    let [target, other] = ["a", "other"].map(|name| site.target(name));
    let block = || EMPTY.with(1, EMPTY).with(3, EMPTY.with_number(1, MULTI_NODE_MULTI_WRITER));
    let entry = || EMPTY.with(1, "zone").with(2, "b");
    site.ok(&create("a", MIB));
    site.ok(&publish("a", &target, writable()));
    let all = |id, path| {
        let on_node = [publish(id, path, writable()), stats(id, path), unpublish(id, path)];
        (on_node, [create(id, MIB), expand(id, MIB), validate(id, writable())])
    };
    for call in [all("", &target).0, all("", "").1, all("a", "").0].concat() {
        site.fails(INVALID_ARGUMENT, &call);
        site.fails(INVALID_ARGUMENT, &Call(call.0, EMPTY.with(1, "a")));
    }
    for (code, call) in [
        (INVALID_ARGUMENT, create(&"b".repeat(129), MIB)),
        (INVALID_ARGUMENT, create("b", u64::MAX)),
        (INVALID_ARGUMENT, create("b", MIB).with(3, block())),
        (INVALID_ARGUMENT, create("b", MIB).with(4, entry())),
        (INVALID_ARGUMENT, create("b", MIB).with(6, EMPTY.with(1, EMPTY))),
        (RESOURCE_EXHAUSTED, create("b", MIB).with(7, EMPTY.with(1, EMPTY.with(1, entry())))),
        (OUT_OF_RANGE, create("b", 1024 * MIB)),
        (ALREADY_EXISTS, create("a", 2 * MIB)),
        (OUT_OF_RANGE, expand("a", 1024 * MIB)),
        (NOT_FOUND, expand("b", MIB)),
        (INVALID_ARGUMENT, expand("/", MIB)),
        (NOT_FOUND, validate("b", writable())),
        (INVALID_ARGUMENT, delete("")),
        (INVALID_ARGUMENT, delete("/.lunfs-csi")),
        (NOT_FOUND, publish("b", &other, writable())),
        (INVALID_ARGUMENT, publish("a", &other, with_group("4294967295"))),
        (INVALID_ARGUMENT, publish("a", &other, capability(0, EMPTY))),
        (FAILED_PRECONDITION, publish("a", &other, capability(1, EMPTY.with(1, "ext4")))),
        (FAILED_PRECONDITION, publish("a", &other, capability(1, EMPTY.with(2, "nodev,hard")))),
        (FAILED_PRECONDITION, publish("a", &site.target("no/parent"), writable())),
        (ALREADY_EXISTS, publish("a", &target, capability(MULTI_NODE_READER_ONLY, EMPTY))),
        (ALREADY_EXISTS, publish("/", &target, writable())),
        (NOT_FOUND, stats("a", &other)),
        (NOT_FOUND, stats("b", &target)),
        (UNIMPLEMENTED, Call("Controller/ListVolumes", EMPTY)),
    ] {
        site.fails(code, &call);
    }
    assert_eq!(site.ok(&validate("a", writable())), EMPTY.with(1, EMPTY.with(2, writable())));
    assert_eq!(site.ok(&validate("a", block())).message(1), EMPTY);
    site.ok(&unpublish("a", &target));
    site.ok(&delete("a"));
    site.end();
}

#[test]
fn no_name_or_path_leaves_the_pool() {
    let site = Site::new("csi-paths");
    let (outside, target) = (site.scratch.path("outside"), site.target("a"));
    bash("cd $1; mkdir -p outside/kept node/real; ln -s $1/outside node/out; ln -s real node/in", [site.scratch.dir()])
        .ok();
    for name in ["..", ".", "../../../outside", "/real", "a/b", "a\0", "é"] {
        let id = site.ok(&create(name, MIB)).message(1).text(2);
        assert_eq!(site.count("node/.lunfs-csi/volumes"), 1);
        symlink(&outside, site.scratch.path(&format!("node/.lunfs-csi/volumes/{id}/link"))).unwrap();
        site.ok(&delete(&id));
    }
    for id in ["..", "../../real", "/..", "/../outside", "/out", "/out/kept", "/in", outside.to_str().unwrap()] {
        site.fails(NOT_FOUND, &publish(id, &target, with_group("7")));
        site.fails(NOT_FOUND, &expand(id, MIB));
        assert!(matches!(site.call(&delete(id)), Ok(_) | Err((INVALID_ARGUMENT, _))));
    }
    symlink(&outside, &target).unwrap();
    for path in [site.target("../outside/kept"), site.target("a/kept"), site.target("../node"), "pods/b".to_owned()] {
        site.fails(INVALID_ARGUMENT, &publish("/real", &path, writable()));
        site.fails(INVALID_ARGUMENT, &unpublish("/real", &path));
    }
    site.fails(INTERNAL, &publish("/real", &target, writable()));
    fs::remove_file(&target).unwrap();
    site.ok(&publish("/real/", &target, writable()));
    bash("rmdir $1; mkdir $1", [site.scratch.path("node/real")]).ok();
    site.fails(ALREADY_EXISTS, &publish("/real/", &target, writable()));
    site.ok(&unpublish("/real/", &target));
    site.await_empty_trash();
    assert_eq!((site.count("outside"), outside.metadata().unwrap().gid(), mounts_below(&outside)), (1, 0, 0));
    site.end();
}

#[test]
fn a_missing_mount_yields_no_directory_and_the_plugin_still_registers() {
    let mut site = Site::new("csi-missing");
    site.ok(&create("a", MIB));
    site.mounts.drain(..).for_each(Detached::umount);
    assert_eq!(site.ok(&Call("Identity/Probe", EMPTY)).message(1).number(1), 0);
    run(need::lunfs(), ["csi".as_ref(), "alive".as_ref(), site.scratch.path("node.sock").as_os_str()]).ok();
    let target = site.target("a");
    for call in [create("b", MIB), delete("a"), expand("a", MIB), publish("/", &target, writable())] {
        assert!(site.fails(UNAVAILABLE, &call).contains("not mounted"));
    }
    let is_demanded = || fs::File::open(site.scratch.path("node.demand")).unwrap().try_lock().is_err();
    assert!(is_demanded());
    site.ok(&unpublish("a", &target));
    assert!(!is_demanded(), "a deleted pod would keep a drained node in the pool");
    assert_eq!(["controller", "node", "pods"].map(|directory| site.count(directory)), [0; 3]);
    fs::remove_dir(site.scratch.path("node")).unwrap();
    assert_eq!(site.ok(&Call("Node/NodeGetInfo", EMPTY)), EMPTY.with(1, "node"), "a node without the disk has a label");

    let socket = site.scratch.path("plugins_registry/test.sock");
    let info = call(&socket, "pluginregistration.Registration/GetInfo", &EMPTY).unwrap();
    let endpoint = site.scratch.path("node.sock");
    assert_eq!([1, 2, 3].map(|field| info.text(field)), ["CSIPlugin", "test", endpoint.to_str().unwrap()]);
    call(&socket, "pluginregistration.Registration/NotifyRegistrationStatus", &EMPTY.with(2, "rejected")).ok();
    assert_eq!(site.node.process.wait().unwrap().code(), Some(1));
    assert!(!socket.exists());
}

#[test]
fn a_plugin_killed_at_each_step_of_each_call_leaves_nothing_behind() {
    need::tools(&["strace"]);
    let mut site = Site::new("csi-kills");
    let (target, pods) = (site.target("a"), site.scratch.path("pods"));
    for step in [("mkdirat", 2), ("mkdirat", 1), ("ioctl", 1), ("fchmod", 1), ("ioctl", 2), ("fsync", 1)] {
        site.interrupt(step, &create("a", MIB));
        site.ok(&create("a", MIB));
        assert_eq!(site.ok(&expand("a", 1)).number(1), MIB);
        assert_eq!(site.scratch.path("node/.lunfs-csi/volumes/a").metadata().unwrap().mode() & 0o7777, 0o755);
        site.ok(&delete("a"));
    }
    for step in [("/renameat", 1), ("fsync", 1), ("unlinkat", 3)] {
        site.await_empty_trash();
        site.ok(&create("a", MIB));
        fs::create_dir_all(site.scratch.path("node/.lunfs-csi/volumes/a/b/c/d")).unwrap();
        site.interrupt(step, &delete("a"));
        site.ok(&delete("a"));
    }
    site.ok(&create("a", MIB));
    site.interrupt(("ioctl", 2), &expand("a", 2 * MIB));
    assert_eq!(site.ok(&expand("a", 2 * MIB)).number(1), 2 * MIB);
    let publish = publish("a", &target, with_group("7"));
    for step in ["/chown", "/chmod", "open_tree", "mount_setattr", "mkdirat", "move_mount"] {
        site.interrupt((step, 1), &publish);
        assert_eq!(mounts_below(&pods), 0);
    }
    for step in ["umount2", "unlinkat"] {
        site.ok(&publish);
        assert_eq!((mounts_below(&pods), fs::metadata(&target).unwrap().mode() & 0o7777), (1, 0o2775));
        site.interrupt((step, 1), &unpublish("a", &target));
        site.ok(&unpublish("a", &target));
    }
    site.ok(&delete("a"));
    site.end();
}

#[test]
fn acknowledged_calls_survive_a_crash_of_the_daemon() {
    let mut site = Site::new("csi-durable");
    for (call, size) in
        [(create("a", MIB), Ok(MIB)), (expand("a", 2 * MIB), Ok(2 * MIB)), (delete("a"), Err(NOT_FOUND))]
    {
        site.call(&call).unwrap();
        site.controller.process.kill().unwrap();
        site.controller.process.wait().unwrap();
        site.mounts[0].crash();
        // The crash can lose a removal from the trash. Unlike a new container, the next controller belongs to the same
        // program as the old one, so the node would refuse it.
        run(need::lunfs(), ["clear".as_ref(), site.mounts[0].dir()]).ok();
        site.controller = Plugin::start(site.scratch.dir(), "controller", "120");
        assert_eq!(site.call(&expand("a", 1)).map(|reply| reply.number(1)).map_err(|(code, _)| code), size);
    }
    // A controller that stayed would keep the node refusing changes, had it been using the pool.
    // A request of the other node can commit the file before the crash.
    let mut users = Vec::new();
    until("a crash loses a file", WAIT_MAX, || {
        let name = format!("unsynced-{}", users.len());
        users.push(fs::File::create(site.mounts[0].dir().join(&name)).unwrap());
        site.mounts[0].crash();
        !site.mounts[1].dir().join(name).exists()
    });
    assert_eq!(site.controller.process.wait().unwrap().code(), Some(1));
    drop(users);
}

#[test]
fn calls_on_a_blocked_pool_time_out_with_the_cause_and_few_threads() {
    let mut site = Site::new("csi-blocked");
    let target = site.target("a");
    site.ok(&create("a", MIB));
    site.ok(&publish("a", &target, writable()));
    site.node = Plugin::start(site.scratch.dir(), "node", "500ms");
    run(need::lunfs(), ["freeze".as_ref(), site.mounts[0].dir()]).ok();
    let condition = || site.call(&stats("a", &target)).unwrap_or(EMPTY).message(2);
    until("the volume is abnormal", WAIT_MAX, || condition().text(2).contains("FROZEN") && condition().number(1) == 1);
    // The change of the group waits for the thaw.
    let blocked = |number: u32| publish("a", &site.target(&number.to_string()), with_group("7"));
    assert!(site.fails(DEADLINE_EXCEEDED, &blocked(0)).contains("FROZEN"));
    site.fails(ABORTED, &blocked(0));
    std::thread::scope(|scope| {
        for call in (1..60).map(blocked) {
            let site = &site;
            scope.spawn(move || site.fails(DEADLINE_EXCEEDED, &call));
        }
    });
    let threads = site.count(&format!("/proc/{}/task", site.node.process.id()));
    assert!((16..30).contains(&threads), "{threads}");
    site.ok(&publish("a", &target, writable()));
    site.ok(&unpublish("a", &target));
    run(need::lunfs(), ["thaw".as_ref(), site.mounts[0].dir()]).ok();
    until("a retry succeeds", WAIT_MAX, || site.call(&blocked(0)).is_ok());
    site.ok(&unpublish("a", &site.target("0")));
    site.ok(&delete("a"));
    site.end();
}

#[test]
fn a_command_leaves_its_pod_for_a_host_with_only_cgroup_v2() {
    need::root();
    let hierarchies = run("findmnt", ["-n", "-t", "cgroup2", "-O", "rw", "-o", "TARGET"]).text();
    let Some(hierarchy) = hierarchies.lines().next() else { need::skip("needs a writable cgroup v2 hierarchy") };
    // The host is PID 1 of new namespaces, below a control group of this test.
    let host = r#"mount -t tmpfs run /run; umount --lazy /sys/fs/cgroup
        mount -t cgroup2 none /sys/fs/cgroup; mkdir /sys/fs/cgroup/pod
        show='grep ^0: /proc/self/cgroup; readlink /proc/self/ns/mnt /proc/self/ns/cgroup /proc/self/ns/ipc'
        found=$(echo 0 >/sys/fs/cgroup/pod/cgroup.procs; unshare -m -C -i "$0" csi host -- /bin/sh -c "$show")
        diff <(echo "$found") <(echo 0::/lunfs; readlink /proc/1/ns/{mnt,cgroup,ipc}); exit"#;
    let script = r#"group=$1/lunfstest-csi-$$; mkdir "$group"; trap 'find "$group" -depth -type d -delete' EXIT
        (echo 0 >"$group/cgroup.procs"; exec unshare -m -p -f -C --mount-proc bash -ec "$2" "$3")"#;
    bash(script, [hierarchy, host, need::lunfs().to_str().unwrap()]).ok();
}
