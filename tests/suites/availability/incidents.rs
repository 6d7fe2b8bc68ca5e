//! Incidents on simulated machines stay small and heal without an operator; see `tests/machines/incidents`.
#![allow(clippy::unwrap_used)] // A failed check panics.

use std::process::Command;

use lunfs_tests::need;

/// CI shares its CPUs with other tests, so its bulk jobs are small and it checks no speed.
const IN_CI: &str = "--seed 1 --seconds 12 --files 500 --no-speed-rules";

fn site(arguments: &str) {
    need::root_and_fuse();
    need::linux_at_least((5, 14), "shared mappings and time namespaces");
    need::tools(&["python3", "unshare", "nft", "nginx", "redis-server", "cc", "pkg-config"]);
    if !Command::new("pkg-config").args(["--exists", "fuse3"]).status().unwrap().success() {
        need::skip("the model of the disk needs libfuse3-dev");
    }
    let mut command = Command::new(need::repository().join("tests/machines/incidents/run"));
    let status = command.args(arguments.split(' ')).env("LUNFS_BIN", need::lunfs()).status().unwrap();
    assert!(status.success(), "repeat with: tests/machines/incidents/run {arguments}");
}

#[test]
fn two_machines_with_an_agent() {
    let incidents = "hang@2+path-outage@2 unpack:50,cable crash@2 freeze@2 chmod,power-loss full-run@2";
    site(&format!("{IN_CI} --machines 2 --volumes 2 --fencing agent {incidents}"));
}

#[test]
fn three_machines_without_fencing() {
    let incidents = "switch-restart pause@3 chmod:50,restart full-volume power-cut";
    site(&format!("{IN_CI} --machines 3 --volumes 1 --fencing none {incidents}"));
}

#[test]
fn bulk_jobs_delay_neither_small_calls_nor_a_takeover() {
    let plans = "chmod unpack remove chmod,power-loss chmod:80,cable";
    site(&format!(
        "--seed {} --machines 3 --volumes 1 --fencing agent --seconds 20 --files 36000 {plans}",
        test_kit::seeds::first()
    ));
}

#[test]
fn drawn_from_a_seed() {
    for seed in test_kit::seeds::from_env("LUNFS_INCIDENT", need::amount(10, 40)) {
        site(&format!("--seed {seed} --rounds 5"));
    }
}

#[test]
fn the_recipes_of_the_manual_survive_moves_a_crash_and_a_power_loss() {
    need::tools(&["ganesha.nfsd", "podman", "crun", "busybox"]);
    for recipe in ["nfs", "container"] {
        site(&format!("--machines 2 --volumes 1 --fencing agent --files 500 --recipe {recipe}"));
    }
}
