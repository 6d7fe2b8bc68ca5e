//! The health rules: the problems of a volume, each with its cause and remedy.

pub mod disk;
pub mod faults;
pub mod mount;
mod quotas;
mod roster;
pub mod services;
pub(crate) mod symptoms;
pub mod view;

use control::faults::Faults;
use monitor::Health;

/// A problem of a volume.
pub struct Problem {
    pub health: Health,
    /// A few words for the health line.
    pub(crate) summary: String,
    /// Cause, consequence and remedy.
    pub detail: String,
}

impl From<faults::Description> for Problem {
    fn from(faults::Description { health, summary, detail, remedy, .. }: faults::Description) -> Self {
        Self { health, summary, detail: format!("{detail} {remedy}") }
    }
}

/// Adds the urgent faults before the other problems, and the rest after them.
fn add_faults(problems: &mut Vec<Problem>, faults: &Faults, place: &str, device: &str) {
    let mut urgent = 0;
    for fault in faults::describe(faults, place, device) {
        let index = if fault.is_urgent { urgent } else { problems.len() };
        urgent += usize::from(fault.is_urgent);
        problems.insert(index, fault.into());
    }
}

pub fn summarize(problems: &[Problem], healthy: &str) -> (Health, String) {
    match problems {
        [] => (Health::Healthy, healthy.to_owned()),
        [only] => (only.health, only.summary.clone()),
        [worst, rest @ ..] => (worst.health, format!("{} (and {} more)", worst.summary, rest.len())),
    }
}
