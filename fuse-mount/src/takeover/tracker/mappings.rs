//! Revokes mapped files that serve as shared memory between nodes, if a failed peer may have lost stores to them.
//!
//! SQLite keeps the index of its log in such memory, and rebuilds it only if no process has a lock on that file. The
//! peer's last stores may be lost although its synced writes are not, and a survivor would overwrite committed frames.
//!
//! So if a file is locked and mapped here, and the peer may have held its glock exclusively, its handles are revoked
//! and its shared locks released, and their [holders](super::holders) are refused. An exclusive lock stays, because its
//! holder may have writes in flight. If the peer did not hold the glock, it has synced all that the memory describes.
//!
//! A process that is just starting can still find one of the old locks, and trust the memory. Therefore, during the
//! *recovery window*, from the failure until shortly after the recovery, a file is also examined if a process tests its
//! locks. The examination follows its shared lock, however late that comes. During the window, a revoked file gets no
//! shared lock until a process has had an exclusive one.
//!
//! mmap(2) sends no request. So a file that no process had mapped is examined again at each READ for the page cache,
//! and at each further lock, because a read(2) may have cached its pages.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuse::{AdvisoryLock, FuseNodeId, LockKind};
use futures_util::future::{BoxFuture, join_all};

use super::Tracker;
use super::inodes::{Inodes, untagged};
use super::refusal::BLOCKED_MAX;
use crate::programs::Author;

/// How long a decision waits for `/proc`, which may in turn wait for a READ of the file.
const DECIDE_MAX: Duration = Duration::from_secs(3);
/// How long the master of a glock may take to report whether a failed node held it.
const MASTER_MAX: Duration = Duration::from_secs(1);
/// The window outlasts the recovery by this time, in which the other survivors release their shared locks.
const WINDOW_AFTER_RECOVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MappingStatus {
    /// A node has failed after this epoch, and may have held the glock.
    Unexamined(u64),
    /// The file may have lost stores, and no process had it mapped.
    Unmapped,
    Revoked,
}

#[derive(Debug, Default)]
pub(super) struct MappingRecovery {
    files: HashMap<FuseNodeId, MappingStatus>,
    /// The last epoch before the recovery window.
    epoch: u64,
    /// The end of the recovery window; [`Duration::MAX`] until the recovery is complete.
    until: Duration,
    /// The number of peer failures. An examination that began before the latest one cannot clear a file.
    failures: u64,
}

impl MappingRecovery {
    /// The state of a daemon whose predecessor has failed after `epoch`, and has just been recovered.
    pub(super) fn of_successor(epoch: u64, now: Duration) -> Self {
        Self { epoch, until: now + WINDOW_AFTER_RECOVERY, ..Self::default() }
    }
}

impl Tracker {
    /// Handles the failure of a peer after `epoch`, before any of its glocks is granted to another node.
    pub(crate) fn on_peer_failed(self: &Arc<Self>, epoch: u64) {
        let inodes = self.inodes.lock();
        let locked = inodes.locked_files();
        let mut recovery = self.mapping_recovery.lock();
        if self.now() >= recovery.until && !inodes.has_test_before(recovery.until) {
            recovery.epoch = epoch;
        }
        drop(inodes);
        recovery.until = Duration::MAX;
        recovery.failures += 1;
        recovery.files.retain(|id, _| locked.contains(id));
        let mut files = Vec::new();
        for id in locked.into_iter().filter(|id| !self.service.holds_glock(untagged(*id))) {
            let since = match recovery.files.get(&id) {
                Some(MappingStatus::Revoked) => continue,
                Some(MappingStatus::Unexamined(earlier)) => *earlier,
                Some(MappingStatus::Unmapped) => 0,
                None => epoch,
            };
            recovery.files.insert(id, MappingStatus::Unexamined(since));
            files.push((id, since));
        }
        if !files.is_empty() {
            let tracker = Arc::clone(self);
            self.host.clock.spawn(async move { tracker.examine(files).await });
        }
    }

    /// Starts the last part of the recovery window, once all failed nodes have been recovered.
    pub(crate) fn on_peers_recovered(&self) {
        let mut recovery = self.mapping_recovery.lock();
        recovery.until = recovery.until.min(self.now() + WINDOW_AFTER_RECOVERY);
    }

    /// Revokes those of `files` that are mapped, unless their glock has been intact since the given epoch.
    async fn examine(self: &Arc<Self>, files: Vec<(FuseNodeId, u64)>) {
        let Some((peers, _)) = self.peers.get() else { return };
        let failures = self.mapping_recovery.lock().failures;
        let query_master = async |(id, epoch): (FuseNodeId, u64)| {
            let since = self.host.clock.timeout(MASTER_MAX, peers.intact_since(untagged(id))).await.flatten();
            (id, since.is_some_and(|since| since <= epoch))
        };
        let results = join_all(files.into_iter().map(query_master)).await;
        let possibly_lost = results.iter().filter(|(_, is_intact)| !is_intact).map(|(id, _)| *id).collect();
        self.revoke_if_mapped(possibly_lost, None).await;
        let mut recovery = self.mapping_recovery.lock();
        for (id, is_intact) in results {
            if recovery.failures == failures && matches!(recovery.files.get(&id), Some(MappingStatus::Unexamined(_))) {
                recovery.files.remove(&id);
                recovery.files.extend((!is_intact).then_some((id, MappingStatus::Unmapped)));
            }
        }
    }

