//! Operating services after their creation: files of definitions, edits, start order and standby.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::sync::atomic::{AtomicUsize, Ordering};

use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::need;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::services::{FLOATING_V4, ServiceCluster, WAIT_MAX};
use lunfs_tests::watchdog::Watchdog;

/// No node fails here, and a stall must not restart a service.
const OPTIONS: &str = "services,dead_after=120";
/// Logs its start and its stop, and takes a while for both. It is healthy in between.
const PROGRAM: &str = r#"
log() { echo "$1 $LUNFS_SERVICE $LUNFS_NODE" >>"$0.log"; }
trap 'rm "$0.$LUNFS_SERVICE"; sleep 0.3; log stop; exit' TERM
log start; sleep 0.3; log ready; touch "$0.$LUNFS_SERVICE"
while :; do sleep 600 & wait; done"#;

struct Site {
    cluster: ServiceCluster,
    /// The lines of the programs' log that have been read.
    seen: AtomicUsize,
    _watchdog: Watchdog,
}

impl Site {
    fn new(name: &str, count: usize) -> Self {
        let _watchdog = Watchdog::minutes("service operations", 5);
        let mut cluster = ServiceCluster::new(name, count);
        (0..count).for_each(|node| cluster.mount(node, OPTIONS));
        std::fs::write(cluster.path("program"), PROGRAM).unwrap();
        Self { cluster, seen: AtomicUsize::new(0), _watchdog }
    }

    /// The table of a service that runs [`PROGRAM`], with further `keys`.
    fn table(&self, name: &str, keys: &str) -> String {
        let program = self.cluster.path("program").display().to_string();
        format!("[service.{name}]\ncommand = 'sh {program}'\ncheck = 'test -e {program}.{name}'\n{keys}\n")
    }

    fn apply(&self, text: &str, flags: &[&str]) -> Outcome {
        let file = self.cluster.path("services.toml");
        std::fs::write(&file, text).unwrap();
        self.cluster.command("apply", 0, &[&[file.to_str().unwrap()], flags].concat())
    }

    fn export(&self) -> String {
        self.cluster.command("export", 0, &[]).ok().stdout
    }

    fn lunfs(&self, command: &str, node: &str) -> Outcome {
        run(need::lunfs(), [command.as_ref(), self.cluster.dir(0).as_os_str(), node.as_ref()])
    }

    /// The lines that the programs have logged since the last call.
    fn log(&self) -> String {
        let text = std::fs::read_to_string(self.cluster.path("program.log")).unwrap_or_default();
        let lines: Vec<&str> = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).collect();
        lines[self.seen.swap(lines.len(), Ordering::Relaxed)..].join(", ")
    }
}

fn started(services: &[&str], node: usize) -> String {
    services
        .iter()
        .map(|name| format!("start {name} node{node}, ready {name} node{node}"))
        .collect::<Vec<_>>()
        .join(", ")
}

fn moved(from: usize, to: usize) -> String {
    format!("stop web node{from}, stop db node{from}, {}", started(&["db", "web"], to))
}

