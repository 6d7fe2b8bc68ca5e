//! Tests of filesystem operations on in-memory volumes, one module per subject. They share one program, because most of
//! a test program's build time goes into the filesystem.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

mod access_lists;
mod allocation;
mod attributes;
mod behind_the_end;
mod check_clean;
mod copying;
mod demotion;
mod directory_quota;
mod flags;
mod freeze;
mod group_commit;
mod growing;
mod handles;
mod joining;
mod journals;
mod mounting;
mod orphan_scan;
mod others;
mod overwriting;
mod quota;
mod requests;
mod rescan;
mod rules;
mod scale;
mod trimming;
mod writeback;
