//! Nodes that each have a real systemd manager, in network, mount, PID, IPC and cgroup namespaces of their own.
//!
//! The nodes are called `n1`, `n2` and so on, and all mount the volume at one path. Each manager is a user manager of
//! root that knows only the units of the test, so it starts nothing of the host's configuration.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::command::{Outcome, finish, tail, until};
use crate::need;
use crate::nodes::Process;
use crate::scratch::kill;
use crate::services::{ServiceCluster, WAIT_MAX};
use crate::volume::binary_named;

const MANAGER: &str = "/lib/systemd/systemd";
/// `$1` is the node's control group; the rest are the arguments of [`BOOT`]. The manager gets session 1, as PID 1 has.
const ENTER: &str = r#"echo $$ >"$1/cgroup.procs"; shift
    exec unshare --mount --pid --ipc --cgroup --fork --mount-proc --kill-child setsid sh -ec "$@""#;
/// `$1` is the test's directory, and `$2` the test's own preparation of a node.
const BOOT: &str = r#"mount -t tmpfs -o mode=755 run /run; mkdir -p /run/systemd/system /run/xdg
    mount -t cgroup2 none /sys/fs/cgroup
    eval "$2"
    export XDG_RUNTIME_DIR=/run/xdg SYSTEMD_GENERATOR_PATH="$1/generators" SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/nonexistent
    SYSTEMD_UNIT_PATH="/run/systemd/system:$1/units:/run/xdg/systemd/generator" /lib/systemd/systemd --user &
    wait"#;
/// Directs the real systemctl to the node's manager.
const SYSTEMCTL: &str = "#!/bin/sh\nXDG_RUNTIME_DIR=/run/xdg exec /bin/systemctl --user \"$@\"\n";

struct Machine {
    group: PathBuf,
    /// The first process of its PID namespace.
    init: u32,
    _unshare: Process,
}

/// A volume and its nodes.
pub struct SystemdCluster {
    /// `None`: not booted.
    machines: Vec<Option<Machine>>,
    group: PathBuf,
    cluster: ServiceCluster,
}

impl SystemdCluster {
    /// Creates the volume and the network, and boots nothing.
    #[must_use]
    pub fn new(name: &str, count: usize) -> Self {
        let cluster = ServiceCluster::new(name, count);
        need::tools(&["systemctl", "nsenter", "unshare"]);
        assert!(Path::new(MANAGER).exists(), "this test needs {MANAGER}; `tests/run` installs it");
        let name = format!("lunfstest-{name}-{}", std::process::id());
        let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
        let mut groups =
            roots.iter().filter(|root| root.join("cgroup.controllers").exists()).map(|root| root.join(&name));
        let Some(group) = groups.find(|group| std::fs::create_dir(group).is_ok()) else {
            need::skip("needs a writable cgroup v2 hierarchy");
        };
        let this = Self { machines: (0..count).map(|_| None).collect(), group, cluster };
        for directory in ["generators", "mydata"] {
            std::fs::create_dir(this.path(directory)).unwrap();
        }
        this.write("bin/systemctl", SYSTEMCTL);
        std::fs::set_permissions(this.path("bin/systemctl"), Permissions::from_mode(0o755)).unwrap();
        for target in ["default", "basic", "shutdown", "exit", "sockets", "timers", "paths"] {
            this.add_unit(&format!("{target}.target"), "[Unit]\n");
        }
        this
    }

    /// The network, with the client's host.
    #[must_use]
    pub const fn network(&self) -> &ServiceCluster {
        &self.cluster
    }

