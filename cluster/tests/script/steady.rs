//! Scenarios for steady reads. Each returns whether its rule is violated.

use cluster::area::descriptor::Fences;
use cluster::engine::io::{Config, Input, Output};
use cluster::id::Span;
use cluster::times::Lease;

use super::stalls::{self, Scenario, is_victim};
use super::{Script, WriteKind, WriteOutcome, config, member};

pub const ALL: [Scenario; 4] = [
    ("a paused member that a peer has evicted", evicted_by_a_peer),
    ("a paused member whose eviction no heartbeat states", evicted_between_heartbeats),
    ("a paused member that a bootstrapping node has evicted", evicted_by_a_bootstrapping_node),
    ("an epoch whose datagram is lost", epoch_without_datagram),
];

/// Runs until all nodes have made steady reads for a second.
pub fn settle(script: &mut Script) {
    script.run_until("the reads are steady", |script| {
        script.nodes.iter().all(|node| node.is_stopped || node.steady_reads_in_a_row >= 3)
    });
}

pub fn cluster(count: u8) -> Script {
    let mut script = stalls::cluster(count, |number| config(number, Fences::default()));
    settle(&mut script);
    script
}

/// Pauses the machine of `node`, with its clock, while `meanwhile` runs.
fn pause(script: &mut Script, node: usize, meanwhile: impl FnOnce(&mut Script)) {
    let paused = script.now;
    script.nodes[node].is_stopped = true;
    meanwhile(script);
    script.nodes[node].clock_lag = script.now.since(paused);
    script.nodes[node].is_stopped = false;
}

/// How often `node` renews its lease before it notices its eviction, within ten seconds.
fn renewals(script: &mut Script, node: usize) -> usize {
    script.nodes[node].outputs.clear();
    script.run(10_000);
    let before = script.nodes[node].outputs.iter().take_while(|output| !matches!(output, Output::Evicted { .. }));
    before.filter(|output| matches!(output, Output::LeaseUntil { .. })).count()
}

fn evicted_by_a_peer() -> bool {
    let mut script = cluster(2);
    let victim = member(&script, 1);
    pause(&mut script, 1, |script| script.run_until("it is evicted", |script| is_victim(script, 0, victim)));
    renewals(&mut script, 1) > 0
}

/// The peer has decided the eviction, but its heartbeat still states the old epoch and lists the victim as reachable.
fn evicted_between_heartbeats() -> bool {
    let mut script = cluster(2);
    let (peer, victim) = (member(&script, 0), member(&script, 1));
    pause(&mut script, 1, |script| {
        script.set_write_policy(0, |kind, _| {
            if kind == WriteKind::Register { WriteOutcome::Hangs } else { WriteOutcome::Succeeds }
        });
        script.run_until("the peer proposes", |script| !script.nodes[0].hanging.is_empty());
        // A datagram that the victim sent before the pause arrives.
        script.handle(0, Input::Received { from: victim.nonce, message: cluster::engine::io::Message::Ping });
        script.run_until("the peer states it", |script| {
            script.heartbeat(peer.slot).unwrap().reachable.contains(victim.slot)
        });
        script.set_write_policy(0, |kind, _| {
            if kind == WriteKind::Heartbeat { WriteOutcome::Hangs } else { WriteOutcome::Succeeds }
        });
        script.complete_writes(0, Ok(()));
        assert!(is_victim(script, 0, victim));
        script.nodes[0].is_isolated = true;
    });
    renewals(&mut script, 1) > 0
}

/// The only trace outside the new node's slot is its withdrawn join request.
fn evicted_by_a_bootstrapping_node() -> bool {
    (1..=8).any(|seed| {
        let mut script = cluster(1);
        let victim = member(&script, 0);
        script.nodes[0].is_isolated = true;
        pause(&mut script, 0, |script| {
            let node = stalls::add(script, Config { seed: 100 + seed, ..config(1, Fences::default()) });
            script.run_until("it is blocked", |script| {
                script.nodes[node].outputs.iter().any(|output| matches!(output, Output::Blocked { .. }))
            });
            script.handle(node, Input::ConfirmDead { slot: victim.slot, generation: victim.generation });
            script.run_until("it takes over", |script| script.has_lease(node));
        });
        renewals(&mut script, 0) > 7
    })
}

fn epoch_without_datagram() -> bool {
    let mut script = cluster(2);
    let lease = Lease::from_ms(2600).unwrap();
    script.nodes[1].is_isolated = true;
    script.handle(0, Input::SetLease(lease));
    assert_eq!(script.nodes[0].engine.epoch().lease, lease);
    script.nodes[1].is_isolated = false;
    // Wait for the proposer's next heartbeat, and then the reader's.
    script.run(Lease::DEFAULT.times().gap().plus(Span::ms(20)).as_ms());
    script.nodes[1].engine.epoch().lease != lease
}
