//! Records *updates*: requests, such as WRITE and SETATTR, whose reply the kernel always applies to its attributes.

use std::time::Duration;

use fs_core::types::attr::{Attr, SetAttr};
use fuse::{Attributes, Entry, Errno, FuseNodeId, Process, Requester};

use super::cached::CachedAttributes;
use super::size::SizeEffect;
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::glock_history::Ticket;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::SHORT;

/// Limits `unapplied`. When it is full it is cleared, and probes confirm those updates instead.
const THREADS_MAX: usize = 4096;

impl CacheTable {
    /// Records that `thread` has sent a new request, so the kernel has applied the attributes in its last reply.
    pub(super) fn confirm_replacement(&mut self, thread: u32) {
        let Some((node, change)) = self.attributes.unapplied.remove(&thread) else { return };
        let Some(cached) = self.inodes.get_mut(&node).and_then(|inode| inode.attributes.as_mut()) else { return };
        if cached.access_replied == change {
            cached.access_confirmed = cached.access_confirmed.max(change);
        }
        // While the update counts as pending, no probe can confirm a later change of the mode, such as that by an ACL.
        if cached.size.is_replacing() {
            cached.size.note_new_call(thread);
        }
    }
}

/// An update in progress: a request whose reply the kernel always applies to `i_size`. Drop it just before the reply.
#[derive(Debug)]
pub(crate) struct UpdateGuard<'a> {
    cache: &'a KernelCache,
    node: FuseNodeId,
    id: u64,
    effect: Option<SizeEffect>,
    is_truncation: bool,
    /// The update may change more than the timestamps.
    is_visible: bool,
}

impl UpdateGuard<'_> {
    /// Marks the request as one that sets the size.
    pub(crate) fn mark_truncation(&mut self) {
        self.is_truncation = self.cache.with_attributes(self.node, |cached| cached.is_truncating = true).is_some();
    }

    /// Records that the request succeeded with `effect`. Without this call, it counts as failed, which can make the
    /// size uncertain.
    pub(crate) fn succeeded(mut self, effect: SizeEffect) {
        self.effect = Some(effect);
    }

    /// Records that the request succeeded, and that the kernel will apply all of `attr`.
    pub(crate) fn replies_with(self, requester: &Requester, attr: &Attr) {
        let change = self.cache.with_attributes(self.node, |cached| {
            cached.note_access(attr);
            cached.is_owner_exact = true;
            cached.access_replied = cached.access_changes;
            cached.access_changes
        });
        if let Some(change) = change.filter(|_| requester.thread != 0) {
            let threads = &mut self.cache.table.lock().attributes.unapplied;
            if threads.len() >= THREADS_MAX {
                threads.clear();
            }
            threads.insert(requester.thread, (self.node, change));
        }
        self.succeeded(SizeEffect::Exactly(attr.size_bytes));
    }
}

impl Drop for UpdateGuard<'_> {
    fn drop(&mut self) {
        if self.is_visible {
            self.cache.table.lock().end_update(self.node);
        }
        self.cache.with_attributes(self.node, |cached| {
            cached.count_reply();
            cached.is_truncating &= !self.is_truncation;
            cached.size.reply(self.id, self.effect, self.cache.now());
        });
    }
}

impl KernelCache {
    /// Begins a request that holds the kernel's inode lock, and whose reply will have at most `effect`.
    pub(in super::super) fn begin_update(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        effect: SizeEffect,
    ) -> UpdateGuard<'_> {
        let thread = requester.thread;
        let sequence = requester.intent.sequence;
        self.table.lock().confirm_replacement(thread);
        let begin = |cached: &mut CachedAttributes| {
            (cached.size.begin(thread, sequence, effect), cached.size.pending_change().is_some())
        };
        let (id, is_visible) = self.with_attributes(node, begin).unwrap_or_default();
        let is_cached = is_visible && self.table.lock().begin_update(node) && !mutant!(KeepAttributesInUpdate);
        if is_cached
            && self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(node))
            && let Some(timeout) = self.table.lock().timeout(node)
        {
            timeout.clear();
        }
        UpdateGuard { cache: self, node, id, effect: None, is_truncation: false, is_visible }
    }

    pub(in super::super) fn is_replacing(&self, node: FuseNodeId) -> bool {
        self.with_attributes(node, |cached| cached.size.is_replacing()) == Some(true)
    }

    pub(in super::super) fn is_truncating(&self, node: FuseNodeId) -> bool {
        self.with_attributes(node, |cached| cached.is_truncating) == Some(true)
    }
}

impl Coherence {
    /// Begins a SETATTR, a LINK or a CREATE of an existing file: the kernel applies their replies unconditionally.
    pub(crate) fn replace_attributes(&self, requester: &Requester, node: FuseNodeId) -> Replacement<'_> {
        Replacement {
            coherence: self,
            update: self.shared().map(|cache| cache.begin_update(requester, node, SizeEffect::Unknown)),
        }
    }

    /// Whether a SETATTR is the kernel's reaction to a failed write, and must not be executed.
    ///
    /// # Errors
    /// `EINTR` if the daemon cannot tell. The kernel ignores that, and a process repeats its call.
    pub(crate) async fn is_kernel_truncation(
        &self,
        node: FuseNodeId,
        change: &SetAttr,
        process: Process,
    ) -> Result<bool, Errno> {
        match self.kernel.get().filter(|_| self.failed_writes.is_expected(node, change, process)) {
            Some(kernel) => kernel.truncates_in_write(process.pid).await.ok_or(Errno::INTR),
            None => Ok(false),
        }
    }
}

/// A request whose reply replaces the kernel's attributes.
pub(crate) struct Replacement<'a> {
    coherence: &'a Coherence,
    update: Option<UpdateGuard<'a>>,
}

impl Replacement<'_> {
    /// Marks the request as one that sets the size.
    pub(crate) async fn mark_truncation(&mut self) {
        if let Some(guard) = &mut self.update {
            guard.mark_truncation();
        }
        if let Some(cache) = self.coherence.shared().filter(|_| mutant!(SlowTruncation)) {
            cache.clock.sleep(SHORT * 10).await;
        }
    }

    /// Builds the reply to SETATTR.
    pub(crate) fn into_attributes(self, requester: &Requester, attr: Attr) -> Attributes {
        if let Some(update) = self.update {
            update.replies_with(requester, &attr);
        }
        let limit = self.coherence.shared().filter(|_| mutant!(CacheReplacement));
        Attributes { attr, valid: limit.map_or(self.coherence.plain_timeout(), |cache| cache.timeout_limit()) }
    }

    /// Builds the reply to LINK or CREATE. It consumes a reference to the inode.
    pub(crate) fn into_entry(self, requester: &Requester, attr: Attr) -> Entry {
        let reply = self.coherence.entry(requester, attr, Ticket::default(), Duration::ZERO);
        self.into_attributes(requester, attr);
        reply
    }
}
