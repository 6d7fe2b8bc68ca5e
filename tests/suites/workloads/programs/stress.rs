//! Runs the filesystem stressors of stress-ng. Each one that passes on ext4 must pass on lunfs.

use std::ffi::OsStr;
use std::path::Path;

use lunfs_tests::command::{Outcome, run};
use lunfs_tests::ext4::Ext4;
use lunfs_tests::watchdog::{Watchdog, step};

use super::workspace::Workspace;

/// Stressors that do not exercise the filesystem of their directory.
const UNRELATED: [&str; 5] = ["bind-mount", "binderfs", "eventfd", "procfs", "dup"];

/// The status that [`stress`] returns for a stressor that has not run.
const SKIPPED: i32 = -1;

/// Runs `stressor` with two processes for five seconds.
#[track_caller]
fn stress(stressor: &str, dir: &Path) -> Outcome {
    let _step = step(&format!("{stressor} on {}", dir.display()));
    let workers = format!("--{stressor}");
    let args = [workers.as_str(), "2", "--timeout", "5", "--verify", "--oomable", "--temp-path"].map(OsStr::new);
    let mut outcome = run("stress-ng", args.into_iter().chain([dir.as_os_str()]));
    // stress-ng also exits with 0 when it skips a stressor.
    if outcome.status == 0 && outcome.text().contains("skipping stress test") {
        outcome.status = SKIPPED;
    }
    outcome
}

#[test]
#[ignore = "only with --full"]
fn stress_ng_fails_no_more_than_on_ext4() {
    let _watchdog = Watchdog::minutes("stress_ng_fails_no_more_than_on_ext4", 60);
    let workspace = Workspace::new("stress", "2G", &["stress-ng", "mkfs.ext4"]);
    let ext4 = Ext4::of_size(&workspace.scratch, "2G");
    let mount = workspace.mount();
    // "class 'filesystem' stressors: access chattr …"
    let listing = run("stress-ng", ["--class", "filesystem?"]).text();
    let names = listing.rsplit(':').next().unwrap().split_whitespace();
    let names: Vec<&str> = names.filter(|name| !UNRELATED.contains(name)).collect();
    assert!(names.len() > 30, "stress-ng has fewer stressors than expected: {listing}");
    let (mut ran, mut worse) = (0, Vec::new());
    for name in &names {
        let ours = stress(name, mount.dir());
        if ours.status == 0 {
            ran += 1;
        } else {
            let theirs = stress(name, ext4.dir());
            println!("{name}: {} on lunfs, {} on ext4", ours.status, theirs.status);
            if theirs.status == 0 {
                worse.push(format!("{name}\n{}", ours.text()));
            }
        }
    }
    assert!(worse.is_empty(), "these fail on lunfs and not on ext4:\n{}", worse.join("\n"));
    println!("{} stressors, {ran} of them without a failure", names.len());
    workspace.umount(mount);
}
