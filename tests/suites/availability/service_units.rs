//! Services that are systemd units, under real systemd managers.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::symlink;

use lunfs_tests::command::until;
use lunfs_tests::services::{WAIT_MAX, signal};
use lunfs_tests::systemd::SystemdCluster;
use lunfs_tests::watchdog::Watchdog;
use rustix::process::Signal;

/// Like Debian's postgresql.service, it has no process, and stops before the server does.
const WRAPPER: &str =
    "[Unit]\nWants=server.service\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true\n";
const PART: &str = "[Unit]\nPartOf=wrapper.service\nBefore=wrapper.service\n";
const SLEEP: &str = "[Service]\nExecStart=/bin/sleep 600\n";
const SERVER: &str = "server.service";

/// `DIR` in a unit stands for the mount point.
fn booted(name: &str, count: usize, options: &str, units: &[(&str, &str)]) -> (Watchdog, SystemdCluster) {
    let watchdog = Watchdog::minutes("units", 5);
    let mut cluster = SystemdCluster::new(name, count);
    units.iter().for_each(|(name, text)| cluster.add_unit(name, &text.replace("DIR", &cluster.dir())));
    (0..count).for_each(|node| cluster.boot(node, "", options));
    (watchdog, cluster)
}

fn add(cluster: &SystemdCluster, unit: &str, flags: &[&str]) {
    cluster.service(0, "add", &[&["app", "--nodes", "n1,n2", "--unit", unit], flags].concat()).ok();
}

/// Runs `fault` on the server's process, and waits until that is dead and the service runs again.
fn replace_server(cluster: &SystemdCluster, node: usize, fault: impl FnOnce(u32)) {
    let old = cluster.processes(node, SERVER)[0];
    fault(old);
    until("the server is replaced", WAIT_MAX, || {
        let processes = cluster.processes(node, SERVER);
        !processes.is_empty() && !processes.contains(&old)
    });
    cluster.await_owner("app", node);
}

/// Waits until the manager of the first node sleeps in a request to the volume.
fn await_blocked_manager(cluster: &SystemdCluster) {
    let channel = format!("/proc/{}/wchan", cluster.manager(0));
    until("the manager waits for the volume", WAIT_MAX, || {
        std::fs::read_to_string(&channel).is_ok_and(|it| it.contains("request_wait_answer") || it.contains("fuse"))
    });
}

