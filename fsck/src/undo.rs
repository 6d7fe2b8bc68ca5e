//! Undo files: the old content of everything that a run overwrites.
//!
//! A `RawHeader` is followed by records, each a `RawRecord` and its content. Two offsets are special. The record at
//! `FINGERPRINT` identifies the repaired volume, so that a restore detects later changes. `END` completes the file; a
//! file without it was cut off before the repair began.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use block::device::{BlockDevice, Durability, IoBuf, Operation};
use fs_core::format::block_size::BlockSize;
use fs_core::format::repair_state::RepairState;
use fs_core::format::superblock::OFFSET_BYTES;
use fs_core::format::{U32, U64};
use pollster::block_on;
use uuid::Uuid;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use crate::area::Inspection;
use crate::commit::{marked, read_block};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::locate::journal;
use crate::locate::superblock::{Identity, identify};
use crate::locate::system::{Candidates, SystemFiles};

const MAGIC: [u8; 8] = *b"lunfsun1";
const END: u64 = u64::MAX;
const FINGERPRINT: u64 = u64::MAX - 1;
/// Largest record: the cluster area.
const RECORD_BYTES_MAX: usize = 4 << 20;

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],
    device_bytes: U64,
    /// Random and not zero. The repair state holds it while this file's repair or restore is in progress.
    id: U64,
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawRecord {
    /// On the device, in bytes.
    offset: U64,
    len: U32,
    /// Covers the file's ID, the offset and the content.
    crc32c: U32,
}

fn checksum(id: u64, offset: u64, content: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c([id, offset].map(u64::to_be_bytes).as_flattened()), content)
}

/// An undo file that is being written. Dropping it before a commit has used it removes the file.
pub struct UndoFile {
    file: BufWriter<File>,
    path: PathBuf,
    pub(crate) id: u64,
    /// Bytes that are saved before this node joins the cluster, because joining changes them.
    early: Vec<Range<u64>>,
    is_complete: bool,
}

impl UndoFile {
    /// Creates the file, which must not exist, and saves the start of the device and the cluster area.
    ///
    /// # Errors
    /// `File`, `Device`.
    pub fn create(path: &Path, device: &dyn BlockDevice, identity: &Identity, area: &Inspection) -> Result<Self> {
        // The file holds the cluster key and file content.
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let file = BufWriter::new(file.map_err(Error::file("create the undo file"))?);
        let superblock = OFFSET_BYTES..OFFSET_BYTES + identity.size.bytes_u64();
        let early: Vec<_> = [superblock, 0..OFFSET_BYTES].into_iter().chain(area.bytes()).collect();
        let id = Uuid::new_v4().as_u64_pair().0 | 1;
        let mut undo = Self { file, path: path.to_owned(), id, early: early.clone(), is_complete: false };
        let header = RawHeader { magic: MAGIC, device_bytes: device.geometry().size_bytes.into(), id: id.into() };
        undo.file.write_all(header.as_bytes()).map_err(write_error)?;
        for range in early {
            let len = usize::try_from(range.end - range.start).unwrap_or(RECORD_BYTES_MAX);
            undo.append(range.start, &block_on(device.read(range.start, IoBuf::zeroed(len)))?)?;
        }
        Ok(undo)
    }

    fn append(&mut self, offset: u64, content: &[u8]) -> Result<()> {
        let len = u32::try_from(content.len()).unwrap_or(u32::MAX).into();
        let record = RawRecord { offset: offset.into(), len, crc32c: checksum(self.id, offset, content).into() };
        self.file.write_all(record.as_bytes()).and_then(|()| self.file.write_all(content)).map_err(write_error)
    }

    /// Saves the blocks at `addrs`, and returns those that were not saved early. Unreadable ones are saved as zeroes.
    fn append_blocks(&mut self, device: &dyn BlockDevice, size: BlockSize, addrs: &[u64]) -> Result<Vec<u64>> {
        let offsets = addrs.iter().map(|addr| addr << size.shift());
        let offsets: Vec<u64> = offsets.filter(|offset| !self.early.iter().any(|it| it.contains(offset))).collect();
        for offset in &offsets {
            let block = read_block(device, size, offset >> size.shift());
            self.append(*offset, &block.unwrap_or_else(|_| IoBuf::zeroed(size.bytes())))?;
        }
        Ok(offsets)
    }

    /// Completes the file durably. `result` is the device after the repair, which changes the blocks `changed` and uses
    /// the free blocks `scratch`.
    pub(crate) fn save(
        &mut self,
        device: &dyn BlockDevice,
        result: &Arc<dyn BlockDevice>,
        changed: &[u64],
        scratch: &[u64],
    ) -> Result<()> {
        let identity = identify(result)?;
        let offsets = self.append_blocks(device, identity.size, changed)?;
        self.append(FINGERPRINT, &fingerprint(result, &identity, &offsets).to_be_bytes())?;
        self.append_blocks(device, identity.size, scratch)?;
        self.append(END, &[])?;
        let directory = self.path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        self.file.flush().and_then(|()| self.file.get_ref().sync_all()).map_err(write_error)?;
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(write_error)?;
        self.is_complete = true;
        Ok(())
    }
}

