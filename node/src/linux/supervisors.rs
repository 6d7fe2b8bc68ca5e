//! Lets other nodes on this host wait for the service supervisors of a daemon that has exited.
//!
//! The daemon locks a file named after its process, and each supervisor inherits the open file. The lock ends with the
//! last of these processes, so the daemon's exit confirms a fence only once the lock is free.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster::area::descriptor::HostProcess;
use support::runtime_files::folders;

use crate::fence::same_host::host_of;

const POLL: Duration = Duration::from_millis(5);
const WARN_EVERY: Duration = Duration::from_secs(10);

fn paths(daemon: &HostProcess) -> impl Iterator<Item = PathBuf> + use<> {
    let name = format!("services-{:x}-{}-{}.lock", daemon.namespaces, daemon.pid, daemon.start_time);
    folders().into_iter().map(move |folder| folder.join(&name))
}

/// Creates and locks the file of this process.
pub fn lock() -> io::Result<(File, PathBuf)> {
    let create = |path: PathBuf| {
        path.parent().map(std::fs::create_dir_all).transpose()?;
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        file.lock()?;
        Ok((file, path))
    };
    let mut locked = Err(io::ErrorKind::NotFound.into());
    for path in paths(&host_of(std::process::id())?) {
        locked = locked.or_else(|_| create(path));
    }
    locked
}

/// Whether the daemon `pid` was mounted with `-o services`. This works even if it hangs.
pub fn may_exist(pid: u32) -> bool {
    host_of(pid).is_ok_and(|daemon| paths(&daemon).any(|path| path.exists()))
}

/// Returns when no supervisor of `daemon` is left. The daemon must have exited.
pub(crate) async fn wait_for_exit(daemon: &HostProcess) {
    for path in paths(daemon) {
        let Ok(file) = File::open(&path) else { continue };
        let mut warned = Instant::now();
        while matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            if warned.elapsed() >= WARN_EVERY {
                warned = Instant::now();
                tracing::warn!(lock = %path.display(), "recovery waits for the services of a failed node on this host to stop; 'fuser' shows their supervisors");
            }
            tokio::time::sleep(POLL).await;
        }
        std::fs::remove_file(path).ok();
    }
}
