//! Mutual exclusion: no two locks on which live nodes rely are incompatible. An evicted node is live until it is
//! fenced.

use dlm::{LockId, Mode, NodeId, ResourceName};

/// A lock as its owner sees it.
#[derive(Debug, Clone, Copy)]
pub struct Belief {
    pub node: NodeId,
    pub lock: LockId,
    pub name: ResourceName,
    pub mode: Mode,
}

pub fn check(beliefs: &[Belief], name: ResourceName) -> Result<(), String> {
    let concerned: Vec<&Belief> = beliefs.iter().filter(|belief| belief.name == name).collect();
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
fn two_writers_are_found() {
    let name = ResourceName { class: dlm::Class(1), number: 1, generation: 1 };
    let belief = |slot, mode| Belief { node: NodeId { slot, generation: 1 }, lock: LockId(1), name, mode };
    assert!(check(&[belief(0, Mode::Exclusive), belief(1, Mode::ConcurrentRead)], name).is_err());
    assert!(check(&[belief(0, Mode::ProtectedWrite), belief(1, Mode::ConcurrentRead)], name).is_ok());
}
