//! The volume's device as the filesystem sees it: requests that fail during a path outage are retried.
//!
//! Any failure may mean that a volatile cache has dropped writes, which a later flush would not report. The unflushed
//! writes are therefore kept, and *restored* after a failure: compared with the device, written again and flushed.
//!
//! Invariants
//! * Every attempt passes the lease gate.
//! * A failed write can reach the disk for `drain`, so its request does not end successfully before then. A failed
//!   discard does not end at all before then.
//! * After a failure, no read, write or flush begins before a restore has succeeded.
//! * A restore never changes what the device returns, except in the range of a write that has not ended. If the device
//!   has other content, a reader may have seen it, and the restore fails.
//! * The filesystem flushes its writes before it demotes their glock, or marks them as expendable.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use cluster::id::Tick;
use fs_core::error::one_line;
use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{RwLock, oneshot};

use super::durable::DurableTracker;
use super::gate::{Gate, LeasedDevice};
use super::platform::Clock;
use super::unflushed::{UnflushedWrites, WritePiece};

/// A request fails for good after this many failures that no failed heartbeat explains. The earlier ones may be outages
/// that fell between two heartbeats.
const FAILURES_MAX: u32 = 3;
/// The same for a read, if the device has answered another read right after each failure.
const READ_FAILURES_MAX: u32 = 2;
const PROBE_BYTES: usize = 4096;
/// With this much unflushed data a flush begins in the background.
const UNFLUSHED_HIGH_BYTES: u64 = 16 << 20;
/// With this much, writes wait for it.
const UNFLUSHED_MAX_BYTES: u64 = 32 << 20;
const RESTORE_PART_BYTES: usize = 1 << 20;
const RESTORE_DEPTH: usize = 8;

pub(super) struct RetryingDevice(Arc<RetryState>);

struct RetryState {
    device: LeasedDevice,
    gate: Arc<Gate>,
    clock: Arc<dyn Clock>,
    durable: Arc<DurableTracker>,
    unflushed: Mutex<UnflushedWrites>,
    /// The failed attempts, except reads of bad sectors.
    failures: AtomicU64,
    /// The value of [`RetryState::faults`] when the last successful restore began.
    restored: AtomicU64,
    /// Held shared by each attempt that changes the device, and exclusively by a restore. It contains the time at which
    /// a write of a restore last failed.
    changes: RwLock<Option<Tick>>,
    /// Serializes flushes, because a device may report a lost write to only one of them. It contains the number of the
    /// last successful one.
    flushing: tokio::sync::Mutex<u64>,
    flushes_begun: AtomicU64,
    is_flushing_in_background: AtomicBool,
}

/// The kind of a write. Only a cached one is kept for a restore.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteKind {
    Cached,
    Durable,
    Expendable,
}

/// Whether a path that is down or busy can cause `error`. The other errors are the answer of a working target, such as
/// ENODATA for a bad sector, ENOSPC for full thin storage and EBADE for a reservation conflict.
fn is_transient(error: &DeviceError) -> bool {
    use libc::{EAGAIN, EBUSY, EHOSTUNREACH, EIO, ENETUNREACH, ENODEV, ENOLINK, ENOMEM, ENXIO, ETIMEDOUT};
    let DeviceError::Io { source, .. } = error else { return false };
    matches!(
        source.raw_os_error(),
        Some(EIO | ENOLINK | ETIMEDOUT | ENXIO | ENODEV | EAGAIN | EBUSY | ENOMEM | EHOSTUNREACH | ENETUNREACH)
    )
}

fn range(offset_bytes: u64, len_bytes: u64) -> Range<u64> {
    offset_bytes..offset_bytes.saturating_add(len_bytes)
}

