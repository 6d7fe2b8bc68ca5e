//! Shared code of the suites in `tests/suites`: volumes and mounts that clean up after themselves, loads that record
//! which changes are durable, checks of those records, and the tools of gfs2-utils as oracles.
//!
//! A failed check panics, and its message has everything needed to investigate it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::missing_panics_doc)]
// Lengths in tests are far below any limit, and a wrapped value fails the test that made it.
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

pub mod aio;
pub mod cgroup;
pub mod coherence;
pub mod command;
pub mod data;
pub mod detached;
pub mod direct;
pub mod ext4;
pub mod failover;
pub mod files;
pub mod git;
pub mod hang_watch;
pub mod installed;
pub mod load;
pub mod mapping;
pub mod mixed;
pub mod mount;
pub mod mounts;
pub mod need;
pub mod no_io_uring;
pub mod nodes;
pub mod ops;
pub mod quota;
pub mod released;
pub mod requests;
pub mod rng;
pub mod scratch;
pub mod services;
pub mod site;
pub mod systemd;
pub mod tree;
pub mod uring;
pub mod volume;
pub mod watchdog;
