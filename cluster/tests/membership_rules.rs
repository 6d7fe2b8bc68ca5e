//! Tests membership rules that random runs rarely reach. Each test is a scripted scenario with a few engines and with
//! writes that hang or fail.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    unreachable_pub,
    dead_code
)] // a test

use std::cell::Cell;

use cluster::area::descriptor::{Fences, Protocols};
use cluster::area::heartbeat::{Heartbeat, State};
use cluster::engine::io::{Config, FenceMethodKind, Input, IoFailed, MembershipLossReason, Output};
use cluster::id::{Generation, NodeId, Nonce, SlotNo, Span};
use cluster::times::{DISK_STALL, Lease};

use crate::script;
use crate::script::{LAYOUT, Script, WriteKind, WriteOutcome, cluster, config, member, recoverer_of, recovers, seal};

/// The one of two nodes that is evicted in a partition, because its machine has the higher identity.
const LOSER: usize = 1;

fn is_victim(script: &Script, observer: usize, node: NodeId) -> bool {
    script.nodes[observer].engine.epoch().victims.iter().any(|victim| victim.node == node)
}

/// Lets the next `successes` register writes of a node succeed. Later ones hang.
fn hang_registers_after(script: &mut Script, node: usize, successes: u32) {
    let left = Cell::new(successes);
    script.set_write_policy(node, move |kind, _| match (kind, left.get()) {
        (WriteKind::Register, 0) => WriteOutcome::Hangs,
        (WriteKind::Register, count) => {
            left.set(count - 1);
            WriteOutcome::Succeeds
        }
        _ => WriteOutcome::Succeeds,
    });
}

#[test]
fn failed_register_write_at_bootstrap_leaves_the_slot_in_doubt() {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    hang_registers_after(&mut script, node, 0);
    script.run_until("it founds", |script| !script.nodes[node].hanging.is_empty());
    let slot = (0..24).map(SlotNo).find(|slot| script.heartbeat(*slot).is_some()).unwrap();
    script.handle(node, Input::Leave { clean: true });
    script.run(1000);
    script.complete_writes(node, Err(IoFailed));
    script.run(2000);
    assert_eq!(script.heartbeat(slot).unwrap().state, State::DrainedInDoubt, "the write may still land");
}

#[test]
fn bootstrapping_node_that_lost_its_slot_retries_with_a_new_nonce() {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    hang_registers_after(&mut script, node, 1);
    script.run_until("it founds", |script| !script.nodes[node].hanging.is_empty());
    let slot = (0..24).map(SlotNo).find(|slot| script.heartbeat(*slot).is_some()).unwrap();
    let name = script.nodes[node].engine.nonce();
    // Another node has overwritten the slot, and this node's next heartbeat fails.
    let offset = LAYOUT.slot(slot);
    let other = Heartbeat { nonce: Nonce(1), ..script.heartbeat(slot).unwrap() }.encode(&seal(), offset);
    script.disk[offset as usize..offset as usize + 4096].copy_from_slice(&other);
    script.set_write_policy(node, |kind, _| {
        if kind == WriteKind::Heartbeat { WriteOutcome::Fails } else { WriteOutcome::Succeeds }
    });
    script.run(1000);
    script.complete_writes(node, Ok(()));
    script.run(1000);
    script.handle(node, Input::Drained);
    script.run(5000);
    assert_ne!(script.nodes[node].engine.nonce(), name, "its old name stands in a register: nobody lets it in");
}

#[test]
fn a_register_write_that_fails_after_the_eviction_leaves_the_slot_in_doubt() {
    let mut script = cluster(2, Fences::default());
    let node = LOSER;
    let old = member(&script, node);
    hang_registers_after(&mut script, node, 0);
    script.handle(node, Input::SetLease(Lease::from_ms(3000).unwrap()));
    script.run_until("it proposes", |script| !script.nodes[node].hanging.is_empty());
    script.nodes[node].is_isolated = true;
    let lost = Output::Evicted { node: old, reason: MembershipLossReason::Evicted };
    script.run_until("it reads its eviction", |script| script.nodes[node].outputs.contains(&lost));
    script.handle(node, Input::Drained);
    script.run(100);
    script.complete_writes(node, Err(IoFailed));
    script.run_until("it claims again", |script| {
        script.join_requests().iter().any(|request| request.drained.contains(&old))
    });
    assert!(script.join_requests().iter().any(|request| request.drained.first() == Some(&old) && request.in_doubt[0]));
}

