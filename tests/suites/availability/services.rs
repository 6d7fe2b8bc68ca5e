//! `lunfs service` on real mounts, each in a network namespace of its own.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::ErrorKind;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;

use lunfs_tests::command::{run, until};
use lunfs_tests::mount::{Mount, process_state};
use lunfs_tests::need;
use lunfs_tests::services::{FLOATING_V4, ServiceCluster, WAIT_MAX, signal};
use lunfs_tests::volume::{Volume, binary_named};
use lunfs_tests::watchdog::Watchdog;
use rustix::process::{Pid, Signal, getpriority_process};

const ADDRESS: &str = "192.0.2.80/24";
/// Daemonizes, keeps the mount busy, and appends its node, its supervisor and its own process to the file `$0`.
const DAEMON: &str = r#"cd "$LUNFS_MOUNT"; setsid sleep 600 & echo "$LUNFS_NODE $PPID $!" >>"$0""#;

/// One start of [`DAEMON`].
#[derive(Debug)]
struct Start {
    node: String,
    supervisor: u32,
    process: u32,
}

impl Start {
    fn is_alive(&self) -> bool {
        !matches!(process_state(self.process), None | Some('Z'))
    }
}

fn starts(cluster: &ServiceCluster) -> Vec<Start> {
    let parse = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        Start { node: words[0].to_owned(), supervisor: words[1].parse().unwrap(), process: words[2].parse().unwrap() }
    };
    std::fs::read_to_string(cluster.path("starts")).unwrap_or_default().lines().map(parse).collect()
}

/// Waits for the start with this index. A service counts as running before its shell has recorded the start.
#[track_caller]
fn await_start(cluster: &ServiceCluster, index: usize) -> Start {
    until(&format!("start {index} is recorded"), WAIT_MAX, || starts(cluster).len() > index);
    starts(cluster).remove(index)
}

#[track_caller]
fn assert_started_on(cluster: &ServiceCluster, nodes: &[&str]) {
    await_start(cluster, nodes.len() - 1);
    assert_eq!(starts(cluster).into_iter().map(|start| start.node).collect::<Vec<_>>(), nodes);
}

fn mounted(name: &str, options: &[&str]) -> (Watchdog, ServiceCluster) {
    let watchdog = Watchdog::minutes("services", 5);
    let mut cluster = ServiceCluster::new(name, options.len());
    options.iter().enumerate().for_each(|(node, options)| cluster.mount(node, options));
    (watchdog, cluster)
}

/// Adds [`DAEMON`] as the service `app`, with the floating address.
fn add_daemon(cluster: &ServiceCluster, flags: &[&str]) {
    let starts = cluster.path("starts");
    let command = ["--address", ADDRESS, "--", "sh", "-c", DAEMON, starts.to_str().unwrap()];
    cluster.command("add", 0, &[&["app"], flags, &command].concat()).ok();
}

fn status(cluster: &ServiceCluster, node: usize) -> String {
    run(need::lunfs(), ["status".as_ref(), cluster.dir(node).as_os_str()]).ok().stdout
}

