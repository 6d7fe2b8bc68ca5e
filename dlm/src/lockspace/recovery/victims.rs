//! Blocks the locks of failed nodes until each step of their recovery makes them safe to grant.
//!
//! A node that failed or was evicted is a *victim* until its journal has been replayed. A master takes the victim's
//! locks out of its queues, but keeps them as *retained locks*, which block requests.
//!
//! | Step | Still blocked afterwards |
//! | --- | --- |
//! | an epoch names the victim | all its locks, and each resource that it may have mastered (`footprint.rs`) |
//! | it is fenced | its locks in modes that write |
//! | its journal is scanned | none of its locks, but each resource that the journal names |
//! | its journal is replayed | nothing |
//!
//! These events may arrive in any order, even before the epoch that names the victim. Each implies the earlier steps.

use std::collections::{BTreeMap, BTreeSet};

use crate::lockspace::{Lockspace, Subjects};
use crate::mode::Mode;
use crate::name::{NodeId, Subject};
use crate::table::{ArenaIndex, Resource};

/// A lock that a victim held on a resource that this node masters.
#[derive(Debug, Clone, Copy)]
struct RetainedLock {
    victim: NodeId,
    held: Mode,
}

/// The victims, and the progress of their recovery.
#[derive(Debug, Default)]
pub(crate) struct Victims {
    /// The victims that the current epoch names.
    named: BTreeSet<NodeId>,
    unfenced: BTreeSet<NodeId>,
    unscanned: BTreeSet<NodeId>,
    fenced: BTreeSet<NodeId>,
    scans: BTreeMap<NodeId, Subjects>,
    recovered: BTreeSet<NodeId>,
    retained_locks: BTreeMap<ArenaIndex, Vec<RetainedLock>>,
    /// The resources whose `awaits_fencing` or `awaits_scan` flag is set. Some may have been freed since.
    pub(crate) blocked: Vec<ArenaIndex>,
}

impl Victims {
    pub(crate) fn any_unscanned(&self) -> bool {
        !self.unscanned.is_empty()
    }

    /// Whether any victim awaits recovery.
    pub(crate) fn are_any(&self) -> bool {
        !self.named.is_empty() || !self.unscanned.is_empty() || !self.scans.is_empty()
    }

    pub(crate) fn any_unfenced(&self) -> bool {
        !self.unfenced.is_empty()
    }

    pub(crate) fn is_unfenced(&self, node: NodeId) -> bool {
        self.unfenced.contains(&node)
    }

    pub(crate) fn is_named(&self, node: NodeId) -> bool {
        self.named.contains(&node)
    }

    /// The victims for which requests for a resource may have to wait.
    pub(crate) fn blocking_victims(&self, index: ArenaIndex, resource: &Resource) -> BTreeSet<NodeId> {
        let retained_locks = self.retained_locks.get(&index).into_iter().flatten().map(|retained| &retained.victim);
        let unfenced = self.unfenced.iter().filter(|_| resource.awaits_fencing && resource.ceiling != Mode::Null);
        let unscanned = self.unscanned.iter().filter(|_| resource.awaits_scan);
        let scans = self.scans.iter().filter(|(_, subjects)| subjects.contain(resource.name.subject()));
        retained_locks.chain(unfenced).chain(unscanned).chain(scans.map(|(victim, _)| victim)).copied().collect()
    }

    /// Whether a scanned journal that is not yet replayed has changes to `subject`.
    pub(crate) fn journal_names(&self, subject: Subject) -> bool {
        self.scans.values().any(|subjects| subjects.contain(subject)) && !mutant!(JournalIgnored)
    }

    pub(crate) fn retained_count(&self) -> usize {
        self.retained_locks.values().map(Vec::len).sum()
    }

    pub(crate) fn drop_retained_locks(&mut self, resource: ArenaIndex) {
        self.retained_locks.remove(&resource);
    }

    /// Whether `node` is known to be fenced, even if this node has not entered the epoch that names it as a victim.
    pub(crate) fn is_fenced(&self, node: NodeId) -> bool {
        self.fenced.contains(&node) || self.knows_scan(node)
    }

    fn knows_scan(&self, victim: NodeId) -> bool {
        self.scans.contains_key(&victim) || self.recovered.contains(&victim)
    }

