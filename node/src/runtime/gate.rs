//! The lease gate, which blocks all filesystem I/O while this node has no lease. It also counts the writes in flight,
//! so that the node can tell when none can reach the disk any more.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use cluster::id::Tick;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::platform::Clock;

/// The longest sleep between two checks of the lease. A lease can end before its timer fires: it can be shortened, and
/// timers stop while the machine is suspended.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Failures that are fewer renewals apart are logged as one outage.
const QUIET_RENEWALS: u64 = 20;

/// The lease gate. It is open while this node has a lease.
#[derive(Debug)]
pub struct Gate {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    changed: Notify,
    ended: Notify,
    /// Failed reads and writes of the cluster area.
    heartbeat_failures: AtomicU64,
    /// The tasks that wait for a lease.
    waiters: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    open_until: Tick,
    /// The gate is closed for good, because this node's membership has ended.
    is_closed_for_good: bool,
    /// The writes, flushes and discards in flight.
    in_flight: usize,
    /// When one of them last failed. It may still reach the disk.
    failed_at: Option<Tick>,
    renewals: u64,
    /// The last result of [`Clock::pauses`], and the value of `renewals` for which writes wait after that pause.
    pauses: u64,
    writes_from: u64,
    /// The first failed heartbeat since the last renewal.
    failing_since: Option<Tick>,
    /// `renewals` when a request was last retried.
    retried_at: Option<u64>,
    /// See [`Gate::limits`].
    limits: (Duration, Duration),
}

