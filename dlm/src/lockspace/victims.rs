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

use super::{Lockspace, Subjects};
use crate::mode::Mode;
use crate::name::{NodeId, Subject};
use crate::table::{Index, Resource};

/// A lock that a victim held on a resource that this node masters.
#[derive(Debug, Clone, Copy)]
struct Ghost {
    victim: NodeId,
    held: Mode,
}

/// The victims, and the progress of their recovery.
#[derive(Debug, Default)]
pub(super) struct Victims {
    /// The victims that the current epoch names.
    named: BTreeSet<NodeId>,
    unfenced: BTreeSet<NodeId>,
    unscanned: BTreeSet<NodeId>,
    fenced: BTreeSet<NodeId>,
    scans: BTreeMap<NodeId, Subjects>,
    recovered: BTreeSet<NodeId>,
    ghosts: BTreeMap<Index, Vec<Ghost>>,
    /// The resources whose `awaits_fencing` or `awaits_scan` flag is set.
    pub(super) gated: Vec<Index>,
}

impl Victims {
    pub(super) fn are_unscanned(&self) -> bool {
        !self.unscanned.is_empty()
    }

    /// Whether any victim awaits recovery.
    pub(super) fn are_any(&self) -> bool {
        !self.named.is_empty() || !self.unscanned.is_empty() || !self.scans.is_empty()
    }

    pub(super) fn are_unfenced(&self) -> bool {
        !self.unfenced.is_empty()
    }

    pub(super) fn is_unfenced(&self, node: NodeId) -> bool {
        self.unfenced.contains(&node)
    }

    pub(super) fn is_named(&self, node: NodeId) -> bool {
        self.named.contains(&node)
    }

    /// The victims for which requests for a resource may have to wait.
    pub(super) fn holding(&self, index: Index, resource: &Resource) -> BTreeSet<NodeId> {
        let ghosts = self.ghosts.get(&index).into_iter().flatten().map(|ghost| &ghost.victim);
        let unfenced = self.unfenced.iter().filter(|_| resource.unrecorded && resource.ceiling != Mode::Null);
        let unscanned = self.unscanned.iter().filter(|_| resource.unknown);
        let scans = self.scans.iter().filter(|(_, subjects)| subjects.contain(resource.name.subject()));
        ghosts.chain(unfenced).chain(unscanned).chain(scans.map(|(victim, _)| victim)).copied().collect()
    }

    /// Whether a scanned journal that is not yet replayed has changes to `subject`.
    pub(super) fn name(&self, subject: Subject) -> bool {
        self.scans.values().any(|subjects| subjects.contain(subject)) && !mutant!(JournalIgnored)
    }

    pub(super) fn ghost_count(&self) -> usize {
        self.ghosts.values().map(Vec::len).sum()
    }

    pub(super) fn forget_ghosts(&mut self, resource: Index) {
        self.ghosts.remove(&resource);
    }

    /// Whether `node` is known to be fenced, even if this node has not entered the epoch that names it as a victim.
    pub(super) fn is_dead(&self, node: NodeId) -> bool {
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
    pub(super) fn replace(
        &mut self,
        members: &[NodeId],
        victims: &[NodeId],
        is_followed: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let concerns = |node: &NodeId| members.contains(node) || victims.contains(node);
        let known = self.unscanned.iter().chain(self.scans.keys()).copied();
        let done: Vec<NodeId> = known.filter(|node| !concerns(node) && is_followed(*node)).collect();
        self.named = victims.iter().copied().collect();
        for victim in victims {
            if !self.knows_scan(*victim) {
                self.unscanned.insert(*victim);
                if !self.fenced.contains(victim) {
                    self.unfenced.insert(*victim);
                }
            }
        }
        self.fenced.retain(concerns);
        // Keep the entry while an event for an earlier step may still arrive.
        self.recovered.retain(|node| concerns(node) || !is_followed(*node));
        done
    }

    /// Retains a lock of a lost node if the state of its recovery requires that. Returns whether it was retained.
    pub(super) fn haunt(&mut self, resource: Index, victim: NodeId, held: Mode) -> bool {
        let stays = self.unfenced.contains(&victim) && held != Mode::Null && !mutant!(UnfencedReadersForgotten)
            || self.unscanned.contains(&victim) && held.writes() && !mutant!(GhostsForgotten);
        if stays {
            self.ghosts.entry(resource).or_default().push(Ghost { victim, held });
        }
        stays
    }

    /// Drops the retained locks that recovery has made unnecessary. Returns their resources.
    fn exorcise(&mut self) -> Vec<Index> {
        let (unfenced, unscanned) = (&self.unfenced, &self.unscanned);
        let mut free = Vec::new();
        self.ghosts.retain(|resource, ghosts| {
            let before = ghosts.len();
            ghosts.retain(|ghost| {
                unfenced.contains(&ghost.victim)
                    || ghost.held.writes() && unscanned.contains(&ghost.victim) && !mutant!(GhostsForgotten)
            });
            if ghosts.len() != before {
                free.push(*resource);
            }
            !ghosts.is_empty()
        });
        free
    }
}

impl Lockspace {
    /// Whether any mode of the resource is blocked at present; see `is_blocked_for`.
    pub(super) fn is_gated(&self, index: Index) -> bool {
        self.is_gated_for(index, Mode::Exclusive)
            || self.table.resource(index).is_some_and(|found| found.unrecorded && self.victims.are_unfenced())
    }

