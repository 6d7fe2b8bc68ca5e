//! Tests of filesystem operations on in-memory volumes, one module per subject. They share one program, because most of
//! a test program's build time goes into the filesystem.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

mod acls;
mod allocation;
mod attributes;
mod backlog;
mod beyond_eof;
mod check_clean;
mod copying;
mod corruption;
mod demotion;
mod directory_quota;
mod fake_locks;
mod flags;
mod freeze;
mod group_commit;
mod growing;
mod handles;
mod joining;
mod journals;
mod mounting;
mod orphan_scan;
mod overwriting;
mod peers;
mod quota;
mod quota_count;
mod requests;
mod rescan;
mod restarts;
mod scale;
mod timed_disk;
mod trimming;
mod writeback;
mod xattr_scans;
