//! Identifiers of volumes and nodes.

use std::fmt;

/// The UUID of a volume's superblock. Nodes of different volumes never exchange messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeId(pub [u8; 16]);

/// One incarnation of a node. A node that rejoins gets a new generation.
///
/// The transport gives no meaning to the numbers, except that of two generations of a slot the higher one is the newer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeId {
    /// The slot that the node occupies in the cluster.
    pub slot: u16,
    /// Counts the incarnations that have occupied the slot; never decreases.
    pub generation: u64,
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} (generation {})", self.slot, self.generation)
    }
}
