//! Scripted scenarios that check for the least disruptive safe reaction to partitions, crashes and reboots.

use cluster::area::descriptor::Fences;
use cluster::engine::io::{FenceMethodKind, Input, Output};
use cluster::engine::partition::Isolation;
use cluster::id::Span;

use crate::script::stalls::{self, is_victim};
use crate::script::{Script, WriteKind, WriteOutcome, config, member, recoverer_of};

fn pair(fences: Fences) -> Script {
    let mut script = stalls::cluster(2, |number| config(number, fences));
    script.run(3000);
    script
}

/// Starts a node on machine `number`, with the boot ID `boot`.
fn start(script: &mut Script, number: u8, boot: u8, fences: Fences) -> usize {
    let (mut config, index) = (config(number, fences), script.nodes.len());
    (config.descriptor.host.boot, config.descriptor.host.pid, config.seed) =
        ([boot; 16], index as u32, 100 + index as u64);
    stalls::add(script, config)
}

#[test]
fn a_node_that_lacks_a_link_or_is_unmounting_loses_the_tie() {
    for loser in 0..2 {
        for condition in [Input::HasLink(false), Input::Unmounting] {
            let mut script = pair(Fences::AGENT);
            let nodes = [member(&script, 0), member(&script, 1)];
            script.handle(loser, condition);
            script.nodes[loser].is_isolated = true;
            script.run_until("an eviction", |script| (0..2).any(|node| is_victim(script, 1 - node, nodes[node])));
            assert!(is_victim(&script, 1 - loser, nodes[loser]) && script.has_lease(1 - loser));
        }
    }
}

#[test]
fn isolated_node_is_asked_to_commit_and_leave_before_its_eviction() {
    let mut script = stalls::cluster(3, |number| config(number, Fences::AGENT));
    let node = member(&script, 0);
    script.nodes[0].is_isolated = true;
    script.run(2500);
    assert_eq!(script.nodes[0].engine.isolation(), Isolation::CutOff);
    script.run_until("it steps aside", |script| script.nodes[0].engine.isolation() == Isolation::StepAside);
    for peer in [1, 2] {
        assert!(!is_victim(&script, peer, node) && script.nodes[peer].engine.isolation() == Isolation::Connected);
    }
}

