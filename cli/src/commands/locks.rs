//! `lunfs locks`: what a node waits for, and which locks programs have on files.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use fuse_mount::control::client::Daemon;
use fuse_mount::control::{FileLock, LockCall, Wait, Waiting};

use super::{Command, Run};
use crate::output::{Format, Printer, Worded, escape};

/// The table's entry.
pub(crate) const COMMAND: Command = Command::new::<Locks>("locks");

/// Show blocked requests, glock waits and file locks on this node
///
/// 'requests' lists FUSE requests that have been pending for a second or more. 'waits' lists the glocks (cluster locks)
/// that this node is waiting for, and the nodes that hold them. 'files' lists the flock and fcntl locks of this node,
/// and those of other nodes for which this node is the lock master. 'held' is the number of glocks that this node
/// holds.
///
/// To find the path of an inode: find MOUNTPOINT -inum NUMBER
#[derive(Debug, Args)]
pub(crate) struct Locks {
    /// Mount point or device
    spec: PathBuf,
    #[command(flatten)]
    format: Format,
}

const fn mode(exclusive: bool) -> &'static str {
    if exclusive { "exclusive" } else { "shared" }
}

impl Run for Locks {
    fn run(self) -> anyhow::Result<ExitCode> {
        let locks = Daemon::of(&self.spec)?.locks()?;
        let mut out = Printer::new(self.format);
        out.table("requests", &[("call", 16), ("inode", 12), ("process", 8), ("waits_ms", 8)])?;
        for Waiting { call, inode, process, waits_ms } in &locks.requests {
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