impl RetryingDevice {
    pub(super) fn new(
        device: Arc<dyn BlockDevice>,
        gate: Arc<Gate>,
        clock: Arc<dyn Clock>,
        durable: Arc<DurableTracker>,
    ) -> Self {
        Self(Arc::new(RetryState {
            device: LeasedDevice { device, gate: Arc::clone(&gate) },
            gate,
            clock,
            durable,
            unflushed: Mutex::default(),
            failures: AtomicU64::new(0),
            restored: AtomicU64::new(0),
            changes: RwLock::default(),
            flushing: tokio::sync::Mutex::default(),
            flushes_begun: AtomicU64::new(0),
            is_flushing_in_background: AtomicBool::new(false),
        }))
    }
}

impl RetryState {
    /// Counts the events after which the device's cache is not trusted.
    fn faults(&self) -> u64 {
        self.failures.load(SeqCst) + self.gate.heartbeat_failures()
    }

    /// Repeats `attempt` until it succeeds or fails for good. `attempt` gets the value of [`RetryState::faults`] that a
    /// restore has covered, and returns `None` if a later fault has voided its result.
    async fn retry<T, F>(self: &Arc<Self>, attempt: impl Fn(u64) -> F + Send) -> Result<T, DeviceError>
    where
        T: Send,
        F: Future<Output = Result<Option<T>, DeviceError>> + Send,
    {
        let mut unexplained = 0;
        let mut first_failure = None;
        loop {
            let heartbeat_failures = self.gate.heartbeat_failures();
            let attempted = match self.restore_if_needed().await {
                Ok(faults) => attempt(faults).await,
                Err(error) => Err(error),
            };
            let error = match attempted {
                Ok(Some(done)) => return Ok(done),
                Ok(None) => continue,
                Err(error) => error,
            };
            let failed_at = self.clock.now();
            let (drain, stall) = self.gate.limits();
            if !is_transient(&error) || self.clock.elapsed(*first_failure.get_or_insert(failed_at)) > stall {
                return Err(error);
            }
            let is_read = matches!(error, DeviceError::Io { operation: Operation::Read, .. });
            let is_answering = is_read && self.device.read(0, IoBuf::zeroed(PROBE_BYTES)).await.is_ok();
            if !is_answering {
                self.failures.fetch_add(u64::from(is_read), SeqCst);
                if self.gate.begin_outage() {
                    tracing::warn!(error = %one_line(&error), "device request failed; retrying. Check the storage path (dmesg)");
                }
                self.gate.renewed().await?;
            }
            unexplained += u32::from(self.gate.heartbeat_failures() == heartbeat_failures);
            if unexplained >= if is_answering { READ_FAILURES_MAX } else { FAILURES_MAX } {
                return Err(error);
            }
            if !is_read {
                self.clock.sleep(drain.saturating_sub(self.clock.elapsed(failed_at))).await;
            }
        }
    }

    /// Waits for a lease, and restores the unflushed writes if needed. Returns the faults that this has covered.
    async fn restore_if_needed(self: &Arc<Self>) -> Result<u64, DeviceError> {
        loop {
            self.gate.wait_for_lease().await?;
            let faults = self.faults();
            if self.restored.load(SeqCst) == faults {
                return Ok(faults);
            }
            // In a task, because the caller may be dropped or stop polling.
            let state = Arc::clone(self);
            let (reply, replied) = oneshot::channel();
            self.clock.spawn(async move { drop(reply.send(state.restore().await)) });
            replied.await.unwrap_or(Err(DeviceError::Closed { operation: Operation::Flush }))?;
        }
    }

    async fn restore(&self) -> Result<(), DeviceError> {
        let mut write_failed_at = self.changes.write().await;
        let faults = self.faults();
        if self.restored.load(SeqCst) == faults {
            return Ok(());
        }
        let (pieces, mark) = {
            let unflushed = self.unflushed.lock();
            (unflushed.pieces(), unflushed.mark())
        };
        let parts: Vec<WritePiece> = pieces.into_iter().flat_map(|piece| piece.parts(RESTORE_PART_BYTES)).collect();
        if !parts.is_empty() {
            for_all(&parts, |part| Box::pin(self.compare(part))).await?;
            // A page cache keeps the pages whose writeback has failed, and treats them as clean.
            let rewritten = for_all(&parts, |part| self.rewrite(part)).await;
            rewritten.inspect_err(|_| *write_failed_at = Some(self.clock.now()))?;
            self.device.flush().await?;
        }
        if let Some(failed_at) = write_failed_at.take() {
            self.clock.sleep(self.gate.limits().0.saturating_sub(self.clock.elapsed(failed_at))).await;
        }
        if self.faults() == faults {
            self.unflushed.lock().retire(mark);
            self.restored.store(faults, SeqCst);
        }
        Ok(())
    }

