//! Starts a daemon in place of one that has died, was evicted or has exited for a restart.
//!
//! Normally that daemon takes over the connection ([`super::standby`]). Otherwise it makes a new mount; until it can
//! serve, the dead mount stays and returns errors, which hides the directory below it.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use block::device::BlockDevice;
use fs_core::format::superblock::{self, Superblock};

use super::detach::Reporter;
use super::registry::Record;
use super::{MountRequest, Places, not_mounted, run};
use crate::error::{MountError, one_line};
use crate::system::{leftover, spec, target};

/// Tells a daemon that it replaces another one, and what has come before: see [`history`].
const AGAIN: &str = "LUNFS_MOUNT_AGAIN";
/// Who ends sooner than that may end by what the next one will meet, too: that one has to wait.
const SOON: Duration = Duration::from_secs(60);

const FIRST_PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// The limit after a daemon that has served.
const CRASH_PAUSE_MAX: Duration = Duration::from_secs(1);

/// This process replaces another daemon.
pub(super) fn is_asked_for() -> bool {
    std::env::var_os(AGAIN).is_some()
}

/// How many daemons before this one have ended soon, and how many attempts to replace the last one have failed.
fn history() -> (u32, u32) {
    let counts = std::env::var(AGAIN).unwrap_or_default();
    let (ended_soon, failed) = counts.split_once(' ').unwrap_or_default();
    (ended_soon.parse().unwrap_or(0), failed.parse().unwrap_or(0))
}

/// Whether the failure of this attempt is logged: the first ones are, and then about one a minute.
pub(super) fn reports_failure() -> bool {
    let (_, failed) = history();
    failed < 3 || failed.is_multiple_of(16)
}

/// An attempt to start a daemon.
pub(super) struct Attempt {
    /// Where the paths of `arguments` begin.
    folder: PathBuf,
    arguments: Vec<OsString>,
    /// See [`history`].
    ended_soon: u32,
    failed: u32,
}

impl Attempt {
    /// The first attempt after a daemon that has `lived` so long.
    pub(super) fn after(lived: Duration, folder: &Path, arguments: Vec<OsString>) -> Self {
        let ended_soon = if lived < SOON { history().0.saturating_add(1) } else { 0 };
        Self { folder: folder.to_owned(), arguments, ended_soon, failed: 0 }
    }

    /// The back-off before this attempt. Programs wait meanwhile, so a few quick ends in a row cost little.
    pub(super) fn delay(&self) -> Duration {
        let pause_after = |failures: u32| FIRST_PAUSE.saturating_mul(1 << failures.min(10)).min(PAUSE_MAX);
        match (self.failed, self.ended_soon) {
            (0, 0 | 1) => Duration::ZERO,
            (0, ended_soon) => pause_after(ended_soon - 2).min(CRASH_PAUSE_MAX),
            (failed, _) => pause_after(failed - 1),
        }
    }

    pub(super) const fn failed(&mut self) {
        self.failed = self.failed.saturating_add(1);
    }

    /// The command that starts `program`, or else the file of this program, even if that has been replaced.
    pub(super) fn command(&self, program: Option<&Path>) -> Command {
        let mut daemon = Command::new(program.unwrap_or(Path::new("/proc/self/exe")));
        daemon.arg0(std::env::args_os().next().unwrap_or_else(|| "lunfs".into()));
        // Where it is gone, absolute paths still lead somewhere.
        let folder = if self.folder.is_dir() { &self.folder } else { Path::new("/") };
        daemon.args(&self.arguments).env(AGAIN, format!("{} {}", self.ended_soon, self.failed)).current_dir(folder);
        daemon.stdin(Stdio::null()).stdout(Stdio::null());
        daemon
    }

    /// Starts a daemon that replaces the dead mount with a new one.
    pub(super) fn remount(&self) {
        std::thread::sleep(self.delay());
        if let Err(error) = self.command(None).spawn() {
            tracing::error!(%error, "automatic remount failed: cannot start a new daemon; unmount the volume and mount it again");
        }
    }
}

/// The volume of the dead mount on `target`.
pub(super) fn volume_at(target: &Path) -> Option<[u8; 16]> {
    Record::left_by(leftover::dead_at(target)?.fs)?.volume
}

/// The device that holds the volume which `was` mounted. It may have another name by now, and another volume its old
/// one.
///
/// # Errors
/// There is none.
pub(super) fn device_of(spec: &Path, was: Option<[u8; 16]>) -> Result<PathBuf, MountError> {
    let given = spec::resolve(spec);
    let Some(was) = was else { return given };
    // An image file is what its path says.
    if given.as_ref().is_ok_and(|device| device.is_file() || volume_on(device) == Some(was)) {
        return given;
    }
    spec::resolve(Path::new(&format!("UUID={}", uuid::Uuid::from_bytes(was)))).or(given)
}

pub(super) fn volume_on(device: &Path) -> Option<[u8; 16]> {
    let mut bytes = vec![0; superblock::SIZE_BYTES];
    File::open(device).and_then(|device| device.read_exact_at(&mut bytes, superblock::OFFSET_BYTES)).ok()?;
    Superblock::parse(&bytes).ok().map(|superblock| superblock.uuid)
}

/// What was mounted is mounted again, and nothing else.
///
/// # Errors
/// `AnotherVolume`; what reading it reports.
pub(super) async fn check_volume(device: &dyn BlockDevice, places: &Places) -> Result<(), MountError> {
    let Places { device: path, target, volume: was, .. } = places;
    let superblock = fs_core::mount::read_superblock(device).await.map_err(|error| not_mounted(path, error))?;
    if was.is_some_and(|was| was != superblock.uuid) {
        return Err(MountError::AnotherVolume { device: path.clone(), target: target.clone() });
    }
    Ok(())
}

/// Mounts and serves as [`run`] does. If it cannot be mounted, another process tries again, unless somebody has unmounted it: this one may have been
/// a node for a moment, and the others want to see its end. Paths begin at `folder`.
pub(super) fn run_or_leave_it(
    request: &MountRequest,
    folder: &Path,
    reporter: &mut Reporter,
) -> Result<(), MountError> {
    if leftover::dead_at(&target::resolve(&request.target)?).is_none() {
        tracing::info!(mount_point = %request.target.display(), "automatic remount cancelled: the volume has been unmounted");
        return Ok(());
    }
    match run(request, reporter, None) {
        // Somebody has ended it, or unmounted what it was to replace.
        Err(MountError::Interrupted) => Err(MountError::Interrupted),
        Err(error) if reporter.is_reporting() => {
            let (ended_soon, failed) = history();
            if reports_failure() {
                tracing::warn!(mount_point = %request.target.display(), "automatic remount failed, will retry: {}", one_line(&error));
            }
            let (folder, arguments) = (folder.to_owned(), std::env::args_os().skip(1).collect());
            Attempt { folder, arguments, ended_soon, failed: failed.saturating_add(1) }.remount();
            Ok(())
        }
        ended => ended,
    }
}
