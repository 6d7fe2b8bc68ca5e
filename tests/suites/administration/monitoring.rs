//! `-o metrics=`, the status page in a browser, Prometheus, and the commands that watch a volume.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

mod browser;
mod faults;
mod nodes;
mod programs;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use browser::Browser;
use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::mount::{Mount, mount_lunfs};
use lunfs_tests::need;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::services::signal;
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;
use rustix::process::Signal;
use serde_json::Value;

const WAIT_MAX: Duration = Duration::from_secs(90);
const TOKEN: &str = "0123456789abcdef0123";

fn lunfs(args: &[&dyn AsRef<OsStr>]) -> Outcome {
    run(need::lunfs(), args.iter().map(AsRef::as_ref))
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

fn get(port: u16, path: &str) -> (u16, String) {
    request(port, path, "Host: localhost")
}

/// The status code and the body; 0 if nothing answers.
fn request(port: u16, path: &str, header: &str) -> (u16, String) {
    let exchange = || {
        let (mut stream, mut reply) = (TcpStream::connect(("127.0.0.1", port)).ok()?, String::new());
        stream.write_all(format!("GET {path} HTTP/1.0\r\n{header}\r\n\r\n").as_bytes()).ok()?;
        stream.read_to_string(&mut reply).ok()?;
        Some((reply.get(9..12)?.parse().ok()?, reply.split_once("\r\n\r\n")?.1.to_owned()))
    };
    exchange().unwrap_or_default()
}

/// The value of the first series of `name` whose labels contain `label`.
fn metric(port: u16, name: &str, label: &str) -> Option<f64> {
    let (_, text) = get(port, "/metrics");
    let line = text.lines().find(|line| line.starts_with(&format!("{name}{{")) && line.contains(label))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Waits without loading the machine.
#[track_caller]
fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    until(what, WAIT_MAX, || {
        let is_met = condition();
        std::thread::sleep(Duration::from_millis(if is_met { 0 } else { 200 }));
        is_met
    });
}

#[track_caller]
fn await_health(port: u16, code: u16, health: &str) {
    eventually(
        &format!("/healthz gives {code} {health}"),
        || matches!(get(port, "/healthz"), (found, body) if found == code && body.starts_with(health)),
    );
}

/// A process that is killed when the test ends.
struct Background(Child);

impl Background {
    fn start(command: &mut Command, output: &Path) -> Self {
        let output = File::create(output).unwrap();
        Self(command.stdin(Stdio::null()).stderr(output.try_clone().unwrap()).stdout(output).spawn().unwrap())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

struct Site {
    volume: Volume,
    scratch: Scratch,
    _watchdog: Watchdog,
}

impl Site {
    fn new(name: &'static str) -> Self {
        need::root_and_fuse();
        lunfs_tests::mount::expect_evictions();
        if kind() != Kind::Lunfs || !Path::new("/etc/machine-id").exists() {
            need::skip("needs lunfs and /etc/machine-id");
        }
        let scratch = Scratch::new(name);
        let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "3", "-J", "8", "-L", "web"]);
        Self { volume, scratch, _watchdog: Watchdog::minutes(name, 8) }
    }

    fn mount(&self, node: &str, options: &str) -> Mount {
        Mount::foreground(&self.volume, &self.scratch.path(node), &format!("node={node},{options}"))
    }

    /// Mounts a node that appears to its peers as another machine, so they cannot fence it. Dropping the result acts as
    /// a power cut. The node writes the file `far`, and keeps its glock.
    fn mount_far(&self, node: &str, port: u16) -> Background {
        const SCRIPT: &str = r#"set -e
            mount --bind "$2/machine-id" /etc/machine-id
            mount -t tmpfs none /run/lunfs
            mkdir "$2/$3"
            "$1" mount -o "node=$3,metrics=127.0.0.1:$4" "$2/volume.img" "$2/$3"
            until [ -e "$2/$3/far" ]; do sleep 0.1; done
            echo data >> "$2/$3/far"
            sync "$2/$3/far"
            touch "$2/written"
            sleep infinity"#;
        need::tools(&["unshare"]);
        fs::write(self.scratch.path("machine-id"), "0123456789abcdef0123456789abcdef\n").unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--pid", "--fork", "--mount-proc", "--kill-child", "bash", "-c", SCRIPT, "bash"]);
        command.arg(need::lunfs()).arg(self.scratch.dir()).args([node, &port.to_string()]);
        Background::start(&mut command, &self.scratch.path("far.log"))
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.scratch.path(name)).unwrap()
    }
}

