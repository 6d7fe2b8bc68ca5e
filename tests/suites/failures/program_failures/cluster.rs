//! Two nodes with programs on them, and the faults. The test process never uses a mount: after a loss, the node would
//! refuse changes until the test had exited.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lunfs_tests::cgroup::Cgroup;
use lunfs_tests::command::{Outcome, finish, run};
use lunfs_tests::detached::{Detached, daemon_at};
use lunfs_tests::mount::process_state;
use lunfs_tests::need;
use lunfs_tests::nodes::{Io, Nodes};
use lunfs_tests::rng::Rng;
use lunfs_tests::scratch::{Scratch, kill};
use lunfs_tests::volume::{Kind, Volume, binary_named, kind};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::records::Records;
use super::units::{Program, Unit};

pub(crate) const WRITERS: usize = 0;
pub(crate) const READERS: usize = 1;
const NAMES: [&str; 2] = ["writers", "readers"];
const WAIT_MAX: Duration = Duration::from_secs(120);
/// Over twice `dead_after`: a replacement that takes longer has waited for a timeout.
const REPLACEMENT_LIMIT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    Kill,
    /// The daemon is stopped until its peer has evicted and fenced it.
    Eviction,
    Restart,
    /// Every read of the node's disk fails for a while.
    ReadErrors,
}

/// The fields are in the order in which they have to be dropped.
pub(crate) struct Cluster {
    pub(crate) units: Vec<Unit>,
    /// Whether programs are restarted after an error.
    pub(crate) supervised: bool,
    pub(crate) replacements: Vec<Duration>,
    pub(crate) records: Records,
    rng: Rng,
    mounts: Vec<Detached>,
    hosts: Nodes,
    volume: Volume,
    _scratch: Scratch,
}

