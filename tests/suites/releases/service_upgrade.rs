//! Tests the services of late 0.1.0: definitions that it stored, and a cluster of it and the current code.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::services::{ServiceCluster, WAIT_MAX};
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;
use lunfs_tests::{need, released};

const RELEASE: &str = "678aa35";
const EXPORTED: &str = r#"# Services for: lunfs service apply MOUNTPOINT FILE

[service.app]
command = ["sh", "-c", 'echo "$LUNFS_NODE" >>"$LUNFS_MOUNT/starts"; exec sleep 600']
nodes = ["node1", "node0"]
check = "true"

[service.web]
unit = "apache2"
nodes = ["elsewhere"]
address = ["192.0.2.80/24"]
no-failback = true
enabled = false
"#;

fn service(program: &Path, action: &str, dir: &Path, arguments: &[&str]) -> Outcome {
    let start = ["service".as_ref(), action.as_ref(), dir.as_os_str()];
    run(program, start.into_iter().chain(arguments.iter().map(OsStr::new)))
}

fn fixture(name: &str) -> (Watchdog, Scratch, Volume) {
    need::root_and_fuse();
    need::tools(&["zstd", "getfattr", "tunegfs2"]);
    if kind() != Kind::Lunfs {
        need::skip("only lunfs has services");
    }
    let scratch = Scratch::new(name);
    let volume = Volume::existing(released::unpack(RELEASE, &format!("{name}.img"), &scratch));
    (Watchdog::minutes("service upgrade", 5), scratch, volume)
}

/// Mounts the volume, and waits until the list of its services contains `text`.
fn mount_until(volume: &Volume, scratch: &Scratch, text: &str) -> Mount {
    let mount = Mount::foreground(volume, &scratch.path("node0"), "node=node0,services");
    until(text, WAIT_MAX, || service(need::lunfs(), "list", mount.dir(), &[]).text().contains(text));
    mount
}

