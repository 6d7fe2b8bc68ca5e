//! Implements `BlockDevice` for block devices and raw image files.
//!
//! Invariants
//! * A block device is never read or written through the page cache: another machine may change it at any time.
//! * Reads use io_uring if it is available, and otherwise threads. Writes, flushes and discards are synchronous calls
//!   on threads of this process. Small transfers of a block device try [`aio`] first.
//! * Once the device has been dropped, none of its requests is in flight.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::aio::{self, AioOutcome};
use crate::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation, write_zero_buffers};
use crate::pool::{PoolClosed, ThreadPool};
use crate::sys;
use crate::uring::Ring;
use crate::window::BlockingWindow;
use crate::writeback::WritebackErrors;

/// The most threads that write, flush and discard. They keep a disk busy, and a hung disk blocks no more than these.
const WRITERS_MAX: usize = 16;
/// The most threads that read if io_uring is unavailable.
const READERS_MAX: usize = 16;
/// The shortest write, in bytes, that bypasses the page cache on an image that otherwise uses it.
const DIRECT_FROM_BYTES: u64 = 512 << 10;

/// The kind of file behind a raw device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Medium {
    /// A block device.
    Device,
    /// A regular file.
    File,
}

/// An open block device or image file.
pub(crate) struct RawDevice {
    file: Arc<RawFile>,
    reads: Reads,
    writers: Arc<ThreadPool>,
    write_window: Arc<BlockingWindow>,
    /// For the reads that bypass the ring.
    read_window: Arc<BlockingWindow>,
}

enum Reads {
    Ring(Ring),
    Threads(ThreadPool),
    /// The device is being dropped.
    Closed,
}

/// The descriptors and geometry of a device, shared with its I/O threads.
pub(crate) struct RawFile {
    pub(crate) fd: Arc<OwnedFd>,
    /// An `O_DIRECT` descriptor of the same file for long writes, if `fd` uses the page cache.
    pub(crate) direct: Option<Arc<OwnedFd>>,
    /// The descriptor for durable writes. The kernel reports a writeback error once to each open file description. If
    /// `fd` uses the page cache, this is therefore a separate open, so that the next flush of `fd` still gets the
    /// error.
    pub(crate) durable: Arc<OwnedFd>,
    /// The writeback errors of the backing file, if this is a loop device.
    writeback_errors: Option<WritebackErrors>,
    /// How many of these errors a flush has reported.
    reported_errors: Mutex<u64>,
    medium: Medium,
    /// The geometry at the time of opening. `size_bytes` has the current size.
    fixed: Geometry,
    size_bytes: AtomicU64,
    /// The medium has refused a discard although it announced support, so it gets no further ones.
    discard_refused: AtomicBool,
}

impl RawFile {
    pub(crate) fn new(fd: OwnedFd, medium: Medium, geometry: Geometry) -> Self {
        let fd = Arc::new(fd);
        Self {
            durable: Arc::clone(&fd),
            writeback_errors: (medium == Medium::Device && !geometry.read_only)
                .then(|| WritebackErrors::of(&fd))
                .flatten(),
            reported_errors: Mutex::new(0),
            fd,
            direct: None,
            medium,
            fixed: geometry,
            size_bytes: AtomicU64::new(geometry.size_bytes),
            discard_refused: AtomicBool::new(false),
        }
    }

    /// Selects the descriptor for a write. A long write gains nothing from the page cache and need not be copied to it.
    /// Only whole pages bypass the cache, so that a direct and a buffered write cannot undo each other within a page.
    fn fd_to_write(&self, offset_bytes: u64, len_bytes: u64) -> Arc<OwnedFd> {
        let page = rustix::param::page_size() as u64;
        let is_long =
            len_bytes >= DIRECT_FROM_BYTES && offset_bytes.is_multiple_of(page) && len_bytes.is_multiple_of(page);
        Arc::clone(self.direct.as_ref().filter(|_| is_long).unwrap_or(&self.fd))
    }

    fn write_durable(&self, data: &[u8], offset_bytes: u64) -> Result<(), Errno> {
        match self.medium {
            // For `RWF_DSYNC` the kernel sends a forced write and then a flush as well.
            Medium::Device => {
                let mut count = self.writeback_errors.as_ref().map_or(0, WritebackErrors::count);
                sys::write_full(&self.durable, data, offset_bytes)?;
                let flushed = sys::flush(&self.durable);
                flushed.and(self.check_writeback(&mut count))
            }
            Medium::File => sys::write_durable(&self.durable, data, offset_bytes),
        }
    }

    fn flush(&self) -> Result<(), Errno> {
        let flushed = sys::flush(&self.fd);
        flushed.and(self.check_writeback(&mut self.reported_errors.lock()))
    }

