//! Inspects, through /proc, the thread that waits for the reply to a FUSE request. All calls may block.
//!
//! `syscall` parses /proc/PID/syscall and has the table of system calls. `thread` finds out what a thread is doing, and
//! `buffer` finds the buffer of its read or write. The transport, [`crate::kernel`], reads credentials and pending
//! signals itself.

mod buffer;
mod syscall;
mod thread;

pub(crate) use buffer::DataRequest;
pub use buffer::Destination;
pub(crate) use thread::{
    has_applied_reply, is_in_rename, is_in_stat, is_in_sync, truncates_in_write, waits_for_directory,
};
