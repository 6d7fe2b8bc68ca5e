//! Programs that people run, on a real mount: each does its usual work and checks it by its own means, then the volume is
//! unmounted and the referee looks at it. Databases are killed as well, and so is the daemon under them.
//!
//! The mount is a default one, with a second node present; fsx and fio also have a short pass with `-o single`.
//! Each also runs on ext4 (`LUNFS_TEST_FS=ext4`), which says whether a failure is the test's.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)] // A failed check panics.
#![allow(clippy::cast_possible_truncation)] // Numbers here are small.

#[path = "programs/archives.rs"]
mod archives;
#[path = "programs/build.rs"]
mod build;
#[path = "programs/git.rs"]
mod git;
#[path = "programs/io.rs"]
mod io;
#[path = "programs/mixed.rs"]
mod mixed;
#[path = "programs/nginx.rs"]
mod nginx;
#[path = "programs/place.rs"]
mod place;
#[path = "programs/postgres.rs"]
mod postgres;
#[path = "programs/process.rs"]
mod process;
#[path = "programs/sqlite.rs"]
mod sqlite;
#[path = "programs/stress.rs"]
mod stress;
