//! Copies this program to the host, and runs its commands there.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::fs::XattrFlags;
use support::proc;

const PROGRAM_LABEL: &[u8] = b"system_u:object_r:bin_t:s0\0";
const THIS_PROGRAM: &str = "/proc/self/exe";
const POLL: Duration = Duration::from_millis(50);

/// The copy of this program on the host.
#[derive(Clone)]
pub(super) struct HostProgram {
    state_dir: PathBuf,
    /// `bin/HASH/lunfs`. The guardian recognises the program by its file name.
    program: PathBuf,
}

/// The lock that permits running commands on the host. A command inherits it, so the next agent waits for a command
/// that has outlived its pod.
pub(super) struct HostSession<'a> {
    host: &'a HostProgram,
    lock: File,
}

impl HostProgram {
    pub(super) fn install(state_dir: &Path) -> anyhow::Result<Self> {
        ensure!(
            !is_same_file("/proc/1/ns/mnt", "/proc/self/ns/mnt").context("the container must be privileged")?,
            "the agent needs a container with hostPID"
        );
        let content = fs::read(THIS_PROGRAM)?;
        let folder = state_dir.join(format!("bin/{:.16}", blake3::hash(&content).to_hex().as_str()));
        let program = folder.join("lunfs");
        let new = folder.join("new");
        let copy = || {
            fs::create_dir_all(&folder)?;
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o755).open(&new)?;
            file.write_all(&content)?;
            file.sync_all()?;
            fs::rename(&new, &program)
        };
        if !program.exists() {
            copy().with_context(|| format!("cannot install {}", program.display()))?;
        }
        // With SELinux, systemd may not run a file that has the label of /var/lib. A host without it has no label.
        rustix::fs::setxattr(&program, "security.selinux", PROGRAM_LABEL, XattrFlags::REPLACE).ok();
        let host = Self { state_dir: state_dir.to_owned(), program };
        fs::remove_file(&new).ok();
        std::os::unix::fs::symlink(&host.program, &new).and_then(|()| fs::rename(&new, host.link()))?;
        Ok(host)
    }

    /// The symbolic link to the program of the current release.
    pub(super) fn link(&self) -> PathBuf {
        self.state_dir.join("lunfs")
    }

    /// Whether a process runs this release.
    pub(super) fn is_program_of(&self, pid: u32) -> io::Result<bool> {
        is_same_file(proc::path(pid, "exe"), &self.program)
    }

    pub(super) fn session(&self) -> anyhow::Result<HostSession<'_>> {
        let path = self.state_dir.join("command.lock");
        let lock = File::options().append(true).create(true).mode(0o600).open(&path);
        let lock = lock.with_context(|| path.display().to_string())?;
        if lock.try_lock().is_err() {
            tracing::info!(output = %self.output().display(), "waiting for another command on the host");
            lock.lock()?;
        }
        Ok(HostSession { host: self, lock })
    }

    fn output(&self) -> PathBuf {
        self.state_dir.join("command.log")
    }
}

impl HostSession<'_> {
    /// Runs a lunfs command and logs its output. The output goes through a file, because a pipe would break when the
    /// pod ends.
    pub(super) fn run(&self, command: &str, arguments: &[&OsStr]) -> anyhow::Result<()> {
        let output = File::create(self.host.output())?;
        let mut reader = File::open(self.host.output())?;
        let mut child = Command::new(THIS_PROGRAM);
        child.arg0("lunfs").args(["csi", "host", "--"]).arg(&self.host.program).arg(command).args(arguments);
        child.env_clear().stdin(self.lock.try_clone()?).stdout(output.try_clone()?).stderr(output);
        let mut child = child.spawn()?;
        let mut last = String::new();
        let mut unread = Vec::new();
        loop {
            let status = child.try_wait()?;
            reader.read_to_end(&mut unread)?;
            let complete = unread.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            for line in String::from_utf8_lossy(unread.drain(..complete).as_slice()).lines() {
                tracing::info!(command, "{line}");
                line.clone_into(&mut last);
            }
            if let Some(status) = status {
                ensure!(status.success(), "lunfs {command} failed ({status}): {last}");
                return Ok(());
            }
            std::thread::sleep(POLL);
        }
    }

    pub(super) fn remove_other_releases(&self) -> io::Result<()> {
        for entry in self.host.state_dir.join("bin").read_dir()? {
            let folder = entry?.path();
            if !self.host.program.starts_with(&folder) {
                fs::remove_dir_all(folder)?;
            }
        }
        Ok(())
    }
}

fn is_same_file(one: impl AsRef<Path>, other: impl AsRef<Path>) -> io::Result<bool> {
    let one = fs::metadata(one)?;
    let other = fs::metadata(other)?;
    Ok((one.dev(), one.ino()) == (other.dev(), other.ino()))
}
