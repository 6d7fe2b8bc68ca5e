//! `lunfs freeze`: a mounted volume stays as it is for a while.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use fuse_mount::control::Command as Request;
use fuse_mount::control::client::Daemon;

use super::{Command, Run};

/// The table's entry.
pub(crate) const COMMAND: Command = Command::new::<Freeze>("freeze");

/// Flush a volume to disk and block writes until 'lunfs thaw'
///
/// Use it to take a snapshot or copy of the device; the files in the copy are in the same state as after a clean
/// unmount. Reads continue while the volume is frozen.
///
/// The copy still lists the nodes that had the original mounted. Mount it read-only, or first confirm that none of them
/// uses the copy: lunfs evict COPY NODE... --confirm-dead
#[derive(Debug, Args)]
pub(crate) struct Freeze {
    /// Mount point or device
    spec: PathBuf,
}

impl Run for Freeze {
    fn run(self) -> anyhow::Result<ExitCode> {
        let daemon = Daemon::of(&self.spec)?;
        // What was changed through mmap is only in the kernel yet.
        let synced = std::fs::File::open(daemon.mounted_on()).and_then(|dir| Ok(rustix::fs::syncfs(dir)?));
        let failure = "not frozen, because the sync has failed or has reported an earlier loss; see 'lunfs status'";
        synced.with_context(|| format!("{}: {failure}", daemon.mounted_on().display()))?;
        daemon.call(Request::Freeze)?;
        Ok(ExitCode::SUCCESS)
    }
}
