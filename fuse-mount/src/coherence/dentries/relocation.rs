//! Invalidates the dentries of directories that a peer has moved or deleted.

use std::sync::Arc;
use std::time::Duration;

use fs_core::types::attr::FileKind;
use fuse::{Entry, FuseNodeId};
use futures_util::future::OptionFuture;

use super::locations::Location;
use super::state::{DentryKey, DentryState};
use crate::coherence::cache::KernelCache;
use crate::coherence::table::CacheTable;

/// How long a lookup waits for the invalidation of a moved directory's old location.
const RELOCATION_WAIT: Duration = Duration::from_millis(100);
/// Lookups do not wait for such an invalidation once it has been blocked for this long.
const RELOCATION_STUCK: Duration = Duration::from_secs(1);

impl CacheTable {
    /// Records that a READDIRPLUS is about to report the directory `node`.
    pub(in super::super) fn note_readdirplus(&mut self, node: FuseNodeId, parent: FuseNodeId, name: &[u8]) {
        self.dentries.locations.note_readdirplus(node, parent, name);
    }
}

impl KernelCache {
    pub(in super::super) async fn update_location(&self, (parent, name): DentryKey<'_>, entry: &Entry) {
        if entry.attr.kind == FileKind::Directory && !matches!(name, b"." | b"..") {
            let old = self.table.lock().dentries.locations.note_lookup(entry.node, parent, name);
            // The kernel needs no rename lock for a move within one parent, whose inode lock this lookup may hold.
            let old = old.filter(|(old_parent, _)| *old_parent != parent);
            OptionFuture::from(old.map(|old| self.invalidate_location(old))).await;
        }
    }

    /// Invalidates the old location of a directory that a peer has moved. If the requester holds the old parent's inode
    /// lock, its lookup fails with ESTALE, and the kernel's retry waits for the invalidation.
    async fn invalidate_location(&self, (parent, name): Location) {
        let Some(kernel) = self.kernel() else { return };
        let relocations = Arc::clone(&self.relocations.0);
        relocations.send_modify(|(count, began)| (*count, *began) = (*count + 1, self.now()));
        let invalidation = kernel.invalidate_entries(parent, vec![name.into()]);
        self.clock.spawn(async move {
            invalidation.await;
            relocations.send_modify(|(count, _)| *count -= 1);
        });
        self.await_relocations().await;
    }

    pub(in super::super) async fn await_relocations(&self) {
        let (count, began) = *self.relocations.0.borrow();
        if count > 0 && self.now() < began + RELOCATION_STUCK {
            let mut relocations = self.relocations.0.subscribe();
            self.clock.timeout(RELOCATION_WAIT, async { relocations.wait_for(|it| it.0 == 0).await.is_ok() }).await;
        }
    }

    /// Has the kernel evict an inode that a peer is about to deallocate. The dentries in a directory pin it until its
    /// own dentry is invalidated.
    pub(crate) fn prune(self: &Arc<Self>, number: u64) {
        if self.kernel().is_none() {
            return;
        }
        let mut table = self.table.lock();
        let Some(location) = table.dentries.locations.forget(FuseNodeId(number)) else {
            drop(table);
            return self.evict(FuseNodeId(number));
        };
        table.dentries.deleted.push_back(location);
        if table.dentries.deleted.len() == 1 {
            self.clock.spawn(Arc::clone(self).invalidate_deleted());
        }
    }

    /// Invalidates the dentries of deleted directories one at a time, because each can block a thread on the inode lock
    /// of its parent.
    async fn invalidate_deleted(self: Arc<Self>) {
        let mut next = self.table.lock().dentries.deleted.front().cloned();
        while let Some(((parent, name), kernel)) = next.zip(self.kernel()) {
            kernel.invalidate_entries(parent, vec![name.into()]).await;
            let DentryState { deleted, locations, .. } = &mut self.table.lock().dentries;
            deleted.pop_front();
            // A new directory of the same name has replaced the dentry, and may be in use.
            while deleted.front().is_some_and(|location| locations.at(location).is_some()) {
                deleted.pop_front();
            }
            next = deleted.front().cloned();
        }
    }
}
