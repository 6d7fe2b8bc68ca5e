//! Readers with warm caches never see less than a writer on another node has completed.
//!
//! `LUNFS_COUNTER_SECONDS` sets the duration of each test; 50 makes ten minutes in total.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::time::Duration;

use lunfs_tests::coherence::counter::{Change, Sides, check_counter};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::rng::seed;
use lunfs_tests::watchdog::Watchdog;

fn assert_never_stale(change: Change) {
    let seconds = std::env::var("LUNFS_COUNTER_SECONDS").map(|text| text.parse().expect("a number of seconds"));
    let duration = Duration::from_secs(seconds.unwrap_or_else(|_| need::amounts(1, 2, 50)));
    let _watchdog = Watchdog::new(change.name(), duration + Duration::from_secs(300));
    let Some(nodes) = Mounts::new("counter", 2) else { return };
    let watch = nodes.watch();
    let seed = seed();
    println!("LUNFS_SEED={seed}");
    let sides = Sides { writer: &nodes.dir(0), readers: &nodes.dir(1) };
    let report = check_counter(sides, change, duration, seed).unwrap_or_else(|error| panic!("{error}"));
    println!("{}: {report}", change.name());
    assert!(report.changes > 0 && report.checks > report.changes && report.creates > 0, "too little was checked");
    drop(watch);
    nodes.end();
}

#[test]
fn an_overwrite_is_seen_through_read_only_descriptors() {
    assert_never_stale(Change::Overwrite);
}

#[test]
fn an_overwrite_is_seen_after_each_open() {
    assert_never_stale(Change::OverwriteReopened);
}

#[test]
fn an_overwrite_is_seen_through_read_write_descriptors() {
    assert_never_stale(Change::OverwriteReadWrite);
}

#[test]
fn an_append_is_seen_by_stat_and_read() {
    assert_never_stale(Change::Append);
}

#[test]
fn a_truncation_is_seen_by_stat_and_read() {
    assert_never_stale(Change::Truncate);
}

#[test]
fn chmod_and_utimes_are_seen_by_stat() {
    assert_never_stale(Change::Attributes);
}

#[test]
fn a_rename_over_a_file_is_seen() {
    assert_never_stale(Change::RenameFile);
}

#[test]
fn a_rename_of_a_directory_in_the_path_is_seen() {
    assert_never_stale(Change::RenameDirectory);
}

#[test]
fn a_replaced_symlink_is_seen() {
    assert_never_stale(Change::Symlink);
}

#[test]
fn create_and_unlink_are_seen_by_lookups() {
    assert_never_stale(Change::CreateUnlink);
}

#[test]
fn create_and_unlink_are_seen_by_readdir() {
    assert_never_stale(Change::Listing);
}

#[test]
fn a_store_to_a_mapping_is_seen_under_a_file_lock() {
    need::linux_at_least((5, 14), "shared mappings");
    assert_never_stale(Change::Mapping);
}
