//! Tests the disk traffic of idle members, and which changes they detect with it, in simulated time.
#![allow(clippy::unwrap_used, clippy::panic, clippy::cast_possible_truncation, unreachable_pub, dead_code)] // A test.

use cluster::area::Layout;
use cluster::area::descriptor::Fences;
use cluster::area::heartbeat::{Heartbeat, State};
use cluster::area::layout::SLOT_BYTES;
use cluster::engine::io::{Config, Input, IoFailed};
use cluster::id::{Generation, Nonce, SlotNo, Span};

use crate::script;
use crate::script::{Script, Traffic, WriteKind, WriteOutcome, config, member, seal, stalls, steady};

/// The daemon also reads the fencing policy: three sectors every five seconds.
const POLICY_BYTES_PER_SECOND: u64 = (3 * 4096_u64).div_ceil(5);

const fn idle_bytes_per_second(members: u64) -> u64 {
    77_000 + (members - 1) * 2 * SLOT_BYTES
}

fn join(script: &mut Script, config: Config) -> usize {
    let node = stalls::add(script, Config { layout: script.layout, ..config });
    script.run_until("a node joins", |script| script.has_lease(node));
    node
}

fn large_cluster(count: u8) -> Script {
    let mut script = Script::with_layout(Layout::LARGE);
    for number in 0..count {
        join(&mut script, config(number, Fences::default()));
    }
    steady::settle(&mut script);
    script
}

/// Asserts the traffic of each running node over twenty seconds.
fn assert_idle(script: &mut Script, read_bytes_per_second_max: u64) {
    script.nodes.iter_mut().for_each(|node| node.traffic = Traffic::default());
    script.run(20_000);
    for node in script.nodes.iter().filter(|node| !node.is_stopped) {
        let rate = node.traffic.read_bytes / 20 + POLICY_BYTES_PER_SECOND;
        assert!(rate <= read_bytes_per_second_max, "{rate} bytes per second");
        assert_eq!((node.traffic.writes, node.traffic.written_bytes), (40, 40 * 4096));
        assert!(node.engine.has_lease());
    }
}

#[test]
fn an_idle_member_reads_adjacent_heartbeats_with_one_request() {
    for (count, requests) in [(1, 1), (2, 1), (5, 1), (8, 1), (16, 2)] {
        let mut script = large_cluster(count);
        assert_idle(&mut script, idle_bytes_per_second(count.into()));
        // Forty heartbeats, and five rounds of the sweep.
        assert!(script.nodes.iter().all(|node| node.traffic.reads <= 40 * requests + 10), "{count} nodes");
    }
}

#[test]
fn reads_are_steady_again_after_a_leave_and_a_takeover() {
    let mut script = large_cluster(4);
    script.handle(3, Input::Leave { clean: true });
    script.run_until("it leaves", |script| script.nodes[3].engine.next_deadline().is_none());
    let victim = member(&script, 2);
    (script.nodes[2].is_stopped, script.nodes[3].is_stopped) = (true, true);
    script.run_until("it is evicted", |script| stalls::is_victim(script, 0, victim));
    script.handle(0, Input::ConfirmDead { slot: victim.slot, generation: victim.generation });
    script.run_until("it is recovered", |script| script::recovers(script, 0, victim));
    script.handle(0, Input::Recovered { victim });
    script.run(7000);
    assert_idle(&mut script, idle_bytes_per_second(2));
}

#[test]
fn a_member_stays_steady_beside_one_with_ordinary_reads() {
    let mut script = steady::cluster(1);
    let old = script.add(config(1, Fences::default()));
    script.run_until("it joins", |script| script.has_lease(old));
    script.run(20_000);
    assert!(script.nodes[0].steady_reads_in_a_row > 20);
    assert_eq!(script.nodes[old].steady_reads_in_a_row, 0);
}

#[test]
fn a_join_does_not_wait_for_a_heartbeat() {
    let mut script = large_cluster(3);
    let began = script.now;
    join(&mut script, config(3, Fences::default()));
    assert!(script.now.since(began) <= Span::ms(20), "{:?}", script.now.since(began));
}

#[test]
fn a_join_request_without_datagrams_is_seen_within_four_seconds() {
    let mut script = large_cluster(2);
    for seed in 10..18 {
        let node = script.add(Config { seed, layout: Layout::LARGE, ..config(2, Fences::default()) });
        script.nodes[node].is_isolated = true;
        script.run(4010);
        let nonce = script.nodes[node].engine.nonce();
        assert!(script.nodes[..2].iter().all(|member| member.engine.descriptor(nonce).is_some()), "seed {seed}");
        script.nodes[node].is_stopped = true;
        steady::settle(&mut script);
    }
}

#[test]
fn the_slot_of_a_dead_bootstrapping_node_is_found_without_a_join_request() {
    let mut script = steady::cluster(1);
    let own = member(&script, 0).slot;
    let slot = SlotNo(u8::from(own.0 == 0));
    let heartbeat = Heartbeat {
        nonce: Nonce(5),
        generation: Generation(1),
        state: State::Bootstrapping,
        ..script.heartbeat(own).unwrap()
    };
    let offset = script.layout.slot(slot);
    script.disk[offset as usize..][..4096].copy_from_slice(&heartbeat.encode(&seal(), offset));
    // One slot per four seconds, and four leases of observation.
    script.run(u64::from(script.layout.slot_count) * 4000 + 15_000);
    assert_eq!(script.nodes[0].engine.epoch().generation(slot), Generation(1));
}

#[test]
fn a_slow_heartbeat_is_followed_by_an_ordinary_read() {
    let mut script = steady::cluster(1);
    script.set_write_policy(
        0,
        |kind, _| if kind == WriteKind::Heartbeat { WriteOutcome::Hangs } else { WriteOutcome::Succeeds },
    );
    script.run_until("it writes", |script| !script.nodes[0].hanging.is_empty());
    script.run(600);
    script.set_write_policy(0, |_, _| WriteOutcome::Succeeds);
    script.complete_writes(0, Ok::<(), IoFailed>(()));
    assert_eq!(script.nodes[0].steady_reads_in_a_row, 0);
    assert!(script.has_lease(0));
}

#[test]
fn no_scenario_violates_its_rule() {
    let violated: Vec<&str> =
        steady::ALL.iter().filter(|(_, is_violated)| is_violated()).map(|(name, _)| *name).collect();
    assert!(violated.is_empty(), "{violated:?}");
}
