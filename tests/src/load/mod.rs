//! A mixed load of several threads that records which changes are durable, and the check of that record after a crash.
//!
//! The record is kept in this process, never on the volume under test, so it survives the daemon.
//!
//! The guarantees:
//! * **Names.** All changes of names go through one journal, in order. A thread's operations are sequential, so after a
//!   crash its names are exactly those after some prefix of its operations: no rename is half done, and no operation
//!   survives without the earlier ones. The prefix includes at least the last operation that changed an inode, or a
//!   directory's entries, before an acknowledged `fsync` of that inode or directory. An operation that was in flight at
//!   the crash may have happened.
//! * **Content.** Every byte that a file had at its last acknowledged `fsync`, and that no later operation wrote or
//!   truncated, is unchanged. Any other byte has a value that some operation wrote there, or is zero where a hole was
//!   made. Nothing else is allowed, because data is written before the metadata that refers to it. The size is one that
//!   the file has had since that `fsync`, or has passed through during a write.

mod check;
mod history;
mod names;
mod round;
mod worker;

pub use check::{FoundEntry, FoundTree, Rules, read_found};
pub use history::{Change, FileId, FileState, History, Key};
pub use names::{Event, Names, Node};
pub use round::{Load, check_recovered, create_skeleton};
pub use worker::{Shared, Worker};
