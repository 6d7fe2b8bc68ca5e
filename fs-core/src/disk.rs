//! Reads and writes the device in units of filesystem blocks.
//!
//! A failed read is recorded and fails only its request, and a failed discard is harmless. Every other error makes the
//! node withdraw, after which this module refuses all I/O. A mounted volume does its I/O here, except through
//! [`Disk::device`], to which none of this applies.

pub mod blocks;
pub(crate) mod health;
pub mod unreadable;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use block::device::{BlockDevice, DeviceError, Durability, IoBuf};
use futures_util::StreamExt;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::disk::blocks::BlockImage;
use crate::disk::health::Health;
use crate::disk::unreadable::UnreadableBlocks;
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::meta::{self, BlockKind};
use crate::format::superblock::Superblock;
use crate::stats::Meter;
use crate::types::{BlockAddr, InodeNo};

/// Largest transfer, in bytes.
pub(crate) const TRANSFER_BYTES_MAX: usize = 1 << 20;
/// The buffers of concurrent file reads, in bytes. AIO lets a process request any amount at once.
const READ_BUDGET_BYTES: u32 = 32 << 20;
/// The same for prefetching. It is separate because a read can wait for a prefetch.
const PREFETCH_BUDGET_BYTES: u32 = 8 << 20;
/// The writes that [`Disk::write_sorted`] keeps in flight, and their size.
pub(crate) const WRITES_MAX: usize = 32;
const WRITES_MAX_BYTES: usize = 8 << 20;
/// A network disk transfers about this much for the price of one request: 250 MiB/s at 5,000 IOPS.
const REQUEST_COST_BYTES: usize = 48 << 10;

/// What a mount does with block checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checksums {
    /// The volume has none.
    Off,
    /// They are written, but `fsck.gfs2` may have left wrong ones.
    Unverified,
    /// They are written and verified.
    Verified,
}

/// A block device, addressed in filesystem blocks.
pub struct Disk {
    device: Arc<dyn BlockDevice>,
    block_size: BlockSize,
    /// The size of the device in whole blocks, as last queried.
    cached_block_count: AtomicU64,
    /// Whether this node has withdrawn from the volume.
    pub health: Health,
    /// Block checksums are written.
    checksums: AtomicBool,
    verifies_checksums: AtomicBool,
    /// The highest block version that this node has seen; the next write uses one above it.
    version: AtomicU32,
    pub(crate) meter: Meter,
    pub(crate) unreadable: UnreadableBlocks,
    /// The bytes that reads of file data may still allocate.
    read_budget: Semaphore,
    prefetch_budget: Semaphore,
    /// The number of completed writes that need a flush, and how many of them a flush has covered.
    written: AtomicU64,
    flushed: AtomicU64,
    /// The value of `written` at the last call of [`Disk::note_staged_write`].
    staged: AtomicU64,
}

impl Disk {
    /// The device of a volume with blocks of `block_size`.
    #[must_use]
    pub(crate) fn new(device: Arc<dyn BlockDevice>, block_size: BlockSize) -> Self {
        let cached_block_count = AtomicU64::new(device.geometry().size_bytes >> block_size.shift());
        Self {
            device,
            block_size,
            cached_block_count,
            health: Health::default(),
            checksums: AtomicBool::new(false),
            verifies_checksums: AtomicBool::new(false),
            version: AtomicU32::new(0),
            meter: Meter::default(),
            unreadable: UnreadableBlocks::default(),
            read_budget: Semaphore::new(READ_BUDGET_BYTES as usize),
            prefetch_budget: Semaphore::new(PREFETCH_BUDGET_BYTES as usize),
            written: AtomicU64::new(0),
            flushed: AtomicU64::new(0),
            staged: AtomicU64::new(0),
        }
    }

    /// A second `Disk` for the same device, with its own health and block version counter.
    #[must_use]
    pub(crate) fn with_same_device(&self) -> Self {
        Self::new(Arc::clone(&self.device), self.block_size)
    }

    /// The underlying device, for callers that address it in bytes, such as journal replay and the quota certificate.
    #[must_use]
    pub(crate) fn device(&self) -> &Arc<dyn BlockDevice> {
        &self.device
    }

    /// Block size of the volume.
    #[must_use]
    pub(crate) const fn block_size(&self) -> BlockSize {
        self.block_size
    }