#[test]
fn failed_register_write_during_a_leave_leaves_the_slot_in_doubt() {
    let mut script = cluster(2, Fences::default());
    let (node, old) = (1, member(&script, 1));
    // The epoch that marks the node as leaving takes three writes. With two more, the node accepts its proposal of the
    // next epoch, which omits it. The write that would record that decision hangs.
    hang_registers_after(&mut script, node, 5);
    script.handle(node, Input::Leave { clean: true });
    script.run_until("its wish is written", |script| !script.nodes[node].hanging.is_empty());
    script.handle(0, Input::SetLease(Lease::from_ms(3000).unwrap()));
    script.run_until("the other one decides it", |script| !script.nodes[0].engine.epoch().has(old));
    script.run(1000);
    script.complete_writes(node, Err(IoFailed));
    script.run(2000);
    assert_eq!(script.heartbeat(old.slot).unwrap().state, State::DrainedInDoubt, "the write may still land");
}

#[test]
fn slot_stays_in_doubt_after_the_join_request_is_overwritten() {
    let mut script = cluster(2, Fences::default());
    let (node, old) = (1, member(&script, 1));
    script.set_write_policy(node, |kind, _| {
        if kind == WriteKind::Register { WriteOutcome::Fails } else { WriteOutcome::Succeeds }
    });
    script.handle(node, Input::SetLease(Lease::from_ms(3000).unwrap()));
    let lost = Output::Evicted { node: old, reason: MembershipLossReason::RegisterFailed };
    script.run_until("it gives up", |script| script.nodes[node].outputs.contains(&lost));
    script.set_write_policy(node, |_, _| WriteOutcome::Succeeds);
    script.handle(node, Input::Drained);
    script.run_until("its journal is to be recovered", |script| recoverer_of(script, old).is_some());
    let recoverer = recoverer_of(&script, old).unwrap();
    // Other nodes have reused the join request sectors since.
    let request_sectors = LAYOUT.claims as usize..LAYOUT.claims as usize + 4096 * usize::from(LAYOUT.claim_count);
    script.disk[request_sectors].fill(0);
    script.run(2000);
    script.handle(recoverer, Input::Recovered { victim: old });
    script.run_until("it is recovered", |script| !is_victim(script, 0, old));
    assert!(!script.nodes[0].engine.epoch().vacant.contains(old.slot), "the write may still land");
}

#[test]
fn slot_of_a_node_that_may_be_signing_is_not_reused() {
    let mut script = cluster(1, Fences::default());
    let late = script.add(config(1, Fences::default()));
    hang_registers_after(&mut script, late, 0);
    script.run_until("it signs", |script| !script.nodes[late].hanging.is_empty());
    let old = member(&script, late);
    (script.nodes[late].is_isolated, script.nodes[late].is_stopped) = (true, true);
    script.run_until("it is recovered", |script| recovers(script, 0, old));
    script.handle(0, Input::Recovered { victim: old });
    script.run_until("it is forgotten", |script| !is_victim(script, 0, old));
    let next = script.add(config(2, Fences::default()));
    script.run_until("another one joins", |script| script.has_lease(next));
    assert_ne!(member(&script, next).slot, old.slot, "the signature may still land");
}

#[test]
fn operator_confirmation_is_void_after_a_later_heartbeat() {
    let mut script = cluster(2, Fences::default());
    let old = member(&script, 1);
    let confirm = Input::ConfirmDead { slot: old.slot, generation: old.generation };
    script.handle(0, confirm.clone());
    script.run(5000);
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    script.run_until("it is evicted", |script| is_victim(script, 0, old));
    script.run(20_000);
    assert!(!recovers(&script, 0, old), "it lived after somebody had said that it was dead");
    script.handle(0, confirm);
    script.run_until("it is recovered", |script| recovers(script, 0, old));
}

