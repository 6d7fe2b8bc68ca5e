//! Default ports, the messages of a waiting mount, machine identities and `lunfs doctor`, on hosts with their own
//! networks.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::{run, until};
use lunfs_tests::mount::{Mount, detach, mount_lunfs};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::nodes::{Cut, Nodes, Process};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;
use serde_json::Value;

const WAIT_MAX: Duration = Duration::from_secs(60);

/// Gives a process the identity `$1` to `$5` (machine ID, product UUID, boot ID, uptime, network adapter) in a private
/// mount namespace.
const IMPERSONATE: &str = r#"set -e
    mount -t tmpfs none /sys/class
    mkdir -p /sys/class/dmi/id
    [ "$2" = 0 ] || printf '%032x\n' "$2" > /sys/class/dmi/id/product_uuid
    bind() { echo "$1" > "/sys/class/${2##*/}"; mount --bind "/sys/class/${2##*/}" "$2"; }
    bind "$(printf %032x "$1")" /etc/machine-id
    bind "$(printf %032x "$3")" /proc/sys/kernel/random/boot_id
    bind "$4.00 0.00" /proc/uptime
    [ "$5" = 0 ] || (mkdir -p /sys/class/net/eth0/device; cd /sys/class/net/eth0
        echo 1 > type; echo 2 > ifindex; echo 0 > addr_assign_type; echo "52:54:00:00:00:0$5" > address)
    shift 5
    exec "$@""#;

/// One boot of a machine.
#[derive(Clone, Copy)]
struct Boot {
    host: usize,
    machine_id: u32,
    /// 0: none. Such a node publishes the same identity as earlier releases do.
    product_uuid: u32,
    boot_id: u32,
    uptime_s: u32,
    /// The end of the permanent address of its network adapter. 0: it has none.
    adapter: u32,
}

const FIRST: Boot = Boot { host: 0, machine_id: 1, product_uuid: 1, boot_id: 1, uptime_s: 9000, adapter: 0 };
const SECOND: Boot = Boot { host: 1, machine_id: 2, product_uuid: 2, boot_id: 2, uptime_s: 9000, adapter: 0 };

/// Machines that share a volume. Their mounts are private and end with their processes.
struct Machines {
    hosts: Nodes,
    volume: Volume,
    scratch: Scratch,
    _watchdog: Watchdog,
}

impl Machines {
    fn new(name: &'static str, count: usize) -> Self {
        need::root_and_fuse();
        lunfs_tests::mount::expect_evictions();
        need::tools(&["unshare", "bash", "mount"]);
        if kind() != Kind::Lunfs || !Path::new("/etc/machine-id").exists() {
            need::skip("needs lunfs and /etc/machine-id");
        }
        let scratch = Scratch::new(name);
        let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "3", "-J", "8"]);
        std::fs::create_dir(scratch.path("mnt")).unwrap();
        Self { hosts: Nodes::new(count, volume.image()), volume, scratch, _watchdog: Watchdog::minutes(name, 5) }
    }

    fn lunfs(&self, boot: Boot) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private", "bash", "-c", IMPERSONATE, "bash"]);
        command.args(
            [boot.machine_id, boot.product_uuid, boot.boot_id, boot.uptime_s, boot.adapter].map(|id| id.to_string()),
        );
        command.arg(need::lunfs()).env("LUNFS_LOG", "info");
        command
    }

    fn start_mount(&self, boot: Boot, options: &str) -> Process {
        let mut command = self.lunfs(boot);
        command.args(["mount", "-o", options]).arg(self.hosts[boot.host].disk().path()).arg(self.scratch.path("mnt"));
        self.hosts[boot.host].run(command)
    }

    fn mount(&self, boot: Boot, name: &str) -> Process {
        let daemon = self.start_mount(boot, &format!("foreground,node={name}"));
        daemon.wait_for("joined the cluster");
        let mounts = format!("/proc/{}/mountinfo", daemon.pid());
        let point = format!(" {} ", self.scratch.path("mnt").display());
        until("the volume is mounted", WAIT_MAX, || std::fs::read_to_string(&mounts).unwrap().contains(&point));
        daemon
    }

    fn doctor(&self, boot: Boot, device: &Path) -> Report {
        let mut command = self.lunfs(boot);
        command.args(["doctor", "--json"]).arg(device);
        let mut process = self.hosts[boot.host].run(command);
        let json = process.wait_for("findings");
        Report::new(process.wait(), &json)
    }
}

struct Report(Value);

impl Report {
    fn new(status: i32, json: &str) -> Self {
        let report = Self(serde_json::from_str(json).unwrap_or_else(|error| panic!("{error}: {json}")));
        assert_eq!(status, i32::from(report.0["problems"] != 0), "{json}");
        for finding in report.findings() {
            let needs_remedy = finding["result"] == "problem" || finding["result"] == "warning";
            assert_eq!(finding["remedy"].is_string(), needs_remedy, "{finding}");
        }
        report
    }

