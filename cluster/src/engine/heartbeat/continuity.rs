//! Detects a disk that was rolled back or replaced by a snapshot. Such a disk lacks a [mark](crate::area::lineage): a
//! heartbeat that it has already acknowledged.
//!
//! A heartbeat overwrites the evidence, so a member reads its slot first. If the rollback falls between that read and
//! the write, the marks of the peers still show it: a node that has detected a rollback writes nothing more.
//!
//! The same read detects the opposite case, in which the machine was *reverted* to a snapshot of its memory, or is a
//! clone of one: the slot has a heartbeat of this incarnation that this process has yet to write.

use std::collections::VecDeque;

use crate::area::lineage::{LineageStamp, Mark, SlotLineage};
use crate::engine::Engine;
use crate::engine::io::Piece;
use crate::id::{NodeId, SlotNo, Tick};

#[derive(Debug, Default)]
pub(crate) struct Continuity {
    pub(crate) is_enabled: bool,
    is_writer: bool,
    /// The mark of this node's last incarnation that had a lease, which may belong to an earlier process.
    mark: Option<Mark>,
    /// The marks that the peers had stated when the current heartbeat began.
    peers: Vec<Mark>,
    /// The lineage that an incarnation found in its slot before its first heartbeat.
    initial_lineage: Option<(NodeId, SlotLineage)>,
    /// The sequence number of the heartbeat that is being written.
    writing: Option<u64>,
    /// No heartbeat with a lower number can reach the disk any more.
    settled: u64,
    /// The heartbeats that failed or were slow, each with the time until which it may overwrite a later one.
    late_writes: VecDeque<(u64, Tick)>,
    is_rolled_back: bool,
    is_reverted: bool,
}

impl Engine {
    /// Enables the check: the node leaves without another write if the disk lacks one of its marks, or `inherited`.
    /// `is_writer`: the mount is writable.
    pub fn verify_continuity(&mut self, inherited: Option<Mark>, is_writer: bool) {
        self.continuity = Continuity { is_enabled: true, is_writer, mark: inherited, ..Continuity::default() };
    }

    /// The node's latest mark, or the one that the disk lacks.
    #[must_use]
    pub const fn mark(&self) -> Option<Mark> {
        self.continuity.mark
    }

    /// Whether the node has left because the disk lacks a mark.
    #[must_use]
    pub const fn is_disk_outdated(&self) -> bool {
        self.continuity.is_rolled_back
    }

    /// Whether the node has left because its memory is older than the disk.
    #[must_use]
    pub const fn is_reverted(&self) -> bool {
        self.continuity.is_reverted
    }

    /// Leaves without another write if the slot of `node`, which was read as `bytes`, shows that the machine was
    /// reverted. Each heartbeat checks that too.
    pub fn check_for_revert(&mut self, node: NodeId, bytes: &[u8]) {
        let last = Mark { node, sequence: self.heartbeat.sequence() };
        if self.view.lineage_in(&self.config, node.slot, bytes).is_beyond(last) {
            self.continuity.is_reverted = true;
            self.abandon();
        }
    }
}

impl Engine {
    /// Whether the node has left because it and the disk have different histories.
    pub(crate) const fn has_abandoned_disk(&self) -> bool {
        self.continuity.is_rolled_back || self.continuity.is_reverted
    }

    /// Checks the node's slot, which was read as `bytes` and is about to be overwritten.
    pub(crate) fn check_own_slot(&mut self, node: NodeId, bytes: &[u8]) {
        self.check_for_revert(node, bytes);
        let lineage = self.view.lineage_in(&self.config, node.slot, bytes);
        if self.continuity.mark.is_some_and(|mark| mark.node.slot == node.slot && !lineage.holds(mark)) {
            return self.abandon_disk();
        }
        self.continuity.initial_lineage.take_if(|(owner, _)| *owner != node);
        self.continuity.initial_lineage.get_or_insert((node, lineage));
        let peers = self.epoch.members.iter().filter(|peer| **peer != node);
        self.continuity.peers = peers.filter_map(|peer| self.view.slot(peer.slot)?.lineage.stated_mark).collect();
    }

    /// Checks this node's mark and those of its peers against the slots in `pieces`, which were just read into the
    /// view.
    pub(crate) fn check_marks(&mut self, pieces: &[Piece]) {
        let read = |slot: SlotNo| self.view.slot(slot).filter(|_| pieces.contains(&Piece::Slot(slot)));
        let mut marks = self.continuity.mark.iter().chain(&self.continuity.peers);
        if let Some(&missing) = marks.find(|mark| read(mark.node.slot).is_some_and(|slot| !slot.lineage.holds(**mark)))
        {
            self.continuity.mark = Some(missing);
            self.abandon_disk();
        }
    }

    fn abandon_disk(&mut self) {
        self.continuity.is_rolled_back = true;
        self.abandon();
    }

    fn abandon(&mut self) {
        self.is_suspended = true;
        self.paxos.abandon();
        self.terminate(false);
    }

    /// The lineage to put into the heartbeat `sequence`, which is about to be written.
    pub(crate) fn stamp(&mut self, node: NodeId, sequence: u64, now: Tick) -> Option<LineageStamp> {
        let state = Some(&mut self.continuity).filter(|state| state.is_enabled)?;
        state.writing = Some(sequence);
        state.initial_lineage.take_if(|(owner, _)| *owner != node);
        // A bootstrapping node has just read all slots.
        let viewed = || self.view.slot(node.slot).map(|slot| slot.lineage.clone()).unwrap_or_default();
        let (_, lineage) = state.initial_lineage.get_or_insert_with(|| (node, viewed()));
        let settled = state.mark.filter(|mark| mark.node == node).map_or(0, |mark| mark.sequence);
        Some(LineageStamp::new(lineage, settled, state.is_writer && self.paxos.is_signed_before(now)))
    }

    pub(crate) fn stamp_written(&mut self, has_succeeded: bool, now: Tick) {
        let times = self.times();
        let began = self.heartbeat.began();
        let state = &mut self.continuity;
        let Some(sequence) = state.writing.take() else { return };
        state.late_writes.retain(|(_, until)| began < *until);
        // Multipath repeats a slow write on another path. A false alarm needs an operator, hence more than `drain`.
        if !has_succeeded || now.since(began) > times.ack_slack() {
            state.late_writes.push_back((sequence, now.after(times.single_evidence())));
        }
        if has_succeeded {
            state.settled = state.late_writes.front().map_or(sequence, |(oldest, _)| *oldest);
        }
    }

    /// Advances the mark, because the last heartbeat of `node` has renewed its lease.
    pub(crate) fn advance_mark(&mut self, node: NodeId) {
        self.continuity.mark = self.continuity.is_enabled.then_some(Mark { node, sequence: self.continuity.settled });
    }
}
