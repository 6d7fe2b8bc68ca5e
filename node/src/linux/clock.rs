//! The clock of leases, and wall-clock time.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster::id::Tick;
use fs_core::types::attr::Timestamp;
use fs_core::types::env::Env;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;

use crate::runtime::platform;

/// Microseconds since boot, including time in suspend (`CLOCK_BOOTTIME`).
pub fn now() -> Tick {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    Tick(seconds.saturating_mul(1_000_000).saturating_add(nanos / 1000))
}

/// The wall-clock time of the boot, in microseconds since 1970.
fn unix_at_zero() -> Tick {
    let wall = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| u64::try_from(elapsed.as_micros()).unwrap_or(0));
    Tick(wall.saturating_sub(now().0))
}

/// Wall-clock time of this machine, and timers of tokio.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock;

impl Env for Clock {
    fn now(&self) -> Timestamp {
        // A clock before 1970 is not set; 1970 is then as good as any time.
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Timestamp { sec: i64::try_from(since.as_secs()).unwrap_or(i64::MAX), nsec: since.subsec_nanos() }
    }

    fn monotonic(&self) -> Duration {
        Duration::from_micros(now().0)
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// The clocks of this host, with the timers and tasks of the current tokio runtime.
pub(crate) fn current() -> Arc<dyn platform::Clock> {
    Arc::new(TokioClock(Handle::current()))
}

#[derive(Debug)]
struct TokioClock(Handle);

impl platform::Clock for TokioClock {
    fn now(&self) -> Tick {
        now()
    }

    fn unix_at_zero(&self) -> Tick {
        unix_at_zero()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let _entered = self.0.enter();
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }

    fn env(&self) -> Arc<dyn Env> {
        Arc::new(Clock)
    }

    fn pauses(&self) -> u64 {
        super::pauses::count()
    }
}