    fn findings(&self) -> &[Value] {
        self.0["findings"].as_array().unwrap()
    }

    fn find(&self, result: &str, check: &str, parts: &[&str]) -> Option<&Value> {
        let has_parts = |finding: &Value| parts.iter().all(|part| finding["detail"].as_str().unwrap().contains(part));
        self.findings().iter().find(|found| found["result"] == result && found["check"] == check && has_parts(found))
    }

    #[track_caller]
    fn assert_has(&self, result: &str, check: &str, parts: &[&str]) -> &Value {
        self.find(result, check, parts).unwrap_or_else(|| panic!("no {result} {check} {parts:?} in {:#}", self.0))
    }
}

fn port_of(spec: &Path, name: &str) -> u16 {
    let status = run(need::lunfs(), ["status".as_ref(), "--json".as_ref(), spec.as_os_str()]).stdout;
    let status: Value = serde_json::from_str(&status).unwrap();
    let nodes = status["volumes"].as_object().unwrap().values().next().unwrap()["nodes"].as_array().unwrap();
    let address = &nodes.iter().find(|node| node["name"] == name).unwrap()["addresses"][0];
    address.as_str().unwrap().rsplit(':').next().unwrap().parse().unwrap()
}

#[test]
fn a_node_takes_the_first_free_default_port_even_that_of_a_dead_node() {
    let machines = Machines::new("default-ports", 1);
    let (host, any) = (&machines.hosts[0], Ipv4Addr::UNSPECIFIED);
    // Nodes of one host, which share its network.
    let mount = |name: &str| {
        host.inside(|| Mount::foreground(&machines.volume, &machines.scratch.path(name), &format!("node={name}")))
    };
    let _taken = host.inside(|| (TcpListener::bind((any, 7450)).unwrap(), UdpSocket::bind((any, 7451)).unwrap()));
    let (survivor, victim) = (mount("survivor"), mount("victim"));
    assert_eq!([port_of(survivor.dir(), "survivor"), port_of(survivor.dir(), "victim")], [7452, 7453]);
    std::fs::write(victim.path("file"), "old").unwrap();
    victim.kill();
    detach(&machines.scratch.path("victim"));
    let successor = mount("successor");
    assert_eq!(port_of(successor.dir(), "successor"), 7453);
    std::fs::write(successor.path("file"), "new").unwrap();
    assert_eq!(std::fs::read(survivor.path("file")).unwrap(), b"new");

    let _rest: Vec<_> = host.inside(|| (7454..=7481).map(|port| TcpListener::bind((any, port)).unwrap()).collect());
    let overflow = mount("overflow");
    assert!(port_of(overflow.dir(), "overflow") > 7481);
    assert_eq!(std::fs::read(overflow.path("file")).unwrap(), b"new");
    until("it has warned", WAIT_MAX, || overflow.log().contains("all default ports are in use"));
    [overflow, successor, survivor].into_iter().for_each(Mount::umount);
}

#[test]
fn a_mount_names_the_peer_that_it_waits_for() {
    let machines = Machines::new("mount-waits", 2);
    let mut first = machines.mount(FIRST, "first");
    machines.hosts.cut(Cut::Node(1));
    let mut mount = machines.start_mount(Boot { uptime_s: 20, ..SECOND }, "node=second");
    mount.wait_for("mount.lunfs: waiting for a reply from first (10.77.0.100:7450)");
    first.kill();
    mount.wait_for("mount.lunfs: waiting to see whether the disk heartbeats of first have stopped");
    let line = mount.wait_for("to boot and mount again");
    assert!(line.contains("first") && line.contains("--confirm-dead"), "{line}");
    assert_eq!(mount.lines().len(), 3, "each reason is printed once");
    mount.kill();
}

#[test]
fn a_mount_names_the_holder_of_a_lock_and_is_silent_when_quick() {
    let _watchdog = Watchdog::minutes("a mount that waits for a lock", 5);
    let Some(nodes) = Mounts::new("mount-lock", 1) else { need::skip("needs lunfs") };
    let (image, dir) = (nodes.volume().image(), nodes.path("second"));
    std::fs::create_dir(&dir).unwrap();
    let lunfs = |command: &str, dir: &Path| run(need::lunfs(), [command.as_ref(), dir.as_os_str()]).ok();
    let quick = mount_lunfs(image, &dir, "node=second").ok();
    lunfs("umount", &dir);
    assert!(quick.stderr.is_empty() || quick.took >= Duration::from_secs(3), "{}", quick.stderr);

    lunfs("freeze", nodes.mounts[0].dir());
    let mut command = Command::new(need::lunfs());
    command.args(["mount", "-o", "node=second"]).args([image, &dir]).stderr(Stdio::piped());
    let mut mount = command.spawn().unwrap();
    // On a busy host, other reasons come first.
    let mut lines = BufReader::new(mount.stderr.take().unwrap()).lines().map_while(Result::ok);
    let line = lines.find(|line| line.contains("held by")).unwrap_or_default();
    lunfs("thaw", nodes.mounts[0].dir());
    if mount.wait().unwrap().success() {
        lunfs("umount", &dir);
    }
    assert!(line.starts_with("mount.lunfs: waiting for") && line.contains("held by node0"), "{line}");
    nodes.end();
}

