//! Nodes that appear to each other as separate machines: each has its own machine ID, boot ID and fencing directory.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use lunfs_tests::command::{Outcome, finish, until};
use lunfs_tests::need;
use lunfs_tests::nodes::{Nodes, Process};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use serde_json::Value;

use super::mock_watchdog::MockWatchdog;

pub(crate) const WAIT_MAX: Duration = Duration::from_secs(45);

/// Keeps a mount namespace alive in which the identity files are replaced by the file `$0`.
const MACHINE: &str = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id &&
    { [ ! -e /etc/machine-id ] || mount --bind "$0" /etc/machine-id; } && echo ready && exec sleep infinity"#;

pub(crate) struct Machines {
    namespaces: Vec<Process>,
    pub(crate) hosts: Nodes,
    pub(crate) watchdog: MockWatchdog,
    pub(crate) volume: Volume,
    pub(crate) scratch: Scratch,
}

impl Machines {
    pub(crate) fn new(name: &str, count: usize) -> Self {
        need::tools(&["unshare", "nsenter"]);
        let scratch = Scratch::new(name);
        let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8"]);
        let (hosts, watchdog) = (Nodes::new(count, volume.image()), MockWatchdog::mount(&scratch.path("dev")));
        std::fs::create_dir(scratch.path("mnt")).unwrap();
        let start = |node: usize| {
            let identity = scratch.path(&format!("identity{node}"));
            std::fs::write(&identity, uuid::Uuid::new_v4().simple().to_string()).unwrap();
            let mut command = Command::new("unshare");
            command.args(["--mount", "sh", "-c", MACHINE]).arg(identity);
            let process = hosts[node].run(command);
            process.wait_for("ready");
            process
        };
        Self { namespaces: (0..count).map(start).collect(), hosts, watchdog, volume, scratch }
    }

    /// Gives `node` the machine ID of `original`. It keeps its boot ID.
    pub(crate) fn clone_machine_id(&self, original: usize, node: usize) {
        let mut command = self.command(node);
        command.args(["mount", "--bind"]).arg(self.scratch.path(&format!("identity{original}"))).arg("/etc/machine-id");
        finish(command).ok();
    }

    /// The mount point, which is the same on all machines.
    pub(crate) fn dir(&self) -> String {
        self.scratch.path("mnt").display().to_string()
    }

    /// A file of the volume as `node` sees it.
    pub(crate) fn file(&self, node: usize, name: &str) -> PathBuf {
        format!("/proc/{}/root{}/{name}", self.namespaces[node].pid(), self.dir()).into()
    }

    fn command(&self, node: usize) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.namespaces[node].pid().to_string()]);
        command.env("LUNFS_FENCE_DIR", self.scratch.path(&format!("etc{node}")));
        command
    }

    /// Starts a program on `node`.
    pub(crate) fn start(&self, node: usize, words: &[&str]) -> Process {
        let mut command = self.command(node);
        command.args(words);
        self.hosts[node].run(command)
    }

    pub(crate) fn lunfs(&self, node: usize, arguments: &[&str]) -> Outcome {
        let mut command = self.command(node);
        command.arg(need::lunfs()).args(arguments);
        finish(command)
    }

    /// Runs `lunfs fence ACTION MOUNTPOINT ARGUMENTS... --json`.
    pub(crate) fn fence(&self, node: usize, action: &str, arguments: &[&str]) -> Outcome {
        self.lunfs(node, &[&["fence", action, &self.dir()], arguments, &["--json"]].concat())
    }

    pub(crate) fn show(&self, node: usize) -> Value {
        serde_json::from_str(&self.fence(node, "show", &[]).ok().stdout).unwrap()
    }

    pub(crate) fn status(&self, node: usize) -> String {
        self.lunfs(node, &["status", &self.dir()]).stdout
    }

    /// Waits until `node` sees two healthy nodes. Prints each other status, to explain a failure.
    pub(crate) fn wait_until_healthy(&self, node: usize) {
        let mut last = String::new();
        until("both nodes are healthy", WAIT_MAX, || {
            let status = self.status(node);
            let is_healthy = status.contains("HEALTHY, 2 nodes");
            if !is_healthy && status.lines().take(4).ne(last.lines().take(4)) {
                println!("{status}");
            }
            last = status;
            is_healthy
        });
    }

    /// Starts the mount helper through the program and arguments in `wrapper`.
    fn start_mount(&self, node: usize, wrapper: &[&str], options: &str) -> Process {
        let mut command = self.command(node);
        command.args(wrapper).arg(need::lunfs()).arg("mount").arg(self.hosts[node].disk().path());
        command.args([&self.dir(), "-o", &format!("node=node{node},{options}")]);
        self.hosts[node].run(command)
    }

    /// The exit status and the messages of the mount helper.
    pub(crate) fn mount(&self, node: usize, options: &str) -> (i32, String) {
        // The last line shows that all messages have been collected.
        let helper = self.start_mount(node, &["sh", "-c", r#""$@"; echo "status=$?""#, "sh"], options);
        helper.wait_for("status=");
        let text = helper.lines().join("\n");
        let (messages, status) = text.rsplit_once("status=").unwrap();
        (status.parse().unwrap(), messages.to_owned())
    }

    /// Mounts with a daemon that is not restarted, so that killing it resembles a power-off.
    pub(crate) fn mount_in_foreground(&self, node: usize, options: &str) -> Process {
        let daemon = self.start_mount(node, &[], &format!("foreground,{options}"));
        until("the node has mounted", WAIT_MAX, || self.fence(node, "show", &[]).status == 0);
        daemon
    }

    pub(crate) fn unmount(&self, node: usize) {
        self.lunfs(node, &["umount", &self.dir()]).ok();
    }

    /// Waits until `node` knows `method` against each of `count` members.
    pub(crate) fn wait_for_coverage(&self, node: usize, count: usize, method: &str) {
        until(&format!("node{node} reports {method} for all nodes"), WAIT_MAX, || {
            let shown = self.show(node);
            let covered = |member: &&Value| member["fenced_by"].as_array().unwrap().contains(&method.into());
            shown["nodes"].as_array().unwrap().iter().filter(covered).count() == count
        });
    }
}
