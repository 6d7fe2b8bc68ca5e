//! A scenario in which the disk accepts heartbeats but fails every register write for ten minutes. Each attempt to
//! bootstrap costs a slot, because the failed write may still reach the disk.

use cluster::area::person::Fences;
use cluster::engine::io::{Input, Output};

use super::{Fate, Kind, Script, config};

/// Whether the only node has no slot left when the disk works again.
pub fn are_wasted() -> bool {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    script.judge(node, |kind, _| if kind == Kind::Register { Fate::Fails } else { Fate::Lands });
    for _ in 0..6000 {
        script.run(100);
        if script.nodes[node].said.drain(..).any(|said| matches!(said, Output::Expelled { .. })) {
            script.tell(node, Input::Drained);
        }
    }
    assert!(!script.serves(node), "it has never been able to sign");
    script.judge(node, |_, _| Fate::Lands);
    script.run(600_000);
    !script.serves(node)
}
