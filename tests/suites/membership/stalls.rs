//! Pauses and disk stalls with default options, on nodes that cannot fence each other.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use lunfs_tests::cgroup::Cgroup;
use lunfs_tests::command::{bash, run, until};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::nodes::{Cut, Io};
use lunfs_tests::quota::quota;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::watchdog::Watchdog;
use serde_json::Value;

const WAIT_MAX: Duration = Duration::from_secs(60);

/// A program with open, locked and unlinked files.
struct Holder(Child, BufReader<ChildStdout>);

impl Holder {
    fn start(dir: &Path) -> Self {
        need::tools(&["python3", "pgrep", "flock"]);
        std::fs::create_dir(dir).unwrap();
        let mut command = Command::new("python3");
        command.args(["-c", include_str!("stalls/holder.py")]).arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut holder = Self(child, output);
        holder.expect("opened");
        holder
    }

    fn ask(&mut self, line: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    fn expect(&mut self, line: &str) {
        let mut answer = String::new();
        self.1.read_line(&mut answer).unwrap();
        assert_eq!(answer.trim_end(), line, "the open files do not work");
    }

    fn check(&mut self, line: &str) {
        self.ask(line);
        self.expect(line);
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.0.kill().ok();
        if !std::thread::panicking() {
            self.0.wait().unwrap();
        }
    }
}

/// The daemon and the guardian of a node.
struct Processes(Vec<String>);

impl Processes {
    fn of(nodes: &Mounts, node: usize) -> Self {
        let pattern = format!("{} .*--detached", nodes.dir(node).display());
        let pids: Vec<String> = run("pgrep", ["-f", "--", &pattern]).ok().stdout.lines().map(str::to_owned).collect();
        assert_eq!(pids.len(), 2, "{pids:?}");
        Self(pids)
    }

    fn signal(&self, name: &str) {
        bash(&format!("kill -{name} \"$@\""), &self.0).ok();
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        // Nothing can be cleaned up while the daemon is stopped.
        if std::thread::panicking() {
            bash("kill -CONT \"$@\"", &self.0);
        }
    }
}

fn json(command: &str, dir: &Path) -> Value {
    serde_json::from_str(&run(need::lunfs(), [command.as_ref(), "--json".as_ref(), dir.as_os_str()]).stdout).unwrap()
}

/// The first object in `value` for which `is_match` holds.
fn find<'a>(value: &'a Value, is_match: &dyn Fn(&Value) -> bool) -> Option<&'a Value> {
    match value {
        Value::Object(_) if is_match(value) => Some(value),
        Value::Object(fields) => fields.values().find_map(|value| find(value, is_match)),
        Value::Array(items) => items.iter().find_map(|value| find(value, is_match)),
        _ => None,
    }
}

/// Node 0 as node 1 reports it.
fn first_node(nodes: &Mounts) -> Value {
    let status = json("status", &nodes.dir(1));
    let is_match = |node: &Value| node["name"] == "node0" && node.get("silent_ms").is_some();
    find(&status, &is_match).unwrap_or_else(|| panic!("{status}")).clone()
}

fn wait_for_missed_heartbeats(nodes: &Mounts, ms: u64) {
    until("the heartbeats are missed", WAIT_MAX, || first_node(nodes)["silent_ms"].as_u64().unwrap() >= ms);
}

fn wait_until_unfenced(nodes: &Mounts) {
    until("node0 is evicted", WAIT_MAX, || first_node(nodes)["state"] == "in doubt");
}

#[test]
fn a_pause_and_a_disk_stall_evict_no_one() {
    let _watchdog = Watchdog::minutes("routine stalls", 5);
    let Some(nodes) = Mounts::apart("routine-stalls", 2) else { return };
    let mut holder = Holder::start(&nodes.dir(0).join("held"));
    let (incarnation, processes) = (first_node(&nodes)["id"].clone(), Processes::of(&nodes, 0));
    assert!(incarnation.is_string());

    processes.signal("STOP");
    wait_for_missed_heartbeats(&nodes, 3500);
    processes.signal("CONT");
    holder.check("paused");

    nodes.hosts()[0].disk().set(Io::Held);
    holder.ask("stalled");
    wait_for_missed_heartbeats(&nodes, 12_000);
    nodes.hosts()[0].disk().set(Io::Works);
    holder.expect("stalled");

    assert_eq!(first_node(&nodes)["id"], incarnation);
    assert_eq!(std::fs::read_to_string(nodes.dir(1).join("held/log")).unwrap(), "opened\npaused\nstalled\n");
    drop(holder);
    nodes.end();
}

