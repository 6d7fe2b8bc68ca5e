//! The master role: keeps the queue of a resource, grants or refuses requests, and sends blocking callbacks.
//!
//! `queue.rs` has the grant rule itself.

use super::queue::{self, LockEntry};
use super::{Fault, Lockspace, Output};
use crate::invariant::required;
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{ArenaIndex, Master};
use crate::value::LockValueBlock;
use crate::wire::{LockRequest, Message, Refusal};

impl Lockspace {
    /// Whether this node is the master of the resource, which may have been freed.
    pub(super) fn masters(&self, resource: ArenaIndex) -> bool {
        self.table.resource_if_present(resource).is_some_and(|resource| resource.master == Master::Here)
    }

    /// Handles a request that comes directly from its requester, which expects this node to be the master or the
    /// directory node. If it is neither, the request is bounced to the directory node.
    pub(super) fn on_request(&mut self, requester: NodeId, name: ResourceName, request: LockRequest) {
        if let Some(resource) = self.table.find(name)
            && self.masters(resource)
        {
            return self.master_request(requester, resource, &request);
        }
        match self.directory.assigned_node(name) {
            Some(directory_node) if directory_node == self.me => self.directory_request(requester, name, request),
            Some(directory_node) => {
                self.send(directory_node, &Message::Bounce { requester, term: u32::MAX, name, request })
            }
            None => (),
        }
    }

    /// Handles a request that the directory node has forwarded. `term` numbers the mastership to which it was sent, so
    /// that a bounce does not remove the record of a newer master.
    pub(super) fn on_forward(
        &mut self,
        from: NodeId,
        requester: NodeId,
        term: u32,
        name: ResourceName,
        request: LockRequest,
    ) {
        match self.table.find(name).filter(|resource| self.masters(*resource)) {
            Some(resource) => self.master_request(requester, resource, &request),
            None => self.send(from, &Message::Bounce { requester, term, name, request }),
        }
    }

    /// Adds a request for a new lock to a resource that this node masters.
    pub(super) fn master_request(&mut self, requester: NodeId, resource: ArenaIndex, request: &LockRequest) {
        if let Some(index) = self.table.find_lock(requester.slot, request.lock) {
            return self.on_duplicate_request(requester, index, resource, request);
        }
        // This node's own lock is in the table from its request on. If it is missing, the request has ended.
        if requester == self.me || self.peers.get(requester).is_none() {
            return;
        }
        let Some(index) = self.table.add_lock(resource, requester.slot, request.lock) else { return };
        self.store_request(index, request);
        self.process_request(index);
        self.count_use(requester, resource, index, request.mode);
    }

    fn store_request(&mut self, index: ArenaIndex, request: &LockRequest) {
        if let Some(lock) = self.table.lock_mut(index) {
            lock.op = request.op;
            lock.wanted = Some(request.mode);
            lock.alternate = request.alternate;
            lock.try_only = request.try_only;
        }
    }

    /// Repeats the reply to a duplicate request. A requester resends a request in each epoch until it has a reply.
    fn on_duplicate_request(
        &mut self,
        requester: NodeId,
        index: ArenaIndex,
        resource: ArenaIndex,
        request: &LockRequest,
    ) {
        let Some(lock) = self.table.lock(index) else { return };
        if lock.resource != resource {
            return self.fault(requester, Fault::Lock("a request"));
        }
        if requester == self.me || lock.op != request.op {
            return;
        }
        if lock.wanted.is_some() {
            if self.withholds_replies(resource) {
                return;
            }
            self.send(requester, &Message::Queued { lock: request.lock, op: request.op });
        } else {
            self.send_grant(index);
        }
    }

    /// Whether the master leaves new requests for the resource unanswered, without even `Queued`. It does so while it
    /// rebuilds the resource, awaits the confirmation of its backup record (`recovery/backup.rs`), or may lose the
    /// mastership by a migration or because it is leaving. The requester may have to resend to another node, for
    /// example if the epoch is interrupted, and would not do so after a reply.
    pub(super) fn withholds_replies(&self, resource: ArenaIndex) -> bool {
        let Some(resource) = self.table.resource(resource) else { return false };
        let rebuilding = resource.rebuilding && !mutant!(GrantedWhileRebuilding);
        let offered = resource.offered.is_some() && !mutant!(GrantedWhileOffered);
        self.is_resigning() || rebuilding || offered || self.backup.awaits(resource.name)
    }

