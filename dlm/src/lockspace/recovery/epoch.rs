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
//!
//! A resource can be in these intermediate states when an epoch begins:
//! * *tentative*: this node has reported its locks to a new master, which has not committed them.
//! * *rebuilding*: this node is that new master, and still waits for reports.
//! * *offered*: this node has offered the mastership to a peer, and has no reply (`migration.rs`).
//! * *unregistered*: this node masters it, and the directory node may not know that. `Lockspace::unregistered` has all
//!   such names. `Resource::unregistered` is set only if this node created the resource; the others have migrated here.
//!
//! A lookup whose name ends in `_if_present` expects that the entry may have been freed. The other lookups by index
//! report a missing entry as an internal error (`invariant.rs`), so the early return after them is not silent.

use std::collections::BTreeSet;

use crate::lockspace::{EpochRecord, Fault, Lockspace, Misuse, Output, Phase};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{ArenaIndex, Master};
use crate::value::LockValueBlock;
use crate::wire::Message;

/// The term of a mastership that the directory node learns from a report, and so has not numbered itself.
const REPORTED_TERM: u32 = 0;

/// A granted lock of this node, as it is reported to a new master.
pub(crate) struct HeldLock {
    id: LockId,
    /// The sequence number of its last completed request.
    op: u32,
    mode: Mode,
}

impl Lockspace {
    /// Enters a new epoch: drops the state of lost nodes, reassigns the buckets and starts the first barrier.
    pub(crate) fn enter_epoch(&mut self, record: &EpochRecord) -> Result<(), Misuse> {
        let slots: BTreeSet<u16> = record.members.iter().map(|node| node.slot).collect();
        if matches!(self.phase, Phase::Evicted | Phase::Suspended) {
            return Err(Misuse::Outside);
        }
        // Masters and lock owners are recorded by slot, so no two members may share one.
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
        // A leaving node counts as a lost master in every epoch that lists it, not only in the first: it may have
        // skipped the earlier ones, and acted as a master until this one.
        let resigning: Vec<NodeId> =
            record.members.iter().filter(|node| record.leaving.contains(node)).copied().collect();
        let was_leaving = self.leaving.contains(&self.me.slot);
        self.leaving = resigning.iter().map(|node| node.slot).collect();
        let lost = self.peers.replace(self.me, record);
        let recovered =
            self.victims.replace(&record.members, &record.victims, |node| self.peers.has_seen_generation(node));
        let mut affected = Vec::new();
        for node in &lost {
            affected.extend(self.purge_locks_of(*node, record.left.contains(node)));
            self.lose_master(*node);
            self.values.drop_reported_to(node.slot);
            self.values.drop_provisional(was_leaving);
        }
        for node in &resigning {
            self.lose_master(*node);
        }
        self.block_resources_offered_to(&lost);
        self.directory.assign_buckets(&staying, &[lost, resigning].concat());
        self.values.clear_reported();
        for index in std::mem::take(&mut self.rebuilding) {
            self.abandon_rebuild(index);
        }
        self.send_all(&Message::Marker { epoch: self.epoch });
        self.announce_features();
        self.purge_ranges_of_lost_nodes();
        for resource in affected {
            self.grant_pending(resource);
            self.free_if_unused(resource);
        }
        for victim in recovered {
            self.on_recovered(victim);
        }
        for name in unconfirmed {
            self.resume_granting_by_name(name);
        }
        self.resend_requests();
        self.resend_glimpses();
        self.handle_early_messages();
        self.advance_phase();
        Ok(())
    }

    /// Marks the resources that `lost` mastered as having no master, until this node reports its locks to the next one.
    fn lose_master(&mut self, lost: NodeId) {
        for index in self.table.resource_indexes() {
            if let Some(resource) = self.table.resource_mut_if_present(index)
                && resource.master == Master::Member(lost.slot)
            {
                resource.master = Master::Lost;
                resource.tentative = false;
            }
        }
    }

    /// Resends the requests for new locks that have no reply. A request or its reply may have been routed through a
    /// lost node, or been dropped by a peer that was already in a later epoch.
    fn resend_requests(&mut self) {
        for index in self.table.resource_indexes() {
            let Some(resource) = self.table.resource_if_present(index) else { continue };
            let is_master_lost = resource.master == Master::Lost;
            if resource.master == Master::Here {
                continue;
            }
            for lock in self.own_requests(index) {
                // Resending one request can make this node the master, which may refuse the others.
                let Some(entry) = self.table.lock_mut_if_present(lock) else { continue };
                if is_master_lost {
                    // The master's queue is lost with it.
                    entry.queued = false;
                }
                if entry.held.is_none() && !entry.queued && !mutant!(NotAskedAgain) {
                    self.send_request(lock);
                }
            }
        }
    }

