//! Lets an evicted node that has not been fenced reclaim its locks as a new member.
//!
//! Until a victim is fenced, no master grants anything that conflicts with its locks. Its *successor*, the same process
//! under a new identity, may therefore assert them without queueing.
//!
//! 1. [`Lockspace::suspend`] reduces the victim's lockspace to its own locks. It keeps accepting the lock operations of
//!    its local user, without masters.
//! 2. The successor [inherits](Lockspace::inherit) it and takes an NL lock, an *anchor*, on each resource with a held
//!    lock. That finds or assigns the master and keeps it in place.
//! 3. In a settled epoch, it moves all locks over in one step and sends them to their masters (`Reclaim`,
//!    `ReclaimRange`), followed by the pending requests.
//! 4. When every master has replied, the successor holds all the locks. The cluster may then declare the old identity
//!    fenced without stopping the machine, which frees the locks that the masters retained for it.
//!
//! A real fencing before step 4 would have let masters grant the locks to others. The user (the filesystem) must
//! therefore not rely on any lock until the cluster has agreed that none came first. Only members may get
//! `Input::Fenced` for the old identity: the lockspace of another victim has missed the reclaim, and would consider the
//! locks free.

use std::collections::BTreeMap;

use super::epoch::has_current_value;
use crate::invariant::required;
use crate::lockspace::{Input, Lockspace, Misuse, Output, Phase};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::ranges::{RangeLock, RangeLockRequest, RangeOwner};
use crate::table::{ArenaIndex, Master};
use crate::value::LockValueBlock;
use crate::wire::Message;

/// The progress of a successor's reclaim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reclaiming {
    /// Masters have yet to confirm.
    Pending,
    /// Every inherited lock is held again.
    Done,
    /// The predecessor was fenced. Every lock is void, and the user's inputs are refused with [`Misuse::Outside`].
    Failed,
}

#[derive(Debug)]
pub(crate) struct LockReclaim {
    state: Reclaiming,
    /// The suspended lockspace, until its locks have been moved.
    predecessor: Option<Box<Lockspace>>,
    /// The anchors, whose IDs count down from the highest. `None` until they are requested.
    anchors: Option<Vec<LockId>>,
    /// The number of anchors, counted from the first, that are granted.
    anchored: usize,
    /// The number of replies that each master still owes.
    unanswered: BTreeMap<NodeId, usize>,
    /// Created resources whose registration the user still awaits.
    created: Vec<ResourceName>,
}

impl Lockspace {
    /// Reduces the lockspace of an evicted node to its own locks, for a successor to inherit. Poll all outputs first.
    /// Afterwards the lockspace takes only the user's inputs, grants nothing, and refuses [`Input::Create`].
    pub fn suspend(&mut self) {
        let old = std::mem::replace(self, Self::new(self.me));
        self.table = old.table;
        self.ranges = old.ranges;
        self.glimpses = old.glimpses;
        self.lock_highest = old.lock_highest;
        self.unregistered = old.unregistered;
        self.epoch = old.epoch;
        self.phase = Phase::Suspended;
        for index in self.table.resource_indexes() {
            let others = self.table.locks_of(index).filter(|(_, lock)| lock.owner != self.me.slot);
            for lock in others.map(|(lock, _)| lock).collect::<Vec<_>>() {
                self.table.remove_lock(lock);
            }
            let Some(resource) = self.table.resource_mut_if_present(index) else { continue };
            resource.master = Master::Lost;
            resource.tentative = false;
            resource.rebuilding = false;
            self.prepare_own_locks(index);
            self.keep_own_ranges(index);
            self.free_if_unused(index);
        }
        self.resend_glimpses();
    }

    /// Takes over the locks, ranges and pending requests of a [suspended](Self::suspend) lockspace, with their IDs.
    /// Call it before the first epoch, which must name the predecessor as a victim.
    pub fn inherit(&mut self, predecessor: Self) {
        self.reclaim = Some(LockReclaim {
            state: Reclaiming::Pending,
            predecessor: Some(Box::new(predecessor)),
            anchors: None,
            anchored: 0,
            unanswered: BTreeMap::new(),
            created: Vec::new(),
        });
    }

    /// The progress of the reclaim, or `None` if this node has inherited nothing.
    #[must_use]
    pub fn reclaiming(&self) -> Option<Reclaiming> {
        self.reclaim.as_ref().map(|reclaim| reclaim.state)
    }

    /// Handles `input`, in the predecessor if that still has the user's locks.
    pub(crate) fn handle_as_successor(&mut self, input: Input) -> Result<(), Misuse> {
        use Input::{Epoch, Fenced, Frame, Recovered, Scanned};
        let is_user_input =
            !matches!(input, Frame { .. } | Epoch(_) | Fenced { .. } | Scanned { .. } | Recovered { .. });
        if is_user_input && self.reclaiming() == Some(Reclaiming::Failed) {
            return Err(Misuse::Outside);
        }
        if is_user_input
            && let Some(predecessor) = self.reclaim.as_mut().and_then(|reclaim| reclaim.predecessor.as_mut())
        {
            let result = predecessor.apply(input);
            self.outputs.append(&mut predecessor.outputs);
            return result;
        }
        let result = self.apply(input);
        if let Some(mut reclaim) = self.reclaim.take() {
            self.advance_reclaim(&mut reclaim);
            self.reclaim = Some(reclaim);
        }
        result
    }

