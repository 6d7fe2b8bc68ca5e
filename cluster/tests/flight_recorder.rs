//! Tests the event log that nodes record in the rings of the cluster area.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    unreachable_pub,
    dead_code
)] // a test

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use cluster::area::person::Fences;
use cluster::engine::io::{Input, Output, Rung};
use cluster::times::Lease;

use crate::script::{Fate, Kind, LAYOUT, Script, anybody_recovers, cluster, config, member, seal};

#[test]
fn what_has_happened_can_be_read_afterwards_in_order() {
    let mut script = cluster(3, Fences::AGENT);
    let old = member(&script, 1);
    (script.nodes[1].is_alone, script.nodes[1].is_stopped) = (true, true);
    let fences = |output: &Output| matches!(output, Output::Fence { victim, .. } if *victim == old);
    let fencer = |script: &Script| script.nodes.iter().position(|node| node.said.iter().any(fences));
    script.until("it is fenced", |script| fencer(script).is_some());
    let by = fencer(&script).unwrap();
    script.tell(by, Input::Fenced { victim: old, rung: Rung::Agent, proven: true });
    script.until("it is recovered", |script| anybody_recovers(script, old).is_some());
    let recoverer = anybody_recovers(&script, old).unwrap();
    script.nodes[recoverer].engine.note_journal(old, 7);
    script.tell(recoverer, Input::Recovered { victim: old });
    script.run(2000);
    let rings = &script.disk[LAYOUT.rings as usize..LAYOUT.header_b as usize];
    let events = cluster::area::ring::events(&seal(), &LAYOUT, rings);
    let mut texts = events.iter().map(|event| event.text.clone());
    for what in [
        format!("node n1 joined as {old}"),
        "suspects that n1 has failed".to_owned(),
        "node n1 was evicted".to_owned(),
        format!("node n{by} fenced n1 (method: fence agent)"),
        "node n1 is fenced: the fence agent powered it off".to_owned(),
        format!("recovery of node n1 assigned to n{recoverer}"),
        format!("journal 7 of node n1 recovered by n{recoverer}"),
        "recovery of node n1 is complete".to_owned(),
    ] {
        assert!(texts.any(|text| text.contains(&what)), "{what} is not there, or not in this order: {events:#?}");
    }
}

#[test]
fn nodes_with_the_same_name_are_told_apart_by_id() {
    let mut script = Script::new();
    for number in 0..2 {
        let mut config = config(number, Fences::RESERVATION);
        config.person.name = "web".to_owned();
        let node = script.add(config);
        script.until("it serves", |script| script.serves(node));
    }
    let leaver = member(&script, 1);
    script.tell(1, Input::Leave { clean: true });
    script.until("it has left", |script| script.nodes[1].said.contains(&Output::Left { clean: true }));
    script.run(2000);
    let rings = &script.disk[LAYOUT.rings as usize..LAYOUT.header_b as usize];
    let events = cluster::area::ring::events(&seal(), &LAYOUT, rings);
    assert!(events.iter().any(|event| event.text == format!("node web ({leaver}) left")), "{events:#?}");
}

/// The next owner of a slot must not overwrite the last events of a previous one.
#[test]
fn what_earlier_owners_of_a_slot_have_recorded_stays() {
    let mut script = Script::new();
    let mut rings = BTreeSet::new();
    let last = (0..).find(|number| {
        let node = script.add(config(*number, Fences::RESERVATION));
        script.until("it serves", |script| script.serves(node));
        let ring = LAYOUT.ring(member(&script, node).slot);
        script.run(2000);
        script.tell(node, Input::Leave { clean: true });
        script.until("it has left", |script| script.nodes[node].said.contains(&Output::Left { clean: true }));
        !rings.insert(ring)
    });
    let rings = &script.disk[LAYOUT.rings as usize..LAYOUT.header_b as usize];
    let events = cluster::area::ring::events(&seal(), &LAYOUT, rings);
    for number in 0..=last.unwrap() {
        let joined = format!("node n{number} joined");
        assert!(events.iter().any(|event| event.text.contains(&joined)), "{joined}: {events:#?}");
    }
}

#[test]
fn nothing_waits_for_the_flight_recorder_and_it_writes_no_more_often_than_there_are_beats() {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    let (rings, beats) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
    let counts = (rings.clone(), beats.clone());
    script.judge(node, move |kind, _| {
        counts.0.set(counts.0.get() + u32::from(kind == Kind::Ring));
        counts.1.set(counts.1.get() + u32::from(kind == Kind::Beat));
        Fate::Lands
    });
    script.until("it joins", |script| script.serves(node));
    for ms in (1500..3500).step_by(20) {
        script.tell(node, Input::SetLease(Lease::from_ms(ms).unwrap()));
        script.run(50);
    }
    assert!(rings.get() > 5 && rings.get() <= beats.get(), "{rings:?} {beats:?}");
    script.judge(node, |kind, _| if kind == Kind::Ring { Fate::Hangs } else { Fate::Lands });
    script.tell(node, Input::SetLease(Lease::DEFAULT));
    script.run(20_000);
    assert!(script.serves(node) && script.nodes[node].hanging.len() == 1);
    script.tell(node, Input::Leave { clean: true });
    script.until("it leaves", |script| script.nodes[node].said.contains(&Output::Left { clean: true }));
}
