//! Invariant: a node's services have stopped before its recovery begins, which lets another node start them.

use cluster::id::{NodeId, Tick};

/// `until` and `now` are by the victim's clock.
pub fn check(victim: NodeId, until: Tick, now: Tick) -> Result<(), String> {
    if until > now { Err(format!("{victim} is recovered while its services may run")) } else { Ok(()) }
}
