//! The inodes of a `single` mount, which the guardian must invalidate if the daemon cannot. On a shared mount it finds
//! them in the ledger.
//!
//! The table is a memfd of 8-byte entries, so that an update costs one pwrite(2) and wakes no process. It is also one
//! of the daemon's notes (`node::linux::under_way`): while its first byte is set, a peer on the same host that sees the
//! daemon exit waits until every cache timeout has expired.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};

use crate::kernel::NodeId;

const ENTRY_BYTES: usize = 8;

/// The daemon's side of the table.
#[derive(Debug)]
pub(crate) struct GuardTable {
    file: File,
    allocation: Mutex<Allocation>,
}

#[derive(Debug, Default)]
struct Allocation {
    /// Entry 0 holds the note.
    highest: u32,
    free: Vec<u32>,
}

/// An entry, which is cleared when this is dropped.
#[derive(Debug)]
pub(super) struct Guarded {
    table: Arc<GuardTable>,
    index: u32,
}

impl GuardTable {
    /// # Errors
    /// Those of memfd_create(2).
    pub(crate) fn new(name: &str) -> io::Result<Self> {
        let file = File::from(memfd_create(name, MemfdFlags::CLOEXEC)?);
        file.write_all_at(&[0; ENTRY_BYTES], 0)?;
        Ok(Self { file, allocation: Mutex::default() })
    }

    /// Sets the note, before the first timeout is granted.
    pub(super) fn arm(&self) -> io::Result<()> {
        self.file.write_all_at(&[1], 0)
    }

    /// Has the guardian invalidate the attributes and pages of `node`.
    pub(super) fn guard(self: &Arc<Self>, node: NodeId) -> io::Result<Guarded> {
        let mut allocation = self.allocation.lock();
        let index = allocation.free.pop().unwrap_or_else(|| {
            allocation.highest += 1;
            allocation.highest
        });
        drop(allocation);
        let guarded = Guarded { table: Arc::clone(self), index };
        self.store(index, node.0).map(|()| guarded)
    }

    fn store(&self, index: u32, entry: u64) -> io::Result<()> {
        self.file.write_all_at(&entry.to_ne_bytes(), u64::from(index) * ENTRY_BYTES as u64)
    }

    /// A descriptor that the next child process inherits. Its number is the argument of [`InheritedTable::open`].
    ///
    /// # Errors
    /// Those of open(2).
    pub(crate) fn for_child(&self) -> io::Result<OwnedFd> {
        Ok(rustix::fs::open(format!("/proc/self/fd/{}", self.file.as_raw_fd()), OFlags::RDONLY, Mode::empty())?)
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        // An entry that stays costs the guardian one notification.
        self.table.store(self.index, 0).ok();
        self.table.allocation.lock().free.push(self.index);
    }
}

/// The guardian's side of the table.
#[derive(Debug)]
pub(crate) struct InheritedTable(File);

impl InheritedTable {
    /// # Errors
    /// Those of open(2).
    pub(crate) fn open(descriptor: u32) -> io::Result<Self> {
        File::options().read(true).write(true).open(format!("/proc/self/fd/{descriptor}")).map(Self)
    }

    /// # Errors
    /// Those of read(2).
    pub(crate) fn read(&self) -> io::Result<Vec<NodeId>> {
        let mut bytes = vec![0; usize::try_from(self.0.metadata()?.len()).map_err(io::Error::other)?];
        self.0.read_exact_at(&mut bytes, 0)?;
        let entries = bytes.as_chunks::<ENTRY_BYTES>().0.iter().skip(1).map(|entry| u64::from_ne_bytes(*entry));
        Ok(entries.filter(|entry| *entry != 0).map(NodeId).collect())
    }

    /// Clears the note: the kernel answers nothing from its caches any more.
    pub(crate) fn confirm(&self) {
        // If the note stays set, peers wait without need.
        self.0.write_all_at(&[0], 0).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guardian_reads_the_entries_that_are_alive() {
        let table = Arc::new(GuardTable::new("test").unwrap());
        let descriptor = table.for_child().unwrap();
        let inherited = InheritedTable::open(descriptor.as_raw_fd().cast_unsigned()).unwrap();
        table.arm().unwrap();
        let _directory = table.guard(NodeId(7)).unwrap();
        drop(table.guard(NodeId(8)).unwrap());
        let _file = table.guard(NodeId(9)).unwrap();
        assert_eq!(inherited.read().unwrap(), [NodeId(7), NodeId(9)]);
        assert_eq!(table.allocation.lock().highest, 2, "a cleared entry is reused");
    }
}
