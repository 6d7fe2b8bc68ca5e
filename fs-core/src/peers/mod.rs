//! Serves the demote requests and glimpses of peers. This module calls the filesystem operations, and no operation
//! calls it.

pub(crate) mod deferred;
pub(crate) mod demote;
pub(crate) mod inode;
pub(crate) mod node_glock;
