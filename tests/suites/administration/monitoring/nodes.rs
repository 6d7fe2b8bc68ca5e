//! Offline nodes, versions, the events of services, the event program and the checks of load balancers.

use std::os::unix::fs::PermissionsExt;

use lunfs_tests::mounts::Mounts;
use lunfs_tests::nodes::Cut;
use serde_json::json;

use super::*;

fn status(spec: &Path) -> Value {
    let all: Value = serde_json::from_str(&lunfs(&[&"status", &"--json", &spec]).ok().stdout).unwrap();
    all["volumes"].as_object().unwrap().values().next().unwrap().clone()
}

/// The health, the members and the offline nodes.
fn listing(spec: &Path) -> Value {
    let status = status(spec);
    let list = |key: &str, field: &str| -> Vec<String> {
        let nodes = status[key].as_array().into_iter().flatten();
        nodes.map(|node| format!("{} {}", node["name"].as_str().unwrap(), node[field].as_str().unwrap())).collect()
    };
    json!([status["health"], list("nodes", "state"), list("offline", "cause")])
}

#[track_caller]
fn await_listing(spec: &Path, expected: Value) {
    eventually(&format!("status lists {expected}"), || listing(spec) == expected);
}

fn events(spec: &Path) -> String {
    lunfs(&[&"events", &spec]).ok().stdout
}

