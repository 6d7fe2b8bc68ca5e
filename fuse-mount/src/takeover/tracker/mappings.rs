//! Mappings that serve as shared memory between nodes, after a peer has failed.
//!
//! SQLite keeps the index of its log in such memory, and rebuilds it only if no process has a lock on that file. The
//! peer's last stores may be lost although its synced writes are not, and a survivor would overwrite committed frames.
//!
//! So if a file is locked and mapped here, and the peer may have held its glock exclusively, its descriptions are
//! revoked and its shared locks released. An exclusive lock stays, because its holder may write other files. If the
//! peer did not hold the glock, it has synced everything that the memory describes.
//!
//! A process that is just starting can still find one of the old locks, and trust the memory. Therefore, during the
//! *aftermath*, a file is also in doubt if a process tests its locks and then takes a shared one. A revoked file gets no
//! shared lock until a process has had an exclusive one.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::Tracker;
use super::inodes::{Inodes, untagged};
use crate::kernel::{Lock, LockKind, NodeId};
use crate::takeover::Peers;

/// How long a decision waits for `/proc`, which may in turn wait for a READ of the file.
const DECIDE_MAX: Duration = Duration::from_secs(3);
/// How long the master of a glock may take to tell whether a failed node held it.
const MASTER_MAX: Duration = Duration::from_secs(1);
/// The aftermath outlasts the recovery by this time, in which the other survivors release their shared locks.
const AFTERMATH: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Doubt {
    /// A node has failed after this epoch. Any process may have the file mapped,
    Unexamined(u64),
    /// or only one that maps it from now on.
    Unmapped(u64),
    Revoked,
}

#[derive(Debug, Default)]
pub(super) struct Doubts {
    files: HashMap<NodeId, Doubt>,
    /// The last epoch before the aftermath.
    epoch: u64,
    /// The end of the aftermath; [`Duration::MAX`] until the recovery is complete.
    until: Duration,
}

impl Doubts {
    /// The doubts of a daemon whose predecessor has failed after `epoch`, and has just been recovered.
    pub(super) fn of_successor(epoch: u64, now: Duration) -> Self {
        Self { files: HashMap::new(), epoch, until: now + AFTERMATH }
    }
}

impl Tracker {
    /// A peer has failed after `epoch`, and none of its glocks has been granted yet.
    pub(crate) fn on_peer_failed(self: &Arc<Self>, epoch: u64) {
        let locked = self.inodes.lock().locked_files();
        let mut doubts = self.doubts.lock();
        if self.now() >= doubts.until {
            doubts.epoch = epoch;
        }
        doubts.until = Duration::MAX;
        doubts.files.retain(|id, _| locked.contains(id));
        let mut files = Vec::new();
        for id in locked.into_iter().filter(|id| !self.service.holds_glock(untagged(*id))) {
            let since = match doubts.files.get(&id) {
                Some(Doubt::Revoked) => continue,
                Some(Doubt::Unexamined(earlier) | Doubt::Unmapped(earlier)) => *earlier,
                None => epoch,
            };
            doubts.files.insert(id, Doubt::Unexamined(since));
            files.push((id, since));
        }
        if !files.is_empty() {
            let tracker = Arc::clone(self);
            self.host.clock.spawn(async move { tracker.examine(files, None).await });
        }
    }

    /// No failed node awaits its recovery.
    pub(crate) fn on_peers_recovered(&self) {
        let mut doubts = self.doubts.lock();
        doubts.until = doubts.until.min(self.now() + AFTERMATH);
    }

