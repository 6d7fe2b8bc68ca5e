//! Shipped operations: scripted failures at each step, the rules of local calls, and the mutants that they detect.

use lunfs_sim::shipping::summaries::{self, Beside, crash_before_the_header};
use lunfs_sim::shipping::{self, Chmod, Failure, Sequence, crash_after_two_changes, fault_during_a_change};
use test_kit::witnesses::{Detector, seed_of};

type Script = fn() -> Option<String>;

const SCRIPTS: [(&str, Script); 27] = [
    ("writes before a change counts", summaries::writes_before_a_change_counts),
    ("crash after a lookup", shipping::crash_after_a_lookup),
    ("crash after an append was read", || shipping::crash_after_a_read(false)),
    ("crash after an overwrite was read", || shipping::crash_after_a_read(true)),
    ("reads of small files", shipping::reads_of_small_files),
    ("crash after an append was seen", || shipping::crash_after_a_change_was_seen(false)),
    ("crash after a name was seen", || shipping::crash_after_a_change_was_seen(true)),
    ("order of append and unlink", || crash_after_two_changes(Sequence::AppendAndUnlink)),
    ("order of create and append", || crash_after_two_changes(Sequence::CreateAndAppend)),
    ("order of create and overwrite", || crash_after_two_changes(Sequence::CreateAndOverwrite)),
    ("order of create and journaled append", || crash_after_two_changes(Sequence::CreateAndJournal)),
    ("unlink after a lookup", shipping::unlink_after_a_lookup),
    ("unlink after a create", shipping::unlink_after_a_create),
    ("chmod by the server", || shipping::chmod_of_a_served_directory(Chmod::Server)),
    ("chmod by a peer", || shipping::chmod_of_a_served_directory(Chmod::Peer)),
    ("chmod after a crash", || shipping::chmod_of_a_served_directory(Chmod::AfterCrash)),
    ("chmod after an unmount", || shipping::chmod_of_a_served_directory(Chmod::AfterUnmount)),
    ("unmount beside a failed requester", shipping::unmount_beside_a_failed_requester),
    ("commits of shipped changes", shipping::commits_of_shipped_changes),
    ("write into a cached hole", shipping::write_into_a_cached_hole),
    ("open for each append", shipping::open_for_each_append),
    ("the only writer", shipping::the_only_writer),
    ("change after its requester", shipping::change_after_its_requester),
    ("kill a waiting process", shipping::kill_a_waiting_process),
    ("rules of local calls", shipping::rules_of_local_calls),
    ("lookup of an evicted directory", shipping::lookup_of_an_evicted_directory),
    ("rename into a quiet directory", shipping::rename_into_a_quiet_directory),
];

/// The three changes take about 10 ms.
fn delays() -> impl Iterator<Item = u64> {
    (0..12_000).step_by(500)
}

/// The header's write takes up to 1 ms.
fn crashes_before_the_header() -> impl Iterator<Item = (Beside, u64)> {
    let cases = [Beside::Nothing, Beside::Thaw, Beside::Append, Beside::Overwrite, Beside::CachedOverwrite];
    cases.into_iter().flat_map(|beside| (0..800).step_by(50).map(move |delay| (beside, delay)))
}

#[test]
fn a_change_that_was_seen_survives_without_its_header() {
    for (beside, delay) in crashes_before_the_header() {
        assert_eq!(crash_before_the_header(beside, delay), None, "{beside:?} after {delay} µs");
    }
}

#[test]
fn each_script_passes() {
    for (name, script) in SCRIPTS {
        assert_eq!(script(), None, "{name}");
    }
}

#[test]
fn a_change_takes_effect_once_whenever_a_node_fails() {
    for failure in [Failure::Crash, Failure::Pause, Failure::PauseRequester] {
        for delay in delays() {
            assert_eq!(fault_during_a_change(failure, delay), None, "{failure:?} after {delay} µs");
        }
    }
}

#[test]
fn a_node_beyond_the_first_file_of_receipts_ships_each_change_once() {
    let violation = || (0..6000).step_by(300).find_map(shipping::crash_during_a_late_nodes_change);
    assert_eq!(violation(), None);
    mutant::enable("ReceiptIgnored");
    assert_eq!(violation().unwrap(), "the append has not taken effect once");
}

#[test]
fn the_replacement_of_a_directory_is_seen_only_after_its_commit() {
    let violation = || delays().take(8).find_map(shipping::crash_after_a_replacement_was_seen);
    assert_eq!(violation(), None);
    mutant::enable("ServedChangeSeenEarly");
    assert_eq!(violation().unwrap(), "a program has seen a change that is undone");
}

#[test]
fn every_mutant_is_detected() {
    let detector = Detector {
        candidates: |_| {
            let timed = ["crash", "pause"].map(|kind| delays().map(move |delay| format!("{kind} after {delay}")));
            let headers = crashes_before_the_header().map(|(beside, delay)| format!("{beside:?} after {delay}"));
            let scripts = SCRIPTS.iter().map(|(name, _)| (*name).to_owned());
            scripts.chain(timed.into_iter().flatten()).chain(headers).collect()
        },
        run: |_, candidate| match (seed_of(candidate, "crash after"), seed_of(candidate, "pause after")) {
            (Some(delay), _) => fault_during_a_change(Failure::Crash, delay),
            (_, Some(delay)) => fault_during_a_change(Failure::Pause, delay),
            _ => match crashes_before_the_header().find(|(it, delay)| format!("{it:?} after {delay}") == candidate) {
                Some((beside, delay)) => crash_before_the_header(beside, delay),
                None => SCRIPTS.iter().find(|(name, _)| *name == candidate)?.1(),
            },
        },
    };
    lunfs_sim::prepare();
    detector.check("shipping", fs_core::mutants::SHIPPING);
}
