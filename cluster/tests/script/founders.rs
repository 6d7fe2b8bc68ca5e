//! A scenario in which two nodes bootstrap at the same moment. They choose the same join request sector, and therefore
//! the same slot, before either sees the other.

use super::{Fate, Kind, Script, two_in_one_place};

/// Returns whether the two nodes fail to form one cluster in which both have a lease, for any of several delays of the
/// second node's write to the slot.
pub fn are_split() -> bool {
    [0, 50, 500, 2000].into_iter().any(|late_ms| {
        let mut script = two_in_one_place(Script::new);
        for node in [0, 1] {
            script.release(node, Ok(()));
        }
        let place = |node: usize| script.nodes[node].hanging[0].1;
        assert_eq!(place(0), place(1), "they take one slot");
        for node in [0, 1] {
            // Register writes hang, so a vote becomes visible only after a delay.
            script.judge(node, |kind, _| if kind == Kind::Register { Fate::Hangs } else { Fate::Lands });
            script.release(node, Ok(()));
            script.run(late_ms);
        }
        for _ in 0..1000 {
            script.run(20);
            (0..2).for_each(|node| script.release(node, Ok(())));
        }
        let members = |node: usize| &script.nodes[node].engine.epoch().members;
        !script.serves(0) || !script.serves(1) || members(0) != members(1) || members(0).len() != 2
    })
}
