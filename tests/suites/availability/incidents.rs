//! Incidents on simulated machines stay small and heal without an operator; see `tests/machines/incidents`.
#![allow(clippy::unwrap_used, missing_docs)] // A failed check panics.

use std::process::Command;

use lunfs_tests::need;

fn site(arguments: &str) {
    need::root_and_fuse();
    need::linux_at_least((5, 14), "shared mappings and time namespaces");
    need::tools(&["python3", "unshare", "nft", "nginx", "redis-server"]);
    let mut command = Command::new(need::repository().join("tests/machines/incidents/run"));
    let status = command.args(arguments.split(' ')).env("LUNFS_BIN", need::lunfs()).status().unwrap();
    assert!(status.success(), "repeat with: tests/machines/incidents/run {arguments}");
}

#[test]
fn two_machines_with_an_agent() {
    let incidents = "hang@2+path-outage@2 cable crash@2 freeze@2 power-loss full-run@2";
    site(&format!("--seed 1 --machines 2 --fencing agent --seconds 12 {incidents}"));
}

#[test]
fn three_machines_without_fencing() {
    site("--seed 1 --machines 3 --fencing none --seconds 12 switch-restart pause@3 restart full-volume power-cut");
}

#[test]
fn drawn_from_a_seed() {
    for seed in test_kit::seeds::from_env("LUNFS_INCIDENT", need::amount(2, 20)) {
        site(&format!("--seed {seed}"));
    }
}

#[test]
fn the_recipes_of_the_manual_survive_moves_a_crash_and_a_power_loss() {
    need::tools(&["ganesha.nfsd", "podman", "crun", "busybox"]);
    for recipe in ["nfs", "container"] {
        site(&format!("--machines 2 --fencing agent --recipe {recipe}"));
    }
}