#[test]
fn operator_confirmation_during_hung_reads_is_void_after_a_later_heartbeat() {
    let mut script = cluster(2, Fences::default());
    let old = member(&script, 1);
    script.nodes[0].reads_hang = true;
    script.run(1000);
    script.handle(0, Input::ConfirmDead { slot: old.slot, generation: old.generation });
    script.run(3000);
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    script.complete_reads(0);
    script.run_until("it is evicted", |script| is_victim(script, 0, old));
    script.run(20_000);
    assert!(!recovers(&script, 0, old), "it lived after somebody had said that it was dead");
}

#[test]
fn heartbeat_is_checked_against_the_lease_that_it_states() {
    let mut script = Script::new();
    for number in 0..2 {
        let mut config = config(number, Fences::default());
        config.descriptor.watchdog = Span::ms(6000);
        let node = script.add(config);
        script.run_until("a node joins", |script| script.has_lease(node));
    }
    script.set_write_policy(
        1,
        |kind, _| if kind == WriteKind::Heartbeat { WriteOutcome::Hangs } else { WriteOutcome::Succeeds },
    );
    script.run_until("it beats", |script| !script.nodes[1].hanging.is_empty());
    script.handle(0, Input::SetLease(Lease::from_ms(5000).unwrap()));
    script.run(1500);
    assert_eq!(script.nodes[0].engine.epoch().lease.as_ms(), 5000);
    script.nodes[1].outputs.clear();
    assert_eq!(script.nodes[1].hanging.len(), 1);
    // Only this heartbeat completes. The next one must hang, because it would be fast and rightly pet the watchdog.
    script.set_write_policy(
        1,
        |kind, _| if kind == WriteKind::Heartbeat { WriteOutcome::Hangs } else { WriteOutcome::Succeeds },
    );
    script.complete_writes(1, Ok(()));
    assert!(!script.nodes[1].outputs.contains(&Output::PetWatchdog), "others count on pets that come within a second");
}

#[test]
fn shortened_lease_expires_when_peers_expect_it() {
    let mut script = cluster(2, Fences::default());
    let lease = |ms| Lease::from_ms(ms).unwrap();
    script.handle(0, Input::SetLease(lease(20_000)));
    script.run_until("it has a long lease", |script| {
        script.heartbeat(member(script, 1).slot).unwrap().lease == lease(20_000)
    });
    script.handle(0, Input::SetLease(lease(1000)));
    script.run_until("it hears of a short one", |script| script.nodes[1].engine.epoch().lease == lease(1000));
    // Its next heartbeat states the short lease. Its reads hang, so it cannot renew that lease.
    script.nodes[1].reads_hang = true;
    let slot = member(&script, 1).slot;
    script.run_until("it promises a short one", |script| script.heartbeat(slot).unwrap().lease == lease(1000));
    assert!(script.has_lease(1));
    script.run(1000);
    assert!(!script.has_lease(1), "others may have taken its place");
}

#[test]
fn node_evicted_by_a_new_node_does_not_regain_its_lease() {
    assert!(!script::missed_eviction::has_lease_after_eviction());
}

/// Like [`config`], for a node in single-node mode.
fn single_node_config(number: u8) -> Config {
    let mut config = config(number, Fences::default());
    config.descriptor.is_single_node = true;
    config
}

#[test]
fn bootstrap_after_a_clean_shutdown_does_not_wait() {
    let mut script = Script::new();
    let soon = Lease::DEFAULT.times().heartbeat();
    for number in 0..3 {
        let since = script.now;
        let node = script.add(config(number, Fences::default()));
        script.run_until("it founds", |script| script.has_lease(node));
        assert!(script.now.since(since) <= soon);
        script.handle(node, Input::Leave { clean: true });
        script.run_until("it leaves", |script| script.nodes[node].outputs.contains(&Output::Left { clean: true }));
    }
}