#[test]
fn a_clone_does_not_take_over_from_its_paused_twin() {
    let machines = Machines::new("clone-paused", 2);
    let mut twin = machines.mount(FIRST, "twin");
    twin.pause();
    let clone = machines.start_mount(Boot { machine_id: FIRST.machine_id, ..SECOND }, "foreground,node=twin");
    let outcome = |line: &String| line.contains("joined the cluster") || line.contains("cannot be fenced");
    clone.wait_until("it has joined or failed", |lines| lines.iter().any(outcome));
    assert!(!clone.lines().iter().any(|line| line.contains("joined the cluster")), "{:#?}", clone.lines());
    // The machine's real next boot is still recognised.
    twin.kill();
    machines.mount(Boot { boot_id: 3, ..FIRST }, "renamed");
}

#[test]
fn a_clone_with_the_same_product_uuid_and_another_adapter_is_no_reboot() {
    let machines = Machines::new("clone-adapter", 2);
    let first = Boot { adapter: 1, ..FIRST };
    let mut original = machines.mount(first, "web");
    original.pause();
    let clone = machines.start_mount(Boot { boot_id: 2, adapter: 2, ..first }, "foreground,node=web");
    let outcome = |line: &String| line.contains("joined the cluster") || line.contains("cannot be fenced");
    clone.wait_until("it has joined or failed", |lines| lines.iter().any(outcome));
    assert!(!clone.lines().iter().any(|line| line.contains("joined the cluster")), "{:#?}", clone.lines());
    // The real next boot is recognised even with another address.
    original.kill();
    machines.mount(Boot { host: 1, boot_id: 3, ..first }, "web");
}

#[test]
fn of_two_twins_that_mount_at_the_same_time_one_is_refused() {
    let machines = Machines::new("clone-race", 2);
    let first = Boot { adapter: 1, ..FIRST };
    let twins = [first, Boot { host: 1, boot_id: 2, ..first }].map(|boot| machines.start_mount(boot, "foreground"));
    let is_refusal = |line: &String| line.contains("cannot join the cluster") && line.contains("same machine ID");
    until("one is refused", WAIT_MAX, || twins.iter().any(|twin| twin.lines().iter().any(is_refusal)));
}

#[test]
fn a_machine_upgraded_across_a_crash_recovers_its_own_node() {
    let machines = Machines::new("clone-upgraded", 2);
    machines.mount(Boot { product_uuid: 0, ..FIRST }, "web").kill();
    let clone = machines.start_mount(Boot { machine_id: FIRST.machine_id, ..SECOND }, "foreground,node=web");
    clone.wait_for("cannot be fenced");
    machines.mount(Boot { boot_id: 3, ..FIRST }, "web");
}

#[test]
fn doctor_finds_duplicates_broken_links_and_a_copied_disk() {
    let machines = Machines::new("doctor-faults", 3);
    let (observer, image) = (Boot { host: 2, machine_id: 3, boot_id: 3, ..FIRST }, machines.volume.image());
    machines.doctor(observer, image).assert_has("skipped", "network", &["No node"]);
    let _first = machines.mount(FIRST, "web");
    machines.doctor(Boot { boot_id: 3, host: 2, ..FIRST }, image).assert_has("problem", "identity", &["This host"]);
    let second = machines.mount(SECOND, "web");
    second.wait_for("is also named web");

    let report = machines.doctor(observer, image);
    report.assert_has("problem", "identity", &["same name"]);
    report.assert_has("problem", "fencing", &[]);
    report.assert_has("ok", "network", &["10.77.0.101:7450 over TCP and UDP"]);
    report.assert_has("ok", "network", &["All 2 nodes"]);
    report.assert_has("ok", "clock", &[]);

    let copy = machines.volume.copy(machines.scratch.path("copy.img"));
    machines.doctor(observer, copy.image()).assert_has("problem", "disk", &["replies on the network", "a copy"]);

    machines.hosts.cut(Cut::Link(2, 1));
    machines.hosts.cut(Cut::OneWay(0, 1));
    let mut report = None;
    until("the broken link is reported", WAIT_MAX, || {
        report.insert(machines.doctor(observer, image)).find("problem", "network", &["does not receive"]).is_some()
    });
    let report = report.unwrap();
    let finding = report.assert_has("problem", "network", &["10.77.0.101:7450: TCP no reply, UDP no reply"]);
    assert!(finding["remedy"].as_str().unwrap().contains("firewall-cmd --permanent --add-port=7450-7481/tcp"));
    report.assert_has("ok", "network", &["10.77.0.100:7450"]);
}

