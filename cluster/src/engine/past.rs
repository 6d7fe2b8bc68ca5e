//! Tracks the incarnations on this host that have ended: earlier ones of this process, and same-host peers whose
//! processes have exited. A joining node lists them in its join request; a member proposes their fencing confirmations
//! itself.

use std::collections::BTreeMap;

use crate::epoch::Epoch;
use crate::id::{NodeId, Span, Tick};

#[derive(Debug)]
struct Life {
    node: NodeId,
    /// A write of its register failed and may still reach the disk.
    in_doubt: bool,
}

/// The exit of a same-host peer's process.
#[derive(Debug, Clone, Copy)]
struct Exit {
    seen_at: Tick,
    /// One of its writes may have failed and may still reach the disk.
    in_doubt: bool,
}

impl Exit {
    /// The time from which none of its writes can reach the disk.
    fn over_at(self, drain: Span) -> Tick {
        if self.in_doubt { self.seen_at.after(drain) } else { self.seen_at }
    }
}

/// The incarnations that this process knows for certain to have ended.
#[derive(Debug, Default)]
pub(super) struct Past {
    /// The earlier incarnations of this process, the latest first.
    lives: Vec<Life>,
    /// Same-host peers and their exits; `None` while the driver is checking.
    neighbours: BTreeMap<NodeId, Option<Exit>>,
}

impl Past {
    /// Whether this process has no earlier incarnation to report.
    pub(super) const fn has_no_lives(&self) -> bool {
        self.lives.is_empty()
    }

    /// Records the end of an incarnation of this process: its lease gate is closed and all its writes have completed.
    pub(super) fn bury(&mut self, node: NodeId) {
        self.lives.retain(|life| life.node != node);
        self.lives.insert(0, Life { node, in_doubt: false });
    }

    /// Records that a register write of this incarnation has failed.
    pub(super) fn doubt(&mut self, node: NodeId) {
        for life in self.lives.iter_mut().filter(|life| life.node == node) {
            life.in_doubt = true;
        }
    }

    /// The number of this process's incarnations whose slots are unusable, because a register write may still arrive.
    pub(super) fn lives_in_doubt(&self) -> usize {
        self.lives.iter().filter(|life| life.in_doubt).count()
    }

    /// Starts to watch the process of `node`. Returns false if it is already watched or has exited.
    pub(super) fn look_for(&mut self, node: NodeId) -> bool {
        let is_new = !self.neighbours.contains_key(&node);
        self.neighbours.entry(node).or_default();
        is_new
    }

    /// Records an exit that the driver found when asked. Whether a write had failed is unknown, so the drain time
    /// applies.
    pub(super) fn gone(&mut self, node: NodeId, now: Tick) {
        if let Some(exit) = self.neighbours.get_mut(&node) {
            exit.get_or_insert(Exit { seen_at: now, in_doubt: true });
        }
    }

    /// Records an exit that the driver observed as it happened.
    pub(super) fn exited(&mut self, node: NodeId, in_doubt: bool, now: Tick) {
        self.neighbours.entry(node).or_default().get_or_insert(Exit { seen_at: now, in_doubt });
    }

    /// Whether `node` is a same-host peer whose process has exited. Its writes may still reach the disk.
    pub(super) fn has_exited(&self, node: NodeId) -> bool {
        matches!(self.neighbours.get(&node), Some(Some(_)))
    }

    /// The next time at which an exit becomes a fencing confirmation.
    pub(super) fn next_proof(&self, drain: Span, now: Tick) -> Option<Tick> {
        self.neighbours.values().flatten().map(|exit| exit.over_at(drain)).filter(|at| *at > now).min()
    }

    /// Drops the incarnations whose end no later epoch needs to record.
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

    /// The incarnations that have stopped writing, each with whether a write of its register may still reach the disk.
    /// `drain`: how long a failed write of an exited process may still arrive.
    pub(super) fn known(&self, drain: Span, now: Tick) -> impl Iterator<Item = (NodeId, bool)> {
        let lives = self.lives.iter().map(|life| (life.node, life.in_doubt));
        let is_over = move |exit: &Option<Exit>| exit.is_some_and(|exit| now >= exit.over_at(drain));
        lives.chain(self.neighbours.iter().filter(move |(_, exit)| is_over(exit)).map(|(node, _)| (*node, false)))
    }
}