    /// Moves on to the next phase once all peers have finished the current one.
    pub(crate) fn advance_phase(&mut self) {
        let epoch = self.epoch;
        if self.phase == Phase::Flushing && (mutant!(NotFlushed) || self.peers.iter().all(|peer| peer.epoch == epoch)) {
            self.phase = Phase::Reporting;
            self.send_reports();
        }
        if self.phase == Phase::Reporting
            && (mutant!(ReportsNotAwaited) || self.peers.iter().all(|peer| peer.reported == epoch))
        {
            self.phase = Phase::Settled;
            self.settle_epoch();
        }
    }

    /// Sends this node's reports for the epoch. Called when the epoch is flushed.
    fn send_reports(&mut self) {
        self.directory.drop_moved_buckets(self.me);
        let tentative: BTreeSet<ArenaIndex> = std::mem::take(&mut self.tentative).into_iter().collect();
        for index in self.table.resource_indexes() {
            let was_offered = self.withdraw_offer(index);
            let Some(resource) = self.table.resource_mut_if_present(index) else { continue };
            // The new master has not committed the last report, and so has discarded it.
            if resource.tentative && tentative.contains(&index) {
                resource.master = Master::Lost;
                resource.tentative = false;
            }
            if resource.master == Master::Here && self.leaving.contains(&self.me.slot) {
                self.resign(index);
            }
            match self.table.resource(index).map_or(Master::Unknown, |resource| resource.master) {
                Master::Lost => self.report_locks(index),
                Master::Here => self.report_master(index, was_offered),
                Master::Unknown | Master::Member(_) => (),
            }
            // A master withholds its grants while an offer is open.
            if was_offered {
                self.resume_granting(index);
            }
            // This node may have no lock of its own on a resource that it has just resigned.
            self.free_if_unused(index);
        }
        self.report_values();
        self.send_all(&Message::Reported);
        // Pending requests follow the reports, so that the new master already knows the locks that they convert.
        for index in self.tentative.clone() {
            for lock in self.own_requests(index) {
                self.send_request(lock);
            }
            self.resend_range_requests(index);
        }
    }

