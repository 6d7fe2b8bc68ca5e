//! The volume of a run, its slow disk, and the mounts.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use test_kit::Rng;

use super::NODES_MAX;
use super::options::Options;
use super::report::Report;
use crate::command::{Outcome, finish, run};
use crate::need;
use crate::nodes::{Io, Nodes};
use crate::scratch::{Guard, Leftover, Scratch, forget, remember};
use crate::volume::{LoopDevice, Volume, binary_named};

pub(super) const SLOW: Io = Io::Slow(Duration::from_millis(1));
/// The volume can grow into the rest.
const DISK_BYTES: u64 = 256 << 20;

/// The fields are in the order in which they have to be dropped.
pub(super) struct Cluster {
    pub(super) report: Arc<Report>,
    pub(super) block_bytes: usize,
    /// The nodes count as separate machines. Otherwise they are same-host peers.
    are_apart: bool,
    /// The daemons ship operations whenever they can. A release build ignores this.
    ships_eagerly: bool,
    quota: &'static str,
    /// Empty if the nodes use their disks as image files.
    loop_devices: Vec<LoopDevice>,
    pub(super) hosts: Nodes,
    pub(super) volume: Volume,
    _log: Option<Guard>,
    scratch: Scratch,
}

/// A daemon logs its warnings to `/dev/kmsg` if there is no journald. `tests/run` gives each test its own `/dev`.
fn capture_warnings(log: &Path) -> Option<Guard> {
    if std::env::var_os("LUNFS_ISOLATE").is_none() {
        println!("not checked: the logs of the daemons");
        return None;
    }
    File::create(log).unwrap();
    let guard = Guard::new(Leftover::Mount("/dev/kmsg".into()));
    rustix::mount::mount_bind(log, "/dev/kmsg").unwrap();
    Some(guard)
}

impl Cluster {
    pub(super) fn new(seed: u64, rng: &mut Rng) -> Self {
        let scratch = Scratch::new("mixed");
        let count = 2 + rng.index(NODES_MAX - 1);
        let block_bytes = *rng.pick(&[4096, 4096, 4096, 1024, 512]);
        let are_apart = rng.chance(50);
        let has_loop_devices = rng.chance(40);
        let quota = *rng.pick(&["quota=off", "quota=account", "quota=on", "quota=on,quota_quantum=1"]);

        let format = ["-j", "2", "-J", "8", "-r", "32", "-b", &block_bytes.to_string()];
        let volume = Volume::make(scratch.path("volume.img"), "192M", &format);
        File::options().write(true).open(volume.image()).unwrap().set_len(DISK_BYTES).unwrap();
        let hosts = Nodes::new(count, volume.image());
        let mut loop_devices = Vec::new();
        for host in hosts.iter() {
            host.disk().set(SLOW);
            host.disk().accept_discards();
            if has_loop_devices {
                loop_devices.push(LoopDevice::attach(host.disk().path(), &["--direct-io=on"]));
            }
        }
        let log = scratch.path("warnings");
        let _log = capture_warnings(&log);
        let report = Report::start(seed, (0..count).map(|node| scratch.path(&format!("node{node}"))).collect(), log);
        report.note(&format!(
            "seed {seed}: {count} nodes, apart: {are_apart}, loop devices: {has_loop_devices}, blocks of {block_bytes}, {quota}"
        ));
        Self {
            report,
            block_bytes,
            are_apart,
            ships_eagerly: !seed.is_multiple_of(2),
            quota,
            loop_devices,
            hosts,
            volume,
            _log,
            scratch,
        }
    }

    pub(super) fn has_quotas(&self) -> bool {
        self.quota != "quota=off"
    }

    pub(super) fn dir(&self, node: usize) -> PathBuf {
        self.scratch.path(&format!("node{node}"))
    }

    /// Runs `lunfs` on a node. In `words`, `DIR` stands for the mount point and `DEVICE` for the disk.
    pub(super) fn try_lunfs(&self, caller: &str, node: usize, words: &str) -> Outcome {
        let device = self.loop_devices.get(node).map_or(self.hosts[node].disk().path(), LoopDevice::path);
        let mut command = Command::new("unshare");
        // Processes of another time namespace count as those of another machine.
        if self.are_apart && words.starts_with("mount") && !words.contains("remount") {
            command.arg("--time");
        }
        if self.ships_eagerly {
            command.env("LUNFS_MUTANT", "EagerShipping");
        }
        command.arg("--").arg(need::lunfs());
        for word in words.split(' ') {
            match word {
                "DIR" => command.arg(self.dir(node)),
                "DEVICE" => command.arg(device),
                _ => command.arg(word),
            };
        }
        let execute = || if self.are_apart { self.hosts[node].inside(|| finish(command)) } else { finish(command) };
        let outcome = self.report.watch(caller, format!("`lunfs {words}` on node {node}"), execute);
        self.report.note(&format!("node {node}: lunfs {words}: status {} after {:.1?}", outcome.status, outcome.took));
        outcome
    }

    pub(super) fn require_success(&self, outcome: &Outcome) {
        if outcome.status != 0 {
            self.report.fail(&format!("{} ends with status {}\n{}", outcome.line, outcome.status, outcome.text()));
        }
    }

    /// For the main thread: a command that has to succeed.
    pub(super) fn lunfs(&self, node: usize, words: &str) {
        self.require_success(&self.try_lunfs("the operator", node, words));
    }

    fn option_list(&self, node: usize, options: &Options) -> String {
        // An overloaded host must evict no node.
        [&[&*format!("node=node{node}"), "dead_after=120", self.quota], &options.0[..]].concat().join(",")
    }

    pub(super) fn mount(&self, node: usize, options: &Options) {
        std::fs::create_dir_all(self.dir(node)).unwrap();
        remember(Leftover::Mount(self.dir(node)));
        self.lunfs(node, &format!("mount DEVICE DIR -o {}", self.option_list(node, options)));
    }

    pub(super) fn remount(&self, node: usize, options: &Options) {
        self.lunfs(node, &format!("mount DEVICE DIR -o remount,{}", self.option_list(node, options)));
    }

    pub(super) fn unmount(&self, node: usize) {
        self.lunfs(node, "umount DIR");
        forget(&Leftover::Mount(self.dir(node)));
    }

    /// Runs the checkers on the unmounted volume.
    pub(super) fn check(&self) {
        self.report.check_daemon_log();
        self.volume.assert_consistent();
        self.require_success(&run(binary_named("fsck.lunfs"), ["-fn".as_ref(), self.volume.image()]));
        let only_directories = (!self.has_quotas()).then_some("--dir");
        let words = ["quota", self.volume.image().to_str().unwrap(), "check"].into_iter().chain(only_directories);
        self.require_success(&run(need::lunfs(), words));
        self.report.note("the checkers have found nothing");
    }
}