#[test]
fn no_node_leaves_while_the_common_switch_restarts() {
    let mut script = pair(Fences::AGENT);
    let epoch = script.nodes[0].engine.epoch().number;
    for (has_link, ms) in [(false, 50_000), (true, 10_000)] {
        for node in 0..2 {
            script.handle(node, Input::HasLink(has_link));
            script.nodes[node].is_isolated = !has_link;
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
        script.nodes[0]
            .outputs
            .iter()
            .any(|output| matches!(output, Output::Fence { method: FenceMethodKind::Agent, .. }))
    };
    // A late successor is admitted in the epoch of the eviction.
    for (delay_ms, confirms) in (4000..6000).step_by(250).map(|ms| (ms, true)).chain([(0, true), (0, false)]) {
        let mut script = pair(Fences::AGENT);
        let old = member(&script, 1);
        script.nodes[1].is_stopped = true;
        script.run(delay_ms);
        let successor = start(&mut script, 1, 2, Fences::AGENT);
        script.run_until("it is evicted", |script| is_victim(script, 0, old));
        script.run(2000);
        if confirms {
            script.handle(successor, Input::Exited { node: old, in_doubt: true });
        }
        script.run_until("a takeover", |script| runs_agent(script) || recoverer_of(script, old).is_some());
        assert_eq!(runs_agent(&script), !confirms, "after {delay_ms} ms");
    }
}

#[test]
fn the_agent_spares_a_rebooted_machine_whose_first_heartbeat_is_slow() {
    let runs_agent = |script: &Script| fence_requests(script, FenceMethodKind::Agent) > 0;
    let mut admitted = 0;
    // A node that has started just before the eviction cannot report the reboot in its join request yet.
    for (boot_ms, heartbeat_ms) in (3000..7000).step_by(250).flat_map(|ms| [(ms, 0), (ms, 1500)]) {
        let mut script = pair(Fences::AGENT);
        let old = member(&script, 1);
        script.nodes[1].is_stopped = true;
        script.run(boot_ms);
        let successor = start(&mut script, 1, 100, Fences::AGENT);
        script.set_write_policy(successor, |kind, _| match kind {
            WriteKind::Heartbeat => WriteOutcome::Hangs,
            _ => WriteOutcome::Succeeds,
        });
        script.run_until("it is evicted", |script| !script.nodes[0].engine.epoch().has(old));
        if script.nodes[0].engine.epoch().members.len() == 1 {
            // The peer has not seen the new boot in time.
            continue;
        }
        admitted += 1;
        script.run(heartbeat_ms);
        script.set_write_policy(successor, |_, _| WriteOutcome::Succeeds);
        script.complete_writes(successor, Ok(()));
        script.run_until("a takeover", |script| runs_agent(script) || recoverer_of(script, old).is_some());
        assert!(!runs_agent(&script), "boot after {boot_ms} ms, heartbeat in {heartbeat_ms} ms");
    }
    assert!(admitted >= 8, "{admitted}");
}

/// A pair whose node 1 has failed, and whose node 0 has just failed to fence it by reservation.
fn pair_after_a_failed_reservation() -> Script {
    let mut script = pair(Fences::RESERVATION.with(Fences::AGENT));
    let victim = member(&script, 1);
    script.nodes[1].is_stopped = true;
    script.run_until("the reservation is tried", |script| fence_requests(script, FenceMethodKind::Reservation) == 1);
    // The agent is not run yet, because a new process on the victim's machine may confirm its exit.
    start(&mut script, 1, 2, Fences::AGENT);
    script.run(1000);
    script.handle(0, Input::Fenced { victim, method: FenceMethodKind::Reservation, is_confirmed: false });
    assert_eq!(fence_requests(&script, FenceMethodKind::Agent), 0);
    script
}

fn fence_requests(script: &Script, wanted: FenceMethodKind) -> usize {
    let is_request = |output: &&Output| matches!(output, Output::Fence { method, .. } if *method == wanted);
    script.nodes[0].outputs.iter().filter(is_request).count()
}

#[test]
fn fencing_continues_and_reports_the_victim_if_the_agent_is_removed_after_a_failed_reservation() {
    let mut script = pair_after_a_failed_reservation();
    script.handle(0, Input::FencingChanged { has_agent: false, trusts_silence: false, watchdog: Span(0) });
    let is_report = |output: &Output| matches!(output, Output::Blocked { nodes } if nodes.len() == 1);
    script.run_until("the victim is reported", |script| script.nodes[0].outputs.iter().any(is_report));
    script.run_until("the reservation is retried", |script| fence_requests(script, FenceMethodKind::Reservation) == 2);
}

#[test]
fn the_agent_runs_if_reservations_are_withdrawn_after_a_failed_one() {
    let mut script = pair_after_a_failed_reservation();
    script.nodes[0].engine.announce(Fences::RESERVATION, false);
    script.run_until("the agent runs", |script| fence_requests(script, FenceMethodKind::Agent) == 1);
}

#[test]
fn reboot_confirmation_outlasts_the_mount_attempt_and_covers_no_later_mount() {
    let (none, mut script) = (Fences::default(), pair(Fences::default()));
    let old = member(&script, 0);
    script.nodes.iter_mut().for_each(|node| node.is_stopped = true);
    let attempt = start(&mut script, 0, 100, none);
    script.run(15_000);
    assert!(!script.has_lease(attempt));
    script.handle(attempt, Input::Leave { clean: true });
    script.run(60_000);
    let peer = start(&mut script, 1, 101, none);
    script.run_until("the peer recovers it", |script| recoverer_of(script, old) == Some(peer));

    let later = start(&mut script, 0, 100, none);
    script.run_until("the machine mounts", |script| script.has_lease(later));
    let paused = member(&script, later);
    script.nodes[later].is_stopped = true;
    script.run(60_000);
    assert!(is_victim(&script, peer, paused) && recoverer_of(&script, paused).is_none());
}

#[test]
fn three_nodes_that_keep_their_links_and_reach_no_peer_wait_for_their_switch() {
    let mut script = stalls::cluster(3, |number| config(number, Fences::AGENT));
    script.nodes.iter_mut().for_each(|node| node.is_isolated = true);
    script.run(60_000);
    assert!(script.nodes.iter().all(|it| it.engine.has_lease() && it.engine.isolation() != Isolation::StepAside));
    script.run_until("two are evicted", |script| script.nodes.iter().any(|it| it.engine.epoch().victims.len() == 2));
}

#[test]
fn the_only_member_yields_if_it_lacks_the_link_that_a_joining_node_has() {
    for links in [[false, true], [false, false], [true, true]] {
        let mut script = stalls::cluster(1, |number| config(number, Fences::default()));
        script.nodes[0].is_isolated = true;
        start(&mut script, 1, 2, Fences::default());
        (0..2).for_each(|node| script.handle(node, Input::HasLink(links[node])));
        script.run(15_000);
        assert_eq!(script.nodes[0].engine.isolation() == Isolation::StepAside, links == [false, true]);
    }
}

#[test]
fn node_still_without_a_link_after_a_switch_restart_is_evicted_in_the_usual_time() {
    let mut script = pair(Fences::AGENT);
    let node = member(&script, 0);
    script.nodes[0].is_isolated = true;
    (0..2).for_each(|node| script.handle(node, Input::HasLink(false)));
    script.run(20_000);
    script.handle(1, Input::HasLink(true));
    script.run(12_000);
    assert!(is_victim(&script, 1, node));
}

#[test]
fn a_node_that_is_unmounting_does_not_wait_for_the_switch() {
    for leaving in 0..2 {
        let mut script = pair(Fences::AGENT);
        let node = member(&script, leaving);
        script.nodes[leaving].is_isolated = true;
        (0..2).for_each(|node| script.handle(node, Input::HasLink(false)));
        script.handle(leaving, Input::Unmounting);
        script.run(15_000);
        assert!(is_victim(&script, 1 - leaving, node));
    }
}
