//! Who knows the masters: the directory of the buckets that are at home here.
//!
//! * A name without a record has no master, so whoever asks first becomes it, once the records are complete: everybody
//!   has reported since the bucket came here, and since a member was lost.
//! * While journals of the dead have not been looked through, a name without a record may be one that they had. Then the
//!   home itself becomes the master, and grants nothing yet.
//! * A mastership has a number (`term`). Who is not the master of what is forwarded to it sends it back with the number,
//!   so that a mastership that was given meanwhile is not taken for the old one.
//!   0: reported by the master itself.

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

/// Where each bucket is at home, and the directory of ours.
#[derive(Debug, Default)]
pub(super) struct Home {
    directory: HashTable<Record>,
    homes: Vec<NodeId>,
    /// Of our buckets: everybody has reported since it came to us.
    complete: Vec<bool>,
    /// Of all buckets: the home has confirmed that it keeps what we have reported.
    confirmed: Vec<bool>,
    /// Slots of the members that may be homes and masters: those who are not about to leave.
    staying: BTreeSet<u16>,
    /// A master was lost, and not everybody has reported since.
    lost: bool,
    /// Requests that wait for the reports.
    parked: Vec<(NodeId, ResourceName, Wish)>,
    /// Resources that have been created, whose records nobody may rely on before: the last home may still be at work.
    registered: Vec<(NodeId, ResourceName)>,
    terms: u32,
}

impl Home {
    pub(super) fn len(&self) -> usize {
        self.directory.len()
    }

    /// The node at which a bucket is at home.
    pub(super) fn of(&self, bucket: Bucket) -> Option<NodeId> {
        self.homes.get(usize::from(bucket.0)).copied()
    }

    fn record(&mut self, name: ResourceName) -> Option<&mut Record> {
        self.directory.find_mut(hash_of(name), |record| record.name == name)
    }

    /// Slot of the master of a name that is at home here, if it is on record and all records are.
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

    /// The master of a name has given it to another one. False if it was not the master.
    pub(super) fn moved(&mut self, name: ResourceName, old: u16, new: u16) -> bool {
        let was = self.record(name).is_none_or(|record| record.master == old);
        if was {
            self.put(name, new, 0);
        }
        was
    }

    /// What this node masters is not on record any more.
    pub(super) fn forget(&mut self, name: ResourceName, master: u16) {
        let is_it = |record: &Record| record.name == name && record.master == master;
        if let Ok(entry) = self.directory.find_entry(hash_of(name), is_it) {
            entry.remove();
        }
    }

    fn next_term(&mut self) -> u32 {
        // 0 and the highest have meanings.
        self.terms = if self.terms >= u32::MAX - 1 { 1 } else { self.terms + 1 };
        self.terms
    }

    /// The recorded names that one of `nodes` masters.
    pub(super) fn mastered_by(&self, nodes: &[NodeId]) -> impl Iterator<Item = ResourceName> {
        let records = self.directory.iter().filter(|record| nodes.iter().any(|node| node.slot == record.master));
        records.map(|record| record.name)
    }

    /// This member may be a home and a master.
    pub(super) fn may_master(&self, slot: u16) -> bool {
        self.staying.contains(&slot)
    }

    /// A new membership: where buckets are at home now. What we have reported to another home than now is forgotten;
    /// what others have reported to us is kept until everybody knows of the change. `lost`: who masters nothing any more.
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

    /// Everybody knows of the change: what is not at home here any more is forgotten.
    pub(super) fn drop_moved(&mut self, me: NodeId) {
        for (home, complete) in self.homes.iter().zip(&mut self.complete) {
            *complete &= *home == me;
        }
        let homes = &self.homes;
        self.directory.retain(|record| homes.get(usize::from(bucket_of(record.name).0)) == Some(&me));
    }

    /// Everybody has reported.
    pub(super) fn completed(&mut self, me: NodeId) -> Vec<(NodeId, ResourceName, Wish)> {
        for (home, complete) in self.homes.iter().zip(&mut self.complete) {
            *complete = *home == me;
        }
        self.lost = false;
        std::mem::take(&mut self.parked)
    }

    /// A home keeps what we have reported for this epoch.
    pub(super) fn confirm(&mut self, home: NodeId) {
        for (this, confirmed) in self.homes.iter().zip(&mut self.confirmed) {
            *confirmed |= *this == home;
        }
    }

    /// Everybody has reported what there is in this name's bucket, which is at home here.
    pub(super) fn is_complete(&self, name: ResourceName) -> bool {
        self.complete.get(usize::from(bucket_of(name).0)).copied().unwrap_or(false)
    }

    pub(super) fn take_registered(&mut self) -> Vec<(NodeId, ResourceName)> {
        std::mem::take(&mut self.registered)
    }

    /// The home of this name has to be told that we master it.
    pub(super) fn wants_report(&self, name: ResourceName) -> bool {
        !self.confirmed.get(usize::from(bucket_of(name).0)).copied().unwrap_or(false)
    }
}

impl Lockspace {
    fn is_home(&self, name: ResourceName) -> bool {
        self.home.of(bucket_of(name)) == Some(self.me)
    }

    /// A request, or one that came back, for a name that is at home here.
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
            // It has not yet heard that it is the master, or did not believe it.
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

    /// `unknown`: those who are dead may have had this resource.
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
        // Our own wishes may have been refused, and the resource be gone with the last of them.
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
        // The asker is gone: so is its wish.
        if asker != self.me && self.peers.get(asker).is_none() {
            return;
        }
        let term = if mutant!(TermIgnored) { self.home.record(name).map_or(term, |record| record.term) } else { term };
        self.home.remove_if(name, from.slot, term);
        self.home_request(asker, name, wish);
    }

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
                // Its record may be one that we have left behind, and a victim have had the resource since.
                let unknown = self.victims.are_unscanned() && !mutant!(UnrecordedGranted);
                self.gate_unknown(resource, unknown);
                self.become_master(resource, term);
                self.forget_if_unused(resource);
            }
            // Given up meanwhile, or granted by another one after all.
            None => self.send(from, &Message::Unregister { name, term }),
        }
    }

    pub(super) fn on_register(&mut self, from: NodeId, name: ResourceName, late: bool) {
        let known = self.home.record(name).is_some_and(|record| record.master != from.slot)
            || self.table.find(name).is_some_and(|index| self.masters(index));
        if known && self.victims.is_dead(from) {
            // Said before it died, and heard now. What it had made, others have found on the disk since.
            return;
        }
        if known || !late && !self.is_home(name) {
            return self.fault(from, Fault::Place("a registration"));
        }
        // Recorded even if the bucket is about to move: it may come back before everybody has heard of that.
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
