//! Tests the repair engine on corrupt volumes in memory. `fsck_command` tests the program.
//!
//! `LUNFS_REPAIRED=500` runs 500 random cases; `LUNFS_SEED=7` runs one. `LUNFS_COMPARED=100` compares 100 cases with
//! `fsck.gfs2 -y`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

// The volumes and corruptions of the checker's tests.
#[path = "../../../fs-core/tests/check_rules/directories.rs"]
mod directories;
#[path = "../../../fs-core/tests/check_rules/files.rs"]
mod files;
#[allow(dead_code)] // Some fields serve only the checker's tests.
#[path = "../../../fs-core/tests/check_rules/lab.rs"]
mod lab;
#[path = "../../../fs-core/tests/check_rules/structure.rs"]
mod structure;
#[path = "../../../fs-core/tests/check_rules/system.rs"]
mod system;
#[path = "../../../fs-core/tests/check_rules/xattrs.rs"]
mod xattrs;

mod interrupted;
mod oracle;
mod random;
mod scenarios;
mod snapshot;

use crate::common::{ForkDisk, run};
use lab::Lab;
use oracle::{Subject, in_parallel};

/// The rules that a corruption violates, and the corruption.
type Case = (&'static [&'static str], fn(&Lab, &ForkDisk));

#[test]
fn each_rule_of_the_checker_has_a_repair() {
    let lab = run(Lab::new());
    let subject = Subject::new(lab.disk.fork(), lab.size);
    let cases = [structure::CASES, files::CASES, directories::CASES, xattrs::CASES, system::CASES].concat();
    in_parallel(0..cases.len() as u64, |number| {
        let ((rules, corrupt), disk) = (cases[number as usize], lab.disk.fork());
        corrupt(&lab, &disk);
        let context = format!("case {number} {rules:?}");
        if rules == ["fs-format"] {
            // Without a marker, a corrupt format number of 1803 cannot be distinguished from a volume of a future
            // release.
            return assert!(matches!(oracle::repair(&disk), Err(fsck::Error::Undecided(_))), "{context}");
        }
        let repaired = subject.assert_repairs(&disk, &context);
        oracle::sample_on_two_nodes(&repaired, number);
    });
}
