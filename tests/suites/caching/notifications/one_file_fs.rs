//! An in-memory filesystem with one file. It counts the kernel's requests, which shows what the kernel has cached.
#![allow(unreachable_pub)] // Only one suite uses this module.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, Caller, DirEntry, FileKind, OpenFlags, SeekTarget, SetAttr, Timestamp, WriteFlags};
use fuse::{
    AdvisoryLock, AttributeService, Attributes, DataService, DirectoryService, Entry, EntryService, Errno, FuseNodeId,
    Interruption, IoctlService, LockKind, LookupResult, Opened, Process, Reader, RenameFlags, Requester, Service,
    SpaceService, StatfsReply, XattrService,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The file.
pub const FILE: FuseNodeId = FuseNodeId(2);
/// The file's name.
pub const NAME: &[u8] = b"file";

const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The filesystem.
#[derive(Default)]
pub struct OneFileFs {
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

impl OneFileFs {
    fn attr(&self, node: FuseNodeId) -> Option<Attr> {
        let content = self.content.lock();
        let (kind, permissions, size_bytes) = match node {
            FuseNodeId::ROOT => (FileKind::Directory, 0o755, 0),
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

const UNSUPPORTED: Errno = Errno::OPNOTSUPP;

impl EntryService for OneFileFs {
    async fn lookup(&self, _: &Requester, _parent: FuseNodeId, name: &[u8]) -> Result<LookupResult, Errno> {
        if name != NAME {
            return Ok(LookupResult::Nothing { valid: Duration::ZERO });
        }
        self.lookups.fetch_add(1, Ordering::SeqCst);
        if self.content.lock().is_none() {
            return Ok(LookupResult::Nothing { valid: Duration::ZERO });
        }
        let attr = self.attr(FILE).ok_or(Errno::STALE)?;
        Ok(LookupResult::Entry(Entry { node: FILE, attr, valid: FOREVER, attr_valid: FOREVER }))
    }

    fn forget(&self, node: FuseNodeId, count: u64) {
        if node == FILE {
            self.forgotten.fetch_add(count, Ordering::SeqCst);
        }
    }

    async fn mknod(
        &self,
        _: &Requester,
        _parent: FuseNodeId,
        _name: &[u8],
        _mode: u32,
        _rdev: (u32, u32),
        _caller: Caller,
    ) -> Result<Entry, Errno> {
        Err(UNSUPPORTED)
    }

    async fn create(
        &self,
        _: &Requester,
        _parent: FuseNodeId,
        _name: &[u8],
        _mode: u32,
        _exclusive: bool,
        _flags: OpenFlags,
        _caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        Err(UNSUPPORTED)
    }

    async fn mkdir(
        &self,
        _: &Requester,
        _parent: FuseNodeId,
        _name: &[u8],
        _mode: u32,
        _caller: Caller,
    ) -> Result<Entry, Errno> {
        Err(UNSUPPORTED)
    }

    async fn symlink(
        &self,
        _: &Requester,
        _parent: FuseNodeId,
        _name: &[u8],
        _target: &[u8],
        _: Caller,
    ) -> Result<Entry, Errno> {
        Err(UNSUPPORTED)
    }

    async fn link(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _parent: FuseNodeId,
        _name: &[u8],
        _caller: Caller,
    ) -> Result<Entry, Errno> {
        Err(UNSUPPORTED)
    }

    async fn unlink(&self, _: &Requester, _parent: FuseNodeId, _name: &[u8]) -> Result<(), Errno> {
        Err(UNSUPPORTED)
    }

    async fn rmdir(&self, _: &Requester, _parent: FuseNodeId, _name: &[u8]) -> Result<(), Errno> {
        Err(UNSUPPORTED)
    }

    async fn rename(
        &self,
        _: &Requester,
        _: (FuseNodeId, &[u8]),
        _: (FuseNodeId, &[u8]),
        _flags: RenameFlags,
        _caller: Caller,
    ) -> Result<(), Errno> {
        Err(UNSUPPORTED)
    }
}

impl AttributeService for OneFileFs {
    async fn getattr(&self, _: &Requester, node: FuseNodeId) -> Result<Attributes, Errno> {
        if node == FILE {
            self.getattrs.fetch_add(1, Ordering::SeqCst);
        }
        Ok(Attributes { attr: self.attr(node).ok_or(Errno::STALE)?, valid: FOREVER })
    }

    async fn setattr(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _change: &SetAttr,
        _process: Process,
    ) -> Result<Attributes, Errno> {
        Err(UNSUPPORTED)
    }

    async fn readlink(&self, _node: FuseNodeId) -> Result<Vec<u8>, Errno> {
        Err(UNSUPPORTED)
    }
}

impl DataService for OneFileFs {
    type Data = Vec<u8>;

    async fn open(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _flags: OpenFlags,
        _caller: Caller,
    ) -> Result<Opened, Errno> {
        Ok(Opened { keep_cache: true, ..Opened::default() })
    }

    async fn read(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        offset_bytes: u64,
        len_bytes: u32,
        _reader: Reader,
    ) -> Result<Vec<u8>, Errno> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        let content = self.content.lock().clone().unwrap_or_default();
        let rest = content.get(offset_bytes as usize..).unwrap_or_default();
        Ok(rest[..rest.len().min(len_bytes as usize)].to_vec())
    }

    async fn write(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _offset_bytes: u64,
        _data: Vec<u8>,
        _flags: WriteFlags,
        _process: Process,
    ) -> Result<u32, Errno> {
        Err(UNSUPPORTED)
    }

    async fn seek(&self, _node: FuseNodeId, _offset_bytes: i64, _target: SeekTarget) -> Result<i64, Errno> {
        Err(UNSUPPORTED)
    }

    async fn fsync(&self, _node: FuseNodeId) -> Result<(), Errno> {
        Ok(())
    }

    async fn syncfs(&self) -> Result<(), Errno> {
        Ok(())
    }
}

impl DirectoryService for OneFileFs {
    async fn readdir(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _after: u64,
        _add: &mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> Result<(), Errno> {
        Ok(())
    }

    async fn readdirplus(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _after: u64,
        _count_max: usize,
        _add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        Ok(())
    }
}

impl SpaceService for OneFileFs {
    async fn statfs(&self, _node: FuseNodeId) -> Result<StatfsReply, Errno> {
        Ok(StatfsReply {
            block_size_bytes: 4096,
            blocks_total: 1,
            blocks_free: 1,
            blocks_available: 1,
            inodes_total: 1,
            inodes_free: 1,
            name_max_bytes: 255,
        })
    }
}

impl XattrService for OneFileFs {}

impl IoctlService for OneFileFs {}

impl Service for OneFileFs {
    fn has_locks(&self) -> bool {
        true
    }

    async fn getlk(&self, _node: FuseNodeId, lock: AdvisoryLock) -> Result<Option<AdvisoryLock>, Errno> {
        Ok(Some(AdvisoryLock { pid: 1, ..lock }))
    }

    /// Every lock request conflicts. A blocking one waits until the test signals `unlock`.
    async fn setlk(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _handle: u64,
        lock: AdvisoryLock,
        wait: Option<Interruption>,
    ) -> Result<(), Errno> {
        if lock.kind == LockKind::Unlock {
            return Ok(());
        }
        let Some(interruption) = wait else { return Err(Errno::AGAIN) };
        let unlocked = self.unlock.notified();
        self.locks.fetch_add(1, Ordering::SeqCst);
        tokio::select! {
            () = unlocked => Ok(()),
            () = interruption.wait() => {
                assert!(interruption.is_interrupted());
                self.interrupted.fetch_add(1, Ordering::SeqCst);
                Err(Errno::INTR)
            }
        }
    }
}
