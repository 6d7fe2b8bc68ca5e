//! What several nodes see of one filesystem, checked as a history: there has to be one order of all operations, in which none stands
//! before another that had ended when it began, and in which each answer is right. A stale name, size or byte has no place in it.

use std::path::Path;
use std::time::Instant;

pub mod counter;
mod end;
mod file;
mod names;
mod order;
mod player;

pub use end::SizeUser;
pub use file::FileOp;
pub use names::NamesOp;
pub use order::{Event, Operation, check};
pub use player::{Play, play};

/// Nanoseconds since some moment: one clock for all nodes of a machine.
#[derive(Debug, Clone, Copy)]
struct Clock(Instant);

impl Clock {
    fn now(self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }
}

/// Where a node has the volume.
type Node<'a> = (usize, &'a Path);
