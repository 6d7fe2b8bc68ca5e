//! Undo files: the old content of everything that a run overwrites.
//!
//! After the magic number and the size of the device, the file is a sequence of records: offset on the device (64 bits),
//! length (32 bits), CRC-32C of both and the content (32 bits), content. Numbers are big-endian. Two offsets are special.
//! `SAVED` follows the last content; a file without it was cut off before the repair began. `FINISHED` holds a
//! fingerprint of the volume after the run, by which a restore detects later changes.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use block::device::{BlockDevice, Durability, IoBuf, Operation};
use fs_core::format::block_size::BlockSize;
use fs_core::format::superblock::{OFFSET_BYTES, Superblock};
use pollster::block_on;

use crate::area::Inspection;
use crate::commit::{marked, read_block};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::locate::journal;
use crate::locate::superblock::{Identity, identify};
use crate::locate::system::{Candidates, SystemFiles};

const MAGIC: &[u8; 8] = b"lunfsun1";
const HEADER_BYTES: u64 = 16;
const SAVED: u64 = u64::MAX;
const FINISHED: u64 = u64::MAX - 1;
/// Largest record: the cluster area.
const RECORD_BYTES_MAX: usize = 4 << 20;

/// An undo file that is being written.
pub struct UndoFile {
    file: BufWriter<File>,
    /// Bytes that are saved before this node joins the cluster, because joining changes them.
    early: Vec<Range<u64>>,
    is_saved: bool,
}

impl UndoFile {
    /// Creates the file, which must not exist, and saves the start of the device and the cluster area.
    ///
    /// # Errors
    /// `File`, `Device`.
    pub fn create(path: &Path, device: &dyn BlockDevice, identity: &Identity, area: &Inspection) -> Result<Self> {
        // The file holds the cluster key and file content.
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path);
        let mut file = BufWriter::new(file.map_err(Error::file("create the undo file"))?);
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(write_error)?;
        file.write_all(&[*MAGIC, device.geometry().size_bytes.to_be_bytes()].concat()).map_err(write_error)?;
        let head = OFFSET_BYTES..OFFSET_BYTES + identity.size.bytes_u64();
        let early = [head, 0..OFFSET_BYTES].into_iter().chain(area.extent()).collect();
        let mut undo = Self { file, early, is_saved: false };
        for range in undo.early.clone() {
            let len = usize::try_from(range.end - range.start).unwrap_or(RECORD_BYTES_MAX);
            undo.append(range.start, &block_on(device.read(range.start, IoBuf::zeroed(len)))?)?;
        }
        Ok(undo)
    }

    fn append(&mut self, offset: u64, content: &[u8]) -> Result<()> {
        let len = u32::try_from(content.len()).unwrap_or(u32::MAX);
        let head = [&offset.to_be_bytes()[..], &len.to_be_bytes()].concat();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), content);
        [&head[..], &crc.to_be_bytes(), content]
            .iter()
            .try_for_each(|part| self.file.write_all(part))
            .map_err(write_error)
    }

    fn sync(&mut self) -> Result<()> {
        self.file.flush().and_then(|()| self.file.get_ref().sync_all()).map_err(write_error)
    }

    /// Durably saves the blocks at `addrs`. An unreadable block is saved as zeroes.
    pub(crate) fn save(
        &mut self,
        device: &dyn BlockDevice,
        size: BlockSize,
        addrs: impl Iterator<Item = u64>,
    ) -> Result<()> {
        for addr in addrs {
            let offset = addr << size.shift();
            if !self.early.iter().any(|range| range.contains(&offset)) {
                self.append(offset, &read_block(device, size, addr).unwrap_or_else(|_| IoBuf::zeroed(size.bytes())))?;
            }
        }
        self.is_saved = true;
        self.append(SAVED, &[]).and_then(|()| self.sync())
    }

    /// Completes the file. Call this after the last write to the volume.
    ///
    /// # Errors
    /// `File`, `Device`.
    pub fn finish(mut self, device: &Arc<dyn BlockDevice>) -> Result<()> {
        if !self.is_saved {
            self.append(SAVED, &[])?;
        }
        self.sync()?;
        let fingerprint = fingerprint(device, self.file.get_ref())?;
        self.file.seek(io::SeekFrom::End(0)).map_err(write_error)?;
        self.append(FINISHED, &fingerprint.to_be_bytes()).and_then(|()| self.sync())
    }
}

fn write_error(source: io::Error) -> Error {
    Error::File { doing: "write the undo file", source }
}

