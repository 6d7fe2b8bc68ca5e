//! The protocol for fcntl(2) byte-range locks: requester, master and deadlock detection.

pub(super) mod deadlock;
pub(super) mod master;
pub(super) mod requester;