impl Cluster {
    /// Mounts a new volume on both nodes, and creates the files of the workloads.
    pub(crate) fn new(workloads: &[&'static str], options: &str, seed: u64) -> Self {
        need::root_and_fuse();
        need::linux_at_least((5, 14), "SQLite's WAL mode");
        need::tools(&["python3", "flock", "setpriv", "unshare", "psql", "qemu-io", "qemu-img", "fsck.gfs2"]);
        if kind() != Kind::Lunfs {
            need::skip("needs lunfs");
        }
        let scratch = Scratch::new("program-failures");
        std::fs::set_permissions(scratch.dir(), PermissionsExt::from_mode(0o755)).unwrap();
        let volume = Volume::make(scratch.path("volume.img"), "4G", &["-j", "3"]);
        let hosts = Nodes::new(2, volume.image());
        let mount = |node: usize| {
            let name = NAMES[node];
            Detached::mount(hosts[node].disk().path(), scratch.path(name), &format!("node={name},{options}"))
        };
        let cluster = Self {
            units: Vec::new(),
            supervised: true,
            replacements: Vec::new(),
            records: Records::new(scratch.path("records")),
            rng: Rng::new(seed),
            mounts: vec![mount(WRITERS), mount(READERS)],
            hosts,
            volume,
            _scratch: scratch,
        };
        for workload in workloads {
            run("mkdir", [cluster.dir(WRITERS).join(workload)]).ok();
            cluster.once(workload, "setup", WRITERS).ok();
        }
        run(need::lunfs(), ["sync".as_ref(), cluster.dir(WRITERS).as_os_str()]).ok();
        cluster
    }

    fn dir(&self, node: usize) -> &Path {
        self.mounts[node].dir()
    }

    fn once(&self, workload: &'static str, role: &'static str, node: usize) -> Outcome {
        let program = Program { name: role, workload, role, node };
        let group = Cgroup::create();
        finish(program.command("once", &group, &self.records, self.dir(node)))
    }

    pub(crate) fn start(&mut self, program: Program) {
        self.units.push(Unit::start(program, &self.records, self.dir(program.node), 0));
    }

    /// Supervises the programs until `condition` holds.
    #[track_caller]
    pub(crate) fn until(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        let started = Instant::now();
        while !condition(self) {
            assert!(started.elapsed() < WAIT_MAX, "waited {WAIT_MAX:?} in vain until {what}");
            if self.supervised {
                self.units.iter_mut().for_each(|unit| unit.supervise(&self.records, &mut self.rng));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = Instant::now() + time;
        self.until("the time is over", |_| Instant::now() >= end);
    }

    /// Runs a command while the programs are supervised.
    fn command(&mut self, command: Command) -> Outcome {
        let thread: JoinHandle<Outcome> = std::thread::spawn(move || finish(command));
        self.until("a command has ended", |_| thread.is_finished());
        thread.join().unwrap()
    }

    fn lunfs(&mut self, args: &[&str], node: usize) -> Outcome {
        let mut command = Command::new(need::lunfs());
        command.args(args).arg(self.dir(node));
        self.command(command)
    }

    /// Waits until each program has made progress since the last error of any, or an oracle has failed.
    pub(crate) fn wait_for_progress(&mut self) {
        let progress = |cluster: &Self| -> Vec<u64> {
            cluster.units.iter().map(|unit| cluster.records.progress(unit.program.name)).collect()
        };
        let (mut before, started) = (progress(self), Instant::now());
        self.until("every program makes progress", |cluster| {
            let now = progress(cluster);
            if cluster.units.iter().any(|unit| unit.has_failed(&cluster.records)) {
                before.clone_from(&now);
            }
            // A server makes progress through its clients. One step may have been in flight at the fault.
            let is_stuck =
                |(index, unit): &(usize, &Unit)| unit.program.role != "serve" && now[*index] < before[*index] + 2;
            let stuck = cluster.units.iter().enumerate().filter(is_stuck);
            let stuck: Vec<_> = stuck.map(|(_, unit)| unit.program.name).collect();
            assert!(stuck.is_empty() || started.elapsed() < WAIT_MAX * 3 / 4, "no progress of {stuck:?}");
            stuck.is_empty() || cluster.records.folder().join("violations").exists()
        });
    }

    /// Injects a fault, and returns when the node has a daemon that replies. `outage` applies to read errors.
    pub(crate) fn inject(&mut self, fault: Fault, node: usize, outage: Duration) {
        let old = daemon_at(self.dir(node));
        self.records.note(&format!("{fault:?} on {}, daemon {old}", NAMES[node]));
        // The time of a replacement counts from the moment at which a new daemon may start.
        let mut since = Instant::now();
        match fault {
            Fault::Kill => kill(old),
            Fault::Eviction => {
                kill_process(Pid::from_raw(old.try_into().unwrap()).unwrap(), Signal::STOP).unwrap();
                self.until("the stopped daemon is fenced", |_| matches!(process_state(old), None | Some('Z')));
                since = Instant::now();
            }
            Fault::Restart => drop(self.lunfs(&["restart"], node).ok()),
            Fault::ReadErrors => {
                self.hosts[node].disk().set_reads(Io::Held);
                self.until("a read is there to fail", |cluster| cluster.hosts[node].disk().waiting_reads() > 0);
                self.hosts[node].disk().set_reads(Io::Fails);
                self.run_for(outage);
                self.hosts[node].disk().set_reads(Io::Works);
                since = Instant::now();
            }
        }
        if fault != Fault::ReadErrors {
            self.until("a new daemon has taken over", |cluster| daemon_at(cluster.dir(node)) != old);
        }
        self.until("the mount replies", |cluster| {
            // The kernel does not cache statfs(2).
            let mut statfs = Command::new("stat");
            statfs.arg("--file-system").arg(cluster.dir(node));
            cluster.command(statfs).status == 0
        });
        let (new, took) = (daemon_at(self.dir(node)), since.elapsed());
        self.records.note(&format!("daemon {new} replies after {took:.1?}"));
        if new != old {
            self.replacements.push(took);
            assert!(took <= REPLACEMENT_LIMIT, "replacing the daemon took {took:.1?}");
        }
    }

    /// The times of the losses that status shows, one for each node that has had any.
    pub(crate) fn latest_losses(&mut self) -> Vec<(usize, u64)> {
        let latest = |node| {
            let status: Value = serde_json::from_str(&self.lunfs(&["status", "--json"], node).stdout).unwrap();
            let reports = status["volumes"].as_object()?.values().next()?["faults"]["reports"].as_array()?;
            Some((node, reports.iter().find(|report| report["is_local"] == true)?["loss"]["time_s"].as_u64()?))
        };
        [WRITERS, READERS].into_iter().filter_map(latest).collect()
    }

    pub(crate) fn has_lock_waiter(&mut self, node: usize) -> bool {
        let locks: Value = serde_json::from_str(&self.lunfs(&["locks", "--json"], node).ok().stdout).unwrap();
        locks["files"].as_array().unwrap().iter().any(|lock| lock["waits"] == true)
    }

    pub(crate) fn stop_programs(&mut self) {
        self.supervised = false;
        self.units.iter_mut().for_each(Unit::stop);
        self.until("the programs have exited", |cluster| cluster.units.iter_mut().all(Unit::has_stopped));
        self.units.clear();
    }

    #[track_caller]
    pub(crate) fn assert_no_violation(&self) {
        let violations = self.records.violations();
        assert!(violations.is_empty(), "{}", violations[..violations.len().min(20)].join("\n"));
    }

    /// Kills the programs, has each check its files on the node that only read them, and checks the volume.
    pub(crate) fn verify(mut self, workloads: &[&'static str]) {
        self.stop_programs();
        for workload in workloads {
            self.once(workload, "verify", READERS).ok();
        }
        self.assert_no_violation();
        self.mounts.drain(..).for_each(Detached::umount);
        run(binary_named("fsck.lunfs"), ["-n".as_ref(), self.volume.image().as_os_str()]).ok();
        self.volume.assert_clean();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for mount in &self.mounts {
                let mut status = Command::new("timeout");
                status.args(["-s", "KILL", "10"]).arg(need::lunfs()).arg("status").arg(mount.dir());
                eprintln!("--- status of {}\n{}", mount.dir().display(), finish(status).text());
            }
            eprintln!("--- timeline\n{}", self.records.timeline());
        }
        self.units.iter_mut().for_each(Unit::stop);
    }
}
