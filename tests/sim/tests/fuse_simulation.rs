//! The simulation of whole mounts, for `LUNFS_FUSE_SEEDS` consecutive seeds from `LUNFS_FUSE_SEED`.

use lunfs_sim::fuse::{Focus, GENERATIONS, Generation, Script, check_script, check_traces, run, setup};
use lunfs_sim::{Counts, Scenario};
use parking_lot::Mutex;
use test_kit::seeds::{self, first_failure};

#[test]
fn no_seed_breaks_a_guarantee() {
    let counts = Mutex::new(Counts::default());
    let failure = first_failure(seeds::from_env("LUNFS_FUSE", 12), |seed| {
        let run = run(seed, "");
        counts.lock().add(&run.counts);
        run.violation
    });
    if let Some((seed, violation)) = failure {
        panic!("seed {seed}: {violation}\nreplay: cargo run -p lunfs-sim -- --fuse --seed {seed}");
    }
    let counts = counts.into_inner();
    println!("{counts}");
    for event in ["attribute cache hits", "dentry cache hits", "discarded replies", "observed caches", "writebacks"] {
        assert!(counts.0.contains_key(event), "no run had {event}");
    }
}

/// In these seeds, a peer looks up a name before the server's kernel has applied the reply to a rename or a create.
#[test]
fn a_shipped_lookup_does_not_overtake_the_kernel_of_its_server() {
    for seed in [73_200_022, 73_200_471] {
        assert_eq!(run(seed, "").violation, None, "seed {seed}");
    }
}

/// In this seed, a truncation waits for a paused peer and holds back a writeback, while its node invalidates all pages.
#[test]
fn a_store_survives_the_invalidation_before_a_possible_eviction() {
    assert_eq!(run(2_329_198_899, "").violation, None);
}

/// The two guards prevent the deadlock of a READ's probe with an unlink in the root.
#[test]
fn nodes_that_replace_the_same_files_make_progress() {
    let is_suitable = |seed: &u64| (setup(*seed).focus, setup(*seed).scenario) == (Focus::Churn, Scenario::Steady);
    let hangs =
        |seed: &u64| run(*seed, "ProbeLocksRoot,AwaitOverdueRead").violation.is_some_and(|it| it.contains("hang"));
    let seed = (1..).filter(is_suitable).take(20).find(hangs).expect("no run reaches the deadlock");
    assert_eq!(run(seed, "").violation, None, "seed {seed}");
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
    for generation in GENERATIONS {
        check_traces(generation).unwrap_or_else(|differences| panic!("{generation:?}:\n{differences}"));
    }
}

#[test]
fn each_script_passes() {
    for script in Script::ALL {
        for generation in GENERATIONS {
            assert_eq!(check_script(*script, generation, ""), Ok(()), "{script:?} on {generation:?}");
        }
    }
}

