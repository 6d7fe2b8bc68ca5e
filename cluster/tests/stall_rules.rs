//! Tests stall tolerance and resumption with scripted scenarios.
#![allow(clippy::unwrap_used, clippy::panic, clippy::cast_possible_truncation, unreachable_pub, dead_code)] // A test.

use cluster::area::descriptor::Fences;
use cluster::engine::io::{Config, Input};
use cluster::id::Span;
use cluster::times::{DISK_STALL, DeadAfter, Lease};

use crate::script::stalls::{self, has_given_up, is_victim, stall_disk};
use crate::script::{LAYOUT, Script, config, member, recoverer_of, seal};

fn pair() -> Script {
    stalls::cluster(2, |number| config(number, Fences::default()))
}

/// Simulated time until node 0 has evicted node 1.
fn time_to_eviction(script: &mut Script) -> Span {
    let (victim, began) = (member(script, 1), script.now);
    while !is_victim(script, 0, victim) {
        assert!(script.now.since(began) < Span::ms(100_000), "no eviction");
        script.run(10);
    }
    script.now.since(began)
}

fn assert_near(time: Span, expected: Span) {
    assert!(time.0.abs_diff(expected.0) <= Span::ms(1000).0, "{time:?} instead of {expected:?}");
}

#[test]
fn no_scenario_violates_its_rule() {
    let violated: Vec<&str> =
        stalls::ALL.iter().filter(|(_, is_violated)| is_violated()).map(|(name, _)| *name).collect();
    assert!(violated.is_empty(), "{violated:?}");
}

#[test]
fn an_idle_member_sends_one_datagram_per_peer_and_keepalive() {
    let mut script = pair();
    let before = script.datagrams;
    script.run(100 * Lease::DEFAULT.times().keepalive().as_ms());
    assert!((script.datagrams - before).abs_diff(2 * 100) <= 4, "{}", script.datagrams - before);
}

#[test]
fn node_without_heartbeats_or_datagrams_is_evicted_after_dead_after() {
    let mut script = pair();
    script.nodes[1].is_stopped = true;
    assert_near(time_to_eviction(&mut script), DeadAfter::DEFAULT.span());
}

#[test]
fn a_disk_stall_evicts_after_75_seconds() {
    let mut script = pair();
    stall_disk(&mut script, 1);
    assert_near(time_to_eviction(&mut script), DISK_STALL);
}

#[test]
fn the_setting_reaches_members_and_outlives_them() {
    let mut script = pair();
    let setting = DeadAfter::from_ms(20_000).unwrap();
    script.handle(1, Input::SetDeadAfter(setting));
    script.run_until("the peer follows", |script| script.nodes[0].engine.dead_after() == setting);
    for node in 0..2 {
        script.handle(node, Input::Leave { clean: true });
        script.run_until("it leaves", |script| script.nodes[node].engine.state() == "gone");
    }
    let next = stalls::add(&mut script, config(2, Fences::default()));
    script.run_until("the next node joins", |script| script.has_lease(next));
    assert_eq!(script.nodes[next].engine.dead_after(), setting);
}

#[test]
fn a_successor_that_cannot_reclaim_lets_its_peers_recover() {
    for is_reported in [true, false] {
        let (mut script, predecessor) = stalls::with_successor();
        if is_reported {
            script.handle(1, Input::Reclaimed(false));
        }
        script.run_until("it gives up", has_given_up);
        assert_eq!(recoverer_of(&script, predecessor), None, "its filesystem has not ended yet");
        script.handle(1, Input::Drained);
        script.run_until("the predecessor is recovered", |script| recoverer_of(script, predecessor).is_some());
    }
}

#[test]
fn an_operator_confirmation_ends_the_attempt_to_resume() {
    let (mut script, predecessor) = stalls::with_successor();
    script.handle(0, Input::ConfirmDead { slot: predecessor.slot, generation: predecessor.generation });
    script.run(3000);
    assert!(has_given_up(&script));
    assert_eq!(script.nodes[1].engine.predecessor(), None);
}

/// Another boot of the machine of node `original`.
fn clone_of(original: u8, number: u8) -> Config {
    let mut clone = config(number, Fences::default());
    clone.descriptor.host.machine = config(original, Fences::default()).descriptor.host.machine;
    clone
}

#[test]
fn reachable_twin_in_a_disk_stall_does_not_count_as_a_previous_boot() {
    let mut script = stalls::cluster(1, |number| config(number, Fences::default()));
    let twin = member(&script, 0);
    stall_disk(&mut script, 0);
    let clone = stalls::add(&mut script, clone_of(0, 1));
    script.run(30_000);
    assert_eq!(recoverer_of(&script, twin), None);
    assert!(!script.has_lease(clone));
}

