//! A *witness* is a script or a seed that fails with a mutant and passes without it. Each file in
//! `tests/fixtures/witnesses` has one line for each mutant of a simulation: its name, and its witness.

use std::collections::BTreeMap;
use std::path::Path;

use crate::seeds::{first_failure, or_panic};

/// A simulation that detects mutants.
pub struct Detector {
    /// The possible witnesses of a mutant, scripts first.
    pub candidates: fn(mutant: &str) -> Vec<String>,
    /// Runs a candidate on this thread, and returns its failure. The caller enables the mutant, or does not.
    pub run: fn(mutant: &str, candidate: &str) -> Option<String>,
}

/// The seed of a candidate `KIND SEED`.
#[must_use]
pub fn seed_of(candidate: &str, kind: &str) -> Option<u64> {
    candidate.strip_prefix(kind)?.strip_prefix(' ')?.parse().ok()
}

impl Detector {
    /// Asserts that the witnesses in `tests/fixtures/witnesses/FILE` detect all `mutants`.
    ///
    /// A change of the product can give a seed another meaning. The first candidate that works then replaces it, and
    /// the test reports that. With `LUNFS_STORE_WITNESSES` it updates the file instead, and also adds new mutants.
    pub fn check(&self, file: &str, mutants: &[&str]) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures/witnesses").join(file);
        let stores = std::env::var_os("LUNFS_STORE_WITNESSES").is_some();
        let advice = if stores { "" } else { "; store it with: tests/run witnesses" };
        for change in self.check_file(&path, mutants, stores) {
            println!("\nnote: {change}{advice}");
        }
    }

    /// Asserts that one of the first candidates of `mutant` violates the invariant whose message contains `text`.
    pub fn assert_violates(&self, mutant: &str, text: &str) {
        const CANDIDATES_MAX: usize = 100;
        let violates = |candidate: &String| {
            mutant::enable(mutant);
            let failure = or_panic(|| (self.run)(mutant, candidate));
            failure.is_some_and(|failure| failure.contains("invariant violated") && failure.contains(text))
        };
        let is_violated = (self.candidates)(mutant).iter().take(CANDIDATES_MAX).any(violates);
        mutant::enable("");
        assert!(is_violated, "{mutant} does not violate the invariant `{text}`");
    }

    /// Returns a line for each witness that differs from the stored one.
    fn check_file(&self, path: &Path, mutants: &[&str], stores: bool) -> Vec<String> {
        let text = std::fs::read_to_string(path).unwrap();
        let stored: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once(' ')).collect();
        let (mut lines, mut changes, mut missed) = (String::new(), Vec::new(), Vec::new());
        for mutant in mutants {
            let old = stored.get(mutant).map(|witness| witness.trim());
            assert!(stores || old.is_some(), "{mutant} has no witness; run: tests/run witnesses");
            let Some(witness) = self.find(mutant, old, &(self.candidates)(mutant)) else {
                missed.push(mutant);
                continue;
            };
            if old != Some(&witness) {
                changes.push(format!("the witness of {mutant} is now `{witness}`"));
            }
            lines += &format!("{mutant:30} {witness}\n");
        }
        if stores {
            std::fs::write(path, lines).unwrap();
        }
        assert!(missed.is_empty(), "no candidate detects {missed:?}");
        changes
    }

    /// `known` if that detects the mutant, or else the first of the `candidates` that does.
    pub fn find(&self, mutant: &str, known: Option<&str>, candidates: &[String]) -> Option<String> {
        let run = |switches: &str, candidate| {
            mutant::enable(switches);
            mutant::ignore_invariants(!switches.is_empty());
            let failure = or_panic(|| (self.run)(mutant, candidate));
            mutant::ignore_invariants(false);
            mutant::enable("");
            failure
        };
        let search = || {
            // All scripts together take longer than the usual search for a seed.
            let mut candidates = Vec::from_iter(candidates);
            let is_seed = |candidate: &str| candidate.ends_with(|last: char| last.is_ascii_digit());
            candidates.sort_by_key(|candidate| known.is_some_and(is_seed) && !is_seed(candidate));
            let found = first_failure(0..candidates.len() as u64, |index| run(mutant, candidates[index as usize]));
            found.map(|(index, failure)| (candidates[index as usize].as_str(), failure))
        };
        let known = known.filter(|known| candidates.iter().any(|candidate| candidate == known));
        let (witness, failure) = known.and_then(|known| Some((known, run(mutant, known)?))).or_else(search)?;
        assert_eq!(run("", witness), None, "`{witness}` fails without the mutant {mutant} too");
        println!("{mutant}: {witness}: {failure:.120}");
        Some(witness.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seeds 3 and 4 detect `Found`. All seeds of `Broken` fail without it too.
    const DETECTOR: Detector = Detector {
        candidates: |_| (1..5).map(|seed| format!("seed {seed}")).collect(),
        run: |mutant, candidate| {
            (mutant::is_enabled("Found") && seed_of(candidate, "seed")? > 2 || mutant == "Broken").then(String::new)
        },
    };

    /// The words of the file afterwards.
    fn check(text: &str, mutant: &str, stores: bool) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        DETECTOR.check_file(file.path(), &[mutant], stores);
        Vec::from_iter(std::fs::read_to_string(&file).unwrap().split_whitespace()).join(" ")
    }

    #[test]
    fn only_a_witness_that_does_not_work_is_replaced_and_only_on_request() {
        assert_eq!(check("Found seed 4\r\nRemoved seed 1", "Found", true), "Found seed 4");
        assert_eq!(check("Found seed 1", "Found", false), "Found seed 1");
        for outdated in ["Found seed 1", "Found no such script", ""] {
            assert_eq!(check(outdated, "Found", true), "Found seed 3");
        }
    }

    #[test]
    #[should_panic = "Found has no witness"]
    fn a_new_mutant_needs_a_stored_witness() {
        check("", "Found", false);
    }

    #[test]
    #[should_panic = "no candidate detects"]
    fn an_undetected_mutant_fails() {
        check("Missed seed 3", "Missed", false);
    }

    #[test]
    #[should_panic = "fails without the mutant"]
    fn a_witness_must_pass_without_its_mutant() {
        check("Broken seed 3", "Broken", false);
    }
}