    /// Grants, refuses or queues a request that has been added to a resource that this node masters.
    pub(super) fn process_request(&mut self, index: ArenaIndex) {
        let Some(lock) = self.table.lock(index) else { return };
        if self.withholds_replies(lock.resource) {
            return self.trace_wait(index);
        }
        // The request was cancelled while no master could reply.
        if lock.cancelled {
            return self.refuse(index, Refusal::Cancelled);
        }
        let Some(lock) = self.table.lock_mut(index) else { return };
        let resource = lock.resource;
        let converts = lock.held.is_some();
        let try_only = lock.try_only;
        // The processing of an earlier request may have granted this one too.
        let Some(wanted) = lock.wanted else { return };
        // The owner relies on the held mode until the reply arrives, so an alternate mode must cover it.
        let alternate = lock.alternate.filter(|mode| lock.held.is_none_or(|held| mode.covers(held)));
        // An alternate mode equal to the requested one encodes `RequestFlags::overtaking`: it may pass waiting
        // requests.
        let overtakes = !converts && alternate == Some(wanted);
        lock.queued = true;
        let (at, queue_entries) = self.queue_entries(resource, index);
        // NL permits no access, so it need not wait for a victim's recovery.
        if !self.is_blocked_for(resource, wanted) || wanted == Mode::Null {
            // An unfenced victim that rejoins takes NL locks to find the masters of its resources
            // (`recovery/reclaim.rs`). They must pass the requests that wait for the victim's locks. The master cannot
            // tell them from other NL requests.
            let is_expedited = wanted == Mode::Null && self.victims.any_unfenced();
            if is_expedited && !mutant!(AnchorQueued)
                || overtakes && queue::is_compatible(&queue_entries, at, wanted)
                || queue::is_grantable(&queue_entries, at, wanted)
            {
                self.grant(index, wanted);
                // A conversion, such as PR to CW, can also end a conflict on which other requests wait.
                return if converts { self.grant_pending(resource) } else { self.send_blocking_callbacks(resource) };
            }
            if let Some(alternate) = alternate
                .filter(|mode| queue::is_grantable(&queue_entries, at, *mode) && !self.is_blocked_for(resource, *mode))
            {
                self.grant(index, alternate);
                return if converts { self.grant_pending(resource) } else { self.send_blocking_callbacks(resource) };
            }
        }
        if try_only {
            return self.refuse(index, Refusal::WouldWait);
        }
        if converts && queue::is_deadlocked(&queue_entries, at) && !mutant!(ConversionCyclesIgnored) {
            return self.refuse(index, Refusal::Deadlock);
        }
        self.trace_wait(index);
        self.send_queued(index);
        self.send_blocking_callbacks(resource);
    }

    /// Logs why a request waits. Only the master knows both the requester and the obstacle.
    fn trace_wait(&self, index: ArenaIndex) {
        if tracing::enabled!(tracing::Level::DEBUG)
            && let Some(lock) = self.table.lock(index)
            && let Some(resource) = self.table.resource(lock.resource)
            && let Some(mode) = lock.wanted
        {
            let node = self.node_in_slot(lock.owner).map(tracing::field::display);
            let reason = self.obstacle(lock.resource, mode).unwrap_or("conflicting lock");
            tracing::debug!(resource = %resource.name, node, %mode, reason, "master queues a request");
        }
    }

    /// Grants every waiting request that can be granted, and sends blocking callbacks for the rest.
    pub(super) fn grant_pending(&mut self, resource: ArenaIndex) {
        if !self.masters(resource) {
            return;
        }
        if !self.is_blocked_for(resource, Mode::Null) {
            loop {
                let (_, queue_entries) = self.queue_entries(resource, ArenaIndex::MAX);
                let Some((index, wanted)) = queue::next_grantable(&queue_entries).and_then(|at| {
                    let (index, lock) = self.table.locks_of(resource).nth(at)?;
                    Some((index, lock.wanted.filter(|wanted| !self.is_blocked_for(resource, *wanted))?))
                }) else {
                    break;
                };
                self.grant(index, wanted);
                if mutant!(OnlyOneGranted) {
                    break;
                }
            }
        }
        if !mutant!(BlockersNotNotified) {
            self.send_blocking_callbacks(resource);
        }
        self.grant_pending_ranges(resource);
    }

    /// Returns the position of lock `index` in the resource's queue, and the held and requested mode of each lock.
    fn queue_entries(&self, resource: ArenaIndex, index: ArenaIndex) -> (usize, Vec<LockEntry>) {
        let mut position = 0;
        let queue_entries = self.table.locks_of(resource).enumerate().map(|(at, (other, lock))| {
            if other == index {
                position = at;
            }
            LockEntry { held: lock.held, wanted: lock.wanted }
        });
        let queue_entries = queue_entries.collect();
        (position, queue_entries)
    }

    fn grant(&mut self, index: ArenaIndex, mode: Mode) {
        if let Some(lock) = self.table.lock_mut(index) {
            lock.held = Some(mode);
            lock.wanted = None;
            lock.notified = None;
            lock.queued = false;
            lock.cancelled = false;
            self.send_grant(index);
        }
    }

