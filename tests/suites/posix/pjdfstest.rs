//! Runs the POSIX conformance suite pjdfstest on ext4 and on lunfs, and requires the same results.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::collections::BTreeMap;

use lunfs_tests::command::Outcome;
use lunfs_tests::installed::in_a_copy_of_the_system;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::assert_fsck_clean;
use lunfs_tests::watchdog::Watchdog;

const CONFIG: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.02
allow_remount = REMOUNT
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#;

/// The tests that are skipped on lunfs but not on ext4, with the reason.
const SKIPPED: [(&str, &str); 1] = [("link::link_count_max", "four billion links are too many to try")];

/// Mounts ext4, lunfs, and a tmpfs for the cross-device tests. Then runs pjdfstest without remounts and with them.
const SCRIPT: &str = include_str!("pjdfstest/run.sh");

/// Parses the lines `module::test   ok` into a result for each test.
fn results(output: &str) -> BTreeMap<&str, &str> {
    let results = output.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let (name, result) = (words.next()?, words.next()?);
        (name.contains("::") && ["ok", "FAILED", "skipped"].contains(&result)).then_some((name, result))
    });
    results.collect()
}

#[track_caller]
fn compare(scratch: &Scratch, what: &str, outcome: &Outcome) -> usize {
    let mut done = 0;
    for config in ["plain", "remount"] {
        let [ext4, lunfs] =
            ["ext4", "mnt"].map(|fs| std::fs::read_to_string(scratch.path(&format!("{fs}.{config}"))).unwrap());
        let (theirs, ours) = (results(&ext4), results(&lunfs));
        assert!(theirs.keys().eq(ours.keys()) && !ours.is_empty(), "{what}: other tests were run\n{}", outcome.text());
        for (name, result) in ours {
            let excused = SKIPPED.iter().any(|(skipped, _)| *skipped == name) && result == "skipped";
            assert!(
                result == theirs[name] || excused,
                "{what}: {name}: {result} on lunfs, {} on ext4\n{lunfs}",
                theirs[name]
            );
            done += usize::from(result == "ok");
        }
    }
    done
}

/// Unless `options` begins with `single`, a second node has the volume mounted.
fn conforms(mkfs: &str, options: &str) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "mkfs.ext4", "pjdfstest"]);
    let _watchdog = Watchdog::minutes("pjdfstest", 15);
    let what = format!("{mkfs} {options}");
    let scratch = Scratch::new("pjdfstest");
    for (name, remount) in [("plain", "false"), ("remount", "true")] {
        std::fs::write(scratch.path(&format!("{name}.toml")), CONFIG.replace("REMOUNT", remount)).unwrap();
    }
    let outcome = in_a_copy_of_the_system(&scratch, &SCRIPT.replace("MKFS", mkfs).replace("OPTIONS", options)).ok();
    let done = compare(&scratch, &what, &outcome);
    // 384 without remounts, 13 with them.
    assert!(done >= 397, "{what}: only {done} tests passed");
    assert_fsck_clean(&scratch.path("volume.img"));
    println!("{what}: {done} tests passed");
}

#[test]
fn a_default_mount_matches_ext4() {
    conforms("", "defaults");
}

#[test]
fn results_match_ext4_with_512_byte_blocks() {
    conforms("-b 512", "defaults");
}

#[test]
fn results_match_ext4_in_single_node_mode() {
    conforms("", "single");
}

#[test]
fn results_match_ext4_over_fuser() {
    conforms("", "single,transport=fuser");
}
