//! Tracks the incarnations on this host that have ended: earlier ones of this process, and same-host peers whose
//! processes have exited. A joining node lists them in its join request; a member proposes their fencing confirmations
//! itself.

use std::collections::BTreeMap;

use crate::epoch::Epoch;
use crate::id::{NodeId, Span, Tick};

#[derive(Debug)]
struct OwnIncarnation {
    node: NodeId,
    /// A write of its register failed and may still reach the disk.
    in_doubt: bool,
}

/// The exit of a same-host peer's process.
#[derive(Debug, Clone, Copy)]
struct ProcessExit {
    seen_at: Tick,
    /// One of its writes may have failed and may still reach the disk.
    in_doubt: bool,
}

impl ProcessExit {
    /// The time from which none of its writes can reach the disk.
    fn drained_at(self, drain: Span) -> Tick {
        if self.in_doubt { self.seen_at.after(drain) } else { self.seen_at }
    }
}

/// The incarnations that this process knows for certain to have ended.
#[derive(Debug, Default)]
pub(crate) struct EndedIncarnations {
    /// The earlier incarnations of this process, the latest first.
    own: Vec<OwnIncarnation>,
    /// Same-host peers and their exits; `None` while the driver is checking.
    same_host: BTreeMap<NodeId, Option<ProcessExit>>,
}

impl EndedIncarnations {
    /// Whether this process has no earlier incarnation to report.
    pub(crate) const fn has_no_own_incarnations(&self) -> bool {
        self.own.is_empty()
    }

    /// Records the end of an incarnation of this process: its lease gate is closed and all its writes have completed.
    pub(crate) fn record_drained(&mut self, node: NodeId) {
        self.own.retain(|incarnation| incarnation.node != node);
        self.own.insert(0, OwnIncarnation { node, in_doubt: false });
    }

    /// Records that a register write of this incarnation has failed.
    pub(crate) fn mark_in_doubt(&mut self, node: NodeId) {
        for incarnation in self.own.iter_mut().filter(|incarnation| incarnation.node == node) {
            incarnation.in_doubt = true;
        }
    }

    /// The number of this process's incarnations whose slots are unusable, because a register write may still arrive.
    pub(crate) fn in_doubt_count(&self) -> usize {
        self.own.iter().filter(|incarnation| incarnation.in_doubt).count()
    }

    /// Starts to watch the process of `node`. Returns false if it is already watched or has exited.
    pub(crate) fn watch(&mut self, node: NodeId) -> bool {
        let is_new = !self.same_host.contains_key(&node);
        self.same_host.entry(node).or_default();
        is_new
    }

    /// Records an exit that the driver found when asked. Whether a write had failed is unknown, so the drain time
    /// applies.
    pub(crate) fn record_queried_exit(&mut self, node: NodeId, now: Tick) {
        if let Some(exit) = self.same_host.get_mut(&node) {
            exit.get_or_insert(ProcessExit { seen_at: now, in_doubt: true });
        }
    }

    /// Records an exit that the driver observed as it happened.
    pub(crate) fn record_exit(&mut self, node: NodeId, in_doubt: bool, now: Tick) {
        self.same_host.entry(node).or_default().get_or_insert(ProcessExit { seen_at: now, in_doubt });
    }

    /// Whether `node` is a same-host peer whose process has exited. Its writes may still reach the disk.
    pub(crate) fn has_exited(&self, node: NodeId) -> bool {
        matches!(self.same_host.get(&node), Some(Some(_)))
    }

    /// The next time at which an exit becomes a fencing confirmation.
    pub(crate) fn next_drained_at(&self, drain: Span, now: Tick) -> Option<Tick> {
        self.same_host.values().flatten().map(|exit| exit.drained_at(drain)).filter(|at| *at > now).min()
    }

    /// Drops the incarnations whose end no later epoch needs to record.
    pub(crate) fn prune(&mut self, epoch: &Epoch) {
        let is_needed = |node: NodeId, in_doubt: bool| {
            let is_known = epoch.has(node) || epoch.has_victim(node);
            let last = epoch.generation(node.slot);
            let is_vacant = epoch.vacant.contains(node.slot) || in_doubt;
            is_known || last < node.generation || (last == node.generation && !is_vacant)
        };
        self.own.retain(|incarnation| is_needed(incarnation.node, incarnation.in_doubt));
        self.same_host.retain(|node, _| is_needed(*node, false));
    }

    /// The incarnations that have stopped writing, each with whether a write of its register may still reach the disk.
    /// `drain`: how long a failed write of an exited process may still arrive.
    pub(crate) fn drained(&self, drain: Span, now: Tick) -> impl Iterator<Item = (NodeId, bool)> {
        let own = self.own.iter().map(|incarnation| (incarnation.node, incarnation.in_doubt));
        let is_drained = move |exit: &Option<ProcessExit>| exit.is_some_and(|exit| now >= exit.drained_at(drain));
        own.chain(self.same_host.iter().filter(move |(_, exit)| is_drained(exit)).map(|(node, _)| (*node, false)))
    }
}
