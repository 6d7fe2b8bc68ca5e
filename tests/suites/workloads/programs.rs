//! Programs that people run, on a real mount: each does its usual work and checks it by its own means, then the volume is
//! unmounted and the referee looks at it. Databases are killed as well, and so is the daemon under them.
//!
//! The mount is a default one, with a second node present; fsx and fio also have a short pass with `-o single`.
//! Each also runs on ext4 (`LUNFS_TEST_FS=ext4`), which says whether a failure is the test's.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)] // A failed check panics.
#![allow(clippy::cast_possible_truncation)] // Numbers here are small.

mod archives;
mod build;
mod git;
mod io;
mod mixed;
mod nginx;
mod place;
mod postgres;
mod process;
mod sqlite;
mod stress;
