//! Mounting once more, by itself, what has lost its daemon: it has died, or other nodes have gone on without it.
//!
//! The guardian of that daemon starts another one: nothing of the old life, no lock, file or page, gets into the new one. Until the
//! new daemon can serve, the dead mount stays where it is and answers with errors, so that nobody takes the directory below for the volume.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt;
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
const ATTEMPTS_MAX: u32 = 4;

const FIRST_PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);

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

/// Whether a mount whose disk has failed is to be made again: not if one after the other meets that.
pub(super) fn is_worth_trying() -> bool {
    history().0 < ATTEMPTS_MAX
}

/// Starts this program with `arguments`, in the folder that their paths begin at, after a daemon that has `lived` so long.
pub(super) fn start(folder: &Path, arguments: Vec<OsString>, lived: Duration) {
    let ended_soon = if lived < SOON { history().0.saturating_add(1) } else { 0 };
    if ended_soon > 1 {
        std::thread::sleep(pause_after(ended_soon));
    }
    start_process(folder, arguments, (ended_soon, 0));
}

/// The more there were, the longer.
fn pause_after(failures: u32) -> Duration {
    FIRST_PAUSE.saturating_mul(1 << failures.min(10)).min(PAUSE_MAX)
}

fn start_process(folder: &Path, arguments: Vec<OsString>, (ended_soon, failed): (u32, u32)) {
    let mut daemon = Command::new("/proc/self/exe");
    std::os::unix::process::CommandExt::arg0(&mut daemon, std::env::args_os().next().unwrap_or_else(|| "lunfs".into()));
    // Where it is gone, absolute paths still lead somewhere.
    let folder = if folder.is_dir() { folder } else { Path::new("/") };
    daemon.args(arguments).env(AGAIN, format!("{ended_soon} {failed}")).current_dir(folder);
    if let Err(error) = daemon.stdin(Stdio::null()).stdout(Stdio::null()).spawn() {
        tracing::error!(%error, "automatic remount failed: cannot start a new daemon; unmount the volume and mount it again");
    }
}

/// The device that holds the volume which was mounted on `target`. It may have another name by now, and another volume its old one.
///
/// # Errors
/// There is none.
pub(super) fn device_of(spec: &Path, target: &Path) -> Result<PathBuf, MountError> {
    let given = spec::resolve(spec);
    let Some(was) = leftover::dead_at(target).and_then(|dead| Record::left_by(dead.fs)?.volume) else { return given };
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
    let Places { device: path, target, .. } = places;
    let was = leftover::dead_at(target).and_then(|dead| Record::left_by(dead.fs)?.volume);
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
    match run(request, reporter) {
        // Somebody has ended it, or unmounted what it was to replace.
        Err(MountError::Interrupted) => Err(MountError::Interrupted),
        Err(error) if reporter.is_reporting() => {
            let (ended_soon, failed) = history();
            tracing::warn!(mount_point = %request.target.display(), "automatic remount failed, will retry: {}", one_line(&error));
            std::thread::sleep(pause_after(failed));
            start_process(folder, std::env::args_os().skip(1).collect(), (ended_soon, failed.saturating_add(1)));
            Ok(())
        }
        ended => ended,
    }
}
