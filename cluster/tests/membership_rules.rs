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

use cluster::area::beat::{Beat, State};
use cluster::area::person::{Fences, Protocols};
use cluster::engine::io::{Config, ExpelReason, Input, IoFailed, Output, Rung};
use cluster::engine::stall::StallInput;
use cluster::id::{Generation, NodeId, Nonce, SlotNo, Span};
use cluster::times::Lease;

use crate::script;
use crate::script::{Fate, Kind, LAYOUT, Script, anybody_recovers, cluster, config, member, recovers, seal};

/// The one of two nodes that is evicted in a partition, which is the one with the higher slot.
fn loser(script: &Script) -> usize {
    usize::from(member(script, 1).slot > member(script, 0).slot)
}

fn is_victim(script: &Script, observer: usize, node: NodeId) -> bool {
    script.nodes[observer].engine.epoch().victims.iter().any(|victim| victim.node == node)
}

/// Lets the next `successes` register writes of a node succeed. Later ones hang.
fn hang_registers_after(script: &mut Script, node: usize, lands: u32) {
    let left = Cell::new(lands);
    script.judge(node, move |kind, _| match (kind, left.get()) {
        (Kind::Register, 0) => Fate::Hangs,
        (Kind::Register, count) => {
            left.set(count - 1);
            Fate::Lands
        }
        _ => Fate::Lands,
    });
}

#[test]
fn a_founder_whose_register_write_failed_does_not_give_its_slot_away() {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    hang_registers_after(&mut script, node, 0);
    script.until("it founds", |script| !script.nodes[node].hanging.is_empty());
    let slot = (0..24).map(SlotNo).find(|slot| script.beat(*slot).is_some()).unwrap();
    script.tell(node, Input::Leave { clean: true });
    script.run(1000);
    script.release(node, Err(IoFailed));
    script.run(2000);
    assert_eq!(script.beat(slot).unwrap().state, State::DrainedInDoubt, "the write may still land");
}

#[test]
fn a_founder_that_lost_its_slot_comes_back_under_another_name() {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    hang_registers_after(&mut script, node, 1);
    script.until("it founds", |script| !script.nodes[node].hanging.is_empty());
    let slot = (0..24).map(SlotNo).find(|slot| script.beat(*slot).is_some()).unwrap();
    let name = script.nodes[node].engine.nonce();
    // Another node has overwritten the slot, and this node's next heartbeat fails.
    let place = LAYOUT.slot(slot);
    let other = Beat { nonce: Nonce(1), ..script.beat(slot).unwrap() }.encode(&seal(), place);
    script.disk[place as usize..place as usize + 4096].copy_from_slice(&other);
    script.judge(node, |kind, _| if kind == Kind::Beat { Fate::Fails } else { Fate::Lands });
    script.run(1000);
    script.release(node, Ok(()));
    script.run(1000);
    script.tell(node, Input::Drained);
    script.run(5000);
    assert_ne!(script.nodes[node].engine.nonce(), name, "its old name stands in a register: nobody lets it in");
}

#[test]
fn a_register_write_that_fails_after_the_eviction_leaves_the_slot_in_doubt() {
    let mut script = cluster(2, Fences::default());
    let node = loser(&script);
    let old = member(&script, node);
    hang_registers_after(&mut script, node, 0);
    script.tell(node, Input::SetLease(Lease::from_ms(3000).unwrap()));
    script.until("it proposes", |script| !script.nodes[node].hanging.is_empty());
    script.nodes[node].is_alone = true;
    let expelled = Output::Expelled { node: old, reason: ExpelReason::Evicted };
    script.until("it reads its eviction", |script| script.nodes[node].said.contains(&expelled));
    script.tell(node, Input::Drained);
    script.run(100);
    script.release(node, Err(IoFailed));
    script.until("it claims again", |script| script.claims().iter().any(|claim| claim.drained.contains(&old)));
    assert!(script.claims().iter().any(|claim| claim.drained.first() == Some(&old) && claim.in_doubt[0]));
}

