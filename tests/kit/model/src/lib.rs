//! A model of the file semantics of POSIX and Linux: operations, random sequences of them, and the one correct result
//! of each. It is independent of lunfs; tests run a sequence on the model and on a filesystem, and compare the results.
//!
//! ```text
//! generate ─▶ Step (user, Op) ─┬─▶ Tree::apply ─▶ Outcome ──┐
//!                              └─▶ a filesystem ─▶ Outcome ─┴─▶ equal?      shrink: the shortest list that differs
//! ```
//!
//! A new operation needs a variant of [`op::Op`], a line in [`generate`], its effect in [`tree`], and its execution in
//! each runner of sequences (`fs-core/tests/machine/run.rs`, `tests/suites/posix/posix_model/run.rs`).
//!
//! Invariants:
//! * Any list of steps is a valid program: steps name files by path, and ENOENT is a result like any other. So any step
//!   can be removed from a list.
//! * Neither the model nor the runners follow symbolic links in paths.
//! * A clone of a [`tree::Tree`] costs one pointer per inode, so tests can keep one for each step.

#![allow(clippy::unwrap_used, clippy::panic, clippy::missing_panics_doc)] // A panic here fails a test.
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

pub mod access;
pub mod acl;
pub mod errno;
pub mod flags;
pub mod generate;
pub mod op;
pub mod rng;
pub mod shrink;
pub mod tree;
