//! Determines which resources the victims may have locked, so that no other request waits for their fencing.
//!
//! A surviving master knows a victim's locks and retains them (`victims.rs`). It keeps a resource that the victim has
//! changed until the replay. That leaves the resources that the victim mastered. Each is in a directory record, or in a
//! [backup record](super::backup) if the victim was also its directory node. Those names are the *footprint*.
//!
//! Invariants
//! * A footprint is taken only from a settled epoch without victims, in the very next epoch.
//! * It ends with the next change of membership, which may move or lose records and retained locks. Every unrecorded
//!   name then waits, as it does with a 0.1.0 member.

use std::collections::BTreeSet;

use crate::lockspace::{EpochRecord, Lockspace, Phase};
use crate::name::{Class, NodeId, ResourceName};
use crate::placement::{BUCKETS, Bucket, bucket_of};
use crate::table::ArenaIndex;
use crate::wire::Message;

/// A node announces the extensions by confirming the registration of this name, which release 0.1.0 ignores.
pub(crate) const EXTENSIONS: ResourceName = ResourceName { class: Class(u8::MAX), number: 1, generation: u64::MAX };
/// The same for calls.
pub(crate) const CALLS: ResourceName = ResourceName { number: 3, ..EXTENSIONS };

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
    /// Enables the extensions that release 0.1.0 lacks: only a victim's own locks wait for its fencing, and a successor
    /// can [reclaim](Self::inherit) them. Both take effect while every member has enabled them.
    #[must_use]
    pub const fn with_extensions(mut self) -> Self {
        self.has_extensions = true;
        self
    }

    /// Announces that this node accepts calls, which its user exchanges with peers outside the lock protocol.
    #[must_use]
    pub const fn with_calls(mut self) -> Self {
        self.serves_calls = true;
        self
    }

    /// Whether a member has announced that it accepts calls. `None` if it is no member, or the epoch is not settled.
    #[must_use]
    pub fn serves_calls(&self, node: NodeId) -> Option<bool> {
        self.peers.iter().find(|peer| peer.id == node && self.is_settled()).map(|peer| peer.serves_calls)
    }

    pub(crate) fn announce_extensions(&mut self) {
        if self.serves_calls {
            self.send_all(&Message::Registered { name: CALLS });
        }
        if self.payloads.is_enabled {
            self.send_all(&Message::Registered { name: crate::lockspace::lvb::payload::PAYLOADS });
        }
        if self.has_extensions {
            self.send_all(&Message::Registered { name: EXTENSIONS });
        }
    }

    /// Whether every member has announced the extensions. Reliable once the epoch is settled.
    pub(crate) fn all_have_extensions(&self) -> bool {
        self.has_extensions && self.peers.iter().all(|peer| peer.has_extensions)
    }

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
        let was_stable = self.phase == Phase::Settled && !self.victims.are_any() && self.all_have_extensions();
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
        self.has_extensions
            && self.masters(index)
            && (has_retained_locks || self.victims.journal_names(resource.name.subject()) || has_ranges())
    }
}
