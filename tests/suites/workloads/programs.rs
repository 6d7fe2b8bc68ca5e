//! Runs real programs on a real mount. Each does its usual work and verifies it with its own checks; then `fsck.gfs2`
//! checks the unmounted volume. The database tests also kill the database, and the daemon below it.
//!
//! The mount is a default one, with a second node present; fsx and fio also have a short pass with `-o single`. Each
//! test also runs on ext4 (`LUNFS_TEST_FS=ext4`), which shows whether a failure is the test's own fault.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.
#![allow(clippy::cast_possible_truncation)] // Numbers here are small.

mod archives;
mod build;
mod git;
mod io;
mod mail;
mod mixed;
mod nginx;
mod postgres;
mod process;
mod sqlite;
mod stress;
mod workspace;
