//! Implements the rest of `Service`: the features of the connection, and the requests for file locks.

use std::sync::Arc;

use fuse::{AdvisoryLock, Errno, FuseNodeId, Interruption, Notifier, Requester, Service};

use super::Handlers;
use crate::coherence::{CacheMode, Linux};

impl Service for Handlers {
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
        self.fs.quota_mode().enforces()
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

    fn begin_request(&self, thread: u32) -> Option<fs_core::glock::RunningRequest> {
        self.fs.begin_request(thread)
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

    async fn released(&self, node: FuseNodeId, handle: u64) {
        self.coherence.close(node, handle);
        if let Some(locks) = &self.file_locks {
            locks.on_release(node, handle).await;
        }
    }
}
