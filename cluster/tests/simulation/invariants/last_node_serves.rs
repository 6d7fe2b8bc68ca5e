//! Invariant: the last running node has a lease, and has recovered all other nodes.

use super::heals::NodeView;

pub fn check(last: &NodeView) -> Result<(), String> {
    if last.serves && last.members == 1 && last.victims == 0 {
        return Ok(());
    }
    Err(format!("the last node does not serve: {last:?}"))
}
