//! Serves the requests of other nodes. It calls the operations, and no operation calls it.

pub(crate) mod asked;
pub(crate) mod deferred;
pub(crate) mod demote;
pub(crate) mod inode;
