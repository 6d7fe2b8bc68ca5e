//! Cluster membership: decides which nodes are members and which must be fenced.
//!
//! Nodes coordinate through the shared disk: each writes its own sectors of the [cluster area](area) and reads those of
//! its peers. The [engine] decides what to write, which nodes to admit and which to evict; it does no I/O and reads no
//! clock. A driver supplies its [inputs and performs its outputs](engine::io).
//!
//! Invariants:
//! * A slot has one writer. A node writes a statement about a peer into its own slot or join request.
//! * A node measures time from before its own action, and from after a peer's. Both errors are on the safe side.
//! * An eviction is first decided (Disk Paxos), then enforced (a [fencing confirmation](epoch::FencingConfirmation)).
//!   Only then is the journal recovered.
//! * Slot and generation identify an *incarnation* of a node. Nothing that applies to one incarnation applies to the
//!   next.
//! * A write that has failed or has not completed may still reach the disk.

#[macro_use(mutant)]
extern crate mutant;

pub mod area;
pub mod engine;
pub mod epoch;
pub mod id;
mod matrix;
pub mod mutants;
pub mod paxos;
mod previous_release;
pub mod times;
