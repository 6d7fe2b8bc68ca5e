//! Starts a *successor*: a daemon that replaces one that has ended. Normally it takes over the connection:
//!
//! ```text
//! guardian ── descriptor numbers ──▶ daemon      joins the cluster and mounts the volume
//!          ◀──────── READY ─────────
//!          ───────── GO ───────────▶             the guardian has stopped reading
//!          ◀──────── close ─────────             after the daemon has made itself the ledger's owner, or has failed
//! ```
//!
//! This exchange and [`BACKOFF_VARIABLE`] belong to the ledger's version, because the daemon may be of a later release.

use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use fuse_mount::takeover::Ledger;
use node::runtime::Durable;
use rustix::io::FdFlags;

use super::link::GUARD;
use super::machine::Backoff;

pub(crate) const READY: u8 = b'r';
pub(crate) const GO: u8 = b'g';
/// Sent instead of [`READY`] if a signal has told the daemon to end.
pub(crate) const STOPPED: u8 = b's';
/// The environment variable that tells a daemon that it replaces another one. It holds the [`Backoff`].
pub(crate) const BACKOFF_VARIABLE: &str = "LUNFS_MOUNT_AGAIN";
/// The environment variable that passes the dead mount's last durable heartbeat and commit to a daemon without a
/// ledger.
const DURABLE_VARIABLE: &str = "LUNFS_MOUNT_DURABLE";

pub(crate) fn inherited_durable() -> Option<Durable> {
    Durable::from_words(serde_json::from_str(&std::env::var(DURABLE_VARIABLE).ok()?).ok()?)
}

/// Present if this process, or the daemon that it guards, replaces another daemon.
pub(crate) fn inherited_backoff() -> Option<Backoff> {
    let counts = std::env::var(BACKOFF_VARIABLE).ok()?;
    let (early_exits, failed) = counts.split_once(' ').unwrap_or_default();
    Some(Backoff { early_exits: early_exits.parse().unwrap_or(0), failed: failed.parse().unwrap_or(0) })
}

/// The command that runs `program` with this mount's arguments in `working_dir`. Without `program` it runs this
/// executable, even if its file has been replaced.
fn command(program: Option<&Path>, working_dir: &Path, backoff: Backoff) -> Command {
    let mut daemon = Command::new(program.unwrap_or(Path::new("/proc/self/exe")));
    let mut arguments = std::env::args_os();
    daemon.arg0(arguments.next().unwrap_or_else(|| "lunfs".into())).args(arguments.filter(|word| word != GUARD));
    daemon
        .env(BACKOFF_VARIABLE, format!("{} {}", backoff.early_exits, backoff.failed))
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    daemon.current_dir(if working_dir.is_dir() { working_dir } else { Path::new("/") });
    daemon
}

/// Starts a daemon that takes over the connection `fuse`.
pub(super) fn start(
    program: Option<&Path>,
    working_dir: &Path,
    backoff: Backoff,
    fuse: &OwnedFd,
    ledger: &Ledger,
) -> io::Result<(Child, UnixStream)> {
    let (mut socket, daemon_end) = UnixStream::pair()?;
    let [ledger, spill] = ledger.for_child()?;
    rustix::io::fcntl_setfd(fuse, FdFlags::empty())?;
    writeln!(socket, "{} {} {}", fuse.as_raw_fd(), ledger.as_raw_fd(), spill.as_raw_fd())?;
    Ok((command(program, working_dir, backoff).stdin(OwnedFd::from(daemon_end)).spawn()?, socket))
}

/// Starts a daemon that makes a new mount. Until then the dead mount stays, and hides the directory below it.
pub(crate) fn remount(working_dir: &Path, backoff: Backoff, durable: Option<Durable>) {
    let durable = serde_json::json!(durable.map(Durable::to_words)).to_string();
    if let Err(error) = command(None, working_dir, backoff).env(DURABLE_VARIABLE, durable).spawn() {
        tracing::error!(%error, "automatic remount failed: cannot start a new daemon; unmount the volume and mount it again");
    }
}