#[test]
fn a_leaver_whose_register_write_failed_does_not_give_its_slot_away() {
    let mut script = cluster(2, Fences::default());
    let (node, old) = (1, member(&script, 1));
    // The epoch that marks the node as leaving takes three writes. With two more, the node accepts its proposal of the
    // next epoch, which omits it. The write that would record that decision hangs.
    hang_registers_after(&mut script, node, 5);
    script.tell(node, Input::Leave { clean: true });
    script.until("its wish is written", |script| !script.nodes[node].hanging.is_empty());
    script.tell(0, Input::SetLease(Lease::from_ms(3000).unwrap()));
    script.until("the other one decides it", |script| !script.nodes[0].engine.epoch().has(old));
    script.run(1000);
    script.release(node, Err(IoFailed));
    script.run(2000);
    assert_eq!(script.beat(old.slot).unwrap().state, State::DrainedInDoubt, "the write may still land");
}

#[test]
fn doubt_about_a_register_is_not_forgotten_with_the_claim_that_told_of_it() {
    let mut script = cluster(2, Fences::default());
    let (node, old) = (1, member(&script, 1));
    script.judge(node, |kind, _| if kind == Kind::Register { Fate::Fails } else { Fate::Lands });
    script.tell(node, Input::SetLease(Lease::from_ms(3000).unwrap()));
    let expelled = Output::Expelled { node: old, reason: ExpelReason::RegisterFailed };
    script.until("it gives up", |script| script.nodes[node].said.contains(&expelled));
    script.judge(node, |_, _| Fate::Lands);
    script.tell(node, Input::Drained);
    script.until("its journal is to be recovered", |script| anybody_recovers(script, old).is_some());
    let recoverer = anybody_recovers(&script, old).unwrap();
    // Other nodes have reused the join request sectors since.
    let claims = LAYOUT.claims as usize..LAYOUT.claims as usize + 4096 * usize::from(LAYOUT.claim_count);
    script.disk[claims].fill(0);
    script.run(2000);
    script.tell(recoverer, Input::Recovered { victim: old });
    script.until("it is recovered", |script| !is_victim(script, 0, old));
    assert!(!script.nodes[0].engine.epoch().vacant.contains(old.slot), "the write may still land");
}

#[test]
fn the_slot_of_one_who_may_be_signing_is_not_given_away() {
    let mut script = cluster(1, Fences::default());
    let late = script.add(config(1, Fences::default()));
    hang_registers_after(&mut script, late, 0);
    script.until("it signs", |script| !script.nodes[late].hanging.is_empty());
    let old = member(&script, late);
    (script.nodes[late].is_alone, script.nodes[late].is_stopped) = (true, true);
    script.until("it is recovered", |script| recovers(script, 0, old));
    script.tell(0, Input::Recovered { victim: old });
    script.until("it is forgotten", |script| !is_victim(script, 0, old));
    let next = script.add(config(2, Fences::default()));
    script.until("another one joins", |script| script.serves(next));
    assert_ne!(member(&script, next).slot, old.slot, "the signature may still land");
}

#[test]
fn a_death_that_was_confirmed_too_early_does_not_count_later() {
    let mut script = cluster(2, Fences::default());
    let old = member(&script, 1);
    let confirm = Input::ConfirmDead { slot: old.slot, generation: old.generation };
    script.tell(0, confirm.clone());
    script.run(5000);
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    script.until("it is evicted", |script| is_victim(script, 0, old));
    script.run(20_000);
    assert!(!recovers(&script, 0, old), "it lived after somebody had said that it was dead");
    script.tell(0, confirm);
    script.until("it is recovered", |script| recovers(script, 0, old));
}

#[test]
fn a_death_that_was_confirmed_to_one_who_could_not_read_does_not_count_later() {
    let mut script = cluster(2, Fences::default());
    let old = member(&script, 1);
    script.nodes[0].reads_hang = true;
    script.run(1000);
    script.tell(0, Input::ConfirmDead { slot: old.slot, generation: old.generation });
    script.run(3000);
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    script.answer_reads(0);
    script.until("it is evicted", |script| is_victim(script, 0, old));
    script.run(20_000);
    assert!(!recovers(&script, 0, old), "it lived after somebody had said that it was dead");
}

