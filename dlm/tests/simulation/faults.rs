//! The simulated faults and membership changes: nodes join, crash, are evicted, fenced and recovered, and leave.

use std::collections::BTreeSet;

use dlm::{EpochRecord, Input, NodeId, Subject, Subjects};

use super::invariants::values::ExpectedValue;
use super::user::User;
use super::{ClusterEvent, Event, Node, Simulation};

impl Simulation {
    /// Injects one random fault, and schedules the next.
    pub fn fault(&mut self) {
        if self.faults_over() {
            return;
        }
        let after = self.rng.between(2_000, if self.has_successors { 120_000 } else { 60_000 });
        self.at(after, Event::Fault);
        let members: Vec<NodeId> = self.cluster.members.iter().copied().collect();
        let chosen = *self.rng.pick(&members);
        match self.rng.below(100) {
            30..65 if self.has_successors && members.len() > 1 => self.evict(chosen),
            0..25 => {
                let other = *self.rng.pick(&members);
                let until = self.now + self.rng.between(1_000, 60_000);
                self.trace(|| format!("the stream from {chosen} to {other} breaks until {} ms", until / 1000));
                self.net.interrupt(chosen, other, until);
            }
            25..45 if members.len() > 1 => {
                self.crash(chosen);
            }
            45..55 if members.len() > 1 => self.evict(chosen),
            55..85 => self.join(),
            85..92 if members.len() > 1 => {
                let is_reclaiming = self.successors.contains_key(&chosen);
                if let Some(node) = self.nodes.get_mut(&chosen).filter(|node| node.alive && !is_reclaiming) {
                    node.user.leaving = true;
                    self.trace(|| format!("node {chosen} is to leave"));
                    self.at(1_000, Event::Leave(chosen));
                }
            }
            _ => (),
        }
    }

    pub fn crash(&mut self, id: NodeId) {
        if self.nodes.get(&id).is_some_and(|node| node.alive) && self.cluster.members.len() > 1 {
            self.trace(|| format!("node {id} crashes"));
            self.stop(id);
            let after = self.rng.between(1_000, 60_000);
            self.at(after, Event::Evict(id));
        }
    }

    fn join(&mut self) {
        if self.admit().is_some() {
            let record = self.cluster.decide();
            self.announce(&record);
        }
    }

    /// Starts a node in a slot whose previous incarnation has stopped and is not a member.
    pub fn admit(&mut self) -> Option<NodeId> {
        let taken = |slot: u16| {
            self.nodes.iter().any(|(id, node)| id.slot == slot && (node.alive || self.cluster.members.contains(id)))
        };
        let slots = u16::try_from(self.cluster.generations.len()).unwrap();
        let free: Vec<u16> = (0..slots).filter(|slot| !taken(*slot)).collect();
        if free.is_empty() {
            return None;
        }
        let slot = *self.rng.pick(&free);
        let generation = &mut self.cluster.generations[usize::from(slot)];
        *generation += 1;
        let id = NodeId { slot, generation: *generation };
        let space = self.new_lockspace(id);
        self.nodes.insert(id, Node { space, user: User::default(), alive: true });
        self.cluster.members.insert(id);
        // The new node is told which of the remaining victims are fenced.
        for victim in self.cluster.victims.clone() {
            if !self.nodes[&victim].alive && self.fenced.contains(&victim) {
                self.at(0, Event::Notify(id, Box::new(ClusterEvent::Fenced(victim))));
            }
        }
        self.trace(|| format!("node {id} joins"));
        let after = self.rng.between(100, 5_000);
        self.at(after, Event::Act(id));
        Some(id)
    }

