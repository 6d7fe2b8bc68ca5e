//! The simulation of whole mounts, for `LUNFS_FUSE_SECONDS` of consecutive seeds from `LUNFS_FUSE_SEED`.
#![allow(clippy::unwrap_used, clippy::panic, clippy::cast_possible_truncation)] // A failed check panics.

use std::io::Write;
use std::time::{Duration, Instant};

use lunfs_sim::fuse::{Focus, Generation, Race, Script, check_script, check_traces, run, setup};
use lunfs_sim::{Counts, Scenario, first_seed};
use parking_lot::Mutex;
use test_kit::seeds::{first_failure, setting};

const BATCH: u64 = 8;

/// Unlike `println!`, this is also shown if the test passes.
fn show(line: &str) {
    writeln!(std::io::stderr(), "{line}").ok();
}

#[test]
fn no_seed_breaks_a_guarantee() {
    let (started, limit) = (Instant::now(), Duration::from_secs(setting("LUNFS_FUSE_SECONDS", 25)));
    let (first, counts) = (first_seed("LUNFS_FUSE_SEED"), Mutex::new(Counts::default()));
    let mut next = first;
    while started.elapsed() < limit || next - first < 3 * BATCH {
        let failure = first_failure(next..next + BATCH, |seed| {
            let run = run(seed, "");
            counts.lock().add(&run.counts);
            run.violation
        });
        if let Some((seed, violation)) = failure {
            panic!("seed {seed}: {violation}\nreplay: cargo run -p lunfs-sim -- --fuse --seed {seed}");
        }
        next += BATCH;
    }
    let counts = counts.into_inner();
    show(&format!("{} seeds from {first}: {counts}", next - first));
    for event in ["attribute cache hits", "dentry cache hits", "discarded replies", "observed caches", "writebacks"] {
        assert!(counts.0.contains_key(event), "no run had {event}");
    }
}

#[test]
fn a_seed_determines_the_trace() {
    for kind in [(Focus::Mixed, Scenario::Calm), (Focus::Mixed, Scenario::Kills), (Focus::Locks, Scenario::Kills)] {
        let seed = (1..).find(|seed| (setup(*seed).focus, setup(*seed).scenario) == kind).unwrap();
        // Another thread has other hash keys.
        assert_eq!(run(seed, ""), std::thread::spawn(move || run(seed, "")).join().unwrap(), "seed {seed}");
    }
}

#[test]
fn the_model_sends_the_requests_of_a_real_kernel() {
    for generation in [Generation::WriteThrough, Generation::LateWriteback, Generation::Current] {
        check_traces(generation).unwrap_or_else(|differences| panic!("{generation:?}:\n{differences}"));
    }
}

#[test]
fn each_script_passes_and_detects_its_mutant() {
    for (script, mutant, needed_on) in [
        (Script::Touch, "MissTouch", None),
        (Script::Setgid, "KeepSetgid", None),
        (Script::Sticky, "TrustStickyCheck", None),
        (Script::Mtime, "LoseMappedMtime", None),
        (Script::Stall, "BlockLockHolder,SkipForcedLookups", None),
        (Script::Pause, "RetainOpenFile", None),
        (Script::Move, "MoveOutdatedDentry", None),
        (Script::Kill, "GuardianKeepsAttributes", None),
        (Script::Chmod, "SkipAccessBarrier", None),
        (Script::Truncation, "TrustZeroedWrite", OLD),
        (Script::Append, "KeepStaleTail", NEW),
        (Script::Blackout, "IgnoreBlockedPages", None),
    ] {
        for generation in [Generation::WriteThrough, Generation::LateWriteback, Generation::Current] {
            assert_eq!(check_script(script, generation, ""), Ok(()), "{script:?} on {generation:?}");
            if needed_on.is_none_or(|it| it == generation) {
                assert_eq!(check_script(script, generation, mutant), Err("the rule is broken".into()), "{mutant}");
            }
        }
    }
}

/// `CacheReadWrite` is `-o rdwr=cached`.
#[test]
fn cached_read_write_descriptors_lose_no_data_on_current_kernels() {
    for script in [Script::Truncation, Script::Extension] {
        assert_eq!(check_script(script, Generation::Current, "CacheReadWrite"), Ok(()));
        let broken = check_script(script, Generation::Current, "CacheReadWrite,TrustZeroedWrite");
        assert_eq!(broken, Err("the rule is broken".into()));
    }
    let is_suitable = |seed: &u64| {
        let setup = setup(*seed);
        matches!(setup.focus, Focus::Data | Focus::Size) && !setup.generations.contains(&Generation::WriteThrough)
    };
    for seed in (1..).filter(is_suitable).take(6) {
        assert_eq!(run(seed, "CacheReadWrite").violation, None, "seed {seed}");
    }
}

