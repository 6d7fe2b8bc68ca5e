//! A scenario in which two nodes write their join requests to the same sector, half a heartbeat interval apart, while
//! no member can admit them.

use cluster::area::person::Fences;

use super::{Fate, Script, config, two_in_one_place};

/// A cluster whose only member has failed and is not fenced.
fn one_in_doubt() -> Script {
    let mut script = Script::new();
    let dead = script.add(config(0, Fences::default()));
    script.until("it founds", |script| script.serves(dead));
    script.nodes[dead].is_stopped = true;
    script
}

/// Returns whether one of the two requests stays invisible. That would be a fault, because the hidden node may be the
/// one whose presence confirms the fencing of the failed member.
pub fn hide_each_other() -> bool {
    let mut script = two_in_one_place(one_in_doubt);
    for node in [1, 2] {
        script.judge(node, |_, _| Fate::Lands);
        script.release(node, Ok(()));
        script.run(250);
    }
    script.run(30_000);
    let stands = |node: usize| script.claims().iter().any(|claim| claim.nonce == script.nodes[node].engine.nonce());
    !stands(1) || !stands(2)
}
