//! The trait that all devices implement, its buffers and its errors.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::Arc;

use crate::memory::{self, BufferMemory};

/// Alignment of every buffer, in bytes: enough for O_DIRECT on all sector sizes in use.
pub(crate) const BUFFER_ALIGN_BYTES: usize = memory::ALIGN_BYTES;

/// The largest buffer of zeroes, in bytes.
pub(crate) const ZEROES_BYTES: usize = 1 << 20;

/// A future that a device returns. Boxed, so that the trait stays usable as `dyn`.
pub type IoFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, DeviceError>> + Send + 'a>>;

/// An aligned buffer, which a request takes and returns on completion.
///
/// A request owns its buffer until it is complete, so a cancelled caller cannot free memory that the kernel still
/// writes to. Clones share the memory until one of them is changed.
#[derive(Debug, Clone)]
pub struct IoBuf(Arc<BufferMemory>);

impl IoBuf {
    /// A buffer of `len_bytes` zeroes.
    pub fn zeroed(len_bytes: usize) -> Self {
        let mut buf = Self::with_capacity(len_bytes);
        Arc::make_mut(&mut buf.0).resize(len_bytes);
        buf
    }

    /// A buffer of `len_bytes` for [`BlockDevice::read`]. Until then it may contain the data of an earlier buffer.
    pub fn for_read(len_bytes: usize) -> Self {
        let mut memory = BufferMemory::reuse(len_bytes);
        memory.resize(len_bytes);
        Self(Arc::new(memory))
    }

    /// A buffer with a copy of `bytes`.
    pub fn copied_from(bytes: &[u8]) -> Self {
        let mut buf = Self::with_capacity(bytes.len());
        buf.extend_from_slice(bytes);
        buf
    }

    /// An empty buffer with a capacity of `len_bytes`.
    pub fn with_capacity(len_bytes: usize) -> Self {
        let mut memory = BufferMemory::reuse(len_bytes);
        memory.0.clear();
        Self(Arc::new(memory))
    }

    /// Empties the buffer and keeps its memory.
    pub fn clear(&mut self) {
        match Arc::get_mut(&mut self.0) {
            Some(memory) => memory.0.clear(),
            None => *self = Self::with_capacity(self.0.0.capacity()),
        }
    }

    /// Appends a copy of `bytes`.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        Arc::make_mut(&mut self.0).0.extend_from_slice(bytes);
    }
}

impl Deref for IoBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.0.0
    }
}

impl DerefMut for IoBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        Arc::make_mut(&mut self.0).0.as_mut_slice()
    }
}

/// The size, sector sizes and capabilities of a device. Constant while it is open, except for `size_bytes` of a device
/// that is grown, and `discards` of one that refuses a discard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Geometry {
    /// Usable size, in bytes; a multiple of `logical_sector_bytes`.
    pub size_bytes: u64,
    /// Smallest unit the device reads and writes, in bytes. Offsets and lengths of requests are multiples of it.
    pub logical_sector_bytes: u32,
    /// Smallest unit the medium writes without reading first, in bytes.
    pub physical_sector_bytes: u32,
    /// The device refuses writes.
    pub read_only: bool,
    /// The device supports `discard`.
    pub discards: bool,
}

/// Why a device request failed.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The request reaches past the end of the device, or is not a multiple of the logical sector.
    #[error(
        "{operation} of {len_bytes} bytes at byte {offset_bytes}: beyond the end of the device or not sector-aligned"
    )]
    OutOfRange {
        /// The kind of request.
        operation: Operation,
        /// The request's offset, in bytes from the start of the device.
        offset_bytes: u64,
        /// The request's length, in bytes.
        len_bytes: u64,
    },
    /// The device was opened for reading only.
    #[error("{operation} at byte {offset_bytes}: the device is open read-only")]
    ReadOnly {
        /// The kind of request.
        operation: Operation,
        /// The request's offset, in bytes from the start of the device.
        offset_bytes: u64,
    },
    /// The operating system reported an error.
    #[error("{operation} of {len_bytes} bytes at byte {offset_bytes} failed{}", hint(source))]
    Io {
        /// The kind of request.
        operation: Operation,
        /// The request's offset, in bytes from the start of the device.
        offset_bytes: u64,
        /// The request's length, in bytes.
        len_bytes: u64,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
    /// The I/O threads have exited, because the device is being closed.
    #[error("{operation}: the device is closed")]
    Closed {
        /// The kind of request.
        operation: Operation,
    },
}

/// The advice for an error message. For disk I/O, Linux returns EBADE only for a reservation conflict.
fn hint(source: &std::io::Error) -> &'static str {
    if rustix::io::Errno::from_io_error(source) == Some(rustix::io::Errno::BADE) {
        " with a reservation conflict: the disk is reserved for the nodes that have the volume mounted (if they are all \
         down, mount and unmount the volume on this node to clear the reservation)"
    } else {
        ""
    }
}

/// Kind of a device request, for messages and fault injection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Read.
    Read,
    /// Write, durable or not.
    Write,
    /// Flush of the device's volatile cache.
    Flush,
    /// Discard.
    Discard,
}

impl std::fmt::Display for Operation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
            Self::Discard => "discard",
        })
    }
}