impl Gate {
    /// A gate that is closed until the first lease.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            state: Mutex::default(),
            changed: Notify::new(),
            ended: Notify::new(),
            heartbeat_failures: AtomicU64::new(0),
            waiters: AtomicUsize::new(0),
        }
    }

    /// Opens the gate until `until`. A time in the past closes it.
    pub(crate) fn open_until(&self, until: Tick) {
        self.note_pauses();
        {
            let mut state = self.state.lock();
            state.open_until = until;
            if until > self.clock.now() {
                state.renewals += 1;
                state.failing_since = None;
            }
        }
        self.changed.notify_waiters();
    }

    /// After a pause, the lease says nothing until a new heartbeat has confirmed it.
    fn note_pauses(&self) {
        let pauses = self.clock.pauses();
        let mut state = self.state.lock();
        if pauses > state.pauses {
            // The next renewal may be that of a heartbeat from before the pause.
            (state.pauses, state.writes_from) = (pauses, state.renewals + 2);
        }
    }

    /// Whether the machine was paused, and no heartbeat has confirmed the lease since.
    pub(super) fn has_unconfirmed_pause(&self) -> bool {
        self.note_pauses();
        let state = self.state.lock();
        state.renewals < state.writes_from
    }

    pub(super) fn set_limits(&self, drain: Duration, stall: Duration) {
        self.state.lock().limits = (drain, stall);
    }

    /// How long a failed write may still reach the disk, and the disk stall limit.
    pub(super) fn limits(&self) -> (Duration, Duration) {
        self.state.lock().limits
    }

    /// Counts a failed heartbeat. Returns whether heartbeats have failed for the stall limit while tasks wait.
    pub(super) fn note_heartbeat_failure(&self) -> bool {
        self.heartbeat_failures.fetch_add(1, Ordering::SeqCst);
        let mut state = self.state.lock();
        let since = *state.failing_since.get_or_insert(self.clock.now());
        state.renewals > 0 && self.clock.elapsed(since) >= state.limits.1 && self.waiters.load(Ordering::Relaxed) > 0
    }

    pub(super) fn heartbeat_failures(&self) -> u64 {
        self.heartbeat_failures.load(Ordering::SeqCst)
    }

    /// A request is about to be retried. Returns whether it is the first for a while.
    pub(super) fn begin_outage(&self) -> bool {
        let mut state = self.state.lock();
        let renewals = state.renewals;
        state.retried_at.replace(renewals).is_none_or(|last| renewals > last + QUIET_RENEWALS)
    }

    /// Returns when a heartbeat that began after this call has renewed the lease.
    pub(super) async fn renewed(&self) -> Result<(), DeviceError> {
        // The next renewal may be that of a heartbeat in flight.
        let wanted = self.state.lock().renewals + 2;
        self.pass(Operation::Read, |state| state.renewals >= wanted).await
    }

    /// Whether the lease allows requests.
    pub(crate) fn is_open(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns when the gate is closed.
    pub(super) async fn closed(&self) {
        loop {
            let ended = self.ended.notified();
            let remaining = self.remaining();
            if remaining.is_zero() {
                return;
            }
            self.clock.timeout(remaining.min(RECHECK_INTERVAL), ended).await;
        }
    }

    /// How much longer the lease allows requests.
    pub fn remaining(&self) -> Duration {
        let state = self.state.lock();
        if state.is_closed_for_good {
            Duration::ZERO
        } else {
            Duration::from_micros(state.open_until.since(self.clock.now()).0)
        }
    }

    /// The end of the latest lease, which may be in the past.
    pub(super) fn lease_end(&self) -> Tick {
        self.state.lock().open_until
    }

    /// Closes the gate for good. Waiting requests fail.
    pub(crate) fn close_for_good(&self) {
        self.state.lock().is_closed_for_good = true;
        self.changed.notify_waiters();
        self.ended.notify_waiters();
    }

    /// Returns when this node has a lease.
    ///
    /// # Errors
    /// The gate is closed for good.
    pub async fn wait_for_lease(&self) -> Result<(), DeviceError> {
        self.pass(Operation::Read, |_| true).await
    }

    /// Waits until the gate is open and `enter` returns true. `enter` runs under the gate's mutex, so it precedes any
    /// closing.
    async fn pass(&self, operation: Operation, enter: impl Fn(&mut State) -> bool + Send) -> Result<(), DeviceError> {
        let mut waiter = None;
        loop {
            let changed = self.changed.notified();
            {
                let mut state = self.state.lock();
                if state.is_closed_for_good {
                    return Err(DeviceError::Closed { operation });
                }
                if self.clock.now() < state.open_until && enter(&mut state) {
                    return Ok(());
                }
            }
            waiter.get_or_insert_with(|| WaiterGuard::new(&self.waiters));
            changed.await;
        }
    }

    /// Returns when no write of this node can reach the disk any more. `drain` is how long a failed write may still
    /// reach it.
    pub(super) async fn drained(&self, drain: Duration) {
        loop {
            let changed = self.changed.notified();
            if self.state.lock().in_flight == 0 {
                break;
            }
            changed.await;
        }
        let failed_at = self.state.lock().failed_at;
        if let Some(left) = failed_at.and_then(|at| drain.checked_sub(self.clock.elapsed(at))) {
            self.clock.sleep(left).await;
        }
    }

    async fn run_write<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T, DeviceError>>,
    ) -> Result<T, DeviceError> {
        self.note_pauses();
        // Counted in the same step as passing, so that `drained` cannot miss the request.
        self.pass(operation, |state| {
            let is_confirmed = state.renewals >= state.writes_from;
            state.in_flight += usize::from(is_confirmed);
            is_confirmed
        })
        .await?;
        let mut in_flight = InFlightGuard { gate: self, has_succeeded: false };
        let result = request.await;
        in_flight.has_succeeded = result.is_ok();
        result
    }
}

struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts one write, flush or discard as in flight. If its future is dropped early, the request may reach the disk
/// late, like one that has failed.
struct InFlightGuard<'a> {
    gate: &'a Gate,
    has_succeeded: bool,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        {
            let mut state = self.gate.state.lock();
            state.in_flight -= 1;
            if !self.has_succeeded {
                state.failed_at = Some(self.gate.clock.now());
            }
        }
        self.gate.changed.notify_waiters();
    }
}

/// A device whose requests pass the lease gate.
pub(super) struct LeasedDevice {
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) gate: Arc<Gate>,
}

