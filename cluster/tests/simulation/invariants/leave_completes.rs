//! Invariant: every request to leave completes.

/// `waiting` names the nodes whose request to leave has not completed.
pub fn check(waiting: &[String]) -> Result<(), String> {
    if waiting.is_empty() { Ok(()) } else { Err(format!("no answer to a request to leave: {waiting:?}")) }
}
