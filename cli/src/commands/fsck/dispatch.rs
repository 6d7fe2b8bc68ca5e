//! Routes fsck(8) to the right program.
//!
//! fsck(8) and systemd take the type of a device from blkid(8), which reports a lunfs volume as `gfs2`, even with
//! `-t lunfs`. They would run `fsck.gfs2`, which cannot see mounts on other machines, or skip the check if it is
//! missing. `lunfs install` therefore links that name to this program, in a directory that precedes `/usr/sbin` in
//! `PATH`.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use block::OpenOptions;
use support::proc;

use super::report::FAILED;

/// The name of the link.
pub(crate) const NAME: &str = "fsck.gfs2";

/// Whether fsck(8) has started this process for a volume with the lunfs lock protocol.
pub(crate) fn is_for_lunfs(arguments: &[OsString]) -> bool {
    let parent = proc::text(parent_id(), "comm").unwrap_or_default();
    let is_lunfs = |device: &OsString| {
        let device = block::open(Path::new(device), OpenOptions { read_only: true, io_uring: false });
        device.is_ok_and(|device| ::fsck::identify(&device).is_ok_and(|identity| identity.is_lunfs()))
    };
    parent.trim_end() == "fsck" && arguments.last().is_some_and(is_lunfs)
}

/// Replaces this process with the `fsck.gfs2` of gfs2-utils. Returns only if that fails.
pub(crate) fn run_original(arguments: &[OsString]) -> ExitCode {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let own = std::env::current_exe().ok();
    let is_other = |target: PathBuf| target.file_name() != Some(OsStr::new("lunfs")) && Some(target) != own;
    match directories.map(|directory| directory.join(NAME)).find(|path| path.canonicalize().is_ok_and(is_other)) {
        Some(program) => {
            eprintln!("{}: {}", program.display(), Command::new(&program).args(arguments.iter().skip(1)).exec())
        }
        None => eprintln!("{NAME}: gfs2-utils is not installed; use fsck.lunfs"),
    }
    ExitCode::from(FAILED)
}
