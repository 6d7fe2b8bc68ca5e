//! Defines the interface from a daemon to its guardian: the FUSE connection as standard output, three environment
//! variables, and a line of standard input for each message. Both processes run the same executable, so none of this is
//! an interface between releases.

use std::fs::File;
use std::io::{self, PipeWriter, Write};
use std::os::unix::fs::FileExt;

use node::linux::in_flight;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use super::machine::Ending;

/// The flag that makes this program run as a guardian. It is added to the daemon's arguments.
pub const GUARD: &str = "--guard";
/// The environment variable with the directory against which relative paths in those arguments are resolved.
pub(crate) const WORKING_DIR: &str = "LUNFS_MOUNT_FOLDER";
/// The environment variable with the numbers of the inherited descriptors: the [`CacheNote`], the two of the ledger,
/// and a pipe to which the guardian writes a byte when it is ready.
pub(crate) const DESCRIPTORS: &str = "LUNFS_GUARD_DESCRIPTORS";

/// One of the daemon's *notes*: one-byte memfds that peers on the same host keep open, so that they can read them after
/// its exit. While this byte is set, a peer that sees the daemon exit waits until every cache timeout has expired.
/// Peers of all releases find it by name, so the ledger cannot hold it.
#[derive(Debug)]
pub(crate) struct CacheNote(pub(crate) File);

impl CacheNote {
    /// Creates the note. It must exist before the node joins, because peers search for it then.
    pub(crate) fn create() -> io::Result<Self> {
        let note = Self(memfd_create(in_flight::name(std::process::id()), MemfdFlags::CLOEXEC)?.into());
        note.set(false).map(|()| note)
    }

    pub(crate) fn set(&self, is_caching: bool) -> io::Result<()> {
        self.0.write_all_at(&[is_caching.into()], 0)
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The number of the mount's connection, and the daemon's PID. Comes first.
    Mount(u32, u32),
    /// The end of the daemon's lease, its length, and `dead_after`, in microseconds.
    Heartbeat(u64, u64, u64),
    Ends(Ending),
}

impl Message {
    /// Writes the message, and returns false if the pipe is full or closed. So short a line is written whole, or not at
    /// all.
    pub(crate) fn send(self, mut pipe: &PipeWriter) -> bool {
        serde_json::to_string(&self).is_ok_and(|line| pipe.write_all((line + "\n").as_bytes()).is_ok())
    }
}