/// Calls `visit` with the offset and content of each record. A record that the end of the file cuts off is ignored.
fn for_each_record(mut file: &File, mut visit: impl FnMut(u64, &[u8]) -> Result<()>) -> Result<()> {
    let failed = Error::file("read the undo file");
    file.seek(io::SeekFrom::Start(HEADER_BYTES)).map_err(&failed)?;
    let mut reader = BufReader::new(file);
    let mut take = |len: usize| {
        let mut bytes = Vec::new();
        reader.by_ref().take(len as u64).read_to_end(&mut bytes).map(|_| bytes).map_err(&failed)
    };
    loop {
        let head = take(16)?;
        let Ok(fields) = <[u8; 16]>::try_from(head.as_slice()).map(u128::from_be_bytes) else { return Ok(()) };
        let [offset, len, crc] = [fields >> 64, fields >> 32 & 0xffff_ffff, fields & 0xffff_ffff];
        let len =
            usize::try_from(len).ok().filter(|len| *len <= RECORD_BYTES_MAX).ok_or(Error::Undo("it is corrupt"))?;
        let content = take(len)?;
        if content.len() < len {
            return Ok(());
        }
        if u128::from(crc32c::crc32c_append(crc32c::crc32c(head.split_at(12).0), &content)) != crc {
            return Err(Error::Undo("it is corrupt"));
        }
        visit(u64::try_from(offset).unwrap_or(SAVED), &content)?;
    }
}

/// Covers the heads of the journals, which every mount that writes moves, and the single blocks in the undo file.
fn fingerprint(device: &Arc<dyn BlockDevice>, file: &File) -> Result<u32> {
    let (identity, mut crc) = (identify(device)?, 0);
    let disk = Disk::new(Arc::clone(device), identity.size, &());
    let files = SystemFiles::find(&disk, &identity, &Candidates::default());
    for head in journal::all(&disk, &files.journals).into_iter().flatten().filter_map(|journal| journal.head) {
        crc = crc32c::crc32c_append(crc, &head.header.sequence.to_be_bytes());
    }
    for_each_record(file, |offset, content| {
        if content.len() == identity.size.bytes() {
            crc = crc32c::crc32c_append(crc, disk.read(offset >> identity.size.shift()).as_deref().unwrap_or_default());
        }
        Ok(())
    })?;
    Ok(crc)
}

/// Writes the content of the undo file at `path` back. Refuses a volume that has changed since.
/// An interrupted restore leaves the volume unmountable and can be repeated.
///
/// # Errors
/// `Undo` before any write; `File`, `Device`.
pub fn restore(path: &Path, device: &Arc<dyn BlockDevice>) -> Result<()> {
    let (mut file, geometry) = (File::open(path).map_err(Error::file("open the undo file"))?, device.geometry());
    let mut header = [[0; 8]; 2];
    if file.read_exact(header.as_flattened_mut()).is_err() || header[0] != *MAGIC {
        return Err(Error::Undo("it is not an undo file of fsck.lunfs"));
    }
    if header[1] != geometry.size_bytes.to_be_bytes() {
        return Err(Error::Undo("it belongs to a device of another size"));
    }
    let (mut is_saved, mut finished, mut superblock) = (false, None, Vec::new());
    for_each_record(&file, |offset, content| {
        match offset {
            SAVED => is_saved = true,
            FINISHED => finished = content.try_into().ok().map(u32::from_be_bytes),
            OFFSET_BYTES => superblock = content.to_vec(),
            _ => geometry.check(Operation::Write, offset, content.len() as u64)?,
        }
        Ok(())
    })?;
    if !is_saved || superblock.is_empty() {
        return Err(Error::Undo("it is incomplete; if its run was interrupted, that run repaired nothing"));
    }
    // No node can have mounted a volume whose superblock is still marked or destroyed.
    let identity = identify(device)?;
    let is_other_volume =
        Superblock::parse(&superblock).is_ok_and(|old| identity.raw.is_some_and(|it| it.uuid != old.uuid));
    let is_unfinished = (identity.is_being_repaired() || !identity.has_signature()) && !is_other_volume;
    if !is_unfinished && finished != Some(fingerprint(device, &file)?) {
        return Err(Error::Undo("the volume has changed since, or is another one; restoring would corrupt it"));
    }

    let write =
        |offset, content: &[u8]| block_on(device.write(offset, IoBuf::copied_from(content), Durability::Cached));
    write(OFFSET_BYTES, &marked(&superblock))?;
    block_on(device.flush())?;
    for_each_record(&file, |offset, content| {
        if ![SAVED, FINISHED, OFFSET_BYTES].contains(&offset) {
            write(offset, content)?;
        }
        Ok(())
    })?;
    block_on(device.flush())?;
    write(OFFSET_BYTES, &superblock)?;
    Ok(block_on(device.flush())?)
}
