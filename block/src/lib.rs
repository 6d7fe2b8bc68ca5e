//! Block devices and images that can hold a lunfs volume, behind one trait.
//!
//! Invariants
//! * A device deals in bytes and sectors, never in filesystem blocks.
//! * Reads may run through io_uring. Writes and discards are synchronous calls on threads of this process, because its
//!   exit waits for those, which same-host fencing relies on. A process writes through Linux AIO only after it has
//!   arranged that fencing waits for the end of its address space.
//! * No device is opened for writing if it drops flushes, or if it is the parent of a checkpoint.
//! * Overlapping writes in flight are not ordered. A caller that needs an order waits for the first write.

pub mod aio;
pub mod claim;
pub mod completion;
pub mod device;
pub mod faulty;
pub mod flushes;
pub mod mem;
mod memory;
pub mod ofd;
mod open;
pub mod plug;
mod pool;
pub mod private;
pub mod probe;
mod raw;
mod sys;
mod uring;
pub mod vhdx;
mod window;
mod writeback;

pub use open::{OpenError, OpenOptions, open, open_to_fill, refuse_vhd_set};
pub use uring::check_io_uring;
