//! The flushes and glock transfers per operation of nodes that contend, on a fast disk and on one with a latency of
//! 1 ms.

use lunfs_sim::trees::{self, Walk};
use lunfs_sim::{Workload, contend, flush_deferred_writes, open_beside_a_writer, session_with_pauses};

fn assert_flushes(workload: Workload, flushes_max: f64) {
    for (disk_latency, operation_time) in [(100, 100), (1000, 100), (1000, 500)] {
        let outcome = contend(workload, disk_latency, operation_time);
        let [first, second] = outcome.operations;
        let flushes = outcome.flushes as f64 / (first + second) as f64;
        println!(
            "{workload:?}, disk {disk_latency} µs, program {operation_time} µs: {flushes:.3} flushes, {outcome:?}"
        );
        assert!(flushes <= flushes_max);
        assert!(first.min(second) * 3 > first.max(second) && outcome.longest < 500_000, "a node starves");
    }
}

#[test]
fn handoff_takes_at_most_3_flushes() {
    assert_flushes(Workload::Handoff, 3.0);
}

/// The exceptions are the first turns, and appends that allocate a block.
#[test]
fn glock_transfer_takes_2_serial_requests_for_an_overwrite_and_4_for_an_append() {
    for (workload, expected) in [(Workload::Handoff, 2), (Workload::AppendsInTurns, 4)] {
        let outcome = contend(workload, 500, 100);
        assert!(outcome.serial_requests == expected && outcome.operations[1] > 100, "{workload:?}: {outcome:?}");
    }
}

#[test]
fn disjoint_writes_share_a_flush_among_20() {
    assert_flushes(Workload::DisjointWrites, 0.05);
}

#[test]
fn appends_share_a_flush_among_20() {
    assert_flushes(Workload::Appends, 0.05);
}

#[test]
fn creates_in_one_directory_share_a_flush_among_10() {
    assert_flushes(Workload::Creates, 0.1);
}

#[test]
fn renames_between_two_directories_share_a_flush_among_5() {
    assert_flushes(Workload::Renames, 0.2);
}

#[test]
fn a_copy_and_a_direct_writer_get_equal_turns() {
    assert_flushes(Workload::Backup, 0.035);
}

/// A stat that took the glock would wait for the writer's minimum hold time.
#[test]
fn a_busy_file_is_watched_without_demotions() {
    let outcome = contend(Workload::Watch, 1000, 1000);
    let [writes, stats] = outcome.operations;
    assert!(stats > writes / 2 && outcome.flushes * 50 < writes, "{outcome:?}");
}

/// Both pay one demotion with I/O per turn. A deferral of each would double the time.
#[test]
fn polling_for_a_turn_is_about_as_fast_as_a_handoff() {
    let turns = |workload| contend(workload, 1000, 100).operations.iter().sum::<u64>();
    let (polling, handoffs) = (turns(Workload::Polling), turns(Workload::Handoff));
    println!("{polling} turns by polling, {handoffs} by being told");
    assert!(polling * 4 > handoffs * 3, "{polling} and {handoffs} turns");
}

#[test]
fn directory_glock_transfer_takes_8_serial_requests() {
    let outcome = contend(Workload::LinksInTurns, 500, 100);
    assert!(outcome.serial_requests == 8 && outcome.operations[1] > 50, "{outcome:?}");
}

/// Nodes that take turns complete at most one write in each latency of the disk, so 2,000.
#[test]
fn direct_writes_of_two_nodes_overlap() {
    let outcome = contend(Workload::DirectWrites, 1000, 100);
    assert!(outcome.operations.iter().all(|count| *count > 1200), "{outcome:?}");
    assert!(outcome.flushes * 10 < outcome.operations.iter().sum(), "{outcome:?}");
}

#[test]
fn direct_writes_of_two_nodes_are_flushed_by_a_sync_or_a_demotion() {
    assert_eq!(flush_deferred_writes(), None);
}

