//! The cluster simulation finds each mutant of `node`, and each mutant of `fs-core` that needs peers.
//!
//! `LUNFS_NODE_MISTAKE` selects mutants, separated by commas; `LUNFS_NODE_MISTAKE_SEEDS` is the number of seeds that each may take.

extern crate node_with_mistakes as node;

#[allow(dead_code, unreachable_pub, unused_imports)] // Checked in its own package.
#[path = "../../../sim/src/lib.rs"]
mod sim;

use std::io::Write;

use fs_core::mistakes::Mistake as FsMutant;
use node::mistakes::Mistake as NodeMutant;
use sim::Scenario;
use test_kit::seeds::{first_failure, setting};

#[derive(Clone, Copy)]
enum Mutant {
    Fs(FsMutant),
    Node(NodeMutant),
}

impl Mutant {
    fn name(self) -> String {
        match self {
            Self::Fs(mutant) => format!("{mutant:?}"),
            Self::Node(mutant) => format!("{mutant:?}"),
        }
    }

    /// The runs that are likely to find it. `None`: all.
    fn scenario(self) -> Option<Scenario> {
        use NodeMutant::*;
        match self {
            Self::Node(LeaverNotNamed | HandedOverTooEarly) => Some(Scenario::Calm),
            Self::Node(ResumeKeepsWriter | GateIgnoresExpiry) => Some(Scenario::Pauses),
            Self::Node(FencedWithoutProof | AttributesSurviveStop) => Some(Scenario::Partitions),
            _ => None,
        }
    }

    fn run(self, seed: u64) -> Option<String> {
        match self {
            _ if self.scenario().is_some_and(|scenario| scenario != sim::scenario(seed)) => return None,
            Self::Fs(mutant) => fs_core::mistakes::make(Some(mutant)),
            Self::Node(mutant) => node::mistakes::make(Some(mutant)),
        }
        sim::run(seed).violation
    }
}

#[test]
fn every_mutant_is_found() {
    sim::prepare();
    let (seeds, only) = (setting("LUNFS_NODE_MISTAKE_SEEDS", 2000), std::env::var("LUNFS_NODE_MISTAKE").ok());
    let of_fs = FsMutant::ALL.iter().copied().filter(|mutant| mutant.needs_peers()).map(Mutant::Fs);
    let mut mutants: Vec<Mutant> = of_fs.chain(NodeMutant::ALL.iter().copied().map(Mutant::Node)).collect();
    mutants.retain(|mutant| only.as_ref().is_none_or(|only| only.split(',').any(|name| name == mutant.name())));
    assert!(!mutants.is_empty(), "there is no such mutant");
    let mut missed = Vec::new();
    for mutant in mutants {
        let line = match first_failure(1..seeds + 1, |seed| mutant.run(seed)) {
            Some((seed, violation)) => {
                assert_eq!(sim::run(seed).violation, None, "seed {seed} fails without a mutant");
                format!("found by seed {seed:>4}: {violation:.110}")
            }
            None => {
                missed.push(mutant.name());
                format!("NOT FOUND in {seeds} seeds")
            }
        };
        // Unlike eprintln!, this is also shown if the test passes.
        writeln!(std::io::stderr(), "{:26} {line}", mutant.name()).ok();
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}