#[test]
fn a_file_is_applied_as_a_whole_and_restarts_only_changed_services() {
    let site = Site::new("service-apply", 2);
    let file = |db: &str, web: &str| {
        site.table("web", &format!("after = 'db'\n{web}")) + &site.table("db", &format!("nodes = 'node0,node1'\n{db}"))
    };
    assert!(site.apply(&file("", ""), &["--dry-run"]).ok().stdout.contains("added"));
    assert_eq!(site.export().lines().count(), 1);
    site.apply(&file("", ""), &[]).ok();
    assert_eq!(site.log(), started(&["db", "web"], 0));

    let exported = site.export();
    assert!(site.apply(&exported, &["--prune", "--json"]).ok().stdout.contains(r#""changed":false"#));
    for (text, error) in [
        (file("after = 'web'", "env = 'A=1'"), "line 4: the start order has a cycle: web after db after web"),
        (file("address = '192.0.2.80/24'", "address = '192.0.2.80/24'"), "line 10: address 192.0.2.80 already belongs"),
        (file("env = 'A=1'", "stop-timeout = 'never'"), "line 5: stop-timeout: expected a duration"),
        (site.table("web", "after = 'db'"), "line 4: service web starts after 'db', which would not be defined"),
        (String::new(), "is empty"),
    ] {
        let refused = site.apply(&text, &["--prune"]).status_is(&[1]);
        assert!(refused.stderr.contains(error), "{}", refused.text());
    }
    assert_eq!(site.export(), exported);

    site.apply(&file("stop-timeout = 90\nfailback-delay = '1m'", "check-interval = 1"), &[]).ok();
    site.cluster.command("set", 1, &["db", "--nodes", "node0", "--unset", "stop-timeout"]).ok();
    let mistyped =
        site.cluster.command("set", 1, &["db", "--check", "false", "--start-timeout", "10m"]).status_is(&[1]);
    assert!(mistyped.stderr.contains("new health check of service db has not passed"), "{}", mistyped.text());
    site.lunfs("status", "--check").status_is(&[1]);
    site.cluster.command("set", 1, &["db", "--check", "true", "--unset", "start-timeout"]).ok();
    let check = format!("test -e {}.db", site.cluster.path("program").display());
    site.cluster.command("set", 1, &["db", "--check", &check]).ok();
    assert_eq!(site.log(), "");
    assert!(site.export().contains("nodes = [\"node0\"]\nfailback-delay = \"1m\"") && !site.export().contains("stop-"));
    site.cluster.command("set", 1, &["web", "--env", "A=1"]).ok();
    assert_eq!(site.log(), format!("stop web node0, {}", started(&["web"], 0)));
    site.cluster.command("set", 1, &["db", "--env", "A=1"]).ok();
    assert_eq!(site.log(), moved(0, 0));
    site.apply("# None.", &["--prune"]).ok();
    assert_eq!(site.log(), "stop web node0, stop db node0");
    site.cluster.end();
}

#[test]
fn a_renamed_service_and_a_reassigned_address_wait_for_the_old_instance() {
    let site = Site::new("service-handover", 2);
    let address = "address = '192.0.2.80/24'";
    let on = |name: &str, node: usize, keys: &str| site.table(name, &format!("nodes = 'node{node}'\n{keys}"));
    site.apply(&on("old", 0, ""), &[]).ok();
    site.log();
    site.apply(&on("new", 1, address), &["--prune"]).ok();
    assert_eq!(site.log(), format!("stop old node0, {}", started(&["new"], 1)));
    site.apply(&(on("new", 1, "") + &on("heir", 0, address)), &[]).ok();
    assert!(site.log().starts_with("stop new node1, start "));
    assert!(site.cluster.has_address(0, FLOATING_V4) && !site.cluster.has_address(1, FLOATING_V4));
    site.cluster.end();
}

#[test]
fn dependent_services_move_together_in_order_and_avoid_nodes_in_standby() {
    let mut site = Site::new("service-standby", 2);
    site.apply(&(site.table("db", "nodes = 'node0,node1'") + &site.table("web", "after = 'db'")), &[]).ok();
    site.log();
    site.cluster.command("move", 0, &["web", "node1"]).ok();
    assert_eq!(site.log(), moved(0, 1));
    site.cluster.command("unmove", 0, &["db"]).ok();
    assert_eq!(site.log(), moved(1, 0));
    assert!(site.cluster.command("rm", 0, &["db"]).status_is(&[1]).stderr.contains("web starts after"));
    site.cluster.command("disable", 0, &["db"]).ok();
    assert!(site.cluster.command("list", 0, &[]).ok().stdout.contains("starts after service db, which is disabled"));
    site.cluster.command("enable", 0, &["db"]).ok();
    assert_eq!(site.log(), moved(0, 0));

    assert!(site.lunfs("standby", "node7").status_is(&[1]).stderr.contains("no mounted node is called node7"));
    site.lunfs("standby", "node0").ok();
    assert_eq!(site.log(), moved(0, 1));
    assert!(site.cluster.command("move", 0, &["db", "node0"]).status_is(&[1]).stderr.contains("in standby"));
    assert!(site.lunfs("standby", "node1").ok().stderr.contains("service db stops"));
    assert_eq!(site.log(), "stop web node1, stop db node1");
    site.lunfs("unstandby", "node1").ok();

    [0, 1].into_iter().for_each(|node| site.cluster.take(node).umount());
    assert_eq!(site.log(), format!("{}, stop web node1, stop db node1", started(&["db", "web"], 1)));
    [0, 1].into_iter().for_each(|node| site.cluster.mount(node, OPTIONS));
    site.cluster.await_owner("web", 1);
    assert_eq!(site.log(), started(&["db", "web"], 1));
    site.lunfs("unstandby", "node0").ok();
    assert_eq!(site.log(), moved(1, 0));
    site.cluster.end();
}

#[test]
fn a_failed_service_is_a_problem_and_loses_its_dependents_while_it_is_slow_to_stop() {
    let site = Site::new("service-slow-failure", 1);
    let (sick, slow) = (site.cluster.path("sick"), site.cluster.path("slow"));
    let script = format!("trap \"while test -e {}; do sleep 0.1; done; exit\" TERM; sleep 600 & wait", slow.display());
    let check = format!("check = '! test -e {}'\ncheck-interval = 0.1\nstop-timeout = '10m'", sick.display());
    let db = format!("[service.db]\ncommand = ['sh', '-c', '{script}']\n{check}\n");
    site.apply(&(db + &site.table("web", "after = 'db'")), &[]).ok();
    [&slow, &sick].into_iter().for_each(|file| std::fs::write(file, "").unwrap());
    until("the dependent has stopped", WAIT_MAX, || site.log().contains("stop web"));
    let status = site.lunfs("status", "--check").status_is(&[1]).stdout;
    assert!(status.contains("Service db is not running because it is restarting on node0"), "{status}");
    [&sick, &slow].into_iter().for_each(|file| std::fs::remove_file(file).unwrap());
    site.cluster.await_owner("web", 0);

    std::fs::write(&slow, "").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| site.apply("# None.", &["--prune"]).ok());
        let is_reported =
            || site.lunfs("status", "--check").stdout.contains("Service db was removed, but has not stopped");
        until("status shows the removed service", WAIT_MAX, is_reported);
        std::fs::remove_file(&slow).unwrap();
    });
    site.lunfs("status", "--check").ok();
    site.cluster.end();
}