#[test]
fn an_open_for_writing_leaves_the_glock_with_a_writer_and_respects_flags() {
    assert_eq!(open_beside_a_writer(), None);
}

/// The exceptions are the first turns.
#[test]
fn a_locked_counter_takes_one_transfer_and_one_flush() {
    let outcome = contend(Workload::Counter, 1000, 100);
    let operations: u64 = outcome.operations.iter().sum();
    assert!(operations > 500 && outcome.flushes.max(outcome.transfers) < operations + 20, "{outcome:?}");
}

#[test]
fn a_locked_file_moves_once_and_with_its_content_after_a_pause() {
    assert_eq!(session_with_pauses(), None);
}

/// The exceptions are the first use of each directory, and the commits.
#[test]
fn renames_in_separate_directories_move_no_glock() {
    let outcome = contend(Workload::OwnRenames, 1000, 100);
    assert!(outcome.transfers < 10 && outcome.operations.iter().all(|count| *count > 5000), "{outcome:?}");
}

/// Nodes that each hold one directory, and lose it while they wait for the other, need four flushes for each rename.
#[test]
fn renames_with_short_pauses_share_the_transfers_of_their_directories() {
    for operation_time in [250, 1000, 2000, 3000] {
        let outcome = contend(Workload::Renames, 1000, operation_time);
        let operations: u64 = outcome.operations.iter().sum();
        println!("{operation_time} µs: {outcome:?}");
        assert!(2 * outcome.transfers < 3 * operations && outcome.flushes < 3 * operations, "{outcome:?}");
    }
}

/// One call in each pause would keep a glock for its whole turn of 16 demotions.
#[test]
fn a_mostly_idle_node_does_not_keep_its_peer_waiting() {
    for workload in [Workload::Appends, Workload::Creates] {
        let outcome = contend(workload, 1000, 3000);
        println!("{workload:?}: {outcome:?}");
        assert!(outcome.longest < 60_000, "{workload:?}: {outcome:?}");
    }
}

/// The exceptions are the first turns. Alone, each node would complete 400 operations.
#[test]
fn nodes_with_pauses_ship_their_changes_instead_of_moving_glocks() {
    for (workload, operation_time) in [(Workload::Appends, 5000), (Workload::Creates, 2500), (Workload::Renames, 2500)]
    {
        let outcome = contend(workload, 1000, operation_time);
        let operations: u64 = outcome.operations.iter().sum();
        assert!(outcome.transfers * 20 < operations && operations > 480, "{workload:?}: {outcome:?}");
    }
}

/// The peer's own tree lies beside the changed one, and must keep its glocks.
#[test]
fn changing_a_tree_that_the_peer_has_read_takes_at_most_twice_as_long() {
    for walk in [Walk::Remove, Walk::Chown, Walk::Link] {
        let [alone, shared] = [false, true].map(|is_read_by_peer| trees::cost(walk, is_read_by_peer));
        println!("{walk:?}: {alone:?}, {shared:?}");
        assert!(shared.time <= 2 * alone.time, "{walk:?}: {alone:?}, {shared:?}");
        assert!(shared.demotions < trees::INODES + 10, "{walk:?}: {shared:?}");
    }
}

#[test]
fn changing_15_files_of_a_tree_leaves_most_glocks_with_the_peer() {
    let cost = trees::cost(Walk::Sparse, true);
    assert!((15..=4 * 15).contains(&cost.demotions), "{cost:?}");
}

#[test]
fn a_cleanup_leaves_the_other_files_with_the_peer() {
    for stays_busy in [false, true] {
        assert_eq!(trees::cleanup_cost(stays_busy), trees::CleanupCost::default(), "busy: {stays_busy}");
    }
}

/// The prefetch would wait one second for the next change.
#[test]
fn an_unmount_does_not_wait_for_the_prefetch_of_a_tree() {
    for directories in [5, 20, 100] {
        let time_us = trees::unmount_time(directories);
        println!("{directories}: {time_us}");
        assert!(time_us < 250_000, "after {directories} directories: {time_us} µs");
    }
}
