//! Statistics for monitoring. Nothing here takes a glock or reads the disk.

mod contention;
mod meter;
mod peer;

pub use contention::{ContendedLock, LockTotals};
pub use meter::{Io, IoTotals};
pub use peer::{PeerStats, PeerWait};
pub(crate) use {contention::ContentionTable, meter::Meter};

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::types::env::Env;

/// Measures the time since the mount attached its clock; zero before that.
#[derive(Default)]
struct Stopwatch(OnceLock<(Arc<dyn Env>, Duration)>);

impl Stopwatch {
    fn attach(&self, env: &Arc<dyn Env>) {
        self.0.get_or_init(|| (Arc::clone(env), env.monotonic()));
    }

    fn now(&self) -> Duration {
        self.0.get().map_or(Duration::ZERO, |(env, start)| env.monotonic().saturating_sub(*start))
    }
}

/// The counters of a node since its mount.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Stats {
    /// Time since the mount began.
    pub uptime: Duration,
    /// File and device I/O.
    pub io: IoTotals,
    /// Cluster lock traffic.
    pub locks: LockTotals,
}
