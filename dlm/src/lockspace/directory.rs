//! The directory node role: records the master of each resource name in this node's buckets (`crate::placement`), and
//! routes requests to it.
//!
//! * A name without a record has no master, so its first requester becomes the master. This requires complete records:
//!   all members have reported since the bucket moved here, and since a member was last lost.
//! * While a victim's journal has not been scanned, the victim may have mastered a name that has no record. The
//!   directory node then becomes the master itself. It grants nothing yet, unless the victim's footprint
//!   (`recovery/footprint.rs`) excludes the name.
//! * Each mastership has a number, its `term`. A node that is forwarded a request for a resource that it does not
//!   master bounces the request with that term, so that the directory node does not remove the record of a newer
//!   mastership instead. Term 0 marks a mastership that the directory node did not assign, but was told of.

use std::collections::BTreeSet;

use hashbrown::HashTable;

use super::{Fault, Lockspace};
use crate::invariant::required;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::{BUCKETS, Bucket, bucket_of, directory_node_of, hash_of};
use crate::table::{ArenaIndex, Master};
use crate::wire::{LockRequest, Message};

#[derive(Debug, Clone, Copy)]
struct MasterRecord {
    name: ResourceName,
    term: u32,
    master: u16,
}

/// The directory node of each bucket, and the records of this node's buckets.
#[derive(Debug, Default)]
pub(super) struct ResourceDirectory {
    records: HashTable<MasterRecord>,
    directory_nodes: Vec<NodeId>,
    /// For each bucket: it belongs to this node, and all members have reported since it moved here.
    complete: Vec<bool>,
    /// For each bucket: its directory node has committed this node's reports.
    confirmed: Vec<bool>,
    /// The slots of the members that may be directory nodes and masters, which excludes leaving members.
    staying: BTreeSet<u16>,
    /// A master was lost, and not all members have reported since.
    lost: bool,
    /// Requests that wait for the reports.
    parked: Vec<(NodeId, ResourceName, LockRequest)>,
    /// Registrations of created resources, to be confirmed once the bucket is complete. Until then, the previous
    /// directory node may still assign the name.
    registered: Vec<(NodeId, ResourceName)>,
    terms: u32,
}

impl ResourceDirectory {
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// The directory node of a bucket.
    pub(super) fn node_of(&self, bucket: Bucket) -> Option<NodeId> {
        self.directory_nodes.get(usize::from(bucket.0)).copied()
    }

    /// The directory node of a name, for a node that has entered an epoch and is not suspended.
    #[track_caller]
    pub(super) fn assigned_node(&self, name: ResourceName) -> Option<NodeId> {
        required(self.node_of(bucket_of(name)), "a directory node")
    }

    fn record(&mut self, name: ResourceName) -> Option<&mut MasterRecord> {
        self.records.find_mut(hash_of(name), |record| record.name == name)
    }

    /// The slot of the recorded master of a name, if the records of its bucket are complete and that node is not
    /// leaving.
    pub(super) fn master_of(&mut self, name: ResourceName) -> Option<u16> {
        let master = self.record(name)?.master;
        (self.is_complete(name) && self.may_master(master)).then_some(master)
    }

    fn insert(&mut self, name: ResourceName, master: u16, term: u32) {
        let record = MasterRecord { name, term, master };
        if let Some(existing) = self.record(name) {
            *existing = record;
        } else {
            self.records.insert_unique(hash_of(name), record, |record| hash_of(record.name));
        }
    }

    fn remove_if(&mut self, name: ResourceName, master: u16, term: u32) {
        let is_match = |record: &MasterRecord| record.name == name && record.master == master && record.term == term;
        if let Ok(entry) = self.records.find_entry(hash_of(name), is_match) {
            entry.remove();
        }
    }

    /// Records the migration of a resource from `old` to `new`. Returns false if another master is on record.
    pub(super) fn record_migration(&mut self, name: ResourceName, old: u16, new: u16) -> bool {
        let was_master = self.record(name).is_none_or(|record| record.master == old);
        if was_master {
            self.insert(name, new, 0);
        }
        was_master
    }

    /// Removes the record of a name if it names `master`, whatever its term.
    pub(super) fn remove(&mut self, name: ResourceName, master: u16) {
        let is_match = |record: &MasterRecord| record.name == name && record.master == master;
        if let Ok(entry) = self.records.find_entry(hash_of(name), is_match) {
            entry.remove();
        }
    }

    fn next_term(&mut self) -> u32 {
        // 0 marks a reported mastership, and `u32::MAX` a bounce without a term.
        self.terms = if self.terms >= u32::MAX - 1 { 1 } else { self.terms + 1 };
        self.terms
    }

    /// The recorded names that one of `nodes` masters.
    pub(super) fn mastered_by(&self, nodes: &[NodeId]) -> impl Iterator<Item = ResourceName> {
        let records = self.records.iter().filter(|record| nodes.iter().any(|node| node.slot == record.master));
        records.map(|record| record.name)
    }