    fn send_grant(&mut self, index: ArenaIndex) {
        let Some(lock) = self.table.lock_mut(index) else { return };
        // The owner may have missed an earlier blocking callback, so allow another.
        lock.notified = None;
        let id = lock.id;
        let op = lock.op;
        let owner = lock.owner;
        let resource = lock.resource;
        let Some(mode) = required(lock.held, "the mode of a granted lock") else { return };
        let value = self.table.resource(resource).and_then(|resource| resource.value.as_deref().cloned());
        if owner == self.me.slot {
            self.receive_payload(resource, id);
            self.outputs.push_back(Output::Granted { lock: id, mode, value });
        } else {
            self.send_with_payload(owner, resource, Message::Granted { lock: id, op, mode, value });
        }
    }

    fn send_queued(&mut self, index: ArenaIndex) {
        let Some(lock) = self.table.lock(index) else { return };
        if lock.owner != self.me.slot {
            let owner = lock.owner;
            let message = Message::Queued { lock: lock.id, op: lock.op };
            self.send_slot(owner, &message);
        }
    }

    /// Refuses a request. A new lock is removed, and a converting lock keeps its mode.
    pub(super) fn refuse(&mut self, index: ArenaIndex, reason: Refusal) {
        let Some(lock) = self.table.lock_mut(index) else { return };
        if lock.owner == self.me.slot {
            return self.refuse_own_request(index, reason);
        }
        lock.wanted = None;
        lock.notified = None;
        let id = lock.id;
        let op = lock.op;
        let owner = lock.owner;
        let resource = lock.resource;
        let held = lock.held;
        if held.is_none() {
            self.table.remove_lock(index);
        }
        self.send_slot(owner, &Message::Refused { lock: id, op, reason });
        self.free_if_unused(resource);
    }

    /// Sends a blocking callback to each holder that conflicts with a waiting request, unless an earlier one covers
    /// that mode.
    fn send_blocking_callbacks(&mut self, resource: ArenaIndex) {
        let (_, queue_entries) = self.queue_entries(resource, ArenaIndex::MAX);
        let has_waiters = queue_entries.iter().any(|entry| entry.wanted.is_some());
        let blocked = if has_waiters { queue::blocked_by_each(&queue_entries) } else { Vec::new() };
        let blocked_by = |at: usize| blocked.get(at).copied().flatten();
        // A lock that blocks no request at present needs a new callback for the next conflict.
        let not_blocking = self.table.locks_of(resource).enumerate();
        let not_blocking = not_blocking.filter(|(at, (_, lock))| lock.notified.is_some() && blocked_by(*at).is_none());
        let not_blocking: Vec<ArenaIndex> = not_blocking.map(|(_, (index, _))| index).collect();
        for index in not_blocking {
            if let Some(lock) = self.table.lock_mut(index) {
                lock.notified = None;
            }
        }
        if !has_waiters {
            return;
        }
        let notified: Vec<(ArenaIndex, Mode)> = self
            .table
            .locks_of(resource)
            .enumerate()
            .filter_map(|(at, (index, lock))| {
                let wanted = blocked_by(at)?;
                let is_notified = lock.notified.is_some_and(|notified| notified.covers(wanted));
                (!is_notified).then_some((index, wanted))
            })
            .collect();
        for (index, wanted) in notified {
            let Some(lock) = self.table.lock_mut(index) else { continue };
            lock.notified = Some(lock.notified.map_or(wanted, |notified| notified.join(wanted)));
            let id = lock.id;
            let owner = lock.owner;
            if owner == self.me.slot {
                self.outputs.push_back(Output::Blocking { lock: id, wanted });
            } else {
                self.send_slot(owner, &Message::Blocking { lock: id, mode: wanted });
            }
        }
    }

    pub(super) fn on_convert(&mut self, from: NodeId, request: &LockRequest, may_be_stale: bool) {
        let Some(index) = self.find_mastered_lock(from, request.lock) else {
            return self.fault_unless(may_be_stale, from, "a conversion");
        };
        let Some(lock) = self.table.lock(index) else { return };
        // The sequence number of a frequently converted lock wraps around.
        let is_next = request.op.wrapping_sub(lock.op).cast_signed() > 0;
        if lock.held.is_none() || lock.wanted.is_some() || !is_next {
            return self.fault_unless(may_be_stale, from, "a conversion");
        }
        let resource = lock.resource;
        self.store_request(index, request);
        self.table.move_last(index);
        self.process_request(index);
        self.count_use(from, resource, index, request.mode);
    }

