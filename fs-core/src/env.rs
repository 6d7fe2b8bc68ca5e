//! What a host supplies: time.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use crate::types::Timestamp;

/// The host's clock. A simulation gives its own, so the filesystem never reads one by itself.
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
