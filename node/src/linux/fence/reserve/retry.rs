//! Retries a write that failed with a reservation conflict, after registering the path that lacked this node's key.
//!
//! The kernel does not retry such a write on another path. A retry is equivalent to a slow write: it stays in flight
//! for the lease gate, and the disk refuses it once this node is fenced.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use rustix::io::Errno;

use super::Reserver;

/// Retries of one request. Each follows the registration of a path.
const RETRIES_MAX: usize = 8;

/// Connects the devices of a node to its member, which is created after them.
#[derive(Clone, Default)]
pub(crate) struct ConflictRetry(Arc<OnceLock<Weak<Reserver>>>);

impl ConflictRetry {
    /// Wraps a device. It passes requests through until a member is [attached](Self::use_reserver) and has registered.
    pub(crate) fn over(&self, device: Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice> {
        Arc::new(RetryDevice { device, retry: self.clone(), is_area: false })
    }

    /// As `over`, for the device of the cluster area.
    pub(crate) fn over_area(&self, device: Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice> {
        Arc::new(RetryDevice { device, retry: self.clone(), is_area: true })
    }

    /// Attaches the wrapped devices to the node that `reserver` registers.
    pub(in crate::linux) fn use_reserver(&self, reserver: &Arc<Reserver>) {
        self.0.get_or_init(|| Arc::downgrade(reserver));
    }
}

struct RetryDevice {
    device: Arc<dyn BlockDevice>,
    retry: ConflictRetry,
    is_area: bool,
}

impl RetryDevice {
    fn registered(&self) -> Option<Arc<Reserver>> {
        self.retry.0.get()?.upgrade().filter(|reserver| reserver.key().is_some())
    }
}

fn is_conflict<T>(result: &Result<T, DeviceError>) -> bool {
    matches!(result, Err(DeviceError::Io { source, .. }) if Errno::from_io_error(source) == Some(Errno::BADE))
}

async fn with_retry<'a, T>(
    reserver: Arc<Reserver>,
    is_area: bool,
    operation: Operation,
    request: impl Fn() -> IoFuture<'a, T>,
) -> Result<T, DeviceError> {
    let mut retries = 0;
    loop {
        let in_flight = if is_area { &reserver.area_writes } else { &reserver.writes }.read().await;
        if reserver.is_barred.load(Ordering::Relaxed) {
            return Err(DeviceError::Closed { operation });
        }
        let repairs = reserver.repairs.load(Ordering::Relaxed);
        let result = request().await;
        drop(in_flight);
        retries += 1;
        if !is_conflict(&result) || retries > RETRIES_MAX || !reserver.resolve_conflict(repairs).await {
            return result;
        }
    }
}

impl BlockDevice for RetryDevice {
    fn geometry(&self) -> Geometry {
        self.device.geometry()
    }

    fn grows(&self) -> bool {
        self.device.grows()
    }

    fn allocate_fixed(&self) -> IoFuture<'_, ()> {
        self.device.allocate_fixed()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.device.read(offset_bytes, buf)
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        let Some(reserver) = self.registered() else { return self.device.write(offset_bytes, data, durability) };
        // A failed write does not return its buffer.
        let request = move || self.device.write(offset_bytes, data.clone(), durability);
        Box::pin(with_retry(reserver, self.is_area, Operation::Write, request))
    }

    fn write_zeroes(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let request = move || self.device.write_zeroes(offset_bytes, len_bytes);
        let Some(reserver) = self.registered() else { return request() };
        Box::pin(with_retry(reserver, self.is_area, Operation::Write, request))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        let Some(reserver) = self.registered() else { return self.device.flush() };
        Box::pin(with_retry(reserver, self.is_area, Operation::Flush, || self.device.flush()))
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let Some(reserver) = self.registered() else { return self.device.discard(offset_bytes, len_bytes) };
        Box::pin(with_retry(reserver, self.is_area, Operation::Discard, move || {
            self.device.discard(offset_bytes, len_bytes)
        }))
    }
}
