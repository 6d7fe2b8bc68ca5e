//! The kernel's caches on a shared mount, and what keeps them coherent with the other nodes.
//!
//! `docs/internals/coherence.md` describes the protocol and the kernel behaviour that it relies on.

mod inodes;
mod probe;
mod size;

pub(crate) use inodes::{KernelInodes, OwnerCheck, Updating};
pub(crate) use size::Effect;
