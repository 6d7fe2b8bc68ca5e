//! Records *updates*: requests, such as WRITE and SETATTR, whose reply the kernel always applies to its attributes.

use std::sync::Arc;
use std::time::Duration;

use fs_core::types::attr::{Attr, FileKind, SetAttr};
use fuse::{Attributes, Entry, Errno, FuseNodeId, Process, Requester};

use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::file::{CallKind, Sample, SizeEffect, Task};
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
        if self.file(node).size.is_replacing() {
            self.with_file(node, |file| file.size.note_new_call(thread));
        }
    }
}

/// An update in progress: a request whose reply the kernel always applies to `i_size`. Drop it just before the reply.
#[derive(Debug)]
pub(crate) struct UpdateGuard<'a> {
    cache: &'a Arc<KernelCache>,
    node: FuseNodeId,
    /// `None`: the request may not hold the inode lock.
    pub(in super::super) kind: Option<CallKind>,
    pub(in super::super) before: Sample,
    /// Stays `None` if the request fails.
    pub(in super::super) effect: Option<SizeEffect>,
    /// The update may change more than the timestamps.
    is_visible: bool,
}

impl UpdateGuard<'_> {
    /// Records that the request has succeeded, and returns the attributes for its reply. The kernel applies all of
    /// them.
    async fn replace_with(mut self, requester: &Requester, mut attr: Attr) -> Attr {
        let (cache, node) = (self.cache, self.node);
        if attr.kind == FileKind::Regular {
            attr.size_bytes = cache.size_for_replacement(requester, node, attr.size_bytes).await;
        }
        let change = cache.with_attributes(node, |cached| {
            cached.note_access(&attr);
            (cached.mtime, cached.is_owner_exact, cached.access_replied) = (attr.mtime, true, cached.access_changes);
            cached.access_changes
        });
        if let Some(change) = change.filter(|_| requester.thread != 0) {
            let threads = &mut cache.table.lock().attributes.unapplied;
            if threads.len() >= THREADS_MAX {
                threads.clear();
            }
            threads.insert(requester.thread, (node, change));
        }
        // No call acts on the size of another kind of inode.
        let size = if attr.kind == FileKind::Regular { attr.size_bytes } else { cache.file(node, |it| it.size.high()) };
        self.effect = Some(SizeEffect::Exactly(size));
        attr
    }
}

impl Drop for UpdateGuard<'_> {
    fn drop(&mut self) {
        let mut table = self.cache.table.lock();
        if self.is_visible {
            table.end_update(self.node);
        }
        if let Some(cached) = table.inodes.get_mut(&self.node).and_then(|inode| inode.attributes.as_mut()) {
            cached.count_reply();
            cached.discards = 0;
        }
        let is_awaited = table.with_file(self.node, |file| {
            match self.kind {
                Some(_) => file.size.reply(self.effect),
                None => file.end(Task::DirectWrite),
            }
            file.runs(Task::Demotion) || file.size.has_excess()
        });
        drop(table);
        if is_awaited {
            self.cache.changed.notify_waiters();
        }
    }
}

impl KernelCache {
    /// Begins a request that may extend the file to `end`. With a `kind`, it holds the kernel's inode lock.
    pub(in super::super) fn begin_update(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        kind: Option<CallKind>,
        end: u64,
    ) -> UpdateGuard<'_> {
        let mut table = self.table.lock();
        let size = &table.file(node).size;
        let may_be_awaited = kind == Some(CallKind::Truncate) || size.keeps_glock() || size.replacement().is_some();
        table.confirm_replacement(requester.thread);
        let (is_visible, before) = table.with_file(node, |file| {
            match kind {
                Some(kind) => file.size.begin(requester.thread, kind),
                None => file.begin(Task::DirectWrite),
            }
            (end > file.size.high(), file.size.sample())
        });
        let is_cached = is_visible && table.begin_update(node) && !mutant!(KeepAttributesInUpdate);
        drop(table);
        if may_be_awaited {
            self.changed.notify_waiters();
        }
        if is_cached
            && self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(node))
            && let Some(timeout) = self.table.lock().timeout(node)
        {
            timeout.clear();
        }
        UpdateGuard { cache: self, node, kind, before, effect: None, is_visible }
    }
}

impl Coherence {
    /// Begins a SETATTR, a LINK or a CREATE of an existing file: the kernel applies their replies unconditionally.
    pub(crate) fn replace_attributes(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        kind: CallKind,
    ) -> Replacement<'_> {
        let update = self.shared().map(|cache| cache.begin_update(requester, node, Some(kind), u64::MAX));
        Replacement { coherence: self, update }
    }

    /// As [`Coherence::replace_attributes`], for a SETATTR with a size. [`Replacement::end_truncation`] must follow.
    pub(crate) async fn begin_truncation(&self, requester: &Requester, node: FuseNodeId) -> Replacement<'_> {
        let replacement = self.replace_attributes(requester, node, CallKind::Truncate);
        if let Some(cache) = self.shared() {
            cache.yield_to_demotion(node).await;
            if mutant!(SlowTruncation) {
                cache.clock.sleep(SHORT * 10).await;
            }
        }
        replacement
    }

    /// Prepares a truncation that the filesystem has refused with `SizeCached`.
    ///
    /// # Errors
    /// The requester was killed.
    pub(crate) async fn prepare_truncation(&self, node: FuseNodeId) -> Result<(), Errno> {
        self.shared().ok_or(Errno::IO)?.await_peers(node).await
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
    /// Passes the result of a truncation to the peers. `size` is `None` if it has failed.
    pub(crate) async fn end_truncation(&self, size: Option<u64>) {
        if let Some(update) = &self.update {
            update.cache.end_truncation(update.node, update.before, size).await;
        }
    }

    /// Builds the reply to SETATTR.
    pub(crate) async fn into_attributes(self, requester: &Requester, attr: Attr) -> Attributes {
        let attr = match self.update {
            Some(update) => update.replace_with(requester, attr).await,
            None => attr,
        };
        let limit = self.coherence.shared().filter(|_| mutant!(CacheReplacement));
        Attributes { attr, valid: limit.map_or(self.coherence.plain_timeout(), |cache| cache.timeout_limit()) }
    }

    /// Builds the reply to LINK or CREATE. It consumes a reference to the inode.
    pub(crate) async fn into_entry(self, requester: &Requester, attr: Attr) -> Entry {
        let entry = self.coherence.entry(requester, attr, Ticket::default(), Duration::ZERO);
        Entry { attr: self.into_attributes(requester, entry.attr).await.attr, ..entry }
    }
}