#[test]
fn scripted_races_detect_their_mutant_on_each_affected_kernel() {
    for (script, mutant, needed_on) in [
        (Script::Touch, "MissTouch", None),
        (Script::Setgid, "KeepSetgid", None),
        (Script::Sticky, "TrustStickyCheck", None),
        (Script::Mtime, "LoseMappedMtime", None),
        (Script::Stall, "SkipForcedLookups", None),
        (Script::OpenName, "ApplyPlaceholder", None),
        (Script::LateRenewal, "SkipAppliers", None),
        (Script::Pause, "RetainOpenFile", None),
        (Script::Move, "MoveOutdatedDentry", None),
        (Script::Kill, "GuardianKeepsAttributes", None),
        (Script::Chmod, "SkipAccessBarrier", None),
        (Script::Extension, "TrustZeroedWrite", OLD),
        (Script::UnannouncedAppend, "ReadBeyondSize", None),
        (Script::Replace, "ForgetOldName", None),
        (Script::RenameAcrossDaemons, "IgnoreOldName", None),
        (Script::RenameIdleFile, "TrustIdleName", None),
        (Script::RenameInheritedName, "TrustIdleName", None),
        (Script::LinkedToken, "TrustSecondLink", None),
        (Script::ZeroesBesideSlowProbes, "CacheReadWrite,ExposeAfterSlowProbe", None),
        (Script::Rollback, "KeepOwnMark", None),
        (Script::GapBesideWrite, "IgnoreGap", OLD),
        (Script::GapBesideWrite, "TrustExposedPages", OLD),
        (Script::Follow, "SkipRaise", None),
        (Script::Follow, "SkipLowering", None),
        (Script::Follow, "DemoteWithoutWatch", None),
        (Script::Follow, "OpenWithoutWatch", NEW),
        (Script::FollowAcrossPeerRestart, "SkipEarlierWatches", None),
        (Script::FollowAcrossLostAppend, "KeepSizeAfterFailure", None),
        (Script::TwoTruncations, "SkipStandIn", None),
        (Script::WriteBesideTruncation, "LowerWithoutHold", None),
        (Script::SplitAppend, "DemoteWithinCall", None),
        (Script::AppendBesideChmod, "RaiseBesideReplacement", None),
        (Script::HeldPage, "DropHeldPage", None),
        (Script::HeldPageBesideStat, "ResizeInReport", None),
        (Script::HeldPageBesideStat, "DropPagesForMtime", None),
        (Script::ReadBesideExtension, "SkipShortRead", None),
        (Script::DirectReadBesideWrite, "AwaitServedWrite", OLD),
        (Script::LateExtension, "CacheReadWrite,KeepExtendedPage", None),
        (Script::ExtensionOfInheritedPage, "CacheReadWrite,LoseInheritedPage", None),
        (Script::SplicedZeroes, "CacheReadWrite,KeepZeroings", None),
        (Script::SpliceBesideTruncation, "LowerBesideWrite", OLD),
        (Script::SpliceBesideWriteback, "CacheReadWrite,TrustUnsettledZeroes", None),
        (Script::FreezeBesideStore, "WriteAtFreezeBarrier", OLD),
        (Script::FreezeBesideTruncation, "SkipHeldWriteback", OLD),
        (Script::FreezeBesideRefill, "RefillFrozenFile", OLD),
        (Script::UnlinkBesideProbe, "ProbeLocksRoot", None),
        (Script::WriteBesideStuckProbe, "AwaitOverdueRead", None),
        (Script::FreezeBesideWrites, "CacheReadWrite,CacheLockedPage", None),
        (Script::WritesBesideRefaults, "InvalidateWithoutPause", None),
        (Script::Blackout, "IgnoreBlockedPages", None),
    ] {
        for generation in GENERATIONS {
            if needed_on.is_none_or(|it| it == generation) {
                let result = check_script(script, generation, mutant);
                assert_eq!(result, Err("the rule is broken".into()), "{mutant} in {script:?} on {generation:?}");
            }
        }
    }
}

/// `CacheReadWrite` is `-o rdwr=cached`.
#[test]
fn cached_read_write_descriptors_lose_no_data_on_current_kernels() {
    for script in [Script::Truncation, Script::Extension] {
        assert_eq!(check_script(script, Generation::Current, "CacheReadWrite"), Ok(()));
    }
    let broken = check_script(Script::Extension, Generation::Current, "CacheReadWrite,TrustZeroedWrite");
    assert_eq!(broken, Err("the rule is broken".into()));
    let splices = [Script::SplicedZeroes, Script::SpliceBesideTruncation, Script::SpliceBesideWriteback];
    for script in splices.into_iter().chain([Script::ExtensionOfInheritedPage]) {
        assert_eq!(check_script(script, Generation::Current, "CacheReadWrite"), Ok(()), "{script:?}");
    }
    let is_suitable = |seed: &u64| {
        let setup = setup(*seed);
        matches!(setup.focus, Focus::Data | Focus::Size) && !setup.generations.contains(&Generation::WriteThrough)
    };
    for seed in (seeds::first()..).filter(is_suitable).take(6) {
        assert_eq!(run(seed, "CacheReadWrite").violation, None, "seed {seed}");
    }
}

pub(crate) const OLD: Option<Generation> = Some(Generation::WriteThrough);
pub(crate) const NEW: Option<Generation> = Some(Generation::Current);