    /// Whether the member in `slot` may be a directory node and a master.
    pub(super) fn may_master(&self, slot: u16) -> bool {
        self.staying.contains(&slot)
    }

    /// Assigns the buckets for a new epoch, and removes the records of the `lost` masters. A bucket that changes its
    /// directory node must be reported again. The records of a bucket that moves away stay until the epoch is flushed.
    pub(super) fn assign_buckets(&mut self, staying: &[NodeId], lost: &[NodeId]) {
        let directory_nodes: Vec<NodeId> =
            (0..BUCKETS).map_while(|bucket| directory_node_of(Bucket(bucket), staying.iter().copied())).collect();
        self.staying = staying.iter().map(|node| node.slot).collect();
        self.complete.resize(directory_nodes.len(), false);
        self.confirmed.resize(directory_nodes.len(), false);
        let before = std::mem::replace(&mut self.directory_nodes, directory_nodes);
        for (at, (directory_node, confirmed)) in self.directory_nodes.iter().zip(&mut self.confirmed).enumerate() {
            *confirmed &= before.get(at) == Some(directory_node);
        }
        self.lost |= !lost.is_empty() && !mutant!(LossIgnoredByDirectory);
        self.records.retain(|record| lost.iter().all(|node| node.slot != record.master));
        self.parked.clear();
        self.registered.clear();
    }

    /// Drops the records of the buckets that have moved away. Called when the epoch is flushed.
    pub(super) fn drop_moved_buckets(&mut self, me: NodeId) {
        for (directory_node, complete) in self.directory_nodes.iter().zip(&mut self.complete) {
            *complete &= *directory_node == me;
        }
        let directory_nodes = &self.directory_nodes;
        self.records.retain(|record| directory_nodes.get(usize::from(bucket_of(record.name).0)) == Some(&me));
    }

    /// Marks this node's buckets as complete, once all members have reported. Returns the parked requests.
    pub(super) fn mark_complete(&mut self, me: NodeId) -> Vec<(NodeId, ResourceName, LockRequest)> {
        for (directory_node, complete) in self.directory_nodes.iter().zip(&mut self.complete) {
            *complete = *directory_node == me;
        }
        self.lost = false;
        std::mem::take(&mut self.parked)
    }

    /// Notes that `directory_node` has committed this node's reports for the epoch.
    pub(super) fn confirm(&mut self, directory_node: NodeId) {
        for (this, confirmed) in self.directory_nodes.iter().zip(&mut self.confirmed) {
            *confirmed |= *this == directory_node;
        }
    }

    /// Whether the bucket of `name` belongs to this node, and all members have reported for it.
    pub(super) fn is_complete(&self, name: ResourceName) -> bool {
        self.complete.get(usize::from(bucket_of(name).0)).copied().unwrap_or(false)
    }

    pub(super) fn take_registered(&mut self) -> Vec<(NodeId, ResourceName)> {
        std::mem::take(&mut self.registered)
    }

    /// Whether the master of `name` has yet to report its mastership to the directory node.
    pub(super) fn needs_report(&self, name: ResourceName) -> bool {
        !self.confirmed.get(usize::from(bucket_of(name).0)).copied().unwrap_or(false)
    }
}

impl Lockspace {
    fn is_directory_node(&self, name: ResourceName) -> bool {
        self.directory.node_of(bucket_of(name)) == Some(self.me)
    }

    /// Routes a new or bounced request for a name in this node's buckets: serves it, parks it until the records are
    /// complete, forwards it to the recorded master, or assigns a master.
    pub(super) fn directory_request(&mut self, requester: NodeId, name: ResourceName, request: LockRequest) {
        if let Some(resource) = self.table.find(name)
            && self.masters(resource)
        {
            return self.master_request(requester, resource, &request);
        }
        if !self.directory.is_complete(name) && !mutant!(MovedBucketServedEarly) {
            return self.directory.parked.push((requester, name, request));
        }
        if let Some(record) =
            self.directory.record(name).copied().filter(|record| self.directory.may_master(record.master))
        {
            return self.forward_request(requester, record, request);
        }
        if self.directory.lost {
            return self.directory.parked.push((requester, name, request));
        }
        let is_unscanned = self.victims.any_unscanned() && !mutant!(UnrecordedGranted);
        let awaits_scan = is_unscanned && self.victim_may_have_mastered(name);
        let is_leaving = !self.directory.may_master(requester.slot);
        if requester == self.me || is_unscanned || is_leaving || self.victims.journal_names(name.subject()) {
            return self.master_and_serve(requester, name, request, awaits_scan);
        }
        let term = self.directory.next_term();
        self.directory.insert(name, requester.slot, term);
        self.send(requester, &Message::BeMaster { lock: request.lock, term, name });
    }

