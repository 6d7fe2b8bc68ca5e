//! Implements `BlockDevice` for `.vhdx` files, following Microsoft's published specification (MS-VHDX). Fixed and
//! dynamic disks are supported; differencing disks are refused with a specific error.
//!
//! Invariants
//! * Nothing in the file is trusted before it is validated. A corrupt file yields an error that names the violated
//!   rule.
//! * A dirty log of another program is replayed before any table is read. lunfs writes no log: the only table that it
//!   changes is the block table, entry by entry, each after its block is durable.
//! * An unallocated block reads as zeroes.

mod bat;
mod create;
mod error;
mod file;
mod format;
mod header;
mod inspect;
mod log;
mod tables;

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use crate::raw::{RawDevice, finish};
use crate::sys;

use bat::Bat;
use file::TableFile;
use format::{Guid, MIB};
use header::Headers;
use tables::{DiskParameters, VhdxExtent};

pub use create::{VhdxKind, create};
pub use error::VhdxError;
pub(crate) use format::SIGNATURE;
pub use inspect::{checkpoint_of, file_offset, is_vhdx};

/// An open `.vhdx` file.
pub(crate) struct VhdxDevice {
    raw: RawDevice,
    disk: Arc<OpenDisk>,
    geometry: Geometry,
}

/// The state that the writer threads share.
struct OpenDisk {
    fd: Arc<OwnedFd>,
    /// For durable writes: see `RawFile`.
    durable_fd: Arc<OwnedFd>,
    disk: DiskParameters,
    bat: Bat,
    /// The header's write identifiers have been renewed since the file was opened.
    has_new_write_ids: AtomicBool,
    /// Held while a block is allocated, and while the header changes.
    allocation: Mutex<AllocationState>,
}

struct AllocationState {
    headers: Headers,
    /// The file offset for the next block, in bytes; a multiple of 1 MiB.
    end_bytes: u64,
    /// From this multiple of 1 MiB on, the file contains only payload blocks and unused space.
    payload_start_bytes: u64,
}

/// A part of a request that is within one block.
struct BlockPiece {
    block: u64,
    within_bytes: u64,
    range: Range<usize>,
}

impl VhdxDevice {
    /// Replays the log of a file, then reads and validates its tables.
    pub(crate) fn open(raw: RawDevice) -> Result<Self, VhdxError> {
        let raw_geometry = raw.geometry();
        let mut file = TableFile::new(Arc::clone(raw.fd()))?;
        let mut headers = Headers::read(&file)?;
        log::replay(&mut file, &mut headers, raw_geometry.read_only)?;

        let regions = tables::read_regions(&file)?;
        let (log_offset_bytes, log_len_bytes) = headers.log_extent()?;
        let others = [
            VhdxExtent { what: "the header", offset_bytes: 0, len_bytes: MIB },
            VhdxExtent { what: "the log", offset_bytes: log_offset_bytes, len_bytes: log_len_bytes },
            regions.bat,
            regions.metadata,
        ];
        bat::refuse_overlaps(others.to_vec())?;
        let disk = tables::read_metadata(&file, regions.metadata)?;
        let bat = Bat::read(&file, disk, regions.bat, &others)?;
        let hides_content = |sector: &u64| bat.overlaps(sector * format::LOG_SECTOR_BYTES as u64, 1);
        if file.overlay.keys().any(hides_content) {
            return Err(VhdxError::LogNeedsWriting);
        }

        let geometry = Geometry {
            size_bytes: disk.size_bytes,
            logical_sector_bytes: disk.logical_sector_bytes,
            physical_sector_bytes: disk.physical_sector_bytes,
            // A fixed disk keeps the space that was preallocated for it.
            discards: raw_geometry.discards && !disk.is_fixed,
            ..raw_geometry
        };
        let end_bytes = bat::end_of_file(&file)?;
        let tables_end = regions.end_bytes.max(log_offset_bytes + log_len_bytes);
        let payload_start_bytes = tables_end.min(end_bytes).next_multiple_of(MIB);
        let allocation = Mutex::new(AllocationState { headers, end_bytes, payload_start_bytes });
        let durable_fd = Arc::clone(raw.durable_fd());
        let disk =
            OpenDisk { fd: file.fd, durable_fd, disk, bat, has_new_write_ids: AtomicBool::new(false), allocation };
        Ok(Self { raw, disk: Arc::new(disk), geometry })
    }

