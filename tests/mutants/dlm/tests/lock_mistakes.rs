//! The simulation of locks finds each deliberate mistake, and does so soon.
//!
//! `LUNFS_LOCK_MISTAKE` names one to be tried alone, `LUNFS_LOCK_MISTAKE_SEEDS` how many worlds each may take.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)] // a test

extern crate dlm_with_mistakes as dlm;

#[allow(dead_code)] // what a run tells is for the other test
#[path = "../../../../dlm/tests/simulation/mod.rs"]
mod simulation;

use std::io::Write;

use dlm::mistakes::{self, Mistake};

#[test]
fn every_mistake_is_found() {
    let most = std::env::var("LUNFS_LOCK_MISTAKE_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(4000);
    let only = std::env::var("LUNFS_LOCK_MISTAKE").ok();
    let (mut tried, mut missed) = (0, Vec::new());
    for mistake in Mistake::ALL {
        let name = format!("{mistake:?}");
        if only.as_ref().is_some_and(|only| *only != name) {
            continue;
        }
        tried += 1;
        mistakes::make(Some(*mistake));
        let violation = |seed| {
            let honest = simulation::run(seed, false).violation;
            let honest = honest.or_else(|| simulation::run_extended(seed, false).violation);
            honest.or_else(|| simulation::run_with_liar(seed, false).violation)
        };
        let found = (1..=most).find_map(|seed| Some((seed, violation(seed)?)));
        mistakes::make(None);
        let line = match &found {
            Some((seed, law)) => {
                let law: String = law.chars().take(100).collect();
                format!("{name:24} found after {seed:>5} worlds: {law}")
            }
            None => format!("{name:24} NOT FOUND in {most} worlds"),
        };
        // Also where a test that passes says nothing.
        writeln!(std::io::stderr(), "{line}").unwrap();
        if found.is_none() {
            missed.push(name);
        }
    }
    assert!(tried > 0, "there is no such mistake");
    assert!(missed.is_empty(), "not found: {missed:?}");
}
