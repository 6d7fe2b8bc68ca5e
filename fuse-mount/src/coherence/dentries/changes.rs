//! Keeps the dentry records correct across local creates, links, removals and renames.
//!
//! The kernel changes its dentries itself, at an unknown time after the reply. A peer can take the directory's glock in
//! between.

use std::sync::Arc;

use super::directory::{Record, Unapplied};
use super::state::Name;
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::grant::Ticket;
use crate::coherence::table::Table;
use crate::coherence::timeouts::Time;
use crate::kernel::{NodeId, requester};
use crate::takeover::StoredDentry;

/// A directory entry that a local change involves. Its record is moved here from the directory for that time.
#[derive(Debug)]
pub(super) struct HeldName<'a> {
    pub(super) parent: NodeId,
    pub(super) name: &'a [u8],
    pub(super) record: Option<Record>,
}

impl Table {
    /// Records that `thread` begins to change `entries`, holding the inode locks of their directories. Returns the
    /// ticket for `end_change`, or `None` if a record may be outdated already.
    pub(super) fn begin_change(&mut self, names: &mut [HeldName<'_>], thread: u32, now: Time) -> Option<Ticket> {
        let ticket = self.tick();
        self.end_lookups(thread);
        for held in names.iter_mut() {
            let directory = self.named_directory(held.parent);
            held.record = directory.records.remove(held.name).filter(|record| record.is_live(now));
            let is_negative = held.record.as_ref().is_some_and(|record| record.target.is_none());
            directory.negatives = directory.negatives.saturating_sub(is_negative.into());
            directory.taken.extend(held.record.clone().map(|record| (held.name.into(), record)));
            directory.appliers.clear();
        }
        let expiry = names.iter().filter_map(|held| Some(held.record.as_ref()?.expiry)).max();
        for held in names.iter() {
            let directory = self.named_directory(held.parent);
            directory.changes += 1;
            directory.changed = Some((ticket, now));
            directory.unapplied = expiry.map(|expiry| Unapplied { thread, expiry });
            directory.outdate_listing();
        }
        let is_checked = |held: &HeldName<'_>| !self.is_unchecked(held.parent);
        names.iter().all(is_checked).then_some(ticket)
    }

    /// Ends a change. `entries` has the records of the dentries that the kernel keeps. Returns the directories whose
    /// attributes must be invalidated before the reply.
    pub(super) fn end_change(&mut self, names: &[HeldName<'_>], began: Option<Ticket>, now: Time) -> Vec<NodeId> {
        let is_held = |held: &HeldName<'_>| began.is_some_and(|began| self.is_held_since(held.parent, began));
        let (are_current, ticket) = (names.iter().all(is_held), self.tick());
        let mut unchecked = Vec::new();
        for held in names {
            let Some(directory) = self.directory_mut(held.parent) else { continue };
            directory.changes = directory.changes.saturating_sub(1);
            directory.changed = Some((ticket, now));
            directory.taken.clear();
            let Some(record) = &held.record else { continue };
            directory.records.insert(held.name.into(), record.clone());
            self.note_dentry(held.parent, record.target);
            if !are_current {
                self.lose(held.parent, now);
                unchecked.push(held.parent);
            }
        }
        unchecked
    }

    fn note_removal(&mut self, parent: NodeId, name: &[u8]) {
        self.directory_mut(parent).into_iter().for_each(|directory| name.clone_into(&mut directory.removed));
    }

    fn was_removed_last(&self, parent: NodeId, name: &[u8]) -> bool {
        self.directory(parent).is_some_and(|directory| directory.removed == name)
    }

    /// Whether the kernel may not have applied the last local change of `node`.
    pub(in super::super) fn has_unapplied_change(&self, node: NodeId, now: Time) -> bool {
        self.directory(node).and_then(|directory| directory.live_unapplied(now)).is_some()
    }
}

impl Coherence {
    /// Begins a local change of directory entries. Dropping the result ends it, which must precede the reply.
    pub(crate) fn change<'a, const N: usize>(&'a self, names: [Name<'a>; N]) -> Change<'a, N> {
        let mut names = names.map(|(parent, name)| HeldName { parent, name, record: None });
        let begin =
            |cache: &Arc<KernelCache>| cache.table.lock().begin_change(&mut names, requester::thread(), cache.now());
        let began = self.shared().and_then(begin);
        let has_dentry = names.iter().any(|held| held.record.is_some());
        let stored = names.each_ref().map(|held| held.record.as_ref()?.stored.clone());
        Change { coherence: self, began, names, stored, has_dentry, has_succeeded: false }
    }

    /// Whether this node has just removed a file of this name, as a database does with its rollback journal.
    pub(crate) fn is_recreated(&self, parent: NodeId, name: &[u8]) -> bool {
        self.shared().is_some_and(|cache| cache.table.lock().was_removed_last(parent, name))
    }
}

/// A local change of directory entries. Unless one of its methods is called, the change counts as failed.
pub(crate) struct Change<'a, const N: usize> {
    coherence: &'a Coherence,
    names: [HeldName<'a>; N],
    began: Option<Ticket>,
    /// Keeps these dentries in the ledger until the reply, because the kernel keeps them if the daemon exits before
    /// that.
    stored: [Option<Arc<StoredDentry>>; N],
    has_dentry: bool,
    has_succeeded: bool,
}

impl Change<'_, 1> {
    /// Records that the entry was created or removed, which ends the timeout of its dentry.
    pub(crate) fn succeeded(mut self) {
        (self.names[0].record, self.has_succeeded) = (None, true);
    }

    /// As `succeeded`, for UNLINK.
    pub(crate) fn unlinked(self) {
        if let (Some(cache), [held]) = (self.coherence.shared(), &self.names) {
            cache.table.lock().note_removal(held.parent, held.name);
        }
        self.succeeded();
    }

    /// As `succeeded`, for RMDIR.
    pub(crate) fn removed_directory(self) {
        if let (Some(cache), [held]) = (self.coherence.shared(), &self.names) {
            cache.table.lock().dentries.locations.clear(&(held.parent, held.name.to_vec()));
        }
        self.succeeded();
    }
}

impl Change<'_, 2> {
    /// Records that the first entry has replaced the second, or that the two were exchanged. A moved dentry keeps its
    /// timeout.
    pub(crate) fn renamed(mut self, is_exchange: bool) {
        self.has_succeeded = true;
        let [source, target] = &mut self.names;
        let replaced = std::mem::replace(&mut target.record, source.record.take());
        source.record = replaced.filter(|_| is_exchange);
        target.record.take_if(|_| mutant!(LoseRenamedRecord));
        for HeldName { parent, name, record } in [&mut *source, &mut *target] {
            record.iter_mut().for_each(|it| it.stored = it.stored.take().and_then(|old| old.copy_to((*parent, name))));
        }
        if let Some(cache) = self.coherence.shared() {
            let [source, target] = [source, target].map(|held| (held.parent, held.name.to_vec()));
            cache.table.lock().dentries.locations.renamed(source, target, is_exchange);
        }
    }
}

impl<const N: usize> Drop for Change<'_, N> {
    fn drop(&mut self) {
        if let Some(cache) = self.coherence.shared() {
            // A failed request may still have changed the directory.
            let began = self.began.filter(|_| self.has_succeeded);
            let (thread, now, mut table) = (requester::thread(), cache.now(), cache.table.lock());
            let unsent = self.names.each_ref().map(|held| {
                Some(table.directory_mut(held.parent).filter(|_| self.has_dentry)?.note_applier(thread, now))
            });
            let unchecked = table.end_change(&self.names, began, now);
            drop(table);
            requester::keep_until_reply(Box::new((unsent, self.stored.each_mut().map(Option::take))));
            unchecked.into_iter().for_each(|node| self.coherence.invalidate_attributes(node));
        }
    }
}