#[test]
fn a_beat_is_judged_by_the_lease_that_it_promised() {
    let mut script = Script::new();
    for number in 0..2 {
        let mut config = config(number, Fences::default());
        config.person.watchdog = Span::ms(6000);
        let node = script.add(config);
        script.until("a node joins", |script| script.serves(node));
    }
    script.judge(1, |kind, _| if kind == Kind::Beat { Fate::Hangs } else { Fate::Lands });
    script.until("it beats", |script| !script.nodes[1].hanging.is_empty());
    script.tell(0, Input::SetLease(Lease::from_ms(5000).unwrap()));
    script.run(1500);
    assert_eq!(script.nodes[0].engine.epoch().lease.as_ms(), 5000);
    script.nodes[1].said.clear();
    assert_eq!(script.nodes[1].hanging.len(), 1);
    // Only this heartbeat completes. The next one must hang, because it would be fast and rightly pet the watchdog.
    script.judge(1, |kind, _| if kind == Kind::Beat { Fate::Hangs } else { Fate::Lands });
    script.release(1, Ok(()));
    assert!(!script.nodes[1].said.contains(&Output::PetWatchdog), "others count on pets that come within a second");
}

#[test]
fn a_lease_that_is_shortened_ends_when_the_others_think_so() {
    let mut script = cluster(2, Fences::default());
    let lease = |ms| Lease::from_ms(ms).unwrap();
    script.tell(0, Input::SetLease(lease(20_000)));
    script.until("it has a long lease", |script| script.beat(member(script, 1).slot).unwrap().lease == lease(20_000));
    script.tell(0, Input::SetLease(lease(1000)));
    script.until("it hears of a short one", |script| script.nodes[1].engine.epoch().lease == lease(1000));
    // Its next heartbeat states the short lease. Its reads hang, so it cannot renew that lease.
    script.nodes[1].reads_hang = true;
    let slot = member(&script, 1).slot;
    script.until("it promises a short one", |script| script.beat(slot).unwrap().lease == lease(1000));
    assert!(script.serves(1));
    script.run(1000);
    assert!(!script.serves(1), "others may have taken its place");
}

#[test]
fn who_was_evicted_by_a_newcomer_has_no_lease_again() {
    assert!(!script::thaw::serves_after_eviction());
}

/// Like [`config`], for a node in single-node mode.
fn sole(number: u8) -> Config {
    let mut config = config(number, Fences::default());
    config.person.is_sole = true;
    config
}

#[test]
fn where_nobody_can_be_alive_nobody_is_waited_for() {
    let mut script = Script::new();
    let soon = Lease::DEFAULT.times().beat();
    for number in 0..3 {
        let since = script.now;
        let node = script.add(config(number, Fences::default()));
        script.until("it founds", |script| script.serves(node));
        assert!(script.now.since(since) <= soon);
        script.tell(node, Input::Leave { clean: true });
        script.until("it leaves", |script| script.nodes[node].said.contains(&Output::Left { clean: true }));
    }
}

#[test]
fn of_two_founders_in_one_slot_one_founds_and_lets_the_other_one_in() {
    assert!(!script::founders::are_split());
}

#[test]
fn a_member_that_was_suspended_looks_again_before_it_gives_a_slot_away() {
    assert!(!script::suspended::gives_a_slot_away_twice());
}

#[test]
fn claimants_in_one_place_do_not_hide_each_other() {
    assert!(!script::claims::hide_each_other());
}

#[test]
fn a_disk_that_fails_for_minutes_does_not_use_up_all_slots() {
    assert!(!script::slots::are_wasted());
}

#[test]
fn a_neighbour_that_has_exited_is_not_watched_for_a_lease() {
    let mut script = cluster(1, Fences::SAME_HOST);
    let old = member(&script, 0);
    (script.nodes[0].is_alone, script.nodes[0].is_stopped) = (true, true);
    let since = script.now;
    let mut near = config(1, Fences::SAME_HOST);
    near.person.host.machine = [1; 16];
    near.person.host.boot = [1; 16];
    let node = script.add(near);
    let asks = |script: &Script| {
        script.nodes[node].said.iter().any(|output| matches!(output, Output::AskGone { node, .. } if *node == old))
    };
    script.until("it asks", asks);
    script.tell(node, Input::Gone { node: old });
    script.until("it founds", |script| script.serves(node));
    let times = Lease::DEFAULT.times();
    assert!(script.now.since(since) <= times.drain().plus(times.beat()));
}

