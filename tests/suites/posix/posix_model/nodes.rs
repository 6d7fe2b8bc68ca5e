//! Chooses the node that runs a step. Each node has its own mount of the same tree.

use posix_model::op::{Op, Step, Target};
use posix_model::rng::Rng;

/// The node for `step`. The file of each slot is open on one fixed node. Any other step gets a node from its own hash,
/// so the choice stays the same when a sequence is shortened. `None`: the step needs files that are open on different
/// nodes.
pub(crate) fn node_of(step: &Step, nodes: usize) -> Option<usize> {
    let slots = match &step.op {
        Op::Copy { from, to, .. } => [slot(&from.target), slot(&to.target)],
        Op::Write { target, .. }
        | Op::Read { target, .. }
        | Op::Truncate { target, .. }
        | Op::Allocate { target, .. }
        | Op::Fsync { target } => [slot(target), None],
        Op::Open { slot, .. } | Op::Close { slot } => [Some(*slot), None],
        _ => [None; 2],
    };
    match slots.map(|slot| slot.map(|slot| slot % nodes)) {
        [Some(one), Some(other)] => (one == other).then_some(one),
        [Some(node), None] | [None, Some(node)] => Some(node),
        [None, None] => {
            let seed =
                step.to_string().bytes().fold(0, |seed: u64, byte| seed.wrapping_mul(31).wrapping_add(byte.into()));
            usize::try_from(Rng::new(seed).below(nodes as u64)).ok()
        }
    }
}

fn slot(target: &Target) -> Option<usize> {
    match target {
        Target::Open(slot) => Some(*slot),
        Target::Named(_) => None,
    }
}
