//! The kernel's caches, and what keeps them coherent with the other nodes.
//!
//! | cache | module |
//! | --- | --- |
//! | attributes, ACLs, dentries | `beliefs`; `places` for moved directories, `remembered` for unused inodes |
//! | `i_size` and owner | `inodes`, with `size` and `probe` |
//! | pages | `pages`; `guarded` tells the guardian which files have some |
//! | state after a failed write | `failed_writes`, `refused_writes` |
//!
//! `docs/internals/coherence.md` describes the protocol and the kernel behaviour that it relies on.

mod beliefs;
mod failed_writes;
pub(crate) mod guarded;
mod inodes;
mod pages;
mod places;
mod probe;
mod refused_writes;
mod remembered;
mod size;

pub(crate) use beliefs::{Beliefs, LeaseClock};
pub(crate) use failed_writes::FailedWrites;
pub(crate) use inodes::{KernelInodes, Updating};
pub(crate) use pages::{ALL, Pages, Recall};
pub(crate) use places::Places;
pub(crate) use refused_writes::RefusedWrites;
pub(crate) use size::Effect;
