//! Queues identical blocking requests on their node, so that only the first of them waits at the master.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fuse::{Errno, FuseNodeId, LockKind};
use parking_lot::Mutex;

use super::{FileLocks, LockedFile, SetLockRequest};

/// While more requests than this use a file, its grants are acknowledged in batches.
const PACING_THRESHOLD: usize = 256;
const BATCH: usize = 4;
/// The pause between two batches of readers, all of which can run at once.
const PAUSE: Duration = Duration::from_millis(1);

/// Identifies a queue: whether the lock is exclusive, and for fcntl(2) its owner and range.
type QueueKey = (bool, Option<[u64; 3]>);
/// The number of requests in a queue, and the mutex that the first one holds.
type RequestQueue = (usize, Arc<tokio::sync::Mutex<()>>);

#[derive(Default)]
pub(super) struct Queues(Mutex<BTreeMap<QueueKey, RequestQueue>>);

/// A request's membership of its queue.
pub(super) struct QueuedLockRequest<'a> {
    queues: &'a Queues,
    key: QueueKey,
    guard: Option<tokio::sync::OwnedMutexGuard<()>>,
}

impl Drop for QueuedLockRequest<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        match queues.get_mut(&self.key) {
            Some((count @ 2.., _)) => *count -= 1,
            _ => _ = queues.remove(&self.key),
        }
    }
}

impl SetLockRequest<'_> {
    /// Waits until this request is the first of its queue. It stays the first until the result is dropped.
    pub(super) async fn queue(&self) -> Result<QueuedLockRequest<'_>, Errno> {
        let queues = &self.entry.queues;
        let lock = self.lock;
        let key = (lock.kind == LockKind::Exclusive, (!lock.flock).then_some([lock.owner, lock.start, lock.end]));
        let mutex =
            Arc::clone(&queues.0.lock().entry(key).and_modify(|it| it.0 += 1).or_insert_with(|| (1, Arc::default())).1);
        let mut queued = QueuedLockRequest { queues, key, guard: None };
        queued.guard = Some(self.limits.enforce(async { Ok(mutex.lock_owned().await) }).await?);
        Ok(queued)
    }
}

impl FileLocks {
    /// Delays the replies for a file with very many waiters. Thousands of processes that wake at once would fill the
    /// kernel's request queue and starve the daemon's threads. So each batch waits for the FUSE requests that the
    /// previous batches have made.
    pub(super) async fn pace(&self, file: FuseNodeId, entry: &Arc<LockedFile>, kind: LockKind) -> Result<(), Errno> {
        if Arc::strong_count(entry) > PACING_THRESHOLD {
            let mut count = entry.paced.lock().await;
            *count = (*count + 1) % BATCH;
            if *count == 0 {
                if kind == LockKind::Shared {
                    self.clock.sleep(PAUSE).await;
                }
                self.releases.finish(vec![file]).await;
            }
        }
        Ok(())
    }
}
