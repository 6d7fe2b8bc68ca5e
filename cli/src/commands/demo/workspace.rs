//! Manages the demo's temporary directory: the image that serves as the shared disk, and the nodes that mount it.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use anyhow::{Context, bail};
use daemon::server::guardian::GUARD;
use mounts::registry::Registered;
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal, kill_process};
use support::proc::{self, Status};
use support::process::ProcessHandle;

/// The free space that the temporary directory needs, in bytes.
const SPACE_MIN_BYTES: u64 = 700 << 20;
/// How many nodes share the disk.
pub(super) const NODES: usize = 3;
/// The maximum number of stacked mounts that are removed from one mount point.
const LAYERS_MAX: u32 = 16;

/// The demo's temporary directory, and the paths in it.
#[derive(Debug, Clone)]
pub(super) struct Workspace {
    dir: PathBuf,
    /// The mounts are visible only in the demo's private namespace.
    in_namespace: bool,
}

impl Workspace {
    /// Creates a directory that only this user can enter.
    pub(super) fn make() -> anyhow::Result<Self> {
        let parent = std::env::temp_dir();
        let parent =
            parent.canonicalize().with_context(|| format!("cannot access temporary directory {}", parent.display()))?;
        let free = rustix::fs::statvfs(&parent).context("cannot get the free space of the temporary directory")?;
        if free.f_bavail.saturating_mul(free.f_frsize) < SPACE_MIN_BYTES {
            bail!(
                "less than {} MiB free in {}; set TMPDIR to a directory with more space",
                SPACE_MIN_BYTES >> 20,
                parent.display()
            );
        }
        let dir = parent.join(format!("lunfs-demo-{}", uuid::Uuid::new_v4().simple()));
        let make = |dir: &Path| fs::DirBuilder::new().mode(0o700).create(dir);
        make(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let workspace = Self { dir, in_namespace: false };
        let mut folders: Vec<PathBuf> = workspace.mounts().collect();
        folders.push(workspace.runtime());
        folders.iter().try_for_each(|folder| make(folder)).context("cannot create directories")?;
        Ok(workspace)
    }

    /// The existing directory `dir`, which was created before this process entered its private namespace.
    pub(super) fn in_namespace(dir: PathBuf) -> Self {
        Self { dir, in_namespace: true }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The image file that serves as the shared disk.
    pub(super) fn image(&self) -> PathBuf {
        self.dir.join("disk.img")
    }

    /// The mount point of a node. Node numbers start at 0, and node names at `node1`.
    pub(super) fn mount_of(&self, node: usize) -> PathBuf {
        self.dir.join(name_of(node))
    }

    /// The mount points of all nodes.
    pub(super) fn mounts(&self) -> impl Iterator<Item = PathBuf> {
        (0..NODES).map(|node| self.mount_of(node))
    }

    /// The source directory of the tree that the demo copies.
    pub(super) fn source(&self) -> PathBuf {
        self.dir.join("source")
    }

    /// The runtime directory for daemons that cannot write to `/run/lunfs`.
    pub(super) fn runtime(&self) -> PathBuf {
        self.dir.join("run")
    }

    /// Creates the image and formats it.
    pub(super) fn format(&self, size_bytes: u64) -> anyhow::Result<()> {
        let size = size_bytes.to_string();
        self.lunfs("mkfs.lunfs", &["-q".as_ref(), "-L".as_ref(), "demo".as_ref(), self.image().as_ref(), size.as_ref()])
    }

    /// Runs this program under `name`, such as `mkfs.lunfs`, as a user would.
    pub(super) fn lunfs(&self, name: &str, arguments: &[&OsStr]) -> anyhow::Result<()> {
        let program = std::env::current_exe().context("cannot locate the lunfs executable")?;
        // Standard error goes to a file. A daemon that the command starts could keep a pipe open, and reading the pipe
        // would then wait for that daemon.
        let path = self.dir.join("messages");
        let messages = fs::File::create(&path).context("cannot create the log file")?;
        let status = Command::new(program)
            .arg0(name)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(messages)
            .status()
            .with_context(|| format!("cannot start {name}"))?;
        if !status.success() {
            let output = fs::read_to_string(&path).unwrap_or_default().trim().replace('\n', "; ");
            bail!("{} ({status})", if output.is_empty() { name } else { &output });
        }
        Ok(())
    }

    /// Mounts the volume on a node, and returns the PID of its daemon.
    pub(super) fn mount(&self, node: usize) -> anyhow::Result<u32> {
        let image = self.image();
        let mounted = self.mount_of(node);
        let options = format!("services,node={}", name_of(node));
        self.lunfs("mount.lunfs", &[image.as_ref(), mounted.as_ref(), "-o".as_ref(), options.as_ref()])?;
        Ok(self.daemon(node)?.record.pid)
    }

    /// Unmounts the volume on a node, and returns when all data is on disk.
    pub(super) fn unmount(&self, node: usize) -> anyhow::Result<()> {
        self.lunfs("umount.lunfs", &[self.mount_of(node).as_ref()])
    }

    fn daemon(&self, node: usize) -> anyhow::Result<Registered> {
        let image = self.image();
        let mounted = self.mount_of(node);
        let is_it = |found: &Registered| found.record.device == image && found.record.mounted_on == mounted;
        Registered::all().into_iter().find(is_it).with_context(|| format!("no daemon found for {}", name_of(node)))
    }

    /// Kills a node's daemon and guardian with SIGKILL, waits until the daemon is gone, and returns its PID.
    pub(super) fn kill(&self, node: usize) -> anyhow::Result<u32> {
        let daemon = self.daemon(node)?;
        let number = daemon.record.pid;
        let process = ProcessHandle::open(number)
            .context("cannot open the daemon's process")?
            .context("the daemon has exited")?;
        // The PID may have been reused, and an unrelated process must not be killed.
        let file = |path: PathBuf| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        if file(proc::path(number, "exe")) != file(proc::path("self", "exe")) {
            bail!("process {number} is not the daemon of the volume");
        }
        let guardian = kill_guardian(number);
        process.kill().context("cannot kill the daemon")?;
        guardian.context("cannot kill the guardian")?;
        daemon.wait().context("cannot wait for the daemon to exit")?;
        Ok(number)
    }

    /// Lazily unmounts the mounts that a dead daemon has left on a node's mount point.
    pub(super) fn detach(&self, node: usize) -> anyhow::Result<()> {
        let mounted = self.mount_of(node);
        for _ in 0..LAYERS_MAX {
            match rustix::mount::unmount(&mounted, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
                Ok(()) => {}
                // Nothing is mounted there.
                Err(Errno::INVAL | Errno::NOENT | Errno::PERM) => break,
                Err(error) => return Err(error).with_context(|| format!("cannot unmount {}", mounted.display())),
            }
        }
        Ok(())
    }

    /// Stops the daemons and removes their mounts, in whatever state the demo has left them.
    pub(super) fn take_down(&self) -> anyhow::Result<()> {
        // A signal may arrive during the regular cleanup. The second caller then finds nothing to do.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _turn = ONE_AT_A_TIME.lock();
        for node in 0..NODES {
            if self.daemon(node).is_ok() && self.unmount(node).is_err() {
                self.kill(node).ok();
            }
        }
        (0..NODES).try_for_each(|node| self.detach(node))
    }

    /// Stops the daemons, removes their mounts and deletes the directory.
    pub(super) fn clean_up(&self) -> anyhow::Result<()> {
        self.take_down()?;
        // `remove_dir` fails on a mount point, so the files of a volume that is still mounted are never deleted.
        self.mounts().try_for_each(|mounted| removed(&mounted, fs::remove_dir(&mounted)))?;
        removed(&self.dir, fs::remove_dir_all(&self.dir))
    }

    /// A hint with the `nsenter` command if the mounts are in a private namespace; otherwise empty.
    pub(super) fn how_to_enter(&self) -> String {
        match self.daemon(0) {
            Ok(daemon) if self.in_namespace => {
                format!(", visible after: nsenter --preserve-credentials -U -m -t {}", daemon.record.pid)
            }
            _ => String::new(),
        }
    }
}

/// Accepts the `result` of a removal also if `path` did not exist.
fn removed(path: &Path, result: std::io::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Stops a daemon and kills its guardian, which would otherwise bring the node back at once.
fn kill_guardian(daemon: u32) -> anyhow::Result<()> {
    kill_process(Pid::from_raw(daemon.try_into()?).context("invalid PID")?, Signal::STOP)?;
    for pid in proc::pids()? {
        // The stopped daemon reaps no child, so the PID cannot be reused.
        if Status::of(pid).and_then(|status| status.number("PPid")) == Some(daemon)
            && proc::text(pid, "cmdline").unwrap_or_default().split('\0').any(|argument| argument == GUARD)
            && let Some(guardian) = ProcessHandle::open(pid)?
        {
            guardian.kill()?;
        }
    }
    Ok(())
}

/// The name of a node.
pub(super) fn name_of(node: usize) -> String {
    format!("node{}", node + 1)
}
