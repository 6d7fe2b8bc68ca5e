//! Adapts how long ENOSPC retries wait for frees that no node reports (`ops/space_retry.rs`).

use std::sync::atomic::{AtomicU64, Ordering};

/// The longest time, in milliseconds, that an operation waits for such a free. Each futile wait halves it, or
/// every failure on a full volume would take the maximum.
#[derive(Debug)]
pub struct PeerFreeTimeout(pub(crate) AtomicU64);

impl PeerFreeTimeout {
    const MAX_MS: u64 = 500;

    /// Doubles the timeout, up to its maximum. The background task calls it once per commit interval.
    pub(crate) fn recover(&self) {
        self.0.store((self.0.load(Ordering::Relaxed) * 2).clamp(1, Self::MAX_MS), Ordering::Relaxed);
    }

    pub(crate) fn halve(&self) {
        self.0.store(self.0.load(Ordering::Relaxed) / 2, Ordering::Relaxed);
    }
}

impl Default for PeerFreeTimeout {
    fn default() -> Self {
        Self(AtomicU64::new(Self::MAX_MS))
    }
}
