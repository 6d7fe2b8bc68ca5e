//! Records *reports*: replies to GETATTR, LOOKUP and READDIRPLUS, whose attributes the kernel may discard.

use std::sync::{Arc, Weak};

use fs_core::error::FsError;
use fs_core::types::attr::{Attr, FileKind};
use fuse::{Errno, FuseNodeId, Requester};

use super::cached::{CachedAttributes, owner_of};
use crate::coherence::cache::KernelCache;
use crate::coherence::file::File;
use crate::coherence::table::CachedInode;

impl CachedInode {
    /// Whether the kernel may act on outdated attributes.
    fn may_be_stale(&self) -> bool {
        self.attributes.as_ref().is_some_and(|cached| {
            self.file.uses_excess() && !mutant!(SkipSizeBarrier)
                || cached.access_confirmed < cached.access_changes && !mutant!(SkipAccessBarrier)
        })
    }
}

impl KernelCache {
    /// Records an inode that the kernel has from an earlier daemon, with an unknown size, mode and owner.
    pub(in super::super) fn inherit(&self, requester: &Requester, node: FuseNodeId, attr: &Attr) {
        self.report(requester, node, attr, 1);
        self.with_file(node, |file| file.size.forget());
        self.with_attributes(node, |cached| {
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
        let owner = owner_of(attr);
        let probe = self.running_probe(requester);
        let mut table = self.table.lock();
        table.confirm_replacement(requester.thread);
        let omits_opens = table.omits_opens && attr.kind == FileKind::Regular;
        let inode = table.track(node);
        inode.lookups += lookups;
        let (is_new, is_known) = (inode.attributes.is_none(), inode.lookups > 0);
        let cached = inode.attributes.get_or_insert_with(|| CachedAttributes {
            ino: attr.ino.get(),
            generation: 0,
            owner,
            is_owner_exact: true,
            permissions: attr.permissions,
            links: attr.nlink,
            block_size_bytes: attr.block_size_bytes,
            access_changes: 0,
            access_confirmed: 0,
            access_replied: 0,
            mtime: attr.mtime,
            discards: 0,
            barrier: Weak::new(),
            replies: 0,
            latest: None,
            is_directory: false,
            is_unreachable: false,
            created: None,
        });
        cached.count_reply();
        cached.is_directory = attr.kind == FileKind::Directory;
        // The kernel's root inode has generation 0.
        cached.generation = if node == FuseNodeId::ROOT { 0 } else { attr.generation };
        cached.is_owner_exact &= cached.owner == owner;
        cached.note_access(attr);
        if let Some(probe) = probe.filter(|probe| probe.node == node) {
            probe.note_reported(attr);
        }
        table.with_file(node, |file| {
            if is_new {
                file.size.instantiate(attr.size_bytes);
            }
            file.set_always_open(omits_opens && is_known);
            file.size.note_new_call(requester.thread);
            // The size in a directory entry may be outdated, so it counts only until the next OPEN has read it again.
            if lookups > 0 && !file.is_open() && attr.kind == FileKind::Regular {
                file.observe(file.size.sample(), attr.size_bytes);
            }
        });
    }

    /// Records the attributes that `read` returns as a report, and raises the size of an open file. The probe of the
    /// attribute barrier reuses that result instead of calling `read`, unless another reply came in between.
    ///
    /// # Errors
    /// Those of `read`; the requester was killed.
    pub(in super::super) async fn read_and_report<F: Future<Output = Result<Attr, FsError>>>(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        read: impl Fn() -> F,
    ) -> Result<Attr, Errno> {
        let is_probe = self.serves_probe(requester);
        let (mut attr, replies) = loop {
            let sample = self.file(node, |file| file.size.sample());
            let before = self.with_attributes(node, |cached| (cached.replies, cached.latest.take_if(|_| is_probe)));
            let (replies, latest) = before.unwrap_or_default();
            let attr = match latest {
                Some(attr) => *attr,
                None => read().await?,
            };
            if attr.kind != FileKind::Regular || self.with_file(node, |file| file.observe(sample, attr.size_bytes)) {
                break (attr, replies);
            }
        };
        if is_probe {
            attr.size_bytes = attr.size_bytes.min(self.file(node, File::floor));
        }
        self.report(requester, node, &attr, 0);
        let may_be_stale = self.may_be_stale(node);
        self.with_attributes(node, |cached| {
            if cached.replies == replies + 1 && may_be_stale && !is_probe {
                cached.latest = Some(Box::new(attr));
            }
        });
        if self.is_open(node) {
            self.raise(requester, node).await;
        }
        Ok(attr)
    }

    /// Whether the kernel may act on outdated attributes, which a reply would change. That reply then needs a timeout
    /// of zero: the kernel marks attributes valid before it stores them, and reads both without a lock.
    pub(super) fn may_be_stale(&self, node: FuseNodeId) -> bool {
        self.table.lock().inodes.get(&node).is_some_and(|inode| inode.may_be_stale())
    }
}