#[test]
fn file_tools_neither_delete_nor_copy_nor_create_definitions() {
    need::tools(&["rsync", "getfattr", "setfattr"]);
    let mut site = Site::new("service-file-tools", 1);
    site.apply(&site.table("db", ""), &[]).ok();
    let exported = site.export();
    // A backup taken from a mount of late 0.1.0 contains the definitions.
    let stored = r#"{"version":1,"revision":9,"services":[]}"#;
    let script = r#"cd "$2"; mkdir backup empty copy
        rsync -aHAX "$1/" copy/; test -z "$(getfattr -d -m - copy)"
        setfattr -n trusted.lunfs.services -v "$3" backup; rsync -aHAX backup/ "$1/"
        test "$(getfattr --only-values -d -m - "$1")" = "$3"
        rsync -aHAX --delete empty/ "$1/"; test -z "$(getfattr -d -m - "$1")"
        ! setfattr -x trusted.lunfs.services "$1" "#;
    bash(script, [site.cluster.dir(0), site.cluster.path(""), stored.into()]).ok();
    site.cluster.take(0).umount();
    site.cluster.mount(0, OPTIONS);
    until("the service runs again", WAIT_MAX, || site.cluster.report(0, "db")["state"] == "running");
    assert_eq!(site.export(), exported);
    site.cluster.end();
}

#[test]
fn a_mistyped_program_or_user_is_refused_before_anything_stops() {
    let site = Site::new("service-typo", 1);
    site.apply(&site.table("db", ""), &[]).ok();
    site.log();
    for text in [site.table("db", "user = 'mistyped'"), site.table("db", "").replace("'sh ", "'mistyped ")] {
        assert!(site.apply(&text, &[]).status_is(&[1]).stderr.contains("mistyped"));
    }
    site.cluster.command("set", 0, &["db", "--user", "root:mistyped"]).status_is(&[1]);
    assert_eq!(site.log(), "");
    site.cluster.end();
}

#[test]
fn signals_and_limits_do_not_depend_on_the_process_that_mounted() {
    need::root_and_fuse();
    let (_watchdog, scratch) = (Watchdog::minutes("service environment", 3), Scratch::new("service-signals"));
    let _mounted = Guard::new(Leftover::Mount(scratch.path("mnt")));
    let script = r#"
        cd "$2"; mkdir mnt; "$1" mkfs -q -j 2 -J 8M volume.img 256M
        (trap '' QUIT USR1; ulimit -Ss 4000 -St 9999; "$1" mount -o services volume.img mnt)
        "$1" service add mnt probe --check "test -s $2/pid" -- sh -c "echo \$\$ >$2/pid; exec sleep 600" >&2
        # glibc keeps signals 32 and 33 for itself.
        sed -En 's/^(Sig(Blk|Ign):)\t0*(18)?0{7}$/\1/p' "/proc/$(<pid)/status"
        prlimit --pid "$(<pid)" --cpu --stack --raw --noheadings --output SOFT
        "$1" umount mnt"#;
    assert_eq!(bash(script, [need::lunfs(), scratch.dir()]).ok().stdout, "SigBlk:\nSigIgn:\nunlimited\n8388608\n");
}