#[test]
fn released_definitions_run_and_can_be_edited_but_not_on_a_volume_with_another_uuid() {
    let (_watchdog, scratch, volume) = fixture("services");
    let starts = |mount: &Mount| std::fs::read_to_string(mount.path("starts")).unwrap().lines().count();
    let mount = mount_until(&volume, &scratch, "running");
    assert_eq!(service(need::lunfs(), "export", mount.dir(), &[]).ok().stdout, EXPORTED);
    assert!(service(need::lunfs(), "list", mount.dir(), &["--json"]).stdout.contains(r#""moved_to":"node0""#));
    assert_eq!(bash(r#"getfattr -d -m - "$1""#, [mount.dir()]).ok().stdout, "");
    service(need::lunfs(), "set", mount.dir(), &["app", "--stop-timeout", "5"]).ok();
    until("the service has started once more", WAIT_MAX, || starts(&mount) == 2);
    mount.umount();
    volume.assert_consistent();

    // The kernel's GFS2 does not hide the definitions, so a copy made there can carry them to another volume.
    let script =
        r#""$1" release --to lock_nolock "$2"; tunegfs2 -U 00000000-0000-4000-8000-000000000001 "$2"; "$1" adopt "$2""#;
    bash(script, [need::lunfs(), volume.image()]).ok();
    let mount = mount_until(&volume, &scratch, "another UUID");
    assert_eq!(starts(&mount), 2);
    service(need::lunfs(), "enable", mount.dir(), &["app"]).ok();
    until("the service has started", WAIT_MAX, || starts(&mount) == 3);
    assert!(!service(need::lunfs(), "list", mount.dir(), &[]).ok().stdout.contains("problems"));
    mount.umount();
}

#[test]
fn invalid_definitions_are_reported_and_replaced_only_on_request() {
    let (_watchdog, scratch, volume) = fixture("invalid-services");
    let mount = mount_until(&volume, &scratch, "definitions on the volume are invalid");
    let file = scratch.path("services.toml");
    std::fs::write(&file, EXPORTED).unwrap();
    let apply =
        |flags: &[&str]| service(need::lunfs(), "apply", mount.dir(), &[&[file.to_str().unwrap()], flags].concat());
    assert!(apply(&["--force"]).status_is(&[1]).stderr.contains("--prune"));
    assert!(apply(&["--prune"]).status_is(&[1]).stderr.contains("discards the definitions"));
    assert!(apply(&["--prune", "--force"]).ok().stdout.contains("running"));
    mount.umount();
    volume.assert_consistent();
}

#[test]
fn baseline_nodes_are_upgraded_one_by_one_and_the_service_keeps_running() {
    // Beside a node of late 0.1.0, a stall of almost one lease would stop the service.
    const OPTIONS: &str = "services,lease=10";
    need::root_and_fuse();
    let (old, new) = (released::program(RELEASE), need::lunfs());
    let _watchdog = Watchdog::minutes("service upgrade", 10);
    let mut cluster = ServiceCluster::new("service-upgrade", 3);
    let mount_old = |cluster: &mut ServiceCluster, node: usize| {
        let options = format!("{},{OPTIONS}", cluster.identity(node));
        let mount =
            cluster.hosts()[node].inside(|| Mount::foreground_of(&old, cluster.volume(), &cluster.dir(node), &options));
        cluster.put(node, mount);
    };
    (0..3).for_each(|node| mount_old(&mut cluster, node));
    let log = cluster.path("log");
    let script = r#"exec 9>"$0.lock"; flock -n 9 || echo twice >>"$0"; echo "$LUNFS_NODE" >>"$0"; exec sleep 600"#;
    let arguments = ["app", "--nodes", "node0,node1,node2", "--no-failback", "--address", "192.0.2.80/24", "--"];
    service(&old, "add", &cluster.dir(0), &[&arguments[..], &["sh", "-c", script, log.to_str().unwrap()]].concat())
        .ok();
    let await_start = |node: usize| {
        let is_logged = || std::fs::read_to_string(&log).is_ok_and(|text| text.ends_with(&format!("node{node}\n")));
        until("the program has logged its start", WAIT_MAX, is_logged);
    };
    await_start(0);

    cluster.take(0).umount();
    cluster.await_owner("app", 1);
    await_start(1);
    cluster.mount(0, OPTIONS);
    // A node of late 0.1.0 refuses a move to a member whose name it has not read yet.
    until("the old nodes know the new one", WAIT_MAX, || {
        [1, 2]
            .iter()
            .all(|node| run(&old, ["status".as_ref(), cluster.dir(*node).as_os_str()]).stdout.contains("node0 "))
    });
    // Each release changes the definitions, also through a daemon of the other one.
    service(new, "set", &cluster.dir(0), &["app", "--check", "true"]).ok();
    for (program, through, target) in [(&*old, 2, 0), (new, 1, 2), (&*old, 0, 1)] {
        service(program, "move", &cluster.dir(through), &["app", &format!("node{target}")]).ok();
        await_start(target);
    }
    service(new, "add", &cluster.dir(1), &["extra", "--", "sleep", "600"]).ok();
    service(new, "rm", &cluster.dir(0), &["extra"]).ok();
    let refused = service(new, "set", &cluster.dir(0), &["app", "--stop-timeout", "5"]).status_is(&[1]);
    assert!(refused.stderr.contains("Upgrade node"), "{}", refused.text());

    cluster.take(1).umount();
    cluster.await_owner("app", 0);
    await_start(0);
    cluster.take(2).umount();
    service(new, "set", &cluster.dir(0), &["app", "--stop-timeout", "5"]).ok();

    // A node that missed the upgrade, and returns before the volume is marked as in use, reports that. It is no
    // candidate for the service.
    mount_old(&mut cluster, 1);
    cluster.mount(2, OPTIONS);
    until("the old node objects", WAIT_MAX, || {
        service(&old, "list", &cluster.dir(1), &[]).stderr.contains("newer release")
    });
    cluster.take(0).umount();
    cluster.await_owner("app", 2);
    await_start(2);
    let log = std::fs::read_to_string(&log).unwrap().replace("node", "");
    let mut owners: Vec<&str> = log.lines().collect();
    // A node of late 0.1.0 stops a service for any edit, and then competes for it.
    owners.dedup();
    assert_eq!(owners.join(" "), "0 1 0 2 1 0 2");
    cluster.end();
}

#[test]
fn baseline_node_of_0_4_blocks_unmanage_and_never_starts_a_service_that_is_unmanaged() {
    const OPTIONS: &str = "services,dead_after=120";
    need::root_and_fuse();
    let (old, new) = (released::program("823cf860"), need::lunfs());
    let _watchdog = Watchdog::minutes("service upgrade", 10);
    let mut cluster = ServiceCluster::new("service-unmanaged", 2);
    let mount_old = |cluster: &mut ServiceCluster| {
        let options = format!("{},{OPTIONS}", cluster.identity(1));
        let mount =
            cluster.hosts()[1].inside(|| Mount::foreground_of(&old, cluster.volume(), &cluster.dir(1), &options));
        cluster.put(1, mount);
    };
    // The old node can return for a minute, after which the volume would be marked as in use.
    mount_old(&mut cluster);
    cluster.mount(0, OPTIONS);
    cluster.take(1).umount();
    let log = cluster.path("log");
    let script = r#"echo "$LUNFS_NODE" >>"$0"; exec sleep 600"#;
    let arguments = ["app", "--nodes", "node1,node0", "--", "sh", "-c", script, log.to_str().unwrap()];
    service(new, "add", &cluster.dir(0), &arguments).ok();
    service(new, "unmanage", &cluster.dir(0), &["app"]).ok();
    service(new, "add", &cluster.dir(0), &["other", "--", "sleep", "600"]).ok();

    // The old node has the higher priority.
    mount_old(&mut cluster);
    // It could end the handover of a removal, and would then rewrite the catalog.
    assert!(service(new, "rm", &cluster.dir(0), &["other"]).status_is(&[1]).stderr.contains("app is unmanaged"));
    let listed = service(&old, "list", &cluster.dir(1), &[]).ok().stdout;
    assert!(listed.contains("running") && listed.contains("node0") && !listed.contains("problems"), "{listed}");
    cluster.take(0).umount();
    until("the old node leaves it stopped", WAIT_MAX, || {
        service(&old, "list", &cluster.dir(1), &[]).stdout.contains("disabled")
    });
    cluster.mount(0, OPTIONS);
    assert_eq!(std::fs::read_to_string(&log).unwrap(), "node0\n");

    service(new, "manage", &cluster.dir(0), &["app"]).ok();
    cluster.await_owner("app", 1);
    let refused = service(new, "unmanage", &cluster.dir(0), &["app"]).status_is(&[1]);
    assert!(refused.stderr.contains("upgrade node1"), "{}", refused.text());
    cluster.end();
}
