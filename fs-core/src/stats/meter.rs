//! Counts file and device I/O.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::Stopwatch;
use crate::types::env::Env;

/// Completed device requests of one kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Io {
    /// Their number.
    pub requests: u64,
    /// Their total size.
    pub bytes: u64,
    /// Their total latency.
    pub time: Duration,
}

/// All I/O of a node, except heartbeats and journal recovery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IoTotals {
    /// File data that reads have returned.
    pub file_read_bytes: u64,
    /// File data that writes have accepted.
    pub file_written_bytes: u64,
    /// Device reads.
    pub reads: Io,
    /// Device writes.
    pub writes: Io,
    /// Device cache flushes.
    pub flushes: Io,
}

#[derive(Default)]
pub(crate) struct Counter {
    requests: AtomicU64,
    bytes: AtomicU64,
    nanoseconds: AtomicU64,
}

impl Counter {
    fn get(&self) -> Io {
        let time = Duration::from_nanos(self.nanoseconds.load(Relaxed));
        Io { requests: self.requests.load(Relaxed), bytes: self.bytes.load(Relaxed), time }
    }
}

#[derive(Default)]
pub(crate) struct Meter {
    clock: Stopwatch,
    file_read_bytes: AtomicU64,
    file_written_bytes: AtomicU64,
    pub(crate) reads: Counter,
    pub(crate) writes: Counter,
    pub(crate) flushes: Counter,
}

impl Meter {
    pub(crate) fn attach(&self, env: &Arc<dyn Env>) {
        self.clock.attach(env);
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.clock.now()
    }

    pub(crate) fn file_read(&self, bytes: usize) {
        self.file_read_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn file_written(&self, bytes: usize) {
        self.file_written_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Awaits a device request of `bytes`, and adds it to `counter`.
    pub(crate) async fn measure<T>(&self, counter: &Counter, bytes: usize, request: impl Future<Output = T>) -> T {
        let start = self.clock.now();
        let result = request.await;
        let nanoseconds = self.clock.now().saturating_sub(start).as_nanos();
        counter.requests.fetch_add(1, Relaxed);
        counter.bytes.fetch_add(bytes as u64, Relaxed);
        counter.nanoseconds.fetch_add(u64::try_from(nanoseconds).unwrap_or(0), Relaxed);
        result
    }

    pub(crate) fn totals(&self) -> IoTotals {
        IoTotals {
            file_read_bytes: self.file_read_bytes.load(Relaxed),
            file_written_bytes: self.file_written_bytes.load(Relaxed),
            reads: self.reads.get(),
            writes: self.writes.get(),
            flushes: self.flushes.get(),
        }
    }
}
