//! What the dead have left.
//!
//! A node that has not ended well is a *victim* until its journal has been replayed. On the way:
//!
//! | since | what of it is still kept |
//! | --- | --- |
//! | an epoch names it | all that it held (ghosts); no resource that it may have mastered (`footprint.rs`) is granted |
//! | it is fenced | what it held in modes that write |
//! | its journal is scanned | nothing of what it held; but whatever its journal names is granted to nobody |
//! | its journal is replayed | nothing |
//!
//! News may come before the epoch that names the victim, and in any order: each stands for those before it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Lockspace, Subjects};
use crate::mode::Mode;
use crate::name::{NodeId, Subject};
use crate::table::{Index, Resource};

/// A lock that a victim held on what we master.
#[derive(Debug, Clone, Copy)]
struct Ghost {
    victim: NodeId,
    held: Mode,
}

/// Who has not ended well, and what is known of it.
#[derive(Debug, Default)]
pub(super) struct Victims {
    /// Those of the latest epoch.
    named: BTreeSet<NodeId>,
    unfenced: BTreeSet<NodeId>,
    unscanned: BTreeSet<NodeId>,
    fenced: BTreeSet<NodeId>,
    scans: BTreeMap<NodeId, Subjects>,
    recovered: BTreeSet<NodeId>,
    ghosts: BTreeMap<Index, Vec<Ghost>>,
    /// Resources with `unrecorded` or `unknown`.
    pub(super) gated: Vec<Index>,
}

impl Victims {
    pub(super) fn are_unscanned(&self) -> bool {
        !self.unscanned.is_empty()
    }

    /// Somebody has died and is not recovered.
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

    /// A journal that is not replayed names this.
    pub(super) fn name(&self, subject: Subject) -> bool {
        self.scans.values().any(|subjects| subjects.contain(subject)) && !mutant!(JournalIgnored)
    }

    pub(super) fn ghost_count(&self) -> usize {
        self.ghosts.values().map(Vec::len).sum()
    }

    pub(super) fn forget_ghosts(&mut self, resource: Index) {
        self.ghosts.remove(&resource);
    }

    /// It was fenced, whether or not this node has heard of the epoch that says so.
    pub(super) fn is_dead(&self, node: NodeId) -> bool {
        self.fenced.contains(&node) || self.knows_scan(node)
    }

    fn knows_scan(&self, victim: NodeId) -> bool {
        self.scans.contains_key(&victim) || self.recovered.contains(&victim)
    }

    /// A new epoch: who is a victim now. Returns those who are recovered without our having heard of it. `is_followed`: no
    /// epoch will name it for the first time. Of others news has come early.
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
        // Older news of it may still come.
        self.recovered.retain(|node| concerns(node) || !is_followed(*node));
        done
    }

    /// A lock of a lost node on what we master is taken out of its queue. True if it stays as a ghost.
    pub(super) fn haunt(&mut self, resource: Index, victim: NodeId, held: Mode) -> bool {
        let stays = self.unfenced.contains(&victim) && held != Mode::Null && !mutant!(UnfencedReadersForgotten)
            || self.unscanned.contains(&victim) && held.writes() && !mutant!(GhostsForgotten);
        if stays {
            self.ghosts.entry(resource).or_default().push(Ghost { victim, held });
        }
        stays
    }

    /// Ghosts that nobody needs any more are gone; the resources that were haunted by them.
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
    /// Some mode of this resource is not granted for now.
    pub(super) fn is_gated(&self, index: Index) -> bool {
        self.is_gated_for(index, Mode::Exclusive)
            || self.table.resource(index).is_some_and(|found| found.unrecorded && self.victims.are_unfenced())
    }

    /// `mode` of this resource is not granted for now.
    pub(super) fn is_gated_for(&self, index: Index, mode: Mode) -> bool {
        // A victim that only reads keeps only writers waiting.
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

    /// News of it come too late: no epoch will name it again.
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

    /// We know more of a victim: what may be granted now is granted. `named`: what a journal named that is replayed.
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

    /// Takes what a lost node held and wanted out of all queues. `well`: it has ended well, and held nothing.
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
                    // Who has ended well has not used what it was granted last.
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
