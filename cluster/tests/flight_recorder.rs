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

use cluster::area::descriptor::Fences;
use cluster::engine::io::{FenceMethodKind, Input, Output};
use cluster::times::Lease;

use crate::script::{LAYOUT, Script, WriteKind, WriteOutcome, cluster, config, member, recoverer_of, seal};

#[test]
fn events_of_a_takeover_are_recorded_in_order() {
    let mut script = cluster(3, Fences::AGENT);
    let old = member(&script, 1);
    (script.nodes[1].is_isolated, script.nodes[1].is_stopped) = (true, true);
    let fences = |output: &Output| matches!(output, Output::Fence { victim, .. } if *victim == old);
    let fencer = |script: &Script| script.nodes.iter().position(|node| node.outputs.iter().any(fences));
    script.run_until("it is fenced", |script| fencer(script).is_some());
    let by = fencer(&script).unwrap();
    script.handle(by, Input::Fenced { victim: old, method: FenceMethodKind::Agent, is_confirmed: true });
    script.run_until("it is recovered", |script| recoverer_of(script, old).is_some());
    let recoverer = recoverer_of(&script, old).unwrap();
    script.nodes[recoverer].engine.note_journal(old, 7);
    script.handle(recoverer, Input::Recovered { victim: old });
    script.run(2000);
    let rings = &script.disk[LAYOUT.rings as usize..LAYOUT.header_b as usize];
    let events = cluster::area::ring::events(&seal(), &LAYOUT, rings);
    let mut texts = events.iter().map(|event| event.text.clone());
    for expected in [
        format!("node n1 joined as {old}"),
        "suspects that n1 has failed".to_owned(),
        "node n1 was evicted".to_owned(),
        format!("node n{by} fenced n1 (method: fence agent)"),
        "node n1 is fenced: the fence agent powered it off".to_owned(),
        format!("recovery of node n1 assigned to n{recoverer}"),
        format!("journal 7 of node n1 recovered by n{recoverer}"),
        "recovery of node n1 is complete".to_owned(),
    ] {
        assert!(
            texts.any(|text| text.contains(&expected)),
            "{expected} is not there, or not in this order: {events:#?}"
        );
    }
}

#[test]
fn nodes_with_the_same_name_are_distinguished_by_id() {
    let mut script = Script::new();
    for number in 0..2 {
        let mut config = config(number, Fences::RESERVATION);
        config.descriptor.name = "web".to_owned();
        let node = script.add(config);
        script.run_until("it serves", |script| script.has_lease(node));
    }
    let leaver = member(&script, 1);
    script.handle(1, Input::Leave { clean: true });
    script.run_until("it has left", |script| script.nodes[1].outputs.contains(&Output::Left { clean: true }));
    script.run(2000);
    let rings = &script.disk[LAYOUT.rings as usize..LAYOUT.header_b as usize];
    let events = cluster::area::ring::events(&seal(), &LAYOUT, rings);
    assert!(events.iter().any(|event| event.text == format!("node web ({leaver}) left")), "{events:#?}");
}

/// The next owner of a slot must not overwrite the last events of a previous one.
#[test]
fn events_survive_the_reuse_of_a_slot() {
    let mut script = Script::new();
    let mut rings = BTreeSet::new();
    let last = (0..).find(|number| {
        let node = script.add(config(*number, Fences::RESERVATION));
        script.run_until("it serves", |script| script.has_lease(node));
        let ring = LAYOUT.ring(member(&script, node).slot);
        script.run(2000);
        script.handle(node, Input::Leave { clean: true });
        script.run_until("it has left", |script| script.nodes[node].outputs.contains(&Output::Left { clean: true }));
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
fn recorder_blocks_nothing_and_writes_at_most_once_per_heartbeat() {
    let mut script = Script::new();
    let node = script.add(config(0, Fences::default()));
    let (rings, heartbeats) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
    let counts = (rings.clone(), heartbeats.clone());
    script.set_write_policy(node, move |kind, _| {
        counts.0.set(counts.0.get() + u32::from(kind == WriteKind::Ring));
        counts.1.set(counts.1.get() + u32::from(kind == WriteKind::Heartbeat));
        WriteOutcome::Succeeds
    });
    script.run_until("it joins", |script| script.has_lease(node));
    for ms in (1500..3500).step_by(20) {
        script.handle(node, Input::SetLease(Lease::from_ms(ms).unwrap()));
        script.run(50);
    }
    assert!(rings.get() > 5 && rings.get() <= heartbeats.get(), "{rings:?} {heartbeats:?}");
    script.set_write_policy(
        node,
        |kind, _| if kind == WriteKind::Ring { WriteOutcome::Hangs } else { WriteOutcome::Succeeds },
    );
    script.handle(node, Input::SetLease(Lease::DEFAULT));
    script.run(20_000);
    assert!(script.has_lease(node) && script.nodes[node].hanging.len() == 1);
    script.handle(node, Input::Leave { clean: true });
    script.run_until("it leaves", |script| script.nodes[node].outputs.contains(&Output::Left { clean: true }));
}
