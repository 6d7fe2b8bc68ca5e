//! The gate before the disk: without a lease nothing of the volume is read or written.

use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use cluster::id::Tick;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::platform::Clock;

/// The end of a lease may come earlier than it was: it can be shortened, and a machine that sleeps does not notice how time goes by.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Opens and closes with the lease of this node.
#[derive(Debug)]
pub struct Gate {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    changed: Notify,
    ended: Notify,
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
}

impl Gate {
    /// A gate that is closed until the first lease.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, state: Mutex::default(), changed: Notify::new(), ended: Notify::new() }
    }

    /// The lease allows requests until then.
    pub(crate) fn open_until(&self, until: Tick) {
        self.state.lock().open_until = until;
        self.changed.notify_waiters();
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
        self.pass(Operation::Read, |_| ()).await
    }

    /// Waits until the gate is open, and does `enter` before it can close.
    async fn pass(&self, operation: Operation, enter: impl Fn(&mut State) + Send) -> Result<(), DeviceError> {
        loop {
            let changed = self.changed.notified();
            {
                let mut state = self.state.lock();
                if state.is_over {
                    return Err(DeviceError::Closed { operation });
                }
                if self.clock.now() < state.open_until {
                    enter(&mut state);
                    return Ok(());
                }
            }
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
        self.pass(operation, |state| state.under_way += 1).await?;
        let mut under_way = UnderWay { gate: self, is_done: false };
        let result = request.await;
        under_way.is_done = result.is_ok();
        result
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
