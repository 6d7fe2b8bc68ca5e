//! Tests stall tolerance and resumption with scripted scenarios.
#![allow(clippy::unwrap_used, clippy::panic, clippy::cast_possible_truncation, unreachable_pub, dead_code)] // A test.

use cluster::area::person::Fences;
use cluster::engine::io::{Config, Input};
use cluster::engine::stall::StallInput;
use cluster::id::Span;
use cluster::times::{DISK_STALL, DeadAfter, Lease};

use crate::script::stalls::{self, has_given_up, is_victim, stall_disk};
use crate::script::{LAYOUT, Script, anybody_recovers, config, member, seal};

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
fn no_scenario_goes_wrong() {
    let wrong: Vec<&str> = stalls::ALL.iter().filter(|(_, goes_wrong)| goes_wrong()).map(|(name, _)| *name).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
fn an_idle_member_sends_one_datagram_per_peer_and_keepalive() {
    let mut script = pair();
    let before = script.datagrams;
    script.run(100 * Lease::DEFAULT.times().keepalive().as_ms());
    assert!((script.datagrams - before).abs_diff(2 * 100) <= 4, "{}", script.datagrams - before);
}

#[test]
fn total_silence_evicts_after_dead_after() {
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
fn a_node_of_the_first_release_is_evicted_after_its_lease() {
    let mut script = stalls::cluster(1, |number| config(number, Fences::default()));
    let old = script.add(config(1, Fences::default()));
    script.until("it joins", |script| script.serves(old));
    script.nodes[old].is_stopped = true;
    assert_near(time_to_eviction(&mut script), Lease::DEFAULT.times().lease);
}

#[test]
fn the_setting_reaches_members_and_outlives_them() {
    let mut script = pair();
    let setting = DeadAfter::from_ms(20_000).unwrap();
    script.tell_stall(1, StallInput::SetDeadAfter(setting));
    script.until("the peer follows", |script| script.nodes[0].engine.dead_after() == setting);
    for node in 0..2 {
        script.tell(node, Input::Leave { clean: true });
        script.until("it leaves", |script| script.nodes[node].engine.state() == "gone");
    }
    let next = stalls::add(&mut script, config(2, Fences::default()));
    script.until("the next node joins", |script| script.serves(next));
    assert_eq!(script.nodes[next].engine.dead_after(), setting);
}

#[test]
fn a_successor_that_cannot_reclaim_lets_its_peers_recover() {
    for is_told in [true, false] {
        let (mut script, predecessor) = stalls::with_successor();
        if is_told {
            script.tell_stall(1, StallInput::Reclaimed(false));
        }
        script.until("it gives up", has_given_up);
        assert_eq!(anybody_recovers(&script, predecessor), None, "its filesystem has not ended yet");
        script.tell(1, Input::Drained);
        script.until("the predecessor is recovered", |script| anybody_recovers(script, predecessor).is_some());
    }
}

#[test]
fn an_operator_confirmation_ends_the_attempt_to_resume() {
    let (mut script, predecessor) = stalls::with_successor();
    script.tell(0, Input::ConfirmDead { slot: predecessor.slot, generation: predecessor.generation });
    script.run(3000);
    assert!(has_given_up(&script));
    assert_eq!(script.nodes[1].engine.predecessor(), None);
}

/// Another boot of the machine of node `original`.
fn clone_of(original: u8, number: u8) -> Config {
    let mut clone = config(number, Fences::default());
    clone.person.host.machine = config(original, Fences::default()).person.host.machine;
    clone
}

#[test]
fn a_twin_that_is_heard_during_its_disk_stall_is_not_taken_for_a_previous_boot() {
    let mut script = stalls::cluster(1, |number| config(number, Fences::default()));
    let twin = member(&script, 0);
    stall_disk(&mut script, 0);
    let clone = stalls::add(&mut script, clone_of(0, 1));
    script.run(30_000);
    assert_eq!(anybody_recovers(&script, twin), None);
    assert!(!script.serves(clone));
}

#[test]
fn an_evicted_twin_is_not_taken_for_a_previous_boot_while_its_heartbeat_advances() {
    let mut script = pair();
    let twin = member(&script, 1);
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    script.until("it is evicted", |script| is_victim(script, 0, twin));
    stalls::add(&mut script, clone_of(1, 2));
    // The twin's engine is stopped, so the test writes its heartbeats.
    let place = LAYOUT.slot(twin.slot);
    for _ in 0..20 {
        let mut beat = script.beat(twin.slot).unwrap();
        beat.sequence += 1;
        let sector = beat.encode(&seal(), place);
        script.disk[place as usize..][..sector.len()].copy_from_slice(&sector);
        script.run(Lease::DEFAULT.times().beat().as_ms());
    }
    assert_eq!(anybody_recovers(&script, twin), None);
}
