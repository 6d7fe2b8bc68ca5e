//! The directory node role: records the master of each resource name in this node's buckets, and routes requests to it.
//!
//! * A name without a record has no master, so its first requester becomes the master. This requires complete records:
//!   all members have reported since the bucket moved here, and since a member was last lost.
//! * While a victim's journal has not been scanned, the victim may have mastered a name that has no record. The
//!   directory node then becomes the master itself, and grants nothing yet.
//! * Each mastership has a number, its `term`. A node that is forwarded a request for a resource that it does not
//!   master bounces the request with that term, so that the directory node does not remove the record of a newer
//!   mastership instead. Term 0 marks a mastership that the master reported itself.

use std::collections::BTreeSet;

use hashbrown::HashTable;

use super::{Fault, Lockspace};
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::{BUCKETS, Bucket, bucket_of, hash_of, home_of};
use crate::table::{Index, Master};
use crate::wire::{Message, Wish};

#[derive(Debug, Clone, Copy)]
struct Record {
    name: ResourceName,
    term: u32,
    master: u16,
}

/// The directory node of each bucket, and the records of this node's buckets.
#[derive(Debug, Default)]
pub(super) struct Home {
    directory: HashTable<Record>,
    homes: Vec<NodeId>,
    /// For each bucket: it belongs to this node, and all members have reported since it moved here.
    complete: Vec<bool>,
    /// For each bucket: its directory node has committed this node's reports.
    confirmed: Vec<bool>,
    /// The slots of the members that may be directory nodes and masters, which excludes leaving members.
    staying: BTreeSet<u16>,
    /// A master was lost, and not all members have reported since.
    lost: bool,
    /// Requests that wait for the reports.
    parked: Vec<(NodeId, ResourceName, Wish)>,
    /// Registrations of created resources, to be confirmed once the bucket is complete. Until then, the previous
    /// directory node may still assign the name.
    registered: Vec<(NodeId, ResourceName)>,
    terms: u32,
}

impl Home {
    pub(super) fn len(&self) -> usize {
        self.directory.len()
    }

    /// The directory node of a bucket.
    pub(super) fn of(&self, bucket: Bucket) -> Option<NodeId> {
        self.homes.get(usize::from(bucket.0)).copied()
    }

    fn record(&mut self, name: ResourceName) -> Option<&mut Record> {
        self.directory.find_mut(hash_of(name), |record| record.name == name)
    }

    /// The slot of the recorded master of a name, if the records of its bucket are complete and that node is not
    /// leaving.
    pub(super) fn master_of(&mut self, name: ResourceName) -> Option<u16> {
        let master = self.record(name)?.master;
        (self.is_complete(name) && self.may_master(master)).then_some(master)
    }

    fn put(&mut self, name: ResourceName, master: u16, term: u32) {
        let record = Record { name, term, master };
        if let Some(found) = self.record(name) {
            *found = record;
        } else {
            self.directory.insert_unique(hash_of(name), record, |record| hash_of(record.name));
        }
    }

    fn remove_if(&mut self, name: ResourceName, master: u16, term: u32) {
        let is_it = |record: &Record| record.name == name && record.master == master && record.term == term;
        if let Ok(entry) = self.directory.find_entry(hash_of(name), is_it) {
            entry.remove();
        }
    }

    /// Records the migration of a resource from `old` to `new`. Returns false if another master is on record.
    pub(super) fn moved(&mut self, name: ResourceName, old: u16, new: u16) -> bool {
        let was = self.record(name).is_none_or(|record| record.master == old);
        if was {
            self.put(name, new, 0);
        }
        was
    }