#[test]
fn only_the_locks_of_an_unfenced_node_wait_and_it_resumes_with_them() {
    let _watchdog = Watchdog::minutes("an unfenced node that returns", 5);
    let Some(mut nodes) = Mounts::apart("unfenced-returns", 3) else { return };
    for node in [1, 2] {
        std::fs::create_dir(nodes.dir(node).join(format!("own{node}"))).unwrap();
        std::fs::write(nodes.dir(node).join(format!("own{node}/old")), "old").unwrap();
    }
    std::fs::write(nodes.dir(1).join("page"), "read by all").unwrap();
    let mut holder = Holder::start(&nodes.dir(0).join("held"));
    assert_eq!(std::fs::read(nodes.dir(0).join("page")).unwrap(), b"read by all");
    // The root directory is now shared by all.
    nodes.all(|_, dir| assert!(dir.join("page").exists()));
    let processes = Processes::of(&nodes, 0);
    processes.signal("STOP");
    wait_until_unfenced(&nodes);

    let work = r#"cd "$1"; for n in $(seq 100); do echo $n > new$n; done; sync new100; cat old ../page"#;
    for node in [1, 2] {
        let done =
            bash(&format!("timeout 30 bash -ec '{work}' work \"$1\""), [nodes.dir(node).join(format!("own{node}"))]);
        assert_eq!(done.stdout, "oldread by all", "node{node} waits for {}", json("locks", &nodes.dir(node)));
    }
    let listed = bash("timeout 30 ls \"$1\"", [nodes.dir(1)]);
    assert_eq!(listed.stdout, "held\nown1\nown2\npage\n", "a listing waits for one of its entries");
    let log = nodes.dir(1).join("held/log");
    let reader = Command::new("cat").arg(&log).stdout(Stdio::piped()).spawn().unwrap();
    until("the holder is named", WAIT_MAX, || {
        find(&json("locks", &nodes.dir(1)), &|wait| wait["held_by"] == "node0").is_some()
    });

    processes.signal("CONT");
    assert_eq!(reader.wait_with_output().unwrap().stdout, b"opened\n", "the unsynced write survives");
    holder.check("resumed");
    run("flock", ["--nonblock".as_ref(), nodes.dir(2).join("held/locked").as_os_str(), "true".as_ref()])
        .status_is(&[1]);
    let try_lock = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)";
    assert!(run("python3", ["-c".as_ref(), try_lock.as_ref(), log.as_os_str()]).text().contains("BlockingIOError"));

    // The journal now belongs to the new incarnation.
    holder.check("synced");
    // A guardian that outlived its daemon by a moment would start another one.
    processes.signal("STOP");
    processes.signal("KILL");
    drop(holder);
    wait_until_unfenced(&nodes);
    run(need::lunfs(), ["evict".as_ref(), nodes.dir(1).as_os_str(), "node0".as_ref(), "--confirm-dead".as_ref()]).ok();
    assert_eq!(std::fs::read_to_string(&log).unwrap(), "opened\nresumed\nsynced\n");
    drop(nodes.mounts.remove(0));
    nodes.end();
}

/// Gives this machine an RTC, which the test sets.
struct Rtc;

impl Rtc {
    /// Covers `/sys/class` with a copy that has the RTC. `dir` is an empty directory, in which it is prepared.
    fn attach(dir: &Path) -> Self {
        if !node::fence::watchdog::is_guest() {
            need::skip("only a virtual machine reads its RTC");
        }
        let script = r#"mount --make-private -t tmpfs class "$1"; trap 'umount --lazy "$1"' EXIT
            for class in $(ls /sys/class | grep -vx rtc); do
                mkdir "$1/$class"; mount --bind "/sys/class/$class" "$1/$class"
            done
            mkdir -p "$1/rtc/rtc0"; echo 1000 >"$1/rtc/rtc0/since_epoch"; mount --rbind "$1" /sys/class"#;
        bash(script, [dir]).ok();
        Self
    }

    /// Keeps the length of the file, so that a concurrent read gets a whole number.
    fn set(&self, seconds: u16) {
        let mut file = std::fs::File::options().write(true).open("/sys/class/rtc/rtc0/since_epoch").unwrap();
        file.write_all(seconds.to_string().as_bytes()).unwrap();
    }
}

impl Drop for Rtc {
    fn drop(&mut self) {
        run("umount", ["--lazy", "/sys/class"]);
    }
}

