//! The supervision of services that are commands: their processes, the order of a stop, and their options.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use lunfs_tests::command::{run, until};
use lunfs_tests::mount::process_state;
use lunfs_tests::need;
use lunfs_tests::services::{ServiceCluster, WAIT_MAX, signal};
use lunfs_tests::watchdog::Watchdog;
use rustix::process::Signal;

fn mounted(name: &str) -> (Watchdog, ServiceCluster) {
    let watchdog = Watchdog::minutes("supervision", 5);
    let mut cluster = ServiceCluster::new(name, 1);
    cluster.mount(0, "services");
    std::fs::create_dir(cluster.path("work")).unwrap();
    std::fs::set_permissions(cluster.path("work"), Permissions::from_mode(0o777)).unwrap();
    (watchdog, cluster)
}

/// Adds the service `app`: a bash script that runs in the directory `work`.
fn add(cluster: &ServiceCluster, flags: &[&str], script: &str) {
    let script = format!("cd '{}'\n{script}", cluster.path("work").display());
    cluster.command("add", 0, &[&["app"], flags, &["--", "bash", "-c", &script]].concat()).ok();
}

/// The lines of a file in `work`, once there are `count`.
#[track_caller]
fn lines(cluster: &ServiceCluster, name: &str, count: usize) -> Vec<String> {
    let read = || std::fs::read_to_string(cluster.path("work").join(name)).unwrap_or_default();
    until(&format!("{name} has {count} lines"), WAIT_MAX, || read().matches('\n').count() >= count);
    read().lines().map(str::to_owned).collect()
}

#[track_caller]
fn pids(cluster: &ServiceCluster, name: &str, count: usize) -> Vec<u32> {
    lines(cluster, name, count).iter().map(|line| line.parse().unwrap()).collect()
}

fn is_alive(pid: u32) -> bool {
    !matches!(process_state(pid), None | Some('Z'))
}

/// Asserts that the only failure of the service was the death of `daemon`.
#[track_caller]
fn end_with_one_failure(mut cluster: ServiceCluster, daemon: u32) {
    let mount = cluster.take(0);
    let detail = format!("daemon process {daemon}: signal 9");
    until("the failure is logged", WAIT_MAX, || mount.log().contains(&detail));
    assert_eq!(mount.log().matches("service failed").count(), 1, "{}", mount.log());
    mount.umount();
    cluster.end();
}

#[test]
fn the_main_process_decides_the_order_of_a_stop() {
    const SCRIPT: &str = r#"part() { trap "sleep $2; echo $1 >>stops; exit" TERM; echo >>ready; sleep 600 & wait; }
        part database 0 & database=$!
        part application 0.5 & application=$!
        trap 'kill $application; wait $application; kill $database; wait $database; exit' TERM
        echo >>ready; wait"#;
    let (_watchdog, cluster) = mounted("supervision-order");
    add(&cluster, &[], SCRIPT);
    lines(&cluster, "ready", 3);
    // The sleeping children get SIGTERM when their parents have exited.
    assert!(cluster.command("rm", 0, &["app"]).ok().took.as_secs() < 20);
    assert_eq!(lines(&cluster, "stops", 2), ["application", "database"]);
    cluster.end();
}

#[test]
fn a_main_process_that_ignores_the_stop_is_bypassed_and_then_killed() {
    const SCRIPT: &str = "(trap 'echo child >>stops; exit' TERM; echo >>ready; sleep 600 & wait) &
        trap 'echo main >>stops' TERM; echo $$ >>main; while :; do sleep 600 & wait; done";
    let (_watchdog, cluster) = mounted("supervision-timeout");
    add(&cluster, &["--stop-timeout", "600"], SCRIPT);
    let (main, _) = (pids(&cluster, "main", 1)[0], lines(&cluster, "ready", 1));
    cluster.command("set", 0, &["app", "--stop-timeout", "15"]).ok();
    let took = cluster.command("rm", 0, &["app"]).ok().took;
    assert!((15..30).contains(&took.as_secs()) && !is_alive(main), "{took:?}");
    assert_eq!(lines(&cluster, "stops", 2), ["main", "child"]);
    cluster.end();
}

#[test]
fn nginx_survives_a_binary_upgrade_and_is_restarted_when_its_master_is_killed() {
    need::tools(&["nginx"]);
    let (_watchdog, cluster) = mounted("supervision-nginx");
    let work = cluster.path("work").display().to_string();
    std::fs::write(cluster.path("work/nginx.conf"), format!("pid {work}/master; events {{}}")).unwrap();
    let nginx = need::on_path("nginx").unwrap();
    add(&cluster, &[], &format!("echo >>starts; exec {} -e {work}/log -c {work}/nginx.conf", nginx.display()));
    let old = pids(&cluster, "master", 1)[0];
    signal(old, Signal::USR2);
    lines(&cluster, "master.oldbin", 1);
    let new = pids(&cluster, "master", 1)[0];
    signal(old, Signal::QUIT);
    until("the supervisor has reaped the old master", WAIT_MAX, || process_state(old).is_none());
    let children = || std::fs::read_to_string(format!("/proc/{new}/task/{new}/children")).unwrap();
    until("the new master has a worker", WAIT_MAX, || !children().is_empty());
    let worker = children().trim().parse().unwrap();

    signal(new, Signal::KILL);
    lines(&cluster, "starts", 2);
    assert!(!is_alive(worker));
    end_with_one_failure(cluster, new);
}

