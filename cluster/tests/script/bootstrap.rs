//! A scenario in which two nodes bootstrap at the same moment. They choose the same join request sector, and therefore
//! the same slot, before either sees the other.

use super::{Script, WriteKind, WriteOutcome, with_colliding_join_requests};

/// Returns whether the two nodes fail to form one cluster in which both have a lease, for any of several delays of the
/// second node's write to the slot.
pub fn are_split() -> bool {
    [0, 50, 500, 2000].into_iter().any(|late_ms| {
        let mut script = with_colliding_join_requests(Script::new);
        for node in [0, 1] {
            script.complete_writes(node, Ok(()));
        }
        let offset = |node: usize| script.nodes[node].hanging[0].1;
        assert_eq!(offset(0), offset(1), "they take one slot");
        for node in [0, 1] {
            // Register writes hang, so a vote becomes visible only after a delay.
            script.set_write_policy(node, |kind, _| {
                if kind == WriteKind::Register { WriteOutcome::Hangs } else { WriteOutcome::Succeeds }
            });
            script.complete_writes(node, Ok(()));
            script.run(late_ms);
        }
        for _ in 0..1000 {
            script.run(20);
            (0..2).for_each(|node| script.complete_writes(node, Ok(())));
        }
        let members = |node: usize| &script.nodes[node].engine.epoch().members;
        !script.has_lease(0) || !script.has_lease(1) || members(0) != members(1) || members(0).len() != 2
    })
}
