//! One winner among nodes that rename a file to the same new name.
//!
//! The kernel looks up the old name and then the new one. If a peer renames the file in between, both lead to one inode,
//! and the kernel reports success without a request, as for two links. So a lookup fails once with ESTALE if it finds a
//! file that the thread may hold under another name. The kernel then repeats the call with new lookups.
//! It does so only once. If the repetition loses the same race, the new name is hidden, so that the daemon decides.
//!
//! If the revalidation of a dentry fails, the kernel looks that name up again. The second lookup replaces the first.
//! A repeated call can begin with the same lookup, but checks the directory's permissions first. To tell the two apart,
//! the directory's attributes get no timeout after a refused lookup, until the thread has sent a GETATTR.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use fs_core::attr::FileKind;

use super::{CONTENDED, Check, Table, Time};
use crate::kernel::NodeId;

/// Old entries are dropped each time that the table has grown by this many threads.
const SWEEP_EVERY: usize = 4096;
/// A call from before the replacement of a daemon continues within this many sequence numbers.
const FIRST_REQUESTS: u64 = 1024;

/// The last lookup of each thread, and the one that counts if that is replaced.
#[derive(Debug, Default)]
pub(in super::super) struct Lookups {
    by_thread: HashMap<u32, (Lookup, Option<Lookup>)>,
    /// The threads that have begun no path walk since a lookup was refused, with its directory and time.
    failed: HashMap<u32, (NodeId, Time)>,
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

impl Lookups {
    /// The lookup that precedes one of `name`.
    fn before(&self, thread: u32, name: (NodeId, &[u8])) -> Option<Lookup> {
        let (last, earlier) = self.by_thread.get(&thread)?;
        if last.name == self.hasher.hash_one(name) && !mutant!(ForgetOldName) { *earlier } else { Some(*last) }
    }

    pub(super) fn awaits_walk(&self, directory: NodeId, now: Time) -> bool {
        self.failed.values().any(|(node, at)| *node == directory && now < *at + CONTENDED)
    }

    /// `thread` has sent a GETATTR for a directory. Around a repetition, this shows that its last lookup was of no old
    /// name, and that the next one does not replace it.
    pub(in super::super) fn note_walk(&mut self, thread: u32) {
        self.failed.remove(&thread);
        if let Some((last, earlier)) = self.by_thread.get_mut(&thread)
            && (last.repeated > 0 || earlier.is_some_and(|it| it.repeated > 0))
        {
            last.node = NodeId(0);
            *earlier = Some(*last);
        }
    }

    fn record(&mut self, thread: u32, lookup: Lookup, earlier: Option<Lookup>) {
        let threads = &mut self.by_thread;
        if threads.insert(thread, (lookup, earlier)).is_none() && threads.len().is_multiple_of(SWEEP_EVERY) {
            threads.retain(|_, (last, _)| lookup.at < last.at + CONTENDED);
        }
    }
}

impl Table {
    /// Whether `thread`, which has found the file `node`, may hold it under another name.
    pub(in super::super) fn may_hold_old_name(
        &self,
        thread: u32,
        name: (NodeId, &[u8]),
        node: NodeId,
        now: Time,
    ) -> bool {
        let last = self.lookups.before(thread, name);
        last.is_some_and(|last| last.node == node && last.name != self.lookups.hasher.hash_one(name))
            || last.is_none_or(|last| last.repeated == 0 || now >= last.at + CONTENDED)
                && self.has_other_dentry(name, node, now)
    }

    /// Whether an earlier daemon may have served the previous lookup of the thread that sends request `sequence`.
    pub(in super::super) fn may_continue_call(&self, thread: u32, name: (NodeId, &[u8]), sequence: u64) -> bool {
        let inherited = self.direct_reads.last_inherited;
        inherited > 0 && sequence <= inherited + FIRST_REQUESTS && self.lookups.before(thread, name).is_none()
    }

    pub(in super::super) fn repeats_rename(&self, thread: u32, name: (NodeId, &[u8])) -> bool {
        self.lookups.before(thread, name).is_some_and(|last| last.is_rename && last.repeated > 0)
    }

    /// Records a lookup. `is_moved` is the result of [`Table::may_hold_old_name`]. Unless the file is shown, the
    /// directory's attributes must be invalidated.
    pub(in super::super) fn judge_lookup(
        &mut self,
        (thread, is_rename): (u32, Option<bool>),
        name: (NodeId, &[u8]),
        (node, kind, is_moved): (NodeId, FileKind, bool),
        now: Time,
    ) -> Verdict {
        let last = self.lookups.before(thread, name);
        let left = last.map_or(0, |last| last.repeated);
        let (verdict, node, repeated) = match is_rename {
            Some(false) => (Verdict::Show, node, 0),
            Some(true) if is_moved && self.repeats_rename(thread, name) => (Verdict::Hide, node, 0),
            _ if is_moved => (Verdict::Repeat, NodeId(0), 2),
            // The path may lead through it.
            _ if left == 2 && matches!(kind, FileKind::Directory | FileKind::Symlink) => (Verdict::Show, node, left),
            _ => (Verdict::Show, node, left.saturating_sub(1)),
        };
        if verdict != Verdict::Show {
            self.lookups.failed.retain(|_, (_, at)| now < *at + CONTENDED);
            self.lookups.failed.insert(thread, (name.0, now));
        }
        let name = self.lookups.hasher.hash_one(name);
        let lookup = Lookup { node, name, at: now, repeated, is_rename: is_rename == Some(true) };
        self.lookups.record(thread, lookup, if is_rename == Some(false) { Some(lookup) } else { last });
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
            let lookup = Lookup { node: NodeId(0), name, at: now, repeated: 2, is_rename: true };
            self.lookups.record(thread, lookup, Some(lookup));
        }
        !is_outdated
    }

    /// A LOOKUP of this name gets no timeout.
    pub(in super::super) fn refute(&mut self, (parent, name): (NodeId, &[u8])) {
        if let Some(record) = self.directory_mut(parent).and_then(|directory| directory.records.get_mut(name)) {
            record.is_refuted = true;
        }
    }

    /// Records a lookup that has found nothing.
    pub(in super::super) fn note_missing(&mut self, thread: u32, name: (NodeId, &[u8]), now: Time) {
        if let Some(earlier) = self.lookups.before(thread, name) {
            let name = self.lookups.hasher.hash_one(name);
            let lookup = Lookup { node: NodeId(0), name, at: now, repeated: 0, is_rename: false };
            self.lookups.record(thread, lookup, Some(earlier));
        }
    }

    /// `thread` has begun a change, so its next lookup of a file belongs to another call.
    pub(in super::super) fn end_lookups(&mut self, thread: u32) {
        self.lookups.by_thread.remove(&thread);
    }
}
