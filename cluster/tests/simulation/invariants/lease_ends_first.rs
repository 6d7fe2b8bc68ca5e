//! Invariant: a node's lease gate is closed while its journal is being recovered. So is that of a recoverer that has
//! been replaced.

use cluster::id::NodeId;

/// `gate_open`: whether the process that was `node` could submit a write at this moment.
pub fn check(node: NodeId, gate_open: bool) -> Result<(), String> {
    if gate_open { Err(format!("{node}'s journal is recovered by another while its gate is open")) } else { Ok(()) }
}