    /// The current size of the device in whole blocks. It may have grown since it was opened.
    #[must_use]
    pub(crate) fn block_count(&self) -> u64 {
        let now = self.device.geometry().size_bytes >> self.block_size.shift();
        self.cached_block_count.store(now, Ordering::Relaxed);
        now
    }

    /// Whether block checksums are written.
    #[must_use]
    pub(crate) fn checksums(&self) -> bool {
        self.checksums.load(Ordering::Relaxed)
    }

    /// Sets whether block checksums are written and verified.
    pub(crate) fn set_checksums(&self, checksums: Checksums) {
        self.checksums.store(checksums != Checksums::Off, Ordering::Relaxed);
        self.verifies_checksums.store(checksums == Checksums::Verified, Ordering::Relaxed);
    }

    /// The version for the next write of a block: above every version that was read, and never zero, which means "no
    /// checksum". Versions wrap from the largest to 1 and compare as serial numbers, so a wrap is a step forward.
    #[must_use]
    pub(crate) fn next_version(&self) -> u32 {
        if !self.checksums() {
            return 0;
        }
        loop {
            let version = self.version.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
            if version != 0 {
                return version;
            }
        }
    }

    fn observe_version(&self, version: u32) {
        let newer = |current: u32| {
            let ahead = version.wrapping_sub(current);
            ahead != 0 && ahead < 1 << 31
        };
        // An error only means that the counter has reached `version` already.
        let _ =
            self.version.try_update(Ordering::Relaxed, Ordering::Relaxed, |current| newer(current).then_some(version));
    }

    /// Checks that `addr` lies after the superblock and within the device.
    ///
    /// # Errors
    /// `PointerRange`.
    pub(crate) fn check_pointer(&self, addr: BlockAddr) -> Result<(), FsError> {
        let is_inside = || addr.0 < self.cached_block_count.load(Ordering::Relaxed) || addr.0 < self.block_count();
        if addr > Superblock::addr(self.block_size) && is_inside() {
            Ok(())
        } else {
            Err(CorruptKind::PointerRange { target: addr }.at(addr))
        }
    }

    fn offset(&self, addr: BlockAddr) -> u64 {
        // A block past the end of the device may overflow here; the device then refuses the request.
        addr.0.saturating_mul(self.block_size.bytes_u64())
    }

    fn withdraw(&self, error: DeviceError) -> FsError {
        let error = FsError::from(error);
        self.health.withdraw(&error);
        error
    }

