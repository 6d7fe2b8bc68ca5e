//! The administrative commands that interrupt no program. A thread runs them beside the load and the events.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use test_kit::Rng;

use super::Model;
use super::cluster::Cluster;

/// These work on any mount.
const QUERIES: [&str; 10] = [
    "sync DIR",
    "sync DIR",
    "scrub DIR",
    "scrub DIR --data",
    "status DIR",
    "df DIR",
    "locks DIR",
    "events DIR",
    "fence show DIR",
    "key show DIR",
];
const CHANGES: [&str; 11] = [
    "trim DIR",
    "grow DIR",
    "key rotate DIR",
    "key reset DIR",
    "label DIR mixed",
    "journals DIR add 1",
    "quota DIR set --dir data --limit 1G",
    "quota DIR set --dir data --limit none",
    "quota DIR set --dir names --limit 1G",
    "quota DIR set --dir names --limit none",
    "quota DIR report --dir",
];
const USER_QUOTAS: [&str; 3] = ["quota DIR set --user 1000 --limit 1G", "quota DIR report", "quota DIR sync"];

pub(super) fn run_commands(cluster: &Cluster, model: &Model, mut rng: Rng, stop: &AtomicBool) {
    let mut commands = [&QUERIES[..], &CHANGES, if cluster.has_quotas() { &USER_QUOTAS } else { &[] }].concat();
    while !stop.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(rng.below(200)));
        let node = rng.index(cluster.hosts.len());
        let command = *rng.pick(&commands);
        let mount = model.mounts[node].lock();
        let is_usable = mount.as_ref().is_some_and(|options| options.is_writable() || QUERIES.contains(&command));
        if !is_usable || model.is_quiet.load(Ordering::SeqCst) {
            continue;
        }
        let events = model.events.load(Ordering::SeqCst);
        let began = model.tick();
        let outcome = cluster.try_lunfs("the administrator", node, command);
        // An event may make a command fail, but not hang. The exit status of `status` is the health, which depends on
        // the load of the host.
        if events.is_multiple_of(2) && events == model.events.load(Ordering::SeqCst) && command != "status DIR" {
            cluster.require_success(&outcome);
            if command == "sync DIR" {
                model.note_sync(node, &began);
            }
        }
        if command.starts_with("journals") {
            commands.retain(|other| *other != command);
        }
    }
}