    /// Delivers an epoch to each member after a random delay, and to some evicted nodes too.
    pub fn announce(&mut self, record: &EpochRecord) {
        self.trace(|| format!("decided: {record:?}"));
        let nodes: Vec<NodeId> = self.nodes.iter().filter(|(_, node)| node.alive).map(|(id, _)| *id).collect();
        for id in nodes {
            let is_member = record.members.contains(&id);
            let after = if self.rng.chance(15) { self.rng.between(1_000, 80_000) } else { self.rng.between(50, 3_000) };
            if is_member || self.rng.chance(50) {
                // A victim's locks matter most while it is unaware of its eviction.
                let after = if is_member || !self.has_successors { after } else { self.rng.between(50, 80_000) };
                self.at(after, Event::Notify(id, Box::new(ClusterEvent::Epoch(record.clone()))));
            }
        }
    }

    fn notify_all(&mut self, event: &ClusterEvent) {
        let mut nodes: Vec<NodeId> = self.nodes.iter().filter(|(_, node)| node.alive).map(|(id, _)| *id).collect();
        // A victim must not learn that a successor's predecessor is fenced, because it has missed the reclaim.
        nodes.retain(|id| self.cluster.members.contains(id));
        for id in nodes {
            let after = if self.rng.chance(20) { self.rng.between(1_000, 50_000) } else { self.rng.between(50, 2_000) };
            self.at(after, Event::Notify(id, Box::new(event.clone())));
        }
    }

    pub fn notify(&mut self, id: NodeId, event: ClusterEvent) {
        let Some(node) = self.nodes.get(&id) else { return };
        let input = match event {
            ClusterEvent::Epoch(record) => {
                // A node often skips to the latest epoch.
                let newer = self.cluster.record();
                let record = if self.rng.chance(40) { newer } else { record };
                if record.epoch <= node.space.epoch() {
                    return;
                }
                if !record.members.contains(&id) && self.resume(id) {
                    return;
                }
                Input::Epoch(record)
            }
            ClusterEvent::Fenced(victim) => Input::Fenced { victim },
            ClusterEvent::Scanned(victim, subjects) => Input::Scanned { victim, subjects },
            ClusterEvent::Recovered(victim) => Input::Recovered { victim },
        };
        self.input(id, input);
    }