/// Runs `observe` while one thread for each path keeps writing to it.
fn while_writing(paths: &[PathBuf], observe: impl FnOnce()) {
    std::thread::scope(|scope| {
        let running = std::sync::Arc::new(());
        for path in paths {
            let (file, running) =
                (File::options().write(true).open(path).unwrap(), std::sync::Arc::downgrade(&running));
            scope.spawn(move || {
                while running.strong_count() > 0 {
                    file.write_all_at(&[1; 16384], 0).unwrap();
                    std::thread::sleep(Duration::from_millis(3));
                }
            });
        }
        observe();
    });
}

#[test]
fn the_monitor_reports_a_hung_or_dead_daemon_and_ends_with_its_mount() {
    let (site, port) = (Site::new("monitor-life"), free_port());
    let (options, dir) = (format!("metrics=127.0.0.1:{port}"), site.scratch.path("a"));
    let mount = site.mount("a", &options);
    await_health(port, 200, "healthy");
    lunfs(&[&"status", &"--check", &dir]).ok();

    fs::write(mount.path("file"), vec![1; 100_000]).unwrap();
    File::open(mount.path("file")).unwrap().sync_all().unwrap();
    eventually("the fsync is counted", || {
        metric(port, "lunfs_request_duration_seconds_count", "\"fsync\"") == Some(1.0)
    });
    assert_eq!(metric(port, "lunfs_file_written_bytes_total", ""), Some(100_000.0));
    assert!(metric(port, "lunfs_disk_bytes_total", "\"write\"").unwrap() >= 100_000.0);
    assert!(metric(port, "lunfs_disk_seconds_total", "\"write\"").unwrap() > 0.0);

    let other = site.scratch.path("b");
    fs::create_dir(&other).unwrap();
    let refused = mount_lunfs(site.volume.image(), &other, &options).status_is(&[32]);
    assert!(refused.stderr.contains("cannot listen") && refused.stderr.contains("in use"), "{}", refused.stderr);

    lunfs(&[&"freeze", &dir]).ok();
    assert!(lunfs(&[&"status", &"--check", &dir]).status_is(&[1]).stdout.contains("FROZEN"));
    await_health(port, 200, "frozen");
    lunfs(&[&"thaw", &dir]).ok();

    let refused = mount_lunfs(site.volume.image(), &other, "metrics_token=/dev/null").status_is(&[32]);
    assert!(refused.stderr.contains("without metrics="), "{}", refused.stderr);

    signal(mount.pid().unwrap(), Signal::STOP);
    let status = Background::start(Command::new(need::lunfs()).arg("status").arg(&dir), &site.scratch.path("status"));
    std::thread::scope(|scope| {
        scope.spawn(|| lunfs(&[&"status", &"--check", &dir]).status_is(&[1]));
        await_health(port, 503, "unknown");
        assert_eq!(metric(port, "lunfs_health", "\"unknown\""), Some(1.0));
    });
    eventually("a plain status says that it waits", || site.read("status").contains("waiting for the daemon"));
    drop(status);
    mount.kill();
    await_health(port, 503, "failed");
    eventually("locks explains it", || lunfs(&[&"locks", &dir]).status_is(&[1]).stderr.contains("has died"));

    let mount = site.mount("a", &options);
    await_health(port, 200, "healthy");
    mount.umount();
    eventually("the port is free", || TcpListener::bind(("127.0.0.1", port)).is_ok());
    site.volume.assert_clean();
}