    fn advance_reclaim(&mut self, reclaim: &mut LockReclaim) {
        if reclaim.state != Reclaiming::Pending || self.check_membership().is_err() {
            return;
        }
        if let Some(predecessor) = &reclaim.predecessor {
            let anchors = reclaim.anchors.get_or_insert_with(|| self.request_anchors(predecessor));
            let is_anchor = |lock: &LockId| anchors.last().is_some_and(|lowest| lock >= lowest);
            self.outputs.retain(|output| !matches!(output, Output::Granted { lock, .. } if is_anchor(lock)));
            while anchors.get(reclaim.anchored).is_some_and(|anchor| self.held(*anchor).is_some()) {
                reclaim.anchored += 1;
            }
        }
        if self.phase != Phase::Settled || !self.tentative.is_empty() {
            return;
        }
        let is_anchored = reclaim.anchors.as_ref().is_some_and(|anchors| anchors.len() == reclaim.anchored);
        if let Some(predecessor) = reclaim.predecessor.take_if(|_| is_anchored) {
            if !self.victims.is_unfenced(predecessor.me) || self.move_held(&predecessor, reclaim).is_none() {
                reclaim.state = Reclaiming::Failed;
                return;
            }
            self.move_pending(&predecessor);
            for anchor in reclaim.anchors.take().into_iter().flatten() {
                self.unlock(anchor, None).ok();
            }
        }
        // The locks that a lost master did not confirm were reported to the next one.
        reclaim.unanswered.retain(|master, count| *count > 0 && self.peers.get(*master).is_some());
        if reclaim.predecessor.is_none() && (reclaim.unanswered.is_empty() || mutant!(ReclaimNotAwaited)) {
            reclaim.state = Reclaiming::Done;
            self.outputs.extend(reclaim.created.drain(..).map(|name| Output::Registered { name }));
        }
    }

    fn request_anchors(&mut self, predecessor: &Self) -> Vec<LockId> {
        let table = &predecessor.table;
        let held = table.resource_indexes().filter(|index| table.locks_of(*index).any(|(_, lock)| lock.held.is_some()));
        let names = held.filter_map(|index| Some(table.resource(index)?.name));
        let mut anchors = Vec::new();
        for (name, anchor) in names.zip((0..=u64::MAX).rev().map(LockId)) {
            self.lock_highest = None;
            // A failure leaves the anchor ungranted, and the caller's time limit ends the attempt.
            self.request_lock(anchor, name, Mode::Null, crate::lockspace::RequestFlags::default()).ok();
            anchors.push(anchor);
        }
        anchors
    }

    /// Moves the predecessor's held locks and ranges here, and sends them to their masters. Returns `None` if one of
    /// them cannot be reclaimed.
    fn move_held(&mut self, predecessor: &Self, reclaim: &mut LockReclaim) -> Option<()> {
        for from in predecessor.table.resource_indexes() {
            let Some(resource) = predecessor.table.resource_if_present(from) else { continue };
            let name = resource.name;
            let mut messages = Vec::new();
            for (_, lock) in predecessor.table.locks_of(from) {
                let Some(mode) = predecessor.held(lock.id) else { continue };
                let op = if lock.wanted.is_some() { lock.op.wrapping_sub(1) } else { lock.op };
                let value = resource.value.as_deref().cloned();
                self.reinstate(self.table.find(name)?, self.me, (lock.id, op, mode), value.clone())?;
                if !mutant!(ReclaimedLockNotSent) {
                    messages.push(Message::Reclaim { name, lock: lock.id, op, mode, value });
                }
            }
            for lock in predecessor.ranges.tables.get(&from).into_iter().flat_map(|table| table.held().iter()) {
                let lock = self.as_own(*lock);
                self.ranges.table(self.table.find(name)?).put(&lock);
                if !mutant!(ReclaimedRangeNotSent) {
                    messages.push(Message::ReclaimRange { name, lock });
                }
            }
            reclaim.created.extend(resource.unregistered.then_some(name));
            let Some(index) = self.table.find(name).filter(|_| !messages.is_empty()) else { continue };
            match self.table.resource(index)?.master {
                Master::Here => self.grant_pending(index),
                Master::Member(slot) => {
                    *reclaim.unanswered.entry(self.peers.in_slot(slot)?).or_default() += messages.len();
                    for message in &messages {
                        self.send_slot(slot, message);
                    }
                }
                Master::Unknown | Master::Lost => return None,
            }
        }
        Some(())
    }