    /// A path outside the volume that all nodes see. systemd reads `units` and runs the programs in `generators`.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.path(name)
    }

    /// The mount point on each node.
    #[must_use]
    pub fn dir(&self) -> String {
        self.path("mydata").to_str().unwrap().to_owned()
    }

    /// Writes a file at [`Self::path`].
    pub fn write(&self, name: &str, text: &str) {
        std::fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        std::fs::write(self.path(name), text).unwrap();
    }

    /// Adds a unit file or a drop-in for all nodes.
    pub fn add_unit(&self, name: &str, text: &str) {
        self.write(&format!("units/{name}"), text);
    }

    /// Starts a node's manager after the shell commands `prepare`, and mounts the volume with the `options`.
    pub fn boot(&mut self, node: usize, prepare: &str, options: &str) {
        let group = self.group.join(name_of(node));
        std::fs::create_dir(&group).unwrap();
        let mut command = Command::new("sh");
        command.args(["-ec", ENTER, "sh"]).arg(&group).args([BOOT, "sh"]).arg(self.path("")).arg(prepare);
        command.env("NODE", name_of(node)).env_remove("DBUS_SESSION_BUS_ADDRESS");
        let unshare = self.cluster.hosts()[node].run(command);
        let mut init = None;
        until("the node has a first process", WAIT_MAX, || {
            init = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", unshare.pid()))
                .ok()
                .and_then(|children| children.trim().parse().ok());
            init.is_some()
        });
        // Until then, systemctl could reach a manager of the host.
        until("the manager is started", WAIT_MAX, || group.join("init.scope").exists());
        self.machines[node] = Some(Machine { group, init: init.unwrap(), _unshare: unshare });
        until("the manager runs", WAIT_MAX, || {
            matches!(self.run(node, &["systemctl", "is-system-running"]).stdout.trim(), "running" | "degraded")
        });
        let address = self.cluster.hosts()[node].address();
        let options = format!("node={},addr={address},services,{options}", name_of(node));
        let image = self.cluster.volume().image().to_str().unwrap();
        self.run(node, &["mount.lunfs", image, &self.dir(), "-o", options.trim_end_matches(',')]).ok();
    }

    fn machine(&self, node: usize) -> &Machine {
        self.machines[node].as_ref().expect("the node is booted")
    }

    /// Runs a program on a node.
    #[track_caller]
    pub fn run(&self, node: usize, words: &[&str]) -> Outcome {
        let (bin, lunfs) = (self.path("bin"), binary_named("lunfs"));
        let path = format!("{}:{}:/usr/sbin:/usr/bin:/sbin:/bin", bin.display(), lunfs.parent().unwrap().display());
        let machine = self.machine(node);
        // systemd leaves the root of its hierarchy without processes.
        let group = machine.group.join("login");
        std::fs::create_dir_all(&group).unwrap();
        let mut command = Command::new("sh");
        command.args(["-ec", r#"echo $$ >"$0/cgroup.procs"; exec "$@""#]).arg(group);
        command.args(["nsenter", "--mount", "--pid", "--ipc", "--net", "--cgroup", "--target"]);
        command.arg(machine.init.to_string()).args(words).env("PATH", path).env("LC_ALL", "C");
        finish(command)
    }

    /// Runs `lunfs service ACTION MOUNTPOINT ARGUMENTS…` on a node.
    #[track_caller]
    pub fn service(&self, node: usize, action: &str, arguments: &[&str]) -> Outcome {
        self.run(node, &[&["lunfs", "service", action, &self.dir()], arguments].concat())
    }

    /// The JSON object that `node` lists for a service.
    #[must_use]
    pub fn report(&self, node: usize, service: &str) -> Value {
        let listed: Value = serde_json::from_str(&self.service(node, "list", &["--json"]).stdout).unwrap_or_default();
        listed["services"][service].clone()
    }

    /// Waits until `owner` reports that it runs the service.
    #[track_caller]
    pub fn await_owner(&self, service: &str, owner: usize) {
        let (started, name) = (Instant::now(), name_of(owner));
        loop {
            let report = self.report(owner, service);
            if report["state"] == "running" && report["node"] == name.as_str() {
                return;
            }
            let status = || self.run(owner, &["lunfs", "status", &self.dir()]).text();
            assert!(started.elapsed() < WAIT_MAX, "{name} does not run {service}: {report}\n{}", tail(&status()));
            std::thread::sleep(Duration::from_millis(150));
        }
    }

    /// A property of a unit on a node.
    #[must_use]
    pub fn property(&self, node: usize, unit: &str, property: &str) -> String {
        self.run(node, &["systemctl", "show", "--value", "--property", property, unit]).ok().stdout.trim().to_owned()
    }

    /// The live processes of a unit on a node, as this process numbers them. Needs no help from systemd.
    #[must_use]
    pub fn processes(&self, node: usize, unit: &str) -> Vec<u32> {
        live_processes(&self.group.join(name_of(node)), unit)
    }

    /// The manager of a node.
    #[must_use]
    pub fn manager(&self, node: usize) -> u32 {
        let is_manager = |pid: &u32| command_line(*pid).starts_with(MANAGER);
        self.processes(node, "init.scope").into_iter().find(is_manager).unwrap()
    }

    /// The daemon of a node.
    #[must_use]
    pub fn daemon(&self, node: usize) -> u32 {
        let image = self.cluster.volume().image();
        let has_image = |pid: &u32| {
            let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            descriptors.flat_map(|descriptor| std::fs::read_link(descriptor.path())).any(|target| target == image)
        };
        self.processes(node, "login").into_iter().find(has_image).expect("a daemon")
    }

    /// The supervisors of a node.
    #[must_use]
    pub fn supervisors(&self, node: usize) -> Vec<u32> {
        self.processes(node, "login").into_iter().filter(|pid| command_line(*pid).contains("supervise")).collect()
    }

    /// Watches for moments at which two nodes have a live process of `unit`.
    #[must_use]
    pub fn watch_overlap(&self, unit: &str) -> OverlapOracle {
        let groups: Vec<PathBuf> = (0..self.machines.len()).map(|node| self.group.join(name_of(node))).collect();
        let (unit, is_done) = (unit.to_owned(), Arc::new(AtomicBool::new(false)));
        let stop = Arc::clone(&is_done);
        let thread = std::thread::spawn(move || {
            let (mut owners, mut before) = (Vec::new(), vec![Vec::new(); groups.len()]);
            let mut was_shared = false;
            while !stop.load(Ordering::Relaxed) {
                let now: Vec<Vec<u32>> = groups.iter().map(|group| live_processes(group, &unit)).collect();
                // A process that is alive in two rounds was alive when the later nodes were read in the first.
                let has_survivor = |node: usize| now[node].iter().any(|pid| before[node].contains(pid));
                let first = before.iter().position(|processes| !processes.is_empty());
                assert!(!(was_shared && first.is_some_and(has_survivor)), "{unit} ran twice: {before:?}, then {now:?}");
                let active: Vec<usize> = (0..now.len()).filter(|node| !now[*node].is_empty()).collect();
                owners.extend(&active);
                owners.dedup();
                (was_shared, before) = (active.len() > 1, now);
                std::thread::sleep(Duration::from_millis(20));
            }
            owners
        });
        OverlapOracle { is_done, thread: Some(thread) }
    }

    /// Cuts a node's links and kills all its processes at once.
    pub fn power_off(&mut self, node: usize) {
        self.cluster.set_connected(node, false);
        let machine = self.machines[node].take().unwrap();
        machine.halt();
        assert!(remove_group(&machine.group), "a process of {} has not exited", name_of(node));
    }

    /// Unmounts all nodes and checks the volume with both checkers.
    pub fn end(mut self) {
        for node in (0..self.machines.len()).rev().filter(|node| self.machines[*node].is_some()) {
            self.run(node, &["umount.lunfs", &self.dir()]).ok();
        }
        self.machines.drain(..).flatten().for_each(|machine| machine.halt());
        self.cluster.volume().assert_consistent();
    }
}

impl Machine {
    fn halt(&self) {
        // The file needs Linux 5.14.
        std::fs::write(self.group.join("cgroup.kill"), "1").ok();
        kill(self.init);
    }
}

impl Drop for SystemdCluster {
    fn drop(&mut self) {
        self.machines.drain(..).flatten().for_each(|machine| machine.halt());
        remove_group(&self.group);
    }
}

/// The result of [`SystemdCluster::watch_overlap`].
pub struct OverlapOracle {
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<Vec<usize>>>,
}

impl OverlapOracle {
    /// Asserts that the unit never ran twice, and returns the nodes on which it ran, in order.
    #[track_caller]
    pub fn end(mut self) -> Vec<usize> {
        self.is_done.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().expect("the unit runs on one node at a time")
    }
}

impl Drop for OverlapOracle {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::Relaxed);
    }
}