#[test]
fn a_condition_waits_for_a_blocked_volume_and_doctor_lists_its_unit() {
    let (_watchdog, cluster) = booted("unit-condition", 2, "dead_after=120", &[]);
    let dir = cluster.dir();
    let bash = |node: usize, script: &str| cluster.run(node, &["bash", "-ec", script, &dir]);
    let prepare = r#"echo rows >"$0/table"; lunfs sync "$0"
        install -D "$(type -P stat)" /run/system-generators/systemd-fstab-generator
        printf '%s\n' [Unit] "ConditionPathExists=|!$0/table" "ConditionPathIsDirectory=|!$0" [Service] Type=oneshot \
            'ExecStart=/bin/touch /run/set-up' >/run/systemd/system/setup.service"#;
    bash(0, prepare).ok();

    let image = cluster.network().volume().image().to_owned();
    let (peer, away) = (cluster.daemon(1), cluster.path("away.img"));
    let start_while_blocked = |unblock: &dyn Fn()| {
        std::thread::scope(|scope| {
            let start = scope.spawn(|| cluster.run(0, &["systemctl", "start", "setup"]));
            await_blocked_manager(&cluster);
            // This request is younger than the manager's, so both have reached any limit once it has failed.
            let generator = bash(0, r#"while timeout -s KILL 30 /run/system-generators/* "$0"; do sleep 0.1; done"#);
            unblock();
            assert!(generator.stderr.contains("timed out"), "{}", generator.text());
            start.join().unwrap().ok();
        });
        assert_eq!(bash(0, "test -e /run/set-up").status, 1, "the setup has run over existing data");
    };
    bash(1, r#"touch "$0/other""#).ok();
    signal(peer, Signal::STOP);
    start_while_blocked(&|| signal(peer, Signal::CONT));

    let daemon = cluster.daemon(0);
    bash(1, r#"touch "$0/another""#).ok();
    std::fs::rename(&image, &away).unwrap();
    signal(daemon, Signal::KILL);
    start_while_blocked(&|| std::fs::rename(&away, &image).unwrap());

    let findings = cluster.run(0, &["lunfs", "doctor", &dir]).stdout;
    assert!(findings.contains(&format!("setup.service: ConditionPathExists=|!{dir}/table")), "{findings}");
    cluster.end();
}

#[test]
fn a_move_waits_for_all_units_that_stop_with_the_named_one() {
    let slow = format!("{SLEEP}ExecStop=/bin/sh -c 'sleep 1; echo %n >>DIR/stopped'\n");
    let server = format!("{PART}Wants=bound.service\n{slow}");
    // A member of a member, whose processes systemd does not kill.
    let bound = format!("[Unit]\nBindsTo=server.service\nBefore=server.service\n{slow}KillMode=none\n");
    let optional = format!("{PART}{SLEEP}");
    let units =
        [("wrapper.service", WRAPPER), (SERVER, &server), ("bound.service", &bound), ("job.service", &optional)];
    let (_watchdog, cluster) = booted("unit-move", 2, "", &units);
    let oracles = [SERVER, "bound.service"].map(|unit| cluster.watch_overlap(unit));
    add(&cluster, "wrapper", &[]);
    // A member that does not start with the service may come and go.
    let before = cluster.processes(0, SERVER);
    for action in ["start", "stop", "start"] {
        cluster.run(0, &["systemctl", action, "job"]).ok();
    }
    assert_eq!(cluster.processes(0, SERVER), before);
    cluster.service(0, "move", &["app", "n2"]).ok();
    assert_eq!(oracles.map(|oracle| oracle.end()), [[0, 1], [0, 1]]);
    assert!(cluster.processes(0, "job.service").is_empty());
    let stopped = cluster.run(1, &["cat", &format!("{}/stopped", cluster.dir())]).ok().stdout;
    assert_eq!(stopped, "server.service\nbound.service\n");
    cluster.service(0, "disable", &["app"]).ok();
    cluster.end();
}

#[test]
fn a_unit_belongs_to_one_service_also_as_a_member_of_another_unit() {
    let server = format!("{PART}{SLEEP}");
    let (_watchdog, cluster) = booted("unit-shared", 2, "", &[("wrapper.service", WRAPPER), (SERVER, &server)]);
    let oracle = cluster.watch_overlap(SERVER);
    add(&cluster, "wrapper", &[]);
    let second =
        |cluster: &SystemdCluster, unit: &str| cluster.service(1, "add", &["second", "--nodes", "n2", "--unit", unit]);
    let refusal = second(&cluster, "server").status_is(&[1]).stderr;
    assert!(
        refusal.contains("server.service would belong to both") && cluster.report(0, "second").is_null(),
        "{refusal}"
    );
    // The units can also come to overlap after the definition.
    second(&cluster, "later").status_is(&[1]);
    cluster.service(1, "add", &["second", "--force", "--nodes", "n2", "--unit", "later"]).status_is(&[1]);
    cluster.add_unit("later.service", &WRAPPER.replace("Wants", "PropagatesStopTo=server.service\nWants"));
    cluster.run(1, &["systemctl", "daemon-reload"]).ok();
    let refusal = cluster.service(1, "enable", &["second"]).status_is(&[1]).stderr;
    assert!(refusal.contains("would belong to both"), "{refusal}");
    assert_eq!(oracle.end(), [0]);
    cluster.service(0, "disable", &["app"]).ok();
    cluster.end();
}

#[test]
fn a_unit_that_takes_the_network_or_the_volume_with_it_is_never_stopped() {
    let link = format!("[Unit]\nBefore=network.target\nRequires=base.service\n{SLEEP}");
    let units = [("link.service", link.as_str()), ("base.service", SLEEP), ("later.service", SLEEP)];
    let (_watchdog, cluster) = booted("unit-foundation", 2, "", &units);
    cluster.run(1, &["systemctl", "start", "link"]).ok();
    let mount = cluster.run(1, &["systemd-escape", "--path", "--suffix=mount", &cluster.dir()]).ok().stdout;
    for unit in ["link", "base", mount.trim()] {
        let refusal = cluster.service(1, "add", &["app", "--force", "--unit", unit]).status_is(&[1]).stderr;
        assert!(refusal.contains("never starts or stops it") && cluster.report(0, "app").is_null(), "{refusal}");
    }
    // A stored definition: its unit is a foundation only on the second node.
    cluster.run(1, &["systemctl", "start", "later"]).ok();
    let order =
        "mkdir -p /run/systemd/system/later.service.d && cd $_ && printf '[Unit]\nBefore=network.target' >a.conf";
    cluster.run(1, &["bash", "-c", &format!("{order} && systemctl daemon-reload")]).ok();
    let before = cluster.processes(1, "later.service");
    cluster.service(0, "add", &["app", "--nodes", "n2", "--unit", "later"]).status_is(&[1]);
    let status = cluster.run(1, &["lunfs", "status", &cluster.dir()]).text();
    assert!(status.contains("never starts or stops it"), "{status}");
    cluster.service(0, "rm", &["app"]).ok();
    assert!(!before.is_empty() && cluster.processes(1, "later.service") == before);
    cluster.run(1, &["systemctl", "stop", "later", "base"]).ok();
    cluster.end();
}

#[test]
fn crashes_of_a_member_count_although_the_unit_asks_for_restarts() {
    let server = format!("{PART}{SLEEP}Restart=always\nRestartSec=0\n");
    let (_watchdog, cluster) = booted("unit-crash", 2, "", &[("wrapper.service", WRAPPER), (SERVER, &server)]);
    add(&cluster, "wrapper", &[]);
    // A package upgrade restarts the unit, which is not a failure.
    replace_server(&cluster, 0, |_| _ = cluster.run(0, &["systemctl", "restart", "wrapper"]).ok());
    for _ in 0..2 {
        replace_server(&cluster, 0, |server| signal(server, Signal::KILL));
    }
    signal(cluster.processes(0, SERVER)[0], Signal::KILL);
    cluster.await_owner("app", 1);
    let report = cluster.service(0, "list", &[]).text();
    assert!(report.contains("unit server.service is failed (signal)"), "{report}");
    assert!(cluster.processes(0, SERVER).is_empty());
    cluster.end();
}

#[test]
fn a_unit_without_processes_fails_and_names_the_unit_to_use() {
    let hanging = "[Service]\nType=notify\nExecStart=/bin/sleep 600\n";
    let units = [("wrapper.service", WRAPPER), (SERVER, SLEEP), ("hanging.service", hanging)];
    let (_watchdog, cluster) = booted("unit-empty", 1, "", &units);
    for (flags, message) in [
        (&["--unit", "wrapper"][..], "has no process, and neither has a unit that stops with it; name server.service"),
        (&["--unit", "missing"], "missing.service not found"),
        (&["--unit", "hanging", "--start-timeout", "1"], "did not start within 1 s"),
    ] {
        let failed = cluster.service(0, "add", &[&["app", "--force"], flags].concat()).status_is(&[1]);
        assert!(failed.stderr.contains(message), "{}", failed.text());
        cluster.service(0, "rm", &["app"]).ok();
        assert!([SERVER, "hanging.service"].iter().all(|unit| cluster.processes(0, unit).is_empty()));
    }
    cluster.end();
}

#[test]
fn only_the_owner_can_start_the_unit_until_the_service_is_removed() {
    const CONNECT: &str = "import socket; socket.create_connection(('127.0.0.1', 8080))";
    let server = format!("{PART}{SLEEP}");
    let socket = "[Socket]\nListenStream=127.0.0.1:8080\n";
    let enabled = ("default.target", "[Unit]\nWants=server.socket\n");
    let units = [("wrapper.service", WRAPPER), (SERVER, &server), ("server.socket", socket), enabled];
    let (_watchdog, cluster) = booted("unit-stray", 2, "", &units);
    cluster.run(1, &["systemctl", "start", "server"]).ok();
    add(&cluster, "wrapper", &[]);
    until("the stray server is stopped", WAIT_MAX, || cluster.property(1, SERVER, "ActiveState") == "inactive");
    let attempt_starts = |node: usize| {
        for unit in ["wrapper", "server", "server.socket"] {
            cluster.run(node, &["systemctl", "restart", unit]);
            assert!(cluster.processes(node, SERVER).is_empty(), "{unit}");
        }
        assert!(cluster.run(node, &["python3", "-c", CONNECT]).stderr.contains("refused"));
    };
    attempt_starts(1);
    cluster.run(0, &["python3", "-c", CONNECT]).ok();
    cluster.service(0, "move", &["app", "n2"]).ok();
    attempt_starts(0);

    cluster.service(0, "rm", &["app"]).ok();
    until("the operator can start the unit", WAIT_MAX, || {
        cluster.run(0, &["systemctl", "start", "wrapper"]);
        !cluster.processes(0, SERVER).is_empty()
    });
    cluster.end();
}

#[test]
fn a_unit_that_cannot_get_its_drop_in_does_not_start() {
    let (_watchdog, cluster) = booted("unit-unconfined", 1, "", &[(SERVER, SLEEP)]);
    let obstacle = "/run/systemd/system/server.service.d";
    cluster.run(0, &["touch", obstacle]).ok();
    let refusal = cluster.service(0, "add", &["app", "--unit", "server"]).status_is(&[1]).stderr;
    assert!(refusal.contains("cannot keep systemd from starting server"), "{refusal}");
    assert!(cluster.processes(0, SERVER).is_empty());
    cluster.run(0, &["rm", obstacle]).ok();
    cluster.service(0, "enable", &["app"]).ok();
    cluster.await_owner("app", 0);
    cluster.service(0, "disable", &["app"]).ok();
    cluster.end();
}

#[test]
fn members_are_killed_without_systemd_the_supervisor_or_the_daemon() {
    // The server has a file open, so its exit waits for a daemon. Its stop command must not run after a kill.
    let program = "ExecStart=/bin/sh -c 'exec sleep 600 >>DIR/open'\nExecStop=/bin/sleep 600\nTimeoutStopSec=1h";
    let server = format!("{PART}[Service]\n{program}\nRestart=always\n");
    let (_watchdog, cluster) = booted("unit-kill", 1, "lease=2", &[("wrapper.service", WRAPPER), (SERVER, &server)]);
    symlink("wrapper.service", cluster.path("units/alias.service")).unwrap();
    cluster.run(0, &["systemctl", "daemon-reload"]).ok();
    add(&cluster, "alias", &["--stop-timeout", "1"]);

    replace_server(&cluster, 0, |_| signal(cluster.supervisors(0)[0], Signal::KILL));
    replace_server(&cluster, 0, |_| signal(cluster.daemon(0), Signal::KILL));
    replace_server(&cluster, 0, |_| {
        let (daemon, supervisor) = (cluster.daemon(0), cluster.supervisors(0)[0]);
        signal(supervisor, Signal::STOP);
        [daemon, supervisor].into_iter().for_each(|process| signal(process, Signal::KILL));
    });
    replace_server(&cluster, 0, |_| {
        let manager = cluster.manager(0);
        [manager, cluster.daemon(0)].into_iter().for_each(|process| signal(process, Signal::STOP));
        until("the deadline kills the server", WAIT_MAX, || cluster.processes(0, SERVER).is_empty());
        signal(manager, Signal::CONT);
    });
    let stopped = cluster.service(0, "disable", &["app"]).ok();
    assert!(cluster.processes(0, SERVER).is_empty() && stopped.took.as_secs() < 30, "{:?}", stopped.took);
    cluster.end();
}

#[test]
fn a_new_daemon_does_not_wait_for_systemd_which_then_runs_no_command_of_the_killed_unit() {
    let note = "test -e /run/lunfs/units/server.owner || touch /run/stray";
    let server = format!("[Service]\nEnvironmentFile=-DIR/env\nExecStart=/bin/sh -c '{note}; exec sleep 600'\n");
    let (_watchdog, cluster) = booted("unit-busy", 1, "dead_after=120", &[(SERVER, &server)]);
    let bash = |script: &str| cluster.run(0, &["bash", "-ec", script, &cluster.dir()]);
    add(&cluster, "server", &[]);
    replace_server(&cluster, 0, |_| {
        let manager = cluster.manager(0);
        signal(manager, Signal::STOP);
        signal(cluster.daemon(0), Signal::KILL);
        let created = bash(r#"timeout -s KILL 40 touch "$0/env"; lunfs sync "$0""#);
        let left = cluster.processes(0, SERVER);
        signal(manager, Signal::CONT);
        assert!(created.status == 0 && left.is_empty(), "{left:?}: {}", created.text());
    });
    // This start passes the condition on the owner file, and then waits for the next daemon to read its environment.
    replace_server(&cluster, 0, |_| {
        let daemon = cluster.daemon(0);
        signal(daemon, Signal::STOP);
        std::thread::scope(|scope| {
            scope.spawn(|| cluster.run(0, &["systemctl", "restart", SERVER]));
            await_blocked_manager(&cluster);
            signal(daemon, Signal::KILL);
        });
    });
    assert_eq!(bash("test -e /run/stray").status, 1, "the server has started without a supervisor");
    cluster.end();
}

#[test]
fn a_new_daemon_restarts_the_harmed_units_that_need_the_mount_and_status_lists_the_others() {
    lunfs_tests::need::uncommitted_changes();
    let needing =
        |command: &str| format!("[Unit]\nRequiresMountsFor=DIR\n[Service]\nExecStart=/bin/sh -c '{command}'\n");
    let writer = needing("exec 3>>DIR/log; echo unsynced >&3; exec sleep 600");
    let mortal = needing("exec sleep 600");
    let units = [
        ("writer.service", writer.as_str()),
        ("reader.service", &mortal),
        ("enabled.service", &mortal),
        ("manual.service", &mortal),
        ("wrapper.service", &WRAPPER.replace("server", "enabled")),
    ];
    let (_watchdog, cluster) = booted("unit-dependents", 1, "commit=600", &units);
    cluster.run(0, &["systemctl", "start", "writer", "reader", "wrapper", "manual"]).ok();
    let main = |unit: &str| cluster.property(0, unit, "MainPID");
    until("the writer has written", WAIT_MAX, || {
        cluster.run(0, &["test", "-s", &format!("{}/log", cluster.dir())]).status == 0
    });
    let before = ["writer", "enabled", "reader"].map(main);
    signal(cluster.daemon(0), Signal::KILL);
    cluster.run(0, &["systemctl", "kill", "--signal=KILL", "enabled", "manual"]).ok();
    for (unit, old) in ["writer", "enabled"].into_iter().zip(&before) {
        until(&format!("{unit} runs again"), WAIT_MAX, || ![old, "0"].contains(&main(unit).as_str()));
    }
    let status = || cluster.run(0, &["lunfs", "status", &cluster.dir()]).stdout.split_whitespace().collect::<String>();
    until("status lists the unit that was started by hand", WAIT_MAX, || status().contains("again:manual.service."));
    cluster.run(0, &["lunfs", "restart", &cluster.dir()]).ok();
    assert!(status().contains("again:manual.service."), "{}", status());
    assert_eq!([main("reader"), main("manual")], [before[2].as_str(), "0"]);
    cluster.run(0, &["systemctl", "start", "manual"]).ok();
    until("status lists no unit", WAIT_MAX, || !status().contains("manual.service"));
    cluster.run(0, &["systemctl", "stop", "writer"]).ok();
    cluster.end();
}

#[test]
fn a_new_daemon_restarts_the_harmed_units_among_hundreds_of_dependents() {
    // The sites need no process. The server is found only through the last of them.
    let site = "[Unit]\nRequiresMountsFor=DIR\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStop=/bin/true\n";
    let sites = Vec::from_iter((0..200).map(|number| format!("site@{number}.service")));
    let all = format!("[Unit]\nWants=server.service {}\n", sites.join(" "));
    let server = format!("[Unit]\nRequires=site@199.service\n{SLEEP}");
    let units = [("site@.service", site), ("all.target", &all), (SERVER, &server)];
    let (_watchdog, cluster) = booted("unit-many", 1, "", &units);
    cluster.run(0, &["systemctl", "start", "all.target"]).ok();
    let old = cluster.processes(0, SERVER)[0];
    [old, cluster.daemon(0)].into_iter().for_each(|process| signal(process, Signal::KILL));
    until("the server runs again", WAIT_MAX, || cluster.processes(0, SERVER).first().is_some_and(|new| *new != old));
    cluster.end();
}
