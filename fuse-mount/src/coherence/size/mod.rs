//! Keeps the kernel's `i_size` of each open file equal to the size of that file.
//!
//! The kernel uses `i_size` without a request: in page faults, splice(2), asynchronous reads and appends.
//!
//! Invariant: **while a file is open on a node, its `i_size` is never above the file's size, and never below the size
//! that the last finished call of any node has left.** Four rules keep it:
//! 1. A call that grows a file returns only when each node that has it open has raised `i_size` (`peers`, `raise`).
//! 2. A truncation first has those nodes lower `i_size`, and only then removes the data (`truncation`, `floors`).
//! 3. A node demotes the glock only between two system calls (`calls`).
//! 4. A partial last page is dropped only when no reader holds it (`pages::last_page`).
//!
//! No reply to GETATTR, LOOKUP or READDIRPLUS resizes an open file: the kernel is made to discard it (`reports`).
//!
//! A file shrinks without rule 2 while it is closed here, when recovery undoes a failed node's appends, by a call on a
//! node of the previous release, and beside a local call that cannot end first. `i_size` is then *in excess*, until
//! `excess` has lowered it.
//!
//! These modules drive the state machine of each [file](super::file). `watches` is that of the mount, and `wire` has
//! the messages.

mod calls;
mod excess;
mod floors;
mod peers;
mod raise;
mod reports;
mod truncation;
mod watches;
mod wire;

pub(super) use watches::Watches;
pub(super) use wire::Message;
