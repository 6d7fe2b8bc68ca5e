//! Decides whether a device holds a volume, and finds its block size and UUID without relying on the superblock.

use std::sync::Arc;

use block::device::{BlockDevice, IoBuf};
use cluster::area::Area;
use fs_core::format::block_size::BlockSize;
use fs_core::format::dinode::{Dinode, RawDinode};
use fs_core::format::log::RawLogHeader;
use fs_core::format::marker::{self, RawMarker};
use fs_core::format::meta::{self, BlockKind};
use fs_core::format::superblock::{self, FORMAT_MAX, MULTIHOST_FORMAT, RawInum, RawSuperblock};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::FileKind;
use pollster::block_on;
use zerocopy::FromBytes;

use super::SEARCH_BYTES;
use super::groups::described_by;
use crate::error::{Error, Result};
use crate::salvage::inode::Link;

const SIZES: [u32; 4] = [4096, 2048, 1024, 512];
/// Unit of the search for metadata, in bytes.
const CHUNK_BYTES: u64 = 1 << 20;
/// The search for the block size ends when a size has this many votes. A dinode or log header that records its own
/// address casts one vote.
const VOTES_MIN: u32 = 8;
/// The votes that a resource group header casts if it is valid at its address. Fewer votes than this do not identify a
/// volume.
const GROUP_VOTES: u32 = 4;
/// Bytes that hold a block of any size.
const SECTOR_BYTES: usize = 4096;
/// Replaces the prefix `lock_` of the lock protocol during a repair, which keeps lunfs and the kernel from mounting.
pub(crate) const REPAIR_PREFIX: &[u8; 5] = b"fsck_";
/// The lock protocols of lunfs and the kernel, and the one that `lunfs release` sets while it works.
const PROTOCOLS: [&str; 4] = [superblock::LOCK_PROTOCOL, "lock_dlm", "lock_nolock", "lock_changing"];

/// The basic properties of a volume.
#[derive(Debug, Clone)]
pub struct Identity {
    pub(crate) size: BlockSize,
    /// The superblock, unless it is destroyed. Single fields may be corrupt.
    pub(crate) raw: Option<RawSuperblock>,
    pub(crate) uuid: Option<[u8; 16]>,
    /// The marker, if it is valid for `uuid`.
    pub(crate) marker: Option<RawMarker>,
    /// The marker sector starts with the marker's magic number.
    pub(crate) has_marker: bool,
}

impl Identity {
    /// Whether the superblock has its magic number. Without it, the device may have been reformatted.
    #[must_use]
    pub(crate) fn has_signature(&self) -> bool {
        self.raw.is_some_and(|raw| raw.meta.magic.get() == meta::MAGIC)
    }

    /// Whether the volume is set up for a cluster of kernel GFS2 nodes, whose mounts leave no heartbeat on the disk.
    #[must_use]
    pub fn is_kernel_cluster(&self) -> bool {
        self.protocol().is_some_and(|protocol| protocol == "lock_dlm")
    }

    /// Whether the volume has the lock protocol of lunfs, or may have had it before its superblock was corrupted.
    #[must_use]
    pub fn is_lunfs(&self) -> bool {
        self.protocol().is_none_or(|protocol| protocol == superblock::LOCK_PROTOCOL)
    }

    pub(crate) fn is_being_repaired(&self) -> bool {
        self.raw.is_some_and(|raw| raw.lock_proto.starts_with(REPAIR_PREFIX))
    }

    /// The lock protocol, without the mark of a repair. `None` if it is lost, or if lunfs wrote the volume last and the
    /// field names no protocol.
    pub(crate) fn protocol(&self) -> Option<String> {
        let field = self.raw?.lock_proto;
        let name = field.split(|byte| *byte == 0).next()?;
        let name = name.strip_prefix(REPAIR_PREFIX).map_or_else(|| name.to_vec(), |rest| [b"lock_", rest].concat());
        let name = String::from_utf8_lossy(&name).into_owned();
        (self.marker.is_none() || PROTOCOLS.contains(&name.as_str())).then_some(name)
    }

    /// The filesystem format; the newest if the field is corrupt.
    pub(crate) fn format(&self) -> u32 {
        self.raw.and_then(|raw| raw.format()).map_or(FORMAT_MAX, |(format, _)| format)
    }

    pub(crate) fn master(&self) -> Option<Link> {
        self.raw.map(|raw| directory(raw.master_dir))
    }

    pub(crate) fn root(&self) -> Option<Link> {
        self.raw.map(|raw| directory(raw.root_dir))
    }
}

fn directory(inum: RawInum) -> Link {
    Link { addr: inum.addr.get(), formal: inum.formal.get(), kind: Some(FileKind::Directory) }
}