fn script(path: &Path, text: &str) {
    // A file that this process has open for writing could be inherited by a child, and then cannot be executed.
    bash(r#"printf '#!/bin/sh\n%s\n' "$2" > "$1.new"; chmod 755 "$1.new"; mv "$1.new" "$1""#, [path, Path::new(text)])
        .ok();
}

/// The status code of a request as HAProxy sends it.
fn check(port: u16, method: &str, path: &str) -> u16 {
    let (mut stream, mut reply) = (TcpStream::connect(("127.0.0.1", port)).unwrap(), String::new());
    write!(stream, "{method} {path} HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut reply).unwrap();
    reply[9..12].parse().unwrap()
}

#[test]
fn absent_nodes_stay_listed_until_they_return_or_are_forgotten() {
    let (site, port) = (Site::new("nodes-offline"), free_port());
    let (image, metrics) = (site.volume.image(), format!("metrics=127.0.0.1:{port}"));
    let [c, b, a] = [("c", "rw"), ("b", "rw"), ("a", &metrics)].map(|(node, options)| site.mount(node, options));
    assert_eq!(listing(a.dir()), json!(["healthy", ["a member", "b member", "c member"], []]));
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(status(a.dir())["nodes"][2]["version"], version);
    eventually("the version is a metric", || metric(port, "lunfs_node_info", version) == Some(1.0));
    let forget = |spec: &Path, node: &str| lunfs(&[&"forget", &spec, &node]);
    assert!(forget(a.dir(), "b").status_is(&[1]).stderr.contains("has the volume mounted"));
    assert!(forget(a.dir(), "typo").status_is(&[1]).stderr.contains("no such offline node"));

    b.umount();
    await_listing(a.dir(), json!(["healthy", ["a member", "c member"], ["b unmounted"]]));
    c.kill();
    await_listing(a.dir(), json!(["degraded", ["a member"], ["b unmounted", "c failed"]]));
    let text = lunfs(&[&"status", &"--check", &a.dir()]).status_is(&[1]).stdout;
    assert!(
        text.contains("lunfs forget") && text.lines().any(|line| line.split_whitespace().take(2).eq(["c", "offline"])),
        "{text}"
    );
    await_health(port, 200, "degraded");
    eventually("the metric is set", || metric(port, "lunfs_node_offline", r#"node="c",cause="failed""#) == Some(1.0));

    // No survivor sees this failure.
    a.kill();
    let d = site.mount("d", "rw");
    await_listing(d.dir(), json!(["degraded", ["d member"], ["a failed", "b unmounted", "c failed"]]));
    let c = site.mount("c", "rw");
    await_listing(c.dir(), json!(["degraded", ["c member", "d member"], ["a failed", "b unmounted"]]));
    forget(c.dir(), "a").ok();
    await_listing(d.dir(), json!(["healthy", ["c member", "d member"], ["b unmounted"]]));
    [c, d].into_iter().for_each(Mount::umount);
    assert!(events(image).contains("node a was forgotten"));
    forget(image, "b").ok();
    assert_eq!(listing(image), json!(["healthy", [], ["c unmounted", "d unmounted"]]));
    site.volume.assert_clean();
}

#[test]
fn the_event_program_gets_events_in_order_and_delays_nothing() {
    let site = Site::new("nodes-notify");
    let (program, log, wrapper) =
        (site.scratch.path("notify"), site.scratch.path("notified"), site.scratch.path("run"));
    let (path, binary) = (program.display(), need::lunfs().display());
    script(&wrapper, &format!(r#"LUNFS_NOTIFY={path} LUNFS_NOTIFY_TIMEOUT=10 exec {binary} "$@""#));
    let record = r#"echo "$LUNFS_NODE: $LUNFS_EVENT $LUNFS_EVENT_NODE $LUNFS_SERVICE""#;
    let hang = r#"[ "$LUNFS_EVENT" != node_evicted ] || { echo stuck >&2; sleep 600; }"#;
    fs::write(&log, "").unwrap();
    script(&program, &format!("{record} >> {}\n{hang}", log.display()));
    let a = Mount::foreground_of(&wrapper, &site.volume, &site.scratch.path("a"), "node=a,services");
    site.mount("b", "rw").kill();
    await_listing(a.dir(), json!(["degraded", ["a member"], ["b failed"]]));
    eventually("the program outlasts its time limit", || a.log().contains(r#"killed after 10 s output="stuck""#));
    let is_notified = |expected: &[&str]| {
        let notified = site.read("notified");
        let mut lines = notified.lines().map(str::trim);
        expected.iter().all(|expected| lines.any(|line| line.strip_prefix("a: ") == Some(expected)))
    };
    eventually("the failure is reported", || {
        is_notified(&["node_joined a", "node_joined b", "node_evicted b", "node_recovered b"])
    });

    fs::set_permissions(&program, fs::Permissions::from_mode(0o777)).unwrap();
    lunfs(&[&"forget", &a.dir(), &"b"]).ok();
    eventually("an unsafe program is refused", || a.log().contains("users other than root can change"));
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    lunfs(&[&"service", &"add", &a.dir(), &"app", &"--", &"sleep", &"600"]).ok();
    eventually("the start is reported", || is_notified(&["service_started a app"]));
    a.umount();
    eventually("the last events arrive", || is_notified(&["service_started a app", "service_stopped a app"]));
    assert!(!site.read("notified").contains("node_forgotten"));
}

#[test]
fn only_the_owner_passes_a_service_check_and_a_failover_is_an_event() {
    let (site, ports) = (Site::new("nodes-service"), [free_port(), free_port()]);
    let options = |port| format!("services,dead_after=120,metrics=127.0.0.1:{port}");
    let [a, b] = [("a", ports[0]), ("b", ports[1])].map(|(node, port)| site.mount(node, &options(port)));
    lunfs(&[&"service", &"add", &a.dir(), &"shop", &"--nodes", &"a,b", &"--", &"sleep", &"600"]).ok();
    let codes = |method, path| ports.map(|port| check(port, method, path));
    const SHOP: &str = "/healthz/service/shop";
    eventually("the owner passes", || codes("GET", SHOP) == [200, 503]);
    for method in ["GET", "HEAD", "OPTIONS"] {
        // A daemon that stalls for a second gives 503.
        for (path, expected) in [(SHOP, [200, 503]), ("/healthz", [200, 200]), ("/healthz/service/other", [404, 404])] {
            eventually(&format!("{method} {path} gives {expected:?}"), || codes(method, path) == expected);
        }
    }
    assert_eq!(codes("OPTIONS", "/metrics"), [405, 405]);
    for (hung, expected) in [(&b, 200), (&a, 503)] {
        signal(hung.pid().unwrap(), Signal::STOP);
        eventually("the daemon is stopped", || lunfs_tests::mount::process_state(hung.pid().unwrap()) == Some('T'));
        assert_eq!(check(ports[0], "GET", SHOP), expected);
        signal(hung.pid().unwrap(), Signal::CONT);
    }

    eventually("the owner passes again", || check(ports[0], "GET", SHOP) == 200);
    a.umount();
    assert!(events(b.dir()).contains("service shop stopped on a"), "{}", events(b.dir()));
    eventually("the new owner passes", || check(ports[1], "GET", SHOP) == 200);
    eventually("the move is logged", || events(b.dir()).contains("service shop moved from a to b"));
    eventually("and counted", || metric(ports[1], "lunfs_service_events_total", r#""shop",kind="moved""#) == Some(1.0));
    assert_eq!(metric(ports[1], "lunfs_service_events_total", r#""shop",kind="failed""#), Some(0.0));
    lunfs(&[&"standby", &b.dir(), &"a"]).ok();
    assert_eq!(status(b.dir())["offline"][0]["standby"], true);
    eventually("standby is a metric", || metric(ports[1], "lunfs_node_standby", r#"node="a""#) == Some(1.0));
    b.kill();
    assert_eq!(check(ports[1], "GET", SHOP), 503);
}

#[test]
fn the_events_of_an_evicted_node_reach_the_log_when_it_returns() {
    let _watchdog = Watchdog::minutes("nodes-evicted", 5);
    let Some(mut nodes) = Mounts::apart("nodes-evicted", 3) else { return };
    nodes.mounts.remove(2).umount();
    nodes.mounts.push(nodes.mount_with(2, "services"));
    let (survivor, victim) = (nodes.dir(0), nodes.dir(2));
    lunfs(&[&"service", &"add", &victim, &"app", &"--", &"sleep", &"600"]).ok();
    let daemon = lunfs_tests::detached::daemon_at(&victim);
    nodes.hosts().cut(Cut::Node(2));
    eventually("the node is recovered", || {
        // It is refused until the node has stopped its heartbeats.
        lunfs(&[&"evict", &survivor, &"node2", &"--confirm-dead"]);
        listing(&survivor)[2] == json!(["node2 failed"])
    });
    nodes.hosts().heal(Cut::Node(2));
    lunfs_tests::detached::wait_for_successor(&victim, daemon);
    eventually("the stop is logged", || events(&survivor).contains("service app stopped on node2: it was killed"));
    assert_eq!(events(&survivor).matches("service app stopped").count(), 1);
    assert_eq!(listing(&survivor)[2], json!([]));
    nodes.end();
}
