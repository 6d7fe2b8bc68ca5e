//! A change of membership, in two steps that need everybody, while all that is not concerned goes on being granted.
//!
//! ```text
//! enter     tell all: what I send from here on is of the new epoch (Marker); ask again for what has no answer
//! flushed   all markers are in, so everything of old epochs is done: tell the new homes what I master, the new masters
//!           what I hold (HoldsMaster, HoldsLock), then all that this was it (Reported)
//! settled   all reports are in: keep them, tell all (Complete), serve what had to wait
//! ```
//! A report counts once its receiver has said that it is complete. That word stands in the stream before the marker of
//! the next epoch, so when the next epoch is flushed everybody knows alike which reports count. Those that do not are
//! forgotten by who has them and made anew by who made them. So an epoch may be cut short by the next one at any point,
//! and a member may miss some in between: what it missed cannot have been flushed without it.
//!
//! | of what | moves when | to |
//! | --- | --- | --- |
//! | records of a bucket | its home is another node than before | its new home, by those who master |
//! | locks on a resource | its master is lost | its home, by those who hold |

use std::collections::BTreeSet;

use super::{EpochRecord, Fault, Lockspace, Misuse, Output, Phase};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{Index, Master};
use crate::value::Value;
use crate::wire::Message;

impl Lockspace {
    pub(super) fn enter(&mut self, record: &EpochRecord) -> Result<(), Misuse> {
        let slots: BTreeSet<u16> = record.members.iter().map(|node| node.slot).collect();
        if matches!(self.phase, Phase::Evicted | Phase::Suspended) {
            return Err(Misuse::Outside);
        }
        if record.epoch <= self.epoch || slots.len() != record.members.len() {
            return Err(Misuse::Epoch);
        }
        if !record.members.contains(&self.me) {
            // Not yet a member: of no concern.
            if self.phase != Phase::Outside {
                self.phase = Phase::Evicted;
                self.outputs.push_back(Output::Evicted);
            }
            return Ok(());
        }
        self.take_footprint(record);
        let unconfirmed = self.end_backup();
        self.epoch = record.epoch;
        self.phase = Phase::Flushing;
        let staying = staying(record);
        // Again in each epoch: it may have missed those before.
        let resigning: Vec<NodeId> =
            record.members.iter().filter(|node| record.leaving.contains(node)).copied().collect();
        self.leaving = resigning.iter().map(|node| node.slot).collect();
        let lost = self.peers.replace(self.me, record);
        let done = self.victims.replace(&record.members, &record.victims, |node| self.peers.has_been_followed(node));
        let mut concerned = Vec::new();
        for node in &lost {
            concerned.extend(self.bury(*node, record.left.contains(node)));
            self.lose_master(*node);
            self.values.passed_to(node.slot);
        }
        for node in &resigning {
            self.lose_master(*node);
        }
        self.offers_of_lost(&lost);
        self.home.place(&staying, &[lost, resigning].concat());
        self.values.forget_told();
        for index in std::mem::take(&mut self.rebuilding) {
            self.abandon(index);
        }
        self.send_all(&Message::Marker { epoch: self.epoch });
        self.announce_extensions();
        self.bury_ranges();
        for resource in concerned {
            self.settle(resource);
            self.forget_if_unused(resource);
        }
        for victim in done {
            self.recovered(victim);
        }
        unconfirmed.into_iter().for_each(|name| self.resume_named(name));
        self.ask_again();
        self.look_again();
        self.take_early();
        self.advance();
        Ok(())
    }

    /// What a lost node mastered has no master until we report our locks to the next one.
    fn lose_master(&mut self, lost: NodeId) {
        for index in self.table.resource_indexes() {
            if let Some(resource) = self.table.resource_mut(index)
                && resource.master == Master::Member(lost.slot)
            {
                resource.master = Master::Lost;
                resource.tentative = false;
            }
        }
    }