/// Identifies the volume on `device`. Without a superblock, this searches the first 2.25 GiB for other metadata.
///
/// # Errors
/// `NoVolume`; `Undecided` for a format that may be newer than this release; `Device`.
pub fn identify(device: &Arc<dyn BlockDevice>) -> Result<Identity> {
    let geometry = device.geometry();
    if geometry.size_bytes < superblock::OFFSET_BYTES + SECTOR_BYTES as u64 {
        return Err(Error::NoVolume);
    }
    let read = |offset| block_on(device.read(offset, IoBuf::zeroed(SECTOR_BYTES)));
    let sector = read(superblock::OFFSET_BYTES);
    let raw = sector.as_ref().ok().and_then(|bytes| RawSuperblock::read_from_prefix(bytes).ok());
    let raw = raw.map(|(raw, _)| raw).filter(is_recognizable);
    let has_top = |size: &BlockSize| {
        raw.iter().flat_map(|raw| [raw.master_dir, raw.root_dir]).any(|inum| {
            let offset = inum.addr.get().checked_mul(size.bytes_u64());
            let block = offset.and_then(|at| block_on(device.read(at, IoBuf::zeroed(size.bytes()))).ok());
            block.is_some_and(|block| is_dinode(inum.addr.get(), &block))
        })
    };
    let recorded = raw.and_then(|raw| BlockSize::new(raw.block_size.get()));
    let size = recorded.into_iter().chain(sizes()).find(has_top);
    let Some(size) = size.or_else(|| search(&**device)).or(recorded) else {
        return Err(sector.err().map_or(Error::NoVolume, Error::Device));
    };
    if size.bytes_u32() < geometry.logical_sector_bytes {
        return Err(Error::Undecided(format!(
            "its blocks of {} bytes are smaller than the device's sectors; copy it to a device with smaller sectors",
            size.bytes()
        )));
    }

    let marker_sector = read(marker::OFFSET_BYTES).map(|bytes| bytes.to_vec()).unwrap_or_default();
    let marker_uuid = RawMarker::read_from_prefix(&marker_sector).ok().map(|(marker, _)| marker.uuid);
    let marker_uuid = marker_uuid.filter(|uuid| RawMarker::parse(&marker_sector, *uuid).is_some());
    let area_uuid = block_on(Area::open(Arc::clone(device), &[])).ok().map(|area| area.header().seal.cluster);
    // Two checksummed records outvote the superblock, which has no checksum.
    let agreed = marker_uuid.filter(|_| marker_uuid == area_uuid);
    let uuid = agreed.or(raw.map(|raw| raw.uuid)).or(marker_uuid).or(area_uuid);
    let marker = uuid.and_then(|uuid| RawMarker::parse(&marker_sector, uuid));

    // A valid marker shows that this format family wrote the volume last, so an unknown number is corruption.
    let format = raw.filter(|raw| raw.format().is_none()).map_or(FORMAT_MAX, |raw| raw.fs_format.get());
    if marker.is_none() && (FORMAT_MAX + 1..MULTIHOST_FORMAT).contains(&format) {
        return Err(Error::Undecided(format!("its format, {format}, may be newer than this release; upgrade lunfs")));
    }
    Ok(Identity { size, raw, uuid, marker, has_marker: marker_sector.starts_with(&marker::MAGIC) })
}

/// Whether at least three of the four constant fields of a superblock are right.
fn is_recognizable(raw: &RawSuperblock) -> bool {
    let constants = [
        raw.meta.magic.get() == meta::MAGIC,
        raw.meta.kind.get() == BlockKind::SUPERBLOCK.0,
        raw.meta.format.get() == BlockKind::SUPERBLOCK.format(),
        raw.multihost_format.get() == MULTIHOST_FORMAT,
    ];
    constants.into_iter().filter(|is_right| *is_right).count() >= 3
}

fn is_dinode(addr: u64, block: &[u8]) -> bool {
    InodeNo::new(addr).is_some_and(|ino| Dinode::decode(ino, block).is_ok())
}

/// The block size with which most blocks near the start of the device record their own address. One dinode is not
/// enough: with a wrong size, the image of a dinode in a journal can appear to lie at the address that it records.
fn search(device: &dyn BlockDevice) -> Option<BlockSize> {
    let end = device.geometry().size_bytes.min(SEARCH_BYTES);
    let mut votes = [0; SIZES.len()];
    for start in (0..end.div_ceil(CHUNK_BYTES)).map(|chunk| chunk * CHUNK_BYTES) {
        let len = usize::try_from(CHUNK_BYTES.min(end - start)).ok()?;
        let Ok(chunk) = block_on(device.read(start, IoBuf::zeroed(len))) else { continue };
        for (size, votes) in sizes().zip(&mut votes) {
            let blocks = (start / size.bytes_u64()..).zip(chunk.chunks_exact(size.bytes()));
            *votes += blocks.map(|(addr, block)| vote(size, addr, block)).sum::<u32>();
        }
        if votes.iter().any(|votes| *votes >= VOTES_MIN) {
            break;
        }
    }
    sizes().zip(votes).filter(|(_, votes)| *votes >= GROUP_VOTES).max_by_key(|(_, votes)| *votes).map(|(size, _)| size)
}

fn sizes() -> impl Iterator<Item = BlockSize> {
    SIZES.into_iter().filter_map(BlockSize::new)
}

fn vote(size: BlockSize, addr: u64, block: &[u8]) -> u32 {
    if described_by(size, addr, block).is_some() {
        GROUP_VOTES
    } else {
        u32::from(recorded_address(block) == Some(addr))
    }
}

/// The address that a dinode or a log header records for itself.
fn recorded_address(sector: &[u8]) -> Option<u64> {
    match BlockKind(meta::header(sector)?.kind.get()) {
        BlockKind::DINODE => Some(RawDinode::ref_from_prefix(sector).ok()?.0.num.addr.get()),
        BlockKind::LOG_HEADER => Some(RawLogHeader::ref_from_prefix(sector).ok()?.0.addr.get()),
        _ => None,
    }
}
