//! Checks that the operations of several nodes on one filesystem are linearizable. There must be one order of all
//! operations that explains every result, and in which no operation precedes one that had ended before it began. No
//! such order explains a stale name, size or byte.

use std::path::Path;
use std::time::Instant;

pub mod counter;
mod eof;
mod file;
mod linearize;
mod names;
mod workload;

pub use eof::SizeUser;
pub use file::FileOp;
pub use linearize::{Event, Operation, check};
pub use names::NamesOp;
pub use workload::{Workload, run_workload};

/// Nanoseconds since the start of a run: one clock for all nodes, which share a machine.
#[derive(Debug, Clone, Copy)]
struct Clock(Instant);

impl Clock {
    fn now(self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }
}

/// The index and the mount point of a node.
type Node<'a> = (usize, &'a Path);
