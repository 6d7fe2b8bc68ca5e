//! Inodes that an earlier daemon gave to the kernel, and the caches that this daemon leaves to the next one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fs_core::addr::InodeNo;
use fs_core::attr::FileKind;
use fs_core::ops::handle::Orphan;
use node::linux::clock::now;

use super::files::{LISTING, MAPPER, READER, WRITER, kind_of};
use super::pages::Recall;
use super::{Coherence, KernelCache};
use crate::kernel::takeover::Inherited;
use crate::kernel::{Errno, Field, Ledger, NodeId, Tracker};

/// The kernel starts a timeout when the requester wakes up, which is later than the reply.
const EXPIRY_SLACK: Duration = Duration::from_millis(250);

/// How long the kernel may still use a dentry that a daemon of this ledger has returned. The daemon's records of those
/// dentries are not in the ledger, so the next one cannot check them.
pub(crate) fn until_expiry(ledger: &Ledger) -> Duration {
    let expiry = Duration::from_micros(ledger.get(Field::CacheExpiry)) + EXPIRY_SLACK;
    expiry.saturating_sub(Duration::from_micros(now().0))
}

impl Coherence {
    /// The connection has a ledger. Called before the first request.
    pub(crate) fn record_in(&self, ledger: &Arc<Ledger>) {
        self.opens.store(Tracker::first_handle(ledger) >> super::files::KIND_BITS, Ordering::Relaxed);
        self.cache.as_ref().map(|cache| cache.ledger.set(Arc::clone(ledger)));
    }

    /// Invalidates the pages that the kernel may have from an earlier daemon, unless this one has opened the file.
    pub(super) async fn drop_inherited_pages(&self, node: NodeId) {
        let is_inherited = |cache: &KernelCache| cache.ledger.get().is_some_and(|it| it.get(Field::Incarnation) > 0);
        let may_have_pages = self.shared().is_some_and(|cache| is_inherited(cache) && !cache.pages.is_open(node.0));
        if let Some(kernel) = self.kernel.get().filter(|_| may_have_pages).cloned() {
            tokio::task::spawn_blocking(move || kernel.invalidate_pages(node, 0, 0)).await.ok();
        }
    }

    /// Verifies an inherited inode, takes one reference to it, and assumes the worst about the kernel's copy.
    pub(crate) async fn adopt(&self, ino: InodeNo, inherited: Inherited, orphan: Orphan) -> Result<(), Errno> {
        let (Some(cache), node) = (self.shared(), inherited.node) else { return Err(Errno::STALE) };
        let attr = match node {
            NodeId::ROOT => self.fs.getattr(ino).await?,
            _ => self.fs.reopen(ino, inherited.generation, orphan).await?,
        };
        cache.metadata.lock().count_lookup(node);
        cache.inodes.inherit(node, &attr);
        let kinds = || inherited.handles.iter().map(|handle| kind_of(*handle));
        if attr.kind == FileKind::Directory {
            cache.metadata.lock().inherit_listing(node, kinds().filter(|kind| *kind == LISTING).count());
            self.invalidate_attributes(node);
        } else if !inherited.is_open {
            // The guardian or the previous daemon has invalidated the open files.
            self.drop_inherited_pages(node).await;
        }
        for kind in kinds().filter(|kind| matches!(*kind, READER | WRITER | MAPPER)) {
            cache.inodes.opened(node);
            cache.pages.open(node.0);
            if kind != READER {
                cache.pages.add_writer(node.0, kind == MAPPER).await;
            }
        }
        Ok(())
    }
}

impl KernelCache {
    /// While this is set, no reply gets a timeout.
    pub(crate) fn set_uncached(&self, is_uncached: bool) {
        self.is_uncached.store(is_uncached, Ordering::SeqCst);
    }

    /// Writes back and invalidates the pages of all open files. They stay uncached until the result is dropped.
    pub(crate) async fn recall_pages(&self) -> Vec<Recall> {
        self.pages.invalidate_open_files().await
    }
}