    fn check_writeback(&self, count: &mut u64) -> Result<(), Errno> {
        self.writeback_errors.as_ref().map_or(Ok(()), |errors| errors.check(count))
    }

    /// The geometry with the last known size.
    fn cached_geometry(&self) -> Geometry {
        Geometry {
            size_bytes: self.size_bytes.load(Ordering::Relaxed),
            discards: self.fixed.discards && !self.discard_refused.load(Ordering::Relaxed),
            ..self.fixed
        }
    }

    /// Queries the size again, because the medium may have grown, and returns the geometry.
    fn refresh_geometry(&self) -> Geometry {
        let size = match self.medium {
            Medium::Device => sys::device_size(&self.fd),
            Medium::File => sys::file_size(&self.fd),
        };
        if let Ok(size) = size {
            let sector = u64::from(self.fixed.logical_sector_bytes);
            self.size_bytes.store(size - size % sector, Ordering::Relaxed);
        }
        self.cached_geometry()
    }

    fn check(&self, operation: Operation, offset_bytes: u64, len_bytes: u64) -> Result<(), DeviceError> {
        match self.cached_geometry().check(operation, offset_bytes, len_bytes) {
            Err(DeviceError::OutOfRange { .. }) => self.refresh_geometry().check(operation, offset_bytes, len_bytes),
            other => other,
        }
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> Result<(), Errno> {
        if len_bytes == 0 || !self.cached_geometry().discards {
            return Ok(());
        }
        let discarded = match self.medium {
            Medium::Device => sys::discard_device(&self.fd, offset_bytes, len_bytes),
            Medium::File => sys::punch_hole(&self.fd, offset_bytes, len_bytes),
        };
        match discarded {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                self.discard_refused.store(true, Ordering::Relaxed);
                Ok(())
            }
            other => other,
        }
    }
}

impl RawDevice {
    /// Starts the threads (and the ring) of an open medium.
    pub(crate) fn start(file: RawFile, io_uring: bool) -> io::Result<Self> {
        if !io_uring {
            tracing::info!("io_uring is disabled; using a thread pool for reads");
        }
        Self::start_shared(Arc::new(file), io_uring)
    }

    fn start_shared(file: Arc<RawFile>, io_uring: bool) -> io::Result<Self> {
        let writers = Arc::new(ThreadPool::start("lunfs-writes", WRITERS_MAX)?);
        let ring =
            if io_uring { Ring::start(Arc::clone(&file.fd), Arc::clone(&writers)) } else { Err(Errno::NOSYS.into()) };
        let reads = match ring {
            Ok(ring) => Reads::Ring(ring),
            Err(error) => {
                if io_uring {
                    tracing::warn!(%error, "io_uring is unavailable; using a thread pool for reads, which is slower");
                }
                Reads::Threads(ThreadPool::start("lunfs-reads", READERS_MAX)?)
            }
        };
        Ok(Self { file, reads, writers, write_window: Arc::default(), read_window: Arc::default() })
    }

    /// See [`BlockDevice::priority_lane`].
    pub(crate) fn open_lane(&self) -> io::Result<Self> {
        self.write_window.enable();
        self.read_window.enable();
        if let Reads::Ring(ring) = &self.reads {
            ring.enable_window();
        }
        Self::start_shared(Arc::clone(&self.file), matches!(self.reads, Reads::Ring(_)))
    }

    /// Every write passes through this window.
    pub(crate) fn write_window(&self) -> &Arc<BlockingWindow> {
        &self.write_window
    }

    /// The descriptor, for synchronous calls on the writer threads.
    pub(crate) fn fd(&self) -> &Arc<OwnedFd> {
        &self.file.fd
    }

    /// The descriptor for durable writes.
    pub(crate) fn durable_fd(&self) -> &Arc<OwnedFd> {
        &self.file.durable
    }

    /// The threads for synchronous calls.
    pub(crate) fn writers(&self) -> &Arc<ThreadPool> {
        &self.writers
    }

    /// An image file does not use AIO, because its filesystem may block the submission for the whole transfer.
    async fn try_aio(&self, operation: Operation, offset_bytes: u64, buf: IoBuf) -> AioOutcome {
        let window = if operation == Operation::Write { &self.write_window } else { &self.read_window };
        match self.file.medium {
            Medium::Device => aio::transfer(operation, (&self.file.fd, window), offset_bytes, buf).await,
            Medium::File => AioOutcome::Declined(buf),
        }
    }

