//! Decides how long a file lock request waits, and which error ends the wait.

use std::future::pending;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cluster::id::Tick;
use fs_core::glock::interrupt::{self, Interrupt, interruptible};
use fuse::{Errno, FuseNodeId, Interruption};
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::sync::watch;

/// A non-blocking request fails after this time. It outlasts the automatic recovery of a failed node with the default
/// timeouts.
const NON_BLOCKING_MAX: Duration = Duration::from_secs(15);
/// After a signal, a step that waits for no lock holder may still take this long. Otherwise a process with a fast
/// interval timer could never take a free lock.
const SIGNAL_DELAY: Duration = Duration::from_millis(250);
/// How long a blocking request for a shared lock yields to a waiting writer. It cannot yield indefinitely: the writer
/// may wait for a holder that waits for this reader, which is no deadlock on a local filesystem.
const BLOCKING_YIELD: Duration = Duration::from_secs(2);
/// The same for a non-blocking request.
const NON_BLOCKING_YIELD: Duration = Duration::from_millis(200);
/// The least time between two warnings about requests that reached [`NON_BLOCKING_MAX`].
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);

/// The limits of one request.
pub(super) struct WaitLimits {
    /// The signal that interrupts a blocking request. `None`: the request is non-blocking.
    wait: Option<Interruption>,
    /// The file and the arrival time of a process's request. `None`: the request is the daemon's own.
    process: Option<(FuseNodeId, Tick)>,
    signalled: OnceLock<Tick>,
    clock: Arc<dyn Clock>,
}

impl WaitLimits {
    pub(super) fn of_process(clock: &Arc<dyn Clock>, file: FuseNodeId, wait: Option<Interruption>) -> Self {
        Self { process: Some((file, clock.now())), ..Self::of_daemon(clock, wait) }
    }

    pub(super) fn of_daemon(clock: &Arc<dyn Clock>, wait: Option<Interruption>) -> Self {
        Self { wait, process: None, signalled: OnceLock::new(), clock: Arc::clone(clock) }
    }

    pub(super) const fn is_blocking(&self) -> bool {
        self.wait.is_some()
    }

    pub(super) const fn is_of_process(&self) -> bool {
        self.process.is_some()
    }

    /// How long a request for a shared lock yields to a waiting writer.
    pub(super) const fn yield_time(&self) -> Duration {
        if self.is_blocking() { BLOCKING_YIELD } else { NON_BLOCKING_YIELD }
    }

    /// The part of [`WaitLimits::yield_time`] that the request has not waited yet.
    pub(super) fn yield_time_left(&self) -> Duration {
        let waited = self.process.map_or(0, |(_, arrival)| self.clock.now().since(arrival).0);
        self.yield_time().saturating_sub(Duration::from_micros(waited))
    }

    pub(super) fn is_signalled(&self) -> bool {
        self.wait.as_ref().is_some_and(Interruption::is_interrupted)
    }

    /// Completes when a signal interrupts a blocking request.
    pub(super) async fn signal(&self) {
        match &self.wait {
            Some(interruption) => interruption.wait().await,
            None => pending().await,
        }
    }

    /// Completes with the errno when the request has to fail.
    async fn exhausted(&self) -> Errno {
        let after = |start, duration: Duration| {
            self.clock.sleep(duration.saturating_sub(Duration::from_micros(self.clock.now().since(start).0)))
        };
        if self.is_blocking() {
            self.signal().await;
            after(*self.signalled.get_or_init(|| self.clock.now()), SIGNAL_DELAY).await;
            return Errno::INTR;
        }
        let Some((file, arrival)) = self.process else { return pending().await };
        tokio::select! {
            biased;
            () = interrupt::wait_for_interrupt() => return Errno::INTR,
            () = after(arrival, NON_BLOCKING_MAX) => {}
        }
        let mut last = LAST_WARNING.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(
                inode = file.0,
                waited_s = NON_BLOCKING_MAX.as_secs(),
                "non-blocking file lock request failed with EAGAIN: a node is stalled, restarting or not yet fenced; \
                 see lunfs status"
            );
        }
        // Programs retry on EAGAIN or report that the file is in use. Some take ENOLCK to mean that the filesystem has
        // no locks, and continue without one.
        Errno::AGAIN
    }

    /// Runs `step`, and drops it when the request has to fail.
    pub(super) async fn enforce<T>(&self, step: impl Future<Output = Result<T, Errno>>) -> Result<T, Errno> {
        tokio::select! {
            biased;
            result = step => result,
            errno = self.exhausted() => Err(errno),
        }
    }

    /// Runs a filesystem operation, which may not be dropped, and interrupts it when the request has to fail.
    pub(super) async fn enforce_by_interrupt(
        &self,
        operation: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), Errno> {
        let stop = Arc::new(watch::Sender::new(false));
        let mut operation = pin!(interruptible(Box::new(Stop(Arc::clone(&stop))), operation));
        let errno = tokio::select! {
            biased;
            result = &mut operation => return result,
            errno = self.exhausted() => errno,
        };
        stop.send_replace(true);
        operation.await.map_err(|failure| if failure == Errno::INTR { errno } else { failure })
    }
}

struct Stop(Arc<watch::Sender<bool>>);

impl Interrupt for Stop {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async { _ = self.0.subscribe().wait_for(|is_stopped| *is_stopped).await })
    }
}
