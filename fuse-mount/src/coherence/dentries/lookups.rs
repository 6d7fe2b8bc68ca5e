//! The last lookups of each thread, from which `renames` recognises a lost race.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use crate::coherence::grant::CONTENDED;
use crate::coherence::timeouts::Time;
use crate::kernel::NodeId;

/// Old entries are dropped each time that the table has grown by this many threads.
const SWEEP_EVERY: usize = 4096;

/// The last lookup of each thread, and the one that counts if that is replaced.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    pub(super) by_thread: HashMap<u32, (Lookup, Option<Lookup>)>,
    /// The threads that have begun no path walk since a lookup was refused, with its directory and time.
    pub(super) failed: HashMap<u32, (NodeId, Time)>,
    pub(super) hasher: RandomState,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Lookup {
    pub(super) node: NodeId,
    /// A hash of directory and name.
    pub(super) name: u64,
    pub(super) at: Time,
    /// The lookups that the repetition of a call may still make. It uses no cached dentry.
    pub(super) repeated: u8,
    /// That call is known to be a rename.
    pub(super) is_rename: bool,
}

impl Lookups {
    /// The lookup that precedes one of `name`.
    pub(super) fn before(&self, thread: u32, name: (NodeId, &[u8])) -> Option<Lookup> {
        let (last, earlier) = self.by_thread.get(&thread)?;
        if last.name == self.hasher.hash_one(name) && !mutant!(ForgetOldName) { *earlier } else { Some(*last) }
    }

    pub(super) fn awaits_walk(&self, directory: NodeId, now: Time) -> bool {
        self.failed.values().any(|(node, at)| *node == directory && now < *at + CONTENDED)
    }

    /// `thread` has sent a GETATTR for a directory. Around a repetition, this shows that its last lookup was of no old
    /// name, and that the next one does not replace it.
    pub(super) fn note_walk(&mut self, thread: u32) {
        self.failed.remove(&thread);
        if let Some((last, earlier)) = self.by_thread.get_mut(&thread)
            && (last.repeated > 0 || earlier.is_some_and(|it| it.repeated > 0))
        {
            last.node = NodeId(0);
            *earlier = Some(*last);
        }
    }

    pub(super) fn record(&mut self, thread: u32, lookup: Lookup, earlier: Option<Lookup>) {
        let threads = &mut self.by_thread;
        if threads.insert(thread, (lookup, earlier)).is_none() && threads.len().is_multiple_of(SWEEP_EVERY) {
            threads.retain(|_, (last, _)| lookup.at < last.at + CONTENDED);
        }
    }
}
