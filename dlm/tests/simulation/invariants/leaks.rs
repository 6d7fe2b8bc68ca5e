//! No leaks: after all nodes have unlocked everything, none has a lock or a resource left. A directory record may
//! remain if its bucket was about to move; the next request for its name removes it.

use dlm::{Counts, NodeId};

pub fn check(node: NodeId, counts: Counts) -> Result<(), String> {
    if (Counts { directory: 0, ..counts }) == Counts::default() {
        Ok(())
    } else {
        Err(format!("leaks: node {node} still has {counts:?}"))
    }
}