#[test]
fn the_page_and_the_metrics_survive_a_crash_a_restart_and_a_killed_server() {
    need::tools(&["pgrep"]);
    let (site, port) = (Site::new("monitor-replaced"), free_port());
    let (dir, token) = (site.scratch.path("a"), site.scratch.path("token"));
    fs::write(&token, TOKEN).unwrap();
    let options = format!("metrics=127.0.0.1:{port},metrics_token={}", token.display());
    let first = Mount::new(&site.volume, &dir, &options);
    let refused = mount_lunfs(site.volume.image(), &dir, &options).status_is(&[32]);
    assert!(refused.stderr.contains("already mounted"), "{}", refused.stderr);
    fs::remove_file(token).unwrap();

    let written = || metric(port, "lunfs_file_written_bytes_total", "");
    let assert_serves = |bytes: f64| {
        eventually("the counters are those of the current daemon", || written() == Some(bytes));
        await_health(port, 200, "healthy");
        assert!(get(port, "/").1.contains("<title>lunfs"));
        let (_, snapshot) = request(port, "/status.json", &format!("Authorization: Bearer {TOKEN}"));
        assert_eq!(serde_json::from_str::<Value>(&snapshot).unwrap()["paths_hidden"], false);
        let mut file = File::create(first.path("file")).unwrap();
        file.write_all(b"12345").and_then(|()| file.sync_all()).unwrap();
        eventually("the write is counted", || written() == Some(bytes + 5.0));
    };
    assert_serves(0.0);
    signal(first.pid().unwrap(), Signal::KILL);
    assert_serves(0.0);
    lunfs(&[&"restart", &dir]).ok();
    assert_serves(0.0);
    for (role, bytes) in [("server", 5.0), ("supervisor", 10.0)] {
        let pattern = format!("^lunfs monitor --companion {role} {}$", dir.display());
        signal(run("pgrep", ["-f", &pattern]).ok().stdout.trim().parse().unwrap(), Signal::KILL);
        assert_serves(bytes);
    }
    run(lunfs_tests::volume::binary_named("umount.lunfs"), [&dir]).ok();
    eventually("the port is free", || TcpListener::bind(("127.0.0.1", port)).is_ok());
}