#[test]
fn each_daemon_of_a_script_is_watched_but_not_the_orphan_of_a_worker() {
    const SCRIPT: &str = r#"echo >>starts; setsid sleep 600 & echo $! >>daemons
        (until [ -e go ]; do sleep 0.1; done; (sleep 600 & echo $! >>orphans); exec sleep 600) &
        echo $$ >>scripts"#;
    let (_watchdog, cluster) = mounted("supervision-daemons");
    add(&cluster, &[], SCRIPT);
    let script = pids(&cluster, "scripts", 1)[0];
    until("the script is reaped", WAIT_MAX, || process_state(script).is_none());
    std::fs::write(cluster.path("work/go"), "").unwrap();
    let (orphan, daemon) = (pids(&cluster, "orphans", 1)[0], pids(&cluster, "daemons", 1)[0]);
    signal(orphan, Signal::KILL);
    until("the orphan is reaped", WAIT_MAX, || process_state(orphan).is_none());
    signal(daemon, Signal::KILL);
    lines(&cluster, "starts", 2);
    end_with_one_failure(cluster, daemon);
}

/// The first start daemonizes twice while its supervisor is stopped. One daemon sheds the limit that marks it, and the
/// other leaves its control group.
const UNSEEN_DAEMONS: &str = r#"echo $PPID >>supervisors; [ -e daemons ] && exec sleep 600
    until [ -e go ]; do sleep 0.1; done
    setsid bash -c '[ -z "$(grep lunfs-app /proc/self/cgroup)" ] || ulimit -x unlimited; echo $$ >>daemons; exec sleep 600' &
    setsid bash -c 'for group in $(find /sys/fs/cgroup -name "lunfs-app-*"); do
        ! grep -qx $$ $group/cgroup.procs || echo $$ >$group/../cgroup.procs; done; echo $$ >>daemons; exec sleep 600' &"#;

#[test]
fn no_process_outlives_a_supervisor_that_dies_right_after_a_fork() {
    let (_watchdog, mut cluster) = mounted("supervision-tracking");
    for is_daemon_killed in [false, true] {
        add(&cluster, &[], UNSEEN_DAEMONS);
        let supervisor = pids(&cluster, "supervisors", 1)[0];
        signal(supervisor, Signal::STOP);
        std::fs::write(cluster.path("work/go"), "").unwrap();
        let daemons = pids(&cluster, "daemons", 2);
        if is_daemon_killed {
            cluster.take(0).kill();
        }
        signal(supervisor, Signal::KILL);
        if is_daemon_killed {
            cluster.mount(0, "services");
        }
        lines(&cluster, "supervisors", 2);
        let survivors: Vec<u32> = daemons.into_iter().filter(|daemon| is_alive(*daemon)).collect();
        survivors.iter().for_each(|daemon| signal(*daemon, Signal::KILL));
        assert!(survivors.is_empty(), "{survivors:?}");
        cluster.command("rm", 0, &["app"]).ok();
        for name in ["go", "daemons", "supervisors"] {
            std::fs::remove_file(cluster.path("work").join(name)).unwrap();
        }
    }
    cluster.end();
}

#[test]
fn the_command_and_its_check_get_the_user_and_the_variables() {
    const DESCRIBE: &str = r#"echo "$(id -u) $(id -G) $USER $LOGNAME $HOME $TOKEN""#;
    let (_watchdog, cluster) = mounted("supervision-user");
    let account = run("getent", ["passwd", "nobody"]).ok().stdout;
    let account: Vec<&str> = account.split(':').collect();
    let groups = run("id", ["-G", "nobody"]).ok().stdout;
    let check = format!("{DESCRIBE} >>{}", cluster.path("work/check").display());
    let flags = ["--user", "nobody", "--env", "TOKEN=a=b $c", "--check", &check];
    add(&cluster, &flags, &format!("echo >/dev/stdout && {DESCRIBE} >>command; exec sleep 600"));
    let expected = format!("{} {} nobody nobody {} a=b $c", account[2], groups.trim(), account[5]);
    assert_eq!([&lines(&cluster, "command", 1)[0], &lines(&cluster, "check", 1)[0]], [&expected; 2]);

    cluster.command("rm", 0, &["app"]).ok();
    add(&cluster, &["--user", "54321:54322"], &format!("{DESCRIBE} >>numbers; exec sleep 600"));
    assert_eq!(lines(&cluster, "numbers", 1)[0].trim(), "54321 54322");
    cluster.command("rm", 0, &["app"]).ok();
    let failed = cluster.command("add", 0, &["app", "--force", "--user", "no-such-user", "--", "sleep", "600"]);
    assert!(failed.status_is(&[1]).stderr.contains("user no-such-user does not exist"));
    cluster.end();
}

#[test]
fn an_edited_check_and_its_times_apply_to_the_running_instance() {
    let (_watchdog, cluster) = mounted("supervision-edit");
    let work = cluster.path("work");
    let check = |name: &str, result: &str| format!("echo >>{}/{name}; {result}", work.display());
    add(&cluster, &["--check", &check("old", "true"), "--check-interval", "600"], "echo >>starts; exec sleep 600");
    cluster.command("set", 0, &["app", "--check-interval", "0.1"]).ok();
    lines(&cluster, "old", 5);
    // A new check gets the start timeout to pass.
    cluster.command("set", 0, &["app", "--check", &check("new", "false"), "--start-timeout", "600"]).status_is(&[1]);
    lines(&cluster, "new", 10);
    assert_eq!(lines(&cluster, "starts", 1).len(), 1);
    let shortened = Instant::now();
    cluster.command("set", 0, &["app", "--start-timeout", "1"]).status_is(&[0, 1]);
    lines(&cluster, "starts", 2);
    assert!(shortened.elapsed().as_secs() < 25, "the default of 30 s applied");
    cluster.end();
}