    /// Removes the record of a name if it names `master`, whatever its term.
    pub(super) fn forget(&mut self, name: ResourceName, master: u16) {
        let is_it = |record: &Record| record.name == name && record.master == master;
        if let Ok(entry) = self.directory.find_entry(hash_of(name), is_it) {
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
        let records = self.directory.iter().filter(|record| nodes.iter().any(|node| node.slot == record.master));
        records.map(|record| record.name)
    }

    /// Whether the member in `slot` may be a directory node and a master.
    pub(super) fn may_master(&self, slot: u16) -> bool {
        self.staying.contains(&slot)
    }

    /// Assigns the buckets for a new epoch, and removes the records of the `lost` masters. A bucket that changes its
    /// directory node must be reported again. The records of a bucket that moves away stay until the epoch is flushed.
    pub(super) fn place(&mut self, staying: &[NodeId], lost: &[NodeId]) {
        let homes: Vec<NodeId> =
            (0..BUCKETS).map_while(|bucket| home_of(Bucket(bucket), staying.iter().copied())).collect();
        self.staying = staying.iter().map(|node| node.slot).collect();
        self.complete.resize(homes.len(), false);
        self.confirmed.resize(homes.len(), false);
        let before = std::mem::replace(&mut self.homes, homes);
        for (at, (home, confirmed)) in self.homes.iter().zip(&mut self.confirmed).enumerate() {
            *confirmed &= before.get(at) == Some(home);
        }
        self.lost |= !lost.is_empty() && !mutant!(LossIgnoredByHome);
        self.directory.retain(|record| lost.iter().all(|node| node.slot != record.master));
        self.parked.clear();
        self.registered.clear();
    }

    /// Drops the records of the buckets that have moved away. Called when the epoch is flushed.
    pub(super) fn drop_moved(&mut self, me: NodeId) {
        for (home, complete) in self.homes.iter().zip(&mut self.complete) {
            *complete &= *home == me;
        }
        let homes = &self.homes;
        self.directory.retain(|record| homes.get(usize::from(bucket_of(record.name).0)) == Some(&me));
    }

    /// Marks this node's buckets as complete, once all members have reported. Returns the parked requests.
    pub(super) fn completed(&mut self, me: NodeId) -> Vec<(NodeId, ResourceName, Wish)> {
        for (home, complete) in self.homes.iter().zip(&mut self.complete) {
            *complete = *home == me;
        }
        self.lost = false;
        std::mem::take(&mut self.parked)
    }

    /// Notes that `directory_node` has committed this node's reports for the epoch.
    pub(super) fn confirm(&mut self, home: NodeId) {
        for (this, confirmed) in self.homes.iter().zip(&mut self.confirmed) {
            *confirmed |= *this == home;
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
    pub(super) fn wants_report(&self, name: ResourceName) -> bool {
        !self.confirmed.get(usize::from(bucket_of(name).0)).copied().unwrap_or(false)
    }
}

impl Lockspace {
    fn is_home(&self, name: ResourceName) -> bool {
        self.home.of(bucket_of(name)) == Some(self.me)
    }

    /// Routes a new or bounced request for a name in this node's buckets: serves it, parks it until the records are
    /// complete, forwards it to the recorded master, or assigns a master.
    pub(super) fn home_request(&mut self, asker: NodeId, name: ResourceName, wish: Wish) {
        if let Some(resource) = self.table.find(name)
            && self.masters(resource)
        {
            return self.master_request(asker, resource, &wish);
        }
        if !self.home.is_complete(name) && !mutant!(MovedBucketServedEarly) {
            return self.home.parked.push((asker, name, wish));
        }
        if let Some(record) = self.home.record(name).copied().filter(|record| self.home.may_master(record.master)) {
            return self.pass_on(asker, record, wish);
        }
        if self.home.lost {
            return self.home.parked.push((asker, name, wish));
        }
        let is_unscanned = self.victims.are_unscanned() && !mutant!(UnrecordedGranted);
        let unknown = is_unscanned && self.may_be_victims(name);
        let leaves = !self.home.may_master(asker.slot);
        if asker == self.me || is_unscanned || leaves || self.victims.name(name.subject()) {
            return self.master_here(asker, name, wish, unknown);
        }
        let term = self.home.next_term();
        self.home.put(name, asker.slot, term);
        self.send(asker, &Message::BeMaster { lock: wish.lock, term, name });
    }

    fn pass_on(&mut self, asker: NodeId, record: Record, wish: Wish) {
        let name = record.name;
        if record.master == asker.slot {
            // The requester is the recorded master, but has not yet received `BeMaster` or has declined it.
            let term = self.home.next_term();
            self.home.put(name, asker.slot, term);
            if asker == self.me {
                return self.master_here(asker, name, wish, false);
            }
            self.send(asker, &Message::BeMaster { lock: wish.lock, term, name });
        } else {
            self.send_slot(record.master, &Message::Forward { asker, term: record.term, name, wish });
        }
    }

    /// Blocks the resource until all victims' journals are scanned, if `awaits_scan` says that a victim may have held
    /// it.
    fn gate_unknown(&mut self, index: Index, unknown: bool) {
        if unknown && let Some(resource) = self.table.resource_mut(index) {
            resource.unknown = true;
            self.victims.gated.push(index);
        }
    }

    fn master_here(&mut self, asker: NodeId, name: ResourceName, wish: Wish, unknown: bool) {
        let Some(index) = self.table.find_or_make(name) else { return };
        self.gate_unknown(index, unknown);
        self.become_master(index, 0);
        if asker == self.me {
            return self.forget_if_unused(index);
        }
        // This node's own requests may have been refused, and the resource freed with the last of them.
        if self.table.find(name).is_none() {
            return self.home_request(asker, name, wish);
        }
        self.master_request(asker, index, &wish);
        self.forget_if_unused(index);
    }

    pub(super) fn on_bounce(&mut self, from: NodeId, asker: NodeId, term: u32, name: ResourceName, wish: Wish) {
        if !self.is_home(name) {
            return self.fault(from, Fault::Place("a returned request"));
        }
        // The requester has stopped being a member, so its request is void.
        if asker != self.me && self.peers.get(asker).is_none() {
            return;
        }
        let term = if mutant!(TermIgnored) { self.home.record(name).map_or(term, |record| record.term) } else { term };
        self.home.remove_if(name, from.slot, term);
        self.home_request(asker, name, wish);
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
        let wanting = self.table.find_lock(self.me.slot, lock).and_then(|index| {
            let lock = self.table.lock(index)?;
            let resource = self.table.resource(lock.resource)?;
            (lock.wanted.is_some() && lock.held.is_none() && resource.name == name).then_some(lock.resource)
        });
        match wanting {
            Some(resource) => {
                // The record may be a stale one of an earlier mastership of this node, and a victim may have held the
                // resource since.
                let unknown = self.victims.are_unscanned() && !mutant!(UnrecordedGranted);
                self.gate_unknown(resource, unknown);
                self.become_master(resource, term);
                self.forget_if_unused(resource);
            }
            // The lock was unlocked meanwhile, or another master has granted it after all. Decline.
            None => self.send(from, &Message::Unregister { name, term }),
        }
    }

    pub(super) fn on_register(&mut self, from: NodeId, name: ResourceName, late: bool) {
        let known = self.home.record(name).is_some_and(|record| record.master != from.slot)
            || self.table.find(name).is_some_and(|index| self.masters(index));
        if known && self.victims.is_dead(from) {
            // A late message from a fenced node. Other nodes have since found the object that it created on the disk.
            return;
        }
        if known || !late && !self.is_home(name) {
            return self.fault(from, Fault::Place("a registration"));
        }
        // Recorded even if the bucket is about to move: it may move back before that epoch is flushed.
        self.home.put(name, from.slot, 0);
        if !self.home.is_complete(name) && !mutant!(RegisteredTooEarly) {
            return self.home.registered.push((from, name));
        }
        self.send(from, &Message::Registered { name });
    }

    pub(super) fn on_unregister(&mut self, from: NodeId, name: ResourceName, term: u32) {
        self.home.remove_if(name, from.slot, term);
    }

    pub(super) fn on_holds_master(&mut self, from: NodeId, name: ResourceName) {
        if !self.is_home(name) {
            return self.fault(from, Fault::Place("a report"));
        }
        self.home.put(name, from.slot, 0);
    }
}
