//! Detects when changes to the running transaction pause.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Notify;

use crate::env::Env;

/// Change notifications for a single waiter. None are sent before [`ChangeActivity::watch`].
#[derive(Debug, Default)]
pub(crate) struct ChangeActivity {
    is_watched: AtomicBool,
    changed: Notify,
}

impl ChangeActivity {
    /// Enables notifications. Earlier changes count as one that happens now.
    pub(crate) fn watch(&self) {
        self.is_watched.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Records a change that has been applied.
    pub(super) fn record(&self) {
        if self.is_watched.load(Ordering::Relaxed) {
            self.changed.notify_one();
        }
    }

    /// Waits for a change, and then for a whole `period` without one.
    pub(crate) async fn until_idle(&self, env: &dyn Env, period: Duration) {
        self.changed.notified().await;
        loop {
            env.sleep(period).await;
            if self.changed.notified().now_or_never().is_none() {
                return;
            }
        }
    }
}
