//! The shared disk: a volatile cache, requests that overtake each other, reservations, and a path per machine that can
//! stall or fail. A write is atomic only for each block of 4 KiB.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use futures_util::FutureExt;
use parking_lot::Mutex;
use test_kit::Rng;
use test_kit::disk::{ForkDisk, VolatileDisk};
use tokio::sync::oneshot;

use super::executor::{MS, Micros};
use super::process::Process;

const ATOMIC_BYTES: usize = 4096;
/// How long a write can still reach the disk after its failure or the loss of its host. The membership assumes `drain`.
pub(super) const LATE_MAX: Micros = 700 * MS;

pub(super) struct Disk {
    content: Mutex<Arc<VolatileDisk>>,
    preempted_keys: Mutex<BTreeSet<u64>>,
    /// The longest chain of filesystem requests in which each began after the previous one had ended. A durable write
    /// counts as a write and a flush.
    pub(super) serial_requests: AtomicU64,
    /// When a node last submitted a write.
    pub(super) written_at: AtomicU64,
    /// A snapshot to which the disk returns just before the next write.
    pub(super) next_content: Mutex<Option<ForkDisk>>,
}

impl Disk {
    pub(super) fn new(content: &ForkDisk) -> Self {
        Self {
            content: Mutex::new(Arc::new(VolatileDisk::new(content))),
            preempted_keys: Mutex::default(),
            serial_requests: AtomicU64::new(0),
            written_at: AtomicU64::new(0),
            next_content: Mutex::default(),
        }
    }

    fn content(&self) -> Arc<VolatileDisk> {
        Arc::clone(&self.content.lock())
    }

    pub(super) fn durable_content(&self) -> ForkDisk {
        self.content().after_power_cut()
    }

    /// Loses some or all of the cache, and all requests in flight.
    pub(super) fn cut_power(&self, rng: &mut Rng) {
        let kept = if rng.chance(50) { self.durable_content() } else { self.content().after_some_power_cut(rng) };
        *self.content.lock() = Arc::new(VolatileDisk::new(&kept));
    }

    /// Returns to a snapshot. Requests in flight still go to the former content.
    pub(super) fn roll_back(&self, snapshot: &ForkDisk) {
        *self.content.lock() = Arc::new(VolatileDisk::new(snapshot));
    }

    pub(super) fn preempt(&self, key: u64) {
        self.preempted_keys.lock().insert(key);
    }
}

/// The disk as one process sees it.
pub(super) struct Path {
    pub(super) process: Arc<Process>,
    /// False for the cluster area.
    pub(super) counts_flushes: bool,
}

enum Request {
    Read(IoBuf),
    Write(IoBuf, Durability),
    Flush,
    Discard(u64),
}

impl Path {
    /// A request continues if its process is killed or its future is dropped.
    async fn submit(&self, operation: Operation, offset_bytes: u64, request: Request) -> Result<IoBuf, DeviceError> {
        let len_bytes = match &request {
            Request::Read(buffer) | Request::Write(buffer, _) => buffer.len() as u64,
            Request::Flush => 0,
            Request::Discard(len_bytes) => *len_bytes,
        };
        self.geometry().check(operation, offset_bytes, len_bytes)?;
        if !self.counts_flushes {
            tracing::trace!(?operation, offset_bytes, len_bytes, "request to the cluster area");
        }
        if self.counts_flushes && matches!(request, Request::Flush | Request::Write(_, Durability::Durable)) {
            self.process.flushes.fetch_add(1, Ordering::Relaxed);
        }
        if self.counts_flushes && matches!(request, Request::Read(_)) {
            self.process.reads.fetch_add(1, Ordering::Relaxed);
        }
        if matches!(request, Request::Write(..)) {
            self.process.writes.fetch_add(self.counts_flushes.into(), Ordering::Relaxed);
            let disk = &self.process.sim.disk;
            disk.next_content.lock().take().inspect(|snapshot| disk.roll_back(snapshot));
            disk.written_at.store(self.process.sim.now(), Ordering::Relaxed);
        }
        let weight = 1 + u64::from(matches!(request, Request::Write(_, Durability::Durable)));
        let chain =
            self.process.sim.disk.serial_requests.load(Ordering::Relaxed) + weight * u64::from(self.counts_flushes);
        let (process, (reply, replied)) = (Arc::clone(&self.process), oneshot::channel());
        let flight =
            InFlightRequest { content: process.sim.disk.content(), key: process.key.load(Ordering::Relaxed), process };
        self.process.requests_in_flight.fetch_add(1, Ordering::Relaxed);
        self.process.sim.spawn(async move {
            let process = Arc::clone(&flight.process);
            let result = flight.serve(offset_bytes, request).await;
            process.requests_in_flight.fetch_sub(1, Ordering::Relaxed);
            process.sim.disk.serial_requests.fetch_max(chain, Ordering::Relaxed);
            reply.send(result).ok();
        });
        let failed = || {
            // In a third of the failures the node must withdraw at once, as after EREMOTEIO. It retries after EIO.
            let until = self.process.sim.machines.lock()[self.process.machine].disk_fails_until;
            let is_final = operation != Operation::Read && until.is_multiple_of(3);
            let source = std::io::Error::from_raw_os_error(if is_final { 121 } else { 5 });
            DeviceError::Io { operation, offset_bytes, len_bytes, source }
        };
        replied.await.ok().flatten().ok_or_else(failed)
    }
}