/// Whether a host on the segment has `address`, and refuses node0 a connection to a closed port.
fn is_refused(cluster: &ServiceCluster, address: &str) -> bool {
    let connected = cluster.hosts()[0].inside(|| TcpStream::connect((address, 9)));
    connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[test]
fn apache_stays_up_while_five_nodes_fail_one_by_one() {
    let _watchdog = Watchdog::minutes("failover", 10);
    for (event, outage) in lunfs_tests::failover::run("lease=2,dead_after=4") {
        println!("{event}: {:.2} s without service", outage.as_secs_f64());
    }
}

#[test]
fn commands_place_a_service_only_on_nodes_that_allow_it() {
    let (_watchdog, mut cluster) = mounted("service-commands", &["rw", "rw", "rw"]);
    add_daemon(&cluster, &["--nodes", "node0,node1,node2", "--no-failback"]);
    assert!(status(&cluster, 0).contains("DEGRADED, service app is not running"));
    assert!(starts(&cluster).is_empty());
    for node in [2, 1] {
        cluster.take(node).umount();
        cluster.mount(node, "services");
        cluster.await_owner("app", 2);
    }
    assert_started_on(&cluster, &["node2"]);
    until("node1 has seen the owner", WAIT_MAX, || cluster.report(1, "app")["node"] == "node2");
    let listed = status(&cluster, 0);
    let row = ["app", "running", "node2", ADDRESS];
    assert!(listed.contains("HEALTHY") && listed.lines().any(|line| line.split_whitespace().eq(row)), "{listed}");

    assert!(cluster.command("move", 0, &["app", "node0"]).status_is(&[1]).stderr.contains("-o services"));
    assert!(cluster.command("move", 0, &["app", "node1"]).ok().stdout.contains("node1"));
    assert!(cluster.has_address(1, FLOATING_V4) && !cluster.has_address(2, FLOATING_V4));
    assert_started_on(&cluster, &["node2", "node1"]);
    cluster.command("disable", 0, &["app"]).ok();
    assert!(!cluster.has_address(1, FLOATING_V4) && !starts(&cluster).iter().any(Start::is_alive));
    assert_eq!(cluster.report(2, "app")["state"], "disabled");
    cluster.command("enable", 2, &["app"]).ok();
    assert_started_on(&cluster, &["node2", "node1", "node1"]);
    cluster.command("rm", 0, &["app"]).ok();
    assert!(cluster.report(1, "app").is_null() && !starts(&cluster).iter().any(Start::is_alive));
    cluster.end();
}

#[test]
fn bad_definitions_and_other_users_change_nothing() {
    let (_watchdog, cluster) = mounted("service-refusals", &["services"]);
    let injected = cluster.path("injected");
    let word = format!("; touch {0} $(touch {0})", injected.display());
    let script = r#"printf %s "$1" >"$LUNFS_MOUNT/$LUNFS_SERVICE"; exec sleep 600"#;
    cluster.command("add", 0, &["app", "--address", ADDRESS, "--", "sh", "-c", script, "secret", &word]).ok();
    until("the argument arrives", WAIT_MAX, || {
        std::fs::read(cluster.dir(0).join("app")).is_ok_and(|read| read == word.as_bytes())
    });
    assert!(!injected.exists());

    let before = cluster.command("list", 0, &["--json"]).ok().stdout;
    let own = format!("{}/24", cluster.hosts()[0].address());
    for client in ["192.0.2.1", "2001:db8::1"] {
        until("the link to the client is up", WAIT_MAX, || is_refused(&cluster, client));
    }
    // The kernel solicits neighbours from its link-local address, which is tentative for a second or two.
    until("duplicate address detection has ended", WAIT_MAX, || {
        cluster.hosts()[0].inside(|| run("ip", ["-6", "address", "show", "tentative"]).ok().stdout.is_empty())
    });
    for (arguments, reason) in [
        (&["app", "--", "true"][..], "already exists"),
        (&["a/b", "--", "true"], "invalid service name"),
        (&["b", "--address", "192.0.2.9", "--", "true"], "ADDRESS/PREFIX"),
        (&["b", "--address", ADDRESS, "--", "true"], "belongs to service app"),
        (&["b", "--address", &own, "--", "true"], "belongs to node node0"),
        (&["b", "--address", "192.0.2.10/24", "--", "true"], "already configured on this host"),
        (&["b", "--address", "192.0.2.1/24", "--", "true"], "in use by another host"),
        (&["b", "--address", "2001:db8::1/64", "--", "true"], "in use by another host"),
        (&["b", "--address", "192.0.2.81/2", "--", "true"], "use /24"),
        (&["b", "--address", "203.0.113.81/24", "--", "true"], "in no subnet"),
        (&["b", "--check", "crul-missing -f", "--", "true"], "crul-missing, is not found"),
        (&["b", "--nodes", "x,x", "--", "true"], "listed twice"),
        (&["b", "--check", "https://localhost/", "--", "true"], "curl"),
        (&["b", "--unit", "web*"], "invalid unit name"),
        (&["b", "--unit", "web", "--", "true"], "cannot be used with"),
        (&["b"], "required"),
        (&["b"], "<SPEC> <NAME> -- <COMMAND>"),
    ] {
        let refused = cluster.command("add", 0, arguments).status_is(&[1, 2]);
        assert!(refused.stderr.contains(reason), "{arguments:?}: {}", refused.text());
    }
    assert!(cluster.command("rm", 0, &["b"]).status_is(&[1]).stderr.contains("no service is called"));

    need::tools(&["setpriv", "setfattr"]);
    let (lunfs, dir) = (cluster.path("lunfs"), cluster.dir(0));
    std::fs::copy(need::lunfs(), &lunfs).unwrap();
    std::fs::set_permissions(&dir, Permissions::from_mode(0o777)).unwrap();
    let (lunfs, dir) = (lunfs.to_str().unwrap(), dir.to_str().unwrap());
    let as_user =
        |words: &[&str]| run("setpriv", [&["--reuid=1234", "--regid=1234", "--clear-groups"], words].concat());
    assert!(as_user(&[lunfs, "service", "rm", dir, "app"]).status_is(&[1]).stderr.contains("only root"));
    as_user(&["setfattr", "-n", "trusted.lunfs.services", "-v", "{}", dir]).status_is(&[1]);
    let listed = as_user(&[lunfs, "service", "list", dir]).ok().stdout;
    assert!(listed.contains("running") && !listed.contains("secret"), "{listed}");
    assert_eq!(cluster.command("list", 0, &["--json"]).ok().stdout, before);
    cluster.end();
}

#[test]
fn a_failing_service_is_restarted_and_then_relocated() {
    let (_watchdog, cluster) = mounted("service-failures", &["services", "services"]);
    let sick = cluster.path("sick");
    add_daemon(&cluster, &["--nodes", "node0,node1", "--check", &format!("! rm {}", sick.display())]);
    let first = await_start(&cluster, 0);
    // The check fails three times in a row.
    until("the check restarts the service", WAIT_MAX, || {
        File::create(&sick).unwrap();
        !first.is_alive()
    });
    std::fs::remove_file(&sick).ok();
    for count in [2, 3] {
        until("the service is restarted", WAIT_MAX, || starts(&cluster).len() == count);
        signal(starts(&cluster)[count - 1].process, Signal::KILL);
    }
    cluster.await_owner("app", 1);
    await_start(&cluster, 3);
    assert!(status(&cluster, 1).contains("on node0, the program exited"));
    cluster.command("enable", 1, &["app"]).ok();
    assert_started_on(&cluster, &["node0", "node0", "node0", "node1", "node0"]);

    let failed = cluster.command("add", 0, &["missing", "--force", "--", "/nonexistent"]).status_is(&[1]);
    assert!(failed.stderr.contains("cannot execute /nonexistent"), "{}", failed.text());
    let own = ["own", "--force", "--nodes", "node0", "--address", "192.0.2.10/24", "--", "true"];
    let failed = cluster.command("add", 0, &own);
    assert!(failed.status_is(&[1]).stderr.contains("already has the address"));
    assert!(cluster.has_address(0, "192.0.2.10"));
    cluster.end();
}

#[test]
fn add_warns_of_an_unknown_node_and_accepts_an_address_that_a_peer_has_released() {
    let (_watchdog, cluster) = mounted("service-warnings", &["services", "services"]);
    for address in [ADDRESS, "192.0.2.80/32"] {
        let added =
            cluster.command("add", 0, &["app", "--nodes", "nod0,node1", "--address", address, "--", "sleep", "600"]);
        let warnings = added.ok().stderr;
        // The test may run in a cloud.
        let count = warnings.lines().filter(|line| !line.contains("gratuitous ARP")).count();
        assert!(warnings.contains("no mounted node is called nod0") && count == 1, "{warnings}");
        // The refusal leaves a neighbour entry on node0, which is outdated in the next round.
        until("node1 replies", WAIT_MAX, || is_refused(&cluster, FLOATING_V4));
        cluster.command("rm", 0, &["app"]).ok();
    }
    cluster.end();
}

#[test]
fn add_reports_a_check_that_never_passes_after_the_first_start() {
    let (_watchdog, cluster) = mounted("service-wrong-check", &["services"]);
    let failed = cluster.command("add", 0, &["app", "--check", "echo wrong port; false", "--", "sleep", "600"]);
    let messages = failed.status_is(&[1]).stderr;
    for part in ["waiting for the health check", "is not ready: on node0", "last output: wrong port"] {
        assert!(messages.contains(part), "{messages}");
    }
    cluster.end();
}

#[test]
fn a_failed_unmount_resumes_the_service() {
    let (_watchdog, cluster) = mounted("service-busy", &["services"]);
    add_daemon(&cluster, &[]);
    let first = await_start(&cluster, 0);
    let open = File::open(cluster.dir(0)).unwrap();
    run(binary_named("umount.lunfs"), [cluster.dir(0)]).status_is(&[32]);
    assert!(!first.is_alive());
    cluster.await_owner("app", 0);
    drop(open);
    cluster.end();
}

#[test]
fn a_service_dies_with_its_supervisor_even_without_the_daemon() {
    let options = "services,lease=2";
    let (_watchdog, mut cluster) = mounted("service-supervisor", &[options]);
    add_daemon(&cluster, &[]);
    signal(await_start(&cluster, 0).supervisor, Signal::KILL);
    until("the service is restarted", WAIT_MAX, || starts(&cluster).len() == 2);
    assert!(!starts(&cluster)[0].is_alive());

    // A single node is never fenced, so only the kernel is left to act.
    for fault in [Signal::KILL, Signal::STOP] {
        cluster.await_owner("app", 0);
        until("the start is recorded", WAIT_MAX, || starts(&cluster).last().is_some_and(Start::is_alive));
        let start = starts(&cluster).pop().unwrap();
        signal(start.supervisor, Signal::STOP);
        signal(cluster.daemon(0), fault);
        signal(start.supervisor, fault);
        until("the service is dead", WAIT_MAX, || !start.is_alive());
        until("the address has expired", WAIT_MAX, || !cluster.has_address(0, FLOATING_V4));
        cluster.take(0).kill();
        cluster.mount(0, options);
    }
    cluster.end();
}

#[test]
fn missed_deadlines_do_not_count_toward_the_restart_limit() {
    let (_watchdog, cluster) = mounted("service-deadline", &["services,lease=1,dead_after=2"; 2]);
    // It does not daemonize: a supervisor that is stopped at once would not know the new process group yet.
    let (script, log) = (r#"echo "$LUNFS_NODE $PPID $$" >>"$0"; exec sleep 600"#, cluster.path("starts"));
    cluster.command("add", 0, &["app", "--nodes", "node0,node1", "--", "sh", "-c", script, log.to_str().unwrap()]).ok();
    for count in 1..=3 {
        signal(await_start(&cluster, count - 1).supervisor, Signal::STOP);
        until("the service is restarted", WAIT_MAX, || starts(&cluster).len() > count);
    }
    let report = cluster.report(0, "app");
    assert!(report["node"] == "node0" && report.get("failures").is_none(), "{report}");
    cluster.end();
}

#[test]
fn status_does_not_call_the_service_of_a_hung_owner_stopped() {
    let (_watchdog, cluster) = mounted("service-hung-owner", &["services,dead_after=120"; 2]);
    add_daemon(&cluster, &["--nodes", "node0,node1"]);
    signal(cluster.daemon(0), Signal::STOP);
    until("node0 has missed heartbeats", WAIT_MAX, || status(&cluster, 1).contains("node node0 is not responding"));
    let listed = status(&cluster, 1);
    signal(cluster.daemon(0), Signal::CONT);
    assert!(listed.lines().any(|line| line.split_whitespace().eq(["app", "unknown", "-", ADDRESS])), "{listed}");
    assert!(listed.contains("no reply from node0") && !listed.contains("UDP"), "{listed}");
    cluster.end();
}

#[test]
fn status_of_a_dead_mount_is_failed_although_the_other_nodes_are_healthy() {
    let (_watchdog, mut cluster) = mounted("service-dead-mount", &["rw", "rw"]);
    cluster.take(1).kill();
    until("node1 is recovered", WAIT_MAX, || status(&cluster, 0).contains("node node1 failed and is offline"));
    let headline = format!("{}: FAILED", cluster.dir(1).display());
    let named = run(need::lunfs(), ["status".as_ref(), cluster.dir(1).as_os_str()]).status_is(&[1]);
    assert!(named.stdout.starts_with(&headline), "{}", named.text());
    cluster.mount(1, "rw");
    assert!(!status(&cluster, 1).contains("FAILED"));
    cluster.end();
}

#[test]
fn another_volume_does_not_advertise_a_floating_address() {
    let (_watchdog, cluster) = mounted("service-two-volumes", &["services"]);
    add_daemon(&cluster, &[]);
    let volume = Volume::make(cluster.path("other.img"), "256M", &["-j", "2", "-J", "8"]);
    let mount = cluster.hosts()[0].inside(|| Mount::foreground(&volume, &cluster.path("other"), "rw"));
    let listed = || run(need::lunfs(), ["status".as_ref(), mount.dir().as_os_str()]).stdout;
    until("the node is listed", WAIT_MAX, || listed().contains("192.0.2.10:"));
    assert!(!listed().contains(FLOATING_V4), "{}", listed());
    mount.umount();
    cluster.end();
}

#[test]
fn help_and_status_name_dead_after() {
    let (_watchdog, cluster) = mounted("service-dead-after", &["dead_after=9"]);
    assert!(run(need::lunfs(), ["mount", "--help"]).ok().stdout.contains("dead_after=SECONDS"));
    until("status shows it", WAIT_MAX, || {
        status(&cluster, 0).lines().any(|line| line.split_whitespace().eq(["dead", "after", "ms", "9000"]))
    });
    cluster.end();
}

#[test]
fn the_daemon_and_the_supervisor_have_priority_over_the_service() {
    let (_watchdog, cluster) = mounted("service-priority", &["services"]);
    add_daemon(&cluster, &[]);
    let nice = |thread: u32| getpriority_process(Pid::from_raw(thread.cast_signed()));
    let start = await_start(&cluster, 0);
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.daemon(0))).unwrap();
    let threads = threads.map(|thread| thread.unwrap().file_name().to_str().unwrap().parse().unwrap());
    let values: BTreeSet<i32> = threads.chain([start.supervisor]).flat_map(nice).collect();
    assert_eq!((values, nice(start.process)), ([-15].into(), Ok(0)));
    cluster.end();
}

#[test]
fn a_peer_on_the_same_host_waits_for_the_supervisor_of_a_killed_daemon() {
    let (_watchdog, mut cluster) = mounted("service-same-host", &["services", "services"]);
    // The service records whether its predecessor is still alive, which the stopped supervisor allows for seconds.
    let script = r#"flock -n 9 || echo twice >>"$0"; echo "$LUNFS_NODE $PPID $$" >>"$0"; exec sleep 600"#;
    let (script, starts_path) = (format!(r#"exec 9>"$0.lock"; {script}"#), cluster.path("starts"));
    let command = ["sh", "-c", &script, starts_path.to_str().unwrap()];
    cluster.command("add", 0, &[&["app", "--nodes", "node0,node1", "--"][..], &command].concat()).ok();
    signal(await_start(&cluster, 0).supervisor, Signal::STOP);
    cluster.take(0).kill();
    cluster.await_owner("app", 1);
    assert!(!std::fs::read_to_string(&starts_path).unwrap().contains("twice"));
    assert_started_on(&cluster, &["node0", "node1"]);
    cluster.end();
}
