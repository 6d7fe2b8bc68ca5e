//! A virtual clock that advances with the steps of the workload, so that a seed always gives the same run.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use fs_core::types::attr::Timestamp;
use fs_core::types::env::Env;

/// The clock of a run. Each reading is one second later than the last, and a sleep lasts a fixed number of steps.
pub(crate) struct Clock {
    now: AtomicI64,
    steps: AtomicU64,
    stepped: tokio::sync::Notify,
    /// Steps that a sleep of any length takes.
    sleep_steps: u64,
}

impl Clock {
    pub(crate) fn new(sleep_steps: u64) -> Self {
        Self { now: AtomicI64::new(0), steps: AtomicU64::new(0), stepped: tokio::sync::Notify::new(), sleep_steps }
    }

    /// Counts a finished step, and wakes the sleepers.
    pub(crate) fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
        self.stepped.notify_waiters();
    }
}

impl Env for Clock {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_700_000_000 + self.now.fetch_add(1, Ordering::Relaxed), nsec: 1 }
    }

    fn sleep(&self, _: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let until = self.steps.load(Ordering::Relaxed) + self.sleep_steps;
        Box::pin(async move {
            loop {
                let stepped = self.stepped.notified();
                if self.steps.load(Ordering::Relaxed) >= until {
                    return;
                }
                stepped.await;
            }
        })
    }
}
