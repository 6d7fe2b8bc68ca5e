//! Serves the FUSE requests of a mounted volume.
//!
//! From the bottom: [`takeover`] lets a connection outlive its daemon, [`coherence`] keeps the kernel's caches correct,
//! and [`file_locks`] implements flock(2) and fcntl(2) locks across nodes. The `node` crate reaches the last two through
//! [`frontend`]. [`handlers`] serve the requests that the `fuse` crate has decoded.
//!
//! Invariants:
//! * A handler calls the filesystem and tells `coherence` what the kernel is about to cache. Filesystem rules belong in
//!   `fs-core`; a handler adds only what the kernel's behaviour requires.
//! * A request that waits holds no FUSE thread.

#[macro_use(invariant, mutant)]
extern crate mutant;

pub mod bounded;
pub mod coherence;
pub mod file_locks;
pub mod frontend;
pub mod handlers;
pub mod mutants;
pub mod own_mount;
pub mod programs;
pub mod takeover;
