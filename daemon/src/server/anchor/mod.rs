//! Makes sync(2) and syncfs(2) wait for the daemon on kernels that send no SYNCFS, by means of a *served anchor*.
//!
//! Both calls end by writing the dirty pages of the superblock's block device, and waiting for them. A served anchor is
//! an [anchor](crate::system::anchor) of one page, whose backing file a process of its own serves. That page is always
//! dirty or being written. For each write, the [server] dirties the page again, has the daemon commit, and then
//! replies. A sync that begins before the first step waits for this write. A later one finds the page dirty, and causes
//! the next.
//!
//! The server lasts as long as the mount's connection, through all its daemons. This file is the daemon's side.

pub mod server;
mod signature;

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use block::ofd::{self, LockType, Range};
use fuse::proxy;
use mounts::connection;
use mounts::mountinfo::FsId;
use mounts::syscall::Source;

use super::proxy::helper_command;
use crate::system::anchor;
use crate::system::options::Options;

/// The line with which the server reports each step of its start: the anchor's device number, or an error.
type Progress = Result<(u32, u32), String>;

/// The byte of /dev/fuse that the server of `fs` keeps locked. It lies beyond those of [`proxy::holder_byte`].
fn server_byte(fs: FsId) -> Range {
    Range { start: (1 << u32::BITS) + i64::from(connection::number(fs)), len: 1 }
}

/// As [`syscall::mount`], but on a new served anchor. If `uuid` is given, blkid finds it on the anchor.
///
/// # Errors
/// Loop devices are unavailable, or the process lacks a capability, as in most containers. Nothing is mounted then.
pub(super) fn mount(
    fuse: &OwnedFd,
    source: Source<'_>,
    target: &Path,
    options: &Options,
    uuid: Option<[u8; 16]>,
) -> io::Result<()> {
    // Closing the socket ends a server that is still starting.
    let (socket, server_end) = UnixStream::pair()?;
    let uuid = uuid.map(|uuid| uuid::Uuid::from_bytes(uuid).to_string());
    let mut child = helper_command(server_end).arg(server::ARGUMENT).args(uuid).spawn()?;
    std::thread::Builder::new().name("lunfs-reaper".to_owned()).spawn(move || child.wait())?;
    let mut lines = BufReader::new(&socket).lines();
    let mut next_step = || {
        let line = lines.next().ok_or_else(|| io::Error::other("the anchor's server has exited"))??;
        serde_json::from_str::<Progress>(&line)?.map_err(io::Error::other)
    };
    let (major, minor) = next_step()?;
    let fs = FsId { major, minor };
    proxy::hold_connection(fuse.as_fd(), connection::number(fs))?;
    anchor::mount_on(fs, fuse, source, target, options)?;
    if let Err(error) = (&socket).write_all(b"\n").and_then(|()| next_step()) {
        // The server exits, which its watch notices.
        tracing::debug!(%error, "the anchor's server has failed");
        socket.shutdown(std::net::Shutdown::Both).ok();
    }
    Ok(())
}

/// Calls `on_exit` on a new thread when the server of `fs` has exited.
///
/// # Errors
/// `NotFound` if `fs` has no server; or the thread cannot be started.
pub(super) fn watch(fs: FsId, on_exit: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let locks = support::features::open_fuse()?;
    if !ofd::is_part_locked(&locks, server_byte(fs))? {
        return Err(io::ErrorKind::NotFound.into());
    }
    let wait = move || {
        // After an error, the exit would go unnoticed, so it counts as one.
        ofd::wait_for_part(&locks, LockType::Shared, server_byte(fs)).ok();
        drop(locks);
        on_exit();
    };
    std::thread::Builder::new().name("lunfs-anchor".to_owned()).spawn(wait).map(drop)
}
