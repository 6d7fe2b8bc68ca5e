//! Implements `TrackedService`, the interface through which the tracker of a connection's ledger reaches the handlers.
//!
//! A new daemon uses it to adopt the inodes that the kernel got from an earlier one, and every daemon to record
//! unsynced changes in the ledger.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use cluster::id::Tick;
use fs_core::glock::service::Name;
use fs_core::journal::Unsynced;
use fs_core::ops::handle::Orphan;
use fs_core::types::addr::InodeNo;
use fuse::{EntryService, Errno, FuseNodeId, Requester};
use futures_util::future::BoxFuture;
use node::linux::clock::now;
use parking_lot::Mutex;

use super::Handlers;
use crate::takeover::{InheritedInode, Ledger, TrackedService};

/// Whether the daemon fails all operations, and another one will replace it.
pub type IsSuperseded = Box<dyn Fn() -> bool + Send + Sync>;

struct TrackedHandlers {
    handlers: Arc<Handlers>,
    is_superseded: IsSuperseded,
    orphans_until: Tick,
    pinned: Mutex<HashSet<InodeNo>>,
}

impl Handlers {
    /// Prepares for a connection with a ledger. Until `orphans_until`, no peer can have begun to deallocate an unlinked
    /// file that is open on this node; later it could be partly freed. Each inode in `pinned` has an extra reference
    /// until its adoption.
    pub fn tracked_service(
        self: &Arc<Self>,
        ledger: &Arc<Ledger>,
        is_superseded: IsSuperseded,
        orphans_until: Tick,
        pinned: HashSet<InodeNo>,
    ) -> Arc<dyn TrackedService> {
        self.coherence.record_in(ledger);
        Arc::new(TrackedHandlers {
            handlers: Arc::clone(self),
            is_superseded,
            orphans_until,
            pinned: Mutex::new(pinned),
        })
    }
}

impl TrackedService for TrackedHandlers {
    fn adopt<'a>(&'a self, requester: &'a Requester, inode: InheritedInode) -> BoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let ino = self.handlers.inode(inode.node)?;
            let was_open = !inode.handles.is_empty() || inode.is_open && self.handlers.coherence.omits_opens;
            let is_protected = was_open && now() < self.orphans_until;
            let orphan = match inode.is_linkable {
                _ if !is_protected && !self.pinned.lock().contains(&ino) => Orphan::Stale,
                true => Orphan::Linkable,
                false => Orphan::Open,
            };
            self.handlers.coherence.adopt(requester, ino, inode, orphan).await?;
            if self.pinned.lock().remove(&ino) {
                self.handlers.fs.forget(ino, 1);
            }
            Ok(())
        })
    }

    fn release(&self, node: FuseNodeId) {
        self.handlers.forget(node, 1);
    }

    fn discard_pages(&self, node: FuseNodeId, range: Range<u64>) {
        self.handlers.coherence.discard_pages(node, &range);
    }

    fn unsynced(&self, node: FuseNodeId) -> Unsynced {
        let fs = &self.handlers.fs;
        fs.unsynced(self.handlers.inode(node).unwrap_or_else(|_| fs.root()))
    }

    fn path(&self, node: FuseNodeId) -> Vec<u8> {
        self.handlers
            .inode(node)
            .ok()
            .and_then(|ino| self.handlers.fs.path_of_lock(Name::inode(ino)))
            .unwrap_or_default()
    }

    fn holds_glock(&self, node: FuseNodeId) -> bool {
        self.handlers.inode(node).is_ok_and(|ino| self.handlers.fs.holds_glock(ino))
    }

    fn wait_for_progress(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.handlers.fs.until_written())
    }

    fn on_connection_left(&self) {
        self.handlers.coherence.on_handover();
    }

    fn is_superseded(&self) -> bool {
        (self.is_superseded)()
    }
}