#[test]
fn two_nodes_that_bootstrap_in_one_slot_form_one_cluster() {
    assert!(!script::bootstrap::are_split());
}

#[test]
fn suspended_member_rereads_a_slot_before_assigning_it() {
    assert!(!script::suspended::assigns_a_slot_twice());
}

#[test]
fn colliding_join_requests_both_become_visible() {
    assert!(!script::join_requests::hide_each_other());
}

#[test]
fn a_disk_that_fails_for_minutes_does_not_use_up_all_slots() {
    assert!(!script::slots::are_wasted());
}

#[test]
fn exited_same_host_peer_is_not_watched_for_a_lease() {
    let mut script = cluster(1, Fences::SAME_HOST);
    let old = member(&script, 0);
    (script.nodes[0].is_isolated, script.nodes[0].is_stopped) = (true, true);
    let since = script.now;
    let mut same_host = config(1, Fences::SAME_HOST);
    same_host.descriptor.host.machine = [1; 16];
    same_host.descriptor.host.boot = [1; 16];
    let node = script.add(same_host);
    let asks = |script: &Script| {
        script.nodes[node].outputs.iter().any(|output| matches!(output, Output::AskGone { node, .. } if *node == old))
    };
    script.run_until("it asks", asks);
    script.handle(node, Input::Gone { node: old });
    script.run_until("it founds", |script| script.has_lease(node));
    let times = Lease::DEFAULT.times();
    assert!(script.now.since(since) <= times.default_drain().plus(times.heartbeat()));
}

#[test]
fn single_node_mount_reports_the_members_and_waits_for_them() {
    let mut script = cluster(1, Fences::default());
    let late = script.add(single_node_config(1));
    let occupied = Output::Occupied { by: vec!["n0".to_owned()] };
    script.run_until("it is told", |script| script.nodes[late].outputs.contains(&occupied));
    script.run(20_000);
    assert!(!script.has_lease(late) && script.has_lease(0));
    script.handle(0, Input::Leave { clean: true });
    script.run_until("it has it alone", |script| script.has_lease(late));
}

#[test]
fn single_node_member_admits_no_node() {
    let mut script = Script::new();
    let first = script.add(single_node_config(0));
    script.run_until("it founds", |script| script.has_lease(first));
    let late = script.add(config(1, Fences::default()));
    let occupied = Output::Occupied { by: vec!["n0".to_owned()] };
    script.run_until("it is told", |script| script.nodes[late].outputs.contains(&occupied));
    script.run(20_000);
    assert!(!script.has_lease(late) && script.has_lease(first));
    assert_eq!(script.nodes[first].engine.epoch().members.len(), 1);
}

#[test]
fn hosts_exclude_each_other_if_either_has_a_private_layer() {
    for private in [0, 1] {
        let with_layer = |number| {
            let mut config = config(number, Fences::default());
            config.descriptor.has_private_layer = number == private;
            config
        };
        let mut script = Script::new();
        let first = script.add(with_layer(0));
        script.run_until("it bootstraps", |script| script.has_lease(first));
        let late = script.add(with_layer(1));
        let refusal = Output::PrivateLayer { beside: vec!["n0".to_owned()] };
        script.run_until("it reports the member", |script| script.nodes[late].outputs.contains(&refusal));
        script.run(20_000);
        assert!(!script.has_lease(late) && script.has_lease(first));
        script.handle(first, Input::Leave { clean: true });
        script.run_until("it follows the first", |script| script.has_lease(late));
    }
}

#[test]
fn node_without_a_common_protocol_reports_it_and_does_not_join() {
    let with_protocols = |number, oldest, newest| {
        let mut config = config(number, Fences::default());
        config.descriptor.protocols = Protocols { oldest, newest };
        config
    };
    let mut script = Script::new();
    for (number, oldest, newest) in [(0, 1, 2), (1, 2, 3)] {
        let node = script.add(with_protocols(number, oldest, newest));
        script.run_until("it joins", |script| script.has_lease(node));
    }
    let late = script.add(with_protocols(2, 3, 4));
    let other_version = Output::OtherVersion { of: vec![format!("n0 (lunfs {})", env!("CARGO_PKG_VERSION"))] };
    script.run_until("it is told", |script| script.nodes[late].outputs.contains(&other_version));
    // Its protocol versions overlap with those of one member, but not of both.
    script.run(20_000);
    assert!(!script.has_lease(late) && script.has_lease(0) && script.has_lease(1));
}

