//! The simulated membership service: an oracle that decides the epochs, in place of the `cluster` crate.

use std::collections::BTreeSet;

use dlm::{Epoch, EpochRecord, NodeId};

#[derive(Debug, Default)]
pub struct Cluster {
    pub epoch: u64,
    pub members: BTreeSet<NodeId>,
    /// The members that are leaving.
    pub leaving: BTreeSet<NodeId>,
    pub victims: BTreeSet<NodeId>,
    pub left: BTreeSet<NodeId>,
    /// The latest generation of each slot.
    pub generations: Vec<u32>,
}

impl Cluster {
    pub fn decide(&mut self) -> EpochRecord {
        self.epoch += 1;
        self.record()
    }

    pub fn record(&self) -> EpochRecord {
        EpochRecord {
            epoch: Epoch(self.epoch),
            members: self.members.iter().copied().collect(),
            leaving: self.leaving.iter().copied().collect(),
            victims: self.victims.iter().copied().collect(),
            left: self.left.iter().copied().collect(),
            latest: (0..)
                .zip(&self.generations)
                .map(|(slot, generation)| NodeId { slot, generation: *generation })
                .collect(),
        }
    }
}
