//! Block devices: everything that lunfs can keep a volume on, behind one trait.
//!
//! Laws
//! * A device knows bytes and sectors, never filesystem blocks.
//! * Reads may run through io_uring. Writes and discards are synchronous calls on threads of this process, because its
//!   exit waits for those. Only a process that has arranged for a later fence writes through Linux AIO.
//! * Two overlapping writes in flight have no order. Whoever needs one waits for the first.

#[doc(hidden)]
pub mod aio;
pub mod claim;
pub mod completion;
pub mod device;
pub mod faulty;
pub mod mem;
mod memory;
pub mod ofd;
mod open;
pub mod plug;
mod pool;
pub mod probe;
pub mod raw;
mod sys;
mod uring;
pub mod vhdx;
mod window;
mod writeback;

pub use open::{OpenError, OpenOptions, open, open_to_fill, refuse_vhd_set};
pub use uring::check_io_uring;
