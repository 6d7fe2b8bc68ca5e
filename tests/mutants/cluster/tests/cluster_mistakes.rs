//! Simulation, models and a story find each deliberate mistake.
//!
//! `LUNFS_MISTAKE` names one mistake to be tried alone, `LUNFS_MISTAKE_SEEDS` says how many seeds each may take.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    unreachable_pub
)] // a test

extern crate cluster_with_mistakes as cluster;

#[path = "../../../../cluster/tests/models/mod.rs"]
mod models;
#[path = "../../../../cluster/tests/script/mod.rs"]
#[allow(dead_code)] // its stories that are told here are in `STORIES`, the others in `membership_rules`
mod script;
#[path = "../../../../cluster/tests/scsi/mod.rs"]
#[allow(dead_code)] // The other tests of the mock target are in `reservations`.
mod scsi;
#[path = "../../../../cluster/tests/world/mod.rs"]
mod world;

use cluster::mistakes::{self, Mistake};
use models::agreement::{Agreement, Variant};
use world::Mode;
use world::faults::Fault;
use world::run::Focus;
use world::stalls::Release;

/// The first failing seed of `count`, and what failed. Panics of the engine are finds, too.
fn search(count: u64, focus: &Focus) -> Option<(u64, String)> {
    test_kit::seeds::first_failure(1..count + 1, |seed| world::run::play_in(seed, focus, false).failure)
}

/// Where a mistake is looked for: bad days of the kind on which it matters.
fn focus(mistake: Mistake) -> Focus {
    use Fault::*;
    let (mode, faults): (_, &[Fault]) = match mistake {
        Mistake::RegisterNotRead | Mistake::NotSigned => (Some(Mode::Nothing), &[Pause, Isolate, MendNetwork, Start]),
        Mistake::OneCopyOfTheRegister => (Some(Mode::Nothing), &[TearRegister, TearRegister, Start, Leave, LeaveDirty]),
        Mistake::FailedRegisterWrittenAgain => (Some(Mode::Reservation), &[FailingRegister, Leave, Start, Isolate]),
        Mistake::WatchdogWithoutDrain | Mistake::LatePet => (Some(Mode::Watchdog), &[Pause, HangingWrite, Start]),
        Mistake::SlowBeatRenews => (Some(Mode::Watchdog), &[SlowDisk, Start]),
        Mistake::BeatJudgedByNewLease => (Some(Mode::Watchdog), &[SlowDisk, ChangeLease, ChangeLease, Start]),
        Mistake::FencedWithoutDrain => (Some(Mode::Agent), &[Pause, HangingWrite, Start]),
        Mistake::FailedFenceBelieved => (Some(Mode::Reservation), &[Pause, HangingWrite, Start]),
        Mistake::SilenceIsProof => (Some(Mode::Nothing), &[Pause, HangingWrite, Start]),
        Mistake::OldConfirmationCounts => (Some(Mode::Nothing), &[ConfirmWrongly, Pause]),
        Mistake::TwinTakenForBoot => (Some(Mode::Nothing), &[Pause, HangingWrite]),
        Mistake::DoubtForgotten | Mistake::SlotGivenAwayInDoubt => {
            (Some(Mode::Nothing), &[FailingRegister, FailingRegister, Leave, LeaveDirty, Start, Isolate, MendNetwork])
        }
        Mistake::LastWordTooEarly => {
            (Some(Mode::Nothing), &[HangingRegister, HangingRegister, Leave, LeaveDirty, Start])
        }
        Mistake::OldClaimLetIn => (None, &[Leave, LeaveDirty, Start, Start]),
        Mistake::CopyAccepted => (None, &[CopyDisk, Start]),
        Mistake::DirtyLeaveTakenForClean => (None, &[LeaveDirty, Start]),
        Mistake::NoSlotKept => (None, &[Everybody; 6]),
        Mistake::NothingHandedOver => (None, &[Leave, Start, Start]),
        Mistake::NeighboursNotVouchedFor => (Some(Mode::Nothing), &[Everybody, Kill, Start]),
        Mistake::OneWayLinkCounts | Mistake::OneWayClaimLetIn => (None, &[CutLink, MendNetwork]),
        Mistake::RefusedNodeDoesNotRead => (Some(Mode::Reservation), &[Pause, Isolate, MendNetwork, Start]),
        Mistake::RecovererReplacedBeforeFenced => (Some(Mode::Agent), &[Pause, Pause, Reset, Start]),
        Mistake::EvictedAfterTheLease | Mistake::DiskStallNotTolerated | Mistake::NetworkBlipEndsStall => {
            (None, &[Start])
        }
        Mistake::ResumedAfterFencing => (Some(Mode::Reservation), &[Pause, Pause, Suspend]),
        _ => (None, &[]),
    };
    let has_twins = mistake == Mistake::TwinTakenForBoot;
    let has_split = matches!(mistake, Mistake::OneWayLinkCounts | Mistake::OneWayClaimLetIn);
    let release = if is_about_stalls(mistake) { Release::Current } else { Release::First };
    Focus { mode, faults, has_twins, has_split, release }
}