    pub(super) fn on_down(
        &mut self,
        from: NodeId,
        lock: LockId,
        op: u32,
        mode: Mode,
        value: Option<LockValueBlock>,
        may_be_stale: bool,
    ) {
        let Some(index) = self.find_mastered_lock(from, lock) else {
            return self.fault_unless(may_be_stale, from, "a down-conversion");
        };
        let Some(lock) = self.table.lock_mut(index) else { return };
        let Some(held) = lock.held.filter(|held| held.covers(mode)) else {
            return self.fault_unless(may_be_stale, from, "a down-conversion");
        };
        lock.op = op;
        lock.held = Some(mode);
        lock.notified = None;
        let resource = lock.resource;
        self.store_value(resource, held, value);
        self.grant_pending(resource);
    }

    pub(super) fn on_unlock(&mut self, from: NodeId, lock: LockId, value: Option<LockValueBlock>) {
        // The lock may be gone already: a requester also sends `Unlock` for a reply to a duplicate request.
        let Some(index) = self.find_mastered_lock(from, lock) else { return };
        let Some(lock) = self.table.remove_lock(index) else { return };
        if let Some(held) = lock.held {
            self.store_value(lock.resource, held, value);
        }
        self.grant_pending(lock.resource);
        self.free_if_unused(lock.resource);
    }

    pub(super) fn on_cancel(&mut self, from: NodeId, lock: LockId, op: u32) {
        let Some(index) = self.find_mastered_lock(from, lock) else { return };
        let Some(lock) = self.table.lock(index) else { return };
        // If the request is not pending, its reply is in flight. If this node is resigning, the next master replies.
        if lock.op == op && lock.wanted.is_some() && !self.is_resigning() {
            let resource = lock.resource;
            self.refuse(index, Refusal::Cancelled);
            self.grant_pending(resource);
        }
    }

    /// Reports a message about an unknown lock as a fault, unless `may_be_stale`. The sender may then refer to a report
    /// that was not committed, and will repeat both the report and its request.
    fn fault_unless(&mut self, may_be_stale: bool, from: NodeId, what: &'static str) {
        if !may_be_stale {
            self.fault(from, Fault::Lock(what));
        }
    }

    fn find_mastered_lock(&self, owner: NodeId, lock: LockId) -> Option<ArenaIndex> {
        let index = self.table.find_lock(owner.slot, lock)?;
        self.masters(self.table.lock(index)?.resource).then_some(index)
    }

    fn store_value(&mut self, resource: ArenaIndex, held: Mode, value: Option<LockValueBlock>) {
        let Some(value) = value.filter(|_| held.sets_value()) else { return };
        if let Some(resource) = self.table.resource_mut(resource)
            && !mutant!(ValueNotStored)
        {
            resource.value = Some(Box::new(value));
        }
    }

    /// Frees a resource that has no locks. Its master also removes the directory record.
    pub(super) fn free_if_unused(&mut self, index: ArenaIndex) {
        if self.guards_victim(index) {
            return;
        }
        let Some(resource) = self.table.remove_if_unused(index) else { return };
        if resource.master == Master::Here {
            self.drop_backup(resource.name);
        }
        self.victims.drop_retained_locks(index);
        self.ranges.remove_table(index, self.me);
        self.unregistered.remove(&resource.name);
        // Peers may still report locks on the resource, so the rebuild needs its LVB.
        if let Some(value) =
            resource.value.filter(|value| resource.rebuilding && resource.value_is_current && value.valid)
        {
            self.values.record_reported(resource.name, *value);
        }
        let directory_node = self.directory.node_of(bucket_of(resource.name));
        if resource.master == Master::Here
            && let Some(directory_node) = directory_node.filter(|directory_node| *directory_node != self.me)
        {
            self.send(directory_node, &Message::Unregister { name: resource.name, term: resource.term });
        }
    }

    /// Makes this node the master of a resource, and processes its own pending requests.
    pub(super) fn become_master(&mut self, index: ArenaIndex, term: u32) {
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.master = Master::Here;
        resource.term = term;
        resource.tentative = false;
        if !resource.rebuilding {
            // No node holds a lock on the resource, so a cached LVB is stale.
            resource.value = None;
        }
        let name = resource.name;
        self.back_up(name);
        let waiting: Vec<ArenaIndex> = self.own_requests(index);
        for lock in waiting {
            self.process_request(lock);
        }
    }

    pub(super) fn own_requests(&self, resource: ArenaIndex) -> Vec<ArenaIndex> {
        let is_own_request =
            |(_, lock): &(ArenaIndex, &crate::table::Lock)| lock.owner == self.me.slot && lock.wanted.is_some();
        self.table.locks_of(resource).filter(is_own_request).map(|(index, _)| index).collect()
    }
}
