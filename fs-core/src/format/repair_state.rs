//! The repair state: whether the volume needs a full check, and where an interrupted repair left its redo log.
//!
//! The record lies in the 64 KiB before the superblock, which `fsck.gfs2 -y` and both mkfs programs zero. It therefore
//! does not outlive a repair or a format by another program.

use block::device::{BlockDevice, DeviceError, Durability, IoBuf};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::{U32, U64};

/// Position of the record, in bytes.
pub const OFFSET_BYTES: u64 = 52 << 10;
/// Space reserved for the record, in bytes. Its fields fit into one sector, so a write is atomic.
pub(crate) const SIZE_BYTES: usize = 4096;

/// The longest note, in bytes.
pub const NOTE_BYTES_MAX: usize = SIZE_BYTES - NOTE_OFFSET - size_of::<RawNote>();

const NOTE_OFFSET: usize = 512;
const MAGIC: [u8; 8] = *b"lunfschk";
const FLAG_NEEDS_CHECK: u32 = 1;

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawRepairState {
    magic: [u8; 8],
    flags: U32,
    log_block_bytes: U32,
    log_first_index: U64,
    log_blocks: U64,
    undo_id: U64,
    log_crc32c: U32,
    /// Covers the fields above.
    crc32c: U32,
}

impl RawRepairState {
    fn checksum(&self) -> u32 {
        crc32c::crc32c(self.as_bytes().split_at(size_of::<Self>() - size_of::<U32>()).0)
    }
}

/// Precedes the note, in which nodes describe the corruption. A torn note counts as none.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawNote {
    len_bytes: U32,
    crc32c: U32,
}

fn note_in(sector: &[u8]) -> Option<&[u8]> {
    let (raw, rest) = RawNote::ref_from_prefix(sector.get(NOTE_OFFSET..)?).ok()?;
    rest.get(..usize::try_from(raw.len_bytes.get()).ok()?).filter(|note| crc32c::crc32c(note) == raw.crc32c.get())
}

/// Location and checksum of a committed redo log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RedoLog {
    /// Block size of the volume, in bytes. The superblock may be among the blocks that the log restores.
    pub block_bytes: u32,
    /// Address of the first index block.
    pub first_index: u64,
    /// Number of logged blocks.
    pub blocks: u64,
    /// CRC-32C of the logged blocks and their target addresses.
    pub crc32c: u32,
}

/// The content of the record. The default state is stored as zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RepairState {
    /// A node has detected corruption since the last full check.
    pub needs_check: bool,
    /// A repair was committed, and may not have been applied completely.
    pub log: Option<RedoLog>,
    /// Identifies the undo file of a repair or restore that is in progress; zero if it has none.
    pub undo_id: u64,
}

impl RepairState {
    /// The state that a node records when it detects corruption.
    pub const CORRUPT: Self = Self { needs_check: true, log: None, undo_id: 0 };

    /// Reads the record. A record that fails its checksum requests a check.
    ///
    /// # Errors
    /// The device's.
    pub async fn read(device: &dyn BlockDevice) -> Result<Self, DeviceError> {
        Ok(Self::read_with_note(device).await?.0)
    }

    /// As [`RepairState::read`], with the note, which is empty if there is none.
    ///
    /// # Errors
    /// The device's.
    pub async fn read_with_note(device: &dyn BlockDevice) -> Result<(Self, Vec<u8>), DeviceError> {
        let sector = device.read(OFFSET_BYTES, IoBuf::zeroed(SIZE_BYTES)).await?;
        Ok((Self::decode(&sector), note_in(&sector).unwrap_or_default().to_vec()))
    }

    fn decode(sector: &[u8]) -> Self {
        let Some((raw, _)) = RawRepairState::ref_from_prefix(sector).ok().filter(|(raw, _)| raw.magic == MAGIC) else {
            return Self::default();
        };
        if raw.crc32c.get() != raw.checksum() {
            return Self::CORRUPT;
        }
        let log = RedoLog {
            block_bytes: raw.log_block_bytes.get(),
            first_index: raw.log_first_index.get(),
            blocks: raw.log_blocks.get(),
            crc32c: raw.log_crc32c.get(),
        };
        Self {
            needs_check: raw.flags.get() & FLAG_NEEDS_CHECK != 0,
            log: (log.blocks != 0).then_some(log),
            undo_id: raw.undo_id.get(),
        }
    }

    /// Writes the record durably, without a note.
    ///
    /// # Errors
    /// The device's.
    pub async fn write(self, device: &dyn BlockDevice) -> Result<(), DeviceError> {
        self.write_with_note(device, &[]).await
    }

    /// Writes the record durably. A note longer than [`NOTE_BYTES_MAX`] is left out.
    ///
    /// # Errors
    /// The device's.
    pub async fn write_with_note(self, device: &dyn BlockDevice, note: &[u8]) -> Result<(), DeviceError> {
        let mut raw = RawRepairState::new_zeroed();
        if self != Self::default() {
            raw.magic = MAGIC;
            raw.flags = if self.needs_check { FLAG_NEEDS_CHECK } else { 0 }.into();
            raw.undo_id = self.undo_id.into();
            if let Some(log) = self.log {
                raw.log_block_bytes = log.block_bytes.into();
                raw.log_first_index = log.first_index.into();
                raw.log_blocks = log.blocks.into();
                raw.log_crc32c = log.crc32c.into();
            }
            raw.crc32c = raw.checksum().into();
        }
        let mut sector = IoBuf::zeroed(SIZE_BYTES);
        let _ = raw.write_to_prefix(&mut sector);
        if let Ok(len_bytes) = u32::try_from(note.len()) {
            let head = RawNote { len_bytes: len_bytes.into(), crc32c: crc32c::crc32c(note).into() };
            let bytes = [head.as_bytes(), note].concat();
            let _ = bytes.as_slice().write_to_prefix(sector.get_mut(NOTE_OFFSET..).unwrap_or_default());
        }
        device.write(OFFSET_BYTES, sector, Durability::Durable).await.map(drop)
    }
}
