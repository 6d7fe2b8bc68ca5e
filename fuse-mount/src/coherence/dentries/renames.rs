//! Lets only one node succeed when several rename a file or directory to the same new name.
//!
//! The kernel looks up the old name and then the new one. If a peer renames the file in between, both lead to one
//! inode, and the kernel reports success without a request, as for two hard links. So a lookup fails once with ESTALE
//! if it finds a file that the thread may hold under another name. The kernel then repeats the call with new lookups,
//! but only once. If that *repetition* loses the same race, the daemon reports the new name as missing, so that the
//! kernel sends RENAME and the daemon decides.
//!
//! If the revalidation of a dentry fails, the kernel looks that name up again. The second lookup replaces the first. A
//! repetition can begin with the same lookup, but checks the directory's permissions first. To tell the two apart, the
//! directory's attributes get no timeout after a refused lookup, until the thread has sent a GETATTR.

use std::hash::BuildHasher;

use fs_core::types::attr::{Attr, FileKind};
use fuse::{FuseNodeId, Requester};
use futures_util::future::OptionFuture;

use super::directory::CheckState;
use super::lookups::Lookup;
use super::state::DentryKey;
use crate::coherence::cache::KernelCache;
use crate::coherence::glock_history::CONTENDED;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CacheTime, GRACE};

/// A system call that began under the previous daemon sends its next request within this many sequence numbers.
const FIRST_REQUESTS: u64 = 1024;

/// The reply to a lookup that has found an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum LookupDecision {
    /// Return the inode.
    Show,
    /// The same without a timeout, because the call is a repetition. Its RENAME then need not fail for an outdated
    /// dentry, which the kernel would pass to the program.
    ShowOnce,
    /// Fail with ESTALE, so that the kernel repeats the system call.
    Repeat,
    /// Report the entry as missing.
    Hide,
}

impl CacheTable {
    /// Whether `thread`, which has found the file `node`, may hold it under another name.
    fn may_hold_old_name(&self, thread: u32, name: (FuseNodeId, &[u8]), node: FuseNodeId, now: CacheTime) -> bool {
        let last = self.dentries.lookups.previous(thread, name);
        last.is_some_and(|last| last.node == node && last.name_hash != self.dentries.lookups.hasher.hash_one(name))
            || last.is_none_or(|last| last.repeats_left == 0 || now >= last.at + CONTENDED)
                && self.has_other_dentry(name, node, now)
    }

    /// Whether an earlier daemon may have served the previous lookup of the thread that sends request `sequence`.
    fn may_continue_call(&self, thread: u32, name: (FuseNodeId, &[u8]), sequence: u64) -> bool {
        let inherited = self.pages.last_inherited();
        inherited > 0
            && sequence <= inherited + FIRST_REQUESTS
            && self.dentries.lookups.previous(thread, name).is_none()
    }

    fn repeats_rename(&self, thread: u32, name: (FuseNodeId, &[u8])) -> bool {
        self.dentries.lookups.previous(thread, name).is_some_and(|last| last.is_rename && last.repeats_left > 0)
    }

    /// Decides the reply to a lookup, and records the lookup. `is_moved`: the thread may hold the file under its old
    /// name. Unless the result shows the inode, the directory's attributes must be invalidated.
    fn decide_lookup(
        &mut self,
        (thread, is_rename): (u32, Option<bool>),
        name: (FuseNodeId, &[u8]),
        (node, kind, is_moved): (FuseNodeId, FileKind, bool),
        now: CacheTime,
    ) -> LookupDecision {
        let last = self.dentries.lookups.previous(thread, name);
        let left = last.map_or(0, |last| last.repeats_left);
        let (decision, node, repeats_left) = match is_rename {
            Some(false) => (LookupDecision::Show, node, 0),
            Some(true) if is_moved && self.repeats_rename(thread, name) => (LookupDecision::Hide, node, 0),
            _ if is_moved => (LookupDecision::Repeat, FuseNodeId(0), 2),
            // A directory or symlink may be only a component of a path, so the lookup of the old name may still come.
            _ if left == 2 && matches!(kind, FileKind::Directory | FileKind::Symlink) => {
                (LookupDecision::ShowOnce, node, left)
            }
            _ if left > 0 => (LookupDecision::ShowOnce, node, left - 1),
            _ => (LookupDecision::Show, node, 0),
        };
        if matches!(decision, LookupDecision::Repeat | LookupDecision::Hide) {
            self.dentries.lookups.require_walk(thread, name.0, now);
        }
        let name = self.dentries.lookups.hasher.hash_one(name);
        let lookup = Lookup { node, name_hash: name, at: now, repeats_left, is_rename: is_rename == Some(true) };
        self.dentries.lookups.record(thread, lookup, if is_rename == Some(false) { Some(lookup) } else { last });
        decision
    }

    /// See [`Lookups::note_walk`](super::lookups::Lookups::note_walk).
    pub(in super::super) fn note_walk(&mut self, thread: u32, now: CacheTime) {
        self.dentries.lookups.note_walk(thread, now);
    }

