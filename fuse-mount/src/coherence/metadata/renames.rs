//! One winner among nodes that rename a file to the same new name.
//!
//! The kernel looks up the old name and then the new one. If a peer renames the file in between, both lead to one inode,
//! and the kernel reports success without a request, as for two links. So a lookup fails once with ESTALE if it finds a
//! file with one link that the thread may hold under another name. The kernel then repeats the call with new lookups.
//! It does so only once. If the repetition loses the same race, the new name is hidden, so that the daemon decides.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use super::{CONTENDED, Check, Table, Time};
use crate::coherence::kernel::Origin;
use crate::kernel::NodeId;

/// Old entries are dropped each time that the table has grown by this many threads.
const SWEEP_EVERY: usize = 4096;

/// The last file that each thread has looked up.
#[derive(Debug, Default)]
pub(in super::super) struct Lookups {
    by_thread: HashMap<u32, Lookup>,
    hasher: RandomState,
}

#[derive(Debug, Clone, Copy)]
struct Lookup {
    node: NodeId,
    /// A hash of directory and name.
    name: u64,
    at: Time,
    /// The lookups that the repetition of a call may still make. It uses no cached dentry.
    repeated: u8,
    /// That call is known to be a rename.
    is_rename: bool,
}

/// The reply to a lookup that has found an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Verdict {
    Show,
    Repeat,
    Hide,
}

impl Table {
    /// Whether `thread`, which has found the only link of the file `node`, may hold it under another name.
    pub(in super::super) fn may_hold_old_name(
        &self,
        thread: u32,
        name: (NodeId, &[u8]),
        node: NodeId,
        now: Time,
    ) -> bool {
        let last = self.lookups.by_thread.get(&thread);
        last.is_some_and(|last| last.node == node && last.name != self.lookups.hasher.hash_one(name))
            || last.is_none_or(|last| last.repeated == 0) && self.has_other_dentry(name, node, now)
    }

    pub(in super::super) fn repeats_rename(&self, thread: u32) -> bool {
        self.lookups.by_thread.get(&thread).is_some_and(|last| last.is_rename && last.repeated > 0)
    }

    /// Records a lookup. `is_moved` is the result of [`Table::may_hold_old_name`].
    pub(in super::super) fn judge_lookup(
        &mut self,
        (thread, origin): (u32, Option<Origin>),
        name: (NodeId, &[u8]),
        (node, is_moved): (NodeId, bool),
        now: Time,
    ) -> Verdict {
        let (name, last) = (self.lookups.hasher.hash_one(name), self.lookups.by_thread.get(&thread).copied());
        let repetition = last.filter(|_| self.repeats_rename(thread));
        let failure = if repetition.is_some() { Verdict::Hide } else { Verdict::Repeat };
        let (verdict, repeated) = match origin {
            Some(Origin::Path) => return Verdict::Show,
            // The old name.
            Some(Origin::Rename { .. }) if repetition.is_some_and(|it| it.repeated == 2 || it.name == name) => {
                (Verdict::Show, 1)
            }
            Some(Origin::Rename { is_revalidation: true }) if is_moved => return failure,
            Some(Origin::Rename { .. }) if is_moved => (failure, if repetition.is_some() { 0 } else { 2 }),
            Some(_) => (Verdict::Show, 0),
            None if is_moved => (Verdict::Repeat, 2),
            None => (Verdict::Show, last.map_or(0, |last| last.repeated.saturating_sub(1))),
        };
        let (threads, is_rename) = (&mut self.lookups.by_thread, origin.is_some());
        let lookup = Lookup { node, name, at: now, repeated, is_rename };
        if threads.insert(thread, lookup).is_none() && threads.len().is_multiple_of(SWEEP_EVERY) {
            threads.retain(|_, lookup| now < lookup.at + CONTENDED);
        }
        verdict
    }

    /// Whether a directory that a peer may have changed has another dentry of `node` with a timeout.
    fn has_other_dentry(&self, name: (NodeId, &[u8]), node: NodeId, now: Time) -> bool {
        let grant = self.inodes.get(&node).map(|inode| &inode.grant).filter(|grant| grant.is_contended(now));
        let Some(parent) = grant.and_then(|grant| grant.dentry_parent) else { return false };
        self.directory(parent).filter(|directory| directory.check == Check::Unchecked).is_some_and(|directory| {
            let mut records = directory.records.iter();
            records
                .any(|(other, record)| record.target == Some(node) && record.is_live(now) && (parent, &**other) != name)
        })
    }

    /// Whether a rename may move the entry of `node`. If the kernel has a valid dentry of another file there, it would
    /// show that file under the new name to the lookups that wait for the directory. The kernel then repeats the call.
    pub(in super::super) fn may_move(&mut self, thread: u32, name: (NodeId, &[u8]), node: NodeId, now: Time) -> bool {
        let mut taken = self.directory(name.0).into_iter().flat_map(|directory| &directory.taken);
        let is_outdated = taken.any(|(other, it)| **other == *name.1 && !it.is_refuted && it.target != Some(node));
        if is_outdated && thread != 0 {
            let name = self.lookups.hasher.hash_one(name);
            self.lookups
                .by_thread
                .insert(thread, Lookup { node: NodeId(0), name, at: now, repeated: 2, is_rename: true });
        }
        !is_outdated
    }

    /// A LOOKUP of this name gets no timeout.
    pub(in super::super) fn refute(&mut self, (parent, name): (NodeId, &[u8])) {
        if let Some(record) = self.directory_mut(parent).and_then(|directory| directory.records.get_mut(name)) {
            record.is_refuted = true;
        }
    }

    /// `thread` has found no entry or has begun a change, so its next lookup of a file belongs to another call.
    pub(in super::super) fn end_lookups(&mut self, thread: u32) {
        self.lookups.by_thread.remove(&thread);
    }
}