#[test]
fn unnoticed_lease_expiry_is_reported_before_the_renewal() {
    let mut script = cluster(1, Fences::default());
    let slot = member(&script, 0).slot;
    let sequence = |script: &Script| script.heartbeat(slot).unwrap().sequence;
    let last = sequence(&script);
    script.run_until("a beat", |script| sequence(script) != last);
    // Its lease ends in 2.5 s. The next heartbeat begins shortly before that, and completes shortly after it.
    script.nodes[0].is_stopped = true;
    script.run(2300);
    script.nodes[0].is_stopped = false;
    script.nodes[0].reads_hang = true;
    script.run(10);
    assert!(script.has_lease(0));
    script.nodes[0].is_stopped = true;
    script.run(400);
    script.nodes[0].is_stopped = false;
    script.nodes[0].outputs.clear();
    script.complete_reads(0);
    let outputs = &script.nodes[0].outputs;
    assert!(script.has_lease(0));
    assert!(outputs.contains(&Output::Suspended) && outputs.contains(&Output::Resumed), "{outputs:?}");
}

#[test]
fn twin_does_not_count_as_a_reboot() {
    let mut script = Script::new();
    for number in 0..2 {
        let mut config = config(number, Fences::default());
        config.descriptor.host.machine = [42; 16];
        let node = script.add(config);
        script.run_until("a node joins", |script| script.has_lease(node));
    }
    script.run(5000);
    let old = member(&script, 1);
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    script.run_until("it is evicted", |script| is_victim(script, 0, old));
    script.run(20_000);
    assert!(!recovers(&script, 0, old), "the other one's boot is no proof");
    // A boot that began after the victim's last activity does confirm the fencing.
    let mut again = config(2, Fences::default());
    again.descriptor.host.machine = [42; 16];
    script.add(again);
    script.run_until("it is recovered", |script| recoverer_of(script, old).is_some());
}

#[test]
fn recovery_after_a_power_off_waits_for_writes_in_flight() {
    let mut script = cluster(2, Fences::AGENT);
    let old = member(&script, 1);
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    let fenced = |output: &Output| matches!(output, Output::Fence { victim, method: FenceMethodKind::Agent, .. } if *victim == old);
    script.run_until("it is fenced", |script| script.nodes[0].outputs.iter().any(fenced));
    script.handle(0, Input::Fenced { victim: old, method: FenceMethodKind::Agent, is_confirmed: true });
    script.run(Lease::DEFAULT.times().default_drain().as_ms() - 50);
    assert!(!recovers(&script, 0, old));
    script.run_until("it is recovered", |script| recovers(script, 0, old));
}

#[test]
fn node_rejoins_if_it_notices_its_eviction_after_its_recovery() {
    let mut script = cluster(2, Fences::RESERVATION);
    let old = member(&script, 1);
    hang_registers_after(&mut script, 1, 0);
    script.handle(1, Input::SetLease(Lease::from_ms(3000).unwrap()));
    script.run_until("it proposes", |script| !script.nodes[1].hanging.is_empty());
    script.nodes[1].reads_hang = true;
    script.run(600);
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    let fenced = |output: &Output| matches!(output, Output::Fence { victim, .. } if *victim == old);
    script.run_until("it is fenced", |script| script.nodes[0].outputs.iter().any(fenced));
    script.handle(0, Input::Fenced { victim: old, method: FenceMethodKind::Reservation, is_confirmed: true });
    script.run_until("it is recovered", |script| recovers(script, 0, old));
    script.handle(0, Input::Recovered { victim: old });
    script.run_until("all is over", |script| script.nodes[0].engine.epoch().victims.is_empty());

    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (false, false);
    script.set_write_policy(1, |_, _| WriteOutcome::Succeeds);
    script.complete_writes(1, Err(IoFailed));
    script.handle(1, Input::Drained);
    script.nodes[1].reads_hang = false;
    script.complete_reads(1);
    script.run_until("it joins again", |script| script.has_lease(1));
}