    /// Waits until a read of file data may allocate `len_bytes`.
    pub(crate) async fn admit_read(&self, len_bytes: u32) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.read_budget.acquire_many(len_bytes.min(READ_BUDGET_BYTES)).await.ok()
    }

    /// Reads `count` blocks from `addr` on.
    ///
    /// # Errors
    /// `Device`, `Withdrawn`.
    pub(crate) async fn read(&self, addr: BlockAddr, count: usize) -> Result<IoBuf, FsError> {
        self.read_for(None, addr, count, |_| true).await
    }

    /// As [`Disk::read`], for blocks of `inode`. An unreadable block is no error unless its index `is_needed`.
    pub(crate) async fn read_for(
        &self,
        inode: Option<InodeNo>,
        addr: BlockAddr,
        count: usize,
        is_needed: impl Fn(usize) -> bool,
    ) -> Result<IoBuf, FsError> {
        let mut blocks = Vec::new();
        // The device does not say which block has failed, so a failed request is repeated block by block.
        let mut done = 0;
        let mut step = count;
        loop {
            let at = BlockAddr(addr.0.saturating_add(done as u64));
            let len = step.min(count - done);
            match self.read_once(at, len).await {
                Ok(all) if len == count => return Ok(all),
                Ok(part) => blocks.extend_from_slice(&part),
                Err(error) if !error.is_unreadable() => return Err(error),
                Err(_) if len > 1 => {
                    step = 1;
                    continue;
                }
                Err(FsError::Device(error)) if is_needed(done) => {
                    self.unreadable.record(at, inode, &error, self.meter.uptime());
                    return Err(FsError::Device(error));
                }
                Err(_) => {
                    blocks.extend_from_slice(&IoBuf::zeroed(self.block_size.bytes()));
                    step = count;
                }
            }
            done += len;
            if done >= count {
                return Ok(IoBuf::copied_from(&blocks));
            }
        }
    }

    /// The blocks whose transfer costs as much as a request.
    pub(crate) const fn request_cost_blocks(&self) -> usize {
        REQUEST_COST_BYTES / self.block_size.bytes()
    }

    /// A read that no operation needs yet. A failure is neither repeated nor recorded.
    pub(crate) async fn read_speculatively(&self, addr: BlockAddr, count: usize) -> Result<IoBuf, FsError> {
        let bytes = u32::try_from(count * self.block_size.bytes()).unwrap_or(u32::MAX);
        let _memory = self.prefetch_budget.acquire_many(bytes.min(PREFETCH_BUDGET_BYTES)).await;
        self.read_once(addr, count).await
    }

    async fn read_once(&self, addr: BlockAddr, count: usize) -> Result<IoBuf, FsError> {
        self.health.check()?;
        let buf = IoBuf::for_read(count * self.block_size.bytes());
        let read = self.meter.measure(&self.meter.reads, buf.len(), self.device.read(self.offset(addr), buf));
        let read = read.await.map_err(FsError::from);
        match &read {
            Ok(_) => self.unreadable.remove(addr, count as u64),
            Err(error) if error.is_unreadable() => {}
            Err(error) => self.health.withdraw(error),
        }
        read
    }

    /// Reads the metadata block at `addr` and checks pointer, type and checksum.
    ///
    /// # Errors
    /// `Corrupt`, `Device`, `Withdrawn`.
    pub(crate) async fn read_meta(&self, addr: BlockAddr, kind: BlockKind) -> Result<BlockImage, FsError> {
        self.read_meta_for(None, addr, kind).await
    }

    /// As [`Disk::read_meta`], for a block of `inode`.
    pub(crate) async fn read_meta_for(
        &self,
        inode: Option<InodeNo>,
        addr: BlockAddr,
        kind: BlockKind,
    ) -> Result<BlockImage, FsError> {
        self.check_pointer(addr)?;
        let inode = if kind == BlockKind::DINODE { InodeNo::new(addr.0) } else { inode };
        let block = self.read_for(inode, addr, 1, |_| true).await?;
        self.check_meta(addr, &block, kind)?;
        Ok(Arc::from(&block[..]))
    }

    /// Checks type and checksum of a block that was just read.
    ///
    /// # Errors
    /// `Corrupt`.
    pub(crate) fn check_meta(&self, addr: BlockAddr, block: &[u8], kind: BlockKind) -> Result<(), FsError> {
        meta::check(addr, block, kind)?;
        if self.verifies_checksums.load(Ordering::Relaxed) {
            meta::verify(addr, block)?;
            self.observe_version(meta::header(block).map_or(0, |header| header.version.get()));
        }
        Ok(())
    }

    /// Writes whole blocks from `addr` on.
    ///
    /// # Errors
    /// `Device`, `Withdrawn`.
    pub(crate) async fn write(&self, addr: BlockAddr, data: IoBuf, durability: Durability) -> Result<(), FsError> {
        self.health.check()?;
        let len_bytes = data.len();
        let write = self.device.write(self.offset(addr), data, durability);
        self.meter.measure(&self.meter.writes, len_bytes, write).await.map_err(|error| self.withdraw(error))?;
        self.written.fetch_add((durability == Durability::Cached).into(), Ordering::AcqRel);
        self.unreadable.remove(addr, (len_bytes / self.block_size.bytes()) as u64);
        Ok(())
    }

    /// See [`BlockDevice::write_expendable`].
    pub(crate) async fn write_expendable(&self, addr: BlockAddr, data: IoBuf) -> Result<(), FsError> {
        self.health.check()?;
        let write =
            self.meter.measure(&self.meter.writes, data.len(), self.device.write_expendable(self.offset(addr), data));
        write.await.map(drop).map_err(|error| self.withdraw(error))
    }

    /// See [`BlockDevice::write_commit`].
    pub(crate) async fn write_commit(
        &self,
        addr: BlockAddr,
        header: IoBuf,
        closes_journal: bool,
    ) -> Result<(), FsError> {
        self.health.check()?;
        let len_bytes = header.len();
        let write = self.device.write_commit(self.offset(addr), header, closes_journal);
        self.meter.measure(&self.meter.writes, len_bytes, write).await.map_err(|error| self.withdraw(error))?;
        self.unreadable.remove(addr, 1);
        Ok(())
    }

    /// Records the completion of a write to blocks whose allocation is only staged.
    pub(crate) fn note_staged_write(&self) {
        self.staged.fetch_max(self.written.load(Ordering::Acquire), Ordering::AcqRel);
    }

    /// Whether a power cut could lose a completed write, other than an expendable one.
    pub(crate) fn has_unflushed_writes(&self) -> bool {
        self.flushed.load(Ordering::Acquire) < self.written.load(Ordering::Acquire)
    }

    /// Flushes the writes that [`Disk::note_staged_write`] has recorded. If their transaction was dropped, a peer may
    /// allocate the blocks next.
    pub(crate) async fn flush_staged_writes(&self) -> Result<(), FsError> {
        if self.flushed.load(Ordering::Acquire) < self.staged.load(Ordering::Acquire) {
            self.flush().await?;
        }
        Ok(())
    }

    /// Writes `count` blocks of zeroes from `addr` on.
    pub(crate) async fn write_zeroes(&self, addr: BlockAddr, count: u64) -> Result<(), FsError> {
        self.health.check()?;
        let len_bytes = count.saturating_mul(self.block_size.bytes_u64());
        let write = self.device.write_zeroes(self.offset(addr), len_bytes);
        let written = self.meter.measure(&self.meter.writes, usize::try_from(len_bytes).unwrap_or(usize::MAX), write);
        written.await.map_err(|error| self.withdraw(error))?;
        self.written.fetch_add(1, Ordering::AcqRel);
        self.unreadable.remove(addr, count);
        Ok(())
    }

    /// Makes all completed writes durable.
    ///
    /// # Errors
    /// `Device`, `Withdrawn`.
    pub(crate) async fn flush(&self) -> Result<(), FsError> {
        self.health.check()?;
        let written = self.written.load(Ordering::Acquire);
        self.meter.measure(&self.meter.flushes, 0, self.device.flush()).await.map_err(|error| self.withdraw(error))?;
        self.flushed.fetch_max(written, Ordering::AcqRel);
        Ok(())
    }

    /// Discards `count` blocks from `addr` on.
    ///
    /// # Errors
    /// `DiscardFailed`, which does not withdraw the node because the blocks are free either way. `Withdrawn`.
    pub(crate) async fn discard(&self, addr: BlockAddr, count: u64) -> Result<(), FsError> {
        self.health.check()?;
        let len_bytes = count.saturating_mul(self.block_size.bytes_u64());
        let discarded = self.device.discard(self.offset(addr), len_bytes).await;
        discarded.map_err(|error| FsError::DiscardFailed(Arc::new(error)))
    }

    /// Writes blocks in place, adjacent ones in one transfer. `blocks` is sorted by address. At most `depth` writes are
    /// in flight.
    ///
    /// # Errors
    /// `Device`, `Withdrawn`. Any subset may have been written then, but no write is still in flight.
    pub(crate) async fn write_sorted(&self, blocks: &[(BlockAddr, BlockImage)], depth: usize) -> Result<(), FsError> {
        let mut transfers = futures_util::stream::FuturesUnordered::new();
        let limit = (TRANSFER_BYTES_MAX / self.block_size.bytes()).max(1);
        let mut rest = blocks;
        let mut result = Ok(());
        let mut in_flight_bytes = 0;
        while result.is_ok()
            && let [(first, _), ..] = rest
        {
            let run =
                rest.iter().zip(first.0..).take(limit).take_while(|((addr, _), expected)| addr.0 == *expected).count();
            let (now, later) = rest.split_at(run.max(1));
            let bytes = now.len() * self.block_size.bytes();
            in_flight_bytes += bytes;
            // Each transfer copies its data when it starts, so the device works while the next ones are copied.
            transfers.push(async move {
                let mut data = IoBuf::with_capacity(bytes);
                for (_, image) in now {
                    data.extend_from_slice(image);
                }
                (bytes, self.write(*first, data, Durability::Cached).await)
            });
            rest = later;
            while (transfers.len() >= depth.min(WRITES_MAX) || in_flight_bytes >= WRITES_MAX_BYTES)
                && let Some((bytes, written)) = transfers.next().await
            {
                in_flight_bytes -= bytes;
                result = result.and(written);
            }
        }
        while let Some((_, written)) = transfers.next().await {
            result = result.and(written);
        }
        result
    }
}