    /// Stops a node. The changes that it has not written back stay in its journal.
    pub fn stop(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.alive) else { return };
        node.alive = false;
        self.failures += 1;
        let journal = std::mem::take(&mut node.user.journal);
        let lost: Vec<_> = node
            .user
            .locks
            .values()
            .filter(|used| used.effective().is_some_and(dlm::Mode::sets_value))
            .map(|used| used.name)
            .collect();
        for name in lost {
            self.expected_values.insert(name, ExpectedValue::Lost);
            self.history.set(name, None, self.now);
        }
        self.trace(|| format!("node {id} is dead; its journal: {journal:?}"));
        let owner = self.successors.remove(&id).unwrap_or(id);
        self.unreplayed.insert(owner, journal);
        self.unpublished.values_mut().filter(|node| **node == id).for_each(|node| *node = owner);
        let rng = &mut self.rng;
        self.net.cut(id, |frames| rng.below(frames));
    }

    /// Evicts a node, which may still be running, and schedules its fencing.
    pub fn evict(&mut self, id: NodeId) {
        if !self.cluster.members.contains(&id) || self.cluster.members.len() == 1 {
            // The last member can be evicted only after another node has joined.
            if self.cluster.members.contains(&id) {
                if self.admit().is_none() {
                    return self.at(5_000, Event::Evict(id));
                }
            } else {
                return;
            }
        }
        self.cluster.members.remove(&id);
        self.cluster.leaving.remove(&id);
        self.cluster.victims.insert(id);
        // Grants continue while the victim is alive, and its NL locks stop preserving LVBs.
        self.failures += 1;
        if let Some(node) = self.nodes.get_mut(&id) {
            node.user.names_known = Some(self.names.len());
        }
        let record = self.cluster.decide();
        self.announce(&record);
        let after = self.rng.between(0, if self.has_successors { 150_000 } else { 40_000 });
        self.at(after, Event::Fence(id));
    }

    pub fn fence(&mut self, id: NodeId) {
        if self.postpones_fencing(id) || !self.fenced.insert(id) {
            return;
        }
        self.trace(|| format!("node {id} is fenced"));
        self.abandon_reclaim(id);
        self.stop(id);
        self.notify_all(&ClusterEvent::Fenced(id));
        let after = self.rng.between(0, 20_000);
        self.at(after, Event::Scan(id));
    }

    pub fn scan(&mut self, id: NodeId) {
        let changed = self.unreplayed.get(&id).cloned().unwrap_or_default();
        let mut subjects: BTreeSet<Subject> = changed.keys().map(|name| name.subject()).collect();
        // A journal may name more resources than need replay.
        if self.rng.chance(20) {
            let number = self.rng.below(6);
            subjects.insert(Subject { class: dlm::Class(1), number });
        }
        let subjects = if self.rng.chance(10) { Subjects::All } else { Subjects::Some(subjects) };
        self.trace(|| format!("the journal of {id} names {subjects:?}"));
        self.notify_all(&ClusterEvent::Scanned(id, subjects));
        let after = self.rng.between(0, 40_000);
        self.at(after, Event::Replay(id));
    }

    pub fn replay(&mut self, id: NodeId) {
        self.trace(|| format!("the journal of {id} is replayed"));
        self.unreplayed.remove(&id);
        self.notify_all(&ClusterEvent::Recovered(id));
        // Peers can find the resources that the victim created from here on.
        let found: Vec<_> = self.unpublished.iter().filter(|(_, node)| **node == id).map(|(name, _)| *name).collect();
        for name in found {
            self.unpublished.remove(&name);
            self.names.push(name);
        }
        let after = self.rng.between(0, 60_000);
        self.at(after, Event::Retire(id));
    }

    pub fn retire(&mut self, id: NodeId) {
        self.cluster.victims.remove(&id);
        let record = self.cluster.decide();
        self.announce(&record);
    }

    /// Performs one step of a clean leave: the node announces it, unlocks everything, and leaves once no state would be
    /// lost.
    pub fn leave(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id).filter(|node| node.alive) else { return };
        if !self.cluster.members.contains(&id) {
            return;
        }
        if self.faults_over() || self.cluster.members.len() == 1 {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.user.leaving = false;
            }
            return;
        }
        let (idle, waiting) = (node.user.idle(), node.user.waiting());
        let (done, may_leave) = (node.user.locks.is_empty(), node.space.may_leave());
        if !self.cluster.leaving.contains(&id) {
            if done || self.rng.chance(30) {
                self.cluster.leaving.insert(id);
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.user.resigned = true;
                }
                // Sometimes crash a peer at this point, which may know state that the leaving master does not.
                let members: Vec<NodeId> = self.cluster.members.iter().copied().filter(|node| *node != id).collect();
                if !members.is_empty() && self.rng.chance(20) {
                    let (other, after) = (*self.rng.pick(&members), self.rng.between(100, 4_000));
                    self.at(after, Event::Crash(other));
                }
                let record = self.cluster.decide();
                self.announce(&record);
            }
        } else if done && may_leave && self.net.is_quiet(id) {
            self.drain(id);
            if self.net.is_quiet(id) {
                self.trace(|| format!("node {id} leaves"));
                self.unpublished.retain(|_, node| *node != id);
                self.cluster.members.remove(&id);
                self.cluster.leaving.remove(&id);
                self.cluster.left.insert(id);
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.alive = false;
                }
                let record = self.cluster.decide();
                return self.announce(&record);
            }
        }
        for lock in idle {
            self.unlock(id, lock);
        }
        for lock in waiting {
            if self
                .nodes
                .get(&id)
                .is_some_and(|node| node.user.locks.get(&lock).is_some_and(|used| used.wanted.is_some()))
            {
                self.input(id, Input::Cancel { lock });
            }
        }
        self.at(2_000, Event::Leave(id));
    }
}