    /// Discards an unfinished rebuild, whose epoch was interrupted. The holders will report their locks again.
    fn abandon_rebuild(&mut self, index: ArenaIndex) {
        let Some(resource) = self.table.resource_mut_if_present(index) else { return };
        if !resource.rebuilding {
            // The resource was freed, and another one has its index.
            return;
        }
        resource.rebuilding = false;
        resource.master = Master::Lost;
        let others: Vec<ArenaIndex> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner != self.me.slot).map(|(lock, _)| lock).collect();
        for lock in others {
            self.table.remove_lock(lock);
        }
        self.keep_own_ranges(index);
        self.free_if_unused(index);
    }

    /// Reports to the directory node that this node masters the resource, unless that is certain to be on record there.
    fn report_master(&mut self, index: ArenaIndex, was_offered: bool) {
        let Some(resource) = self.table.resource_mut(index) else { return };
        let name = resource.name;
        let has_migrated_here = !resource.unregistered && self.unregistered.contains_key(&name);
        // After an offer, the directory node may have recorded another master, which has failed. After a migration, the
        // old master may have failed before it informed the directory node.
        let may_be_misrecorded = was_offered || has_migrated_here;
        if !may_be_misrecorded && !self.directory.needs_report(name) {
            return;
        }
        resource.term = REPORTED_TERM;
        if let Some(is_reported) = self.unregistered.get_mut(&name) {
            *is_reported = true;
        }
        if let Some(directory_node) =
            self.directory.node_of(bucket_of(name)).filter(|directory_node| *directory_node != self.me)
            && !mutant!(MasterNotReported)
        {
            self.send(directory_node, &Message::HoldsMaster { name });
        }
    }

    /// Reports this node's locks on a resource whose master is lost to the directory node, which is the next master.
    fn report_locks(&mut self, index: ArenaIndex) {
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        let Some(directory_node) = self.directory.assigned_node(name) else { return };
        let own_locks = self.prepare_own_locks(index);
        let holds = !own_locks.is_empty();
        for HeldLock { id: lock, op, mode } in own_locks {
            if directory_node == self.me || mutant!(LockNotReported) {
                break;
            }
            let value = self.table.resource(index).and_then(|resource| resource.value.as_deref().cloned());
            self.send(directory_node, &Message::HoldsLock { name, lock, op, mode, value });
        }
        self.report_ranges(index, directory_node);
        let Some(resource) = self.table.resource_mut(index) else { return };
        if !holds {
            // There is nothing to report. Request the locks as for any other name.
            resource.master = Master::Unknown;
            for lock in self.own_requests(index) {
                self.send_request(lock);
            }
        } else if directory_node == self.me {
            self.start_rebuild(index);
            self.become_master(index, REPORTED_TERM);
        } else {
            resource.master = Master::Member(directory_node.slot);
            resource.tentative = true;
            self.tentative.push(index);
        }
    }

    /// Resets this node's locks on a resource whose master is lost. Returns the granted ones, as they are to be
    /// reported to the next master.
    pub(crate) fn prepare_own_locks(&mut self, index: ArenaIndex) -> Vec<HeldLock> {
        let me = self.me.slot;
        let own_locks: Vec<ArenaIndex> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner == me).map(|(lock, _)| lock).collect();
        let mut holding = Vec::new();
        for lock in own_locks {
            let Some(lock) = self.table.lock_mut(lock) else { continue };
            lock.queued = false;
            lock.notified = None;
            // The lost master may have granted the conversion, and then other locks that conflict with the old mode.
            lock.held = lock.held.map(|held| lock.wanted.map_or(held, |wanted| held.meet(wanted)));
            // A pending request is resent after the reports, so the report carries the sequence number before it.
            let op = if lock.wanted.is_some() { lock.op.wrapping_sub(1) } else { lock.op };
            if let Some(mode) = lock.held {
                holding.push(HeldLock { id: lock.id, op, mode });
            }
        }
        holding
    }

    /// Starts to rebuild a resource whose master is lost, as its new master. Grants wait for the reports of all peers.
    fn start_rebuild(&mut self, index: ArenaIndex) {
        let holds = !self.prepare_own_locks(index).is_empty();
        let is_current = self.table.locks_of(index).filter_map(|(_, lock)| lock.held).any(has_current_value);
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.rebuilding = true;
        if !holds {
            // No lock of this node covers its cached LVB.
            resource.value = None;
        }
        resource.value_is_current = is_current;
        self.rebuilding.push(index);
    }

    /// Adds a reported lock to a resource whose master is lost. The first report starts the rebuild.
    pub(crate) fn on_holds_lock(
        &mut self,
        from: NodeId,
        name: ResourceName,
        lock: LockId,
        op: u32,
        mode: Mode,
        value: Option<LockValueBlock>,
    ) {
        // The peer may have a request for this lock pending here that a leaving master has granted meanwhile.
        let requested = self.table.find_lock(from.slot, lock);
        let is_request = |index: ArenaIndex| {
            self.table
                .lock(index)
                .is_some_and(|lock| lock.held.is_none() && Some(lock.resource) == self.table.find(name))
        };
        // Only the directory node becomes the new master, and any other use of the lock's ID is a protocol violation.
        let is_directory_node = self.directory.node_of(bucket_of(name)) == Some(self.me);
        if !is_directory_node || requested.is_some_and(|index| !is_request(index)) {
            return self.fault(from, Fault::Lock("a report"));
        }
        let Some(index) = self.table.find_or_insert(name) else { return };
        let first = self.table.resource(index).is_some_and(|resource| !resource.rebuilding);
        if first {
            // The peer reports that the master is lost, but this node has been the master all along.
            if self.masters(index) {
                return self.fault(from, Fault::Lock("a report"));
            }
            self.start_rebuild(index);
        }
        let new = match requested {
            Some(pending) => Some(pending),
            None => self.table.add_lock(index, from.slot, lock),
        };
        let Some(new) = new else { return };
        if let Some(new) = self.table.lock_mut(new) {
            new.op = op;
            new.held = Some(mode);
            new.wanted = None;
        }
        let Some(resource) = self.table.resource_mut(index) else { return };
        let sequence = |value: Option<&LockValueBlock>| value.map_or(0, |value| value.sequence);
        // A copy that is known to be current prevails. Until one arrives, the newest copy is the best available.
        if has_current_value(mode) {
            resource.value_is_current = true;
            resource.value = value.map(Box::new);
        } else if !resource.value_is_current && sequence(value.as_ref()) > sequence(resource.value.as_deref()) {
            resource.value = value.map(Box::new);
        }
        // Only after the lock has been added, because a resource without locks is freed.
        if first {
            self.become_master(index, REPORTED_TERM);
        }
    }

    /// Commits the reports, which have all arrived, and serves the requests that waited for them.
    fn settle_epoch(&mut self) {
        self.begin_backup();
        self.send_all(&Message::Complete);
        let parked = self.directory.mark_complete(self.me);
        self.directory.confirm(self.me);
        let rebuilt = std::mem::take(&mut self.rebuilding);
        for index in &rebuilt {
            self.rebuilt(*index);
            // The resource may have been freed meanwhile, and its index reused.
            if self.masters(*index) {
                self.reset_range_requests(*index);
            }
        }
        self.values.clear_reported();
        self.values.drop_reported_to(self.me.slot);
        self.confirm_reported(self.me);
        for index in rebuilt {
            if !self.masters(index) {
                continue;
            }
            let waiting: Vec<ArenaIndex> =
                self.table.locks_of(index).filter(|(_, lock)| lock.wanted.is_some()).map(|(lock, _)| lock).collect();
            for lock in waiting {
                self.process_request(lock);
            }
            self.grant_pending(index);
            self.free_if_unused(index);
        }
        for (from, name) in self.directory.take_registered() {
            self.send(from, &Message::Registered { name });
        }
        for (requester, name, request) in parked {
            self.directory_request(requester, name, request);
        }
    }

    /// Ends the rebuild of a resource, whose surviving locks are all known. Determines what a victim may have held on
    /// it, and whether its LVB is still valid.
    fn rebuilt(&mut self, index: ArenaIndex) {
        let excludes_writers = self.table.locks_of(index).filter_map(|(_, lock)| lock.held).any(Mode::excludes_writers);
        let held = || self.table.locks_of(index).filter_map(|(_, lock)| lock.held);
        // A victim can only have held a mode that is compatible with every surviving lock.
        let possible = Mode::ALL.into_iter().filter(|mode| held().all(|held| held.compatible(*mode)));
        let ceiling = possible.fold(Mode::Null, Mode::join);
        // A grant to this node may have arrived after the first report.
        let me = self.me.slot;
        let is_current =
            self.table.locks_of(index).any(|(_, lock)| lock.owner == me && lock.held.is_some_and(has_current_value));
        let unfenced = self.victims.any_unfenced();
        let unscanned = self.victims.any_unscanned();
        let Some(resource) = self.table.resource_mut_if_present(index) else { return };
        if !resource.rebuilding {
            // The resource was freed, and another one has its index.
            return;
        }
        resource.rebuilding = false;
        resource.awaits_fencing = unfenced;
        resource.ceiling = ceiling;
        resource.awaits_scan = unscanned && !excludes_writers && !mutant!(UnrecordedGranted);
        if resource.awaits_fencing || resource.awaits_scan {
            self.victims.blocked.push(index);
        }
        resource.value_is_current |= is_current;
        // A node without a lock on the resource may have reported a current LVB (`lvb/values.rs`).
        let reported = self.values.take_reported(resource.name);
        let sequence = resource.value.as_ref().map_or(0, |value| value.sequence);
        if let Some(reported) = reported.filter(|reported| !resource.value_is_current || reported.sequence > sequence) {
            resource.value = Some(Box::new(reported));
        } else if !resource.value_is_current
            && !mutant!(VictimValueTrusted)
            && let Some(value) = &mut resource.value
        {
            // A victim may have changed the LVB since this copy was made.
            value.valid = false;
        }
    }

    /// Handles `Complete`: the peer has received all reports and has committed them.
    pub(crate) fn on_complete(&mut self, from: NodeId, late: bool) {
        for index in std::mem::take(&mut self.tentative) {
            let Some(resource) = self.table.resource_mut_if_present(index) else { continue };
            if resource.master == Master::Member(from.slot) {
                resource.tentative = false;
            }
            if resource.tentative {
                self.tentative.push(index);
            }
        }
        self.values.drop_reported_to(from.slot);
        // If the message is from an earlier epoch, the peer's buckets of that epoch are not known, so they are reported
        // again.
        if !late {
            self.directory.confirm(from);
            self.confirm_reported(from);
        }
    }

    /// Confirms the pending registrations that this node has included in its report to `directory_node`.
    fn confirm_reported(&mut self, directory_node: NodeId) {
        let mut known = Vec::new();
        for (name, is_reported) in &self.unregistered {
            if *is_reported && self.directory.node_of(bucket_of(*name)) == Some(directory_node) {
                known.push(*name);
            }
        }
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
pub(crate) fn has_current_value(mode: Mode) -> bool {
    !matches!(mode, Mode::Null | Mode::ConcurrentRead)
}
