//! `lunfs freeze`: flushes a mounted volume and blocks changes until `lunfs thaw`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use control::Command as Request;
use mounts::client::Daemon;
use rustix::io::Errno;

use super::Run;
use crate::history;

/// Flush a volume to disk and block writes until 'lunfs thaw'
///
/// Use it to take a snapshot or copy of the device; the files in the copy are in the same state as after a clean
/// unmount.
///
/// Reads continue while the volume is frozen, with exceptions on a node that writes. Page faults, and reads through
/// descriptors that already used the page cache, block if that node has the file open for reading and writing. Listings
/// and uncached lookups block behind that node's change to the directory. Take backups on a node that does not write.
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
        // Pages that were dirtied through mmap are still only in the kernel's page cache.
        let mount = daemon.mounted_on().display();
        let has_loss = match std::fs::File::open(daemon.mounted_on()).map(rustix::fs::syncfs) {
            // A loss fails each sync until it is cleared. The freeze commits too, and fails if that does not work.
            Ok(Err(Errno::IO)) => true,
            synced => synced
                .and_then(|synced| Ok(synced.map(|()| false)?))
                .with_context(|| format!("{mount}: not frozen, because the sync has failed; see 'lunfs status'"))?,
        };
        daemon.call(Request::Freeze)?;
        if has_loss {
            eprintln!("lunfs freeze: warning: {mount} has lost changes; see 'lunfs status'");
        }
        history::record(daemon.mounted_on());
        Ok(ExitCode::SUCCESS)
    }
}
