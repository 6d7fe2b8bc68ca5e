//! Determines which resources the victims may have locked, so that no other request waits for their fencing.
//!
//! A surviving master knows a victim's locks and retains them (`victims.rs`). It keeps a resource that the victim has
//! changed until the replay. That leaves the resources that the victim mastered. Each is in a directory record, or in a
//! [backup record](super::backup) if the victim was also its directory node. Those names are the *footprint*.
//!
//! Invariants
//! * A footprint is taken only from a settled epoch without victims, in the very next epoch.
//! * It ends with the next change of membership, which may move or lose records and retained locks. Every unrecorded
//!   name then waits.

use std::collections::BTreeSet;

use crate::lockspace::{EpochRecord, Lockspace, Phase};
use crate::name::{NodeId, ResourceName};
use crate::placement::{BUCKETS, Bucket, bucket_of};
use crate::table::ArenaIndex;

/// The resources that the victims mastered.
#[derive(Debug)]
pub(crate) struct Footprint {
    /// For each bucket, whether `names` is complete.
    is_known: Vec<bool>,
    names: BTreeSet<ResourceName>,
}

impl Footprint {
    pub(crate) fn insert(&mut self, name: ResourceName) {
        self.names.insert(name);
    }

    fn excludes(&self, name: ResourceName) -> bool {
        self.is_known.get(usize::from(bucket_of(name).0)) == Some(&true) && !self.names.contains(&name)
    }
}

impl Lockspace {
    /// Takes, keeps or drops the footprint for a new epoch. Call it before any other state changes for that epoch.
    pub(crate) fn take_footprint(&mut self, record: &EpochRecord) {
        let previous = self.footprint.take();
        let lost: Vec<NodeId> = self.peers.ids().into_iter().filter(|id| !record.members.contains(id)).collect();
        let has_joiners = record.members.iter().any(|id| *id != self.me && self.peers.get(*id).is_none());
        let is_next = self.epoch.0.checked_add(1) == Some(record.epoch.0);
        let is_plain = is_next && !has_joiners && record.leaving.is_empty() && self.leaving.is_empty();
        if mutant!(FootprintOutlivesMembership) && previous.is_some() || is_plain && lost.is_empty() {
            self.footprint = previous.filter(|_| record.victims.iter().any(|victim| self.victims.is_named(*victim)));
            return;
        }
        let was_stable = self.phase == Phase::Settled && !self.victims.are_any();
        if !is_plain || !was_stable || record.victims.iter().any(|victim| !lost.contains(victim)) {
            return;
        }
        // A victim's buckets go to their backup nodes only if no other member is lost with it.
        let backed_up = match lost.as_slice() {
            [victim] => self.peers.get(*victim).filter(|peer| peer.is_backed_up || mutant!(BackupAssumed)),
            _ => None,
        };
        let is_known = |directory_node: NodeId| {
            directory_node == self.me || backed_up.is_some_and(|peer| peer.id == directory_node)
        };
        let recorded = self.directory.mastered_by(&lost).filter(|_| !mutant!(FootprintOmitsRecords));
        self.footprint = Some(Footprint {
            is_known: (0..BUCKETS).map(|bucket| self.directory.node_of(Bucket(bucket)).is_some_and(is_known)).collect(),
            names: recorded.chain(backed_up.into_iter().flat_map(|peer| peer.backup.iter().copied())).collect(),
        });
    }

    /// Whether a victim may have mastered this name, which has no directory record here.
    pub(crate) fn victim_may_have_mastered(&self, name: ResourceName) -> bool {
        self.victims.any_unscanned() && !self.footprint.as_ref().is_some_and(|footprint| footprint.excludes(name))
    }

    /// Whether only this master may know of a victim's lock, ranges or changes on the resource, so that it must not be
    /// freed. The directory node can learn of a journal's scan later, and until then it relies on this master.
    pub(crate) fn guards_victim(&self, index: ArenaIndex) -> bool {
        let has_ranges = || {
            let mut held = self.ranges.tables.get(&index).into_iter().flat_map(|table| table.held().iter());
            held.any(|lock| self.victims.is_unfenced(lock.owner.node)) && !mutant!(VictimRangesForgotten)
        };
        let Some(resource) = self.table.resource_if_present(index) else { return false };
        let has_retained_locks = resource.has_retained_locks && !mutant!(VictimResourceForgotten);
        self.masters(index)
            && (has_retained_locks || self.victims.journal_names(resource.name.subject()) || has_ranges())
    }
}
