//! Records *reports*: replies to GETATTR, LOOKUP and READDIRPLUS, whose attributes the kernel may discard.

use std::sync::Weak;

use fs_core::types::attr::{Attr, FileKind};
use fuse::{Errno, FuseNodeId, Requester};

use super::cached::{CachedAttributes, owner_of};
use super::size::SizeState;
use crate::coherence::cache::KernelCache;
use crate::coherence::kernel::{AttributeSnapshot, Shrinker};
use crate::coherence::table::CachedInode;

impl CachedInode {
    /// Whether the kernel may act on outdated attributes. Only open files use `i_size`, and OPEN has a barrier.
    fn may_be_stale(&self) -> bool {
        self.attributes.as_ref().is_some_and(|cached| {
            self.is_open() && !cached.size.is_settled() && !mutant!(SkipSizeBarrier)
                || cached.access_confirmed < cached.access_changes && !mutant!(SkipAccessBarrier)
        })
    }
}

impl KernelCache {
    /// Records an inode that the kernel has from an earlier daemon, with an unknown size, mode and owner.
    pub(in super::super) fn inherit(&self, requester: &Requester, node: FuseNodeId, attr: &Attr) {
        self.report(requester, node, attr, 1);
        self.with_attributes(node, |cached| {
            cached.size.mark_uncertain();
            cached.is_owner_exact = false;
            cached.access_changes += 1;
        });
    }

    pub(in super::super) fn with_attributes<T>(
        &self,
        node: FuseNodeId,
        work: impl FnOnce(&mut CachedAttributes) -> T,
    ) -> Option<T> {
        self.table.lock().inodes.get_mut(&node)?.attributes.as_mut().map(work)
    }

    /// Records a report. Call this before each reply that carries attributes which the kernel may discard. The reply
    /// gives the kernel `lookups` references.
    pub(in super::super) fn report(&self, requester: &Requester, node: FuseNodeId, attr: &Attr, lookups: u64) {
        self.record_report(requester, node, attr, lookups, true);
    }

    /// As [`KernelCache::report`]. Unless `may_resize`, the kernel is made to discard a new size of an open file.
    pub(in super::super) fn record_report(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        attr: &Attr,
        lookups: u64,
        may_resize: bool,
    ) {
        let owner = owner_of(attr);
        let probe = self.running_probe(requester);
        let mut table = self.table.lock();
        table.confirm_replacement(requester.thread);
        let omits_opens = table.omits_opens && attr.kind == FileKind::Regular;
        let inode = table.track(node);
        inode.omits_opens = omits_opens;
        inode.lookups += lookups;
        let cached = inode.attributes.get_or_insert_with(|| CachedAttributes {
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
            is_directory: false,
            created: None,
        });
        cached.count_reply();
        cached.is_directory = attr.kind == FileKind::Directory;
        // The kernel's root inode has generation 0.
        cached.generation = if node == FuseNodeId::ROOT { 0 } else { attr.generation };
        cached.is_owner_exact &= cached.owner == owner;
        cached.note_access(attr);
        cached.size.note_new_call(requester.thread);
        if attr.kind == FileKind::Regular {
            cached.size.report(attr.size_bytes);
            if let Some(file) = inode.file.as_mut().filter(|_| may_resize && cached.size.may_be_larger()) {
                let shrinker = probe.as_deref().map_or(Shrinker::Thread(requester.thread), Shrinker::of_probe);
                file.note_shrinking(requester, attr.size_bytes, shrinker);
            }
        }
        if let Some(probe) = probe.filter(|probe| probe.node == node) {
            *probe.reported.lock() = Some(AttributeSnapshot {
                size: attr.size_bytes,
                owner,
                permissions: attr.permissions,
                ctime: attr.ctime,
            });
        }
    }

    /// Records the attributes that `read` returns as a report, for a request that then enters the attribute barrier.
    /// The barrier's own probe reuses that result instead of awaiting `read`, unless another reply came in between.
    ///
    /// # Errors
    /// Those of `read`.
    pub(in super::super) async fn read_and_report(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        read: impl Future<Output = Result<Attr, Errno>>,
    ) -> Result<Attr, Errno> {
        let is_probe = self.serves_probe(requester);
        let before = self.with_attributes(node, |cached| (cached.replies, cached.latest.take_if(|_| is_probe)));
        let (replies, latest) = before.unwrap_or_default();
        let attr = match latest {
            Some(attr) => *attr,
            None => read.await?,
        };
        self.report(requester, node, &attr, 0);
        let may_be_stale = self.may_be_stale(node);
        self.with_attributes(node, |cached| {
            if cached.replies == replies + 1 && may_be_stale && !is_probe {
                cached.latest = Some(Box::new(attr));
            }
        });
        Ok(attr)
    }

    /// Whether the kernel may act on outdated attributes, which a reply would change. That reply then needs a timeout
    /// of zero: the kernel marks attributes valid before it stores them, and reads both without a lock.
    pub(super) fn may_be_stale(&self, node: FuseNodeId) -> bool {
        self.table.lock().inodes.get(&node).is_some_and(|inode| inode.may_be_stale())
    }
}
