//! Mutual exclusion: no two locks on which live nodes rely are incompatible. An evicted node is live until it is
//! fenced.

use dlm::{LockId, Mode, NodeId, ResourceName};

/// A lock as its owner sees it.
#[derive(Debug, Clone, Copy)]
pub struct HeldLock {
    pub node: NodeId,
    pub lock: LockId,
    pub name: ResourceName,
    pub mode: Mode,
}

pub fn check(holders: &[HeldLock], name: ResourceName) -> Result<(), String> {
    let concerned: Vec<&HeldLock> = holders.iter().filter(|holder| holder.name == name).collect();
    for (at, one) in concerned.iter().enumerate() {
        for other in &concerned[at + 1..] {
            if !one.mode.compatible(other.mode) {
                return Err(format!(
                    "exclusion: {name}: node {} holds {} (lock {}), node {} holds {} (lock {})",
                    one.node, one.mode, one.lock.0, other.node, other.mode, other.lock.0
                ));
            }
        }
    }
    Ok(())
}

#[test]
fn incompatible_holders_are_detected() {
    let name = ResourceName { class: dlm::Class(1), number: 1, generation: 1 };
    let holder = |slot, mode| HeldLock { node: NodeId { slot, generation: 1 }, lock: LockId(1), name, mode };
    assert!(check(&[holder(0, Mode::Exclusive), holder(1, Mode::ConcurrentRead)], name).is_err());
    assert!(check(&[holder(0, Mode::ProtectedWrite), holder(1, Mode::ConcurrentRead)], name).is_ok());
}