    /// Fills `buf` without checking the size of the medium.
    pub(crate) async fn read_unchecked(&self, offset_bytes: u64, mut buf: IoBuf) -> Result<IoBuf, DeviceError> {
        let len_bytes = buf.len() as u64;
        let result = match &self.reads {
            Reads::Ring(ring) => ring.read(offset_bytes, buf).await.map_err(|_| PoolClosed),
            Reads::Closed => Err(PoolClosed),
            Reads::Threads(pool) => {
                let fd = Arc::clone(&self.file.fd);
                let window = Arc::clone(&self.read_window);
                let read = move || {
                    let done = window.transfer(buf.len(), |range| {
                        let at = offset_bytes + range.start as u64;
                        sys::read_full(&fd, &mut buf[range], at)
                    });
                    done.map(|()| buf).map_err(io::Error::from)
                };
                pool.call(read).await
            }
        };
        finish(result, Operation::Read, offset_bytes, len_bytes)
    }
}

/// Converts the result of an I/O thread into the result of a device request.
pub(crate) fn finish<T, E: Into<io::Error>>(
    result: Result<Result<T, E>, PoolClosed>,
    operation: Operation,
    offset_bytes: u64,
    len_bytes: u64,
) -> Result<T, DeviceError> {
    match result {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(DeviceError::Io { operation, offset_bytes, len_bytes, source: error.into() }),
        Err(PoolClosed) => Err(DeviceError::Closed { operation }),
    }
}

impl Drop for RawDevice {
    fn drop(&mut self) {
        // The ring passes unfinished reads to the writer threads, so it must stop first.
        self.reads = Reads::Closed;
        self.writers.close();
        self.read_window.drain();
        self.write_window.drain();
    }
}

impl BlockDevice for RawDevice {
    fn geometry(&self) -> Geometry {
        self.file.refresh_geometry()
    }

    fn priority_lane(&self) -> io::Result<Option<Arc<dyn BlockDevice>>> {
        Ok(Some(Arc::new(self.open_lane()?)))
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let len_bytes = buf.len() as u64;
            self.file.check(Operation::Read, offset_bytes, len_bytes)?;
            if buf.is_empty() {
                return Ok(buf);
            }
            match self.try_aio(Operation::Read, offset_bytes, buf).await {
                AioOutcome::Completed(result) => finish(Ok(result), Operation::Read, offset_bytes, len_bytes),
                AioOutcome::Declined(buf) => self.read_unchecked(offset_bytes, buf).await,
            }
        })
    }

    fn write(&self, offset_bytes: u64, mut data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let len_bytes = data.len() as u64;
            self.file.check(Operation::Write, offset_bytes, len_bytes)?;
            if durability == Durability::Cached {
                data = match self.try_aio(Operation::Write, offset_bytes, data).await {
                    AioOutcome::Completed(result) => {
                        return finish(Ok(result), Operation::Write, offset_bytes, len_bytes);
                    }
                    AioOutcome::Declined(data) => data,
                };
            }
            let file = Arc::clone(&self.file);
            let window = Arc::clone(&self.write_window);
            let write = move || {
                let done = window.transfer(data.len(), |range| {
                    let at = offset_bytes + range.start as u64;
                    let piece = &data[range];
                    match durability {
                        Durability::Cached => sys::write_full(&file.fd_to_write(offset_bytes, len_bytes), piece, at),
                        Durability::Durable => file.write_durable(piece, at),
                    }
                });
                done.map(|()| data)
            };
            finish(self.writers.call(write).await, Operation::Write, offset_bytes, len_bytes)
        })
    }

    fn write_zeroes(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.file.check(Operation::Write, offset_bytes, len_bytes)?;
            let Ok(len @ 1..) = usize::try_from(len_bytes) else {
                return write_zero_buffers(self, offset_bytes, len_bytes).await;
            };
            let file = Arc::clone(&self.file);
            let window = Arc::clone(&self.write_window);
            let zero = move || {
                let zero = if file.medium == Medium::Device { sys::zero_device } else { sys::zero_file };
                window.transfer(len, |range| zero(&file.fd, offset_bytes + range.start as u64, range.len() as u64))
            };
            match self.writers.call(zero).await {
                // EBUSY: older kernels refuse the ioctl while another descriptor has the device open exclusively.
                Ok(Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOTTY | Errno::INVAL | Errno::BUSY)) => {
                    write_zero_buffers(self, offset_bytes, len_bytes).await
                }
                result => finish(result, Operation::Write, offset_bytes, len_bytes),
            }
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async move {
            let file = Arc::clone(&self.file);
            finish(self.writers.call(move || file.flush()).await, Operation::Flush, 0, 0)
        })
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.file.check(Operation::Discard, offset_bytes, len_bytes)?;
            let file = Arc::clone(&self.file);
            let discard = move || file.discard(offset_bytes, len_bytes);
            finish(self.writers.call(discard).await, Operation::Discard, offset_bytes, len_bytes)
        })
    }
}
