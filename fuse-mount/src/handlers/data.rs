//! The content of files.

use std::ops::Range;
use std::sync::atomic::Ordering;

use fs_core::attr::{Caller, OpenFlags, SeekTarget, WriteFlags};
use fs_core::fs::ReadData;

use super::{Handlers, refused};
use crate::coherence::{ALL, Effect, Recall};
use crate::kernel::{Errno, NodeId, Opened, Process, Reader};

#[allow(clippy::missing_errors_doc)] // all return what the operation's error says
impl Handlers {
    /// How a file is open now. Where other nodes can change it, only what is mapped is kept.
    pub(super) async fn opened(&self, node: NodeId, flags: OpenFlags) -> Opened {
        let Some(pages) = &self.pages else {
            return Opened { keep_cache: !self.refused_writes.is_forgetting(node), direct: false, handle: 0 };
        };
        if let Some(inodes) = &self.inodes {
            inodes.opened(node);
        }
        if flags.write {
            pages.opened_to_write(node.0).await;
        }
        let number = self.opened.fetch_add(1, Ordering::Relaxed) + 1;
        Opened { keep_cache: true, direct: true, handle: number << 1 | u64::from(flags.write) }
    }

    /// The last descriptor of an open file description was closed.
    pub(super) fn closed_file(&self, node: NodeId, handle: u64) {
        if let Some(pages) = &self.pages
            && handle & 1 != 0
        {
            pages.closed_by_writer(node.0);
        }
        // Directories have handle 0.
        if let Some(inodes) = &self.inodes
            && handle != 0
        {
            inodes.closed(node);
        }
    }

    /// For who changes content without the kernel's pages: it keeps none of `range` until the result is dropped.
    pub(super) async fn set_aside(&self, node: NodeId, range: Range<u64>) -> Option<Recall> {
        match &self.pages {
            Some(pages) => Some(pages.set_aside(node.0, range).await),
            None => None,
        }
    }

    /// OPEN.
    pub async fn open(&self, node: NodeId, flags: OpenFlags, caller: Caller) -> Result<Opened, Errno> {
        let opened = self.open_inode(node, flags, caller).await?;
        self.size_barrier(node).await.inspect_err(|_| self.closed_file(node, opened.handle))?;
        Ok(opened)
    }

    pub(super) async fn open_inode(&self, node: NodeId, flags: OpenFlags, caller: Caller) -> Result<Opened, Errno> {
        self.fs.open(self.inode(node)?, flags, caller).await.map_err(refused)?;
        Ok(self.opened(node, flags).await)
    }

    /// A file lock was granted: gives the kernel the file's current size before the process continues.
    pub(super) async fn locked(&self, node: NodeId) -> Result<(), Errno> {
        let Some(inodes) = &self.inodes else { return Ok(()) };
        self.read_and_report(node).await?;
        // On a frozen volume, a pending update waits for the thaw with the inode lock held.
        if self.fs.is_frozen() { inodes.size_barrier(node).await } else { inodes.lock_barrier(node).await }
    }

    /// READ.
    pub async fn read(
        &self,
        node: NodeId,
        offset_bytes: u64,
        len_bytes: u32,
        reader: Reader,
    ) -> Result<ReadData, Errno> {
        let ino = self.inode(node)?;
        let read = match &self.pages {
            Some(pages) if reader == Reader::PageCache => {
                let range = offset_bytes..offset_bytes.saturating_add(len_bytes.into());
                let reading = pages.enter(node.0, range).await?;
                let read = self.fs.read_pages(ino, offset_bytes, len_bytes, reading.changes).await;
                if let (Some(inodes), Ok(data)) = (&self.inodes, &read)
                    && (data.len() as u64) < u64::from(len_bytes)
                {
                    inodes.short_read(node, offset_bytes.saturating_add(data.len() as u64));
                }
                read
            }
            _ => self.fs.read(ino, offset_bytes, len_bytes).await,
        };
        read.map_err(refused)
    }

    /// WRITE: how many bytes were written.
    pub async fn write(
        &self,
        node: NodeId,
        offset_bytes: u64,
        data: Vec<u8>,
        flags: WriteFlags,
        process: Process,
    ) -> Result<u32, Errno> {
        // Alone, the kernel knows the end of the file; and it may send the parts of one append all at once.
        let flags = WriteFlags { append: flags.append && self.is_shared, ..flags };
        let end = offset_bytes.saturating_add(data.len() as u64);
        if flags.from_cache {
            return self.write_back(node, offset_bytes..end, data, flags).await;
        }
        let updating = self.extending(node, end).await;
        let _aside = self.set_aside(node, if flags.append { ALL } else { offset_bytes..end }).await;
        let before = self.fs.privileges_dropped();
        let written = self.fs.write(self.inode(node)?, offset_bytes, data, flags, process.caller).await;
        self.tell_of_privileges(node, before);
        // The kernel counts from the offset that it sent, also for an append.
        if let (Some(updating), Ok(len)) = (updating, &written)
            && offset_bytes.saturating_add((*len).into()) == end
        {
            updating.succeeded(Effect::AtLeast(end));
        }
        written.map_err(|error| {
            if self.is_shared {
                self.failed_writes.note(node, process);
            } else if let Some(kernel) = self.kernel.get() {
                self.refused_writes.forget(kernel.clone(), node, offset_bytes..end);
            }
            refused(error)
        })
    }

    /// WRITE of what was stored in a mapping.
    async fn write_back(
        &self,
        node: NodeId,
        range: Range<u64>,
        data: Vec<u8>,
        flags: WriteFlags,
    ) -> Result<u32, Errno> {
        // Kernels before Linux 6.16 hold copies of pages back while a program sets the size of their file, and nobody can wait for these.
        if self.pages.as_ref().is_some_and(|pages| !pages.are_lent(node.0, &range)) {
            tracing::warn!(inode = node.0, "mmap writeback arrived after glock demotion; data not written (EIO)");
            return Err(Errno::IO);
        }
        let written = self.fs.write_back(self.inode(node)?, range.start, data, flags).await.map_err(refused)?;
        // It ends inside a page only where the kernel believes that the file does.
        if let Some(pages) = &self.pages
            && !range.end.is_multiple_of(rustix::param::page_size() as u64)
            && range.end < written.size_bytes
        {
            pages.take_back_spoilt(node.0, range.end);
        }
        Ok(written.len)
    }

    /// LSEEK for data or a hole.
    pub async fn seek(&self, node: NodeId, offset_bytes: i64, target: SeekTarget) -> Result<i64, Errno> {
        let offset = u64::try_from(offset_bytes).map_err(|_| Errno::NXIO)?;
        // What programs have stored through mappings is no hole.
        let _aside = self.set_aside(node, ALL).await;
        let found = self.fs.seek(self.inode(node)?, offset, target).await.map_err(refused)?;
        i64::try_from(found).map_err(|_| Errno::NXIO)
    }

    /// FSYNC and FSYNCDIR.
    pub async fn fsync(&self, node: NodeId) -> Result<(), Errno> {
        self.until_none_is_spoilt(node).await?;
        self.fs.fsync(self.inode(node)?).await.map_err(refused)
    }

    /// SYNCFS.
    pub async fn syncfs(&self) -> Result<(), Errno> {
        self.fs.sync().await.map_err(refused)
    }
}