    /// Whether a directory that a peer may have changed has another dentry of `node` with a timeout.
    fn has_other_dentry(&self, name: (FuseNodeId, &[u8]), node: FuseNodeId, now: CacheTime) -> bool {
        let own = || self.inodes.get(&node)?.dentries.parent;
        let parent = own().or_else(|| self.dentries.retention.inherited_parents.get(&node).copied());
        // A dentry outlasts the glock of its file, so the peer's rename need not have demoted that.
        let Some(parent) = parent.filter(|_| !mutant!(TrustIdleName) || self.is_contended(node, now)) else {
            return false;
        };
        self.directory(parent).filter(|directory| directory.check == CheckState::Unchecked).is_some_and(|directory| {
            let mut records = directory.records.iter();
            records
                .any(|(other, record)| record.target == Some(node) && record.is_live(now) && (parent, &**other) != name)
        })
    }

    /// The target of the kernel's valid dentry, if it has one, for a name that a local change involves.
    pub(in super::super) fn changing_target(&self, (parent, name): (FuseNodeId, &[u8])) -> Option<Option<FuseNodeId>> {
        let mut changing = self.directory(parent)?.changing.iter();
        changing.find(|(other, record)| **other == *name && !record.has_zero_timeout).map(|(_, record)| record.target)
    }

    /// Whether a rename may move the entry of `node`. It may not if the kernel has a valid dentry of another file
    /// there: the kernel would show that file under the new name to the lookups that wait for the directory. After the
    /// refusal, the kernel repeats the call.
    pub(in super::super) fn may_move(
        &mut self,
        thread: u32,
        name: (FuseNodeId, &[u8]),
        node: FuseNodeId,
        now: CacheTime,
    ) -> bool {
        let is_outdated = self.changing_target(name).is_some_and(|target| target != Some(node));
        if is_outdated && thread != 0 {
            let name = self.dentries.lookups.hasher.hash_one(name);
            let lookup = Lookup { node: FuseNodeId(0), name_hash: name, at: now, repeats_left: 2, is_rename: true };
            self.dentries.lookups.record(thread, lookup, Some(lookup));
        }
        !is_outdated
    }

    /// Records that a LOOKUP of this name has got a timeout of zero.
    pub(in super::super) fn note_zero_timeout(&mut self, (parent, name): (FuseNodeId, &[u8])) {
        if let Some(record) = self.directory_mut(parent).and_then(|directory| directory.records.get_mut(name)) {
            record.has_zero_timeout = true;
        }
    }

    /// Records a lookup that has found nothing.
    pub(in super::super) fn note_missing(&mut self, thread: u32, name: (FuseNodeId, &[u8]), now: CacheTime) {
        if let Some(earlier) = self.dentries.lookups.previous(thread, name) {
            let name = self.dentries.lookups.hasher.hash_one(name);
            let lookup = Lookup { node: FuseNodeId(0), name_hash: name, at: now, repeats_left: 0, is_rename: false };
            self.dentries.lookups.record(thread, lookup, Some(earlier));
        }
    }
}

impl KernelCache {
    /// Decides the reply to a LOOKUP that started at `began` and has found `attr`. In a suspicious case it inspects the
    /// thread to see whether that is in a rename.
    pub(in super::super) async fn decide_lookup(
        &self,
        requester: &Requester,
        name: DentryKey<'_>,
        attr: &Attr,
        began: CacheTime,
    ) -> LookupDecision {
        let thread = requester.thread;
        let node = FuseNodeId(attr.ino.get());
        let is_entry = !matches!(name.1, b"." | b"..");
        let (is_repetition, has_old_name, is_contended, is_ambiguous) = {
            let table = self.table.lock();
            let now = self.now();
            let is_repetition = table.repeats_rename(thread, name);
            if thread == 0 || !is_entry && !is_repetition || mutant!(IgnoreOldName) {
                return LookupDecision::Show;
            }
            let has_old_name = is_entry && table.may_hold_old_name(thread, name, node, now);
            // The old name may be another hard link. Also, the record of a dentry may have expired during a slow
            // lookup.
            let is_contended = has_old_name && (table.is_contended(node, now) || table.is_contended(name.0, now));
            let is_ambiguous = is_contended
                || now >= began + GRACE / 2
                || table.may_continue_call(thread, name, requester.intent.sequence);
            (is_repetition, has_old_name, is_contended, is_ambiguous && !is_repetition)
        };
        let is_moved = has_old_name && (attr.nlink == 1 || attr.kind == FileKind::Directory);
        let kernel = self.kernel().filter(|_| is_moved || is_ambiguous || is_repetition);
        let is_rename = OptionFuture::from(kernel.map(|kernel| kernel.is_in_rename(thread))).await.flatten();
        let mut is_moved = is_moved || is_ambiguous && is_rename.is_some();
        if let Some(kernel) = kernel.filter(|_| is_repetition && has_old_name && is_rename == Some(true)) {
            if kernel.is_in_exchange(thread).await {
                // An exchange would fail with ENOENT without its target, so that is not hidden.
                return self.table.lock().decide_lookup((thread, None), name, (node, attr.kind, is_moved), self.now());
            }
            // Only the daemon can tell a second link from a second lost race, so a repetition must reach it.
            is_moved |= !mutant!(TrustSecondLink);
        }
        // An io_uring worker whose operation is unknown may be renaming. ESTALE is better than a second winner.
        if let Some(kernel) = kernel.filter(|_| is_contended && !is_moved && is_rename.is_none()) {
            is_moved = kernel.is_io_worker(thread).await;
        }
        self.table.lock().decide_lookup((thread, is_rename), name, (node, attr.kind, is_moved), self.now())
    }
}
