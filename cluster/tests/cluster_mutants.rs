//! Checks that a script, the Paxos model or the membership simulation detects each mutant.

use std::collections::{HashSet, VecDeque};

use cluster::mutants::{MEMBERSHIP, POWER, STALLS, STEADY_READS};
use stateright::Model;
use test_kit::witnesses::{Detector, seed_of};

use crate::models::agreement::{Agreement, Variant};
use crate::script;
use crate::simulation::FenceMode;
use crate::simulation::faults::Fault;
use crate::simulation::run::{Focus, run_focused};

const SEEDS_MAX: u64 = 1000;

/// The runs that are likely to detect a mutant.
fn focus(mutant: &str) -> Focus {
    use Fault::*;
    let (mode, faults): (_, &[Fault]) = match mutant {
        "RegisterNotRead" | "NotSigned" => (Some(FenceMode::Nothing), &[Pause, Isolate, MendNetwork, Start]),
        "OneCopyOfTheRegister" => (Some(FenceMode::Nothing), &[TearRegister, TearRegister, Start, Leave, LeaveDirty]),
        "FailedRegisterWrittenAgain" => (Some(FenceMode::Reservation), &[FailingRegister, Leave, Start, Isolate]),
        "WatchdogWithoutDrain" | "LatePet" => (Some(FenceMode::Watchdog), &[Pause, HangingWrite, Start]),
        "SlowHeartbeatRenews" => (Some(FenceMode::Watchdog), &[SlowDisk, Start]),
        "HeartbeatCheckedByNewLease" => (Some(FenceMode::Watchdog), &[SlowDisk, ChangeLease, ChangeLease, Start]),
        "FencedWithoutDrain" => (Some(FenceMode::Agent), &[Pause, HangingWrite, Start]),
        "FailedFenceAccepted" => (Some(FenceMode::Reservation), &[Pause, HangingWrite, Start]),
        "SilenceConfirmsFencing" => (Some(FenceMode::Nothing), &[Pause, HangingWrite, Start]),
        "OldConfirmationCounts" => (Some(FenceMode::Nothing), &[ConfirmWrongly, Pause]),
        "TwinCountsAsReboot" => (Some(FenceMode::Nothing), &[Pause, HangingWrite]),
        "FailedRegisterWriteNotReported" | "SlotReusedInDoubt" => (
            Some(FenceMode::Nothing),
            &[FailingRegister, FailingRegister, Leave, LeaveDirty, Start, Isolate, MendNetwork],
        ),
        "FinalHeartbeatTooEarly" => {
            (Some(FenceMode::Nothing), &[HangingRegister, HangingRegister, Leave, LeaveDirty, Start])
        }
        "OldJoinRequestAdmitted" => (None, &[Leave, LeaveDirty, Start, Start]),
        "CopyAccepted" => (None, &[CopyDisk, Start]),
        "UncleanLeaveCountsAsClean" => (None, &[LeaveDirty, Start]),
        "NoSlotKept" => (None, &[Everybody; 6]),
        "LockStateNotTransferred" => (None, &[Leave, Start, Start]),
        "SameHostExitsNotReported" => (Some(FenceMode::Nothing), &[Everybody, Kill, Start]),
        "OneWayLinkCounts" | "OneWayJoinAdmitted" => (None, &[CutLink, MendNetwork]),
        "RefusedNodeDoesNotRead" => (Some(FenceMode::Reservation), &[Pause, Isolate, MendNetwork, Start]),
        "RecovererReplacedBeforeFenced" => (Some(FenceMode::Agent), &[Pause, Pause, Reset, Start]),
        "EvictedAfterTheLease" | "DiskStallNotTolerated" | "NetworkBlipEndsStall" => (None, &[Start]),
        "ResumedAfterFencing" => (Some(FenceMode::Reservation), &[Pause, Pause, Suspend]),
        _ => (None, &[]),
    };
    let has_twins = mutant == "TwinCountsAsReboot";
    let has_split = matches!(mutant, "OneWayLinkCounts" | "OneWayJoinAdmitted");
    Focus { mode, faults, has_twins, has_split }
}

/// A name, and a function that returns whether the rule is broken.
type Script = (&'static str, fn() -> bool);

const SCRIPTS: [Script; 6] = [
    ("the sleeper", script::missed_eviction::has_lease_after_eviction),
    ("the two founders", script::bootstrap::are_split),
    ("the two claimants", script::join_requests::hide_each_other),
    ("the failing disk", script::slots::are_wasted),
    ("the suspended member", script::suspended::assigns_a_slot_twice),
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
    } else if POWER.contains(&mutant) {
        &script::power::ALL
    } else {
        &SCRIPTS
    }
}

fn candidates(mutant: &str) -> Vec<String> {
    let scripts = scripts(mutant).iter().map(|(name, _)| (*name).to_owned());
    scripts.chain((1..=SEEDS_MAX).map(|seed| format!("seed {seed}"))).collect()
}

fn run(mutant: &str, candidate: &str) -> Option<String> {
    if let Some(seed) = seed_of(candidate, "seed") {
        return run_focused(seed, &focus(mutant), false).failure;
    }
    let (_, is_broken) = scripts(mutant).iter().find(|(name, _)| *name == candidate)?;
    // A script that panics has not reached its scenario: it has neither detected the mutant nor passed without it.
    let is_broken = if mutant::is_enabled(mutant) { std::panic::catch_unwind(is_broken).ok()? } else { is_broken() };
    is_broken.then(|| "the rule is broken".to_owned())
}

#[test]
fn every_mutant_is_detected() {
    Detector { candidates, run }.check("membership", &[MEMBERSHIP, POWER, STALLS, STEADY_READS].concat());
}
