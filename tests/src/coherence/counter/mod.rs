//! The counter check: no cache serves a version older than the last completed change.
//!
//! A writer on one node publishes a counter, in memory outside the volume, after each change has returned. A reader
//! notes the counter, looks at the volume, and must see at least that version. Nodes stop caching objects that they
//! contend for, so the check runs in rounds: each takes a fresh directory, warms the readers' caches, and only then
//! changes it.

use std::collections::VecDeque;
use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::rng::Rng;

mod files;
mod names;
mod round;
mod subject;

use round::Round;
pub use subject::Change;

/// Rounds that run however short the duration is.
const ROUNDS_MIN: u64 = 4;
/// Longer than a node treats an object as contended. Long runs prepare each round this far in advance.
const SETTLED: Duration = Duration::from_secs(6);

/// Two mounts of one volume.
#[derive(Debug, Clone, Copy)]
pub struct Sides<'a> {
    /// Has the writer and one reader.
    pub writer: &'a Path,
    /// Has the other readers.
    pub readers: &'a Path,
}

/// The amount of work in a run that found nothing stale.
#[derive(Debug, Clone, Copy, Default)]
pub struct Report {
    /// Fresh directories used.
    pub rounds: u64,
    /// Changes published.
    pub changes: u64,
    /// Observations compared with the counter.
    pub checks: u64,
    /// Files created and removed beside the subject.
    pub creates: u64,
    /// The longest observation.
    pub longest_check: Duration,
    /// The longest change, create or unlink.
    pub longest_change: Duration,
}

impl Report {
    fn add(&mut self, other: Self) {
        self.rounds += other.rounds;
        self.changes += other.changes;
        self.checks += other.checks;
        self.creates += other.creates;
        self.longest_check = self.longest_check.max(other.longest_check);
        self.longest_change = self.longest_change.max(other.longest_change);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rounds, changes, checks, creates, .. } = self;
        write!(f, "{checks} checks of {changes} changes in {rounds} rounds, {creates} creates; ")?;
        let (check, change) = (self.longest_check.as_millis(), self.longest_change.as_millis());
        write!(f, "longest check {check} ms, longest change {change} ms")
    }
}

/// Checks one kind of change for `duration`, in a new directory that is removed if the check passes.
///
/// # Errors
/// Describes the first stale observation or failed call.
pub fn check_counter(sides: Sides<'_>, change: Change, duration: Duration, seed: u64) -> Result<Report, String> {
    let base = format!("counter-{}-{seed}", change.name());
    let (writer, readers) = (sides.writer.join(&base), sides.readers.join(&base));
    let sides = Sides { writer: &writer, readers: &readers };
    std::fs::create_dir(&writer).map_err(|error| format!("cannot create {}: {error}", writer.display()))?;

    let (mut rng, mut report, started) = (Rng::new(seed), Report::default(), Instant::now());
    let mut prepared = VecDeque::<(Instant, Round)>::new();
    while report.rounds < ROUNDS_MIN || started.elapsed() < duration {
        let is_too_fresh = duration > 2 * SETTLED && prepared.front().is_none_or(|(at, _)| at.elapsed() < SETTLED);
        for _ in 0..=usize::from(is_too_fresh) {
            let round = Round::plan(change, report.rounds + prepared.len() as u64, &mut rng);
            round.prepare(sides).map_err(|error| format!("{round}: cannot prepare it: {error}"))?;
            prepared.push_back((Instant::now(), round));
        }
        let (_, round) = prepared.pop_front().expect("a round was just prepared");
        report.add(round.run(sides).map_err(|error| format!("{round}: {error}\nbefore that: {report}"))?);
    }
    std::fs::remove_dir_all(&writer).map_err(|error| format!("cannot remove {}: {error}", writer.display()))?;
    Ok(report)
}