impl BlockDevice for LeasedDevice {
    fn geometry(&self) -> Geometry {
        self.device.geometry()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.gate.wait_for_lease().await?;
            let read = self.device.read(offset_bytes, buf).await;
            // If the lease expired during the read, a peer may have changed the data since.
            self.gate.wait_for_lease().await?;
            read
        })
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(
            self.gate
                .run_write(Operation::Write, async move { self.device.write(offset_bytes, data, durability).await }),
        )
    }

    fn write_zeroes(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let zero = async move { self.device.write_zeroes(offset_bytes, len_bytes).await };
        Box::pin(self.gate.run_write(Operation::Write, zero))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(self.gate.run_write(Operation::Flush, async move { self.device.flush().await }))
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(
            self.gate.run_write(Operation::Discard, async move { self.device.discard(offset_bytes, len_bytes).await }),
        )
    }
}

#[cfg(test)]
mod tests {
    use block::mem::MemDevice;
    use cluster::id::Span;
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::linux::clock::{self, now};

    #[tokio::test]
    async fn without_a_lease_nothing_reaches_the_disk() {
        let gate = Arc::new(Gate::new(clock::current()));
        let device = Arc::new(MemDevice::new(1 << 20));
        let leased = LeasedDevice { device: Arc::<MemDevice>::clone(&device), gate: Arc::clone(&gate) };
        let data = IoBuf::copied_from(&[7; 4096]);
        let mut write = leased.write(0, data.clone(), Durability::Cached);
        let mut read = leased.read(0, IoBuf::zeroed(4096));
        assert!((&mut write).now_or_never().is_none() && (&mut read).now_or_never().is_none());
        assert_eq!(device.read(0, IoBuf::zeroed(4096)).await.unwrap()[0], 0);
        gate.open_until(now().after(Span::ms(60_000)));
        write.await.unwrap();
        read.await.unwrap();
        assert_eq!(device.read(0, IoBuf::zeroed(4096)).await.unwrap()[0], 7);
        gate.open_until(Tick(0));
        let mut waits = leased.write(0, data, Durability::Cached);
        assert!((&mut waits).now_or_never().is_none());
        let mut abandoned = Box::pin(gate.run_write(Operation::Write, std::future::pending::<Result<(), _>>()));
        gate.open_until(now().after(Span::ms(60_000)));
        assert!((&mut abandoned).now_or_never().is_none());
        drop(abandoned);
        gate.open_until(Tick(0));
        gate.close_for_good();
        assert!(matches!(waits.await, Err(DeviceError::Closed { .. })));
        gate.drained(Duration::ZERO).await;
    }

    #[derive(Debug)]
    struct PausingClock(Arc<dyn Clock>, AtomicU64);

    impl Clock for PausingClock {
        fn now(&self) -> Tick {
            self.0.now()
        }

        fn unix_at_zero(&self) -> Tick {
            self.0.unix_at_zero()
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            self.0.sleep(duration)
        }

        fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
            self.0.spawn_boxed(task);
        }

        fn env(&self) -> Arc<dyn fs_core::types::env::Env> {
            self.0.env()
        }

        fn pauses(&self) -> u64 {
            self.1.load(Ordering::Relaxed)
        }
    }

    #[tokio::test]
    async fn after_a_pause_writes_wait_for_a_heartbeat_that_began_later() {
        let clock = Arc::new(PausingClock(clock::current(), AtomicU64::new(0)));
        let gate = Gate::new(Arc::<PausingClock>::clone(&clock));
        let renew = || gate.open_until(now().after(Span::ms(60_000)));
        renew();
        clock.1.store(1, Ordering::Relaxed);
        let mut write = Box::pin(gate.run_write(Operation::Write, async { Ok(()) }));
        for _ in 0..2 {
            assert!((&mut write).now_or_never().is_none() && gate.has_unconfirmed_pause());
            renew();
        }
        assert!(write.now_or_never().is_some() && !gate.has_unconfirmed_pause());
    }
}
