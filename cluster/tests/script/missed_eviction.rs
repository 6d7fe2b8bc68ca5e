//! A scenario in which the only member is paused, while a node that it has never seen bootstraps and evicts it.

use cluster::area::descriptor::Fences;
use cluster::engine::io::Config;

use super::{Script, config};

/// Returns whether the paused node has a lease at any time after its eviction was decided. Only the new node's register
/// records the eviction, in a slot that was empty at the paused node's last read.
pub fn has_lease_after_eviction() -> bool {
    let mut script = Script::new();
    let paused = script.add(config(0, Fences::default()));
    script.run_until("it founds", |script| script.has_lease(paused));
    let old = script.nodes[paused].engine.member().unwrap();
    (script.nodes[paused].is_isolated, script.nodes[paused].is_stopped) = (true, true);
    let newcomer = script.add(Config { trusts_silence: true, ..config(1, Fences::default()) });
    script.run(60_000);
    let is_evicted =
        |script: &Script| script.nodes[newcomer].engine.epoch().victims.iter().any(|victim| victim.node == old);
    script.run_until("the newcomer evicts it", is_evicted);
    script.nodes[paused].is_stopped = false;
    // One step lets it notice that its old lease has expired.
    script.run(10);
    let mut has_lease = false;
    script.run_until("it learns of that", |script| {
        has_lease |= script.has_lease(paused);
        has_lease || script.nodes[paused].engine.member() != Some(old)
    });
    has_lease
}
