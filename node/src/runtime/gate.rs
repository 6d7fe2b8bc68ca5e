//! The gate before the disk: without a lease nothing of the volume is read or written.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use cluster::id::Tick;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::platform::Clock;

/// The end of a lease may come earlier than it was: it can be shortened, and a machine that sleeps does not notice how time goes by.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Failures that are fewer renewals apart are logged as one outage.
const QUIET_RENEWALS: u64 = 20;

/// Opens and closes with the lease of this node.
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
    /// This node is no member any more, and will not be one again.
    is_over: bool,
    /// Requests that change the disk.
    under_way: usize,
    /// When the disk last answered one of them with an error: it may land all the same.
    failed_at: Option<Tick>,
    renewals: u64,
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

    /// The lease allows requests until then.
    pub(crate) fn open_until(&self, until: Tick) {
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

    /// The lease allows requests.
    pub(crate) fn is_open(&self) -> bool {
        !self.rest().is_zero()
    }

    /// Returns when it does not.
    pub(super) async fn closed(&self) {
        loop {
            let ended = self.ended.notified();
            let rest = self.rest();
            if rest.is_zero() {
                return;
            }
            self.clock.timeout(rest.min(LOOK_AGAIN), ended).await;
        }
    }

    /// How much longer the lease allows requests.
    pub fn rest(&self) -> Duration {
        let state = self.state.lock();
        if state.is_over { Duration::ZERO } else { Duration::from_micros(state.open_until.since(self.clock.now()).0) }
    }

    /// Until when the last lease allows requests, or has allowed them.
    pub(super) fn open_until_last(&self) -> Tick {
        self.state.lock().open_until
    }

    /// Closes it for good: what waits fails.
    pub(crate) fn end(&self) {
        self.state.lock().is_over = true;
        self.changed.notify_waiters();
        self.ended.notify_waiters();
    }

    /// Returns when this node has a lease.
    ///
    /// # Errors
    /// It will not have one any more.
    pub async fn in_force(&self) -> Result<(), DeviceError> {
        self.pass(Operation::Read, |_| true).await
    }

    /// Waits until the gate is open, and `enter`, which runs before it can close, returns true.
    async fn pass(&self, operation: Operation, enter: impl Fn(&mut State) -> bool + Send) -> Result<(), DeviceError> {
        let mut waiter = None;
        loop {
            let changed = self.changed.notified();
            {
                let mut state = self.state.lock();
                if state.is_over {
                    return Err(DeviceError::Closed { operation });
                }
                if self.clock.now() < state.open_until && enter(&mut state) {
                    return Ok(());
                }
            }
            waiter.get_or_insert_with(|| Waiter::new(&self.waiters));
            changed.await;
        }
    }

    /// Returns when nothing of this node is on its way to the disk any more. `drain`: how long a request that was answered with an
    /// error may still land.
    pub(super) async fn drained(&self, drain: Duration) {
        loop {
            let changed = self.changed.notified();
            if self.state.lock().under_way == 0 {
                break;
            }
            changed.await;
        }
        let failed_at = self.state.lock().failed_at;
        if let Some(left) = failed_at.and_then(|at| drain.checked_sub(self.clock.elapsed(at))) {
            self.clock.sleep(left).await;
        }
    }

    async fn change<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T, DeviceError>>,
    ) -> Result<T, DeviceError> {
        // Counted at once: whoever closes the gate waits for it.
        self.pass(operation, |state| {
            state.under_way += 1;
            true
        })
        .await?;
        let mut under_way = UnderWay { gate: self, is_done: false };
        let result = request.await;
        under_way.is_done = result.is_ok();
        result
    }
}

struct Waiter<'a>(&'a AtomicUsize);

impl<'a> Waiter<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A request that changes the disk. Whoever made it may end without waiting for its answer: then it may land late, like one that has failed.
struct UnderWay<'a> {
    gate: &'a Gate,
    is_done: bool,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        {
            let mut state = self.gate.state.lock();
            state.under_way -= 1;
            if !self.is_done {
                state.failed_at = Some(self.gate.clock.now());
            }
        }
        self.gate.changed.notify_waiters();
    }
}

/// A device behind the gate.
pub(super) struct Leased {
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) gate: Arc<Gate>,
}

impl BlockDevice for Leased {
    fn geometry(&self) -> Geometry {
        self.device.geometry()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.gate.in_force().await?;
            let read = self.device.read(offset_bytes, buf).await;
            // What came without a lease may be what another node has changed since.
            self.gate.in_force().await?;
            read
        })
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(
            self.gate.change(Operation::Write, async move { self.device.write(offset_bytes, data, durability).await }),
        )
    }

    fn write_zeroes(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let zero = async move { self.device.write_zeroes(offset_bytes, len_bytes).await };
        Box::pin(self.gate.change(Operation::Write, zero))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(self.gate.change(Operation::Flush, async move { self.device.flush().await }))
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(
            self.gate.change(Operation::Discard, async move { self.device.discard(offset_bytes, len_bytes).await }),
        )
    }
}

#[cfg(test)]
mod tests {
    use block::mem::MemDevice;
    use cluster::id::Span;
    use futures_util::FutureExt;

    use super::*;
    use crate::linux::clock::{self, now};

    #[tokio::test]
    async fn without_a_lease_nothing_reaches_the_disk() {
        let gate = Arc::new(Gate::new(clock::current()));
        let device = Arc::new(MemDevice::new(1 << 20));
        let leased = Leased { device: Arc::<MemDevice>::clone(&device), gate: Arc::clone(&gate) };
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
        let mut given_up = Box::pin(gate.change(Operation::Write, std::future::pending::<Result<(), _>>()));
        gate.open_until(now().after(Span::ms(60_000)));
        assert!((&mut given_up).now_or_never().is_none());
        drop(given_up);
        gate.open_until(Tick(0));
        gate.end();
        assert!(matches!(waits.await, Err(DeviceError::Closed { .. })));
        gate.drained(Duration::ZERO).await;
    }
}
