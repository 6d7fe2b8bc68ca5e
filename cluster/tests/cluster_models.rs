//! Checks small models of the protocols exhaustively. The correct variants must hold. The deliberately wrong ones must
//! fail, which shows that the models can detect such faults.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::cast_possible_truncation, unreachable_pub)] // a test

use stateright::{Checker, HasDiscoveries, Model};

use crate::models::agreement::{Agreement, Variant};
use crate::models::early_replies::{AVAILABLE, Design, EarlyReplies, LOUD, NOT_UNDONE, ORDERED, OwnCommit};
use crate::models::holds;
use crate::models::power::{Agent, PowerLoss, Rule};
use crate::models::recovery::{Recovery, RecoveryMutant};
use crate::models::resume::{Order, ResumeRace};
use crate::models::takeover::{Method, Takeover};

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
        [Variant::ForgetsOnRaising, Variant::ForgetsOnRestart, Variant::DoesNotConfirm, Variant::SlotReusedInDoubt]
    {
        assert!(!agreement(2, 1, variant), "{variant:?}");
    }
    assert!(!agreement(2, 0, Variant::OverlapsItsWrites));
}

#[test]
fn takeover_with_a_fencing_confirmation_is_safe() {
    for method in Method::SAFE {
        let (holds, states) = holds(Takeover(method), "no late write");
        println!("{method:?}: {holds}, {states} states");
        assert!(holds, "{method:?}");
    }
}

#[test]
fn takeover_without_a_fencing_confirmation_is_unsafe() {
    for method in Method::UNSAFE {
        let (holds, states) = holds(Takeover(method), "no late write");
        println!("{method:?}: {holds}, {states} states");
        assert!(!holds, "{method:?}");
    }
}

#[test]
fn takeover_after_the_reply_off_is_safe_only_by_the_whole_rule() {
    let properties = ["no late write", "no false eviction", "it stays off", "no takeover"];
    for (agent, rule, violated) in [
        (Agent::Right, Rule::Right, &properties[3..]),
        (Agent::WrongMachine, Rule::Right, &[]),
        (Agent::OneHostNotAsked, Rule::Right, &[]),
        (Agent::OneHost, Rule::Right, &properties),
        (Agent::WrongMachine, Rule::Unchecked, &properties),
        (Agent::Right, Rule::DrainFromQuestion, &["no late write", "no takeover"]),
        (Agent::Right, Rule::NoPowerOff, &properties[2..]),
    ] {
        let checker = PowerLoss(agent, rule).checker().spawn_bfs().join();
        let found: Vec<&str> = properties.into_iter().filter(|it| checker.discovery(it).is_some()).collect();
        println!("{agent:?}, {rule:?}: {found:?}, {} states", checker.unique_state_count());
        assert_eq!(found, violated, "{agent:?}, {rule:?}");
    }
}

#[test]
fn victim_locks_are_granted_only_when_recovery_permits() {
    let (_, property) = recovery(None);
    assert_eq!(property, None);
    for (mutant, broken) in [
        (RecoveryMutant::FreedByTheEpoch, "one holder"),
        (RecoveryMutant::FreedByTheFence, "replayed first"),
        (RecoveryMutant::JournalIgnored, "replayed first"),
        (RecoveryMutant::ReportNotAwaited, "one holder"),
        (RecoveryMutant::NotAskedAgain, "everybody is answered"),
    ] {
        assert_eq!(recovery(Some(mutant)).1, Some(broken), "{mutant:?}");
    }
}

/// Returns the number of states, and the violated property, if any.
fn recovery(mutant: Option<RecoveryMutant>) -> (usize, Option<&'static str>) {
    let checker = Recovery(mutant).checker().threads(2);
    // One counterexample is enough.
    let checker = if mutant.is_some() { checker.finish_when(HasDiscoveries::AnyFailures) } else { checker };
    let checker = checker.spawn_bfs().join();
    let invariants = ["one holder", "replayed first", "everybody is answered"];
    let broken = invariants.into_iter().find(|invariant| checker.discovery(invariant).is_some());
    println!("recovery with {mutant:?}: {broken:?}, {} states", checker.unique_state_count());
    assert!(mutant.is_some() || checker.discovery("the others go on").is_some());
    (checker.unique_state_count(), broken)
}

#[test]
fn writing_before_reading_keeps_resume_and_recovery_exclusive() {
    for (order, is_right) in [
        (Order::Right, true),
        (Order::ConfirmsFromEarlierRead, false),
        (Order::ReadsBeforeHeartbeat, false),
        (Order::ReadsMembersOnly, false),
    ] {
        let (holds, states) = holds(ResumeRace(order), "one of them");
        println!("{order:?}: {holds}, {states} states");
        assert_eq!(holds, is_right, "{order:?}");
    }
    assert!(
        !holds(ResumeRace(Order::Right), "it thaws").0 && !holds(ResumeRace(Order::Right), "it is recovered").0,
        "it can be both"
    );
}

#[test]
fn only_summaries_keep_every_guarantee_with_early_replies() {
    for (design, expected) in [
        (Design::Summaries, &[][..]),
        (Design::SummariesIgnored, &[NOT_UNDONE, LOUD, ORDERED]),
        (Design::Tails(OwnCommit::AfterReport), &[AVAILABLE]),
        (Design::Tails(OwnCommit::AfterReportOrFailure), &[ORDERED]),
        (Design::Tails(OwnCommit::AtOnce), &[ORDERED]),
        (Design::TailOfRecoverer, &[NOT_UNDONE, ORDERED, AVAILABLE]),
    ] {
        for ledger in [1, 2] {
            let is_violated = |property: &&'static str| !holds(EarlyReplies { design, ledger }, property).0;
            let violated = Vec::from_iter([NOT_UNDONE, LOUD, ORDERED, AVAILABLE].into_iter().filter(is_violated));
            assert_eq!(violated, expected, "{design:?}, a ledger for {ledger} changes");
        }
    }
}
