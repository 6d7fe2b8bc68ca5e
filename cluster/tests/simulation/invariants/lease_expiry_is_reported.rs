//! Invariant: the engine reports an expired lease before it grants a new one, because caches must be invalidated in
//! between.

use cluster::id::Tick;

/// A new lease begins at `now`. The previous one was valid until `lease_until`.
pub fn check(is_suspended: bool, lease_until: Tick, now: Tick) -> Result<(), String> {
    if is_suspended || now < lease_until {
        return Ok(());
    }
    Err(format!("a new lease at {now:?}, and nobody was told that the last one ended at {lease_until:?}"))
}
