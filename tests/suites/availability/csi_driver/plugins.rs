//! A pool on two nodes, with the controller on one and the node plugin on the other.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::until;
use lunfs_tests::detached::Detached;
use lunfs_tests::mount::{detach, mountinfo};
use lunfs_tests::need;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;

use super::grpc::{self, EMPTY, Message, Reply};

pub(super) const WAIT_MAX: Duration = Duration::from_secs(120);
/// Only the plugin's own syncs make its changes durable.
const OPTIONS: &str = "addr=127.0.0.1,commit=3600";

/// A method of the CSI, and its request.
#[derive(Debug, Clone)]
pub(super) struct Call(pub(super) &'static str, pub(super) Message);

impl Call {
    pub(super) fn with(self, field: u32, value: impl AsRef<[u8]>) -> Self {
        Self(self.0, self.1.with(field, value))
    }
}

pub(super) struct Plugin {
    pub(super) process: Child,
    socket: PathBuf,
    _running: Guard,
}

impl Plugin {
    /// Serves the pool on `dir/ROLE`, with `dir` as the kubelet's directory.
    pub(super) fn start(dir: &Path, role: &str, timeout: &str) -> Self {
        Self::start_on(dir, role, role, timeout)
    }

    /// A node plugin on the controller's node.
    pub(super) fn peer(site: &Site) -> Self {
        Self::start_on(site.scratch.dir(), "node", "controller", "120")
    }

    fn start_on(dir: &Path, role: &str, pool: &str, timeout: &str) -> Self {
        let name = if role == pool { role } else { "peer" };
        let (socket, mut command) = (dir.join(format!("{name}.sock")), Command::new(need::lunfs()));
        command.current_dir(dir).args(["csi", role, "--driver-name=test", "--timeout", timeout, "--pool", pool]);
        if role == "node" {
            command.args(["--node=node", "--kubelet-dir=."]);
        }
        // The plugin that this one replaces must not answer the probe.
        fs::remove_file(&socket).ok();
        let process = command.env("CSI_ENDPOINT", format!("unix://{}", socket.display())).spawn().unwrap();
        let plugin = Self { _running: Guard::new(Leftover::Daemon(process.id())), process, socket };
        until("the plugin serves", WAIT_MAX, || plugin.call(&Call("Identity/Probe", EMPTY)).is_ok());
        plugin
    }

    pub(super) fn call(&self, call: &Call) -> Reply {
        grpc::call(&self.socket, &format!("csi.v1.{}", call.0), &call.1)
    }

    pub(super) fn call_within(&self, timeout: &str, call: &Call) -> Reply {
        grpc::call_within(&self.socket, &format!("csi.v1.{}", call.0), &call.1, timeout)
    }

    /// Makes the call, and kills the plugin as a thread enters `system_call` for the `count`th time.
    fn kill_at(&mut self, system_call: &str, count: u32, call: &Call) {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-o", "/dev/null", &format!("--inject={system_call}:signal=KILL:when={count}")]);
        let mut strace = strace.arg(format!("-p{}", self.process.id())).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(strace.stderr.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains("attached")), "strace cannot attach");
        // A kill in the background can come after the reply.
        let reply = self.call(call);
        assert!(matches!(reply, Ok(_) | Err((grpc::DISCONNECTED, _))), "{reply:?}");
        let what = format!("{} reaches {system_call} number {count}", call.0);
        until(&what, WAIT_MAX, || self.process.try_wait().unwrap().is_some());
        strace.wait().unwrap();
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// Removes the mounts that a failed test leaves in this directory.
struct Targets(PathBuf);

impl Drop for Targets {
    fn drop(&mut self) {
        mountinfo().iter().filter(|mount| mount.dir.starts_with(&self.0)).for_each(|mount| detach(&mount.dir));
    }
}

pub(super) struct Site {
    pub(super) controller: Plugin,
    pub(super) node: Plugin,
    targets: Targets,
    /// The controller's mount, then the node plugin's.
    pub(super) mounts: Vec<Detached>,
    pub(super) volume: Volume,
    pub(super) scratch: Scratch,
    _watchdog: Watchdog,
}

impl Site {
    pub(super) fn new(name: &'static str) -> Self {
        Self::on(name, |scratch| Volume::make(scratch.path("pool.img"), "256M", &["-j", "2", "-J", "8M"]))
    }

    pub(super) fn on(name: &'static str, make_pool: impl FnOnce(&Scratch) -> Volume) -> Self {
        need::root_and_fuse();
        need::linux_at_least((5, 12), "mount_setattr(2)");
        let (watchdog, scratch) = (Watchdog::minutes(name, 10), Scratch::new(name));
        let volume = make_pool(&scratch);
        for name in ["pods", "plugins_registry"] {
            fs::create_dir(scratch.path(name)).unwrap();
        }
        let roles = ["controller", "node"];
        let mounts =
            roles.map(|role| Detached::mount(volume.image(), scratch.path(role), &format!("node={role},{OPTIONS}")));
        let [controller, node] = roles.map(|role| Plugin::start(scratch.dir(), role, "120"));
        let targets = Targets(scratch.path("pods"));
        Self { controller, node, targets, mounts: mounts.into(), volume, scratch, _watchdog: watchdog }
    }

    pub(super) fn target(&self, name: &str) -> String {
        format!("{}/{name}", self.targets.0.display())
    }

    pub(super) fn call(&self, call: &Call) -> Reply {
        if call.0.starts_with("Node/") { &self.node } else { &self.controller }.call(call)
    }

    /// Makes the call twice, and asserts that it succeeds with the same reply.
    #[track_caller]
    pub(super) fn ok(&self, call: &Call) -> Message {
        let reply = self.call(call).unwrap();
        assert_eq!(self.call(call).unwrap(), reply);
        reply
    }

    #[track_caller]
    pub(super) fn fails(&self, code: i32, call: &Call) -> String {
        let (found, message) = self.call(call).expect_err(call.0);
        assert_eq!(found, code, "{}: {message}", call.0);
        message
    }

    /// Kills a plugin during the call, and starts it again.
    pub(super) fn interrupt(&mut self, (system_call, count): (&str, u32), call: &Call) {
        let (plugin, role) =
            if call.0.starts_with("Node/") { (&mut self.node, "node") } else { (&mut self.controller, "controller") };
        plugin.kill_at(system_call, count, call);
        *plugin = Plugin::start(self.scratch.dir(), role, "120");
    }

    /// The number of entries in a directory below the scratch directory.
    pub(super) fn count(&self, directory: &str) -> usize {
        fs::read_dir(self.scratch.path(directory)).unwrap().count()
    }

    pub(super) fn await_empty_trash(&self) {
        until("the trash is empty", WAIT_MAX, || self.count("controller/.lunfs-csi/trash") == 0);
    }

    /// Asserts that no target, volume or trash is left, and that the disk is consistent.
    #[track_caller]
    pub(super) fn end(self) {
        self.await_empty_trash();
        assert_eq!((self.count("pods"), self.count("node/.lunfs-csi/volumes")), (0, 0));
        drop((self.controller, self.node));
        self.mounts.into_iter().for_each(Detached::umount);
        self.volume.assert_consistent();
    }
}