#[test]
fn top_and_locks_name_the_one_contended_file_among_ten_thousand() {
    need::tools(&["tmux"]);
    let site = Site::new("monitor-top");
    let [a, b, c] = ["a", "b", "c"].map(|node| site.mount(node, "rw"));
    let name = |number: u32| format!("d{}/f{number}", number % 20);
    (0..20).for_each(|number| fs::create_dir(a.path(&format!("d{number}"))).unwrap());
    (0..10_000).for_each(|number| fs::write(a.path(&name(number)), "").unwrap());
    (0..10_000).step_by(7).for_each(|number| _ = fs::metadata(b.path(&name(number))).unwrap());
    let hot = "d7/hot\x1b[2J";
    fs::rename(a.path(&name(4207)), a.path(hot)).unwrap();
    let (shown, inode) = (r"d7/hot\u{1b}[2J", rustix::fs::stat(a.path(hot)).unwrap().st_ino);
    let first_lock = |args: &[&dyn AsRef<OsStr>]| {
        let json = lunfs(&[&[&"locks" as &dyn AsRef<OsStr>, &"--json"], args].concat()).ok().stdout;
        serde_json::from_str::<Value>(&json).unwrap()["locks"][0].take()
    };
    let socket = site.scratch.path("tmux");
    let tmux = |args: &str| bash(&format!(r#"tmux -f /dev/null -S "$1" {args}"#), [&socket, need::lunfs(), a.dir()]);

    while_writing(&[a.path(hot), b.path(hot)], || {
        let script = r#"\"$2\" top \"$3\"; echo exit \$?; stty -a | grep -o -- ' icanon'; sleep 5"#;
        tmux(&format!(r#"new-session -d -x 120 -y 30 "timeout --foreground 200 {script}""#)).ok();
        eventually("top shows the file first, and the writes of the peer", || {
            let screen = tmux("capture-pane -p").ok().stdout;
            let mut locks = screen.lines().skip_while(|line| !line.starts_with("CONTENDED"));
            let is_ready = locks.nth(1).is_some_and(|line| line.contains(shown))
                && screen.lines().any(|line| line.starts_with("b ") && line.contains("iB"));
            is_ready.then(|| println!("{screen}")).is_some()
        });
        tmux("send-keys q").ok();
        eventually("top restores the terminal", || tmux("capture-pane -p").ok().stdout.starts_with("exit 0\n icanon"));
        tmux("kill-server").ok();

        eventually("both writers are listed", || {
            let lock = first_lock(&[&b.dir(), &"--top"]);
            lock["path"] == b.path(shown).to_str().unwrap() && lock["waiters"].as_array().unwrap().len() == 2
        });
        // A third node learns of the glock and its path from its peers.
        eventually("a bystander names the file", || {
            first_lock(&[&c.dir(), &"--top"])["path"] == c.path(shown).to_str().unwrap()
        });
        let text = lunfs(&[&"locks", &a.dir(), &"--top"]).ok().stdout;
        assert!(text.contains(shown) && !text.contains('\x1b'), "{text}");
        let script = r#"cp "$1" "$2/lunfs"; chmod a+rx "$2"; setpriv --reuid 65534 "$2/lunfs" locks "$3" --top"#;
        let unprivileged = bash(script, [need::lunfs(), site.scratch.dir(), a.dir()]).ok().stdout;
        assert!(unprivileged.contains(&format!("inode {inode}")) && !unprivileged.contains("hot"), "{unprivileged}");
        let sample: Value = serde_json::from_str(&lunfs(&[&"top", &"--json", &a.dir()]).ok().stdout).unwrap();
        assert_eq!(sample["top"]["locks"][0]["number"], inode, "{sample}");
    });

    fs::write(b.path(&name(1)), "b holds it").unwrap();
    let holders = first_lock(&[&"--path", &b.path(&name(1))])["holders"].to_string();
    assert_eq!(holders, r#"[{"mode":"EX","node":"b"}]"#);
    assert_eq!(first_lock(&[&"--path", &a.path(&name(1))])["holders"].as_array().unwrap().last().unwrap()["node"], "b");
    assert!(lunfs(&[&"locks", &"--path", &site.scratch.dir()]).status_is(&[1]).stderr.contains("not on a mounted"));
    [a, b, c].into_iter().for_each(Mount::umount);
}

#[test]
fn status_and_events_follow_a_join() {
    let site = Site::new("monitor-follow");
    let a = site.mount("a", "rw");
    let follow = |output: &str, args: &[&str]| {
        Background::start(Command::new(need::lunfs()).args(args).arg(a.dir()), &site.scratch.path(output))
    };
    let followers = [
        follow("status", &["status", "-w"]),
        follow("events", &["events", "-f"]),
        follow("json", &["events", "-f", "--json"]),
        follow("monitor", &["monitor", "--listen", "127.0.0.1:0"]),
    ];
    let all_contain = |texts: [&str; 3]| {
        ["status", "events", "json"].iter().zip(texts).all(|(name, text)| site.read(name).contains(text))
    };
    eventually("the first node is shown", || all_contain(["HEALTHY, 1 node", "node a joined", "node a joined"]));
    let b = site.mount("b", "rw");
    eventually("the second node is shown", || all_contain(["HEALTHY, 2 nodes", "node b joined", "node b joined"]));
    eventually("the monitor prints its address", || site.read("monitor").ends_with("/\n"));
    let port = site.read("monitor").trim_end_matches("/\n").rsplit(':').next().unwrap().parse().unwrap();
    await_health(port, 200, "healthy: 2 nodes");
    drop(followers);
    assert_eq!(site.read("events").matches("node a joined").count(), 1);
    site.read("json")
        .lines()
        .for_each(|line| assert!(serde_json::from_str::<Value>(line).unwrap()["events"].is_array()));
    [a, b].into_iter().for_each(Mount::umount);
}

#[test]
fn prometheus_scrapes_three_nodes_and_alerts_on_an_unfenced_one() {
    need::tools(&["prometheus", "promtool"]);
    let (site, ports, web) = (Site::new("monitor-prometheus"), [(); 3].map(|()| free_port()), free_port());
    let mounts =
        [("a", ports[0]), ("b", ports[1])].map(|(node, port)| site.mount(node, &format!("metrics=127.0.0.1:{port}")));
    let (far, a) = (site.mount_far("c", ports[2]), &mounts[0]);
    fs::write(a.path("far"), "").unwrap();
    eventually("the far node has written", || site.scratch.path("written").exists());

    let (rules, config) = (need::repository().join("packaging/lunfs.rules.yml"), site.scratch.path("prometheus.yml"));
    let targets = ports.map(|port| format!("127.0.0.1:{port}")).join(", ");
    let text = format!(
        "global: {{scrape_interval: 4s, evaluation_interval: 1s}}\nrule_files: [{}]\n\
         scrape_configs: [{{job_name: lunfs, static_configs: [{{targets: [{targets}]}}]}}]\n",
        rules.display()
    );
    fs::write(&config, text).unwrap();
    bash(r#"promtool check config --lint-fatal "$1""#, [&config]).ok();
    eventually("the metrics include the histograms", || {
        let metrics = get(ports[0], "/metrics").1;
        fs::write(site.scratch.path("metrics"), &metrics).unwrap();
        metrics.contains("_bucket")
    });
    bash(r#"promtool check metrics < "$1""#, [site.scratch.path("metrics")]).ok();

    let mut command = Command::new("prometheus");
    command.arg(format!("--web.listen-address=127.0.0.1:{web}")).arg("--config.file").arg(&config);
    let _prometheus =
        Background::start(command.arg("--storage.tsdb.path").arg(site.scratch.path("tsdb")), &site.scratch.path("log"));
    let query = |expression: &str| {
        let encoded: String = expression.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let (_, body) = get(web, &format!("/api/v1/query?query={encoded}"));
        serde_json::from_str::<Value>(&body).ok()?["data"]["result"].as_array().map(Vec::len)
    };
    eventually("three nodes report three members", || query(r#"lunfs_nodes{state="member"} == 3"#) == Some(3));
    assert_eq!(query(r#"ALERTS{alertstate="firing"}"#), Some(0));
    let dashboard = fs::read(need::repository().join("packaging/dashboard.json")).unwrap();
    for panel in serde_json::from_slice::<Value>(&dashboard).unwrap()["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            let expression = target["expr"].as_str().unwrap().replace("$__rate_interval", "1m");
            let expression = expression.replace("$mountpoint", ".*").replace("$instance", ".*");
            eventually(&expression, || {
                query(&expression).is_some_and(|series| series > 0 || panel["title"] == "Services")
            });
        }
    }

    drop(far);
    let alert = r#"ALERTS{alertname="LunfsNodeUnfenced", alertstate="firing", node="c"}"#;
    eventually("the alert fires on both survivors", || query(alert) == Some(2));
    await_health(ports[0], 503, "blocked");
    lunfs(&[&"status", &"--check", &a.dir()]).status_is(&[1]);
    let reader = Background::start(Command::new("cat").arg(a.path("far")), &site.scratch.path("read"));
    eventually("the blocked file is named", || {
        let text = lunfs(&[&"locks", &a.dir(), &"--top"]).ok().stdout;
        text.lines().nth(2).is_some_and(|line| line.contains("/a/far") && line.contains("(for "))
    });
    lunfs(&[&"evict", &a.dir(), &"c", &"--confirm-dead"]).ok();
    eventually("the alert ends", || query(alert) == Some(0));
    eventually("another one begins", || query(r#"ALERTS{alertname="LunfsNodeOffline", node="c"}"#) == Some(2));
    eventually("the reader goes on", || site.read("read") == "data\n");
    drop(reader);
    mounts.into_iter().for_each(Mount::umount);
}

#[test]
fn the_page_shows_names_as_text_and_a_killed_node_without_a_reload() {
    need::tools(&["chromium"]);
    let (site, port) = (Site::new("monitor-page"), free_port());
    let token = site.scratch.path("token");
    fs::write(&token, format!("{TOKEN}\n")).unwrap();
    let a = site.mount("web1", &format!("services,metrics=127.0.0.1:{port},metrics_token={}", token.display()));
    site.mount("web4", "rw").kill();
    eventually("web4 is recovered", || lunfs(&[&"status", &a.dir()]).stdout.contains("web4 failed and is offline"));
    let (b, far) = (site.mount("web2", "rw"), site.mount_far("web3", free_port()));
    let name = "<script>window.ran=1<img src=x onerror=window.ran=1>";
    fs::write(a.path(name), "").unwrap();
    lunfs(&[&"service", &"add", &a.dir(), &"backup", &"--", &"sleep", &"1000"]).ok();
    let mut browser = Browser::start(&site.scratch.path("profile"));
    browser.resize(1200, 800);
    let own_name = fs::read_to_string("/proc/self/comm").unwrap();

    while_writing(&[a.path(name), b.path(name)], || {
        for (address, is_trusted) in [("127.0.0.1", false), ("node.test", true)] {
            let token = if is_trusted { TOKEN } else { "" };
            browser.open(&format!("http://{address}:{port}/#token={token}"));
            let expected = if is_trusted { name } else { "inode " };
            eventually("the contended file is shown", || browser.text("#locks").contains(expected));
            eventually("its writer is shown", || browser.text("#programs").contains(expected));
            assert_eq!(browser.text("body").contains("<script>"), is_trusted);
            assert_eq!(browser.text("#programs").contains(own_name.trim_end()), is_trusted);
        }
        eventually("the third node and the service are shown", || {
            browser.text("#nodes").contains("web3") && browser.text("#services").contains("running")
        });
        let nodes = browser.text("#nodes");
        assert!(
            nodes.contains("web4") && nodes.contains("offline") && nodes.contains(env!("CARGO_PKG_VERSION")),
            "{nodes}"
        );
        eventually("the graphs are drawn", || {
            browser.evaluate("document.querySelector('path').getBBox().width > 9") == true
        });
        assert_eq!(
            browser.evaluate("[window.ran, document.images.length, document.scripts.length]").to_string(),
            "[null,0,1]"
        );
        browser.screenshot("desktop");
    });

    browser.evaluate("window.isSamePage = true");
    drop(far);
    eventually("the dead node is shown", || browser.text("#health").contains("web3 failed and cannot be fenced"));
    assert!(browser.text("#nodes").contains("unfenced") && browser.text("#health").contains("--confirm-dead"));
    let copied = "document.querySelector('.command button').click(), String(getSelection()).trim()";
    assert_eq!(browser.evaluate(copied), format!("lunfs evict {} web3 --confirm-dead", a.dir().display()));
    assert_eq!(browser.evaluate("document.querySelector('#events').getBoundingClientRect().top < innerHeight"), true);
    eventually("its eviction is shown", || browser.text("#events").contains("web3 was evicted"));
    browser.resize(360, 800);
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth <= document.documentElement.clientWidth"), true);
    browser.screenshot("phone");
    let foreign =
        "performance.getEntriesByType('resource').filter(({name}) => !name.startsWith(location.origin)).length";
    assert_eq!(browser.evaluate(foreign), 0);

    lunfs(&[&"evict", &a.dir(), &"web3", &"--confirm-dead"]).ok();
    [a, b].into_iter().for_each(Mount::umount);
    eventually("the page notices the unmount", || browser.text("#health").starts_with("OFFLINE"));
    assert_eq!(browser.evaluate("window.isSamePage"), true);
}

#[test]
fn a_restart_upgrades_the_monitor() {
    let (site, port) = (Site::new("monitor-upgrade"), free_port());
    let (program, dir) = (site.scratch.path("lunfs"), site.scratch.path("a"));
    let install = || bash(r#"cp "$1" "$2.new"; mv "$2.new" "$2""#, [need::lunfs(), &program]).ok();
    install();
    let script = format!(r#"mkdir "$3"; "$1" mount -o metrics=127.0.0.1:{port} "$2" "$3""#);
    bash(&script, [&program, site.volume.image(), &dir]).ok();
    let _mount = Guard::new(Leftover::Mount(dir.clone()));
    await_health(port, 200, "healthy");
    install();
    run(&program, [Path::new("restart"), &dir]).ok();
    eventually("the server runs the new program", || {
        let pid = run("pgrep", ["-f", &format!("companion server {}$", dir.display())]).stdout;
        fs::read_link(format!("/proc/{}/exe", pid.trim())).is_ok_and(|running| running == program)
    });
    await_health(port, 200, "healthy");
    lunfs(&[&"umount", &dir]).ok();
}
