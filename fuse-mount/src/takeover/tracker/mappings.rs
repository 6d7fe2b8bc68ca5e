//! Mappings that serve as shared memory between nodes, after a peer has failed.
//!
//! The peer's last stores may be lost although its synced writes are not. SQLite would then overwrite committed WAL
//! frames, because it rebuilds its index only when no process has a lock on that file. So if a file is locked and mapped
//! for writing here, and the peer may have held its glock exclusively, its descriptions are revoked, and those with
//! only shared locks release them. An exclusive lock stays until it is unlocked, because its holder may write other
//! files.

use std::time::Duration;

use tokio::sync::watch;

use super::Tracker;
use super::inodes::untagged;
use crate::kernel::NodeId;
use crate::programs::processes::Device;

/// How long a READ waits for `/proc`, which may in turn wait for that READ.
const DECIDE_MAX: Duration = Duration::from_secs(3);

/// The files that await a decision, once for each failure.
pub(super) type Doubts = watch::Sender<Vec<NodeId>>;

impl Tracker {
    /// A peer has failed, and none of its glocks has been granted yet. Returns the files and their numbers for
    /// [`Tracker::revoke_mappings`], and holds back their READs until then.
    pub(crate) fn doubt_mappings(&self) -> Vec<(NodeId, u64)> {
        let mut files = self.inodes.lock().locked_and_writable();
        files.retain(|id| !self.service.holds_glock(untagged(*id)));
        self.doubts.send_modify(|doubts| doubts.extend(&files));
        files.into_iter().map(|id| (id, untagged(id).0)).collect()
    }

    /// Revokes the `files` that are mapped for writing and not marked as intact. Returns the handles to unlock. Blocks.
    pub(crate) fn revoke_mappings(&self, files: &[(NodeId, bool)], device: Device) -> Vec<(NodeId, u64)> {
        let mapped = std::cell::LazyCell::new(|| self.host.processes.all_shared_mappings(device));
        let mut locked = Vec::new();
        for (id, _) in files.iter().copied().filter(|(id, is_intact)| !is_intact && mapped.contains(&untagged(*id).0)) {
            let path = String::from_utf8_lossy(&self.service.path(untagged(id))).into_owned();
            tracing::error!(
                inode = untagged(id).0, path = %path.escape_debug(),
                "a failed node may have lost stores to a file that is mapped here; its programs get EIO or SIGBUS until they reopen it"
            );
            let handles = self.update(|inodes| inodes.end_shared_locks(id)).unwrap_or_default();
            locked.extend(handles.into_iter().map(|handle| (untagged(id), handle)));
        }
        self.doubts.send_modify(|doubts| {
            for (id, _) in files {
                doubts.iter().position(|doubted| doubted == id).map(|index| doubts.swap_remove(index));
            }
        });
        locked.sort_unstable();
        locked
    }

    /// Whether the reply to a READ may bring pages into the kernel. Waits while that is in doubt.
    pub(super) async fn may_fill_pages(&self, id: NodeId, handle: u64) -> bool {
        let decided = async { self.doubts.subscribe().wait_for(|doubts| !doubts.contains(&id)).await.is_ok() };
        let is_doubted = self.doubts.borrow().contains(&id);
        (!is_doubted || self.host.clock.timeout(DECIDE_MAX, decided).await.is_some())
            && !self.inodes.lock().is_revoked(handle)
    }
}
