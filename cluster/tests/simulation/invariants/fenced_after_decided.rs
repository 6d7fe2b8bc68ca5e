//! Invariant: no node is fenced before its eviction is decided. The two sides of a partition would otherwise fence each
//! other.

use cluster::epoch::Epoch;
use cluster::id::NodeId;

/// `known` is the latest epoch that the fencing node knows.
pub fn check(victim: NodeId, known: &Epoch) -> Result<(), String> {
    if known.victims.iter().any(|other| other.node == victim) {
        return Ok(());
    }
    Err(format!("{victim} is fenced, and not evicted in {known:?}"))
}
