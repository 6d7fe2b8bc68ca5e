//! Checks that a script, the Paxos model or the membership simulation detects each mutant.

use std::collections::{HashSet, VecDeque};

use cluster::mutants::{MEMBERSHIP, RESERVATIONS, STALLS, STEADY_READS};
use stateright::Model;
use test_kit::witnesses::{Detector, seed_of};

use crate::models::agreement::{Agreement, Variant};
use crate::world::Mode;
use crate::world::faults::Fault;
use crate::world::run::{Focus, play_in};
use crate::world::stalls::Release;
use crate::{script, scsi};

const SEEDS_MAX: u64 = 1000;

/// The runs that are likely to detect a mutant.
fn focus(mutant: &str) -> Focus {
    use Fault::*;
    let (mode, faults): (_, &[Fault]) = match mutant {
        "RegisterNotRead" | "NotSigned" => (Some(Mode::Nothing), &[Pause, Isolate, MendNetwork, Start]),
        "OneCopyOfTheRegister" => (Some(Mode::Nothing), &[TearRegister, TearRegister, Start, Leave, LeaveDirty]),
        "FailedRegisterWrittenAgain" => (Some(Mode::Reservation), &[FailingRegister, Leave, Start, Isolate]),
        "WatchdogWithoutDrain" | "LatePet" => (Some(Mode::Watchdog), &[Pause, HangingWrite, Start]),
        "SlowBeatRenews" => (Some(Mode::Watchdog), &[SlowDisk, Start]),
        "BeatJudgedByNewLease" => (Some(Mode::Watchdog), &[SlowDisk, ChangeLease, ChangeLease, Start]),
        "FencedWithoutDrain" => (Some(Mode::Agent), &[Pause, HangingWrite, Start]),
        "FailedFenceBelieved" => (Some(Mode::Reservation), &[Pause, HangingWrite, Start]),
        "SilenceIsProof" => (Some(Mode::Nothing), &[Pause, HangingWrite, Start]),
        "OldConfirmationCounts" => (Some(Mode::Nothing), &[ConfirmWrongly, Pause]),
        "TwinTakenForBoot" => (Some(Mode::Nothing), &[Pause, HangingWrite]),
        "DoubtForgotten" | "SlotGivenAwayInDoubt" => {
            (Some(Mode::Nothing), &[FailingRegister, FailingRegister, Leave, LeaveDirty, Start, Isolate, MendNetwork])
        }
        "LastWordTooEarly" => (Some(Mode::Nothing), &[HangingRegister, HangingRegister, Leave, LeaveDirty, Start]),
        "OldClaimLetIn" => (None, &[Leave, LeaveDirty, Start, Start]),
        "CopyAccepted" => (None, &[CopyDisk, Start]),
        "DirtyLeaveTakenForClean" => (None, &[LeaveDirty, Start]),
        "NoSlotKept" => (None, &[Everybody; 6]),
        "NothingHandedOver" => (None, &[Leave, Start, Start]),
        "NeighboursNotVouchedFor" => (Some(Mode::Nothing), &[Everybody, Kill, Start]),
        "OneWayLinkCounts" | "OneWayClaimLetIn" => (None, &[CutLink, MendNetwork]),
        "RefusedNodeDoesNotRead" => (Some(Mode::Reservation), &[Pause, Isolate, MendNetwork, Start]),
        "RecovererReplacedBeforeFenced" => (Some(Mode::Agent), &[Pause, Pause, Reset, Start]),
        "EvictedAfterTheLease" | "DiskStallNotTolerated" | "NetworkBlipEndsStall" => (None, &[Start]),
        "ResumedAfterFencing" => (Some(Mode::Reservation), &[Pause, Pause, Suspend]),
        _ => (None, &[]),
    };
    let has_twins = mutant == "TwinTakenForBoot";
    let has_split = matches!(mutant, "OneWayLinkCounts" | "OneWayClaimLetIn");
    let release = if MEMBERSHIP.contains(&mutant) { Release::First } else { Release::Current };
    Focus { mode, faults, has_twins, has_split, release }
}

/// A name, and a function that returns whether the rule is broken.
type Script = (&'static str, fn() -> bool);

const SCRIPTS: [Script; 6] = [
    ("the sleeper", script::thaw::serves_after_eviction),
    ("the two founders", script::founders::are_split),
    ("the two claimants", script::claims::hide_each_other),
    ("the failing disk", script::slots::are_wasted),
    ("the suspended member", script::suspended::gives_a_slot_away_twice),
    ("the model of agreement", can_disagree),
];

/// Searches the model on this thread. The threads of stateright's checker would not have the mutant.
fn can_disagree() -> bool {
    let model = Agreement { processes: 2, ballots: 2, restarts: 1, variant: Variant::Right };
    let (holds, mut seen) = (model.property("agreement").condition, HashSet::new());
    let mut queue = VecDeque::from(model.init_states());
    while let Some(state) = queue.pop_front() {
        if !holds(&model, &state) {
            return true;
        }
        queue.extend(model.next_states(&state).into_iter().filter(|next| seen.insert(next.clone())));
    }
    false
}

fn scripts(mutant: &str) -> &'static [Script] {
    if STEADY_READS.contains(&mutant) {
        &script::steady::ALL
    } else if STALLS.contains(&mutant) {
        &script::stalls::ALL
    } else {
        &SCRIPTS
    }
}

fn candidates(mutant: &str) -> Vec<String> {
    if RESERVATIONS.contains(&mutant) {
        return scsi::rules::ALL.map(|(name, _)| name.to_owned()).into();
    }
    let scripts = scripts(mutant).iter().map(|(name, _)| (*name).to_owned());
    scripts.chain((1..=SEEDS_MAX).map(|seed| format!("seed {seed}"))).collect()
}

fn run(mutant: &str, candidate: &str) -> Option<String> {
    if let Some(seed) = seed_of(candidate, "seed") {
        return play_in(seed, &focus(mutant), false).failure;
    }
    if let Some((_, assert_rule)) = scsi::rules::ALL.iter().find(|(name, _)| *name == candidate) {
        assert_rule();
        return None;
    }
    let (_, is_broken) = scripts(mutant).iter().find(|(name, _)| *name == candidate)?;
    // A script that panics has not reached its scenario: it has neither detected the mutant nor passed without it.
    let is_broken = if mutant::is_enabled(mutant) { std::panic::catch_unwind(is_broken).ok()? } else { is_broken() };
    is_broken.then(|| "the rule is broken".to_owned())
}

#[test]
fn every_mutant_is_detected() {
    Detector { candidates, run }.check("membership", &[MEMBERSHIP, STALLS, STEADY_READS, RESERVATIONS].concat());
}
