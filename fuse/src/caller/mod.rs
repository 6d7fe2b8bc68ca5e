//! Inspects, through /proc, the thread that waits for the reply to a FUSE request. All calls may block.
//!
//! `syscall` parses /proc/PID/syscall and has the table of system calls. `thread` finds out which call a thread is
//! in, `state` whether it runs or sleeps, `program` which program it runs,
//! and `buffer` where the buffer of its read or write is. The transport,
//! [`crate`], reads credentials and pending signals itself, and `programs` searches whole processes.

mod buffer;
mod program;
mod state;
mod syscall;
mod thread;

pub use buffer::{DataRequest, Destination};
pub use program::{Manager, is_lunfs, is_mount_command};
pub use state::{ThreadState, WaitChannel, is_io_worker};
pub use thread::{
    is_in_exchange, is_in_fault, is_in_fibmap, is_in_rename, is_in_sync, only_checks_permissions, pins_async_buffer,
    truncates_in_write,
};
