//! The image file: a header, frames, and an end frame. Integers are big-endian.
//!
//! | Part | Content |
//! | --- | --- |
//! | Header | `LUNFSIMG`, version (u32), block size (u32), device size in bytes (u64), CRC (u32) |
//! | Frame | Kind (u32), payload length (u32), payload as a raw DEFLATE stream, CRC (u32) |
//! | Kind 1, blocks | Repeated: block number (u64), block |
//! | Kind 2, cluster area | Offset on the device in bytes (u64), pointer sector, area |
//! | Kind 3, end | Nothing |
//!
//! Each CRC is the CRC-32C of all earlier bytes of the file except CRCs, so it also detects a missing or moved frame.

use std::io::{self, ErrorKind, Read, Write};

use cluster::area::Extent;
use fs_core::format::block_size::BlockSize;
use fs_core::format::superblock;
use fs_core::types::addr::BlockAddr;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;

const MAGIC: [u8; 8] = *b"LUNFSIMG";
const VERSION: u32 = 1;
const BLOCKS: u32 = 1;
const AREA: u32 = 2;
const END: u32 = 3;
/// Size of the cluster area's pointer sector.
pub(super) const POINTER_SECTOR_BYTES: usize = 4096;
/// The writer ends a frame of blocks at this size.
const FRAME_BYTES: usize = 1 << 20;
/// Largest payload, compressed or not. The large cluster area fits.
const PAYLOAD_BYTES_MAX: usize = 5 << 20;
/// The fastest level that searches for matches beyond the last occurrence.
const COMPRESSION_LEVEL: u8 = 2;

/// The device that an image was saved from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub block_size: BlockSize,
    pub size_bytes: u64,
}

/// A cluster area and the sector of its pointer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AreaCopy {
    pub(super) offset_bytes: u64,
    pub(super) pointer: Vec<u8>,
    pub(super) bytes: Vec<u8>,
}

/// A validated frame: all of it lies on the device.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Blocks(Vec<(BlockAddr, Vec<u8>)>),
    Area(AreaCopy),
}

/// Why an image cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImageError {
    #[error("not a lunfs metadata image; `lunfs image save` creates one")]
    NotAnImage,
    #[error("unsupported image format version {0}; upgrade lunfs")]
    Version(u32),
    #[error("the image is truncated; copy or save it again")]
    Truncated,
    #[error("the image is corrupt ({0}); copy or save it again")]
    Corrupt(&'static str),
    #[error("cannot read the image")]
    Io(#[source] io::Error),
}

/// Writes an image.
pub(super) struct ImageWriter<W> {
    out: W,
    crc: u32,
    written_bytes: u64,
    /// The payload of the next frame of blocks.
    pending: Vec<u8>,
}

impl<W: Write> ImageWriter<W> {
    pub(super) fn new(out: W, header: Header) -> io::Result<Self> {
        let mut writer = Self { out, crc: 0, written_bytes: 0, pending: Vec::new() };
        let block_bytes = header.block_size.bytes_u32();
        let size_bytes = header.size_bytes;
        writer.part(&[&MAGIC, &VERSION.to_be_bytes(), &block_bytes.to_be_bytes(), &size_bytes.to_be_bytes()])?;
        Ok(writer)
    }

    pub(super) fn block(&mut self, addr: BlockAddr, block: &[u8]) -> io::Result<()> {
        self.pending.extend_from_slice(&addr.0.to_be_bytes());
        self.pending.extend_from_slice(block);
        if self.pending.len() >= FRAME_BYTES { self.end_blocks() } else { Ok(()) }
    }

    pub(super) fn area(&mut self, area: &AreaCopy) -> io::Result<()> {
        self.end_blocks()?;
        self.frame(AREA, &[&area.offset_bytes.to_be_bytes()[..], &area.pointer, &area.bytes].concat())
    }

    /// Ends the image and returns its size in bytes.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.end_blocks()?;
        self.frame(END, &[])?;
        self.out.flush()?;
        Ok(self.written_bytes)
    }

    fn end_blocks(&mut self) -> io::Result<()> {
        let payload = std::mem::take(&mut self.pending);
        if payload.is_empty() { Ok(()) } else { self.frame(BLOCKS, &payload) }
    }

    fn frame(&mut self, kind: u32, payload: &[u8]) -> io::Result<()> {
        let packed = compress_to_vec(payload, COMPRESSION_LEVEL);
        let len = u32::try_from(packed.len()).map_err(io::Error::other)?;
        self.part(&[&kind.to_be_bytes(), &len.to_be_bytes(), &packed])
    }

    /// Writes `fields` and their CRC.
    fn part(&mut self, fields: &[&[u8]]) -> io::Result<()> {
        let mut bytes = fields.concat();
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        bytes.extend_from_slice(&self.crc.to_be_bytes());
        self.written_bytes += bytes.len() as u64;
        self.out.write_all(&bytes)
    }
}