    /// Checks that the device still holds `part`. Errors are reported as those of a flush, so that the caller does not
    /// mistake them for a bad sector in its own range.
    async fn compare(&self, part: &WritePiece) -> Result<(), DeviceError> {
        if part.is_torn {
            return Ok(());
        }
        let offset_bytes = part.range.start;
        let len_bytes = part.range.end - part.range.start;
        let buf = IoBuf::zeroed(usize::try_from(len_bytes).unwrap_or(RESTORE_PART_BYTES));
        let is_same =
            |found: &[u8]| part.data().map_or_else(|| found.iter().all(|byte| *byte == 0), |data| data == found);
        let source = match self.device.read(offset_bytes, buf).await {
            Ok(found) if is_same(&found) => return Ok(()),
            Ok(_) => io::Error::other("the device has lost a write that it had acknowledged"),
            Err(DeviceError::Io { source, .. }) => source,
            Err(error) => return Err(error),
        };
        Err(DeviceError::Io { operation: Operation::Flush, offset_bytes, len_bytes, source })
    }

    fn rewrite<'a>(&'a self, part: &'a WritePiece) -> IoFuture<'a, ()> {
        let Range { start, end } = part.range;
        let Some(data) = part.data() else { return self.device.write_zeroes(start, end - start) };
        Box::pin(async move { self.device.write(start, IoBuf::copied_from(data), Durability::Cached).await.map(drop) })
    }

    fn note_failure(&self, range: &Range<u64>) {
        self.unflushed.lock().tear(range);
        self.failures.fetch_add(1, SeqCst);
    }

    /// `data` is `None` for zeroes.
    async fn write(
        self: &Arc<Self>,
        range: Range<u64>,
        data: Option<&IoBuf>,
        kind: WriteKind,
    ) -> Result<(), DeviceError> {
        self.limit_unflushed().await?;
        let range = &range;
        let durability = if kind == WriteKind::Durable { Durability::Durable } else { Durability::Cached };
        self.retry(|faults| async move {
            let _changing = self.changes.read().await;
            let written = match data {
                Some(data) => self.device.write(range.start, data.clone(), durability).await.map(drop),
                None => self.device.write_zeroes(range.start, range.end - range.start).await,
            };
            written.inspect_err(|_| self.note_failure(range))?;
            match kind {
                WriteKind::Cached => self.unflushed.lock().insert(range.clone(), data.cloned()),
                WriteKind::Durable | WriteKind::Expendable => self.unflushed.lock().remove(range),
            }
            Ok((kind != WriteKind::Durable || self.faults() == faults).then_some(()))
        })
        .await
    }

    async fn limit_unflushed(self: &Arc<Self>) -> Result<(), DeviceError> {
        let bytes = || self.unflushed.lock().bytes();
        if bytes() >= UNFLUSHED_MAX_BYTES {
            drop(self.flushing.lock().await);
            if bytes() >= UNFLUSHED_MAX_BYTES {
                self.flush().await?;
            }
        }
        if bytes() >= UNFLUSHED_HIGH_BYTES && !self.is_flushing_in_background.swap(true, SeqCst) {
            let state = Arc::clone(self);
            self.clock.spawn(async move {
                // After an error the writes stay recorded, and the next request has to restore them.
                state.flush().await.ok();
                state.is_flushing_in_background.store(false, SeqCst);
            });
        }
        Ok(())
    }