#[test]
fn who_wants_the_volume_alone_is_told_who_has_it() {
    let mut script = cluster(1, Fences::default());
    let late = script.add(sole(1));
    let occupied = Output::Occupied { by: vec!["n0".to_owned()] };
    script.until("it is told", |script| script.nodes[late].said.contains(&occupied));
    script.run(20_000);
    assert!(!script.serves(late) && script.serves(0));
    script.tell(0, Input::Leave { clean: true });
    script.until("it has it alone", |script| script.serves(late));
}

#[test]
fn nobody_joins_who_has_the_volume_alone() {
    let mut script = Script::new();
    let first = script.add(sole(0));
    script.until("it founds", |script| script.serves(first));
    let late = script.add(config(1, Fences::default()));
    let occupied = Output::Occupied { by: vec!["n0".to_owned()] };
    script.until("it is told", |script| script.nodes[late].said.contains(&occupied));
    script.run(20_000);
    assert!(!script.serves(late) && script.serves(first));
    assert_eq!(script.nodes[first].engine.epoch().members.len(), 1);
}

#[test]
fn who_speaks_no_protocol_of_the_others_is_told_so() {
    let speaks = |number, oldest, newest| {
        let mut config = config(number, Fences::default());
        config.person.protocols = Protocols { oldest, newest };
        config
    };
    let mut script = Script::new();
    for (number, oldest, newest) in [(0, 1, 2), (1, 2, 3)] {
        let node = script.add(speaks(number, oldest, newest));
        script.until("it joins", |script| script.serves(node));
    }
    let late = script.add(speaks(2, 3, 4));
    let other_version = Output::OtherVersion { of: vec!["n0".to_owned()] };
    script.until("it is told", |script| script.nodes[late].said.contains(&other_version));
    // Its protocol versions overlap with those of one member, but not of both.
    script.run(20_000);
    assert!(!script.serves(late) && script.serves(0) && script.serves(1));
}

#[test]
fn a_lease_that_has_lapsed_unseen_is_told_before_the_next_one() {
    let mut script = cluster(1, Fences::default());
    let slot = member(&script, 0).slot;
    let sequence = |script: &Script| script.beat(slot).unwrap().sequence;
    let last = sequence(&script);
    script.until("a beat", |script| sequence(script) != last);
    // Its lease ends in 2.5 s. The next heartbeat begins shortly before that, and completes shortly after it.
    script.nodes[0].is_stopped = true;
    script.run(2300);
    script.nodes[0].is_stopped = false;
    script.nodes[0].reads_hang = true;
    script.run(10);
    assert!(script.serves(0));
    script.nodes[0].is_stopped = true;
    script.run(400);
    script.nodes[0].is_stopped = false;
    script.nodes[0].said.clear();
    script.answer_reads(0);
    let said = &script.nodes[0].said;
    assert!(script.serves(0));
    assert!(said.contains(&Output::Frozen) && said.contains(&Output::Thawed), "{said:?}");
}

#[test]
fn a_machine_with_the_identity_of_another_one_is_not_its_next_boot() {
    let mut script = Script::new();
    for number in 0..2 {
        let mut config = config(number, Fences::default());
        config.person.host.machine = [42; 16];
        let node = script.add(config);
        script.until("a node joins", |script| script.serves(node));
    }
    script.run(5000);
    let old = member(&script, 1);
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    script.until("it is evicted", |script| is_victim(script, 0, old));
    script.run(20_000);
    assert!(!recovers(&script, 0, old), "the other one's boot is no proof");
    // A boot that began after the victim's last activity does confirm the fencing.
    let mut again = config(2, Fences::default());
    again.person.host.machine = [42; 16];
    script.add(again);
    script.until("it is recovered", |script| anybody_recovers(script, old).is_some());
}

#[test]
fn what_a_machine_had_sent_before_it_was_switched_off_may_land_first() {
    let mut script = cluster(2, Fences::AGENT);
    let old = member(&script, 1);
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    let fenced = |output: &Output| matches!(output, Output::Fence { victim, rung: Rung::Agent, .. } if *victim == old);
    script.until("it is fenced", |script| script.nodes[0].said.iter().any(fenced));
    script.tell(0, Input::Fenced { victim: old, rung: Rung::Agent, proven: true });
    script.run(Lease::DEFAULT.times().drain().as_ms() - 50);
    assert!(!recovers(&script, 0, old));
    script.until("it is recovered", |script| recovers(script, 0, old));
}

