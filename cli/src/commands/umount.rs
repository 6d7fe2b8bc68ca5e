//! `umount.lunfs` and its aliases, which umount(8) calls, and `lunfs umount`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use daemon::error::status;
use daemon::helpers::umount::{UmountOptions, Unmounted, umount};
use node::error::one_line;

use super::{Command, Run};

/// The entry of this command in `COMMANDS`.
pub(crate) const COMMAND: Command = Command {
    called: &[NAME, "umount.fuse.lunfs", "umount.fuseblk.lunfs"],
    status_usage: status::USAGE,
    ..Command::new::<Umount>("umount")
};

const NAME: &str = "umount.lunfs";

/// Unmount a volume and wait until all data is on disk
///
/// umount(8) calls this helper automatically.
#[derive(Debug, Args)]
pub(crate) struct Umount {
    /// Mount point or device
    target: PathBuf,
    /// Force: abort requests in flight
    #[arg(short)]
    f: bool,
    /// Lazy: detach the mount now and finish when it is no longer in use
    #[arg(short)]
    l: bool,
    /// Ignored: /etc/mtab is never written
    #[arg(short)]
    n: bool,
    /// Ignored: a busy volume is not remounted read-only
    #[arg(short)]
    r: bool,
    /// Print a message on success
    #[arg(short)]
    v: bool,
    /// Filesystem type, as passed by umount(8)
    #[arg(short, value_name = "TYPE")]
    t: Option<String>,
}

impl Run for Umount {
    fn run(self) -> anyhow::Result<ExitCode> {
        if crate::systemd::is_stopping_with_disk(&self.target) {
            let target = self.target.display();
            eprintln!("{NAME}: {target} stays mounted and waits for its disk; to give that up, run umount");
            return Ok(status::FAILED.into());
        }
        match umount(&self.target, UmountOptions { lazy: self.l, force: self.f }) {
            Ok(Unmounted::Elsewhere) => {
                let target = self.target.display();
                eprintln!(
                    "{NAME}: {target} is unmounted, but the volume is still mounted elsewhere on this host (bind mount or other mount namespace)"
                );
                Ok(ExitCode::SUCCESS)
            }
            Ok(Unmounted::Ended | Unmounted::Detached) => {
                if self.v {
                    println!("{NAME}: {} unmounted", self.target.display());
                }
                Ok(ExitCode::SUCCESS)
            }
            Err(error) => {
                eprintln!("{NAME}: {}", one_line(&error));
                Ok(error.status().into())
            }
        }
    }
}
