//! Tests the eviction of a node whose machine is off, and the drain time, with scripted scenarios.

use cluster::area::descriptor::Fences;
use cluster::engine::io::{Input, Output, PowerState};
use cluster::id::Span;
use cluster::times::{DeadAfter, Drain, Lease};

use crate::script::power::{self, await_question, pair, run_with_agent, time_to_recovery};
use crate::script::stalls::{self, is_victim, stall_disk};
use crate::script::{config, member, recoverer_of};

#[test]
fn no_scenario_violates_its_rule() {
    let violated: Vec<&str> =
        power::ALL.iter().filter(|(_, is_violated)| is_violated()).map(|(name, _)| *name).collect();
    assert!(violated.is_empty(), "{violated:?}");
}

#[test]
fn a_machine_that_is_off_is_recovered_one_drain_time_after_the_reply() {
    for phase in (0..600).step_by(100) {
        let (mut script, victim) = pair(PowerState::On);
        script.run(phase);
        script.nodes[1].is_stopped = true;
        let began = script.now;
        await_question(&mut script);
        // One interval until the last heartbeat is read, and a little more than one until the next is missed.
        assert!(script.now.since(began) <= Span::ms(1100), "{:?}", script.now.since(began));
        script.run(500);
        script.handle(0, Input::Power { node: victim, state: PowerState::Off });
        let (time, drain) = (time_to_recovery(&mut script, victim, PowerState::Off), script.nodes[0].engine.drain());
        assert!((drain..=drain.plus(Span::ms(100))).contains(&time), "{time:?}");
    }
}

/// The reply does not keep the machine off, so only the agent's power-off confirms the fencing.
#[test]
fn a_reply_alone_starts_no_recovery() {
    let (mut script, node) = pair(PowerState::On);
    script.nodes[1].is_stopped = true;
    await_question(&mut script);
    script.handle(0, Input::Power { node, state: PowerState::Off });
    script.run(30_000);
    assert!(script.nodes[0].outputs.iter().any(|output| matches!(output, Output::Fence { .. })));
    assert_eq!(recoverer_of(&script, node), None);
}

#[test]
fn a_paused_machine_keeps_its_dead_after() {
    for state in [PowerState::On, PowerState::Unknown] {
        let (mut script, peer) = pair(PowerState::On);
        script.nodes[1].is_stopped = true;
        assert!(run_with_agent(&mut script, 6000, state) > 0);
        assert!(!is_victim(&script, 0, peer));
        assert!(time_to_recovery(&mut script, peer, state).plus(Span::ms(6000)) > DeadAfter::DEFAULT.span());
    }
}

#[test]
fn the_agent_is_not_asked_about_a_node_that_writes_or_sends() {
    let (mut script, _) = pair(PowerState::On);
    assert_eq!(run_with_agent(&mut script, 120_000, PowerState::On), 0);
    script.nodes[1].is_isolated = true;
    assert_eq!(run_with_agent(&mut script, 5000, PowerState::On), 0);
    script.nodes[1].is_isolated = false;
    script.run(2000);
    stall_disk(&mut script, 1);
    assert_eq!(run_with_agent(&mut script, 30_000, PowerState::On), 0);
}

#[test]
fn one_member_asks_about_each_peer() {
    let script = stalls::cluster(5, |number| config(number, Fences::AGENT));
    let outputs = script.nodes.iter().flat_map(|node| &node.outputs);
    assert_eq!(outputs.filter(|output| matches!(output, Output::AskPower { .. })).count(), 5);
}

#[test]
fn another_agent_must_report_the_machine_as_on_again() {
    let (mut script, peer) = pair(PowerState::On);
    script.nodes[1].is_stopped = true;
    script.run(1000);
    script.handle(0, Input::AgentChanged);
    script.handle(0, Input::Power { node: peer, state: PowerState::Unknown });
    run_with_agent(&mut script, 5000, PowerState::Off);
    assert!(!is_victim(&script, 0, peer) && recoverer_of(&script, peer).is_none());
}

#[test]
fn the_drain_time_of_the_volume_applies_on_each_node() {
    let (mut script, victim) = pair(PowerState::On);
    script.handle(1, Input::SetDrain(Drain::from_ms(9000)));
    script.run_until("the peer follows", |script| script.nodes[0].engine.drain() == Span::ms(9000));
    assert_eq!(member(&script, 1), victim);
    script.nodes[1].is_stopped = true;
    assert!(time_to_recovery(&mut script, victim, PowerState::Off) > Span::ms(9000));
    script.handle(0, Input::SetDrain(None));
    assert_eq!(script.nodes[0].engine.drain(), Lease::DEFAULT.times().default_drain());
}