#[test]
fn evicted_twin_with_advancing_heartbeats_does_not_count_as_a_previous_boot() {
    let mut script = pair();
    let twin = member(&script, 1);
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    script.run_until("it is evicted", |script| is_victim(script, 0, twin));
    stalls::add(&mut script, clone_of(1, 2));
    // The twin's engine is stopped, so the test writes its heartbeats.
    let offset = LAYOUT.slot(twin.slot);
    for _ in 0..20 {
        let mut heartbeat = script.heartbeat(twin.slot).unwrap();
        heartbeat.sequence += 1;
        let sector = heartbeat.encode(&seal(), offset);
        script.disk[offset as usize..][..sector.len()].copy_from_slice(&sector);
        script.run(Lease::DEFAULT.times().heartbeat().as_ms());
    }
    assert_eq!(recoverer_of(&script, twin), None);
}

#[test]
fn a_node_without_the_disk_keeps_its_power_if_its_writes_have_stopped() {
    for is_leaving in [false, true] {
        let mut script = stalls::cluster(2, |number| config(number, Fences::AGENT));
        let victim = member(&script, 1);
        stall_disk(&mut script, 1);
        script.run(5000);
        if is_leaving {
            script.handle(1, Input::Leave { clean: false });
        }
        script.nodes[1].engine.note_writes_stopped();
        assert!(!stalls::is_powered_off(&mut script, victim), "leaving: {is_leaving}");
        assert!(script.nodes[1].engine.service_deadline().after(DeadAfter::MIN.stop_time()) <= script.now);
    }
}

/// The slots of two machines differ between volumes, depending on which has mounted first.
#[test]
fn the_same_machine_wins_a_tie_whichever_has_mounted_first() {
    for numbers in [[0, 1], [1, 0]] {
        let mut script = stalls::cluster(2, |index| config(numbers[usize::from(index)], Fences::default()));
        let (winner, loser) = (usize::from(numbers[0]), usize::from(numbers[1]));
        let victim = member(&script, loser);
        script.nodes[0].is_isolated = true;
        script.run_until("the other machine is evicted", |script| is_victim(script, winner, victim));
    }
}

#[test]
fn a_longer_lease_does_not_shorten_dead_after() {
    let mut script = pair();
    let lease = Lease::from_ms(5000).unwrap();
    script.handle(1, Input::SetLease(lease));
    script.run_until("the lease changes", |script| script.nodes[0].engine.epoch().lease == lease);
    assert_eq!(script.nodes[0].engine.dead_after(), DeadAfter::DEFAULT);
}

#[test]
fn a_node_that_alone_lacks_the_disk_resigns_and_keeps_its_power() {
    let mut script = stalls::cluster(2, |number| config(number, Fences::AGENT));
    let (victim, began) = (member(&script, 1), script.now);
    stall_disk(&mut script, 1);
    script.run(5000);
    script.nodes[1].engine.note_writes_stopped();
    script.run_until("a peer could take over", |script| !script.nodes[1].engine.successors(script.now).is_empty());
    assert_near(script.now.since(began), Span::ms(10_000));
    script.handle(1, Input::Resign);
    script.handle(1, Input::Leave { clean: false });
    assert!(!stalls::is_powered_off(&mut script, victim));
    assert!(script.now.since(began) < Span::ms(13_000), "{:?}", script.now.since(began));
}

#[test]
fn a_node_with_a_write_in_flight_resigns_only_if_a_reservation_can_fence_it() {
    for (fences, resigns) in [(Fences::AGENT, false), (Fences::RESERVATION, true)] {
        let mut script = stalls::cluster(2, |number| config(number, fences));
        stall_disk(&mut script, 1);
        script.run(30_000);
        assert_eq!(!script.nodes[1].engine.successors(script.now).is_empty(), resigns);
    }
}

#[test]
fn a_pause_does_not_pass_for_a_loss_of_the_disk() {
    let mut script = stalls::cluster(2, |number| config(number, Fences::RESERVATION));
    script.handle(0, Input::SetDeadAfter(DeadAfter::from_ms(20_000).unwrap()));
    script.run(2000);
    script.nodes[1].is_stopped = true;
    script.run(18_000);
    stall_disk(&mut script, 1);
    script.nodes[1].is_stopped = false;
    script.run(5000);
    assert_eq!(script.nodes[1].engine.successors(script.now), []);
}
