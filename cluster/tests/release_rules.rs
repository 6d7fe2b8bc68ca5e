//! Tests that nodes of unsupported releases and current nodes never serve in one cluster.
//!
//! All nodes run the current engine. Only a "new" node reads the records of an "old" one with the version 0.4.0, so the
//! others admit and answer every node, as 0.4.0 and 0.5.0 do.
#![allow(clippy::unwrap_used)] // A test.

use cluster::area::descriptor::Fences;
use cluster::area::heartbeat::Heartbeat;
use cluster::area::join_request::JoinRequest;
use cluster::area::seal::Kind;
use cluster::engine::io::{FenceMethodKind, Input, MembershipLossReason, Output};

use crate::script::{Script, config, member, recovers, seal};

fn show_old_version(offset: u64, sector: &mut [u8]) {
    let heartbeat = Heartbeat::decode(&seal(), offset, sector).map(|it| (Kind::Heartbeat, it.descriptor));
    let record =
        heartbeat.or_else(|_| JoinRequest::decode(&seal(), offset, sector).map(|it| (Kind::Claim, it.descriptor)));
    if let Ok((kind, descriptor)) = record
        && descriptor.name.starts_with("old")
    {
        let version = sector.last_chunk_mut::<24>().unwrap();
        version.fill(0);
        version[..5].copy_from_slice(b"0.4.0");
        seal().close(kind, offset, sector);
    }
}

fn add(script: &mut Script, name: &str) -> usize {
    let mut config = config(u8::try_from(script.nodes.len()).unwrap(), Fences::RESERVATION);
    config.descriptor.name = name.to_owned();
    let node = script.add(config);
    if name == "new" {
        script.nodes[node].read_filter = Some(show_old_version);
    }
    node
}

fn cluster(names: &[&str]) -> Script {
    let mut script = Script::new();
    for name in names {
        let node = add(&mut script, name);
        script.run_until("a node joins", |script| script.has_lease(node));
    }
    script.run(3000);
    script
}

fn has_joined(script: &Script, node: usize) -> bool {
    script.nodes[node].outputs.iter().any(|output| matches!(output, Output::Joined { .. }))
}

/// The names with which `node` was refused.
fn refusal(script: &Script, node: usize) -> Option<Vec<String>> {
    script.nodes[node]
        .outputs
        .iter()
        .find_map(|output| match output {
            Output::OtherVersion { of } => Some(of.iter().cloned().collect::<std::collections::BTreeSet<_>>()),
            _ => None,
        })
        .map(Vec::from_iter)
}

#[test]
fn a_new_node_is_not_admitted_beside_old_ones_and_names_each() {
    for names in [&["old1", "old2"][..], &["previous", "old1", "old2"]] {
        let mut script = cluster(names);
        let epoch = script.nodes[0].engine.epoch().number;
        let new = add(&mut script, "new");
        script.run(20_000);
        assert_eq!(script.nodes[0].engine.epoch().number, epoch);
        assert_eq!(refusal(&script, new).unwrap(), ["old1 (lunfs 0.4.0)", "old2 (lunfs 0.4.0)"]);
    }
}

#[test]
fn an_old_node_is_not_admitted_beside_a_new_one_by_any_proposer() {
    for names in [&["new"][..], &["previous", "new"], &["new", "previous"]] {
        let mut script = cluster(names);
        let (epoch, new) = (script.nodes[0].engine.epoch().number, names.iter().position(|it| *it == "new").unwrap());
        let old = add(&mut script, "old");
        script.run(20_000);
        assert!(script.nodes[0].engine.epoch().number == epoch && !has_joined(&script, old), "{names:?}");
        let notices = script.nodes[new].engine.take_notices();
        assert_eq!(notices.iter().filter(|it| it.text.contains("refused to admit old (lunfs 0.4.0)")).count(), 1);
    }
}

#[test]
fn a_new_node_that_is_admitted_together_with_an_old_one_gives_up_before_its_first_lease() {
    let mut script = cluster(&["previous"]);
    // The proposer misses both requests until each reports a reply.
    script.nodes[0].read_filter = Some(|offset, sector| {
        if JoinRequest::decode(&seal(), offset, sector).is_ok() {
            sector.fill(0);
        }
    });
    let [old, new] = ["old", "new"].map(|name| add(&mut script, name));
    script.run(5000);
    script.nodes[0].read_filter = None;
    script.run_until("the old node joins", |script| script.has_lease(old));
    let reason = MembershipLossReason::UnsupportedMember;
    script.run_until("the new node gives up", |script| {
        script.nodes[new]
            .outputs
            .iter()
            .any(|it| matches!(it, Output::Evicted { reason: found, .. } if *found == reason))
    });
    script.handle(new, Input::Drained);
    script.run(10_000);
    let epoch = script.nodes[0].engine.epoch();
    assert!(epoch.members.len() == 2 && epoch.victims.iter().all(|victim| victim.fenced.is_some()));
    assert!(!has_joined(&script, new) && script.has_lease(old));
    assert_eq!(refusal(&script, new).unwrap(), ["old (lunfs 0.4.0)"]);
}

#[test]
fn an_old_node_that_slips_in_is_evicted() {
    let mut script = cluster(&["previous", "new"]);
    let filter = script.nodes[1].read_filter.take();
    let old = add(&mut script, "old");
    script.run_until("the old node joins", |script| script.has_lease(old));
    let node = member(&script, old);
    script.nodes[1].read_filter = filter;
    script.run(5000);
    assert!(!script.nodes[0].engine.epoch().has(node) && script.has_lease(0) && script.has_lease(1));
}

#[test]
fn a_new_node_fences_and_recovers_a_crashed_old_one() {
    let mut script = cluster(&["old"]);
    let victim = member(&script, 0);
    script.nodes[0].is_stopped = true;
    let new = add(&mut script, "new");
    script
        .run_until("it fences", |script| script.nodes[new].outputs.iter().any(|it| matches!(it, Output::Fence { .. })));
    script.handle(new, Input::Fenced { victim, method: FenceMethodKind::Reservation, is_confirmed: true });
    script.run_until("it recovers", |script| recovers(script, new, victim));
    assert_eq!(refusal(&script, new), None);
}
