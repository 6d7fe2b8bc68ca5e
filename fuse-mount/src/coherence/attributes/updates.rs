//! Records *updates*: requests, such as WRITE and SETATTR, whose reply the kernel always applies to its attributes.

use std::time::Duration;

use fs_core::attr::{Attr, SetAttr};

use super::held::Held;
use super::size::Effect;
use super::state::Timeout;
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::grant::Ticket;
use crate::coherence::table::Table;
use crate::coherence::timeouts::SHORT;
use crate::kernel::{Attributes, Entry, Errno, NodeId, Process, requester};

/// Limits `unapplied_access`. When it is full it is cleared, and probes confirm those changes of mode or owner instead.
const THREADS_MAX: usize = 4096;

impl Table {
    /// Records that `thread` has sent a new request, so the kernel has applied the mode and owner in its last reply.
    pub(super) fn confirm_access(&mut self, thread: u32) {
        if let Some((node, change)) = self.attributes.unapplied_access.remove(&thread)
            && let Some(held) = self.inodes.get_mut(&node).and_then(|inode| inode.held.as_mut())
            && held.access_replied == change
        {
            held.access_confirmed = held.access_confirmed.max(change);
        }
    }
}

/// An update in progress: a request whose reply the kernel always applies to `i_size`. Drop it just before the reply.
#[derive(Debug)]
pub(crate) struct Updating<'a> {
    cache: &'a KernelCache,
    node: NodeId,
    id: u64,
    effect: Option<Effect>,
    is_truncation: bool,
    /// The update may change more than the timestamps.
    is_visible: bool,
}

impl Updating<'_> {
    /// Marks the request as one that sets the size.
    pub(crate) fn truncates(&mut self) {
        self.is_truncation = self.cache.with_held(self.node, |held| held.is_truncating = true).is_some();
    }

    /// Records that the request succeeded with `effect`. Without this call, it counts as failed, which can make the
    /// size uncertain.
    pub(crate) fn succeeded(mut self, effect: Effect) {
        self.effect = Some(effect);
    }

    /// Records that the request succeeded, and that the kernel will apply all of `attr`.
    pub(crate) fn replies_with(self, attr: &Attr) {
        let change = self.cache.with_held(self.node, |held| {
            held.note_access(attr);
            (held.is_owner_exact, held.access_replied) = (true, held.access_changes);
            (held.access_confirmed < held.access_changes).then_some(held.access_changes)
        });
        if let Some(change) = change.flatten().filter(|_| requester::thread() != 0) {
            let threads = &mut self.cache.table.lock().attributes.unapplied_access;
            if threads.len() >= THREADS_MAX {
                threads.clear();
            }
            threads.insert(requester::thread(), (self.node, change));
        }
        self.succeeded(Effect::Exactly(attr.size_bytes));
    }
}

impl Drop for Updating<'_> {
    fn drop(&mut self) {
        if self.is_visible {
            self.cache.table.lock().end_update(self.node);
        }
        self.cache.with_held(self.node, |held| {
            held.count_reply();
            held.is_truncating &= !self.is_truncation;
            held.size.reply(self.id, self.effect, self.cache.now());
        });
    }
}

impl KernelCache {
    /// Begins a request that holds the kernel's inode lock, and whose reply will have at most `effect`.
    pub(in super::super) fn update(&self, node: NodeId, effect: Effect) -> Updating<'_> {
        let (thread, sequence) = (requester::thread(), requester::intent().sequence);
        self.table.lock().confirm_access(thread);
        let begin = |held: &mut Held| (held.size.begin(thread, sequence, effect), held.size.pending_change().is_some());
        let (id, is_visible) = self.with_held(node, begin).unwrap_or_default();
        let is_cached = is_visible && self.table.lock().begin_update(node) && !mutant!(KeepAttributesInUpdate);
        if is_cached && self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(node)) {
            self.table.lock().timeout(node).into_iter().for_each(Timeout::clear);
        }
        Updating { cache: self, node, id, effect: None, is_truncation: false, is_visible }
    }

    pub(in super::super) fn is_replacing(&self, node: NodeId) -> bool {
        self.with_held(node, |held| held.size.is_replacing()) == Some(true)
    }

    pub(in super::super) fn is_truncating(&self, node: NodeId) -> bool {
        self.with_held(node, |held| held.is_truncating) == Some(true)
    }
}

impl Coherence {
    /// Begins a SETATTR, a LINK or a CREATE of an existing file: the kernel applies their replies unconditionally.
    pub(crate) fn replace_attributes(&self, node: NodeId) -> Replacement<'_> {
        Replacement { coherence: self, updating: self.shared().map(|cache| cache.update(node, Effect::Unknown)) }
    }

    /// Whether a SETATTR is the kernel's reaction to a failed write, and must not be executed.
    ///
    /// # Errors
    /// `EINTR` if the daemon cannot tell. The kernel ignores that, and a process repeats its call.
    pub(crate) async fn is_kernel_truncation(
        &self,
        node: NodeId,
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
    updating: Option<Updating<'a>>,
}

impl Replacement<'_> {
    /// Marks the request as one that sets the size.
    pub(crate) async fn truncates(&mut self) {
        self.updating.iter_mut().for_each(Updating::truncates);
        if let Some(cache) = self.coherence.shared().filter(|_| mutant!(SlowTruncation)) {
            cache.clock.sleep(SHORT * 10).await;
        }
    }

    /// Builds the reply to SETATTR.
    pub(crate) fn attributes(self, attr: Attr) -> Attributes {
        if let Some(updating) = self.updating {
            updating.replies_with(&attr);
        }
        let limit = self.coherence.shared().filter(|_| mutant!(CacheReplacement));
        Attributes { attr, valid: limit.map_or(self.coherence.plain_timeout(), |cache| cache.timeout_limit()) }
    }

    /// Builds the reply to LINK or CREATE. It consumes a reference to the inode.
    pub(crate) fn entry(self, attr: Attr) -> Entry {
        let entry = self.coherence.entry(attr, Ticket::default(), Duration::ZERO);
        self.attributes(attr);
        entry
    }
}