#[test]
fn incarnation_reported_as_drained_is_recovered_at_once() {
    let mut script = cluster(2, Fences::default());
    let old = member(&script, 1);
    script.set_write_policy(
        1,
        |kind, _| if kind == WriteKind::Register { WriteOutcome::Fails } else { WriteOutcome::Succeeds },
    );
    script.handle(1, Input::SetLease(Lease::from_ms(3000).unwrap()));
    script.run(50);
    script.set_write_policy(1, |_, _| WriteOutcome::Succeeds);
    script.handle(1, Input::Drained);
    let since = script.now;
    script.run_until("it is recovered", |script| recoverer_of(script, old).is_some());
    let took = script.now.since(since);
    assert!(took < Lease::DEFAULT.times().disk_silent(), "{took:?}");
}

#[test]
fn victim_is_fenced_although_a_late_heartbeat_overwrote_its_slot() {
    let mut script = cluster(2, Fences::AGENT);
    let old = member(&script, 1);
    script.run(1000);
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    let offset = LAYOUT.slot(old.slot);
    let late = Heartbeat { nonce: Nonce(1), generation: Generation(0), ..script.heartbeat(old.slot).unwrap() };
    script.disk[offset as usize..offset as usize + 4096].copy_from_slice(&late.encode(&seal(), offset));
    let fenced = |output: &Output| matches!(output, Output::Fence { victim, .. } if *victim == old);
    script.run_until("it is fenced", |script| script.nodes[0].outputs.iter().any(fenced));
}

/// The four seconds are simulated time.
#[test]
fn recovery_with_reservations_begins_within_four_seconds_of_a_power_cut_if_dead_after_is_the_lease() {
    let mut script = cluster(3, Fences::RESERVATION);
    script.handle(0, Input::SetDeadAfter(Lease::DEFAULT.into()));
    let old = member(&script, 1);
    script.run(3000);
    let since = script.now;
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    let fences = |output: &Output| matches!(output, Output::Fence { victim, .. } if *victim == old);
    let fencer = |script: &Script| script.nodes.iter().position(|node| node.outputs.iter().any(fences));
    script.run_until("it is fenced", |script| fencer(script).is_some());
    script.handle(
        fencer(&script).unwrap(),
        Input::Fenced { victim: old, method: FenceMethodKind::Reservation, is_confirmed: true },
    );
    script.run_until("it is recovered", |script| recoverer_of(script, old).is_some());
    let took = script.now.since(since);
    assert!(took < Span::ms(4000), "{took:?}");
}

/// Members tolerate a disk stall of this length, as during a path failover, so a joining node must too.
#[test]
fn joining_node_does_not_fence_stalled_members_that_reply() {
    let mut script = cluster(2, Fences::RESERVATION);
    script.run(3000);
    let old = [0, 1].map(|node| member(&script, node));
    for node in [0, 1] {
        script.set_write_policy(node, |_, _| WriteOutcome::Hangs);
        script.nodes[node].reads_hang = true;
    }
    let new = script.add(config(2, Fences::RESERVATION));
    script.run(6000);
    for node in [0, 1] {
        script.set_write_policy(node, |_, _| WriteOutcome::Succeeds);
        script.complete_writes(node, Ok(()));
        script.complete_reads(node);
    }
    script.run_until("all serve", |script| (0..=new).all(|node| script.has_lease(node)));
    assert_eq!([0, 1].map(|node| member(&script, node)), old);
    assert!(old.iter().all(|node| !is_victim(&script, new, *node)));
}

fn fences(script: &Script, node: usize) -> bool {
    script.nodes[node].outputs.iter().any(|output| matches!(output, Output::Fence { .. }))
}