#[test]
fn a_node_records_a_fault_only_if_it_has_lost_its_locks_during_a_pause() {
    const FAULT: &str = "Node node0 was evicted while its machine was paused";
    let _watchdog = Watchdog::minutes("an eviction during a pause", 5);
    need::root_and_fuse();
    let scratch = Scratch::new("pause-rtc");
    let rtc = Rtc::attach(scratch.dir());
    let Some(nodes) = Mounts::apart("pause-fault", 2) else { return };
    let lunfs = |node, words: &str| bash(&format!(r#""$1" {words}"#), [need::lunfs(), &nodes.dir(node)]);
    let status = |node| lunfs(node, r#"status "$2""#).stdout;
    // The note in /run gets lost, as at a reboot.
    let lose_note = r#"ln -s /nonexistent/note "/run/lunfs/$(blkid -p -s UUID -o value "$1").evicted-note""#;
    bash(lose_note, [nodes.volume().image()]).ok();
    for (seconds, is_fenced) in [(2000, false), (3000, true)] {
        let processes = Processes::of(&nodes, 0);
        processes.signal("STOP");
        wait_until_unfenced(&nodes);
        if is_fenced {
            lunfs(1, r#"evict "$2" node0 --confirm-dead"#).ok();
        }
        rtc.set(seconds);
        processes.signal("CONT");
        until("node0 works again", WAIT_MAX, || bash(r#"touch "$1/file"; sync "$1/file""#, [nodes.dir(0)]).status == 0);
        assert_eq!(status(0).contains(FAULT), is_fenced, "{}", status(0));
    }
    lunfs(0, r#"restart "$2""#).ok();
    until("the peer reports the fault", WAIT_MAX, || status(1).contains(FAULT));
    assert!(lunfs(0, r#"clear "$2""#).ok().stdout.contains("evicted in a pause"));
    lunfs(0, r#"restart "$2""#).ok();
    assert!(!status(0).contains(FAULT), "{}", status(0));
    nodes.end();
    // This fails if the host has other files there.
    std::fs::remove_dir("/var/lib/lunfs").ok();
}

#[test]
fn writers_in_other_directory_quotas_go_on_beside_an_unfenced_node() {
    let _watchdog = Watchdog::minutes("directory quotas beside an unfenced node", 5);
    let Some(nodes) = Mounts::apart("unfenced-quotas", 2) else { return };
    let work = |node: usize, name: &str| {
        let script = format!("for n in $(seq 20); do head -c 50K /dev/zero >{name}$n; done; sync {name}1");
        bash(&format!("cd \"$1\"; timeout 30 bash -ec '{script}'"), [nodes.dir(node).join(format!("own{node}"))])
    };
    // Node 0 is the last to change the quota file.
    for node in [1, 0] {
        std::fs::create_dir(nodes.dir(node).join(format!("own{node}"))).unwrap();
        quota(&nodes.dir(node), &format!("set --dir own{node} --limit 3M")).ok();
        work(node, "old").ok();
    }
    quota(&nodes.dir(0), "set --dir own0 --limit 4M").ok();
    nodes.all(|_, dir| assert!(!dir.join("absent").exists()));
    work(1, "old").ok();
    quota(&nodes.dir(0), "set --dir own0 --limit 5M").ok();
    let processes = Processes::of(&nodes, 0);
    processes.signal("STOP");
    wait_until_unfenced(&nodes);

    assert_eq!(work(1, "new").status, 0, "node1 waits for {}", json("locks", &nodes.dir(1)));
    assert!(work(1, "more").text().contains("Disk quota exceeded"));
    processes.signal("CONT");
    until("node0 has resumed", WAIT_MAX, || first_node(&nodes)["state"] != "in doubt");
    nodes.end();
}

#[test]
fn a_node_without_disk_and_network_drops_mapped_pages_despite_blocked_writeback() {
    let _watchdog = Watchdog::minutes("a mapping on an isolated node", 5);
    let Some(nodes) = Mounts::apart("isolated-mapping", 2) else { return };
    bash(r#"echo data | dd of="$1" bs=4k seek=1 conv=fsync"#, [nodes.dir(1).join("file")]).ok();
    // The first page is a hole, so its writeback needs the glock of a resource group. mincore(2) makes no request.
    let program = "import ctypes, mmap, os, sys, time
pages = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
pages[0] = pages[4096]
second, is_cached = ctypes.c_char.from_buffer(pages, 4096), ctypes.c_byte(1)
print('stored', flush=True)
while is_cached.value:
    assert ctypes.CDLL(None).mincore(ctypes.byref(second), 1, ctypes.byref(is_cached)) == 0
    time.sleep(0.05)
open(sys.argv[2], 'w')";
    let (file, dropped) = (nodes.dir(0).join("file"), nodes.path("dropped"));
    // The node may lose the store, and then refuses the program that made it.
    let group = Cgroup::create();
    let mut child =
        group.command("python3").args(["-c", program]).args([&file, &dropped]).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    nodes.hosts().cut(Cut::Node(0));
    nodes.hosts()[0].disk().set(Io::Held);
    until("the second page is dropped", WAIT_MAX / 2, || dropped.exists());
    nodes.hosts().heal_all();
    assert!(child.wait().unwrap().success());
    until("the node serves the file again", WAIT_MAX, || std::fs::read(&file).is_ok());
    nodes.end();
}