#[test]
fn a_restart_stays_on_its_node_and_includes_the_dependents() {
    let site = Site::new("service-restart", 2);
    site.apply(&(site.table("db", "") + &site.table("web", "after = 'db'")), &[]).ok();
    site.cluster.command("move", 0, &["db", "node1"]).ok();
    site.cluster.command("unmove", 0, &["db"]).ok();
    site.log();
    site.cluster.command("restart", 0, &["web"]).ok();
    assert_eq!(site.log(), format!("stop web node1, {}", started(&["web"], 1)));
    site.cluster.command("restart", 1, &["db"]).ok();
    assert_eq!(site.log(), moved(1, 1));
    site.cluster.command("disable", 0, &["web"]).ok();
    assert!(site.cluster.command("restart", 0, &["web"]).status_is(&[1]).stderr.contains("is disabled"));
    assert_eq!(site.log(), "stop web node1");
    site.cluster.end();
}

#[test]
fn a_restart_fails_if_the_service_comes_back_on_another_node() {
    let site = Site::new("service-restart-moves", 2);
    let broken = site.cluster.path("broken").display().to_string();
    let script = r#"[ ! -e "$0.$LUNFS_NODE" ] && exec sleep 600"#;
    site.cluster.command("add", 0, &["app", "--nodes", "node0,node1", "--", "sh", "-c", script, &broken]).ok();
    std::fs::write(format!("{broken}.node0"), "").unwrap();
    let message = site.cluster.command("restart", 1, &["app"]).status_is(&[1]).stderr;
    assert!(message.contains("did not come back on node0") && message.contains("is running on node1"), "{message}");
    site.cluster.end();
}

#[test]
fn a_restart_fails_if_the_program_ends_in_its_first_seconds_although_the_next_start_succeeds() {
    let site = Site::new("service-restart-dies", 2);
    let delay = site.cluster.path("delay").display().to_string();
    let script = r#"[ -e "$0" ] || exec sleep 600; time=$(cat "$0"); rm "$0"; sleep "$time"; exit 3"#;
    site.cluster.command("add", 0, &["app", "--nodes", "node0", "--", "sh", "-c", script, &delay]).ok();
    for (node, seconds) in [(0, "0"), (1, "1")] {
        std::fs::write(&delay, seconds).unwrap();
        let message = site.cluster.command("restart", node, &["app"]).status_is(&[1]).stderr;
        assert!(message.contains("on node0, the program exited"), "{seconds}: {message}");
    }
    site.cluster.end();
}

#[test]
fn a_mistyped_setting_stops_no_service() {
    let site = Site::new("service-typo", 2);
    site.apply(&(site.table("db", "nodes = 'node0'") + &site.table("idle", "enabled = false")), &[]).ok();
    site.log();
    for (option, value, error) in [
        ("--nodes", "node0 node1", "separate the nodes with commas"),
        ("--nodes", "node0,node1;node2", "separate the nodes with commas"),
        ("--nodes", "node0,Node1", "case-sensitive"),
        ("--nodes", "nod0", "would stop"),
        ("--after", "idle", "would stop"),
        ("--env", "PATH=/nowhere", "is not found"),
    ] {
        let refused = site.cluster.command("set", 0, &["db", option, value]).status_is(&[1]);
        assert!(refused.stderr.contains(error), "{}", refused.text());
    }
    assert!(site.apply(&site.table("db", "nodes = 'nod0'"), &[]).status_is(&[1]).stderr.contains("would stop"));
    let elsewhere = site.cluster.command("set", 1, &["db", "--", "no-such-program"]).status_is(&[1]);
    assert!(elsewhere.stderr.contains("Nothing was changed"), "{}", elsewhere.text());
    site.cluster.command("set", 0, &["db", "--nodes", "node0,later"]).ok();
    assert!(site.lunfs("status", "--check").ok().stdout.contains("lists later, which is not a node"));
    assert_eq!(site.log(), "");
    site.cluster.command("set", 0, &["db", "--nodes", "later", "--force"]).ok();
    assert_eq!(site.log(), "stop db node0");
    site.cluster.end();
}