    fn forward_request(&mut self, requester: NodeId, record: MasterRecord, request: LockRequest) {
        let name = record.name;
        if record.master == requester.slot {
            // The requester is the recorded master. It has not yet received `BeMaster` or has declined it, or the
            // record is stale.
            let term = self.directory.next_term();
            self.directory.insert(name, requester.slot, term);
            if requester == self.me {
                return self.master_and_serve(requester, name, request, false);
            }
            self.send(requester, &Message::BeMaster { lock: request.lock, term, name });
        } else {
            self.send_slot(record.master, &Message::Forward { requester, term: record.term, name, request });
        }
    }

    /// Blocks the resource until all victims' journals are scanned, if `awaits_scan` says that a victim may have held
    /// it.
    fn block_until_scanned(&mut self, index: ArenaIndex, awaits_scan: bool) {
        if awaits_scan && let Some(resource) = self.table.resource_mut(index) {
            resource.awaits_scan = true;
            self.victims.blocked.push(index);
        }
    }

    fn master_and_serve(&mut self, requester: NodeId, name: ResourceName, request: LockRequest, awaits_scan: bool) {
        let Some(index) = self.table.find_or_insert(name) else { return };
        self.block_until_scanned(index, awaits_scan);
        self.become_master(index, 0);
        if requester == self.me {
            return self.free_if_unused(index);
        }
        // This node's own requests may have been refused, and the resource freed with the last of them.
        if self.table.find(name).is_none() {
            return self.directory_request(requester, name, request);
        }
        self.master_request(requester, index, &request);
        self.free_if_unused(index);
    }

    pub(super) fn on_bounce(
        &mut self,
        from: NodeId,
        requester: NodeId,
        term: u32,
        name: ResourceName,
        request: LockRequest,
    ) {
        if !self.is_directory_node(name) {
            return self.fault(from, Fault::Place("a returned request"));
        }
        // The requester has stopped being a member, so its request is void.
        if requester != self.me && self.peers.get(requester).is_none() {
            return;
        }
        let term =
            if mutant!(TermIgnored) { self.directory.record(name).map_or(term, |record| record.term) } else { term };
        self.directory.remove_if(name, from.slot, term);
        self.directory_request(requester, name, request);
    }

    /// Accepts the mastership that the directory node assigns, if the request that caused it is still pending.
    pub(super) fn on_be_master(&mut self, from: NodeId, lock: LockId, term: u32, name: ResourceName) {
        if let Some(index) = self.table.find(name)
            && let Some(resource) = self.table.resource_mut(index)
            && resource.master == Master::Here
        {
            resource.term = term;
            return;
        }
        let requested = self.table.find_lock(self.me.slot, lock).and_then(|index| {
            let lock = self.table.lock(index)?;
            let resource = self.table.resource(lock.resource)?;
            (lock.wanted.is_some() && lock.held.is_none() && resource.name == name).then_some(lock.resource)
        });
        match requested {
            Some(resource) => {
                // The directory node may have relied on a stale record of an earlier mastership of this node, in which
                // case it has not checked for victims. One may have held the resource since.
                let awaits_scan = self.victims.any_unscanned() && !mutant!(UnrecordedGranted);
                self.block_until_scanned(resource, awaits_scan);
                self.become_master(resource, term);
                self.free_if_unused(resource);
            }
            // The lock was unlocked meanwhile, or another master has granted it after all. Decline.
            None => self.send(from, &Message::Unregister { name, term }),
        }
    }

    pub(super) fn on_register(&mut self, from: NodeId, name: ResourceName, late: bool) {
        let has_other_master = self.directory.record(name).is_some_and(|record| record.master != from.slot)
            || self.table.find(name).is_some_and(|index| self.masters(index));
        if has_other_master && self.victims.is_fenced(from) {
            // A delayed message from a fenced node. Other nodes have since found on the disk the object that it
            // created.
            return;
        }
        if has_other_master || !late && !self.is_directory_node(name) {
            return self.fault(from, Fault::Place("a registration"));
        }
        // Recorded even if the bucket is about to move: it may move back before that epoch is flushed.
        self.directory.insert(name, from.slot, 0);
        if !self.directory.is_complete(name) && !mutant!(RegisteredTooEarly) {
            return self.directory.registered.push((from, name));
        }
        self.send(from, &Message::Registered { name });
    }

    pub(super) fn on_unregister(&mut self, from: NodeId, name: ResourceName, term: u32) {
        self.directory.remove_if(name, from.slot, term);
    }

    pub(super) fn on_holds_master(&mut self, from: NodeId, name: ResourceName) {
        if !self.is_directory_node(name) {
            return self.fault(from, Fault::Place("a report"));
        }
        self.directory.insert(name, from.slot, 0);
    }
}
