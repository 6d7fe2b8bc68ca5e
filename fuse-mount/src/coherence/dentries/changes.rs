//! Keeps the dentry records correct across local creates, links, removals and renames.
//!
//! The kernel changes its dentries itself, at an unknown time after the reply. A peer can take the directory's glock in
//! between.

use std::sync::Arc;

use fuse::{FuseNodeId, Requester};

use super::directory::{DentryRecord, ReplyEffect, UnappliedChange};
use super::state::DentryKey;
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::glock_history::Ticket;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::CacheTime;
use crate::takeover::StoredDentry;

/// A directory entry that a local change involves. Its record is moved here from the directory for that time.
#[derive(Debug)]
pub(super) struct ChangingEntry<'a> {
    pub(super) parent: FuseNodeId,
    pub(super) name: &'a [u8],
    pub(super) record: Option<DentryRecord>,
}

impl CacheTable {
    /// Records that `thread` begins to change `entries`, holding the inode locks of their directories. Returns the
    /// ticket for `end_change`, or `None` if a record may be outdated already.
    pub(super) fn begin_change(
        &mut self,
        entries: &mut [ChangingEntry<'_>],
        thread: u32,
        now: CacheTime,
    ) -> Option<Ticket> {
        let ticket = self.tick();
        // The thread's next lookup of a file belongs to another system call.
        self.dentries.lookups.clear(thread, now);
        for entry in entries.iter_mut() {
            let directory = self.track_directory(entry.parent);
            entry.record = directory.records.remove(entry.name).filter(|record| record.is_live(now));
            let is_negative = entry.record.as_ref().is_some_and(|record| record.target.is_none());
            directory.negatives = directory.negatives.saturating_sub(is_negative.into());
            // A rename puts its dentry back into the cache, even if a lookup has dropped it.
            if let Some(record) = &mut entry.record {
                record.is_usable = true;
            }
            directory.changing.extend(entry.record.clone().map(|record| (entry.name.into(), record)));
            // The inode lock proves that the earlier replies are applied, except those to revalidations.
            directory.appliers.retain(|other, applier| *other != thread && applier.effect == ReplyEffect::Renewing);
        }
        let expiry = entries.iter().filter_map(|entry| Some(entry.record.as_ref()?.expiry)).max();
        for entry in entries.iter() {
            let directory = self.track_directory(entry.parent);
            directory.changes += 1;
            directory.changed = Some((ticket, now));
            directory.unapplied = expiry.map(|expiry| UnappliedChange { thread, expiry });
            directory.outdate_readdir_cache();
        }
        let is_checked = |entry: &ChangingEntry<'_>| !self.is_unchecked(entry.parent);
        entries.iter().all(is_checked).then_some(ticket)
    }

    /// Ends a change. `entries` has the records of the dentries that the kernel keeps. Returns the directories whose
    /// attributes must be invalidated before the reply.
    pub(super) fn end_change(
        &mut self,
        entries: &[ChangingEntry<'_>],
        began: Option<Ticket>,
        now: CacheTime,
    ) -> Vec<FuseNodeId> {
        let is_held = |entry: &ChangingEntry<'_>| began.is_some_and(|began| self.is_held_since(entry.parent, began));
        let are_current = entries.iter().all(is_held);
        let ticket = self.tick();
        let mut unchecked = Vec::new();
        for entry in entries {
            let Some(directory) = self.directory_mut(entry.parent) else { continue };
            directory.changes = directory.changes.saturating_sub(1);
            directory.changed = Some((ticket, now));
            directory.changing.clear();
            let Some(record) = &entry.record else { continue };
            directory.records.insert(entry.name.into(), record.clone());
            self.note_dentry(entry.parent, record.target);
            if !are_current {
                self.note_glock_loss(entry.parent, now);
                unchecked.push(entry.parent);
            }
        }
        unchecked
    }

    fn note_removal(&mut self, parent: FuseNodeId, name: &[u8]) {
        if let Some(directory) = self.directory_mut(parent) {
            name.clone_into(&mut directory.last_unlinked);
        }
    }

    fn was_removed_last(&self, parent: FuseNodeId, name: &[u8]) -> bool {
        self.directory(parent).is_some_and(|directory| directory.last_unlinked == name)
    }

    /// Whether the kernel may not have applied the last local change of `node`.
    pub(in super::super) fn has_unapplied_change(&self, node: FuseNodeId, now: CacheTime) -> bool {
        self.directory(node).and_then(|directory| directory.live_unapplied(now)).is_some()
    }
}

impl Coherence {
    /// Begins a local change of directory entries. Dropping the result ends it, which must precede the reply.
    pub(crate) fn begin_change<'a, const N: usize>(
        &'a self,
        requester: &'a Requester,
        entries: [DentryKey<'a>; N],
    ) -> EntryChange<'a, N> {
        let mut entries = entries.map(|(parent, name)| ChangingEntry { parent, name, record: None });
        let begin =
            |cache: &Arc<KernelCache>| cache.table.lock().begin_change(&mut entries, requester.thread, cache.now());
        let began = self.shared().and_then(begin);
        let has_dentry = entries.iter().any(|entry| entry.record.is_some());
        let stored = entries.each_ref().map(|entry| entry.record.as_ref()?.stored.clone());
        EntryChange { coherence: self, requester, began, entries, stored, has_dentry, has_succeeded: false }
    }

    /// Whether this node has just removed a file of this name, as a database does with its rollback journal.
    pub(crate) fn is_recreated(&self, parent: FuseNodeId, name: &[u8]) -> bool {
        self.shared().is_some_and(|cache| cache.table.lock().was_removed_last(parent, name))
    }
}

/// A local change of directory entries. Unless one of its methods is called, the change counts as failed.
pub(crate) struct EntryChange<'a, const N: usize> {
    coherence: &'a Coherence,
    requester: &'a Requester,
    entries: [ChangingEntry<'a>; N],
    began: Option<Ticket>,
    /// Keeps these dentries in the ledger until the reply, because the kernel keeps them if the daemon exits before
    /// that.
    stored: [Option<Arc<StoredDentry>>; N],
    has_dentry: bool,
    has_succeeded: bool,
}

impl EntryChange<'_, 1> {
    /// Records that the entry was created or removed, which ends the timeout of its dentry.
    pub(crate) fn succeeded(mut self) {
        self.entries[0].record = None;
        self.has_succeeded = true;
    }

