//! The block allocation table (BAT), which maps each block of the virtual disk to its offset in the file.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::device::IoBuf;
use crate::sys;
use crate::vhdx::error::{VhdxError, io};
use crate::vhdx::file::TableFile;
use crate::vhdx::format::{BAT_ENTRY_BYTES, LOG_SECTOR_BYTES, MIB};
use crate::vhdx::tables::{DiskParameters, VhdxExtent};

/// How much of the table is read at a time, in bytes.
const PIECE_BYTES: usize = 1 << 20;
/// Bits of an entry that hold the state.
const STATE_MASK: u64 = 7;
/// The position of an entry's file offset, which is in units of 1 MiB. The lower bits are the state and unused bits.
const OFFSET_SHIFT: u32 = 20;

/// State of a block: its content is in the file.
const FULLY_PRESENT: u64 = 6;
/// State of a block: part of its content is in the parent.
const PARTIALLY_PRESENT: u64 = 7;
/// The states of an unallocated block: not present, undefined, zero and unmapped. lunfs reads all of them as zeroes.
const UNALLOCATED_STATES: std::ops::RangeInclusive<u64> = 0..=3;

/// The entry for a block at `offset_bytes` in the file, a multiple of 1 MiB.
pub(crate) fn entry_at(offset_bytes: u64) -> u64 {
    (offset_bytes / MIB) << OFFSET_SHIFT | FULLY_PRESENT
}

/// The block table of an open disk.
pub(crate) struct Bat {
    /// The file offset of each payload block, in bytes. Zero, where the header is, marks an unallocated block.
    offsets: Vec<AtomicU64>,
    region: VhdxExtent,
    disk: DiskParameters,
}

impl Bat {
    /// Reads and validates the table. `others` are the parts of the file that no block may overlap.
    pub(crate) fn read(
        file: &TableFile,
        disk: DiskParameters,
        region: VhdxExtent,
        others: &[VhdxExtent],
    ) -> Result<Self, VhdxError> {
        let needed_bytes = disk.bat_bytes();
        if needed_bytes > region.len_bytes {
            return Err(VhdxError::BlockTableShort { len_bytes: region.len_bytes, needed_bytes });
        }
        let mut offsets = Vec::new();
        let mut extents = others.to_vec();
        let mut entry: u64 = 0;
        let mut piece_at = 0;
        let between_bitmaps = disk.chunk_ratio() + 1;
        while piece_at < needed_bytes {
            // The region is a multiple of 1 MiB long.
            let piece = file.read("block table", region.offset_bytes + piece_at, PIECE_BYTES)?;
            piece_at += PIECE_BYTES as u64;
            for raw in piece.as_chunks().0 {
                if entry == needed_bytes / BAT_ENTRY_BYTES {
                    break;
                }
                entry += 1;
                // The last entry of each chunk is for a sector bitmap, which only differencing disks have.
                if entry.is_multiple_of(between_bitmaps) {
                    continue;
                }
                let block = offsets.len() as u64;
                let file_offset = checked_offset(file, disk, block, u64::from_le_bytes(*raw))?;
                if file_offset != 0 {
                    let len_bytes = disk.used_bytes(block);
                    extents.push(VhdxExtent { what: "a payload block", offset_bytes: file_offset, len_bytes });
                }
                offsets.push(AtomicU64::new(file_offset));
            }
        }
        refuse_overlaps(extents)?;
        Ok(Self { offsets, region, disk })
    }

    /// The file offset of a block, in bytes. `None` if the block is unallocated.
    pub(crate) fn offset_of(&self, block: u64) -> Option<u64> {
        let file_offset = self.offsets.get(usize::try_from(block).ok()?)?.load(Ordering::Acquire);
        (file_offset != 0).then_some(file_offset)
    }

    /// Whether every block is allocated. Blocks are never deallocated.
    pub(crate) fn is_full(&self) -> bool {
        self.offsets.iter().all(|file_offset| file_offset.load(Ordering::Relaxed) != 0)
    }

    /// Whether any allocated block overlaps a range of the file.
    pub(crate) fn overlaps(&self, offset_bytes: u64, len_bytes: u64) -> bool {
        let end = offset_bytes.saturating_add(len_bytes);
        self.offsets.iter().any(|file_offset| {
            let file_offset = file_offset.load(Ordering::Relaxed);
            file_offset != 0 && file_offset < end && offset_bytes < file_offset.saturating_add(self.disk.block_bytes)
        })
    }

