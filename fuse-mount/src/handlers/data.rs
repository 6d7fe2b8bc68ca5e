//! Handlers that open, read, write, seek and sync files.

use fs_core::fs::ReadData;
use fs_core::types::attr::{Caller, OpenFlags, SeekTarget, WriteFlags};
use fuse::{DataService, Errno, FuseNodeId, Opened, Process, Reader, Requester};

use super::Handlers;
use crate::coherence::ALL;

impl DataService for Handlers {
    type Data = ReadData;

    /// OPEN.
    async fn open(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<Opened, Errno> {
        self.coherence.open(requester, self.inode(node)?, flags, caller).await
    }

    /// READ.
    async fn read(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        len_bytes: u32,
        reader: Reader,
    ) -> Result<ReadData, Errno> {
        self.coherence.read(requester, self.inode(node)?, offset_bytes, len_bytes, reader).await
    }

    /// WRITE. Returns the number of bytes written.
    async fn write(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        data: Vec<u8>,
        flags: WriteFlags,
        process: Process,
    ) -> Result<u32, Errno> {
        let ino = self.inode(node)?;
        if flags.from_cache && self.file_locks.as_ref().is_some_and(|locks| locks.has_lock(node)) {
            self.fs.mark_shared_memory(ino);
        }
        self.coherence.write(requester, ino, (offset_bytes, data), flags, process).await
    }

    /// LSEEK for data or a hole.
    async fn seek(&self, node: FuseNodeId, offset_bytes: i64, target: SeekTarget) -> Result<i64, Errno> {
        let offset = u64::try_from(offset_bytes).map_err(|_| Errno::NXIO)?;
        let _lock = self.coherence.hold_inode_lock(node);
        // Write back dirty mappings first, so that their data does not appear as a hole.
        let _excluded = self.coherence.exclude_pages(node, ALL).await;
        let found = self.fs.seek(self.inode(node)?, offset, target).await?;
        i64::try_from(found).map_err(|_| Errno::NXIO)
    }

    /// FSYNC and FSYNCDIR.
    async fn fsync(&self, node: FuseNodeId) -> Result<(), Errno> {
        let _lock = self.coherence.hold_inode_lock(node);
        self.coherence.await_tail(node).await?;
        self.fs.fsync(self.inode(node)?).await.map_err(Errno::from)
    }

    /// FSYNC for fdatasync(2).
    async fn fdatasync(&self, node: FuseNodeId) -> Result<(), Errno> {
        if self.coherence.has_writeback(node) {
            return self.fsync(node).await;
        }
        let _lock = self.coherence.hold_inode_lock(node);
        self.coherence.await_tail(node).await?;
        self.fs.fdatasync(self.inode(node)?).await.map_err(Errno::from)
    }

    /// SYNCFS.
    async fn syncfs(&self) -> Result<(), Errno> {
        self.coherence.write_back_all_mappings().await;
        self.fs.sync().await.map_err(Errno::from)
    }
}
