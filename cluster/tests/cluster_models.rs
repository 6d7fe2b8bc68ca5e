//! Checks small models of the protocols exhaustively. The correct variants must hold. The deliberately wrong ones must
//! fail, which shows that the models can detect such faults.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::cast_possible_truncation, unreachable_pub)] // a test

use stateright::{Checker, HasDiscoveries, Model};

use crate::models::agreement::{Agreement, Variant};
use crate::models::holds;
use crate::models::recovery::{Mistake, Recovery};
use crate::models::takeover::{Method, Takeover};
use crate::models::thaw::{Order, Thaw};

fn agreement(ballots: u8, restarts: u8, variant: Variant) -> bool {
    let (holds, states) = holds(Agreement { processes: 2, ballots, restarts, variant }, "agreement");
    println!("agreement of 2, {ballots} ballots and {restarts} restarts each, {variant:?}: {holds}, {states} states");
    holds
}

/// With `LUNFS_FULL`, some models are as large as a few minutes allow.
fn is_full() -> bool {
    std::env::var_os("LUNFS_FULL").is_some()
}

#[test]
fn disk_paxos_agrees_across_restarts_and_late_writes() {
    assert!(agreement(2, 1, Variant::Right));
    assert!(agreement(2, 2, Variant::Right));
    if is_full() {
        assert!(agreement(3, 2, Variant::Right));
        assert!(agreement(4, 1, Variant::Right));
    }
}

#[test]
fn disk_paxos_agrees_among_three() {
    for (ballots, restarts) in if is_full() { vec![(1, 0), (1, 2), (2, 0)] } else { vec![(1, 0)] } {
        let model = Agreement { processes: 3, ballots, restarts, variant: Variant::Right };
        let (holds, states) = holds(model, "agreement");
        println!("agreement of 3, {ballots} ballots and {restarts} restarts each: {holds}, {states} states");
        assert!(holds);
    }
}

#[test]
fn shortcuts_of_disk_paxos_break_it() {
    for variant in
        [Variant::ForgetsOnRaising, Variant::ForgetsOnRestart, Variant::DoesNotConfirm, Variant::SlotGivenAwayInDoubt]
    {
        assert!(!agreement(2, 1, variant), "{variant:?}");
    }
    assert!(!agreement(2, 0, Variant::OverlapsItsWrites));
}

#[test]
fn a_takeover_is_safe_with_the_methods_that_prove_something() {
    for method in Method::SAFE {
        let (holds, states) = holds(Takeover(method), "no late write");
        println!("{method:?}: {holds}, {states} states");
        assert!(holds, "{method:?}");
    }
}

#[test]
fn a_takeover_without_proof_is_not() {
    for method in Method::UNSAFE {
        let (holds, states) = holds(Takeover(method), "no late write");
        println!("{method:?}: {holds}, {states} states");
        assert!(!holds, "{method:?}");
    }
}

#[test]
fn locks_of_the_dead_are_granted_when_nothing_depends_on_them_any_more() {
    let (_, property) = recovery(None);
    assert_eq!(property, None);
    for (mistake, broken) in [
        (Mistake::FreedByTheEpoch, "one holder"),
        (Mistake::FreedByTheFence, "replayed first"),
        (Mistake::JournalIgnored, "replayed first"),
        (Mistake::ReportNotAwaited, "one holder"),
        (Mistake::NotAskedAgain, "everybody is answered"),
    ] {
        assert_eq!(recovery(Some(mistake)).1, Some(broken), "{mistake:?}");
    }
}

/// Returns the number of states, and the violated property, if any.
fn recovery(mistake: Option<Mistake>) -> (usize, Option<&'static str>) {
    let checker = Recovery(mistake).checker().threads(2);
    // One counterexample is enough.
    let checker = if mistake.is_some() { checker.finish_when(HasDiscoveries::AnyFailures) } else { checker };
    let checker = checker.spawn_bfs().join();
    let laws = ["one holder", "replayed first", "everybody is answered"];
    let broken = laws.into_iter().find(|law| checker.discovery(law).is_some());
    println!("recovery with {mistake:?}: {broken:?}, {} states", checker.unique_state_count());
    assert!(mistake.is_some() || checker.discovery("the others go on").is_some());
    (checker.unique_state_count(), broken)
}

#[test]
fn who_writes_first_and_then_looks_does_not_thaw_unseen() {
    for (order, is_right) in [
        (Order::Right, true),
        (Order::ProofFromBefore, false),
        (Order::LooksBeforeItsBeat, false),
        (Order::LooksAtMembersOnly, false),
    ] {
        let (holds, states) = holds(Thaw(order), "one of them");
        println!("{order:?}: {holds}, {states} states");
        assert_eq!(holds, is_right, "{order:?}");
    }
    assert!(
        !holds(Thaw(Order::Right), "it thaws").0 && !holds(Thaw(Order::Right), "it is recovered").0,
        "it can be both"
    );
}
