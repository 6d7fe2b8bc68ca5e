//! Records *reports*: replies to GETATTR, LOOKUP and READDIRPLUS, whose attributes the kernel may discard.

use std::sync::Weak;

use fs_core::attr::{Attr, FileKind};

use super::held::{Held, owner_of};
use super::size::SizeState;
use crate::coherence::cache::KernelCache;
use crate::coherence::kernel::Finding;
use crate::coherence::table::Inode;
use crate::kernel::{Errno, NodeId, requester};

impl Inode {
    /// Whether the kernel may act on outdated attributes. Only open files use `i_size`, and OPEN has a barrier.
    fn is_in_doubt(&self) -> bool {
        self.held.as_ref().is_some_and(|held| {
            self.is_open() && !held.size.is_settled() && !mutant!(SkipSizeBarrier)
                || held.access_confirmed < held.access_changes && !mutant!(SkipAccessBarrier)
        })
    }
}

impl KernelCache {
    /// Records an inode that the kernel has from an earlier daemon, with an unknown size, mode and owner.
    pub(in super::super) fn inherit(&self, node: NodeId, attr: &Attr) {
        self.report(node, attr, 1);
        self.with_held(node, |held| {
            held.size.doubt();
            held.is_owner_exact = false;
            held.access_changes += 1;
        });
    }

    pub(in super::super) fn with_held<T>(&self, node: NodeId, work: impl FnOnce(&mut Held) -> T) -> Option<T> {
        self.table.lock().inodes.get_mut(&node)?.held.as_mut().map(work)
    }

    /// Records a report. Call this before each reply that carries attributes which the kernel may discard. The reply
    /// gives the kernel `lookups` references.
    pub(in super::super) fn report(&self, node: NodeId, attr: &Attr, lookups: u64) {
        let (owner, probe) = (owner_of(attr), self.running_probe());
        let mut table = self.table.lock();
        table.confirm_access(requester::thread());
        let opens_unseen = table.omits_opens && attr.kind == FileKind::Regular;
        let inode = table.track(node);
        inode.opens_unseen = opens_unseen;
        inode.lookups += lookups;
        let held = inode.held.get_or_insert_with(|| Held {
            ino: attr.ino.get(),
            generation: 0,
            size: SizeState::new(attr.size_bytes),
            owner,
            is_owner_exact: true,
            permissions: attr.permissions,
            access_changes: 0,
            access_confirmed: 0,
            access_replied: 0,
            is_truncating: false,
            read_end: 0,
            mtime: attr.mtime,
            mtime_repeats: 0,
            barrier: Weak::new(),
            replies: 0,
            latest: None,
        });
        held.count_reply();
        // The kernel's root inode has generation 0.
        held.generation = if node == NodeId::ROOT { 0 } else { attr.generation };
        held.is_owner_exact &= held.owner == owner;
        held.note_access(attr);
        held.size.returned(requester::thread());
        if attr.kind == FileKind::Regular {
            held.size.report(attr.size_bytes);
            if let Some(file) = inode.file.as_mut().filter(|_| held.size.may_be_larger()) {
                file.note_shrinking(attr.size_bytes);
            }
        }
        if let Some(probe) = probe.filter(|probe| probe.node == node) {
            *probe.reported.lock() =
                Some(Finding { size: attr.size_bytes, owner, permissions: attr.permissions, ctime: attr.ctime });
        }
    }

    /// Records the attributes that `read` returns as a report, for a request that then enters the attribute barrier.
    /// The barrier's own probe reuses that result instead of awaiting `read`, unless another reply came in between.
    ///
    /// # Errors
    /// Those of `read`.
    pub(in super::super) async fn read_and_report(
        &self,
        node: NodeId,
        read: impl Future<Output = Result<Attr, Errno>>,
    ) -> Result<Attr, Errno> {
        let is_probe = self.serves_probe();
        let before = self.with_held(node, |held| (held.replies, held.latest.take_if(|_| is_probe)));
        let (replies, latest) = before.unwrap_or_default();
        let attr = match latest {
            Some(attr) => *attr,
            None => read.await?,
        };
        self.report(node, &attr, 0);
        let is_in_doubt = self.is_in_doubt(node);
        self.with_held(node, |held| {
            if held.replies == replies + 1 && is_in_doubt && !is_probe {
                held.latest = Some(Box::new(attr));
            }
        });
        Ok(attr)
    }

    /// Whether the kernel may act on outdated attributes, which a reply would change. That reply then needs a timeout
    /// of zero: the kernel marks attributes valid before it stores them, and reads both without a lock.
    pub(super) fn is_in_doubt(&self, node: NodeId) -> bool {
        self.table.lock().inodes.get(&node).is_some_and(|inode| inode.is_in_doubt())
    }
}