    /// Whether `mode` must wait for a victim's recovery, a rebuild, a migration, a backup record or a leave.
    pub(super) fn is_gated_for(&self, index: Index, mode: Mode) -> bool {
        // With the extensions, a victim's read lock blocks only the modes that conflict with it.
        let conflicts = |held: Mode| {
            !self.has_extensions || held.writes() || !held.compatible(mode) && !mutant!(VictimReadersIgnored)
        };
        let ghosts = || self.victims.ghosts.get(&index).into_iter().flatten();
        let gated = |resource: &Resource| {
            resource.rebuilding && !mutant!(GrantedWhileRebuilding)
                || resource.unrecorded && self.victims.are_unfenced() && conflicts(resource.ceiling)
                || resource.unknown && self.victims.are_unscanned()
                || resource.haunted && ghosts().any(|ghost| conflicts(ghost.held))
                || self.backup.awaits(resource.name)
                || resource.offered.is_some() && !mutant!(GrantedWhileOffered)
                || self.victims.name(resource.name.subject())
        };
        self.is_resigning() || self.table.resource(index).is_some_and(gated)
    }

    /// Whether events about `node` are obsolete, because no epoch will name it again.
    fn is_past(&self, node: NodeId) -> bool {
        self.peers.get(node).is_none() && !self.victims.named.contains(&node) && self.peers.has_been_followed(node)
    }

    pub(super) fn fenced(&mut self, victim: NodeId) {
        if self.is_past(victim) {
            return;
        }
        self.victims.fenced.insert(victim);
        self.victims.unfenced.remove(&victim);
        self.open_gates(None);
    }

    pub(super) fn scanned(&mut self, victim: NodeId, subjects: Subjects) {
        if self.is_past(victim) || self.victims.recovered.contains(&victim) {
            return;
        }
        let before = self.victims.scans.insert(victim, subjects);
        self.victims.unfenced.remove(&victim);
        self.victims.unscanned.remove(&victim);
        self.open_gates(before);
    }

    pub(super) fn recovered(&mut self, victim: NodeId) {
        if !self.is_past(victim) {
            self.victims.recovered.insert(victim);
        }
        self.victims.unfenced.remove(&victim);
        self.victims.unscanned.remove(&victim);
        let scan = self.victims.scans.remove(&victim);
        self.open_gates(scan);
    }

    /// Grants the requests that a step of a victim's recovery has unblocked. `unblocked` holds the subjects of a scan
    /// that has been replayed or replaced.
    pub(super) fn open_gates(&mut self, named: Option<Subjects>) {
        let mut resources = self.victims.exorcise();
        for index in &resources {
            if let Some(resource) = self.table.resource_mut(*index) {
                resource.haunted = self.victims.ghosts.contains_key(index);
            }
        }
        if !self.victims.are_unfenced() {
            let unscanned = self.victims.are_unscanned();
            let gated = std::mem::take(&mut self.victims.gated);
            for index in gated {
                let Some(resource) = self.table.resource_mut(index) else { continue };
                resource.unrecorded = false;
                if resource.unknown && unscanned {
                    self.victims.gated.push(index);
                }
                resource.unknown &= unscanned;
                resources.push(index);
            }
        }
        if let Some(named) = named {
            let concerned = |index: &Index| {
                self.table.resource(*index).is_some_and(|resource| named.contain(resource.name.subject()))
            };
            resources.extend(self.table.resource_indexes().filter(concerned));
        }
        for index in resources {
            self.settle(index);
            self.forget_if_unused(index);
        }
        self.bury_ranges();
    }

    /// Removes a lost node's locks and requests from the resources that this node masters, and retains the locks where
    /// needed. Returns the affected resources. A node that `left_cleanly` relied on no lock.
    pub(super) fn bury(&mut self, lost: NodeId, well: bool) -> Vec<Index> {
        let mut concerned = Vec::new();
        for index in self.table.resource_indexes() {
            if !self.masters(index) {
                continue;
            }
            let locks: Vec<(Index, Option<Mode>)> = self
                .table
                .locks_of(index)
                .filter(|(_, lock)| lock.owner == lost.slot)
                .map(|(lock, found)| (lock, found.held))
                .collect();
            for (lock, held) in locks {
                self.table.remove_lock(lock);
                let haunts = held.is_some_and(|held| !well && self.victims.haunt(index, lost, held));
                if let Some(resource) = self.table.resource_mut(index) {
                    resource.haunted |= haunts;
                    // A node that left cleanly has not used its last grant, so the LVB stays valid.
                    if held.is_some_and(Mode::sets_value)
                        && !well
                        && !mutant!(ValueOfDeadBelieved)
                        && let Some(value) = &mut resource.value
                    {
                        value.valid = false;
                    }
                }
                if concerned.last() != Some(&index) {
                    concerned.push(index);
                }
            }
        }
        concerned
    }
}
