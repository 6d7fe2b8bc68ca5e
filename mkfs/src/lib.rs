//! Creates volumes. The options and the size yield a [`plan::Plan`] without any I/O, and `format` writes the plan to a
//! device.
//!
//! Invariants
//! * The plan determines every block before the first write. Planning fails if the volume does not fit.
//! * Every block that a reader depends on is written, whether or not the device was discarded.
//! * The superblock is written last, after everything else is durable, so an incomplete volume cannot be mounted.
//! * Memory use does not grow with the size of the volume.

mod directory;
pub mod error;
mod image;
pub mod options;
pub mod plan;
mod rgrps;
mod share;
pub mod signature;
mod sink;
pub mod stripe;
mod system;
mod tree;
mod write;

pub use share::make_shareable;
pub use write::{Progress, Report, Stage, discard_all, format};
