//! Calls end although a peer never pauses, and removed files are freed without a timer. All times are simulated.

use std::time::Duration;

use lunfs_sim::busy_peer::{Call, time};

fn assert_ends_within(call: Call, limit_ms: u64) {
    let time = time(call);
    println!("{call:?}: {time:?}");
    assert!(time.is_some_and(|time| time < Duration::from_millis(limit_ms)), "{call:?}: {time:?}");
}

#[test]
fn a_listing_ends_while_a_peer_fills_the_directory() {
    assert_ends_within(Call::List, 1000);
}

#[test]
fn lookups_of_listed_entries_share_a_turn() {
    assert_ends_within(Call::ListAndStat, 3000);
}

#[test]
fn a_lookup_ends_while_a_peer_replaces_the_entry() {
    assert_ends_within(Call::LookupOfReplacedName, 8000);
}

#[test]
fn an_open_with_o_creat_ends_while_the_name_comes_and_goes() {
    assert_ends_within(Call::CreateOfFlickeringName, 1000);
}

#[test]
fn a_file_that_a_peer_keeps_open_does_not_keep_other_files_allocated() {
    assert_ends_within(Call::FreeBehindOpenFile, 10_000);
}

#[test]
fn a_removed_file_is_freed_when_the_peer_drops_it() {
    assert_ends_within(Call::FreeAfterClose, 500);
}

#[test]
fn a_write_waits_for_the_space_that_a_peer_is_freeing() {
    assert_ends_within(Call::WriteAfterRemoval, 30_000);
}

#[test]
fn fallocate_waits_for_the_space_that_a_peer_is_freeing() {
    assert_ends_within(Call::AllocateAfterRemoval, 30_000);
}

#[test]
fn a_write_that_lacks_space_does_not_wait_for_the_periodic_work_that_it_blocks() {
    assert_ends_within(Call::FailOnFullVolume, 8000);
}