    async fn flush(self: &Arc<Self>) -> Result<(), DeviceError> {
        let earlier = self.flushes_begun.load(SeqCst);
        self.retry(|faults| async move {
            let mut succeeded = self.flushing.lock().await;
            if *succeeded > earlier {
                return Ok(Some(()));
            }
            let _changing = self.changes.read().await;
            let number = self.flushes_begun.fetch_add(1, SeqCst) + 1;
            let mark = self.unflushed.lock().mark();
            self.device.flush().await.inspect_err(|_| self.note_failure(&(0..0)))?;
            if self.faults() != faults {
                return Ok(None);
            }
            self.unflushed.lock().retire(mark);
            *succeeded = number;
            Ok(Some(()))
        })
        .await
    }

    async fn write_buffer(
        self: &Arc<Self>,
        offset_bytes: u64,
        data: IoBuf,
        kind: WriteKind,
    ) -> Result<IoBuf, DeviceError> {
        self.write(range(offset_bytes, data.len() as u64), Some(&data), kind).await?;
        Ok(data)
    }
}

/// Runs a request for each part, several at once. After an error it begins no more, but awaits those in flight.
async fn for_all<'a>(
    parts: &'a [WritePiece],
    request: impl Fn(&'a WritePiece) -> IoFuture<'a, ()> + Send,
) -> Result<(), DeviceError> {
    let mut parts = parts.iter();
    let mut in_flight = futures_util::stream::FuturesUnordered::new();
    let mut result = Ok(());
    loop {
        while result.is_ok()
            && in_flight.len() < RESTORE_DEPTH
            && let Some(part) = parts.next()
        {
            in_flight.push(request(part));
        }
        let Some(done) = in_flight.next().await else { return result };
        result = result.and(done);
    }
}