    /// Durably records the file offset of a block. The block's content must be durable already.
    ///
    /// The entry is 8 bytes within one sector, and the rest of the sector is rewritten unchanged. A write torn by a
    /// power cut therefore leaves the old or the new table, so this needs no log. Calls must be serialized.
    pub(crate) fn set_offset(&self, fd: &OwnedFd, block: u64, file_offset: u64) -> Result<(), std::io::Error> {
        self.set_offsets(fd, &[(block, file_offset)])
    }

    /// As `set_offset` for pairs of block and offset, with one write for adjacent pairs in the same table sector.
    pub(crate) fn set_offsets(&self, fd: &OwnedFd, offsets: &[(u64, u64)]) -> Result<(), std::io::Error> {
        let sector = LOG_SECTOR_BYTES as u64;
        let entry_offset = |block| self.region.offset_bytes + self.disk.entry_of(block) * BAT_ENTRY_BYTES;
        let mut buf = IoBuf::zeroed(LOG_SECTOR_BYTES);
        for batch in offsets.chunk_by(|a, b| entry_offset(a.0) / sector == entry_offset(b.0) / sector) {
            let Some(&(first, _)) = batch.first() else { continue };
            let sector_offset = entry_offset(first) / sector * sector;
            sys::read_full(fd, &mut buf, sector_offset)?;
            for &(block, file_offset) in batch {
                let within = usize::try_from(entry_offset(block) % sector).unwrap_or(0);
                buf[within..within + 8].copy_from_slice(&entry_at(file_offset).to_le_bytes());
            }
            sys::write_durable(fd, &buf, sector_offset)?;
            for &(block, file_offset) in batch {
                if let Some(known) = usize::try_from(block).ok().and_then(|index| self.offsets.get(index)) {
                    known.store(file_offset, Ordering::Release);
                }
            }
        }
        Ok(())
    }

    /// Pairs each unallocated block with the next unused file offset at or after `start_bytes`, a multiple of 1 MiB.
    pub(crate) fn plan_missing(&self, start_bytes: u64) -> Vec<(u64, u64)> {
        let block_bytes = self.disk.block_bytes;
        let mut used: Vec<u64> = (0..self.disk.blocks()).filter_map(|block| self.offset_of(block)).collect();
        used.sort_unstable();
        let mut used = used.into_iter().peekable();
        let mut next = start_bytes;
        let missing = (0..self.disk.blocks()).filter(|block| self.offset_of(*block).is_none());
        missing
            .map(|block| {
                while let Some(taken) = used.next_if(|taken| *taken < next.saturating_add(block_bytes)) {
                    next = next.max(taken.saturating_add(block_bytes));
                }
                let file_offset = next;
                next = next.saturating_add(block_bytes);
                (block, file_offset)
            })
            .collect()
    }
}

fn checked_offset(file: &TableFile, disk: DiskParameters, block: u64, entry: u64) -> Result<u64, VhdxError> {
    let state = entry & STATE_MASK;
    if UNALLOCATED_STATES.contains(&state) {
        return Ok(0);
    }
    if state == PARTIALLY_PRESENT || state != FULLY_PRESENT {
        return Err(VhdxError::BlockState { block, state });
    }
    let offset_bytes = (entry >> OFFSET_SHIFT).checked_mul(MIB).unwrap_or(0);
    if offset_bytes == 0 {
        return Err(VhdxError::BlockPlace { block, offset_bytes });
    }
    file.contains("content", offset_bytes, disk.used_bytes(block))?;
    Ok(offset_bytes)
}

/// Fails if two extents overlap, because they would overwrite each other.
pub(crate) fn refuse_overlaps(mut extents: Vec<VhdxExtent>) -> Result<(), VhdxError> {
    extents.sort_unstable_by_key(|extent| extent.offset_bytes);
    for pair in extents.windows(2) {
        let [first, second] = pair else { continue };
        if first.offset_bytes.saturating_add(first.len_bytes) > second.offset_bytes {
            return Err(VhdxError::Overlap {
                first: first.what,
                second: second.what,
                offset_bytes: second.offset_bytes,
            });
        }
    }
    Ok(())
}

/// The first multiple of 1 MiB at or beyond EOF, where new blocks go.
///
/// # Errors
/// `FileTooLarge` if that number overflows.
pub(crate) fn end_of_file(file: &TableFile) -> Result<u64, VhdxError> {
    file.size_bytes
        .checked_next_multiple_of(MIB)
        .ok_or_else(|| io("finding the end of the file")(std::io::Error::from(std::io::ErrorKind::FileTooLarge)))
}