/// A copy of the disk still lists the members that use the original. An agent would power off their machines.
#[test]
fn node_on_a_disk_copy_does_not_power_off_live_members() {
    let mut script = cluster(2, Fences::AGENT);
    let new = script.add(config(2, Fences::AGENT));
    script.nodes[new].copy = Some(script.disk.clone());
    script.run_until("somebody is asked", |script| {
        script.nodes[new].outputs.iter().any(|output| matches!(output, Output::Blocked { nodes } if nodes.len() == 2))
    });
    script.run(20_000);
    assert!(!fences(&script, new) && !script.has_lease(new) && script.has_lease(0));
}

#[test]
fn joining_node_powers_off_a_member_whose_disk_hangs() {
    let mut script = cluster(1, Fences::AGENT);
    script.set_write_policy(0, |_, _| WriteOutcome::Hangs);
    script.nodes[0].reads_hang = true;
    let new = script.add(config(1, Fences::AGENT));
    script.run(DISK_STALL.as_ms() - 5000);
    assert!(!fences(&script, new));
    script.run_until("it is fenced", |script| fences(script, new));
}

/// After a power cut, machines do not all return at the same time.
#[test]
fn rebooted_machines_do_not_power_off_each_other() {
    let mut script = cluster(2, Fences::AGENT);
    script.nodes.iter_mut().for_each(|node| node.is_stopped = true);
    let booted = [0, 1].map(|number| {
        let mut config = config(number, Fences::AGENT);
        config.descriptor.host.boot = [100 + number; 16];
        script.add(config)
    });
    script.run_until("both serve", |script| booted.iter().all(|node| script.has_lease(*node)));
    assert!(booted.iter().all(|node| !fences(&script, *node)));
}

#[test]
fn clean_leave_is_immediate_and_needs_no_recovery() {
    let mut script = cluster(3, Fences::RESERVATION);
    let old = member(&script, 1);
    let since = script.now;
    script.handle(1, Input::Leave { clean: true });
    script.run_until("it has left", |script| script.nodes[1].outputs.contains(&Output::Left { clean: true }));
    script.run_until("the others know", |script| !script.nodes[0].engine.epoch().has(old));
    assert!(script.now.since(since) < Span::ms(600), "{:?}", script.now.since(since));
    assert!(!is_victim(&script, 0, old));
    let names = |output: &Output| matches!(output, Output::EpochChanged { epoch } if epoch.leaving.contains(old.slot));
    assert!(script.nodes[1].outputs.iter().any(names), "it has to hand over first");
}

#[test]
fn leaving_node_that_cannot_transfer_its_locks_is_evicted() {
    let mut script = cluster(3, Fences::default());
    let old = member(&script, 1);
    script.nodes[1].lock_transfer_hangs = true;
    let since = script.now;
    script.handle(1, Input::Leave { clean: true });
    script.run_until("it has left", |script| script.nodes[1].outputs.contains(&Output::Left { clean: false }));
    assert!(script.now.since(since) < Span::ms(6000), "{:?}", script.now.since(since));
    script.run_until("its journal is looked at", |script| recoverer_of(script, old).is_some());
}

/// Checks the limit that docs/internals/membership.md gives for a small volume.
#[test]
fn eight_nodes_restart_after_eight_unrecovered_total_failures() {
    let mut script = Script::new();
    let mut boot = 0;
    for deaths in 0.. {
        let first = script.nodes.len();
        for number in 0..8 {
            boot += 1;
            let mut config = config(number, Fences::default());
            (config.descriptor.host.boot, config.seed) = ([boot; 16], u64::from(boot));
            script.add(config);
        }
        let incarnations = first..script.nodes.len();
        let full = |script: &Script, node: usize| {
            let last_report = script.nodes[node].outputs.iter().rev().find_map(|output| match output {
                Output::Full(full) => Some(*full),
                _ => None,
            });
            last_report.flatten()
        };
        script.run_until("somebody serves, or all say why not", |script| {
            incarnations.clone().any(|node| script.has_lease(node))
                || incarnations.clone().all(|node| full(script, node).is_some_and(|full| !full.is_served))
        });
        if !incarnations.clone().any(|node| script.has_lease(node)) {
            assert_eq!(full(&script, first).map(|full| full.unrecovered), Some(24));
            assert_eq!(deaths, 9, "each life after the first eight and seven costs one slot");
            return;
        }
        // Every node that can be admitted joins.
        script.run(5000);
        for node in incarnations {
            (script.nodes[node].is_isolated, script.nodes[node].is_stopped) = (true, true);
        }
        script.run(5000);
    }
}

