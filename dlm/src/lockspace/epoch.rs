//! Handles a membership change in two barriers, while unaffected resources are still granted.
//!
//! ```text
//! enter     Send Marker to all peers: later messages belong to the new epoch. Resend unanswered requests.
//! flushed   All markers have arrived, so all messages of earlier epochs are handled. Report mastered resources to
//!           new directory nodes (HoldsMaster) and held locks to new masters (HoldsLock). Send Reported to all peers.
//! settled   All reports have arrived. Commit them, send Complete to all peers, and serve the deferred requests.
//! ```
//! A report is committed once its receiver has sent `Complete`. That message precedes the receiver's marker for the
//! next epoch, so when the next epoch is flushed, all members agree on which reports are committed. The receiver
//! discards the others, and the sender repeats them. The next epoch may therefore interrupt this one at any point. A
//! member may also skip epochs, because they cannot have been flushed without it.
//!
//! | State | Moves when | Destination | Reported by |
//! | --- | --- | --- | --- |
//! | records of a bucket | its directory node changes | the new directory node | the masters |
//! | locks on a resource | its master is *lost*: it failed, left or is leaving | the directory node | the holders |

use std::collections::BTreeSet;

use super::{EpochRecord, Fault, Lockspace, Misuse, Output, Phase};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{Index, Master};
use crate::value::Value;
use crate::wire::Message;

impl Lockspace {
    /// Enters a new epoch: drops the state of lost nodes, reassigns the buckets and starts the first barrier.
    pub(super) fn enter(&mut self, record: &EpochRecord) -> Result<(), Misuse> {
        let slots: BTreeSet<u16> = record.members.iter().map(|node| node.slot).collect();
        if matches!(self.phase, Phase::Evicted | Phase::Suspended) {
            return Err(Misuse::Outside);
        }
        if record.epoch <= self.epoch || slots.len() != record.members.len() {
            return Err(Misuse::Epoch);
        }
        if !record.members.contains(&self.me) {
            // A node that has not joined yet ignores the epoch.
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
        // A leaving node loses its masterships again in each epoch, because it may have missed the earlier epochs.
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

    /// Marks the resources that `lost` mastered as having no master, until this node reports its locks to the next one.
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

    /// Resends the requests for new locks that have no reply. A request or its reply may have been routed through a
    /// lost node, or been dropped by a peer that was already in a later epoch.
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

    /// Moves on to the next phase once all peers have finished the current one.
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

    /// Sends this node's reports for the epoch. Called when the epoch is flushed.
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
            // This node may have no lock of its own on a resource that it has just resigned.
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

    /// Discards an unfinished rebuild, whose epoch was interrupted. The holders will report their locks again.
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

    /// Reports to the directory node that this node masters the resource, unless that is on record there. `always`:
    /// report it regardless, because the directory node may have recorded another master, which has failed.
    fn report_master(&mut self, index: Index, always: bool) {
        let Some(resource) = self.table.resource_mut(index) else { return };
        let name = resource.name;
        // The resource migrated here, and the old master may have failed before it informed the directory node.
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

    /// Reports this node's locks on a resource whose master is lost to the directory node, which is the next master.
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
            // There is nothing to report. Request the locks as for any other name.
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

    /// Resets this node's locks on a resource whose master is lost. Returns the granted ones, as they are to be
    /// reported to the next master.
    pub(super) fn prepare_own(&mut self, index: Index) -> Vec<(LockId, u32, Mode)> {
        let me = self.me.slot;
        let mine: Vec<Index> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner == me).map(|(lock, _)| lock).collect();
        let mut holding = Vec::new();
        for lock in mine {
            let Some(lock) = self.table.lock_mut(lock) else { continue };
            lock.queued = false;
            lock.told = None;
            // The lost master may have granted the conversion, and then other locks that conflict with the old mode.
            lock.held = lock.held.map(|held| lock.wanted.map_or(held, |wanted| held.meet(wanted)));
            // A pending request is resent after the reports, so the report carries the sequence number before it.
            let op = if lock.wanted.is_some() { lock.op.wrapping_sub(1) } else { lock.op };
            holding.extend(lock.held.map(|mode| (lock.id, op, mode)));
        }
        holding
    }

    /// Starts to rebuild a resource whose master is lost, as its new master. Grants wait for the reports of all peers.
    fn rebuild_here(&mut self, index: Index) {
        let holds = !self.prepare_own(index).is_empty();
        let sure = self.table.locks_of(index).filter_map(|(_, lock)| lock.held).any(tells_value);
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.rebuilding = true;
        resource.value = resource.value.take().filter(|_| holds);
        resource.value_sure = sure;
        self.rebuilding.push(index);
    }

    /// Adds a reported lock to a resource whose master is lost. The first report starts the rebuild.
    pub(super) fn on_holds_lock(
        &mut self,
        from: NodeId,
        name: ResourceName,
        lock: LockId,
        op: u32,
        mode: Mode,
        value: Option<Value>,
    ) {
        // The peer may have a request for this lock pending here that a leaving master has granted meanwhile.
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
        // Only after the lock has been added, because a resource without locks is freed.
        if first {
            self.become_master(index, 0);
        }
    }

    /// Commits the reports, which have all arrived, and serves the requests that waited for them.
    fn complete(&mut self) {
        self.begin_backup();
        self.send_all(&Message::Complete);
        let parked = self.home.completed(self.me);
        self.home.confirm(self.me);
        let rebuilt = std::mem::take(&mut self.rebuilding);
        for index in &rebuilt {
            self.rebuilt(*index);
            // The resource may have been freed meanwhile, and its index reused.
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

    /// Ends the rebuild of a resource, whose surviving locks are all known. Determines what a victim may have held on
    /// it, and whether its LVB is still valid.
    fn rebuilt(&mut self, index: Index) {
        let proof = self.table.locks_of(index).filter_map(|(_, lock)| lock.held).any(Mode::excludes_writers);
        let held = || self.table.locks_of(index).filter_map(|(_, lock)| lock.held);
        let possible = Mode::ALL.into_iter().filter(|mode| held().all(|held| held.compatible(*mode)));
        let ceiling = possible.fold(Mode::Null, Mode::join);
        // A grant to this node may have arrived after the first report.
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

    /// Handles `Complete`: the peer has received all reports and has committed them.
    pub(super) fn on_complete(&mut self, from: NodeId, late: bool) {
        let kept = |resource: &crate::table::Resource| resource.master != Master::Member(from.slot);
        let table = &mut self.table;
        self.tentative.retain(|index| {
            let Some(resource) = table.resource_mut(*index) else { return false };
            resource.tentative &= kept(resource);
            resource.tentative
        });
        self.values.passed_to(from.slot);
        // If the message is from an earlier epoch, the peer's buckets of that epoch are not known, so they are reported
        // again.
        if !late {
            self.home.confirm(from);
            self.confirm_reported(from);
        }
    }

    /// Confirms the pending registrations that this node has included in its report to `directory_node`.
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

/// The members that may be directory nodes and masters. If all members are leaving, one of them goes last.
fn staying(record: &EpochRecord) -> Vec<NodeId> {
    let staying: Vec<NodeId> = record.members.iter().filter(|node| !record.leaving.contains(node)).copied().collect();
    if staying.is_empty() { record.members.iter().min().copied().into_iter().collect() } else { staying }
}

/// Whether a holder of `mode` has the current LVB, because no other lock can set it while `mode` is held.
pub(super) fn tells_value(mode: Mode) -> bool {
    !matches!(mode, Mode::Null | Mode::ConcurrentRead)
}