    /// Those of `files` that `thread`, or else any process, has mapped. Blocks.
    fn mapped(&self, mut files: Vec<FuseNodeId>, thread: Option<u32>) -> Vec<FuseNodeId> {
        let Some((_, device)) = self.peers.get() else { return Vec::new() };
        let processes = &self.host.processes;
        let pids = thread.map_or_else(|| processes.all(), |thread| vec![thread]);
        let mappings = pids.into_iter().flat_map(|pid| processes.mappings(pid, *device));
        let mapped: BTreeSet<u64> = mappings.filter(|it| it.is_shared).map(|it| it.inode).collect();
        files.retain(|id| mapped.contains(&untagged(*id).0));
        files
    }

    /// Revokes the `files` that `thread`, or else any process, has mapped.
    async fn revoke_if_mapped(self: &Arc<Self>, files: Vec<FuseNodeId>, thread: Option<u32>) {
        if files.is_empty() {
            return;
        }
        let found = self.inspect(move |tracker| {
            let mapped = tracker.mapped(files, thread);
            let unknown = tracker.inodes.lock().with_unknown_holders(&mapped);
            (mapped, if unknown.is_empty() { BTreeMap::new() } else { tracker.users_of(&unknown, |_| true) })
        });
        let (mapped, users) = found.await.unwrap_or_default();
        for id in mapped {
            self.revoke_mapped(id, &users);
        }
        self.follow_holders();
    }

    fn revoke_mapped(&self, id: FuseNodeId, users: &BTreeMap<u32, Author>) {
        let revoke = |inodes: &mut Inodes| {
            let mut recovery = self.mapping_recovery.lock();
            *recovery.files.get_mut(&id).filter(|status| **status != MappingStatus::Revoked)? = MappingStatus::Revoked;
            if !self.admits_holders.load(Ordering::Relaxed) {
                inodes.refuse_holders(id, users);
            }
            Some(inodes.end_shared_locks(id))
        };
        let Some(locks) = self.update(revoke).flatten() else { return };
        self.service.discard_pages(untagged(id), 0..u64::MAX);
        for (handle, lock) in locks {
            self.unlock(id, handle, lock);
        }
        let path = String::from_utf8_lossy(&self.service.path(untagged(id))).into_owned();
        tracing::error!(
            inode = untagged(id).0, path = %path.escape_debug(),
            "a failed node may have lost stores to a file that is mapped here; its programs get EIO or SIGBUS until they have closed it; see 'lunfs status'"
        );
    }

    /// Whether a shared lock must be denied, because it would keep the revoked memory in use.
    pub(super) fn denies_lock(&self, id: FuseNodeId, lock: AdvisoryLock) -> bool {
        let recovery = self.mapping_recovery.lock();
        lock.kind == LockKind::Shared
            && recovery.files.get(&id) == Some(&MappingStatus::Revoked)
            && self.now() < recovery.until
    }

    /// Releases a file lock. `inodes` must not be locked.
    fn unlock(&self, id: FuseNodeId, handle: u64, lock: AdvisoryLock) {
        if let Some((peers, _)) = self.peers.get() {
            peers.unlock(untagged(id), handle, lock);
        }
    }

    /// Records a lock that the service has granted. Returns false if the lock is denied, and has been released again.
    pub(super) fn accept_lock(&self, id: FuseNodeId, handle: u64, lock: AdvisoryLock) -> bool {
        let mut inodes = self.inodes.lock();
        if self.denies_lock(id, lock) {
            inodes.lock(handle, AdvisoryLock { kind: LockKind::Unlock, ..lock });
            drop(inodes);
            self.unlock(id, handle, lock);
            return false;
        }
        inodes.changes.locate(id, || self.service.path(untagged(id)));
        let tested_at = inodes.take_test(handle);
        let mut recovery = self.mapping_recovery.lock();
        if !inodes.has_locks(id) || recovery.files.get(&id) == Some(&MappingStatus::Revoked) {
            recovery.files.remove(&id);
            if lock.kind == LockKind::Shared && tested_at.is_some_and(|time| time < recovery.until) {
                let status = MappingStatus::Unexamined(recovery.epoch);
                recovery.files.insert(id, status);
            }
        }
        inodes.lock(handle, lock);
        true
    }

    /// The examination that must precede a thread's use of the file, if any.
    fn examination(self: &Arc<Self>, id: FuseNodeId, thread: u32) -> Option<BoxFuture<'_, ()>> {
        let status = self.mapping_recovery.lock().files.get(&id).copied();
        match status? {
            MappingStatus::Unexamined(epoch) => Some(Box::pin(self.examine(vec![(id, epoch)]))),
            MappingStatus::Unmapped if self.inodes.lock().has_locks(id) => {
                Some(Box::pin(self.revoke_if_mapped(vec![id], Some(thread))))
            }
            _ => None,
        }
    }

    /// Whether the reply to a thread's READ may bring pages into the kernel.
    pub(super) async fn may_fill_pages(self: &Arc<Self>, id: FuseNodeId, handle: u64, thread: u32) -> bool {
        if let Some(examination) = self.examination(id, thread)
            && self.host.clock.timeout(DECIDE_MAX, examination).await.is_none()
        {
            return false;
        }
        !self.inodes.lock().is_revoked(handle) && !self.outlasts_release(|inodes| inodes.has_revoked_mapping(id)).await
    }

    /// Whether a thread may request a lock of the file.
    pub(super) async fn may_lock(self: &Arc<Self>, id: FuseNodeId, handle: u64, thread: u32) -> bool {
        let Some(examination) = self.examination(id, thread).filter(|_| self.inodes.lock().has_locks(id)) else {
            return true;
        };
        let decision = async {
            if self.inspect(move |tracker| !tracker.mapped(vec![id], Some(thread)).is_empty()).await == Ok(true) {
                examination.await;
            }
        };
        self.host.clock.timeout(BLOCKED_MAX, decision).await.is_some() && !self.inodes.lock().is_revoked(handle)
    }
}
