//! `lunfs locks`: shows the file locks of all nodes and the blocked requests of this one, or the glock contention in the
//! cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use control::activity::ContendedLock;
use control::file_locks::{DeletedFile, FileLocks, ProgramLock};
use control::{FileLock, LockCall, Locks, Wait, WaitingRequest};
use monitor::top;
use mounts::client::Daemon;
use mounts::mountinfo::{self, FsId};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use serde_json::{Value, json};

use super::Run;
use super::monitor::source;
use crate::output::{Explained, Format, Printer, escape};

/// Show who holds and who waits for file locks, and the blocked requests of this node
///
/// 'file locks' lists the flock and fcntl locks of all nodes, with the contended files first. 'requests' lists the
/// calls of this node's programs that have been pending for a second or more. 'waits' lists the filesystem's own locks
/// (glocks) that this node is waiting for, and the nodes that hold them. 'deleted files' lists up to 24 programs of any
/// node that keep the space of a deleted file in use.
///
/// --top ranks the files that nodes take turns with instead: the nodes that hold each, the share of time that each node
/// has waited for it (averaged over 10 s), and how often per second a peer has asked this node for it. --path shows
/// that and the file locks for one file.
///
/// Only root sees paths and the names of programs.
#[derive(Debug, Args)]
pub(crate) struct LocksCommand {
    /// Mount point or device [default: the volume of --path, or the only mounted volume]
    spec: Option<PathBuf>,
    /// Rank the files and other resources that nodes contend for
    #[arg(long)]
    top: bool,
    /// Show only the locks of this file or directory
    #[arg(long, value_name = "PATH", conflicts_with = "top")]
    path: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

const fn mode(exclusive: bool) -> &'static str {
    if exclusive { "exclusive" } else { "shared" }
}

const fn call_name(call: LockCall) -> &'static str {
    match call {
        LockCall::Flock => "flock",
        LockCall::Fcntl => "fcntl",
    }
}

impl Run for LocksCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        let mut out = Printer::new(self.format);
        if let Some(path) = &self.path {
            let (daemon, inode) = locate(path, self.spec.as_deref())?;
            let contention = source::contention(&daemon, Some(inode))?;
            show_file_locks(&mut out, &daemon.file_locks(Some(inode))?)?;
            show_contention(&mut out, &contention.locks)?;
            return out.finish();
        }
        let daemon = source::daemon_of(self.spec.as_deref()).map_err(|error| match self.spec.as_deref() {
            Some(spec) if locate(spec, None).is_ok() => error.context("for the locks of one file, use --path"),
            _ => error,
        })?;
        if self.top {
            show_contention(&mut out, &source::contention(&daemon, None)?.locks)?;
            return out.finish();
        }
        let locks: Locks = daemon.reply_to(control::Command::Locks)?;
        let file_locks = daemon.file_locks(None)?;
        show_file_locks(&mut out, &file_locks)?;
        if out.is_json() {
            show_known_file_locks(&mut out, &locks.files)?;
        }
        // Only root gets a reply, and only from a daemon of this release.
        let deleted: Vec<DeletedFile> = daemon.reply_to(control::Command::DeletedFiles).unwrap_or_default();
        show_deleted_files(&mut out, &deleted)?;
        show_waits(&mut out, &locks, &file_locks)?;
        out.finish()
    }
}

fn path_of(listing: &FileLocks, inode: u64) -> Option<String> {
    listing.paths.get(&inode).map(|path| escape(path.as_bytes()))
}

