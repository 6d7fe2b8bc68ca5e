//! Invariant: slot and generation identify one incarnation, and so does the nonce of a node that has joined. A message
//! for one incarnation therefore cannot reach another, and none is admitted twice.

use std::collections::BTreeMap;

use cluster::epoch::Epoch;
use cluster::id::{Generation, NodeId, Nonce, SlotNo};

#[derive(Default)]
pub struct IncarnationsAreUnique {
    owners: BTreeMap<(SlotNo, Generation), NodeId>,
    incarnations: BTreeMap<Nonce, NodeId>,
}

impl IncarnationsAreUnique {
    /// Checks a decided epoch. `has_joined` returns whether a node has ever had a lease. A node that was evicted before
    /// that may return with the same nonce.
    pub fn decided(&mut self, epoch: &Epoch, has_joined: impl Fn(NodeId) -> bool) -> Result<(), String> {
        for node in &epoch.members {
            let owner = *self.owners.entry((node.slot, node.generation)).or_insert(*node);
            let previous = self.incarnations.insert(node.nonce, *node).unwrap_or(*node);
            if owner != *node || (previous != *node && has_joined(previous)) {
                return Err(format!("{node} is a member in {epoch:?}, and was another one before"));
            }
        }
        Ok(())
    }
}
