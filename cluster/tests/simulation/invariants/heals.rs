//! Invariant: once the faults have stopped, every running node becomes a member with a lease, all in the same epoch,
//! and no journal awaits recovery. A suspended node has resumed or joined again.

/// The state of a node, for the checks at the end of a run.
#[derive(Debug, Clone)]
pub struct NodeView {
    pub name: String,
    pub state: &'static str,
    pub serves: bool,
    pub epoch: u64,
    pub members: usize,
    pub victims: usize,
}

pub fn check(up: &[NodeView]) -> Result<(), String> {
    for node in up {
        if !node.serves || node.members != up.len() || node.victims != 0 || node.epoch != up[0].epoch {
            return Err(format!("the cluster does not heal: {node:?}"));
        }
    }
    Ok(())
}