    /// Installs the victims of a new epoch. Returns the former victims whose recovery this node learns of only from
    /// their absence.
    ///
    /// `has_seen_generation` is true for a node that no later epoch can name for the first time. An event about any
    /// other node has arrived early, and is kept.
    pub(crate) fn replace(
        &mut self,
        members: &[NodeId],
        victims: &[NodeId],
        has_seen_generation: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let is_listed = |node: &NodeId| members.contains(node) || victims.contains(node);
        let known = self.unscanned.iter().chain(self.scans.keys()).copied();
        let finished: Vec<NodeId> = known.filter(|node| !is_listed(node) && has_seen_generation(*node)).collect();
        self.named = victims.iter().copied().collect();
        for victim in victims {
            if !self.knows_scan(*victim) {
                self.unscanned.insert(*victim);
                if !self.fenced.contains(victim) {
                    self.unfenced.insert(*victim);
                }
            }
        }
        self.fenced.retain(is_listed);
        // Keep the entry while an event for an earlier step may still arrive.
        self.recovered.retain(|node| is_listed(node) || !has_seen_generation(*node));
        finished
    }

    /// Retains a lock of a lost node if the state of its recovery requires that. Returns whether it was retained.
    pub(crate) fn retain_lock(&mut self, resource: ArenaIndex, victim: NodeId, held: Mode) -> bool {
        let stays = self.unfenced.contains(&victim) && held != Mode::Null && !mutant!(UnfencedReadersForgotten)
            || self.unscanned.contains(&victim) && held.writes() && !mutant!(WriteLocksNotRetained);
        if stays {
            self.retained_locks.entry(resource).or_default().push(RetainedLock { victim, held });
        }
        stays
    }

    /// Drops the retained locks that recovery has made unnecessary. Returns their resources.
    fn expire_retained_locks(&mut self) -> Vec<ArenaIndex> {
        let unfenced = &self.unfenced;
        let unscanned = &self.unscanned;
        let mut affected = Vec::new();
        self.retained_locks.retain(|resource, retained_locks| {
            let before = retained_locks.len();
            retained_locks.retain(|retained| {
                unfenced.contains(&retained.victim)
                    || retained.held.writes() && unscanned.contains(&retained.victim) && !mutant!(WriteLocksNotRetained)
            });
            if retained_locks.len() != before {
                affected.push(*resource);
            }
            !retained_locks.is_empty()
        });
        affected
    }
}

impl Lockspace {
    /// Whether any mode of the resource is blocked at present; see `obstacle`.
    pub(crate) fn is_blocked(&self, index: ArenaIndex) -> bool {
        self.is_blocked_for(index, Mode::Exclusive)
            || self.table.resource(index).is_some_and(|entry| entry.awaits_fencing && self.victims.any_unfenced())
    }

    pub(crate) fn is_blocked_for(&self, index: ArenaIndex, mode: Mode) -> bool {
        self.obstacle(index, mode).is_some()
    }

