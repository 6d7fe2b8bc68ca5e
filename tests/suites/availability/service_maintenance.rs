//! `lunfs service unmanage` and `manage`, under real systemd managers.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use lunfs_tests::command::until;
use lunfs_tests::services::{WAIT_MAX, signal};
use lunfs_tests::systemd::SystemdCluster;
use lunfs_tests::watchdog::Watchdog;
use rustix::process::Signal;

const DB: &str = "db.service";
const WEB: &str = "web.service";
/// Logs each start.
const UNIT: &str = "[Service]\nExecStartPre=/bin/sh -c 'echo %p >>LOG'\nExecStart=/bin/sleep 600\n";

/// Two nodes. The first runs the service `db`, whose check passes while the file `unhealthy` does not exist.
fn with_db(name: &str) -> (Watchdog, SystemdCluster) {
    let watchdog = Watchdog::minutes("maintenance", 5);
    let mut cluster = SystemdCluster::new(name, 2);
    for unit in [DB, WEB] {
        cluster.add_unit(unit, &UNIT.replace("LOG", cluster.path("starts").to_str().unwrap()));
    }
    (0..2).for_each(|node| cluster.boot(node, "", "dead_after=120"));
    let [checks, unhealthy] = ["checks", "unhealthy"].map(|name| cluster.path(name).display().to_string());
    let check = format!("echo >>{checks}; test ! -e {unhealthy}");
    let settings = ["--check", &check, "--check-interval", "0.2", "--start-timeout", "10"];
    cluster.service(0, "add", &[&["db", "--nodes", "n1,n2", "--unit", DB], &settings[..]].concat()).ok();
    (watchdog, cluster)
}

fn starts(cluster: &SystemdCluster) -> String {
    std::fs::read_to_string(cluster.path("starts")).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

fn status(cluster: &SystemdCluster, node: usize) -> String {
    cluster.run(node, &["lunfs", "status", &cluster.dir()]).stdout
}

fn await_ready(cluster: &SystemdCluster, is_ready: bool) {
    until(&format!("ready is {is_ready}"), WAIT_MAX, || cluster.report(1, "db")["ready"] == is_ready);
}

fn assert_start_is_skipped(cluster: &SystemdCluster, node: usize) {
    cluster.run(node, &["systemctl", "start", DB]);
    assert!(cluster.processes(node, DB).is_empty());
}

#[test]
fn the_operator_stops_and_starts_an_unmanaged_unit_on_its_owner_only() {
    let (_watchdog, cluster) = with_db("unmanaged");
    let oracle = cluster.watch_overlap(DB);
    cluster.service(0, "add", &["web", "--after", "db", "--unit", WEB]).ok();
    assert!(cluster.service(1, "unmanage", &["db"]).ok().stdout.contains("unmanaged"));
    cluster.run(0, &["systemctl", "stop", DB]).ok();
    await_ready(&cluster, false);
    assert_start_is_skipped(&cluster, 1);
    let shown = status(&cluster, 1);
    assert!(shown.contains("HEALTHY, 2 nodes; 2 services are unmanaged"), "{shown}");
    assert!(shown.contains("Service db is unmanaged, and stopped or not ready on n1"), "{shown}");
    assert_eq!(cluster.report(0, "web")["state"], "unmanaged");
    for refused in [
        cluster.service(1, "move", &["web", "n2"]),
        cluster.service(1, "rm", &["web"]),
        cluster.service(1, "disable", &["db"]),
        cluster.run(1, &["lunfs", "standby", &cluster.dir(), "n1"]),
    ] {
        assert!(refused.status_is(&[1]).stderr.contains("is unmanaged"));
    }

    // Three failed checks in a row restart a managed service.
    cluster.run(0, &["systemctl", "start", DB]).ok();
    await_ready(&cluster, true);
    cluster.write("unhealthy", "");
    let checks = || std::fs::metadata(cluster.path("checks")).unwrap().len();
    let before = checks();
    until("the check has failed often", WAIT_MAX, || checks() > before + 10);
    await_ready(&cluster, false);
    std::fs::remove_file(cluster.path("unhealthy")).unwrap();

    // The hand-back of a group that runs restarts nothing, and that of a stopped one keeps the start order.
    cluster.service(1, "manage", &["web"]).ok();
    assert_eq!(starts(&cluster), "db web db");
    cluster.service(0, "unmanage", &["web"]).ok();
    cluster.run(0, &["systemctl", "stop", WEB, DB]).ok();
    cluster.service(0, "manage", &["db"]).ok();
    assert_eq!(starts(&cluster), "db web db db web");
    assert!(status(&cluster, 1).contains("HEALTHY, 2 nodes\n"));

    cluster.run(0, &["systemctl", "stop", DB]).ok();
    until("the service is restarted", WAIT_MAX, || starts(&cluster) == "db web db db web db web");
    assert_eq!(oracle.end(), [0]);
    cluster.service(0, "disable", &["db"]).ok();
    cluster.end();
}

#[test]
fn an_unmanaged_unit_ends_with_its_owners_daemon_and_starts_nowhere_until_the_hand_back() {
    let (_watchdog, cluster) = with_db("unmanaged-owner");
    let oracle = cluster.watch_overlap(DB);
    let restart = || _ = cluster.run(0, &["lunfs", "restart", &cluster.dir()]).ok();
    let crash = || signal(cluster.daemon(0), Signal::KILL);
    let unmount = || _ = cluster.run(0, &["umount.lunfs", &cluster.dir()]).ok();
    for fault in [&restart as &dyn Fn(), &crash, &unmount] {
        cluster.service(1, "move", &["db", "n1"]).ok();
        cluster.service(1, "unmanage", &["db"]).ok();
        // This instance is one that the supervisor has not started.
        cluster.run(0, &["systemctl", "stop", DB]).ok();
        cluster.run(0, &["systemctl", "start", DB]).ok();
        await_ready(&cluster, true);
        let before = starts(&cluster);
        fault();
        until("the unit has ended", WAIT_MAX, || cluster.processes(0, DB).is_empty());
        until("status reports that, and nothing else", WAIT_MAX, || {
            status(&cluster, 1).contains("DEGRADED, service db is unmanaged and not running\n")
        });
        assert_eq!(cluster.report(1, "db")["state"], "stopped");
        (0..2).for_each(|node| assert_start_is_skipped(&cluster, node));
        assert_eq!(starts(&cluster), before);
        assert!(cluster.service(1, "manage", &["db"]).ok().stdout.contains("running"));
    }
    assert_eq!(oracle.end().last(), Some(&1));
    cluster.service(1, "disable", &["db"]).ok();
    assert!(cluster.service(1, "unmanage", &["db"]).status_is(&[1]).stderr.contains("is disabled"));
    cluster.run(1, &["umount.lunfs", &cluster.dir()]).ok();
}