    /// Requests without an answer: they, or the answers, may be on their way through somebody who is lost, or have been left
    /// out by somebody who is ahead of us.
    fn ask_again(&mut self) {
        for index in self.table.resource_indexes() {
            let Some(resource) = self.table.resource(index) else { continue };
            let lost = resource.master == Master::Lost;
            if resource.master == Master::Here {
                continue;
            }
            for lock in self.own_wishes(index) {
                let Some(found) = self.table.lock_mut(lock) else { continue };
                found.queued &= !lost;
                if found.held.is_none() && !found.queued && !mutant!(NotAskedAgain) {
                    self.send_wish(lock);
                }
            }
        }
    }

    /// Goes on to the next step as soon as everybody has done this one.
    pub(super) fn advance(&mut self) {
        let epoch = self.epoch;
        if self.phase == Phase::Flushing && (mutant!(NotFlushed) || self.peers.iter().all(|peer| peer.epoch == epoch)) {
            self.phase = Phase::Reporting;
            self.report();
        }
        if self.phase == Phase::Reporting
            && (mutant!(ReportsNotAwaited) || self.peers.iter().all(|peer| peer.reported == epoch))
        {
            self.phase = Phase::Settled;
            self.complete();
        }
    }

    fn report(&mut self) {
        self.home.drop_moved(self.me);
        let tentative: BTreeSet<Index> = std::mem::take(&mut self.tentative).into_iter().collect();
        for index in self.table.resource_indexes() {
            let offered = self.withdraw_offer(index);
            let Some(resource) = self.table.resource_mut(index) else { continue };
            if resource.tentative && tentative.contains(&index) {
                resource.master = Master::Lost;
                resource.tentative = false;
            }
            if resource.master == Master::Here && self.leaving.contains(&self.me.slot) {
                self.resign(index);
            }
            match self.table.resource(index).map_or(Master::Unknown, |resource| resource.master) {
                Master::Lost => self.report_locks(index),
                Master::Here => self.report_master(index, offered),
                Master::Unknown | Master::Member(_) => (),
            }
            if offered {
                self.resume(index);
            }
            // Of what we have mastered until now there may be no lock of ours.
            self.forget_if_unused(index);
        }
        self.report_values();
        self.send_all(&Message::Reported);
        for index in self.tentative.clone() {
            for lock in self.own_wishes(index) {
                self.send_wish(lock);
            }
            self.ask_for_ranges_again(index);
        }
    }

