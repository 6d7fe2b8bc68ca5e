//! Invariant: a former member either has written everything back and transferred its lock state, or is a victim. A
//! victim remains one until its journal is recovered.

use std::collections::BTreeSet;

use cluster::epoch::Epoch;
use cluster::id::NodeId;

#[derive(Default)]
pub struct DeparturesAreAccountedFor {
    pub left_cleanly: BTreeSet<NodeId>,
    pub recovered: BTreeSet<NodeId>,
    /// The nodes that have transferred their lock state, each with the epoch in which it did.
    pub transferred_locks: BTreeSet<(NodeId, u64)>,
}

impl DeparturesAreAccountedFor {
    /// Checks the transition from the epoch `last` to `next`.
    pub fn check_transition(&self, last: &Epoch, next: &Epoch) -> Result<(), String> {
        if next.number != last.number + 1 {
            return Ok(());
        }
        let is_victim = |node: NodeId| next.victims.iter().any(|victim| victim.node == node);
        for node in &last.members {
            if !next.has(*node) && !is_victim(*node) && !self.left_cleanly.contains(node) {
                return Err(format!("{node} is gone from {next:?}, and nobody will recover its journal"));
            }
        }
        let departed = last.members.iter().filter(|node| !next.has(**node) && !is_victim(**node));
        for node in departed.filter(|_| last.members.len() > 1) {
            if !last.leaving.contains(node.slot) || !self.transferred_locks.contains(&(*node, last.number)) {
                return Err(format!("{node} is gone from {next:?}, and with it what only it knew"));
            }
        }
        for victim in &last.victims {
            if !is_victim(victim.node) && !self.recovered.contains(&victim.node) {
                return Err(format!("{} is gone from {next:?} before its journal was recovered", victim.node));
            }
        }
        Ok(())
    }
}