    /// Revokes the `files` that `thread`, or else any process, has mapped, unless they are intact since their epoch.
    async fn examine(self: &Arc<Self>, files: Vec<(NodeId, u64)>, thread: Option<u32>) {
        let Some((peers, device)) = self.peers.get() else { return };
        let device = *device;
        let mapped = self.inspect(move |tracker| {
            let processes = &tracker.host.processes;
            let pids = thread.map_or_else(|| processes.all(), |thread| vec![thread]);
            let mappings = pids.into_iter().flat_map(|pid| processes.mappings(pid, device));
            mappings.filter(|it| it.is_shared).map(|it| it.inode).collect::<HashSet<u64>>()
        });
        let mapped = &mapped.await.unwrap_or_default();
        let decide = async |(id, epoch): (NodeId, u64)| {
            if !mapped.contains(&untagged(id).0) {
                return self.resolve(id, Some(Doubt::Unmapped(epoch)));
            }
            let since = self.host.clock.timeout(MASTER_MAX, peers.intact_since(untagged(id))).await.flatten();
            if since.is_some_and(|since| since <= epoch) {
                self.resolve(id, None)
            } else {
                self.revoke_mapped(&**peers, id)
            }
        };
        join_all(files.into_iter().map(decide)).await;
    }

    fn is_doubted(&self, id: NodeId) -> bool {
        self.doubts.lock().files.get(&id).is_some_and(|doubt| *doubt != Doubt::Revoked)
    }

    /// Records a decision, unless another one has come first.
    fn resolve(&self, id: NodeId, next: Option<Doubt>) {
        let mut doubts = self.doubts.lock();
        if doubts.files.get(&id).is_some_and(|doubt| *doubt != Doubt::Revoked) {
            doubts.files.remove(&id);
            doubts.files.extend(next.map(|doubt| (id, doubt)));
        }
    }

    fn revoke_mapped(&self, peers: &dyn Peers, id: NodeId) {
        let revoke = |inodes: &mut Inodes| {
            self.is_doubted(id).then(|| {
                self.resolve(id, Some(Doubt::Revoked));
                inodes.end_shared_locks(id)
            })
        };
        let Some(locks) = self.update(revoke).flatten() else { return };
        for (handle, lock) in locks {
            peers.unlock(untagged(id), handle, lock);
        }
        let path = String::from_utf8_lossy(&self.service.path(untagged(id))).into_owned();
        tracing::error!(
            inode = untagged(id).0, path = %path.escape_debug(),
            "a failed node may have lost stores to a file that is mapped here; its programs get EIO or SIGBUS until they reopen it"
        );
    }

    /// Whether the lock would keep revoked memory in use.
    pub(super) fn denies_lock(&self, id: NodeId, lock: Lock) -> bool {
        let doubts = self.doubts.lock();
        lock.kind == LockKind::Shared && doubts.files.get(&id) == Some(&Doubt::Revoked) && self.now() < doubts.until
    }

    /// Records a lock that the service has granted. Returns false if it is released again.
    pub(super) fn accept_lock(&self, inodes: &mut Inodes, id: NodeId, handle: u64, lock: Lock) -> bool {
        if let Some((peers, _)) = self.peers.get().filter(|_| self.denies_lock(id, lock)) {
            inodes.lock(handle, Lock { kind: LockKind::Unlock, ..lock });
            peers.unlock(untagged(id), handle, lock);
            return false;
        }
        let mut doubts = self.doubts.lock();
        if !inodes.has_locks(id) || doubts.files.get(&id) == Some(&Doubt::Revoked) {
            doubts.files.remove(&id);
            if lock.kind == LockKind::Shared && inodes.has_tested(handle) && self.now() < doubts.until {
                let doubt = Doubt::Unmapped(doubts.epoch);
                doubts.files.insert(id, doubt);
            }
        }
        inodes.lock(handle, lock);
        true
    }

    /// Whether the reply to a thread's READ may bring pages into the kernel.
    pub(super) async fn may_fill_pages(self: &Arc<Self>, id: NodeId, handle: u64, thread: u32) -> bool {
        let doubt = self.doubts.lock().files.get(&id).copied();
        let examination = match doubt {
            Some(Doubt::Unexamined(epoch)) => Some((epoch, None)),
            Some(Doubt::Unmapped(epoch)) if self.inodes.lock().has_locks(id) => Some((epoch, Some(thread))),
            _ => None,
        };
        if let Some((epoch, thread)) = examination {
            let examined = Box::pin(self.examine(vec![(id, epoch)], thread));
            if self.host.clock.timeout(DECIDE_MAX, examined).await.is_none() {
                return false;
            }
        }
        !self.inodes.lock().is_revoked(handle)
    }
}