#[test]
fn who_reads_late_that_the_others_are_done_with_him_joins_again() {
    let mut script = cluster(2, Fences::RESERVATION);
    let old = member(&script, 1);
    hang_registers_after(&mut script, 1, 0);
    script.tell(1, Input::SetLease(Lease::from_ms(3000).unwrap()));
    script.until("it proposes", |script| !script.nodes[1].hanging.is_empty());
    script.nodes[1].reads_hang = true;
    script.run(600);
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    let fenced = |output: &Output| matches!(output, Output::Fence { victim, .. } if *victim == old);
    script.until("it is fenced", |script| script.nodes[0].said.iter().any(fenced));
    script.tell(0, Input::Fenced { victim: old, rung: Rung::Reservation, proven: true });
    script.until("it is recovered", |script| recovers(script, 0, old));
    script.tell(0, Input::Recovered { victim: old });
    script.until("all is over", |script| script.nodes[0].engine.epoch().victims.is_empty());

    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (false, false);
    script.judge(1, |_, _| Fate::Lands);
    script.release(1, Err(IoFailed));
    script.tell(1, Input::Drained);
    script.nodes[1].reads_hang = false;
    script.answer_reads(1);
    script.until("it joins again", |script| script.serves(1));
}

#[test]
fn who_tells_that_his_former_life_is_over_is_recovered_at_once() {
    let mut script = cluster(2, Fences::default());
    let old = member(&script, 1);
    script.judge(1, |kind, _| if kind == Kind::Register { Fate::Fails } else { Fate::Lands });
    script.tell(1, Input::SetLease(Lease::from_ms(3000).unwrap()));
    script.run(50);
    script.judge(1, |_, _| Fate::Lands);
    script.tell(1, Input::Drained);
    let since = script.now;
    script.until("it is recovered", |script| anybody_recovers(script, old).is_some());
    let took = script.now.since(since);
    assert!(took < Lease::DEFAULT.times().disk_silent(), "{took:?}");
}

#[test]
fn who_died_under_a_late_beat_of_another_one_can_still_be_fenced() {
    let mut script = cluster(2, Fences::AGENT);
    let old = member(&script, 1);
    script.run(1000);
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    let place = LAYOUT.slot(old.slot);
    let late = Beat { nonce: Nonce(1), generation: Generation(0), ..script.beat(old.slot).unwrap() };
    script.disk[place as usize..place as usize + 4096].copy_from_slice(&late.encode(&seal(), place));
    let fenced = |output: &Output| matches!(output, Output::Fence { victim, .. } if *victim == old);
    script.until("it is fenced", |script| script.nodes[0].said.iter().any(fenced));
}

/// The four seconds are simulated time.
#[test]
fn a_power_cut_is_over_within_four_seconds_where_the_disk_can_fence() {
    let mut script = cluster(3, Fences::RESERVATION);
    let old = member(&script, 1);
    script.run(3000);
    let since = script.now;
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    let fences = |output: &Output| matches!(output, Output::Fence { victim, .. } if *victim == old);
    let fencer = |script: &Script| script.nodes.iter().position(|node| node.said.iter().any(fences));
    script.until("it is fenced", |script| fencer(script).is_some());
    script.tell(fencer(&script).unwrap(), Input::Fenced { victim: old, rung: Rung::Reservation, proven: true });
    script.until("it is recovered", |script| anybody_recovers(script, old).is_some());
    let took = script.now.since(since);
    assert!(took < Span::ms(4000), "{took:?}");
}

