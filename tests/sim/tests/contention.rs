//! The flushes per operation of nodes that contend, on a fast disk and on one with a latency of 1 ms.

use lunfs_sim::{Workload, contend};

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
}
