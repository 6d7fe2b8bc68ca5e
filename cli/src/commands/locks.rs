//! `lunfs locks`: shows the blocked requests, glock waits and file locks of a node, or the glock contention in the
//! cluster.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use fuse_mount::control::{FileLock, LockCall, Wait, WaitingRequest};
use monitor::top;
use mounts::client::Daemon;
use mounts::mountinfo::{self, FsId};
use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::monitor::source;
use super::{Command, Run};
use crate::output::{Format, Printer, Worded, escape};

/// The entry of this command in `COMMANDS`.
pub(crate) const COMMAND: Command = Command::new::<LocksCommand>("locks");

/// Show blocked requests, glock waits and file locks on this node
///
/// 'requests' lists FUSE requests that have been pending for a second or more. 'waits' lists the glocks (cluster locks)
/// that this node is waiting for, and the nodes that hold them. 'files' lists the flock and fcntl locks of this node,
/// and those of other nodes for which this node is the lock master. 'held' is the number of glocks that this node
/// holds.
///
/// --top and --path show glocks of the whole cluster instead, with their paths: the nodes that hold each, the share of
/// time that each node has waited for it (averaged over 10 s), and the demote requests per second on this node. Only
/// root sees paths.
#[derive(Debug, Args)]
pub(crate) struct LocksCommand {
    /// Mount point or device [default: the volume of --path, or the only mounted volume]
    spec: Option<PathBuf>,
    /// Rank the files and other glocks that nodes contend for
    #[arg(long)]
    top: bool,
    /// Show the glock of this file or directory
    #[arg(long, value_name = "PATH", conflicts_with = "top")]
    path: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

const fn mode(exclusive: bool) -> &'static str {
    if exclusive { "exclusive" } else { "shared" }
}

impl Run for LocksCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        if let Some(path) = &self.path {
            let (daemon, inode) = locate(path, self.spec.as_deref())?;
            return show_contention(&daemon, Some(inode), self.format);
        }
        let daemon = source::daemon_of(self.spec.as_deref())?;
        if self.top {
            return show_contention(&daemon, None, self.format);
        }
        let locks = daemon.locks()?;
        let mut out = Printer::new(self.format);
        out.table("requests", &[("call", 16), ("inode", 12), ("process", 8), ("waits_ms", 8)])?;
        for WaitingRequest { call, inode, process, waits_ms } in &locks.requests {
            let process = (*process != 0).then_some(*process);
            out.row(&[call, inode, &process, waits_ms])?;
        }
        out.end()?;
        out.table("waits", &[("kind", 14), ("number", 12), ("mode", 9), ("waits_ms", 8), ("held_by", 7)])?;
        for Wait { kind, number, exclusive, waits_ms, held_by } in &locks.waits {
            let kind = Worded(kind.as_str(), if kind == "use of inode" { "iopen" } else { kind });
            out.row(&[&kind, number, &mode(*exclusive), waits_ms, &escape(held_by.join(", ").as_bytes())])?;
        }
        out.end()?;
        let columns =
            [("inode", 12), ("call", 5), ("mode", 9), ("first", 10), ("last", 10), ("process", 8), ("waits", 5)];
        out.table("files", &columns)?;
        for FileLock { inode, call, exclusive, first, last, process, waits } in &locks.files {
            let call = match call {
                LockCall::Flock => "flock",
                LockCall::Fcntl => "fcntl",
            };
            let process = (*process != 0).then_some(*process);
            out.row(&[inode, &call, &mode(*exclusive), first, last, &process, waits])?;
        }
        out.end()?;
        out.field("held", locks.held)?;
        if locks.left_out > 0 {
            out.field("left_out", locks.left_out)?;
        }
        out.finish()
    }
}

/// The daemon and the inode number of `path`. Cached attributes suffice, so the holder of the glock need not demote it.
fn locate(path: &Path, spec: Option<&Path>) -> anyhow::Result<(Daemon, u64)> {
    let shown = || escape(path.as_os_str().as_encoded_bytes());
    let stat = rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).with_context(shown)?;
    let fs = FsId { major: stat.stx_dev_major, minor: stat.stx_dev_minor };
    let mounts = mountinfo::read()?;
    let Some(daemon) = mounts.iter().filter(|mount| mount.fs == fs).find_map(|mount| Daemon::at(&mount.point)) else {
        bail!("{}: not on a mounted lunfs volume", shown());
    };
    if let Some(spec) = spec
        && Daemon::of(spec)?.device() != daemon.device()
    {
        bail!("{}: not on the volume {}", shown(), spec.display());
    }
    Ok((daemon, stat.stx_ino))
}

fn show_contention(daemon: &Daemon, inode: Option<u64>, format: Format) -> anyhow::Result<ExitCode> {
    let locks = source::contention(daemon, inode)?.locks;
    let mut out = Printer::new(format);
    if out.is_json() {
        out.field("locks", serde_json::to_value(&locks)?)?;
        return out.finish();
    }
    if locks.is_empty() {
        out.field("locks", "no contention")?;
        return out.finish();
    }
    let rows: Vec<_> = locks.iter().map(|lock| [top::holders(lock), top::waiters(lock)]).collect();
    let column = |title: &'static str, index: usize| {
        let widths = rows.iter().filter_map(|row| row.get(index)).map(|cell| cell.chars().count());
        (title, widths.fold(title.len(), usize::max))
    };
    out.table("locks", &[column("held by", 0), column("waiting", 1), ("demotes/s", 9), ("path", 4)])?;
    for ([holders, waiters], lock) in rows.iter().zip(&locks) {
        out.row(&[holders, waiters, &format!("{:.1}", lock.demote_rate), &top::subject(lock)])?;
    }
    out.end()?;
    out.finish()
}
