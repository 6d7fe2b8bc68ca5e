//! An in-memory filesystem with one file. It counts the kernel's requests, which shows what the kernel has cached.
#![allow(unreachable_pub)] // Only one suite uses this module.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fs_core::addr::InodeNo;
use fs_core::attr::{
    Attr, Caller, DirEntry, FileKind, OpenFlags, RenameMode, SeekTarget, SetAttr, Timestamp, WriteFlags,
};
use fuse_mount::kernel::{
    Attributes, Entry, Errno, Found, Interruption, Lock, LockKind, NodeId, Opened, Process, Reader, Service,
    StatfsAnswer,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The file.
pub const FILE: NodeId = NodeId(2);
/// The file's name.
pub const NAME: &[u8] = b"file";

const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The filesystem.
#[derive(Default)]
pub struct Shelf {
    /// The file's content; `None` if the file does not exist.
    pub content: Mutex<Option<Vec<u8>>>,
    /// The number of LOOKUP requests for the file.
    pub lookups: AtomicU64,
    /// The number of GETATTR requests for the file.
    pub getattrs: AtomicU64,
    /// The number of READ requests.
    pub reads: AtomicU64,
    /// The number of references to the file that the kernel has dropped with FORGET.
    pub forgotten: AtomicU64,
    /// The number of blocking lock requests.
    pub locks: AtomicU64,
    /// The number of blocking lock requests that were interrupted.
    pub interrupted: AtomicU64,
    /// Grants the lock requests that are waiting.
    pub unlock: Notify,
}

impl Shelf {
    fn attr(&self, node: NodeId) -> Option<Attr> {
        let content = self.content.lock();
        let (kind, permissions, size_bytes) = match node {
            NodeId::ROOT => (FileKind::Directory, 0o755, 0),
            FILE => (FileKind::Regular, 0o644, content.as_ref().map_or(0, Vec::len) as u64),
            _ => return None,
        };
        let time = Timestamp { sec: 1_700_000_000, nsec: 0 };
        Some(Attr {
            ino: InodeNo::new(node.0)?,
            generation: 0,
            kind,
            permissions,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: (0, 0),
            size_bytes,
            sectors: 8,
            block_size_bytes: 4096,
            atime: time,
            mtime: time,
            ctime: time,
            is_passing: false,
        })
    }
}

const ABSENT: Errno = Errno::OPNOTSUPP;

impl Service for Shelf {
    type Data = Vec<u8>;

    async fn lookup(&self, _parent: NodeId, name: &[u8]) -> Result<Found, Errno> {
        if name != NAME {
            return Ok(Found::Nothing { valid: Duration::ZERO });
        }
        self.lookups.fetch_add(1, Ordering::SeqCst);
        if self.content.lock().is_none() {
            return Ok(Found::Nothing { valid: Duration::ZERO });
        }
        let attr = self.attr(FILE).ok_or(Errno::STALE)?;
        Ok(Found::Entry(Entry { node: FILE, attr, valid: FOREVER, attr_valid: FOREVER }))
    }

    fn forget(&self, node: NodeId, count: u64) {
        if node == FILE {
            self.forgotten.fetch_add(count, Ordering::SeqCst);
        }
    }

    async fn getattr(&self, node: NodeId) -> Result<Attributes, Errno> {
        if node == FILE {
            self.getattrs.fetch_add(1, Ordering::SeqCst);
        }
        Ok(Attributes { attr: self.attr(node).ok_or(Errno::STALE)?, valid: FOREVER })
    }

    async fn open(&self, _node: NodeId, _flags: OpenFlags, _caller: Caller) -> Result<Opened, Errno> {
        Ok(Opened { keep_cache: true, ..Opened::default() })
    }

    async fn read(&self, _node: NodeId, offset_bytes: u64, len_bytes: u32, _reader: Reader) -> Result<Vec<u8>, Errno> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        let content = self.content.lock().clone().unwrap_or_default();
        let rest = content.get(offset_bytes as usize..).unwrap_or_default();
        Ok(rest[..rest.len().min(len_bytes as usize)].to_vec())
    }

    fn has_locks(&self) -> bool {
        true
    }

    async fn getlk(&self, _node: NodeId, lock: Lock) -> Result<Option<Lock>, Errno> {
        Ok(Some(Lock { pid: 1, ..lock }))
    }

    /// Every lock request conflicts. A blocking one waits until the test signals `unlock`.
    async fn setlk(&self, _node: NodeId, _handle: u64, lock: Lock, wait: Option<Interruption>) -> Result<(), Errno> {
        if lock.kind == LockKind::Unlock {
            return Ok(());
        }
        let Some(interruption) = wait else { return Err(Errno::AGAIN) };
        let unlocked = self.unlock.notified();
        self.locks.fetch_add(1, Ordering::SeqCst);
        tokio::select! {
            () = unlocked => Ok(()),
            () = interruption.wait() => {
                assert!(interruption.has_come());
                self.interrupted.fetch_add(1, Ordering::SeqCst);
                Err(Errno::INTR)
            }
        }
    }

    async fn statfs(&self) -> Result<StatfsAnswer, Errno> {
        Ok(StatfsAnswer {
            block_size_bytes: 4096,
            blocks_total: 1,
            blocks_free: 1,
            blocks_available: 1,
            inodes_total: 1,
            inodes_free: 1,
            name_max_bytes: 255,
        })
    }

    async fn fsync(&self, _node: NodeId) -> Result<(), Errno> {
        Ok(())
    }
    async fn syncfs(&self) -> Result<(), Errno> {
        Ok(())
    }
    async fn setattr(&self, _node: NodeId, _change: &SetAttr, _process: Process) -> Result<Attributes, Errno> {
        Err(ABSENT)
    }
    async fn readlink(&self, _node: NodeId) -> Result<Vec<u8>, Errno> {
        Err(ABSENT)
    }
    async fn mknod(
        &self,
        _parent: NodeId,
        _name: &[u8],
        _mode: u32,
        _rdev: (u32, u32),
        _caller: Caller,
    ) -> Result<Entry, Errno> {
        Err(ABSENT)
    }
    async fn create(
        &self,
        _parent: NodeId,
        _name: &[u8],
        _mode: u32,
        _exclusive: bool,
        _flags: OpenFlags,
        _caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        Err(ABSENT)
    }
    async fn mkdir(&self, _parent: NodeId, _name: &[u8], _mode: u32, _caller: Caller) -> Result<Entry, Errno> {
        Err(ABSENT)
    }
    async fn symlink(&self, _parent: NodeId, _name: &[u8], _target: &[u8], _: Caller) -> Result<Entry, Errno> {
        Err(ABSENT)
    }
    async fn link(&self, _node: NodeId, _parent: NodeId, _name: &[u8], _caller: Caller) -> Result<Entry, Errno> {
        Err(ABSENT)
    }
    async fn unlink(&self, _parent: NodeId, _name: &[u8]) -> Result<(), Errno> {
        Err(ABSENT)
    }
    async fn rmdir(&self, _parent: NodeId, _name: &[u8]) -> Result<(), Errno> {
        Err(ABSENT)
    }
    async fn rename(
        &self,
        _: (NodeId, &[u8]),
        _: (NodeId, &[u8]),
        _mode: RenameMode,
        _caller: Caller,
    ) -> Result<(), Errno> {
        Err(ABSENT)
    }
    async fn write(
        &self,
        _node: NodeId,
        _offset_bytes: u64,
        _data: Vec<u8>,
        _flags: WriteFlags,
        _process: Process,
    ) -> Result<u32, Errno> {
        Err(ABSENT)
    }
    async fn seek(&self, _node: NodeId, _offset_bytes: i64, _target: SeekTarget) -> Result<i64, Errno> {
        Err(ABSENT)
    }
    async fn readdir(
        &self,
        _node: NodeId,
        _after: u64,
        _add: &mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> Result<(), Errno> {
        Ok(())
    }
    async fn readdirplus(
        &self,
        _node: NodeId,
        _after: u64,
        _count_max: usize,
        _add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        Ok(())
    }
}
