//! Scenarios for the eviction of a node whose machine is off. Each returns whether its rule is violated.

use cluster::area::descriptor::Fences;
use cluster::engine::io::{Input, Output, PowerState};
use cluster::id::{NodeId, Span};
use cluster::times::Lease;

use super::stalls::{self, Scenario, is_victim};
use super::{Script, config, member, recoverer_of};

pub const ALL: [Scenario; 3] = [
    ("an agent that selects a machine which is always off", agent_selects_another_machine),
    ("a guest that continues on another host", guest_migrates),
    ("a machine that loses power during the question", power_fails_during_the_question),
];

/// Removes the questions of node 0 from its outputs, and returns the nodes that they are about.
pub fn take_questions(script: &mut Script) -> Vec<NodeId> {
    let mut asked = Vec::new();
    script.nodes[0].outputs.retain(|output| {
        let Output::AskPower { node, .. } = output else { return true };
        asked.push(*node);
        false
    });
    asked
}

pub fn await_question(script: &mut Script) {
    let is_question = |output: &Output| matches!(output, Output::AskPower { .. });
    script.run_until("the agent is asked", |script| script.nodes[0].outputs.iter().any(is_question));
    take_questions(script);
}

/// Runs for `ms`. The agent of node 0 replies `state` to each question, and confirms each fencing. Returns the number
/// of questions.
pub fn run_with_agent(script: &mut Script, ms: u64, state: PowerState) -> usize {
    let mut count = 0;
    for _ in 0..ms / 10 {
        for node in take_questions(script) {
            count += 1;
            script.handle(0, Input::Power { node, state });
        }
        let is_fence = |output: &mut Output| matches!(output, Output::Fence { .. });
        for output in script.nodes[0].outputs.extract_if(.., is_fence).collect::<Vec<_>>() {
            let Output::Fence { victim, method, .. } = output else { continue };
            script.handle(0, Input::Fenced { victim, method, is_confirmed: true });
        }
        script.run(10);
    }
    count
}

/// Two nodes with an agent, which has reported the machine of node 1 as `state`.
pub fn pair(state: PowerState) -> (Script, NodeId) {
    let mut script = stalls::cluster(2, |number| config(number, Fences::AGENT));
    let peer = member(&script, 1);
    assert!(run_with_agent(&mut script, 3000, state) > 0);
    (script, peer)
}

/// The time until the recovery of `victim` begins, while the agent replies `state`.
pub fn time_to_recovery(script: &mut Script, victim: NodeId, state: PowerState) -> Span {
    let began = script.now;
    while recoverer_of(script, victim).is_none() {
        assert!(script.now.since(began) < Span::ms(60_000), "no takeover");
        run_with_agent(script, 10, state);
    }
    script.now.since(began)
}

fn agent_selects_another_machine() -> bool {
    let (mut script, peer) = pair(PowerState::Off);
    script.nodes[1].is_stopped = true;
    run_with_agent(&mut script, 6000, PowerState::Off);
    is_victim(&script, 0, peer) || recoverer_of(&script, peer).is_some()
}

/// The source host reports the guest as off, when it already runs on the destination.
fn guest_migrates() -> bool {
    let (mut script, node) = pair(PowerState::On);
    script.nodes[1].is_stopped = true;
    await_question(&mut script);
    script.nodes[1].is_stopped = false;
    script.run(500);
    script.handle(0, Input::Power { node, state: PowerState::Off });
    script.run(10_000);
    is_victim(&script, 0, node)
}

/// The node is paused with a write in flight, and the agent is slow.
fn power_fails_during_the_question() -> bool {
    let (mut script, node) = pair(PowerState::On);
    script.nodes[1].is_stopped = true;
    await_question(&mut script);
    script.run(2000);
    script.handle(0, Input::Power { node, state: PowerState::Off });
    time_to_recovery(&mut script, node, PowerState::Off) < Lease::DEFAULT.times().default_drain()
}
