//! The invariants of the journal that debug builds check.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::change::Change;
use super::extents::JournalMap;
use super::log::{Journal, State};
use super::owner::Owner;
use super::pending::owner_of;
use crate::types::InodeNo;

impl Journal {
    /// Checks the invariants that hold whenever the state is unlocked. It takes time in proportion to the pinned blocks.
    pub(crate) fn check_invariants(&self) {
        let state = &*self.state.lock();
        let running = &state.running;
        state.check_positions(&self.map);
        state.check_counts();
        // Transactions become durable in order.
        let durable = self.durable.load(Ordering::Acquire);
        let sealed = state.sealed.iter().map(|sealed| sealed.number).filter(|number| *number != durable);
        invariant!(
            state.sealed.len() <= 2 && sealed.eq(durable + 1..running.number),
            "a transaction is neither durable, being flushed nor running"
        );
        invariant!(
            state.flushed.back().is_none_or(|newest| newest.number <= durable),
            "a transaction awaits its checkpoint before it is durable"
        );
        // A log flush cannot wait for space, because it takes a flush to free any.
        invariant!(
            running.is_empty() || self.blocks_needed(state, &Change::default()) < self.free_blocks(state),
            "the running transaction does not fit into the free log space"
        );
        // The revoke would cancel the image.
        invariant!(
            running.revokes.iter().all(|addr| !running.blocks.contains_key(addr)),
            "the running transaction both logs and revokes a block"
        );
        invariant!(
            running.ordered.iter().all(|(addr, ino)| state.dirty.get(ino).is_some_and(|dirty| dirty.contains(addr))),
            "the running transaction waits for data that is not dirty"
        );
        invariant!(
            state.dirty.values().map(BTreeSet::len).sum::<usize>() == state.dirty_runs.blocks(),
            "a dirty block belongs to two inodes, or to none"
        );
        // After an eviction from the cache, a read would find the block's old content on the disk.
        for addr in running.blocks.keys().chain(state.to_checkpoint.keys()).chain(state.dirty.values().flatten()) {
            invariant!(self.cache.pinned(*addr).is_some(), "block {addr} is not written in place, but not pinned");
        }
    }
}

impl State {
    /// Checks the order in the log: the durable tail, the next tail, the transactions that await their checkpoint, and
    /// the next free block.
    fn check_positions(&self, map: &JournalMap) {
        self.check_tail();
        let positions = [self.tail_next].into_iter().chain(self.flushed.iter().skip(1).map(|flushed| flushed.start));
        invariant!(
            positions.chain([self.next]).map(|it| map.distance(self.tail, it)).is_sorted_by(|one, next| one < next),
            "the positions in the log are out of order"
        );
    }

    fn check_tail(&self) {
        invariant!(
            self.flushed.front().is_none_or(|oldest| oldest.start == self.tail_next),
            "the log tail passes a transaction that is not checkpointed"
        );
        invariant!(!self.clean || self.to_checkpoint.is_empty(), "a clean log header precedes the checkpoint");
    }

    /// Checks a record of `blocks` and its header, which have just been assigned the position `start`.
    pub(super) fn check_record(&self, map: &JournalMap, start: u32, blocks: usize) {
        let used = map.distance(self.tail, start) as usize;
        invariant!(used + blocks + 1 < map.blocks() as usize, "a log record overwrites the tail of the log");
        invariant!(map.distance(self.tail, self.tail_next) as usize <= used + blocks, "the log tail moves backwards");
        self.check_tail();
    }

    /// Checks the per-transaction counts from which the tail is computed.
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
