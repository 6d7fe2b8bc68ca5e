//! How long ENOSPC retries wait for other nodes.

use std::sync::atomic::{AtomicU64, Ordering};

/// How long an operation gives other nodes time at most, in milliseconds. Less where that was in vain lately: else each failure on a full volume
/// would take as long.
#[derive(Debug)]
pub struct Patience(pub(crate) AtomicU64);

impl Patience {
    const MAX_MS: u64 = 500;

    /// Some time has gone by.
    pub fn recover(&self) {
        self.0.store((self.0.load(Ordering::Relaxed) * 2).clamp(1, Self::MAX_MS), Ordering::Relaxed);
    }

    pub(crate) fn was_vain(&self) {
        self.0.store(self.0.load(Ordering::Relaxed) / 2, Ordering::Relaxed);
    }
}

impl Default for Patience {
    fn default() -> Self {
        Self(AtomicU64::new(Self::MAX_MS))
    }
}