/// Reads and validates an image. Holds one frame in memory.
pub(super) struct ImageReader<R> {
    input: Checksummed<R>,
    header: Header,
}

impl<R: Read> ImageReader<R> {
    pub(super) fn new(input: R) -> Result<Self, ImageError> {
        let mut input = Checksummed { input, crc: 0 };
        match input.array() {
            Ok(MAGIC) => {}
            Ok(_) | Err(ImageError::Truncated) => return Err(ImageError::NotAnImage),
            Err(error) => return Err(error),
        }
        let version = u32::from_be_bytes(input.array()?);
        if version != VERSION {
            return Err(ImageError::Version(version));
        }
        let block_bytes = u32::from_be_bytes(input.array()?);
        let size_bytes = u64::from_be_bytes(input.array()?);
        input.verify()?;
        let block_size = BlockSize::new(block_bytes).ok_or(ImageError::Corrupt("invalid block size"))?;
        let sizes = superblock::OFFSET_BYTES + BlockSize::MAX.bytes_u64()..=i64::MAX.unsigned_abs();
        if !sizes.contains(&size_bytes) {
            return Err(ImageError::Corrupt("invalid device size"));
        }
        Ok(Self { input, header: Header { block_size, size_bytes } })
    }

    pub(super) const fn header(&self) -> Header {
        self.header
    }

    /// The next frame; `None` at the valid end of the image.
    pub(super) fn next(&mut self) -> Result<Option<Frame>, ImageError> {
        let kind = u32::from_be_bytes(self.input.array()?);
        let len = u32::from_be_bytes(self.input.array()?);
        let len = usize::try_from(len).ok().filter(|len| *len <= PAYLOAD_BYTES_MAX);
        let mut packed = vec![0; len.ok_or(ImageError::Corrupt("frame too long"))?];
        self.input.fill(&mut packed)?;
        self.input.verify()?;
        let payload = decompress_to_vec_with_limit(&packed, PAYLOAD_BYTES_MAX);
        let payload = payload.map_err(|_| ImageError::Corrupt("invalid compressed data"))?;
        match kind {
            BLOCKS => self.blocks(&payload).map(Some).ok_or(ImageError::Corrupt("invalid list of blocks")),
            AREA => self.area(&payload).map(Some).ok_or(ImageError::Corrupt("invalid cluster area")),
            END => match self.input.array::<1>() {
                Err(ImageError::Truncated) => Ok(None),
                Err(error) => Err(error),
                Ok(_) => Err(ImageError::Corrupt("data after the end")),
            },
            _ => Err(ImageError::Corrupt("unknown frame type")),
        }
    }

    fn blocks(&self, payload: &[u8]) -> Option<Frame> {
        let Header { block_size, size_bytes } = self.header;
        let block = |record: &[u8]| {
            let (number, block) = record.split_first_chunk()?;
            let number = u64::from_be_bytes(*number);
            let is_valid = block.len() == block_size.bytes() && number < size_bytes >> block_size.shift();
            is_valid.then(|| (BlockAddr(number), block.to_vec()))
        };
        payload.chunks(8 + block_size.bytes()).map(block).collect::<Option<_>>().map(Frame::Blocks)
    }

    fn area(&self, payload: &[u8]) -> Option<Frame> {
        let (offset, rest) = payload.split_first_chunk()?;
        let (pointer, bytes) = rest.split_at_checked(POINTER_SECTOR_BYTES)?;
        let extent = Extent { offset_bytes: u64::from_be_bytes(*offset), len_bytes: bytes.len() as u64 };
        extent.layout(self.header.size_bytes).filter(|layout| layout.len == extent.len_bytes)?;
        let offset_bytes = extent.offset_bytes;
        Some(Frame::Area(AreaCopy { offset_bytes, pointer: pointer.to_vec(), bytes: bytes.to_vec() }))
    }
}

/// An input with the CRC of the bytes read so far.
struct Checksummed<R> {
    input: R,
    crc: u32,
}

impl<R: Read> Checksummed<R> {
    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), ImageError> {
        self.input.read_exact(bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => ImageError::Truncated,
            _ => ImageError::Io(error),
        })?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        Ok(())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], ImageError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).map(|()| bytes)
    }

    /// Reads a CRC and compares it.
    fn verify(&mut self) -> Result<(), ImageError> {
        let computed = self.crc;
        let stored = u32::from_be_bytes(self.array()?);
        self.crc = computed;
        if stored == computed { Ok(()) } else { Err(ImageError::Corrupt("checksum mismatch")) }
    }
}

#[cfg(test)]
#[path = "container_test.rs"]
mod tests;
