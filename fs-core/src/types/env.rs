//! Defines the clock that the embedding program supplies to the filesystem.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use crate::types::Timestamp;

/// The filesystem's only source of time, so that a simulation can substitute its own clock.
pub trait Env: Send + Sync + 'static {
    /// Wall-clock time, for file times and log headers.
    fn now(&self) -> Timestamp;

    /// Time since an arbitrary start, for statistics and hold times. Without it, all durations count as zero.
    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }

    /// Ready after `duration`.
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
}