fn show_file_locks(out: &mut Printer, listing: &FileLocks) -> io::Result<()> {
    let mut rows = Vec::new();
    for ProgramLock { node, program, lock } in &listing.locks {
        let FileLock { inode, call, exclusive, first, last, process, waits } = lock;
        let (node, path) = (escape(node.as_bytes()), path_of(listing, *inode));
        let program = program.as_ref().map(|name| escape(name.as_bytes()));
        let process = (*process != 0).then_some(*process);
        rows.push(if out.is_json() {
            let lock = [call_name(*call).into(), mode(*exclusive).into(), (*first).into(), (*last).into()];
            let owner = [node.into(), process.into(), program.into(), (*waits).into(), (*inode).into(), path.into()];
            owner.into_iter().chain(lock).collect()
        } else {
            let range = match (first, last) {
                (0, None) => String::new(),
                (first, None) => format!(" {first}-"),
                (first, Some(last)) => format!(" {first}-{last}"),
            };
            let lock = format!("{} {}{range}", mode(*exclusive), call_name(*call));
            let state = if *waits { "waits" } else { "holds" };
            let path = path.unwrap_or_else(|| format!("inode {inode}"));
            vec![node.into(), process.into(), program.into(), state.into(), lock.into(), path.into()]
        });
    }
    let json = ["node", "process", "program", "waits", "inode", "path", "call", "mode", "first", "last"];
    let text = ["node", "process", "program", "state", "lock", "path"];
    out.fitted_table("file_locks", if out.is_json() { &json } else { &text }, &rows)?;
    if listing.left_out > 0 {
        out.field("file_locks_left_out", Explained(listing.left_out, "--path shows those of one file".to_owned()))?;
    }
    if !listing.unanswered.is_empty() || out.is_json() {
        let nodes: Vec<String> = listing.unanswered.iter().map(|node| escape(node.as_bytes())).collect();
        out.field("no_reply_from", Explained(nodes, "unreachable".to_owned()))?;
    }
    Ok(())
}

fn show_deleted_files(out: &mut Printer, files: &[DeletedFile]) -> io::Result<()> {
    if files.is_empty() && !out.is_json() {
        return Ok(());
    }
    let row = |DeletedFile { node, process, program, inode, path }: &DeletedFile| {
        let [node, program, path] = [node, program, path].map(|text| json!(escape(text.as_bytes())));
        vec![node, json!(process), program, json!(inode), path]
    };
    let rows: Vec<_> = files.iter().map(row).collect();
    out.fitted_table("deleted_files", &["node", "process", "program", "inode", "path"], &rows)
}

/// The file locks of this node, and those of peers for which it is the lock master.
fn show_known_file_locks(out: &mut Printer, locks: &[FileLock]) -> io::Result<()> {
    let columns = [("inode", 12), ("call", 5), ("mode", 9), ("first", 10), ("last", 10), ("process", 8), ("waits", 5)];
    out.table("files", &columns)?;
    for FileLock { inode, call, exclusive, first, last, process, waits } in locks {
        let process = (*process != 0).then_some(*process);
        out.row(&[inode, &call_name(*call), &mode(*exclusive), first, last, &process, waits])?;
    }
    out.end()
}

fn show_waits(out: &mut Printer, locks: &Locks, listing: &FileLocks) -> io::Result<()> {
    let request = |WaitingRequest { call, inode, process, waits_ms }: &WaitingRequest| {
        let process = (*process != 0).then_some(*process);
        vec![json!(call), json!(inode), json!(process), json!(waits_ms), json!(path_of(listing, *inode))]
    };
    let rows: Vec<_> = locks.requests.iter().map(request).collect();
    out.fitted_table("requests", &["call", "inode", "process", "waits_ms", "path"], &rows)?;
    let wait = |Wait { kind, number, exclusive, waits_ms, held_by }: &Wait| {
        let held_by = escape(held_by.join(", ").as_bytes());
        vec![json!(kind), json!(number), json!(mode(*exclusive)), json!(waits_ms), json!(held_by)]
    };
    let rows: Vec<_> = locks.waits.iter().map(wait).collect();
    out.fitted_table("waits", &["kind", "number", "mode", "waits_ms", "held_by"], &rows)?;
    out.field(out.name("held", "cached locks"), locks.held)?;
    out.field_if("left_out", (locks.left_out > 0).then_some(locks.left_out))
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

fn show_contention(out: &mut Printer, locks: &[ContendedLock]) -> anyhow::Result<()> {
    if out.is_json() {
        return Ok(out.field("locks", serde_json::to_value(locks)?)?);
    }
    if locks.is_empty() {
        return Ok(out.field("locks", "no contention")?);
    }
    let row = |lock: &ContendedLock| {
        let cells = [top::holders(lock), top::waiters(lock), format!("{:.1}", lock.demote_rate), top::subject(lock)];
        cells.map(Value::from).into()
    };
    let rows: Vec<_> = locks.iter().map(row).collect();
    Ok(out.fitted_table("turns", &["held by", "waiting", "asked/s", "path"], &rows)?)
}
