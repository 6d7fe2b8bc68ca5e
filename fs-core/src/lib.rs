//! The filesystem of one node: bytes on disk, locks held, transactions, operations.
//!
//! Laws
//! * No sockets, no FUSE, no clock of its own, no threads but those of the checker: a host supplies devices, locks and time.
//! * Nothing that a disk contains may panic, loop or allocate without bound; every broken rule has a name
//!   ([`error::CorruptKind`]).
//! * An operation stages all that it changes, then reserves journal space for exactly that, then applies it in one
//!   step that cannot fail. An error on the way leaves nothing behind.
//! * A block is changed only under the glock that covers it, and its in-place write follows its commit to the journal.

#[macro_use(invariant, mutant)]
extern crate mutant;

pub mod acl;
pub mod age;
pub mod alloc;
pub mod atime;
pub mod blocks;
mod bounded;
pub mod cache;
pub mod check;
mod compat;
#[doc(hidden)]
pub mod credentials;
mod data_runs;
pub mod dir;
pub mod disk;
pub mod env;
pub mod error;
pub mod format;
mod freeze;
pub mod fs;
pub mod gate;
pub mod geometry;
pub mod glock;
pub mod health;
pub mod inode;
pub mod interrupt;
pub mod journal;
pub mod mount;
#[doc(hidden)]
pub mod mutants;
pub mod ops;
mod patterns;
mod peers;
mod prefetch;
pub mod quota;
mod ranges;
#[doc(hidden)]
pub mod scrub;
pub mod stage;
pub mod stats;
pub mod types;
#[doc(hidden)]
pub mod unreadable;
pub mod volume;
pub mod xattr;

pub use compat::*;
