//! A scenario in which the disk accepts heartbeats but fails every register write for ten minutes. Each attempt to
//! bootstrap costs a slot, because the failed write may still reach the disk.

use cluster::area::descriptor::Fences;
use cluster::engine::io::{Input, Output};

use super::{Script, WriteKind, WriteOutcome, config};

/// Whether the only node has no slot left when the disk works again.
pub fn are_wasted() -> bool {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    script.set_write_policy(node, |kind, _| {
        if kind == WriteKind::Register { WriteOutcome::Fails } else { WriteOutcome::Succeeds }
    });
    for _ in 0..6000 {
        script.run(100);
        if script.nodes[node].outputs.drain(..).any(|output| matches!(output, Output::Evicted { .. })) {
            script.handle(node, Input::Drained);
        }
    }
    assert!(!script.has_lease(node), "it has never been able to sign");
    script.set_write_policy(node, |_, _| WriteOutcome::Succeeds);
    script.run(600_000);
    !script.has_lease(node)
}