/// Members tolerate a disk stall of this length, as during a path failover, so a joining node must too.
#[test]
fn a_newcomer_fences_nobody_who_answers_it() {
    let mut script = cluster(2, Fences::RESERVATION);
    script.run(3000);
    let old = [0, 1].map(|node| member(&script, node));
    for node in [0, 1] {
        script.judge(node, |_, _| Fate::Hangs);
        script.nodes[node].reads_hang = true;
    }
    let new = script.add(config(2, Fences::RESERVATION));
    script.run(6000);
    for node in [0, 1] {
        script.judge(node, |_, _| Fate::Lands);
        script.release(node, Ok(()));
        script.answer_reads(node);
    }
    script.until("all serve", |script| (0..=new).all(|node| script.serves(node)));
    assert_eq!([0, 1].map(|node| member(&script, node)), old);
    assert!(old.iter().all(|node| !is_victim(&script, new, *node)));
}

fn fences(script: &Script, node: usize) -> bool {
    script.nodes[node].said.iter().any(|output| matches!(output, Output::Fence { .. }))
}

/// A copy of the disk still lists the members that use the original. An agent would power off their machines.
#[test]
fn nobody_is_switched_off_who_lives_and_uses_another_disk() {
    let mut script = cluster(2, Fences::AGENT);
    let new = script.add(config(2, Fences::AGENT));
    script.nodes[new].copy = Some(script.disk.clone());
    script.until("somebody is asked", |script| {
        script.nodes[new].said.iter().any(|output| matches!(output, Output::Blocked { nodes } if nodes.len() == 2))
    });
    script.run(20_000);
    assert!(!fences(&script, new) && !script.serves(new) && script.serves(0));
}

#[test]
fn whose_disk_hangs_is_switched_off_by_the_next_one() {
    let mut script = cluster(1, Fences::AGENT);
    script.judge(0, |_, _| Fate::Hangs);
    script.nodes[0].reads_hang = true;
    let new = script.add(config(1, Fences::AGENT));
    script.until("it is fenced", |script| fences(script, new));
}

/// After a power cut, machines do not all return at the same time.
#[test]
fn nobody_is_switched_off_who_starts_again() {
    let mut script = cluster(2, Fences::AGENT);
    script.nodes.iter_mut().for_each(|node| node.is_stopped = true);
    let booted = [0, 1].map(|number| {
        let mut config = config(number, Fences::AGENT);
        config.person.host.boot = [100 + number; 16];
        script.add(config)
    });
    script.until("both serve", |script| booted.iter().all(|node| script.serves(*node)));
    assert!(booted.iter().all(|node| !fences(&script, *node)));
}

#[test]
fn who_leaves_cleanly_is_gone_at_once_and_nobody_has_to_recover_anything() {
    let mut script = cluster(3, Fences::RESERVATION);
    let old = member(&script, 1);
    let since = script.now;
    script.tell(1, Input::Leave { clean: true });
    script.until("it has left", |script| script.nodes[1].said.contains(&Output::Left { clean: true }));
    script.until("the others know", |script| !script.nodes[0].engine.epoch().has(old));
    assert!(script.now.since(since) < Span::ms(600), "{:?}", script.now.since(since));
    assert!(!is_victim(&script, 0, old));
    let names = |output: &Output| matches!(output, Output::EpochChanged { epoch } if epoch.leaving.contains(old.slot));
    assert!(script.nodes[1].said.iter().any(names), "it has to hand over first");
}

#[test]
fn who_cannot_hand_over_goes_like_one_that_was_evicted() {
    let mut script = cluster(3, Fences::default());
    let old = member(&script, 1);
    script.nodes[1].keeps_all = true;
    let since = script.now;
    script.tell(1, Input::Leave { clean: true });
    script.until("it has left", |script| script.nodes[1].said.contains(&Output::Left { clean: false }));
    assert!(script.now.since(since) < Span::ms(6000), "{:?}", script.now.since(since));
    script.until("its journal is looked at", |script| anybody_recovers(script, old).is_some());
}

