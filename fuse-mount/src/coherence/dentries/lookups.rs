//! Records the last lookups of each thread, from which `renames` recognises a rename(2) that has lost a race with a
//! peer.
//!
//! The daemon fails such a lookup with ESTALE, and the kernel then repeats the whole system call: the *repetition*.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use fuse::FuseNodeId;

use crate::coherence::glock_history::CONTENDED;
use crate::coherence::timeouts::CacheTime;

/// Old entries are dropped whenever the number of threads reaches a multiple of this.
const SWEEP_EVERY: usize = 4096;

/// The last lookup of each thread, and the one before it. The earlier one counts if the kernel looks up the last name
/// again, as it does after a failed revalidation.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    by_thread: HashMap<u32, (Lookup, Option<Lookup>)>,
    /// The threads that have begun no path walk since a lookup that may have failed, with its directory and time.
    failed: HashMap<u32, (FuseNodeId, CacheTime)>,
    pub(super) hasher: RandomState,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Lookup {
    /// The inode that was found; 0 if the thread holds none from this lookup.
    pub(super) node: FuseNodeId,
    /// A hash of directory and name.
    pub(super) name_hash: u64,
    pub(super) at: CacheTime,
    /// How many of a repetition's two lookups, of the old name and the new one, may still come. A repetition uses no
    /// cached dentry.
    pub(super) repeats_left: u8,
    /// The system call is known to be a rename.
    pub(super) is_rename: bool,
}

impl Lookups {
    /// The lookup of `thread` that precedes a lookup of `name`. A last lookup of `name` itself is skipped.
    pub(super) fn previous(&self, thread: u32, name: (FuseNodeId, &[u8])) -> Option<Lookup> {
        let (last, earlier) = self.by_thread.get(&thread)?;
        if last.name_hash == self.hasher.hash_one(name) && !mutant!(ForgetOldName) { *earlier } else { Some(*last) }
    }

    /// Denies the attributes of `directory` a timeout until `thread` has sent a GETATTR.
    pub(super) fn require_walk(&mut self, thread: u32, directory: FuseNodeId, now: CacheTime) {
        self.failed.retain(|_, (_, at)| now < *at + CONTENDED);
        self.failed.insert(thread, (directory, now));
    }

    pub(super) fn awaits_walk(&self, directory: FuseNodeId, now: CacheTime) -> bool {
        self.failed.values().any(|(node, at)| *node == directory && now < *at + CONTENDED)
    }

    /// Records that `thread` has sent a GETATTR for a directory, so it is walking a path. A rename walks both paths
    /// before it looks up its two names. During or just after a repetition, the last lookup was therefore not that of
    /// the old name, and the next lookup does not replace it.
    pub(super) fn note_walk(&mut self, thread: u32, now: CacheTime) {
        self.failed.remove(&thread);
        if !self.by_thread.contains_key(&thread) {
            self.clear(thread, now);
        }
        if let Some((last, earlier)) = self.by_thread.get_mut(&thread)
            && (last.repeats_left > 0 || earlier.is_some_and(|it| it.repeats_left > 0))
        {
            last.node = FuseNodeId(0);
            *earlier = Some(*last);
        }
    }

    /// Records that `thread` holds no result of a lookup. A thread without a record may hold one from an earlier daemon.
    pub(super) fn clear(&mut self, thread: u32, now: CacheTime) {
        let nothing = Lookup { node: FuseNodeId(0), name_hash: 0, at: now, repeats_left: 0, is_rename: false };
        self.record(thread, nothing, None);
    }

    pub(super) fn record(&mut self, thread: u32, lookup: Lookup, earlier: Option<Lookup>) {
        let threads = &mut self.by_thread;
        if threads.insert(thread, (lookup, earlier)).is_none() && threads.len().is_multiple_of(SWEEP_EVERY) {
            threads.retain(|_, (last, _)| lookup.at < last.at + CONTENDED);
        }
    }
}
