//! A scenario in which the only member's machine is suspended, together with its clock. Another node begins to
//! bootstrap, and votes in a slot that was free. The member then continues, unaware of the pause, and admits other
//! nodes.

use cluster::area::descriptor::Fences;
use cluster::engine::io::Config;
use cluster::id::{SlotNo, Tick};

use super::{Script, WriteKind, WriteOutcome, config};

/// Suspends the member, and runs until the bootstrapping node's vote is in flight. Returns the script, that node's
/// slot, and the time of the suspension.
fn with_bootstrap_vote_in_flight() -> (Script, SlotNo, Tick) {
    for seed in 10.. {
        let mut script = Script::new();
        let member = script.add(config(0, Fences::AGENT));
        script.run_until("it founds", |script| script.has_lease(member));
        script.run(1000);
        let own = script.nodes[member].engine.member().unwrap().slot;
        let first_free = SlotNo(own.0.checked_sub(1).unwrap_or(1));
        let suspended = script.now;
        script.nodes[member].is_stopped = true;
        let bootstrapper = script.add(Config { seed, ..config(1, Fences::AGENT) });
        script.set_write_policy(bootstrapper, |kind, _| {
            if kind == WriteKind::Register { WriteOutcome::Hangs } else { WriteOutcome::Succeeds }
        });
        script.run_until("it votes", |script| !script.nodes[bootstrapper].hanging.is_empty());
        if script
            .heartbeat(first_free)
            .is_some_and(|heartbeat| heartbeat.nonce == script.nodes[bootstrapper].engine.nonce())
        {
            return (script, first_free, suspended);
        }
    }
    unreachable!()
}

/// Returns whether the member assigns the slot to a third node, while the vote may still reach it.
pub fn assigns_a_slot_twice() -> bool {
    let (mut script, slot, suspended) = with_bootstrap_vote_in_flight();
    script.add(config(2, Fences::AGENT));
    script.run(10_000);
    script.nodes[0].clock_lag = script.now.since(suspended);
    script.nodes[0].is_stopped = false;
    let bootstrapper = script.nodes[1].engine.nonce();
    (0..1000).any(|_| {
        script.run(10);
        script.nodes[0].engine.epoch().member(slot).is_some_and(|node| node.nonce != bootstrapper)
    })
}
