//! A scenario in which the only member's machine is suspended, together with its clock. Another node begins to
//! bootstrap, and votes in a slot that was free. The member then continues, unaware of the pause, and admits other
//! nodes.

use cluster::area::person::Fences;
use cluster::engine::io::Config;
use cluster::id::{SlotNo, Tick};

use super::{Fate, Kind, Script, config};

/// Suspends the member, and runs until the bootstrapping node's vote is in flight. Returns the script, that node's
/// slot, and the time of the suspension.
fn founder_in_the_way() -> (Script, SlotNo, Tick) {
    for seed in 10.. {
        let mut script = Script::new();
        let member = script.add(config(0, Fences::AGENT));
        script.until("it founds", |script| script.serves(member));
        script.run(1000);
        let own = script.nodes[member].engine.member().unwrap().slot;
        let first_free = SlotNo(own.0.checked_sub(1).unwrap_or(1));
        let suspended = script.now;
        script.nodes[member].is_stopped = true;
        let founder = script.add(Config { seed, ..config(1, Fences::AGENT) });
        script.judge(founder, |kind, _| if kind == Kind::Register { Fate::Hangs } else { Fate::Lands });
        script.until("it votes", |script| !script.nodes[founder].hanging.is_empty());
        if script.beat(first_free).is_some_and(|beat| beat.nonce == script.nodes[founder].engine.nonce()) {
            return (script, first_free, suspended);
        }
    }
    unreachable!()
}

/// Returns whether the member assigns the slot to a third node, while the vote may still reach it.
pub fn gives_a_slot_away_twice() -> bool {
    let (mut script, slot, suspended) = founder_in_the_way();
    script.add(config(2, Fences::AGENT));
    script.run(10_000);
    script.nodes[0].behind = script.now.since(suspended);
    script.nodes[0].is_stopped = false;
    let founder = script.nodes[1].engine.nonce();
    (0..1000).any(|_| {
        script.run(10);
        script.nodes[0].engine.epoch().member(slot).is_some_and(|node| node.nonce != founder)
    })
}
