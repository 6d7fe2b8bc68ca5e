//! Implements `Service`, the interface that a FUSE transport calls, mostly by forwarding each request to its handler.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fs_core::fs::ReadData;
use fs_core::quota;
use fs_core::types::attr::{
    Allocation, Caller, DirEntry, OpenFlags, RenameMode, SeekTarget, SetAttr, SetXattr, WriteFlags,
};
use fuse::{
    AdvisoryLock, Attributes, Entry, Errno, FuseNodeId, Interruption, Ioctl, IoctlCaller, IoctlReply, LookupResult,
    Notifier, Opened, Process, Reader, Requester, Service, StatfsReply,
};

use super::{Handlers, to_errno};
use crate::coherence::{CacheMode, Linux};

impl Service for Handlers {
    type Data = ReadData;

    fn set_notifier(&self, notifier: Notifier) {
        self.connect(Arc::new(Linux::new(notifier, Arc::clone(&self.mount))));
    }

    fn ending(&self) {
        self.fs.end_freezing();
    }

    fn allows_idmap(&self) -> bool {
        self.allows_idmap
    }

    fn enforces_quotas(&self) -> bool {
        self.fs.quota_mode() == quota::QuotaMode::On
    }

    fn caches_shared(&self) -> bool {
        self.coherence.mode == CacheMode::Cached
    }

    fn wants_direct_mappings(&self) -> bool {
        !(self.coherence.prefers_parallel_writes && self.coherence.mode.is_shared())
    }

    fn has_parallel_writes(&self) -> bool {
        self.coherence.has_parallel_writes()
    }

    async fn opendir(&self, node: FuseNodeId) -> Option<u64> {
        self.fs.note_opendir(self.inode(node).ok()?);
        self.coherence.open_directory(node).await
    }

    fn forget(&self, node: FuseNodeId, count: u64) {
        Self::forget(self, node, count);
    }

