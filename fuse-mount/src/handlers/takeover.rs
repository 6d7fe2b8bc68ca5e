//! The handlers as the tracker of a ledger sees them.

use std::sync::Arc;

use cluster::id::Tick;
use fs_core::ops::handle::Orphan;
use futures_util::future::BoxFuture;
use node::linux::clock::now;

use super::Handlers;
use crate::kernel::takeover::{Inherited, Successor, Unsynced};
use crate::kernel::{Errno, Ledger, NodeId};

/// Whether the daemon fails all operations, and another one will replace it.
pub(crate) type IsSuperseded = Box<dyn Fn() -> bool + Send + Sync>;

struct Continuation {
    handlers: Arc<Handlers>,
    is_superseded: IsSuperseded,
    orphans_until: Tick,
}

impl Handlers {
    /// Prepares for a connection with a ledger. Until `orphans_until`, no peer can have begun to deallocate an unlinked
    /// file that is open here; later it could be half gone.
    pub(crate) fn successor(
        self: &Arc<Self>,
        ledger: &Arc<Ledger>,
        is_superseded: IsSuperseded,
        orphans_until: Tick,
    ) -> Arc<dyn Successor> {
        self.coherence.record_in(ledger);
        Arc::new(Continuation { handlers: Arc::clone(self), is_superseded, orphans_until })
    }
}

impl Successor for Continuation {
    fn adopt(&self, inode: Inherited) -> BoxFuture<'_, Result<(), Errno>> {
        let orphan = match inode.is_linkable {
            _ if inode.handles.is_empty() || now() >= self.orphans_until => Orphan::Stale,
            true => Orphan::Linkable,
            false => Orphan::Open,
        };
        Box::pin(async move { self.handlers.coherence.adopt(self.handlers.inode(inode.node)?, inode, orphan).await })
    }

    fn release(&self, node: NodeId) {
        self.handlers.forget(node, 1);
    }

    fn unsynced(&self, node: NodeId) -> Unsynced {
        let fs = &self.handlers.fs;
        let found = fs.unsynced(self.handlers.inode(node).unwrap_or_else(|_| fs.root()));
        Unsynced { transaction: found.transaction, has_data: found.has_data, durable: found.durable }
    }

    fn progress(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.handlers.fs.until_written())
    }

    fn is_superseded(&self) -> bool {
        (self.is_superseded)()
    }
}
