//! Keeps the kernel's caches coherent when one daemon replaces another on the same FUSE connection.
//!
//! A new daemon *adopts* the inodes that the kernel got from an earlier one. The *ledger* is the shared memory in which
//! each daemon records the state of the connection for the next.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fs_core::ops::handle::Orphan;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::FileKind;
use fuse::{Errno, FuseNodeId, Requester};

use super::cache::KernelCache;
use super::file::ranges::ALL;
use super::handles::{KIND_BITS, MAPPER, READDIR_CACHE, READER, WRITER, kind_of};
use super::{CachePolicy, Coherence};
use crate::takeover::{HeaderField, InheritedInode, Inventory, Ledger, StoredDentry, Tracker};

/// The kernel starts a timeout when the requester wakes up, which is later than the reply.
const EXPIRY_SLACK: Duration = Duration::from_millis(250);

impl Coherence {
    /// Starts to use the connection's ledger. Called before the first request.
    pub(crate) fn record_in(&self, ledger: &Arc<Ledger>) {
        self.opens.store(Tracker::first_handle(ledger) >> KIND_BITS, Ordering::Relaxed);
        ledger.set(HeaderField::OmitsOpens, self.omits_opens.into());
        match &self.policy {
            CachePolicy::Shared(cache) => {
                cache.table.lock().pages.set_last_inherited(ledger.last_request());
                cache.table.lock().open_store(ledger, cache.now());
                cache.ledger.set(Arc::clone(ledger)).ok();
            }
            CachePolicy::Unshared(policy) => _ = policy.inventory.set(Inventory::new(Arc::clone(ledger))),
        }
    }

    /// Called when this daemon has left the connection to the next one.
    pub(crate) fn on_handover(&self) {
        if let Some(cache) = self.shared() {
            cache.table.lock().close_store();
            cache.is_handed_over.send_replace(true);
        }
    }

    /// Invalidates the pages that the kernel may have from an earlier daemon, unless this daemon counts the file as
    /// open.
    pub(super) async fn drop_inherited_pages(&self, node: FuseNodeId) {
        let cache = self.shared().filter(|cache| cache.has_predecessor() && !cache.is_open(node));
        if let Some((cache, kernel)) = cache.zip(self.kernel.get()) {
            cache.while_serving(kernel.invalidate_pages(node, ALL)).await;
        }
    }

    /// Verifies an inherited inode, takes one reference to it, and treats the kernel's cached copy as stale.
    pub(crate) async fn adopt(
        &self,
        requester: &Requester,
        ino: InodeNo,
        inherited: InheritedInode,
        orphan: Orphan,
    ) -> Result<(), Errno> {
        let Some(cache) = self.shared() else { return Err(Errno::STALE) };
        let node = inherited.node;
        let attr = match node {
            FuseNodeId::ROOT => self.fs.getattr(ino).await?,
            _ => self.fs.reopen(ino, inherited.generation, orphan).await?,
        };
        cache.inherit(requester, node, &attr);
        cache.table.lock().adopt_dentries(node, cache.now());
        let kinds = || inherited.handles.iter().map(|handle| kind_of(*handle));
        if attr.kind == FileKind::Directory {
            cache.table.lock().inherit_readdir_cache(node, kinds().filter(|kind| *kind == READDIR_CACHE).count());
        } else if attr.kind == FileKind::Regular && !inherited.is_open {
            // The guardian or the previous daemon has already invalidated the open files. Symlinks are skipped: the
            // target never changes, and a READLINK holds its page locked.
            self.drop_inherited_pages(node).await;
        }
        self.invalidate_attributes(node);
        if inherited.has_failed_write {
            cache.discard_unwritten(node, &ALL);
        }
        for kind in kinds().filter(|kind| matches!(*kind, READER | WRITER | MAPPER)) {
            cache.open(requester, node);
            if kind != READER {
                cache.add_writer(node, kind == MAPPER).await;
            }
        }
        if cache.is_open(node) {
            self.watch_new(node).await;
            let cache = Arc::clone(cache);
            Arc::clone(&cache.clock).spawn(async move { cache.raise(Requester::none(), node).await });
        }
        Ok(())
    }
}

impl KernelCache {
    /// Whether an earlier daemon has served this connection.
    pub(super) fn has_predecessor(&self) -> bool {
        self.ledger.get().is_some_and(|it| it.get(HeaderField::Incarnation) > 0)
    }

    /// Awaits a call into the kernel that can block on a FUSE request. Returns `None` once the connection is handed
    /// over: that request is then left to the next daemon, which starts only after this one has exited. This daemon
    /// sends no more replies, and the guardian invalidates the caches.
    pub(super) async fn while_serving<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let mut is_handed_over = self.is_handed_over.subscribe();
        tokio::select! {
            biased;
            result = call => Some(result),
            _ = is_handed_over.wait_for(|it| *it) => None,
        }
    }

    /// How long the kernel may still use a dentry with a short timeout. Such dentries are not in the ledger, so the
    /// next daemon cannot check them.
    pub fn time_until_expiry(&self, ledger: &Ledger) -> Duration {
        (Duration::from_micros(ledger.get(HeaderField::CacheExpiry)) + EXPIRY_SLACK)
            .saturating_sub(self.env.monotonic())
    }

    /// The dentries with a long timeout, except those involved in a local change in progress.
    pub fn stored_dentries(&self) -> Vec<Arc<StoredDentry>> {
        self.table.lock().stored_dentries()
    }

    /// While this is set, no reply gets a timeout.
    pub fn set_uncached(&self, is_uncached: bool) {
        self.is_uncached.store(is_uncached, Ordering::SeqCst);
    }
}

impl Drop for KernelCache {
    /// Closes the store first, so that the ledger keeps the dentries: the kernel still has them.
    fn drop(&mut self) {
        self.table.get_mut().close_store();
    }
}
