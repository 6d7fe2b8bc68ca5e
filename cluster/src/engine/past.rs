//! What is over: former lives of this node, and processes of its host that have exited. While it claims, its claim tells
//! the others; as a member it says so itself.

use std::collections::BTreeMap;

use crate::epoch::Epoch;
use crate::id::{NodeId, Span, Tick};

#[derive(Debug)]
struct Life {
    node: NodeId,
    /// A write of its register failed, and may land late.
    in_doubt: bool,
}

/// The end of a process.
#[derive(Debug, Clone, Copy)]
struct Exit {
    seen_at: Tick,
    /// What was answered with an error may land late.
    in_doubt: bool,
}

impl Exit {
    /// When nothing of it lands any more.
    fn over_at(self, drain: Span) -> Tick {
        if self.in_doubt { self.seen_at.after(drain) } else { self.seen_at }
    }
}

/// Generations that write nothing any more, as this process knows for certain.
#[derive(Debug, Default)]
pub(super) struct Past {
    /// What this process was, the last one first.
    lives: Vec<Life>,
    /// Nodes whose processes of this host have exited, or are being looked for.
    neighbours: BTreeMap<NodeId, Option<Exit>>,
}

impl Past {
    /// Nobody has to be told anything about former lives.
    pub(super) const fn has_no_lives(&self) -> bool {
        self.lives.is_empty()
    }

    /// This life is over: its gate is closed, and what had passed it was answered.
    pub(super) fn bury(&mut self, node: NodeId) {
        self.lives.retain(|life| life.node != node);
        self.lives.insert(0, Life { node, in_doubt: false });
    }

    /// A write of this life's register failed.
    pub(super) fn doubt(&mut self, node: NodeId) {
        for life in self.lives.iter_mut().filter(|life| life.node == node) {
            life.in_doubt = true;
        }
    }

    /// Lives whose slots nobody can have, as long as a write may land there.
    pub(super) fn lives_in_doubt(&self) -> usize {
        self.lives.iter().filter(|life| life.in_doubt).count()
    }

    /// Begins to look for this process; `false`: that has begun before.
    pub(super) fn look_for(&mut self, node: NodeId) -> bool {
        let is_new = !self.neighbours.contains_key(&node);
        self.neighbours.entry(node).or_default();
        is_new
    }

    /// The process of this node has exited.
    pub(super) fn gone(&mut self, node: NodeId, now: Tick) {
        if let Some(exit) = self.neighbours.get_mut(&node) {
            exit.get_or_insert(Exit { seen_at: now, in_doubt: true });
        }
    }

    /// The same, seen as it happened.
    pub(super) fn exited(&mut self, node: NodeId, in_doubt: bool, now: Tick) {
        self.neighbours.entry(node).or_default().get_or_insert(Exit { seen_at: now, in_doubt });
    }

    /// Whether the process of this node was a neighbour, and has exited. Something of it may still land.
    pub(super) fn has_exited(&self, node: NodeId) -> bool {
        matches!(self.neighbours.get(&node), Some(Some(_)))
    }

    /// When the next exit becomes a proof.
    pub(super) fn next_proof(&self, drain: Span, now: Tick) -> Option<Tick> {
        self.neighbours.values().flatten().map(|exit| exit.over_at(drain)).filter(|at| *at > now).min()
    }

    /// Forgets those that no epoch waits for any more.
    pub(super) fn settle(&mut self, epoch: &Epoch) {
        let is_open = |node: NodeId, in_doubt: bool| {
            let is_known = epoch.has(node) || epoch.victims.iter().any(|victim| victim.node == node);
            let last = epoch.generation(node.slot);
            let is_vacant = epoch.vacant.contains(node.slot) || in_doubt;
            is_known || last < node.generation || (last == node.generation && !is_vacant)
        };
        self.lives.retain(|life| is_open(life.node, life.in_doubt));
        self.neighbours.retain(|node, _| is_open(*node, false));
    }

    /// Who writes nothing any more, and whether a write of its register may still land. `drain`: how long a write of a
    /// process that has exited may take if it was answered with an error before.
    pub(super) fn known(&self, drain: Span, now: Tick) -> impl Iterator<Item = (NodeId, bool)> {
        let lives = self.lives.iter().map(|life| (life.node, life.in_doubt));
        let is_over = move |exit: &Option<Exit>| exit.is_some_and(|exit| now >= exit.over_at(drain));
        lives.chain(self.neighbours.iter().filter(move |(_, exit)| is_over(exit)).map(|(node, _)| (*node, false)))
    }
}
