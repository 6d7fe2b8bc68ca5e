//! Reports the faults on record: corruption, unreadable blocks, and lost changes and locks.

use control::faults::Faults;
use monitor::FaultRow;

use super::Finding;
use crate::health::faults::describe;

const CHECK: &str = "faults";

/// The texts in `faults` are already escaped. `place` is the mount point or device that the user has named.
pub(super) fn check(faults: &Faults, place: &str, device: &str) -> Vec<Finding> {
    let descriptions = describe(faults, place, device).into_iter();
    let mut findings: Vec<_> = descriptions.map(|fault| Finding::problem(CHECK, fault.detail, fault.remedy)).collect();
    let rows = FaultRow::all(faults).into_iter().map(|row| {
        let subject = [row.detail, row.file].join(" ");
        format!("{} on {}: {}", row.fault, row.node, subject.trim())
    });
    match findings.last_mut() {
        Some(last) => last.items = rows.collect(),
        None => findings.push(Finding::ok(CHECK, "No corruption, unreadable block or lost change is on record.")),
    }
    findings
}