fn name_of(node: usize) -> String {
    format!("n{}", node + 1)
}

fn command_line(pid: u32) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

/// `top` and all groups below it, parents first.
fn groups_below(top: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(top).into_iter().flatten().flatten();
    let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    std::iter::once(top.to_owned()).chain(children.flat_map(|child| groups_below(&child.path()))).collect()
}

/// A process that is exiting, or has SIGKILL pending, never runs its program again.
fn live_processes(node: &Path, unit: &str) -> Vec<u32> {
    const PF_EXITING: u64 = 0x4;
    const SIGKILL_BIT: u64 = 1 << 8;
    let is_live = |pid: &u32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let field = |index| stat.rsplit(')').next()?.split_whitespace().nth(index)?.parse::<u64>().ok();
        field(6).zip(field(28)).is_some_and(|(flags, pending)| flags & PF_EXITING == 0 && pending & SIGKILL_BIT == 0)
    };
    let groups = groups_below(node).into_iter().filter(|group| group.ends_with(unit));
    let lists: Vec<String> = groups.flat_map(|group| std::fs::read_to_string(group.join("cgroup.procs"))).collect();
    lists.iter().flat_map(|list| list.lines()).flat_map(str::parse).filter(is_live).collect()
}

/// Waits for the processes to exit, and returns whether they did.
fn remove_group(group: &Path) -> bool {
    let started = Instant::now();
    while group.exists() && started.elapsed() < WAIT_MAX {
        groups_below(group).iter().rev().for_each(|group| _ = std::fs::remove_dir(group));
        std::thread::sleep(Duration::from_millis(5));
    }
    !group.exists()
}