/// The mutants of reservations come last.
fn is_about_reservations(mistake: Mistake) -> bool {
    mistake as usize >= Mistake::UnverifiedKeyCounts as usize
}

/// Those of steady reads precede them.
fn is_about_steady_reads(mistake: Mistake) -> bool {
    mistake as usize >= Mistake::SteadyReadAlwaysRenews as usize && !is_about_reservations(mistake)
}

/// Those of stall tolerance precede both.
fn is_about_stalls(mistake: Mistake) -> bool {
    mistake as usize >= Mistake::EvictedAfterTheLease as usize
}

/// A name, and whether it goes wrong.
type Story = (&'static str, fn() -> bool);

const STORIES: [Story; 5] = [
    ("the sleeper", script::thaw::serves_after_eviction),
    ("the two founders", script::founders::are_split),
    ("the two claimants", script::claims::hide_each_other),
    ("the failing disk", script::slots::are_wasted),
    ("the suspended member", script::suspended::gives_a_slot_away_twice),
];

#[test]
fn every_mistake_is_found() {
    let setting = |name: &str| std::env::var(name).ok();
    let only = setting("LUNFS_MISTAKE");
    let seeds = setting("LUNFS_MISTAKE_SEEDS").map_or(1000, |text| text.parse().unwrap());
    let (mut tried, mut missed) = (0, Vec::new());
    for mistake in Mistake::ALL {
        let name = format!("{mistake:?}");
        if only.as_ref().is_some_and(|only| *only != name) {
            continue;
        }
        tried += 1;
        mistakes::make(Some(*mistake));
        let model = Agreement { processes: 2, ballots: 2, restarts: 1, variant: Variant::Right };
        let stories: &[Story] = if is_about_steady_reads(*mistake) {
            &script::steady::ALL
        } else if is_about_stalls(*mistake) {
            &script::stalls::ALL
        } else {
            &STORIES
        };
        let mut rules = scsi::rules::ALL.iter().filter(|_| is_about_reservations(*mistake));
        if let Some((rule, _)) = rules.find(|(_, scenario)| std::panic::catch_unwind(scenario).is_err()) {
            println!("{name}: found by the scenario of {rule}");
        } else if !models::holds(model, "agreement").0 {
            println!("{name}: found by the model of agreement");
        } else if let Some((story, _)) =
            stories.iter().find(|(_, goes_wrong)| std::panic::catch_unwind(goes_wrong).is_ok_and(|wrong| wrong))
        {
            println!("{name}: found by the story of {story}");
        } else if let Some((seed, text)) = search(seeds, &focus(*mistake)) {
            println!("{name}: found by seed {seed}: {}", text.chars().take(100).collect::<String>());
        } else {
            println!("{name}: NOT FOUND in {seeds} seeds");
            missed.push(name);
        }
        mistakes::make(None);
    }
    assert!(tried > 0, "there is no such mistake");
    assert!(missed.is_empty(), "not found: {missed:?}");
}
