//! The test files of this package as one program, which `tests/run` builds in a fraction of the time of the separate
//! ones. Each file remains a test target of its own. `tests/run` builds a file that is not listed here separately.
#![allow(missing_docs, dead_code, unused_imports, unfulfilled_lint_expectations)] // Checked in the separate targets.

#[path = "../handlers.rs"]
mod handlers;