    /// Moves the predecessor's unanswered requests here, and resends them.
    fn move_pending(&mut self, predecessor: &Self) {
        self.lock_highest = predecessor.lock_highest;
        self.glimpses.highest = predecessor.glimpses.highest;
        self.ranges.highest = predecessor.ranges.highest;
        for from in predecessor.table.resource_indexes() {
            let Some(name) = predecessor.table.resource_if_present(from).map(|resource| resource.name) else {
                continue;
            };
            for (_, old) in predecessor.table.locks_of(from).filter(|(_, lock)| lock.wanted.is_some()) {
                let Some(resource) = self.table.find_or_insert(name) else { continue };
                let held = self.table.find_lock(self.me.slot, old.id);
                let Some(index) = held.or_else(|| self.table.add_lock(resource, self.me.slot, old.id)) else {
                    continue;
                };
                self.table.move_last(index);
                if let Some(lock) = self.table.lock_mut(index) {
                    lock.op = old.op;
                    lock.wanted = old.wanted;
                    lock.alternate = old.alternate;
                    lock.try_only = old.try_only;
                    lock.cancelled = old.cancelled;
                }
                self.send_request(index);
            }
            for old in predecessor.ranges.tables.get(&from).into_iter().flat_map(|table| table.requests()) {
                let Some(index) = required(self.table.find(name), "the resource of a range request") else { continue };
                self.submit_range(index, RangeLockRequest::new(old.id, self.as_own(old.lock), old.flags));
            }
        }
    }

    const fn as_own(&self, lock: RangeLock) -> RangeLock {
        RangeLock { owner: RangeOwner { node: self.me, owner: lock.owner.owner }, ..lock }
    }

    /// Adds a held lock without queueing. Returns `None` if it conflicts with a granted lock, which means that the
    /// predecessor of `owner` was fenced meanwhile, or if it cannot be added.
    fn reinstate(
        &mut self,
        resource: ArenaIndex,
        owner: NodeId,
        (id, op, mode): (LockId, u32, Mode),
        value: Option<LockValueBlock>,
    ) -> Option<()> {
        let conflicts =
            self.table.locks_of(resource).filter_map(|(_, lock)| lock.held).any(|held| !held.compatible(mode));
        if conflicts || self.table.find_lock(owner.slot, id).is_some() {
            return None;
        }
        let index = self.table.add_lock(resource, owner.slot, id)?;
        let lock = self.table.lock_mut(index)?;
        lock.op = op;
        lock.held = Some(mode);
        // The owner's copy only replaces an LVB that the eviction has invalidated. If the predecessor was fenced
        // meanwhile, another node may have set a newer one.
        let known = &mut self.table.resource_mut(resource)?.value;
        let sequence = value.as_ref().map_or(0, |value| value.sequence);
        if has_current_value(mode) && known.as_ref().is_none_or(|known| !known.valid && known.sequence <= sequence) {
            *known = value.map(Box::new);
        }
        Some(())
    }

    /// The resource on which `from` has an anchor, if a reclaim is possible at all.
    fn anchored(&self, from: NodeId, name: ResourceName) -> Option<ArenaIndex> {
        self.find_locked_by(from, name).filter(|index| self.masters(*index) && self.victims.any_unfenced())
    }

    pub(crate) fn on_reclaim(
        &mut self,
        from: NodeId,
        name: ResourceName,
        lock: (LockId, u32, Mode),
        value: Option<LockValueBlock>,
        late: bool,
    ) {
        let Some(index) = self.anchored(from, name) else { return self.reply_to_reclaim(from, false) };
        // While a late message was in flight, the predecessor may have been fenced, and the next holder of PW or EX may
        // have failed. The sequence number is kept, so that the next LVB counts as newer than the successor's copy.
        let value = value.map(|value| LockValueBlock { valid: value.valid && !late, ..value });
        let granted = self.reinstate(index, from, lock, value).is_some();
        self.reply_to_reclaim(from, granted);
        if granted {
            self.grant_pending(index);
        }
    }

    pub(crate) fn on_reclaim_range(&mut self, from: NodeId, name: ResourceName, lock: RangeLock) {
        let Some(index) = self.anchored(from, name) else { return self.reply_to_reclaim(from, false) };
        let granted = self.check_range_owner(from, index, lock.owner);
        if granted {
            self.ranges.table(index).put(&lock);
        }
        self.reply_to_reclaim(from, granted);
        if granted {
            self.restart_probes_behind(index, &lock);
        }
    }

    fn reply_to_reclaim(&mut self, successor: NodeId, granted: bool) {
        self.with_peer(successor, |peer| peer.is_reclaim_refused |= !granted);
        self.send(successor, &Message::Reclaimed { granted });
    }

    pub(crate) fn on_reclaimed(&mut self, from: NodeId, granted: bool) {
        let Some(reclaim) = &mut self.reclaim else { return };
        let Some(count) = reclaim.unanswered.get_mut(&from) else { return };
        *count = count.saturating_sub(1);
        if !granted {
            reclaim.state = Reclaiming::Failed;
        }
    }
}