    /// Why `mode` must wait even if no granted lock conflicts with it.
    pub(crate) fn obstacle(&self, index: ArenaIndex, mode: Mode) -> Option<&'static str> {
        // A victim's read lock blocks only the modes that conflict with it.
        let conflicts = |held: Mode| held.writes() || !held.compatible(mode) && !mutant!(VictimReadersIgnored);
        let retained_locks = || self.victims.retained_locks.get(&index).into_iter().flatten();
        if self.is_resigning() {
            return Some("the master is leaving");
        }
        let resource = self.table.resource(index)?;
        if resource.rebuilding && !mutant!(GrantedWhileRebuilding) {
            Some("the resource is being rebuilt")
        } else if resource.awaits_fencing && self.victims.any_unfenced() && conflicts(resource.ceiling) {
            Some("an unfenced victim may hold it")
        } else if resource.awaits_scan && self.victims.any_unscanned() {
            Some("a victim's journal is not scanned")
        } else if resource.has_retained_locks && retained_locks().any(|retained| conflicts(retained.held)) {
            Some("a victim holds it")
        } else if self.backup.awaits(resource.name) {
            Some("its backup record is not confirmed")
        } else if resource.offered.is_some() && !mutant!(GrantedWhileOffered) {
            Some("the resource is migrating")
        } else if self.victims.journal_names(resource.name.subject()) {
            Some("a victim's journal is not replayed")
        } else {
            None
        }
    }

    /// Whether events about `node` are obsolete, because no epoch will name it again.
    fn is_retired(&self, node: NodeId) -> bool {
        self.peers.get(node).is_none() && !self.victims.named.contains(&node) && self.peers.has_seen_generation(node)
    }

    pub(crate) fn on_fenced(&mut self, victim: NodeId) {
        if self.is_retired(victim) {
            return;
        }
        self.victims.fenced.insert(victim);
        self.victims.unfenced.remove(&victim);
        self.unblock_resources(None);
    }

    pub(crate) fn on_scanned(&mut self, victim: NodeId, subjects: Subjects) {
        if self.is_retired(victim) || self.victims.recovered.contains(&victim) {
            return;
        }
        let before = self.victims.scans.insert(victim, subjects);
        self.victims.unfenced.remove(&victim);
        self.victims.unscanned.remove(&victim);
        self.unblock_resources(before);
    }

    pub(crate) fn on_recovered(&mut self, victim: NodeId) {
        if !self.is_retired(victim) {
            self.victims.recovered.insert(victim);
        }
        self.victims.unfenced.remove(&victim);
        self.victims.unscanned.remove(&victim);
        let scan = self.victims.scans.remove(&victim);
        self.unblock_resources(scan);
    }

    /// Grants the requests that a step of a victim's recovery has unblocked. `unblocked` holds the subjects of a scan
    /// that has been replayed or replaced.
    pub(crate) fn unblock_resources(&mut self, unblocked: Option<Subjects>) {
        let mut resources = self.victims.expire_retained_locks();
        for index in &resources {
            if let Some(resource) = self.table.resource_mut(*index) {
                resource.has_retained_locks = self.victims.retained_locks.contains_key(index);
            }
        }
        if !self.victims.any_unfenced() {
            let unscanned = self.victims.any_unscanned();
            let blocked = std::mem::take(&mut self.victims.blocked);
            for index in blocked {
                let Some(resource) = self.table.resource_mut_if_present(index) else { continue };
                resource.awaits_fencing = false;
                if resource.awaits_scan && unscanned {
                    self.victims.blocked.push(index);
                }
                resource.awaits_scan &= unscanned;
                resources.push(index);
            }
        }
        if let Some(unblocked) = unblocked {
            let is_affected = |index: &ArenaIndex| {
                self.table
                    .resource_if_present(*index)
                    .is_some_and(|resource| unblocked.contain(resource.name.subject()))
            };
            resources.extend(self.table.resource_indexes().filter(is_affected));
        }
        for index in resources {
            self.grant_pending(index);
            self.free_if_unused(index);
        }
        self.purge_ranges_of_lost_nodes();
    }

    /// Removes a lost node's locks and requests from the resources that this node masters, and retains the locks where
    /// needed. Returns the affected resources. A node that `left_cleanly` relied on no lock.
    pub(crate) fn purge_locks_of(&mut self, lost: NodeId, left_cleanly: bool) -> Vec<ArenaIndex> {
        let mut affected = Vec::new();
        for index in self.table.resource_indexes() {
            if !self.masters(index) {
                continue;
            }
            let locks: Vec<(ArenaIndex, Option<Mode>)> = self
                .table
                .locks_of(index)
                .filter(|(_, lock)| lock.owner == lost.slot)
                .map(|(lock, entry)| (lock, entry.held))
                .collect();
            for (lock, held) in locks {
                self.table.remove_lock(lock);
                let is_retained = held.is_some_and(|held| !left_cleanly && self.victims.retain_lock(index, lost, held));
                if let Some(resource) = self.table.resource_mut(index) {
                    resource.has_retained_locks |= is_retained;
                    // A node that left cleanly has not used its last grant, so the LVB stays valid.
                    if held.is_some_and(Mode::sets_value)
                        && !left_cleanly
                        && !mutant!(VictimValueTrusted)
                        && let Some(value) = &mut resource.value
                    {
                        value.valid = false;
                    }
                }
                if affected.last() != Some(&index) {
                    affected.push(index);
                }
            }
        }
        affected
    }
}