    async fn read_pieces(&self, offset_bytes: u64, mut buf: IoBuf) -> Result<IoBuf, DeviceError> {
        for BlockPiece { block, within_bytes, range } in self.disk.pieces(offset_bytes, buf.len()) {
            match self.disk.bat.offset_of(block) {
                Some(file_offset) => {
                    let part = self.raw.read_unchecked(file_offset + within_bytes, IoBuf::zeroed(range.len())).await?;
                    buf[range].copy_from_slice(&part);
                }
                None => buf[range].fill(0),
            }
        }
        Ok(buf)
    }
}

impl OpenDisk {
    /// The file offset of a range, if the range lies within one allocated block.
    fn contiguous_offset(&self, offset_bytes: u64, len_bytes: u64) -> Option<u64> {
        let block = offset_bytes / self.disk.block_bytes;
        let within_bytes = offset_bytes % self.disk.block_bytes;
        if within_bytes + len_bytes > self.disk.block_bytes {
            return None;
        }
        self.bat.offset_of(block).map(|file_offset| file_offset + within_bytes)
    }

    /// Splits a range at block boundaries.
    fn pieces(&self, offset_bytes: u64, len: usize) -> impl Iterator<Item = BlockPiece> + use<> {
        let block_bytes = self.disk.block_bytes;
        let mut start: usize = 0;
        std::iter::from_fn(move || {
            let at = offset_bytes + start as u64;
            let block = at / block_bytes;
            let within_bytes = at % block_bytes;
            let remaining = usize::try_from(block_bytes - within_bytes).unwrap_or(usize::MAX);
            let end = len.min(start.saturating_add(remaining));
            let range = start..end;
            start = end;
            (!range.is_empty()).then_some(BlockPiece { block, within_bytes, range })
        })
    }

