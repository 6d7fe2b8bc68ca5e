//! A disk with a latency and limits, in simulated time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use fs_core::types::attr::Timestamp;
use fs_core::types::env::Env;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::common::ForkDisk;

/// A clock that advances to its next timer whenever all tasks wait.
#[derive(Default)]
pub(super) struct Clock {
    now: Mutex<Duration>,
    timers: Mutex<BTreeMap<Duration, Vec<oneshot::Sender<()>>>>,
}

impl Clock {
    pub(super) fn run(test: impl AsyncFnOnce(Arc<Self>)) {
        let clock = Arc::new(Self::default());
        let parked = Arc::clone(&clock);
        let runtime = tokio::runtime::Builder::new_current_thread().on_thread_park(move || parked.advance()).build();
        runtime.unwrap().block_on(test(clock));
    }

    fn advance(&self) {
        loop {
            let (due, timers) = self.timers.lock().pop_first().expect("all tasks wait, and no timer is set");
            if timers.into_iter().filter_map(|timer| timer.send(()).ok()).count() > 0 {
                *self.now.lock() = due;
                return;
            }
        }
    }

    pub(super) async fn time_of(&self, work: impl Future) -> Duration {
        let began = self.monotonic();
        work.await;
        self.monotonic() - began
    }
}

impl Env for Clock {
    fn now(&self) -> Timestamp {
        let now = self.monotonic();
        Timestamp { sec: 1_700_000_000 + now.as_secs() as i64, nsec: now.subsec_nanos() }
    }

    fn monotonic(&self) -> Duration {
        *self.now.lock()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        let (timer, expired) = oneshot::channel();
        self.timers.lock().entry(self.monotonic() + duration).or_default().push(timer);
        Box::pin(async move { expired.await.unwrap() })
    }
}

/// Serves requests in order of arrival, with a latency of 2 ms and at most 60 MiB/s. A flush is free.
pub(super) struct TimedDisk {
    pub(super) content: ForkDisk,
    pub(super) iops: Mutex<u32>,
    pub(super) bytes_read: Mutex<usize>,
    clock: Arc<Clock>,
    busy_until: Mutex<Duration>,
}

impl TimedDisk {
    pub(super) fn new(content: ForkDisk, clock: &Arc<Clock>, iops: u32) -> Arc<Self> {
        let clock = Arc::clone(clock);
        Arc::new(Self { content, iops: iops.into(), bytes_read: 0.into(), clock, busy_until: Mutex::default() })
    }

    async fn serve(&self, bytes: usize) {
        let now = self.clock.monotonic();
        let second = Duration::from_secs(1);
        let service = (second / *self.iops.lock()).max(second * bytes as u32 / (60 << 20));
        let done = now.max(*self.busy_until.lock()) + service;
        *self.busy_until.lock() = done;
        self.clock.sleep(done - now + Duration::from_millis(2)).await;
    }
}

impl BlockDevice for TimedDisk {
    fn geometry(&self) -> Geometry {
        self.content.geometry()
    }

    fn read(&self, offset: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            *self.bytes_read.lock() += buf.len();
            self.serve(buf.len()).await;
            self.content.read(offset, buf).await
        })
    }

    fn write(&self, offset: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.serve(data.len()).await;
            self.content.write(offset, data, durability).await
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.content.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.content.discard(offset, len)
    }
}