    async fn lookup(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<LookupResult, Errno> {
        Self::lookup(self, requester, parent, name).await
    }

    async fn getattr(&self, requester: &Requester, node: FuseNodeId) -> Result<Attributes, Errno> {
        Self::getattr(self, requester, node).await
    }

    async fn setattr(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        change: &SetAttr,
        process: Process,
    ) -> Result<Attributes, Errno> {
        Self::setattr(self, requester, node, change, process).await
    }

    async fn readlink(&self, node: FuseNodeId) -> Result<Vec<u8>, Errno> {
        Self::readlink(self, node).await
    }

    async fn mknod(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        rdev: (u32, u32),
        caller: Caller,
    ) -> Result<Entry, Errno> {
        Self::mknod(self, requester, parent, name, mode, rdev, caller).await
    }

    async fn create(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        exclusive: bool,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        Self::create(self, requester, parent, name, mode, exclusive, flags, caller).await
    }

    async fn mkdir(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        caller: Caller,
    ) -> Result<Entry, Errno> {
        Self::mkdir(self, requester, parent, name, mode, caller).await
    }

    async fn symlink(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        target: &[u8],
        caller: Caller,
    ) -> Result<Entry, Errno> {
        Self::symlink(self, requester, parent, name, target, caller).await
    }

    async fn link(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        parent: FuseNodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<Entry, Errno> {
        Self::link(self, requester, node, parent, name, caller).await
    }

    async fn unlink(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<(), Errno> {
        Self::unlink(self, requester, parent, name).await
    }

    async fn rmdir(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<(), Errno> {
        Self::rmdir(self, requester, parent, name).await
    }

    async fn rename(
        &self,
        requester: &Requester,
        source: (FuseNodeId, &[u8]),
        target: (FuseNodeId, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<(), Errno> {
        Self::rename(self, requester, source, target, mode, caller).await
    }

    async fn rename_with_whiteout(
        &self,
        requester: &Requester,
        source: (FuseNodeId, &[u8]),
        target: (FuseNodeId, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<(), Errno> {
        self.rename_entry(requester, source, target, (mode, true), caller).await
    }

    async fn tmpfile(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        mode: u32,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        Self::tmpfile(self, requester, parent, mode, flags, caller).await
    }

    async fn open(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<Opened, Errno> {
        Self::open(self, requester, node, flags, caller).await
    }

    async fn read(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        len_bytes: u32,
        reader: Reader,
    ) -> Result<ReadData, Errno> {
        Self::read(self, requester, node, offset_bytes, len_bytes, reader).await
    }

    async fn write(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        data: Vec<u8>,
        flags: WriteFlags,
        process: Process,
    ) -> Result<u32, Errno> {
        Self::write(self, requester, node, offset_bytes, data, flags, process).await
    }

    async fn seek(&self, node: FuseNodeId, offset_bytes: i64, target: SeekTarget) -> Result<i64, Errno> {
        Self::seek(self, node, offset_bytes, target).await
    }

    async fn fsync(&self, node: FuseNodeId) -> Result<(), Errno> {
        Self::fsync(self, node).await
    }

    async fn fdatasync(&self, node: FuseNodeId) -> Result<(), Errno> {
        Self::fdatasync(self, node).await
    }

    async fn syncfs(&self) -> Result<(), Errno> {
        Self::syncfs(self).await
    }

    async fn readdir(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        after: u64,
        add: &mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> Result<(), Errno> {
        Self::readdir(self, requester, node, after, add).await
    }

    async fn readdirplus(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        after: u64,
        count_max: usize,
        add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        Self::readdirplus(self, requester, node, after, count_max, add).await
    }

    async fn bmap(&self, node: FuseNodeId, offset_bytes: u64) -> Result<Option<u64>, Errno> {
        if self.refuses_bmap.load(Ordering::Relaxed) {
            return Err(Errno::NOSYS);
        }
        self.fs.device_offset(self.inode(node)?, offset_bytes).await.map_err(to_errno)
    }

    async fn statfs(&self) -> Result<StatfsReply, Errno> {
        Self::statfs(self).await
    }

    async fn statfs_of(&self, node: FuseNodeId) -> Result<StatfsReply, Errno> {
        self.statfs_for_inode(self.inode(node)?).await
    }

    async fn setxattr(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        name: &[u8],
        value: &[u8],
        how: &SetXattr,
        process: Process,
    ) -> Result<(), Errno> {
        Self::setxattr(self, requester, node, name, value, how, process).await
    }

    async fn getxattr(&self, requester: &Requester, node: FuseNodeId, name: &[u8]) -> Result<Vec<u8>, Errno> {
        Self::getxattr(self, requester, node, name).await
    }

    async fn listxattr(&self, node: FuseNodeId, caller: Caller) -> Result<Vec<u8>, Errno> {
        Self::listxattr(self, node, caller).await
    }

    async fn removexattr(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        name: &[u8],
        process: Process,
    ) -> Result<(), Errno> {
        Self::removexattr(self, requester, node, name, process).await
    }

    async fn fallocate(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        len_bytes: u64,
        how: Allocation,
        caller: Caller,
        interruption: Interruption,
    ) -> Result<(), Errno> {
        Self::fallocate(self, requester, node, offset_bytes, len_bytes, how, caller, interruption).await
    }

    async fn copy_file_range(
        &self,
        requester: &Requester,
        source: (FuseNodeId, u64),
        target: (FuseNodeId, u64),
        len_bytes: u64,
        caller: Caller,
        interruption: Interruption,
    ) -> Result<u64, Errno> {
        Self::copy_file_range(self, requester, source, target, len_bytes, caller, interruption).await
    }

    async fn ioctl(
        &self,
        node: FuseNodeId,
        request: Ioctl,
        requester: IoctlCaller,
        interruption: Interruption,
    ) -> Result<IoctlReply, Errno> {
        Self::ioctl(self, node, request, requester, interruption).await
    }

    fn may_wait(&self) -> bool {
        self.coherence.mode != CacheMode::Private
    }

    fn has_locks(&self) -> bool {
        self.file_locks.is_some()
    }

    async fn getlk(&self, node: FuseNodeId, lock: AdvisoryLock) -> Result<Option<AdvisoryLock>, Errno> {
        let locks = self.file_locks()?;
        locks.witness.test((node, lock), locks.get(node, lock)).await
    }

    async fn setlk(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        handle: u64,
        lock: AdvisoryLock,
        wait: Option<Interruption>,
    ) -> Result<(), Errno> {
        let refresh = || async move {
            self.coherence.on_file_lock_granted(requester, (node, self.inode(node)?), handle, lock.kind).await
        };
        let locks = self.file_locks()?;
        locks.set_for_process(node, handle, lock, wait, refresh).await?;
        locks.witness.record_use(node, lock);
        Ok(())
    }

    async fn closed(&self, node: FuseNodeId, owner: u64) {
        if let Some(locks) = &self.file_locks {
            locks.on_close(node, owner).await;
        }
    }

    async fn released(&self, node: FuseNodeId, handle: u64, _flock: Option<u64>) {
        self.coherence.close(node, handle);
        if let Some(locks) = &self.file_locks {
            locks.on_release(node, handle).await;
        }
    }
}
