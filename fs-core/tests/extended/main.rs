//! The test files of this package as one program, which `tests/run` builds in a fraction of the time of the separate
//! ones. Each file remains a test target of its own. `tests/run` builds a file that is not listed here separately.
#![allow(missing_docs, dead_code, unused_imports, unfulfilled_lint_expectations)] // Checked in the separate targets.

// Not listed: `check_rules`, `crash` and `reference_model`, whose modules refer to each other from the crate root.
// Nor is `check_memory`, which measures the heap of its whole process.

// `operations` refers to this from the crate root.
#[path = "../common/mod.rs"]
mod common;

#[path = "../check_fsck.rs"]
mod check_fsck;
#[path = "../damaged.rs"]
mod damaged;
#[path = "../device_errors.rs"]
mod device_errors;
#[path = "../journal_fixtures.rs"]
mod journal_fixtures;
#[path = "../one_node.rs"]
mod one_node;
#[path = "../operations/main.rs"]
mod operations;
#[path = "../scrub_rules.rs"]
mod scrub_rules;
