//! Scripted scenarios that check for the least disruptive safe reaction to partitions, crashes and reboots.

use cluster::area::person::Fences;
use cluster::engine::io::{Input, Output, Rung};
use cluster::engine::partition::Isolation;
use cluster::engine::stall::StallInput;

use crate::script::stalls::{self, is_victim};
use crate::script::{Script, anybody_recovers, config, member};

fn pair(fences: Fences) -> Script {
    let mut script = stalls::cluster(2, |number| config(number, fences));
    script.run(3000);
    script
}

/// Starts a node on machine `number`, with the boot ID `boot`.
fn start(script: &mut Script, number: u8, boot: u8, fences: Fences) -> usize {
    let (mut config, index) = (config(number, fences), script.nodes.len());
    (config.person.host.boot, config.person.host.pid, config.seed) = ([boot; 16], index as u32, 100 + index as u64);
    stalls::add(script, config)
}

#[test]
fn a_node_that_lacks_a_link_or_is_unmounting_loses_the_tie() {
    for loser in 0..2 {
        for condition in [StallInput::HasLink(false), StallInput::Unmounting] {
            let mut script = pair(Fences::AGENT);
            let nodes = [member(&script, 0), member(&script, 1)];
            script.tell_stall(loser, condition);
            script.nodes[loser].is_alone = true;
            script.until("an eviction", |script| (0..2).any(|node| is_victim(script, 1 - node, nodes[node])));
            assert!(is_victim(&script, 1 - loser, nodes[loser]) && script.serves(1 - loser));
        }
    }
}

#[test]
fn a_node_that_is_cut_off_is_told_to_commit_and_to_step_aside_before_its_eviction() {
    let mut script = stalls::cluster(3, |number| config(number, Fences::AGENT));
    let node = member(&script, 0);
    script.nodes[0].is_alone = true;
    script.run(2500);
    assert_eq!(script.nodes[0].engine.isolation(), Isolation::CutOff);
    script.until("it steps aside", |script| script.nodes[0].engine.isolation() == Isolation::StepAside);
    for peer in [1, 2] {
        assert!(!is_victim(&script, peer, node) && script.nodes[peer].engine.isolation() == Isolation::Connected);
    }
}

#[test]
fn no_node_leaves_while_the_switch_of_all_restarts() {
    let mut script = pair(Fences::AGENT);
    let epoch = script.nodes[0].engine.epoch().number;
    for (has_link, ms) in [(false, 50_000), (true, 10_000)] {
        for node in 0..2 {
            script.tell_stall(node, StallInput::HasLink(has_link));
            script.nodes[node].is_alone = !has_link;
            script.run(3000);
        }
        script.run(ms);
        for engine in script.nodes.iter().map(|node| &node.engine) {
            assert!(engine.epoch().number == epoch && engine.isolation() != Isolation::StepAside);
        }
    }
}

#[test]
fn the_agent_runs_only_if_a_successor_does_not_confirm_the_exit_of_the_daemon() {
    let runs_agent = |script: &Script| {
        script.nodes[0].said.iter().any(|output| matches!(output, Output::Fence { rung: Rung::Agent, .. }))
    };
    // A late successor is admitted in the epoch of the eviction.
    for (delay_ms, confirms) in (4000..6000).step_by(250).map(|ms| (ms, true)).chain([(0, true), (0, false)]) {
        let mut script = pair(Fences::AGENT);
        let old = member(&script, 1);
        script.nodes[1].is_stopped = true;
        script.run(delay_ms);
        let successor = start(&mut script, 1, 2, Fences::AGENT);
        script.until("it is evicted", |script| is_victim(script, 0, old));
        script.run(2000);
        if confirms {
            script.tell(successor, Input::Exited { node: old, in_doubt: true });
        }
        script.until("a takeover", |script| runs_agent(script) || anybody_recovers(script, old).is_some());
        assert_eq!(runs_agent(&script), !confirms, "after {delay_ms} ms");
    }
}

#[test]
fn the_proof_of_a_reboot_outlasts_the_mount_attempt_and_covers_no_later_mount() {
    let (none, mut script) = (Fences::default(), pair(Fences::default()));
    let old = member(&script, 0);
    script.nodes.iter_mut().for_each(|node| node.is_stopped = true);
    let attempt = start(&mut script, 0, 100, none);
    script.run(15_000);
    assert!(!script.serves(attempt));
    script.tell(attempt, Input::Leave { clean: true });
    script.run(60_000);
    let peer = start(&mut script, 1, 101, none);
    script.until("the peer recovers it", |script| anybody_recovers(script, old) == Some(peer));

    let later = start(&mut script, 0, 100, none);
    script.until("the machine mounts", |script| script.serves(later));
    let paused = member(&script, later);
    script.nodes[later].is_stopped = true;
    script.run(60_000);
    assert!(is_victim(&script, peer, paused) && anybody_recovers(&script, paused).is_none());
}

#[test]
fn three_nodes_that_keep_their_links_and_reach_no_peer_wait_for_their_switch() {
    let mut script = stalls::cluster(3, |number| config(number, Fences::AGENT));
    script.nodes.iter_mut().for_each(|node| node.is_alone = true);
    script.run(60_000);
    assert!(script.nodes.iter().all(|it| it.engine.has_lease() && it.engine.isolation() != Isolation::StepAside));
    script.until("two are evicted", |script| script.nodes.iter().any(|it| it.engine.epoch().victims.len() == 2));
}

#[test]
fn the_only_member_yields_if_it_lacks_the_link_that_a_joining_node_has() {
    for links in [[false, true], [false, false], [true, true]] {
        let mut script = stalls::cluster(1, |number| config(number, Fences::default()));
        script.nodes[0].is_alone = true;
        start(&mut script, 1, 2, Fences::default());
        (0..2).for_each(|node| script.tell_stall(node, StallInput::HasLink(links[node])));
        script.run(15_000);
        assert_eq!(script.nodes[0].engine.isolation() == Isolation::StepAside, links == [false, true]);
    }
}

#[test]
fn a_node_whose_link_does_not_return_with_the_switch_gets_the_usual_time() {
    let mut script = pair(Fences::AGENT);
    let node = member(&script, 0);
    script.nodes[0].is_alone = true;
    (0..2).for_each(|node| script.tell_stall(node, StallInput::HasLink(false)));
    script.run(20_000);
    script.tell_stall(1, StallInput::HasLink(true));
    script.run(12_000);
    assert!(is_victim(&script, 1, node));
}

#[test]
fn a_node_that_is_unmounting_does_not_wait_for_the_switch() {
    for leaving in 0..2 {
        let mut script = pair(Fences::AGENT);
        let node = member(&script, leaving);
        script.nodes[leaving].is_alone = true;
        (0..2).for_each(|node| script.tell_stall(node, StallInput::HasLink(false)));
        script.tell_stall(leaving, StallInput::Unmounting);
        script.run(15_000);
        assert!(is_victim(&script, 1 - leaving, node));
    }
}