impl Drop for UndoFile {
    fn drop(&mut self) {
        if !self.is_complete {
            // An incomplete file is harmless: a restore refuses it.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn write_error(source: io::Error) -> Error {
    Error::File { doing: "write the undo file", source }
}

/// Covers the UUID, the heads of the journals, which every mount that writes moves, and the blocks at `offsets`.
fn fingerprint(device: &Arc<dyn BlockDevice>, identity: &Identity, offsets: &[u64]) -> u32 {
    let disk = Disk::new(Arc::clone(device), identity.size, &());
    let files = SystemFiles::find(&disk, identity, &Candidates::default());
    let heads = journal::locate_all(&disk, &files.journals).into_iter().flatten().filter_map(|journal| journal.head);
    let crc = crc32c::crc32c(&identity.uuid.unwrap_or_default());
    let crc = heads.fold(crc, |crc, head| crc32c::crc32c_append(crc, &head.header.sequence.to_be_bytes()));
    let blocks = disk.scan(offsets.iter().map(|offset| offset >> identity.size.shift()));
    blocks.fold(crc, |crc, (_, block)| crc32c::crc32c_append(crc, &block))
}

/// Calls `visit` with the offset and content of each record before `END`.
fn for_each_record(mut file: &File, id: u64, mut visit: impl FnMut(u64, &[u8]) -> Result<()>) -> Result<()> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            Error::Undo("it is incomplete; if its run was killed, that run repaired nothing")
        }
        _ => Error::file("read the undo file")(error),
    };
    file.seek(io::SeekFrom::Start(size_of::<RawHeader>() as u64)).map_err(failed)?;
    let mut reader = BufReader::new(file);
    let mut record = RawRecord::new_zeroed();
    loop {
        reader.read_exact(record.as_mut_bytes()).map_err(failed)?;
        let mut content = vec![0; (record.len.get() as usize).min(RECORD_BYTES_MAX)];
        reader.read_exact(&mut content).map_err(failed)?;
        match record.offset.get() {
            offset if checksum(id, offset, &content) != record.crc32c.get() => {
                return Err(Error::Undo("it is corrupt"));
            }
            END => return Ok(()),
            offset => visit(offset, &content)?,
        }
    }
}

/// Writes the content of the undo file at `path` back, unless the volume has changed since its repair. An interrupted
/// restore leaves the volume unmountable and can be repeated.
///
/// # Errors
/// `Undo` before any write; `File`, `Device`.
pub fn restore(path: &Path, device: &Arc<dyn BlockDevice>) -> Result<()> {
    let mut file = File::open(path).map_err(Error::file("open the undo file"))?;
    let geometry = device.geometry();
    let mut header = RawHeader::new_zeroed();
    if file.read_exact(header.as_mut_bytes()).is_err() || header.magic != MAGIC {
        return Err(Error::Undo("it is not an undo file of fsck.lunfs"));
    }
    if header.device_bytes.get() != geometry.size_bytes {
        return Err(Error::Undo("it belongs to a device of another size"));
    }
    let id = header.id.get();
    let identity = identify(device)?;
    let mut superblock = Vec::new();
    let mut start = Vec::new();
    let mut offsets = Vec::new();
    let mut is_unchanged = false;
    for_each_record(&file, id, |offset, content| {
        match offset {
            FINGERPRINT => {
                is_unchanged = content == fingerprint(device, &identity, &offsets).to_be_bytes();
                return Ok(());
            }
            0 => start = content.to_vec(),
            OFFSET_BYTES => superblock = content.to_vec(),
            _ if content.len() == identity.size.bytes() => offsets.push(offset),
            _ => {}
        }
        Ok(geometry.check(Operation::Write, offset, content.len() as u64)?)
    })?;
    // No node can have mounted a volume whose superblock is still marked or destroyed.
    let is_unmountable = identity.is_being_repaired() || !identity.has_signature();
    let state = block_on(RepairState::read(&**device))?;
    let is_interrupted = is_unmountable && state.undo_id == id;
    if !is_unchanged && !is_interrupted {
        return Err(Error::Undo("the volume has changed since, or is another one; restoring would corrupt it"));
    }

    let write =
        |offset, content: &[u8]| block_on(device.write(offset, IoBuf::copied_from(content), Durability::Cached));
    let write_durably = |offset, content: &[u8]| write(offset, content).and_then(|_| block_on(device.flush()));
    block_on(RepairState { undo_id: id, ..RepairState::CORRUPT }.write(&**device))?;
    write_durably(OFFSET_BYTES, &marked(&superblock))?;
    for_each_record(&file, id, |offset, content| match offset {
        0 | OFFSET_BYTES | FINGERPRINT => Ok(()),
        _ => Ok(write(offset, content).map(drop)?),
    })?;
    block_on(device.flush())?;
    write_durably(0, &start)?;
    Ok(write_durably(OFFSET_BYTES, &superblock)?)
}
