//! A scenario in which the only member is paused, while a node that it has never seen bootstraps and evicts it.

use cluster::area::person::Fences;
use cluster::engine::io::Config;

use super::{Script, config};

/// Returns whether the paused node has a lease at any time after its eviction was decided. Only the new node's register
/// records the eviction, in a slot that was empty at the paused node's last read.
pub fn serves_after_eviction() -> bool {
    let mut script = Script::new();
    let sleeper = script.add(config(0, Fences::default()));
    script.until("it founds", |script| script.serves(sleeper));
    let old = script.nodes[sleeper].engine.member().unwrap();
    (script.nodes[sleeper].is_alone, script.nodes[sleeper].is_stopped) = (true, true);
    let newcomer = script.add(Config { trusts_silence: true, ..config(1, Fences::default()) });
    script.run(60_000);
    let is_evicted =
        |script: &Script| script.nodes[newcomer].engine.epoch().victims.iter().any(|victim| victim.node == old);
    script.until("the newcomer evicts it", is_evicted);
    script.nodes[sleeper].is_stopped = false;
    // One step lets it notice that its old lease has expired.
    script.run(10);
    let mut serves = false;
    script.until("it learns of that", |script| {
        serves |= script.serves(sleeper);
        serves || script.nodes[sleeper].engine.member() != Some(old)
    });
    serves
}
