//! Invariant: a successor keeps its predecessor's locks only if it reclaimed them before any epoch released them.

use cluster::id::NodeId;

pub fn check(predecessor: NodeId, reclaimed_at: Option<u64>, fenced_at: Option<u64>) -> Result<(), String> {
    match (reclaimed_at, fenced_at) {
        (Some(reclaimed), Some(fenced)) if reclaimed <= fenced => Ok(()),
        _ => Err(format!("{predecessor} resumes, but was fenced at {fenced_at:?} and reclaimed at {reclaimed_at:?}")),
    }
}