/// How durable a write is when it returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// In the device's cache: a power cut may lose it until the next flush.
    Cached,
    /// On stable storage (forced unit access).
    Durable,
}

/// A disk. All methods may be called from any thread, and from any async runtime or none.
pub trait BlockDevice: Send + Sync + 'static {
    /// The current geometry.
    fn geometry(&self) -> Geometry;

    /// Whether the image still allocates blocks on their first write. Only this process then knows their offsets, so no
    /// other process or host may write to the image.
    fn grows(&self) -> bool {
        false
    }

    /// Allocates the missing blocks of a fixed-size image, so that [`BlockDevice::grows`] becomes false. The content
    /// does not change. Does nothing for a dynamic image or any other device. No other process or host may have the
    /// image open.
    ///
    /// # Errors
    /// `ReadOnly`, `Io`, `Closed`.
    fn allocate_fixed(&self) -> IoFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Opens a second handle with its own threads and queues, for heartbeats. From then on this handle limits its data
    /// in flight by latency, which keeps the device's own queue short. `None`: this kind of device has no queues.
    ///
    /// # Errors
    /// The threads cannot be started.
    fn priority_lane(&self) -> std::io::Result<Option<Arc<dyn BlockDevice>>> {
        Ok(None)
    }

    /// Fills the whole of `buf` from `offset_bytes` on, and returns it.
    ///
    /// # Errors
    /// `OutOfRange`, `Io`, `Closed`.
    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf>;

    /// Writes the whole of `data` at `offset_bytes`, and returns the buffer for reuse.
    ///
    /// # Errors
    /// `OutOfRange`, `ReadOnly`, `Io`, `Closed`. After an error any part of the range may have been written.
    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf>;

    /// A [`Durability::Cached`] write that may be lost without harm. It is never repeated after it has returned, so
    /// another node may write to the range without a flush in between.
    ///
    /// # Errors
    /// As [`BlockDevice::write`].
    fn write_expendable(&self, offset_bytes: u64, data: IoBuf) -> IoFuture<'_, IoBuf> {
        self.write(offset_bytes, data, Durability::Cached)
    }

    /// A [`Durability::Durable`] write with which the node commits to its own journal. If `closes_journal` is false,
    /// `header` stays on the disk until the next such write, or until the node is fenced.
    ///
    /// # Errors
    /// As [`BlockDevice::write`].
    fn write_commit(&self, offset_bytes: u64, header: IoBuf, _closes_journal: bool) -> IoFuture<'_, IoBuf> {
        self.write(offset_bytes, header, Durability::Durable)
    }

    /// Writes `len_bytes` zeroes, as [`Durability::Cached`]. The range stays allocated on a thin device.
    ///
    /// # Errors
    /// As [`BlockDevice::write`].
    fn write_zeroes(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(write_zero_buffers(self, offset_bytes, len_bytes))
    }

    /// Makes durable every write that was complete when this was called.
    ///
    /// # Errors
    /// `Io`, `Closed`.
    fn flush(&self) -> IoFuture<'_, ()>;

    /// Tells the device that a range is not in use any more. Its content is undefined until it is written again.
    /// Does nothing where `Geometry::discards` is false.
    ///
    /// # Errors
    /// `OutOfRange`, `ReadOnly`, `Io`, `Closed`.
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()>;
}

/// [`BlockDevice::write_zeroes`] by ordinary writes.
pub(crate) async fn write_zero_buffers(
    device: &(impl BlockDevice + ?Sized),
    offset_bytes: u64,
    len_bytes: u64,
) -> Result<(), DeviceError> {
    device.geometry().check(Operation::Write, offset_bytes, len_bytes)?;
    for done in (0..len_bytes).step_by(ZEROES_BYTES) {
        let len = usize::try_from(len_bytes - done).map_or(ZEROES_BYTES, |left| left.min(ZEROES_BYTES));
        device.write(offset_bytes + done, IoBuf::zeroed(len), Durability::Cached).await?;
    }
    Ok(())
}

impl Geometry {
    /// Checks a request against the device's size and sector alignment.
    ///
    /// # Errors
    /// `OutOfRange`, and `ReadOnly` for a write or discard on a read-only device.
    pub fn check(&self, operation: Operation, offset_bytes: u64, len_bytes: u64) -> Result<(), DeviceError> {
        let sector = u64::from(self.logical_sector_bytes.max(1));
        let end = offset_bytes.checked_add(len_bytes);
        if end.is_none_or(|end| end > self.size_bytes)
            || !offset_bytes.is_multiple_of(sector)
            || !len_bytes.is_multiple_of(sector)
        {
            return Err(DeviceError::OutOfRange { operation, offset_bytes, len_bytes });
        }
        if self.read_only && matches!(operation, Operation::Write | Operation::Discard) {
            return Err(DeviceError::ReadOnly { operation, offset_bytes });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_conflict_has_its_own_message() {
        let message = |number| {
            let source = std::io::Error::from_raw_os_error(number);
            DeviceError::Io { operation: Operation::Write, offset_bytes: 0, len_bytes: 512, source }.to_string()
        };
        assert_eq!(message(5), "write of 512 bytes at byte 0 failed");
        assert!(message(52).contains("the disk is reserved"));
    }
}