#[test]
fn doctor_passes_a_healthy_mount_and_refuses_other_files() {
    let machines = Machines::new("doctor-healthy", 1);
    let (host, scratch) = (&machines.hosts[0], &machines.scratch);
    let mount = host.inside(|| Mount::foreground(&machines.volume, &scratch.path("mnt"), "node=only,fence=lease"));
    let doctor = |args: &[&Path]| host.inside(|| run(need::lunfs(), [Path::new("doctor")].iter().chain(args)));
    let json = doctor(&["--json".as_ref(), mount.dir()]).ok();
    let report = Report::new(json.status, &json.stdout);
    assert_eq!(report.0["mounted_here"], true);
    for check in ["network", "disk", "identity", "clock"] {
        report.assert_has("ok", check, &[]);
    }
    report.assert_has("warning", "fencing", &["silence", "unsafe"]);
    report.assert_has("ok", "kernel", &["FUSE 7."]);
    let text = lunfs_tests::no_io_uring::without_io_uring(|| doctor(&[mount.dir()])).ok().stdout;
    assert!(text.contains("WARNING  kernel    io_uring is unavailable"), "{text}");
    mount.umount();

    std::fs::write(scratch.path("zeroes"), vec![0; 1 << 20]).unwrap();
    for name in ["zeroes", "missing", "mnt"] {
        assert!(doctor(&[&scratch.path(name)]).status_is(&[1]).stderr.contains(name));
    }
}

#[test]
fn doctor_breaks_its_lines_between_words_only_on_a_terminal() {
    const COLUMNS: usize = 50;
    let machines = Machines::new("doctor-terminal", 1);
    let doctor = format!("{} doctor {}", need::lunfs().display(), machines.volume.image().display());
    let findings = |text: String| text.split_once("findings:").unwrap().1.to_owned();
    let piped = findings(run("sh", ["-c", &doctor]).stdout);
    let shown = findings(run("script", ["-qc", &format!("stty cols {COLUMNS}; {doctor}"), "/dev/null"]).stdout);
    // A command stays whole, however long it is.
    let is_too_long = |line: &str| line.len() > COLUMNS && !line.trim_start().starts_with("lunfs ");
    assert!(piped.lines().any(is_too_long), "{piped}");
    assert!(!shown.lines().any(is_too_long), "{shown}");
    let words = |text: &str| text.split_whitespace().map(|word| word.trim_end_matches('.').to_owned()).collect();
    let [piped, shown]: [Vec<String>; 2] = [words(&piped), words(&shown)];
    assert_eq!(piped, shown);
}

#[test]
fn doctor_warns_of_an_fstab_line_that_would_not_survive_a_slow_takeover() {
    let machines = Machines::new("doctor-fstab", 1);
    let (image, fstab) = (machines.volume.image(), machines.scratch.path("fstab"));
    // The host's own installation is hidden.
    const INSTALL: &str = r#"mount -t tmpfs lib /usr/local/lib
        generators=lib/systemd/system-generators
        [ ! -d /usr/$generators ] || mount -t tmpfs lib /usr/$generators
        ! $0 || install -D /dev/null /usr/local/$generators/lunfs
        exec "$@""#;
    let doctor = |options: &str, has_generator: bool| {
        let lines = format!("/dev/null /other lunfs rw 0 0\n{} /my\\040data lunfs {options} 0 2\n", image.display());
        std::fs::write(&fstab, lines).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", INSTALL, &has_generator.to_string()]).arg(need::lunfs());
        command.args(["doctor", "--json"]).arg(image).env("LIBMOUNT_FSTAB", &fstab);
        let outcome = lunfs_tests::command::finish(command);
        Report::new(outcome.status, &outcome.stdout)
    };
    doctor("_netdev", false).assert_has("warning", "fstab", &["/my data", "90 s"]);
    doctor("x-systemd.mount-timeout=15min", true).assert_has("warning", "fstab", &["_netdev"]);

    let manual = include_str!("../../../docs/manual/administration.md");
    let line = manual.lines().find(|line| line.starts_with("LABEL=mydata /mydata lunfs ")).unwrap();
    let report = doctor(line.split(' ').nth(3).unwrap(), true);
    report.assert_has("ok", "fstab", &["/my data"]);
    assert_eq!(report.find("warning", "fstab", &[]), None);
}
