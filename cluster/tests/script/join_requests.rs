//! A scenario in which two nodes write their join requests to the same sector, half a heartbeat interval apart, while
//! no member can admit them.

use cluster::area::descriptor::Fences;

use super::{Script, WriteOutcome, config, with_colliding_join_requests};

/// A cluster whose only member has failed and is not fenced.
fn with_unfenced_member() -> Script {
    let mut script = Script::new();
    let dead = script.add(config(0, Fences::default()));
    script.run_until("it founds", |script| script.has_lease(dead));
    script.nodes[dead].is_stopped = true;
    script
}

/// Returns whether one of the two requests stays invisible. That would be a fault, because the hidden node may be the
/// one whose presence confirms the fencing of the failed member.
pub fn hide_each_other() -> bool {
    let mut script = with_colliding_join_requests(with_unfenced_member);
    for node in [1, 2] {
        script.set_write_policy(node, |_, _| WriteOutcome::Succeeds);
        script.complete_writes(node, Ok(()));
        script.run(250);
    }
    script.run(30_000);
    let is_on_disk =
        |node: usize| script.join_requests().iter().any(|request| request.nonce == script.nodes[node].engine.nonce());
    !is_on_disk(1) || !is_on_disk(2)
}
