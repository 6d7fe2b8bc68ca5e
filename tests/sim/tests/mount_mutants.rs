//! A script or a seed of the mount simulation detects each mutant of cache coherence.

use std::cell::RefCell;
use std::panic::catch_unwind;

use lunfs_sim::Scenario;
use lunfs_sim::fuse::{self, Focus, Generation, Race, Script, check_script, named_scripts, setup};
use test_kit::witnesses::{Detector, seed_of};

use crate::fuse_simulation::{NEW, OLD};

const SEEDS_MAX: usize = 300;
const DETECTOR: Detector = Detector { candidates: |mutant| [scripts(), seeds(mutant)].concat(), run };

/// A mutant that random runs detect, with the workload and the kernel that need its step.
type Mutant = (&'static str, Focus, Option<Generation>);

const MUTANTS: &[Mutant] = &[
    ("KeepAttributes", Focus::Attributes, None),
    ("KeepPages", Focus::Data, None),
    ("SkipDirectoryBarrier", Focus::Names, None),
    ("TrustNegativeDentries", Focus::Names, None),
    ("TrustPositiveDentries", Focus::Names, None),
    ("KeepOverwrittenPages", Focus::Data, OLD),
    ("CacheReplacement", Focus::Attributes, OLD),
    ("ReadPastStores", Focus::Data, OLD),
    ("LoseWrittenPages", Focus::Data, OLD),
    ("KeepAttributesInUpdate", Focus::Attributes, None),
    ("SkipSizeBarrier", Focus::Size, None),
    ("SkipLateWriteback", Focus::Data, OLD),
    ("IgnoreReadDestination", Focus::Data, NEW),
    ("LoseRenamedRecord", Focus::Names, None),
    ("KeepRefilledPages", Focus::Data, OLD),
    ("KeepReaddirCache", Focus::Names, None),
    ("IgnoreTickets", Focus::Names, None),
    ("InvalidateOnce", Focus::Attributes, None),
    ("SkipShortRead", Focus::Size, None),
    ("SkipAccessBarrier", Focus::Attributes, None),
    ("RefuseEarlyWriteback", Focus::Data, OLD),
    ("KeepReadOnlyPages", Focus::Data, None),
    ("ExemptPathWalk", Focus::Names, None),
    ("IgnoreOldName", Focus::Race(Race::Rename), None),
    ("SkipUnappliedChange", Focus::Race(Race::Unlink), None),
    ("SkipHeldWriteback", Focus::Race(Race::Resize), OLD),
];

/// These need a kill of the daemon. `NoProxy` has the daemon's own threads wait in the kernel, and `ContinueOnLoss` is
/// `-o on_loss=continue`. `Locks` is no switch, but gives the second entry a witness of its own.
const OF_KILLS: &[Mutant] = &[
    ("LoseInheritedDentries", Focus::Names, None),
    ("NoProxy", Focus::Size, None),
    ("ContinueOnLoss", Focus::Data, None),
    ("ContinueOnLoss,Locks", Focus::Locks, None),
];

fn seeds(mutant: &str) -> Vec<String> {
    let Some(entry @ (_, focus, generation)) = MUTANTS.iter().chain(OF_KILLS).find(|it| it.0 == mutant) else {
        return Vec::new();
    };
    let scenario = if OF_KILLS.contains(entry) { Scenario::Kills } else { Scenario::Steady };
    let is_suitable = |seed: &u64| {
        let setup = setup(*seed);
        let has_kernels = generation.is_none_or(|generation| setup.generations.iter().all(|it| *it == generation));
        setup.scenario == scenario && setup.focus == *focus && has_kernels
    };
    (1..).filter(is_suitable).take(SEEDS_MAX).map(|seed| format!("seed {seed}")).collect()
}

pub(crate) fn scripts() -> Vec<String> {
    named_scripts().map(|(name, ..)| name).collect()
}

pub(crate) fn run(mutant: &str, candidate: &str) -> Option<String> {
    let switches = if mutant.split(',').all(mutant::is_enabled) { mutant } else { "" };
    // The first run formats the volume of all later ones.
    mutant::enable("");
    match named_scripts().find(|(name, ..)| name == candidate) {
        // A script that panics has not reached its scenario.
        Some((_, script, generation)) => catch_unwind(|| check_script(script, generation, switches)).ok()?.err(),
        None => fuse::run(seed_of(candidate, "seed")?, switches).violation,
    }
}

#[test]
fn every_mutant_is_detected() {
    let mut mutants = [fuse_mount::mutants::FAULTS, &["NoProxy", "ContinueOnLoss", "ContinueOnLoss,Locks"]].concat();
    // The suite `cache_protocol` detects this one on the kernel of the guest.
    mutants.retain(|mutant| *mutant != "RereadFailedWrite");
    DETECTOR.check("mounts", &mutants);
}

#[test]
fn mutants_violate_the_invariants_of_a_demotion() {
    let cases = [
        ("DemoteKeepsLog", Script::Create, "is demoted with uncommitted changes"),
        ("KeepAttributes", Script::Chown, "is demoted with cached attributes"),
        ("KeepPages", Script::Overwrite, "is demoted with cached pages"),
        ("KeepReadOnlyPages", Script::Store, "has a writer beside read-only pages"),
    ];
    // A node catches the panics of its tasks.
    thread_local!(static PANICS: RefCell<String> = RefCell::default());
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.with_borrow_mut(|panics| panics.push_str(&panic.to_string()));
        print(panic);
    }));
    for (mutant, script, text) in cases {
        mutant::enable("");
        let result = catch_unwind(|| check_script(script, Generation::WriteThrough, mutant));
        assert!(!matches!(result, Ok(Ok(()))), "the simulation passes with {mutant}");
        let panics = PANICS.take();
        assert!(panics.contains(text), "{mutant}: {panics}");
    }
}

#[test]
fn random_runs_alone_detect_the_mutants() {
    for (mutant, ..) in MUTANTS.iter().chain(OF_KILLS) {
        assert!(DETECTOR.find(mutant, None, &seeds(mutant)).is_some(), "{mutant}");
    }
}
