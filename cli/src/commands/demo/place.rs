//! The temporary folder: the image that is the shared disk, and the nodes that have it mounted.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use anyhow::{Context, bail};
use cluster::fence::process::Process;
use fuse_mount::daemon::guardian::GUARD;
use mounts::registry::Registered;
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal, kill_process};
use support::proc::{self, Status};

/// Space that has to be free below the temporary folder, in bytes.
const SPACE_MIN_BYTES: u64 = 700 << 20;
/// How many nodes share the disk.
pub(super) const NODES: usize = 3;
/// Most filesystems that can have been left one over the other.
const LAYERS_MAX: u32 = 16;

/// The folder, and everything in it by name.
#[derive(Debug, Clone)]
pub(super) struct Place {
    dir: PathBuf,
    /// What is mounted here can only be seen in a namespace of our own.
    in_namespace: bool,
}

impl Place {
    /// Makes a folder that only this user can enter.
    pub(super) fn make() -> anyhow::Result<Self> {
        let above = std::env::temp_dir();
        let above =
            above.canonicalize().with_context(|| format!("cannot access temporary directory {}", above.display()))?;
        let free = rustix::fs::statvfs(&above).context("cannot get the free space of the temporary directory")?;
        if free.f_bavail.saturating_mul(free.f_frsize) < SPACE_MIN_BYTES {
            bail!(
                "less than {} MiB free in {}; set TMPDIR to a directory with more space",
                SPACE_MIN_BYTES >> 20,
                above.display()
            );
        }
        let dir = above.join(format!("lunfs-demo-{}", uuid::Uuid::new_v4().simple()));
        let make = |dir: &Path| fs::DirBuilder::new().mode(0o700).create(dir);
        make(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let place = Self { dir, in_namespace: false };
        let mut folders: Vec<PathBuf> = place.mounts().collect();
        folders.push(place.runtime());
        folders.iter().try_for_each(|folder| make(folder)).context("cannot create directories")?;
        Ok(place)
    }

    /// The folder `dir`, which was made before this process went into a namespace of its own.
    pub(super) fn in_namespace(dir: PathBuf) -> Self {
        Self { dir, in_namespace: true }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The image file that is the disk.
    pub(super) fn image(&self) -> PathBuf {
        self.dir.join("disk.img")
    }

    /// Where a node has it mounted. Nodes are numbered from 0, and named from 1.
    pub(super) fn mount_of(&self, node: usize) -> PathBuf {
        self.dir.join(name_of(node))
    }

    /// The same for all of them.
    pub(super) fn mounts(&self) -> impl Iterator<Item = PathBuf> {
        (0..NODES).map(|node| self.mount_of(node))
    }

    /// A tree to copy from.
    pub(super) fn source(&self) -> PathBuf {
        self.dir.join("source")
    }

    /// Where daemons register that cannot do it for the whole system.
    pub(super) fn runtime(&self) -> PathBuf {
        self.dir.join("run")
    }

    /// Makes the image, and a volume in it.
    pub(super) fn format(&self, size_bytes: u64) -> anyhow::Result<()> {
        let size = size_bytes.to_string();
        self.lunfs("mkfs.lunfs", &["-q".as_ref(), "-L".as_ref(), "demo".as_ref(), self.image().as_ref(), size.as_ref()])
    }

    /// Runs this program under another of its names, as a user would.
    pub(super) fn lunfs(&self, name: &str, arguments: &[&OsStr]) -> anyhow::Result<()> {
        let program = std::env::current_exe().context("cannot locate the lunfs executable")?;
        // Into a file: the daemon that a command leaves behind may hold on to it, and nobody waits for its end.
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
            let said = fs::read_to_string(&path).unwrap_or_default().trim().replace('\n', "; ");
            bail!("{} ({status})", if said.is_empty() { name } else { &said });
        }
        Ok(())
    }

    /// Mounts the volume on a node, and returns the process that serves it there.
    pub(super) fn mount(&self, node: usize) -> anyhow::Result<u32> {
        let (image, mounted) = (self.image(), self.mount_of(node));
        let options = format!("services,node={}", name_of(node));
        self.lunfs("mount.lunfs", &[image.as_ref(), mounted.as_ref(), "-o".as_ref(), options.as_ref()])?;
        Ok(self.daemon(node)?.record.pid)
    }

    /// Unmounts it there, and returns when everything is on disk.
    pub(super) fn unmount(&self, node: usize) -> anyhow::Result<()> {
        self.lunfs("umount.lunfs", &[self.mount_of(node).as_ref()])
    }

    fn daemon(&self, node: usize) -> anyhow::Result<Registered> {
        let (image, mounted) = (self.image(), self.mount_of(node));
        let is_it = |found: &Registered| found.record.device == image && found.record.mounted_on == mounted;
        Registered::all().into_iter().find(is_it).with_context(|| format!("no daemon found for {}", name_of(node)))
    }

    /// Kills a node's daemon and guardian with SIGKILL, waits until the daemon is gone, and returns its PID.
    pub(super) fn kill(&self, node: usize) -> anyhow::Result<u32> {
        let daemon = self.daemon(node)?;
        let number = daemon.record.pid;
        let process =
            Process::open(number).context("cannot open the daemon's process")?.context("the daemon has exited")?;
        // Nobody else may be hit, should the number have been given away meanwhile.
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

    /// Takes what a dead daemon has left out of the tree.
    pub(super) fn detach(&self, node: usize) -> anyhow::Result<()> {
        let mounted = self.mount_of(node);
        for _ in 0..LAYERS_MAX {
            match rustix::mount::unmount(&mounted, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
                Ok(()) => {}
                // Nothing is mounted there any more, or nothing ever was.
                Err(Errno::INVAL | Errno::NOENT | Errno::PERM) => break,
                Err(error) => return Err(error).with_context(|| format!("cannot unmount {}", mounted.display())),
            }
        }
        Ok(())
    }

    /// Ends the daemons, and takes the volume out of the tree. Needs nothing to be as it should.
    pub(super) fn take_down(&self) -> anyhow::Result<()> {
        // A signal may come while the demo cleans up by itself: the second then finds nothing to do.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _turn = ONE_AT_A_TIME.lock();
        for node in 0..NODES {
            if self.daemon(node).is_ok() && self.unmount(node).is_err() {
                self.kill(node).ok();
            }
        }
        (0..NODES).try_for_each(|node| self.detach(node))
    }

    /// Takes everything down, and removes the folder.
    pub(super) fn clean_up(&self) -> anyhow::Result<()> {
        self.take_down()?;
        // This removes empty folders only: should the volume still be mounted there, its files are in no danger.
        for mounted in self.mounts() {
            match fs::remove_dir(&mounted) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("cannot remove {}", mounted.display()));
                }
                _ => {}
            }
        }
        match fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", self.dir.display()))
            }
            _ => Ok(()),
        }
    }

    /// How to get to where the mount can be seen, if that is not everywhere.
    pub(super) fn how_to_enter(&self) -> String {
        match self.daemon(0) {
            Ok(daemon) if self.in_namespace => {
                format!(", visible after: nsenter --preserve-credentials -U -m -t {}", daemon.record.pid)
            }
            _ => String::new(),
        }
    }
}

/// Stops a daemon and kills its guardian, which would otherwise bring the node back at once.
fn kill_guardian(daemon: u32) -> anyhow::Result<()> {
    kill_process(Pid::from_raw(daemon.try_into()?).context("invalid PID")?, Signal::STOP)?;
    for pid in proc::pids()? {
        // The stopped daemon reaps no child, so the PID cannot be reused.
        if Status::of(pid).and_then(|status| status.number("PPid")) == Some(daemon)
            && proc::text(pid, "cmdline").unwrap_or_default().split('\0').any(|argument| argument == GUARD)
            && let Some(guardian) = Process::open(pid)?
        {
            guardian.kill()?;
        }
    }
    Ok(())
}

/// What a node is called.
pub(super) fn name_of(node: usize) -> String {
    format!("node{}", node + 1)
}
