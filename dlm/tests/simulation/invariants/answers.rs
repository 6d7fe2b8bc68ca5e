//! Liveness: every request gets a reply once the faults have stopped.

use dlm::{LockId, Mode, NodeId, ResourceName};

/// A lock with a pending request.
#[derive(Debug)]
pub struct WaitingLock {
    pub node: NodeId,
    pub lock: LockId,
    pub name: ResourceName,
    pub wanted: Mode,
}

pub fn check(waiting: &[WaitingLock]) -> Result<(), String> {
    match waiting.first() {
        Some(first) => Err(format!(
            "answers: node {} waits for ever for {} in {} (lock {}); {} wait",
            first.node,
            first.name,
            first.wanted,
            first.lock.0,
            waiting.len()
        )),
        None => Ok(()),
    }
}