#[test]
fn node_that_fails_while_leaving_is_evicted() {
    let mut script = cluster(2, Fences::AGENT);
    let old = member(&script, 1);
    script.nodes[1].lock_transfer_hangs = true;
    script.handle(1, Input::Leave { clean: true });
    script.run_until("an epoch names it", |script| script.nodes[0].engine.epoch().leaving.contains(old.slot));
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    script.run_until("it is evicted", |script| is_victim(script, 0, old));
    assert!(script.nodes[0].engine.epoch().leaving.is_empty());
}

#[test]
fn equipped_input_takes_effect_only_before_the_join_request() {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    let equipped = |fences| Input::Equipped { fences, watchdog: Span::ms(6000), has_agent: false };
    script.handle(node, equipped(Fences::RESERVATION));
    script.run_until("it joins", |script| script.has_lease(node));
    script.handle(node, equipped(Fences::AGENT));
    script.run(1000);
    let descriptor = script.heartbeat(member(&script, node).slot).unwrap().descriptor;
    assert_eq!((descriptor.fences, descriptor.watchdog), (Fences::RESERVATION, Span::ms(6000)));
}

#[test]
fn a_changed_watchdog_reaches_heartbeat_and_register_without_a_new_epoch() {
    let mut script = cluster(2, Fences::RESERVATION);
    script.run(1000);
    let (slot, epoch) = (member(&script, 1).slot, script.nodes[0].engine.epoch().number);
    for (has_agent, watchdog) in [(true, Span::ms(91_000)), (false, Span(0))] {
        script.handle(1, Input::FencingChanged { has_agent, trusts_silence: false, watchdog });
        script.run(1000);
        for descriptor in [script.heartbeat(slot).unwrap().descriptor, script.register(slot).descriptor] {
            assert_eq!((descriptor.watchdog, descriptor.fences.has(Fences::AGENT)), (watchdog, has_agent));
            assert!(descriptor.fences.has(Fences::RESERVATION));
        }
    }
    assert_eq!(script.nodes[0].engine.epoch().number, epoch);
}

/// A cluster of `count` nodes on one machine.
fn same_host_cluster(count: u8) -> Script {
    let mut script = Script::new();
    for number in 0..count {
        let mut config = config(number, Fences::SAME_HOST);
        (config.descriptor.host.machine, config.descriptor.host.boot) = ([1; 16], [1; 16]);
        config.descriptor.host.pid = u32::from(number) + 1;
        let node = script.add(config);
        script.run_until("a node joins", |script| script.has_lease(node));
    }
    script
}

#[test]
fn exited_process_is_recovered_at_once_unless_writes_may_be_in_flight() {
    let drain = Lease::DEFAULT.times().default_drain();
    for (in_doubt, least) in [(false, Span(0)), (true, drain)] {
        let mut script = same_host_cluster(4);
        // The node with the lowest slot exits. It would be the first to propose, and its peers must not wait for it.
        let gone = (0..4).min_by_key(|node| member(&script, *node).slot).unwrap();
        let old = member(&script, gone);
        (script.nodes[gone].is_isolated, script.nodes[gone].is_stopped) = (true, true);
        let since = script.now;
        for node in (0..4).filter(|node| *node != gone) {
            script.handle(node, Input::Exited { node: old, in_doubt });
        }
        script.run_until("it is recovered", |script| recoverer_of(script, old).is_some());
        let took = script.now.since(since);
        assert!(took >= least && took <= least.plus(Span::ms(100)), "in doubt: {in_doubt}: {took:?}");
    }
}