impl BlockDevice for RetryingDevice {
    fn geometry(&self) -> Geometry {
        self.0.device.geometry()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            // A failed read does not return its buffer.
            let len = buf.len();
            let first = Mutex::new(Some(buf));
            let attempt = |faults| {
                let buf = first.lock().take().unwrap_or_else(|| IoBuf::zeroed(len));
                async move {
                    let buf = self.0.device.read(offset_bytes, buf).await?;
                    Ok((self.0.faults() == faults).then_some(buf))
                }
            };
            self.0.retry(attempt).await
        })
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        let kind = if durability == Durability::Durable { WriteKind::Durable } else { WriteKind::Cached };
        Box::pin(self.0.write_buffer(offset_bytes, data, kind))
    }

    fn write_expendable(&self, offset_bytes: u64, data: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(self.0.write_buffer(offset_bytes, data, WriteKind::Expendable))
    }

    fn write_commit(&self, offset_bytes: u64, header: IoBuf, closes_journal: bool) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let header = self.0.write_buffer(offset_bytes, header, WriteKind::Durable).await?;
            self.0.durable.note_commit(offset_bytes, &header, closes_journal);
            Ok(header)
        })
    }

    fn write_zeroes(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(self.0.write(range(offset_bytes, len_bytes), None, WriteKind::Cached))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(self.0.flush())
    }

    /// Not retried: no guarantee depends on a discard. The caller reuses the blocks even after an error, so the error
    /// is delayed until the device can no longer execute the request.
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            let range = range(offset_bytes, len_bytes);
            let changing = self.0.changes.read().await;
            self.0.unflushed.lock().remove(&range);
            let discarded = self.0.device.discard(offset_bytes, len_bytes).await;
            if discarded.as_ref().is_err_and(is_transient) {
                self.0.note_failure(&range);
                drop(changing);
                self.0.clock.sleep(self.0.gate.limits().0).await;
            }
            discarded
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use block::faulty::FaultyDevice;
    use block::mem::MemDevice;
    use cluster::id::Span;

    use super::*;
    use crate::linux::clock::{self, now};

    const DRAIN: Duration = Duration::from_millis(40);

    /// A device of a node whose heartbeats succeed.
    fn devices() -> (Arc<MemDevice>, FaultyDevice, RetryingDevice) {
        let (disk, gate) = (Arc::new(MemDevice::new(128 << 20)), Arc::new(Gate::new(clock::current())));
        let faulty = FaultyDevice::new(Arc::<MemDevice>::clone(&disk));
        let durable = Arc::new(DurableTracker::new(Arc::new(super::super::NoFrontend)));
        let device = RetryingDevice::new(Arc::new(faulty.clone()), Arc::clone(&gate), clock::current(), durable);
        gate.set_limits(DRAIN, Duration::from_secs(600));
        tokio::spawn(async move {
            loop {
                gate.open_until(now().after(Span::ms(60_000)));
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        (disk, faulty, device)
    }

    async fn write(device: &dyn BlockDevice, block: u64, byte: u8) -> Result<(), DeviceError> {
        device.write(block * 4096, IoBuf::copied_from(&[byte; 4096]), Durability::Cached).await.map(drop)
    }

    #[tokio::test]
    async fn a_write_that_fails_once_ends_only_after_the_drain() {
        let (disk, faulty, device) = devices();
        write(&device, 1, 1).await.unwrap();
        faulty.fail_nth(Operation::Write, 0);
        let began = Instant::now();
        write(&device, 1, 2).await.unwrap();
        assert!(began.elapsed() + Duration::from_millis(1) >= DRAIN);
        assert_eq!(disk.read(4096, IoBuf::zeroed(4096)).await.unwrap()[0], 2);
    }

    #[tokio::test]
    async fn a_failed_discard_ends_only_after_the_drain_and_the_cache_is_verified() {
        let (disk, faulty, device) = devices();
        write(&device, 1, 1).await.unwrap();
        write(&*disk, 1, 0).await.unwrap();
        faulty.fail_nth(Operation::Discard, 0);
        let began = Instant::now();
        device.discard(2 * 4096, 4096).await.unwrap_err();
        assert!(began.elapsed() + Duration::from_millis(1) >= DRAIN);
        assert!(one_line(&device.flush().await.unwrap_err()).contains("has lost a write"));
    }

    #[tokio::test]
    async fn persistent_errors_fail_the_request_while_heartbeats_succeed() {
        let (_, faulty, device) = devices();
        faulty.fail_from(Operation::Write, 0);
        write(&device, 1, 1).await.unwrap_err();
        faulty.fail_from(Operation::Read, 0);
        device.read(4096, IoBuf::zeroed(4096)).await.unwrap_err();
        assert_eq!(faulty.counts().writes.faults, u64::from(FAILURES_MAX));
    }

    #[tokio::test]
    async fn a_failed_flush_repeats_the_unflushed_writes_but_no_others() {
        let (disk, faulty, device) = devices();
        write(&device, 1, 1).await.unwrap();
        device.flush().await.unwrap();
        write(&device, 2, 2).await.unwrap();
        device.write_expendable(3 * 4096, IoBuf::zeroed(4096)).await.unwrap();
        // A peer has acquired the glocks of these blocks, and overwrites them.
        write(&*disk, 1, 9).await.unwrap();
        write(&*disk, 3, 9).await.unwrap();
        faulty.reset_counts();
        faulty.fail_nth(Operation::Flush, 0);
        device.flush().await.unwrap();
        assert_eq!(faulty.counts().writes.requests, 1);
    }

    #[tokio::test]
    async fn a_write_that_the_cache_has_dropped_fails_every_later_request() {
        let (disk, faulty, device) = devices();
        write(&device, 1, 1).await.unwrap();
        write(&*disk, 1, 0).await.unwrap();
        faulty.fail_nth(Operation::Flush, 0);
        assert!(one_line(&device.flush().await.unwrap_err()).contains("has lost a write"));
        device.flush().await.unwrap_err();
        let read = device.read(4096, IoBuf::zeroed(4096)).await;
        assert!(matches!(read, Err(DeviceError::Io { operation: Operation::Flush, .. })));
    }

    #[tokio::test]
    async fn the_unflushed_data_is_bounded() {
        let (_, _, device) = devices();
        for index in 0..100 {
            device.write(index << 20, IoBuf::zeroed(1 << 20), Durability::Cached).await.unwrap();
            assert!(device.0.unflushed.lock().pieces().len() as u64 <= UNFLUSHED_MAX_BYTES >> 20);
        }
    }
}