/// Checks the limit that docs/internals/membership.md gives for a small volume.
#[test]
fn eight_nodes_that_die_together_eight_times_before_anything_is_recovered_can_begin_again() {
    let mut script = Script::new();
    let mut boot = 0;
    for deaths in 0.. {
        let first = script.nodes.len();
        for number in 0..8 {
            boot += 1;
            let mut config = config(number, Fences::default());
            (config.person.host.boot, config.seed) = ([boot; 16], u64::from(boot));
            script.add(config);
        }
        let lives = first..script.nodes.len();
        let full = |script: &Script, node: usize| {
            let said = script.nodes[node].said.iter().rev().find_map(|output| match output {
                Output::Full(full) => Some(*full),
                _ => None,
            });
            said.flatten()
        };
        script.until("somebody serves, or all say why not", |script| {
            lives.clone().any(|node| script.serves(node))
                || lives.clone().all(|node| full(script, node).is_some_and(|full| !full.is_served))
        });
        if !lives.clone().any(|node| script.serves(node)) {
            assert_eq!(full(&script, first).map(|full| full.unrecovered), Some(24));
            assert_eq!(deaths, 9, "each life after the first eight and seven costs one slot");
            return;
        }
        // Every node that can be admitted joins.
        script.run(5000);
        for node in lives {
            (script.nodes[node].is_alone, script.nodes[node].is_stopped) = (true, true);
        }
        script.run(5000);
    }
}

#[test]
fn who_dies_while_it_leaves_is_dead() {
    let mut script = cluster(2, Fences::AGENT);
    let old = member(&script, 1);
    script.nodes[1].keeps_all = true;
    script.tell(1, Input::Leave { clean: true });
    script.until("an epoch names it", |script| script.nodes[0].engine.epoch().leaving.contains(old.slot));
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    script.until("it is evicted", |script| is_victim(script, 0, old));
    assert!(script.nodes[0].engine.epoch().leaving.is_empty());
}

#[test]
fn what_a_node_is_equipped_with_is_found_out_before_it_claims_and_stays() {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    let equipped = |fences| Input::Equipped { fences, watchdog: Span::ms(6000), has_agent: false };
    script.tell(node, equipped(Fences::RESERVATION));
    script.until("it joins", |script| script.serves(node));
    script.tell(node, equipped(Fences::AGENT));
    script.run(1000);
    let person = script.beat(member(&script, node).slot).unwrap().person;
    assert_eq!((person.fences, person.watchdog), (Fences::RESERVATION, Span::ms(6000)));
}

#[test]
fn a_changed_watchdog_reaches_heartbeat_and_register_without_a_new_epoch() {
    let mut script = cluster(2, Fences::RESERVATION);
    script.run(1000);
    let (slot, epoch) = (member(&script, 1).slot, script.nodes[0].engine.epoch().number);
    for (has_agent, watchdog) in [(true, Span::ms(91_000)), (false, Span(0))] {
        script.tell_stall(1, StallInput::FencingChanged { has_agent, trusts_silence: false, watchdog });
        script.run(1000);
        for person in [script.beat(slot).unwrap().person, script.register(slot).person] {
            assert_eq!((person.watchdog, person.fences.has(Fences::AGENT)), (watchdog, has_agent));
            assert!(person.fences.has(Fences::RESERVATION));
        }
    }
    assert_eq!(script.nodes[0].engine.epoch().number, epoch);
}

/// A cluster of `count` nodes on one machine.
fn neighbours(count: u8) -> Script {
    let mut script = Script::new();
    for number in 0..count {
        let mut config = config(number, Fences::SAME_HOST);
        (config.person.host.machine, config.person.host.boot) = ([1; 16], [1; 16]);
        config.person.host.pid = u32::from(number) + 1;
        let node = script.add(config);
        script.until("a node joins", |script| script.serves(node));
    }
    script
}

#[test]
fn whose_process_is_seen_to_exit_is_recovered_at_once_unless_something_of_it_may_land() {
    let drain = Lease::DEFAULT.times().drain();
    for (in_doubt, least) in [(false, Span(0)), (true, drain)] {
        let mut script = neighbours(4);
        // The node with the lowest slot exits. It would be the first to propose, and its peers must not wait for it.
        let gone = (0..4).min_by_key(|node| member(&script, *node).slot).unwrap();
        let old = member(&script, gone);
        (script.nodes[gone].is_alone, script.nodes[gone].is_stopped) = (true, true);
        let since = script.now;
        for node in (0..4).filter(|node| *node != gone) {
            script.tell(node, Input::Exited { node: old, in_doubt });
        }
        script.until("it is recovered", |script| anybody_recovers(script, old).is_some());
        let took = script.now.since(since);
        assert!(took >= least && took <= least.plus(Span::ms(100)), "in doubt: {in_doubt}: {took:?}");
    }
}