    /// The reports on a resource that we were to master have not become complete, and will be made anew.
    fn abandon(&mut self, index: Index) {
        let Some(resource) = self.table.resource_mut(index) else { return };
        if !resource.rebuilding {
            return;
        }
        resource.rebuilding = false;
        resource.master = Master::Lost;
        let others: Vec<Index> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner != self.me.slot).map(|(lock, _)| lock).collect();
        for lock in others {
            self.table.remove_lock(lock);
        }
        self.keep_own_ranges(index);
        self.forget_if_unused(index);
    }

    /// `always`: the home may have heard of another master, which is dead.
    fn report_master(&mut self, index: Index, always: bool) {
        let Some(resource) = self.table.resource_mut(index) else { return };
        let name = resource.name;
        // Given to us by a master that may have died before it has told the home.
        let always = always || !resource.unregistered && self.unregistered.contains_key(&name);
        if !always && !self.home.wants_report(name) {
            return;
        }
        resource.term = 0;
        if let Some(named) = self.unregistered.get_mut(&name) {
            *named = true;
        }
        if let Some(home) = self.home.of(bucket_of(name)).filter(|home| *home != self.me)
            && !mutant!(MasterNotReported)
        {
            self.send(home, &Message::HoldsMaster { name });
        }
    }

    /// The master is lost: its home is the next one.
    fn report_locks(&mut self, index: Index) {
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        let Some(home) = self.home.of(bucket_of(name)) else { return };
        let mine = self.prepare_own(index);
        let holds = !mine.is_empty();
        for (lock, op, mode) in mine {
            if home == self.me || mutant!(LockNotReported) {
                break;
            }
            let value = self.table.resource(index).and_then(|resource| resource.value.as_deref().cloned());
            self.send(home, &Message::HoldsLock { name, lock, op, mode, value });
        }
        self.report_ranges(index, home);
        let Some(resource) = self.table.resource_mut(index) else { return };
        if !holds {
            // Nobody has to know of it: ask as for any other name.
            resource.master = Master::Unknown;
            for lock in self.own_wishes(index) {
                self.send_wish(lock);
            }
        } else if home == self.me {
            self.rebuild_here(index);
            self.become_master(index, 0);
        } else {
            resource.master = Master::Member(home.slot);
            resource.tentative = true;
            self.tentative.push(index);
        }
    }

    /// Our locks on a resource whose master is lost, as the next one has to know them: those that hold something.
    pub(super) fn prepare_own(&mut self, index: Index) -> Vec<(LockId, u32, Mode)> {
        let me = self.me.slot;
        let mine: Vec<Index> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner == me).map(|(lock, _)| lock).collect();
        let mut holding = Vec::new();
        for lock in mine {
            let Some(lock) = self.table.lock_mut(lock) else { continue };
            lock.queued = false;
            lock.told = None;
            // The lost master may have granted the conversion, and then others what does not fit the old mode.
            lock.held = lock.held.map(|held| lock.wanted.map_or(held, |wanted| held.meet(wanted)));
            // The wish itself is sent again, after the reports.
            let op = if lock.wanted.is_some() { lock.op.wrapping_sub(1) } else { lock.op };
            holding.extend(lock.held.map(|mode| (lock.id, op, mode)));
        }
        holding
    }

    /// We become the master of a resource whose master is lost; grants wait for the reports of all.
    fn rebuild_here(&mut self, index: Index) {
        let holds = !self.prepare_own(index).is_empty();
        let sure = self.table.locks_of(index).filter_map(|(_, lock)| lock.held).any(tells_value);
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.rebuilding = true;
        resource.value = resource.value.take().filter(|_| holds);
        resource.value_sure = sure;
        self.rebuilding.push(index);
    }

    pub(super) fn on_holds_lock(
        &mut self,
        from: NodeId,
        name: ResourceName,
        lock: LockId,
        op: u32,
        mode: Mode,
        value: Option<Value>,
    ) {
        // A lock that it has asked us for may have been granted by a master that is about to leave.
        let asked = self.table.find_lock(from.slot, lock);
        let is_wish = |index: Index| {
            self.table
                .lock(index)
                .is_some_and(|lock| lock.held.is_none() && Some(lock.resource) == self.table.find(name))
        };
        if self.home.of(bucket_of(name)) != Some(self.me) || asked.is_some_and(|index| !is_wish(index)) {
            return self.fault(from, Fault::Lock("a report"));
        }
        let Some(index) = self.table.find_or_make(name) else { return };
        let first = self.table.resource(index).is_some_and(|resource| !resource.rebuilding);
        if first {
            if self.masters(index) {
                return self.fault(from, Fault::Lock("a report"));
            }
            self.rebuild_here(index);
        }
        let Some(new) = asked.or_else(|| self.table.add_lock(index, from.slot, lock)) else { return };
        if let Some(new) = self.table.lock_mut(new) {
            new.op = op;
            new.held = Some(mode);
            new.wanted = None;
        }
        let Some(resource) = self.table.resource_mut(index) else { return };
        let sequence = |value: Option<&Value>| value.map_or(0, |value| value.sequence);
        if tells_value(mode) {
            resource.value_sure = true;
            resource.value = value.map(Box::new);
        } else if !resource.value_sure && sequence(value.as_ref()) > sequence(resource.value.as_deref()) {
            resource.value = value.map(Box::new);
        }
        // Not before there is a lock: a resource without any is forgotten.
        if first {
            self.become_master(index, 0);
        }
    }

    /// Everybody has reported.
    fn complete(&mut self) {
        self.begin_backup();
        self.send_all(&Message::Complete);
        let parked = self.home.completed(self.me);
        self.home.confirm(self.me);
        let rebuilt = std::mem::take(&mut self.rebuilding);
        for index in &rebuilt {
            self.rebuilt(*index);
            // It may have been forgotten meanwhile, and its place be another's.
            if self.masters(*index) {
                self.renew_range_wishes(*index);
            }
        }
        self.values.forget_told();
        self.values.passed_to(self.me.slot);
        self.confirm_reported(self.me);
        for index in rebuilt {
            if !self.masters(index) {
                continue;
            }
            let waiting: Vec<Index> =
                self.table.locks_of(index).filter(|(_, lock)| lock.wanted.is_some()).map(|(lock, _)| lock).collect();
            for lock in waiting {
                self.wish_arrived(lock);
            }
            self.settle(index);
            self.forget_if_unused(index);
        }
        for (from, name) in self.home.take_registered() {
            self.send(from, &Message::Registered { name });
        }
        for (asker, name, wish) in parked {
            self.home_request(asker, name, wish);
        }
    }

    /// All locks on a resource that are left are known.
    fn rebuilt(&mut self, index: Index) {
        let proof = self.table.locks_of(index).filter_map(|(_, lock)| lock.held).any(Mode::excludes_writers);
        let held = || self.table.locks_of(index).filter_map(|(_, lock)| lock.held);
        let possible = Mode::ALL.into_iter().filter(|mode| held().all(|held| held.compatible(*mode)));
        let ceiling = possible.fold(Mode::Null, Mode::join);
        // What we were granted last may have arrived after the first report.
        let me = self.me.slot;
        let sure = self.table.locks_of(index).any(|(_, lock)| lock.owner == me && lock.held.is_some_and(tells_value));
        let (unfenced, unscanned) = (self.victims.are_unfenced(), self.victims.are_unscanned());
        let Some(resource) = self.table.resource_mut(index) else { return };
        if !resource.rebuilding {
            return;
        }
        resource.rebuilding = false;
        (resource.unrecorded, resource.ceiling) = (unfenced, ceiling);
        resource.unknown = unscanned && !proof && !mutant!(UnrecordedGranted);
        if resource.unrecorded || resource.unknown {
            self.victims.gated.push(index);
        }
        resource.value_sure |= sure;
        let told = self.values.take_told(resource.name);
        let sequence = resource.value.as_ref().map_or(0, |value| value.sequence);
        if let Some(told) = told.filter(|told| !resource.value_sure || told.sequence > sequence) {
            resource.value = Some(Box::new(told));
        } else if !resource.value_sure
            && !mutant!(ValueOfDeadBelieved)
            && let Some(value) = &mut resource.value
        {
            value.valid = false;
        }
    }

    /// A node has everybody's reports, and keeps them.
    pub(super) fn on_complete(&mut self, from: NodeId, late: bool) {
        let kept = |resource: &crate::table::Resource| resource.master != Master::Member(from.slot);
        let table = &mut self.table;
        self.tentative.retain(|index| {
            let Some(resource) = table.resource_mut(*index) else { return false };
            resource.tentative &= kept(resource);
            resource.tentative
        });
        self.values.passed_to(from.slot);
        // Which buckets were at home there in that epoch, nobody knows any more: they are reported again.
        if !late {
            self.home.confirm(from);
            self.confirm_reported(from);
        }
    }

    /// What we have created, and reported to this home, is known there.
    fn confirm_reported(&mut self, home: NodeId) {
        let known = |(name, named): (&ResourceName, &bool)| {
            (*named && self.home.of(bucket_of(*name)) == Some(home)).then_some(*name)
        };
        let known: Vec<ResourceName> = self.unregistered.iter().filter_map(known).collect();
        for name in known {
            self.confirm_registered(name);
        }
    }
}

/// Who may be a home and a master. If all are about to leave, one of them goes last.
fn staying(record: &EpochRecord) -> Vec<NodeId> {
    let staying: Vec<NodeId> = record.members.iter().filter(|node| !record.leaving.contains(node)).copied().collect();
    if staying.is_empty() { record.members.iter().min().copied().into_iter().collect() } else { staying }
}

/// Whoever holds this mode knows the value: nobody could set it meanwhile.
pub(super) fn tells_value(mode: Mode) -> bool {
    !matches!(mode, Mode::Null | Mode::ConcurrentRead)
}