    /// As `succeeded`, for UNLINK.
    pub(crate) fn unlinked(self) {
        if let (Some(cache), [entry]) = (self.coherence.shared(), &self.entries) {
            cache.table.lock().note_removal(entry.parent, entry.name);
        }
        self.succeeded();
    }

    /// As `succeeded`, for RMDIR.
    pub(crate) fn removed_directory(self) {
        if let (Some(cache), [entry]) = (self.coherence.shared(), &self.entries) {
            cache.table.lock().dentries.locations.clear(&(entry.parent, entry.name.to_vec()));
        }
        self.succeeded();
    }
}

impl EntryChange<'_, 2> {
    /// Records that the first entry has replaced the second, or that the two were exchanged. A moved dentry keeps its
    /// timeout.
    pub(crate) fn renamed(mut self, is_exchange: bool) {
        self.has_succeeded = true;
        let [source, target] = &mut self.entries;
        let replaced = std::mem::replace(&mut target.record, source.record.take());
        source.record = replaced.filter(|_| is_exchange);
        target.record.take_if(|_| mutant!(LoseRenamedRecord));
        for ChangingEntry { parent, name, record } in [&mut *source, &mut *target] {
            if let Some(it) = record.as_mut() {
                it.stored = it.stored.take().and_then(|old| old.copy_to((*parent, name)));
            }
        }
        if let Some(cache) = self.coherence.shared() {
            let [source, target] = [source, target].map(|entry| (entry.parent, entry.name.to_vec()));
            cache.table.lock().dentries.locations.note_rename(source, target, is_exchange);
        }
    }
}

impl<const N: usize> Drop for EntryChange<'_, N> {
    fn drop(&mut self) {
        if let Some(cache) = self.coherence.shared() {
            // A failed request may still have changed the directory.
            let began = self.began.filter(|_| self.has_succeeded);
            let now = cache.now();
            let mut table = cache.table.lock();
            let unsent = self.entries.each_ref().map(|entry| {
                Some(table.directory_mut(entry.parent).filter(|_| self.has_dentry)?.note_applier(
                    self.requester,
                    ReplyEffect::Locked,
                    now,
                ))
            });
            let unchecked = table.end_change(&self.entries, began, now);
            drop(table);
            self.requester.keep_until_reply(Box::new((unsent, self.stored.each_mut().map(Option::take))));
            for node in unchecked {
                self.coherence.invalidate_attributes(node);
            }
        }
    }
}