#[test]
fn the_barrier_needs_no_stack_to_pass_the_holder_of_a_directory() {
    for generation in [Generation::WriteThrough, Generation::LateWriteback, Generation::Current] {
        assert_eq!(check_script(Script::Stall, generation, "BlockLockHolder"), Ok(()), "{generation:?}");
    }
    let has_names = |seed: &u64| matches!(setup(*seed).focus, Focus::Names | Focus::Race(Race::Rename | Race::Unlink));
    let count = setting("LUNFS_FUSE_HIDDEN_SEEDS", 8);
    let seeds: Vec<u64> = (1..).filter(has_names).take(count as usize).collect();
    let failure = first_failure(0..count, |index| run(seeds[index as usize], "BlockLockHolder").violation);
    assert_eq!(failure.map(|(index, violation)| (seeds[index as usize], violation)), None);
}

#[test]
fn a_write_that_the_guardian_fails_hides_no_lost_store() {
    assert_eq!(check_script(Script::FailedWrite, Generation::WriteThrough, ""), Ok(()));
}

const OLD: Option<Generation> = Some(Generation::WriteThrough);
const NEW: Option<Generation> = Some(Generation::Current);

/// A switch of `fuse-mount/src/coherence/mutant.rs`, with the workload and the kernel that need its step.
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
    ("KeepListing", Focus::Names, None),
    ("IgnoreTickets", Focus::Names, None),
    ("InvalidateOnce", Focus::Attributes, None),
    ("SkipShortRead", Focus::Size, None),
    ("SkipAccessBarrier", Focus::Attributes, None),
    ("RefuseEarlyWriteback", Focus::Data, OLD),
    ("KeepReadOnlyPages", Focus::Data, None),
    ("ExemptPathWalk", Focus::Names, None),
    ("IgnoreOldName", Focus::Race(Race::Rename), None),
    ("SkipUnappliedChange", Focus::Race(Race::Unlink), None),
    ("SkipLockBarrier", Focus::Race(Race::Lock), None),
    ("KeepStaleTail", Focus::Race(Race::Tail), NEW),
    ("SkipHeldWriteback", Focus::Race(Race::Resize), OLD),
];

/// These need a kill of the daemon. `NoProxy` has the daemon's own threads wait in the kernel, and `ContinueOnLoss` is
/// `-o on_loss=continue`.
const OF_KILLS: &[Mutant] = &[
    ("LoseInheritedDentries", Focus::Names, None),
    ("NoProxy", Focus::Size, None),
    ("ContinueOnLoss", Focus::Data, None),
    ("ContinueOnLoss", Focus::Locks, None),
];

/// Where the search begins for the mutants that few runs detect. An outdated number only costs time.
const FIRST_RUNS: &[(&str, u64)] =
    &[("KeepListing", 88), ("RefuseEarlyWriteback", 86), ("SkipLockBarrier", 16), ("KeepStaleTail", 15)];

#[test]
fn every_mutant_is_found() {
    let (limit, only) = (setting("LUNFS_FUSE_MUTANT_SEEDS", 300), std::env::var("LUNFS_FUSE_MUTANT").ok());
    let mut missed = Vec::new();
    let is_selected =
        |mutant: &&Mutant| only.as_ref().is_none_or(|names| names.split(',').any(|name| name == mutant.0));
    let groups = [(MUTANTS, Scenario::Steady), (OF_KILLS, Scenario::Kills)];
    let selected = groups.map(|(mutants, scenario)| mutants.iter().filter(is_selected).map(move |it| (it, scenario)));
    for ((name, focus, generation), scenario) in selected.into_iter().flatten() {
        let is_suitable = |seed: &u64| {
            let setup = setup(*seed);
            let has_kernels = generation.is_none_or(|generation| setup.generations.iter().all(|it| *it == generation));
            setup.scenario == scenario && setup.focus == *focus && has_kernels
        };
        let seeds: Vec<u64> = (1..).filter(is_suitable).take(limit as usize).collect();
        // A seed that fails anyway says nothing about the mutant.
        let detects = |seed| run(seed, name).violation.filter(|_| run(seed, "").violation.is_none());
        let first = FIRST_RUNS.iter().find(|it| it.0 == *name).map_or(0, |it| it.1 - 1);
        match first_failure(first..first + limit, |index| detects(seeds[(index % limit) as usize])) {
            Some((index, violation)) => show(&format!("{name:22} run {:>3}: {violation:.110}", index % limit + 1)),
            None => missed.push(name),
        }
    }
    assert!(missed.is_empty(), "not found in {limit} runs: {missed:?}");
}
