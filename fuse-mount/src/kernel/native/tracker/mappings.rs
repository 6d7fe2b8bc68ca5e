//! Mappings that serve as shared memory between nodes, after a peer has failed.
//!
//! The peer's last stores may be lost although its synced writes are not. SQLite would then overwrite committed WAL
//! frames, because it rebuilds its index only when no process has a lock on that file. So if a file is locked and mapped
//! for writing here, and the peer may have held its glock, its descriptions are revoked, and those that hold only
//! shared locks release them. An exclusive lock stays until it is unlocked, because its holder may write other files.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::super::super::NodeId;
use super::super::super::processes::Device;
use super::Tracker;
use super::inodes::untagged;

/// How long a READ waits for `/proc`, which may in turn wait for that READ.
const DECIDE_MAX: Duration = Duration::from_secs(3);

/// The files of which it is not yet known whether they are mapped.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    files: Mutex<HashSet<NodeId>>,
    decided: Condvar,
    /// There has been one.
    have_arisen: AtomicBool,
}

impl Tracker {
    /// A peer has failed, and none of its glocks has been granted yet. Returns the files for
    /// [`Tracker::revoke_mappings`], and holds back their READs until then.
    pub(crate) fn doubt_mappings(&self) -> Vec<NodeId> {
        let mut files = self.inodes.lock().locked_and_writable();
        files.retain(|id| !self.service.holds_glock(untagged(*id)));
        self.doubts.have_arisen.fetch_or(!files.is_empty(), Ordering::SeqCst);
        self.doubts.files.lock().extend(&files);
        files
    }

    /// Revokes those of `files` that are mapped for writing. Returns the handles that are to be unlocked. Blocks.
    pub(crate) fn revoke_mappings(&self, files: &[NodeId], device: Device) -> Vec<(NodeId, u64)> {
        let mapped = self.host.processes.all_shared_mappings(device);
        let mut locked = Vec::new();
        for id in files.iter().copied().filter(|id| mapped.contains(&untagged(*id).0)) {
            let path = String::from_utf8_lossy(&self.service.path(untagged(id))).into_owned();
            tracing::error!(
                inode = untagged(id).0, path = %path.escape_debug(),
                "a failed node may have lost stores to a file that is mapped here; its programs get EIO or SIGBUS until they reopen it"
            );
            let handles = self.update(|inodes| inodes.end_shared_locks(id)).unwrap_or_default();
            locked.extend(handles.into_iter().map(|handle| (untagged(id), handle)));
        }
        self.doubts.files.lock().retain(|id| !files.contains(id));
        self.doubts.decided.notify_all();
        locked.sort_unstable();
        locked
    }

    /// Whether the reply to a READ may bring pages into the kernel. Blocks while that is in doubt.
    pub(super) fn may_fill_pages(&self, id: NodeId, handle: u64) -> bool {
        if !self.doubts.have_arisen.load(Ordering::SeqCst) {
            return true;
        }
        let is_doubted = |files: &mut HashSet<NodeId>| files.contains(&id);
        let waited = self.doubts.decided.wait_while_for(&mut self.doubts.files.lock(), is_doubted, DECIDE_MAX);
        !waited.timed_out() && !self.inodes.lock().is_revoked(handle)
    }
}
