//! The invariants of the journal that debug builds check.

use super::extents::JournalMap;
use super::log::State;
use super::owner::Owner;
use super::pending::owner_of;
use crate::types::InodeNo;

impl State {
    /// Checks a record of `blocks` and its header, which have just been assigned the position `start`.
    pub(super) fn check_record(&self, map: &JournalMap, start: u32, blocks: usize) {
        let used = map.distance(self.tail, start) as usize;
        invariant!(used + blocks + 1 < map.blocks() as usize, "a log record overwrites the tail of the log");
        invariant!(map.distance(self.tail, self.tail_next) as usize <= used + blocks, "the log tail moves backwards");
        invariant!(
            self.flushed.front().is_none_or(|oldest| oldest.start == self.tail_next),
            "the log tail passes a transaction that is not checkpointed"
        );
        invariant!(!self.clean || self.to_checkpoint.is_empty(), "a clean log header precedes the checkpoint");
    }

    /// Checks, after a commit, the per-transaction counts from which the tail is computed.
    pub(super) fn check_counts(&self) {
        invariant!(
            self.flushed.iter().map(|flushed| flushed.remaining).sum::<usize>() == self.to_checkpoint.len(),
            "the transactions in the log miscount the blocks that await their checkpoint"
        );
    }

    /// Checks that the glock `owner` can be demoted: a peer must find all its blocks in place.
    pub(super) fn check_demotable(&self, owner: Owner) {
        invariant!(self.uncommitted(owner, |_| true) == 0, "glock {owner} is demoted with uncommitted changes");
        invariant!(self.replayable.of(owner).next().is_none(), "glock {owner} is demoted with blocks in the log");
    }

    /// The same for an inode, with its data.
    pub(super) fn check_inode_demotable(&self, ino: InodeNo) {
        self.check_demotable(owner_of(ino));
        invariant!(
            self.dirty.get(&ino).is_none_or(|blocks| blocks.is_empty()),
            "inode {ino} is demoted with dirty data"
        );
    }
}