/// A request in flight.
#[derive(Clone)]
struct InFlightRequest {
    process: Arc<Process>,
    /// The content at submission. A power cut of the disk replaces it, so this request has no effect afterwards.
    content: Arc<VolatileDisk>,
    key: u64,
}

impl InFlightRequest {
    async fn serve(self, offset_bytes: u64, request: Request) -> Option<IoBuf> {
        let (process, sim) = (&self.process, &self.process.sim);
        let path = || {
            let machine = &sim.machines.lock()[process.machine];
            (machine.disk_stalls_until > sim.now(), machine.disk_fails_until > sim.now())
        };
        // A flush covers only the writes that were complete when it was submitted.
        if !matches!(request, Request::Flush) {
            self.latency().await;
        }
        if path().0 {
            sim.until(10 * MS, || !path().0 || !process.has_power()).await;
        }
        if path().1 || !process.has_power() {
            self.latency().await;
            self.fail(offset_bytes, request);
            return None;
        }
        let result = match request {
            Request::Read(buffer) => self.content.read(offset_bytes, buffer).now_or_never()?.ok(),
            _ if self.is_preempted() => None,
            Request::Write(data, durability) => self.write(offset_bytes, &data, durability, 100).await.then_some(data),
            Request::Flush => self.content.flush().now_or_never().map(|_| IoBuf::zeroed(0)),
            Request::Discard(len) => self.content.discard(offset_bytes, len).now_or_never().map(|_| IoBuf::zeroed(0)),
        };
        self.latency().await;
        result
    }

    async fn latency(&self) {
        let sim = &self.process.sim;
        let most = sim.plan.disk_latency_max * if sim.chance(2) { 8 } else { 1 };
        sim.sleep_between(10, most).await;
    }

    fn is_preempted(&self) -> bool {
        self.process.sim.disk.preempted_keys.lock().contains(&self.key)
    }

    /// A part of a failed write can reach the disk later.
    fn fail(&self, offset_bytes: u64, request: Request) {
        let (Request::Write(data, _), sim) = (request, &self.process.sim) else { return };
        *self.process.write_failed_at.lock() = Some(sim.now());
        let (flight, delay) =
            (self.clone(), sim.sleep_between(0, if sim.chance(50) { MS } else { LATE_MAX - 100 * MS }));
        sim.spawn(async move {
            delay.await;
            flight.write(offset_bytes, &data, Durability::Cached, 50).await;
        });
    }

    /// Writes each block with a chance of `percent`. Returns false if the disk has refused one.
    async fn write(&self, offset_bytes: u64, data: &[u8], durability: Durability, percent: u64) -> bool {
        let sim = &self.process.sim;
        let mut blocks: Vec<_> = (offset_bytes..).step_by(ATOMIC_BYTES).zip(data.chunks(ATOMIC_BYTES)).collect();
        if sim.chance(50) {
            blocks.reverse();
        }
        let interrupted_at = sim.between(1, blocks.len() as u64) as usize;
        for (index, (offset_bytes, block)) in blocks.into_iter().enumerate() {
            if index == interrupted_at {
                sim.sleep_between(1, sim.plan.disk_latency_max).await;
            }
            if self.is_preempted() {
                return false;
            }
            if sim.chance(percent) {
                sim.executor.trace(offset_bytes << 32 | u64::from(crc32c::crc32c(block)));
                self.content.write(offset_bytes, IoBuf::copied_from(block), durability).now_or_never();
            }
        }
        true
    }
}

impl BlockDevice for Path {
    fn geometry(&self) -> Geometry {
        self.process.sim.disk.content().geometry()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(self.submit(Operation::Read, offset_bytes, Request::Read(buf)))
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(self.submit(Operation::Write, offset_bytes, Request::Write(data, durability)))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(self.submit(Operation::Flush, 0, Request::Flush).map(|result| result.map(drop)))
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let request = self.submit(Operation::Discard, offset_bytes, Request::Discard(len_bytes));
        Box::pin(request.map(|result| result.map(drop)))
    }
}