    /// Renews the write identifiers in the header, once per open. The format requires this before the file or the
    /// content of the disk changes.
    fn renew_write_ids(&self) -> io::Result<()> {
        if self.has_new_write_ids.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut allocation = self.allocation.lock();
        if !self.has_new_write_ids.load(Ordering::Acquire) {
            let result = allocation.headers.replace(&self.fd, |header| {
                header.file_write_id = Guid::random();
                header.data_write_id = Guid::random();
            });
            result.map_err(io::Error::other)?;
            self.has_new_write_ids.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn write(&self, offset_bytes: u64, data: &[u8], durability: Durability) -> io::Result<()> {
        self.renew_write_ids()?;
        for BlockPiece { block, within_bytes, range } in self.pieces(offset_bytes, data.len()) {
            if range.len() == data.len() {
                self.write_piece(block, within_bytes, data, durability)?;
            } else {
                // A piece may start at an address that is not aligned for direct I/O. The copy is aligned.
                self.write_piece(block, within_bytes, &IoBuf::copied_from(&data[range]), durability)?;
            }
        }
        Ok(())
    }

    fn write_piece(&self, block: u64, within_bytes: u64, data: &[u8], durability: Durability) -> io::Result<()> {
        let file_offset = match self.bat.offset_of(block) {
            Some(file_offset) => file_offset,
            None => match self.allocate_and_write(block, within_bytes, data)? {
                Some(file_offset) => file_offset,
                None => return Ok(()),
            },
        };
        match durability {
            Durability::Cached => sys::write_full(&self.fd, data, file_offset + within_bytes)?,
            Durability::Durable => sys::write_durable(&self.durable_fd, data, file_offset + within_bytes)?,
        }
        Ok(())
    }

    /// Allocates a block at the end of the file and writes to it, all durably. If another thread has allocated the
    /// block meanwhile, returns its offset and writes nothing.
    fn allocate_and_write(&self, block: u64, within_bytes: u64, data: &[u8]) -> io::Result<Option<u64>> {
        let mut allocation = self.allocation.lock();
        if let Some(file_offset) = self.bat.offset_of(block) {
            return Ok(Some(file_offset));
        }
        let file_offset = allocation.end_bytes;
        let end = file_offset.checked_add(self.disk.block_bytes).ok_or(Errno::FBIG)?;
        // After a failure this offset is not reused: its content is unknown, and the table entry may have been written.
        allocation.end_bytes = end;
        // The extension reads as zeroes, as the rest of the block must.
        rustix::fs::ftruncate(&self.fd, end)?;
        sys::write_full(&self.fd, data, file_offset + within_bytes)?;
        sys::flush(&self.fd)?;
        self.bat.set_offset(&self.fd, block, file_offset)?;
        Ok(None)
    }

    /// Allocates every missing block. qemu-img sizes a fixed image for all its blocks but by default leaves the block
    /// table empty, so unused space within the file is taken first.
    fn allocate_missing(&self) -> io::Result<()> {
        self.renew_write_ids()?;
        let mut allocation = self.allocation.lock();
        let block_bytes = self.disk.block_bytes;
        let offsets = self.bat.plan_missing(allocation.payload_start_bytes);
        let Some(&(_, last)) = offsets.last() else { return Ok(()) };
        let file_bytes = sys::file_size(&self.fd)?;
        for &(_, file_offset) in offsets.iter().take_while(|(_, file_offset)| *file_offset < file_bytes) {
            sys::zero_range(&self.fd, file_offset, block_bytes.min(file_bytes - file_offset))?;
        }
        let end = last.checked_add(block_bytes).ok_or(Errno::FBIG)?;
        allocation.end_bytes = allocation.end_bytes.max(end);
        if end > file_bytes {
            rustix::fs::ftruncate(&self.fd, end)?;
        }
        sys::flush(&self.fd)?;
        self.bat.set_offsets(&self.fd, &offsets)
    }

    /// Punches holes for a range. The blocks stay allocated in the block table.
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> io::Result<()> {
        self.renew_write_ids()?;
        let mut at = offset_bytes;
        let end = offset_bytes + len_bytes;
        while at < end {
            let within_bytes = at % self.disk.block_bytes;
            let len_bytes = (end - at).min(self.disk.block_bytes - within_bytes);
            if let Some(file_offset) = self.bat.offset_of(at / self.disk.block_bytes) {
                match sys::punch_hole(&self.fd, file_offset + within_bytes, len_bytes) {
                    Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
            at += len_bytes;
        }
        Ok(())
    }
}

impl BlockDevice for VhdxDevice {
    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn grows(&self) -> bool {
        !self.disk.bat.is_full()
    }

    fn priority_lane(&self) -> io::Result<Option<Arc<dyn BlockDevice>>> {
        Ok(Some(Arc::new(Self { raw: self.raw.open_lane()?, disk: Arc::clone(&self.disk), geometry: self.geometry })))
    }

    fn allocate_fixed(&self) -> IoFuture<'_, ()> {
        Box::pin(async move {
            if !self.disk.disk.is_fixed || !self.grows() {
                return Ok(());
            }
            let size_bytes = self.geometry.size_bytes;
            self.geometry.check(Operation::Write, 0, size_bytes)?;
            let disk = Arc::clone(&self.disk);
            finish(self.raw.writers().call(move || disk.allocate_missing()).await, Operation::Write, 0, size_bytes)
        })
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let len_bytes = buf.len() as u64;
            self.geometry.check(Operation::Read, offset_bytes, len_bytes)?;
            match self.disk.contiguous_offset(offset_bytes, len_bytes) {
                Some(file_offset) if len_bytes > 0 => self.raw.read_unchecked(file_offset, buf).await,
                _ => self.read_pieces(offset_bytes, buf).await,
            }
        })
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let len_bytes = data.len() as u64;
            self.geometry.check(Operation::Write, offset_bytes, len_bytes)?;
            let disk = Arc::clone(&self.disk);
            let window = Arc::clone(self.raw.write_window());
            let write = move || {
                let done = window.transfer(data.len(), |range| {
                    disk.write(offset_bytes + range.start as u64, &data[range], durability)
                });
                done.map(|()| data)
            };
            finish(self.raw.writers().call(write).await, Operation::Write, offset_bytes, len_bytes)
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.raw.flush()
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.geometry.check(Operation::Discard, offset_bytes, len_bytes)?;
            if !self.geometry.discards || len_bytes == 0 {
                return Ok(());
            }
            let disk = Arc::clone(&self.disk);
            let discard = move || disk.discard(offset_bytes, len_bytes);
            finish(self.raw.writers().call(discard).await, Operation::Discard, offset_bytes, len_bytes)
        })
    }
}
