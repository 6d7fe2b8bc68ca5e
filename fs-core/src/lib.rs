//! The filesystem of one node: on-disk format, glocks, transactions and operations.
//!
//! Invariants
//! * The crate uses no sockets, no FUSE, no clock, and no threads except in the checker. The caller supplies devices,
//!   locks and time.
//! * No content of a disk may cause a panic, an endless loop or an unbounded allocation. Each kind of corruption has a
//!   name ([`error::CorruptKind`]).
//! * An operation stages all its changes, reserves journal space for exactly those, and then applies them in one step
//!   that cannot fail. An earlier error has no effect on the volume.
//! * A block is changed only under the glock that protects it, and is written in place only after its commit to the
//!   journal.

// The futures of operations are deeply nested.
#![recursion_limit = "256"]

#[macro_use(invariant, mutant)]
extern crate mutant;

mod alloc;
mod cache;
pub mod check;
pub mod dir;
pub mod disk;
pub mod error;
pub mod format;
pub mod fs;
pub mod glock;
pub mod inode;
pub mod journal;
pub mod mount;
pub mod mutants;
pub mod ops;
mod patterns;
mod peers;
mod prefetch;
pub mod quota;
mod stage;
pub mod stats;
pub mod types;
pub mod volume;
mod watch;
pub mod xattr;
