//! `lunfs restart`: replaces the daemon of a mount without unmounting.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, anyhow};
use clap::Args;

use super::Run;
use crate::history;
use crate::output::{Format, Printer, escape};

/// Replace the daemon of a mount with this program, without unmounting
///
/// Programs that use the mount wait for about a second. They keep their open files, mappings and file locks, and see no
/// error. Services of `lunfs service` move to another node first; unmanaged ones stop. To upgrade a cluster, install the
/// new release and run this on one node after the other. The monitor of metrics= is restarted too if its program has been
/// replaced.
///
/// Exit status: 0 if the new daemon serves and nothing was lost, 1 otherwise, 2 for a usage error. If the restart is
/// refused, the old daemon goes on. Interrupting the command does not cancel the restart.
#[derive(Debug, Args)]
pub(crate) struct Restart {
    /// Mount point, or the device of one
    spec: PathBuf,
    #[command(flatten)]
    format: Format,
}

impl Run for Restart {
    fn run(self) -> anyhow::Result<ExitCode> {
        let (mounted_on, done) = mounts::restart::restart(&self.spec).context("cannot restart the daemon")?;
        history::record(&mounted_on);
        // Most mounts have no monitor.
        super::monitor::companion::upgrade(&mounted_on).ok();
        let mut out = Printer::new(self.format);
        out.field("restarted", escape(mounted_on.as_os_str().as_encoded_bytes()))?;
        out.field("version", done.version)?;
        out.field("pid", done.pid)?;
        out.field_if("pause_ms", done.pause_ms)?;
        out.field("open_files", done.open_files as u64)?;
        out.field("file_locks", done.file_locks as u64)?;
        let loss = match done.is_intact {
            true => None,
            false if !done.is_restart => Some("the old daemon has failed during the restart"),
            false => {
                Some("another node has joined or the restart took too long, so file locks and deleted files are lost")
            }
        };
        out.complete(loss.map_or(Ok(ExitCode::SUCCESS), |loss| {
            Err(anyhow!("{loss}; {} open files fail with EIO until they are reopened", done.revoked_files))
        }))
    }
}
