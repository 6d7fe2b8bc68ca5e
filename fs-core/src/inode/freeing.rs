//! The progress of this node in freeing orphans, and the events that make nodes retry them.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The counters wrap around.
#[derive(Debug, Default)]
pub(crate) struct Freeing {
    /// The passes over the queue of orphans that have ended.
    passes: AtomicU32,
    /// The transactions that have begun to free blocks of orphans.
    steps: AtomicU32,
    /// When the first attempt to free an orphan last failed because of a peer.
    pub(crate) delayed_at: Mutex<Option<Duration>>,
    /// This node has demoted an iopen glock that a peer had requested.
    pub(crate) iopen_demoted: Notify,
    /// A peer has demoted such a glock, or needs space.
    pub(crate) retry_requested: Notify,
}

impl Freeing {
    pub(crate) fn passes(&self) -> u32 {
        self.passes.load(Ordering::SeqCst)
    }

    pub(crate) fn steps(&self) -> u32 {
        self.steps.load(Ordering::SeqCst)
    }

    pub(super) fn count_pass(&self) {
        self.passes.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn count_step(&self) {
        self.steps.fetch_add(1, Ordering::SeqCst);
    }
}
