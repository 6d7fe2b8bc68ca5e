//! Simulates backup records, and evicted nodes that resume under a new identity.

use dlm::{Lockspace, NodeId, Reclaiming};

use super::{Event, Simulation};

impl Simulation {
    pub fn new_lockspace(&mut self, id: NodeId) -> Lockspace {
        let mut space = Lockspace::new(id).moving_after(self.uses_before_move);
        // Two draws, because the recorded seeds of past failures depend on the sequence of random numbers.
        space.keep_backup_records(self.has_successors && !self.rng.chance(3) && self.rng.chance(75));
        space
    }

    /// Handles a live victim that has learned of its eviction. Returns whether it resumes as a new member.
    pub fn resume(&mut self, victim: NodeId) -> bool {
        let is_plain = !self.successors.contains_key(&victim) && !self.nodes[&victim].user.leaving;
        if !self.has_successors || !is_plain || !self.nodes[&victim].alive || self.nodes[&victim].space.epoch().0 == 0 {
            return false;
        }
        self.drain(victim);
        // An output `Evicted` that was not yet polled has stopped the node, and its LVBs count as lost.
        if !self.nodes[&victim].alive {
            return false;
        }
        let Some(successor) = self.admit() else { return false };
        self.trace(|| format!("node {victim} resumes as {successor}"));
        let old = self.nodes.get_mut(&victim).unwrap();
        let (mut space, mut user) =
            (std::mem::replace(&mut old.space, Lockspace::new(victim)), std::mem::take(&mut old.user));
        old.alive = false;
        self.failures += 1;
        space.suspend();
        let outputs: Vec<_> = std::iter::from_fn(|| space.poll_output()).collect();
        (user.resigned, user.names_known) = (true, None);
        let new = self.nodes.get_mut(&successor).unwrap();
        new.space.inherit(space);
        new.user = user;
        outputs.into_iter().for_each(|output| self.output(successor, output));
        self.successors.insert(successor, victim);
        self.unpublished.values_mut().filter(|node| **node == victim).for_each(|node| *node = successor);
        let record = self.cluster.decide();
        self.announce(&record);
        true
    }

    /// Ends a reclaim that has succeeded or failed.
    pub fn follow_reclaim(&mut self, id: NodeId) {
        let Some(victim) = self.successors.get(&id).copied() else { return };
        match self.nodes[&id].space.reclaiming() {
            Some(Reclaiming::Done) => {
                self.successors.remove(&id);
                self.resumed += 1;
                self.nodes.get_mut(&id).unwrap().user.resigned = self.cluster.leaving.contains(&id);
                self.at(0, Event::Fence(victim));
            }
            Some(Reclaiming::Failed) => self.abandon_reclaim(victim),
            _ => (),
        }
    }

    /// Whether the fencing of `victim` is postponed for its successor, which must finish once the faults are over.
    pub fn postpones_fencing(&mut self, victim: NodeId) -> bool {
        let is_reclaiming = self.successors.values().any(|old| *old == victim);
        if !is_reclaiming || !self.faults_over() && self.rng.chance(30) {
            return false;
        }
        if self.now > 5_000_000 {
            self.record_check(Err(format!("answers: the successor of {victim} never finishes its reclaim")));
        }
        self.at(50_000, Event::Fence(victim));
        true
    }

    /// Stops the successor of `victim` if it is still reclaiming. Its journal is still the victim's.
    pub fn abandon_reclaim(&mut self, victim: NodeId) {
        let successor = self.successors.iter().find(|(_, old)| **old == victim).map(|(new, _)| *new);
        if let Some(successor) = successor {
            self.stop(successor);
            self.at(1_000, Event::Evict(successor));
        }
    }
}
