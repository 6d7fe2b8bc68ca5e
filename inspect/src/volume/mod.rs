//! Reads the blocks of a volume directly from the device, without mounting it.

pub mod directory;
pub(crate) mod groups;
pub mod tree;

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::bail;
use block::device::{BlockDevice, IoBuf};
use fs_core::disk::blocks::{BlockImage, Blocks};
use fs_core::error::{CorruptKind, FsError};
use fs_core::format::block_size::BlockSize;
use fs_core::format::dinode::Dinode;
use fs_core::format::marker::{self, RawMarker};
use fs_core::format::meta::{self, BlockKind};
use fs_core::format::superblock::{self, Superblock};
use fs_core::types::addr::{BlockAddr, InodeNo};

/// Most reads of a block whose checksum is wrong. On a mounted volume, a read may have overlapped a write.
const READS_MAX: u32 = 4;
/// Most repeated reads in total, so that a badly corrupt volume does not cause long waits.
const REREADS_MAX: u32 = 50;
/// The pause before a repeated read.
const REREAD_PAUSE: Duration = Duration::from_millis(20);
/// Most problems that are recorded.
const PROBLEMS_MAX: usize = 1000;

/// The number of processors, for use as a thread count.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The blocks of a device, checked as the filesystem checks them, except that a wrong checksum is only recorded as a
/// problem: an operator who inspects a corrupt volume needs to see the content.
pub struct DeviceBlocks {
    device: Arc<dyn BlockDevice>,
    block_size: BlockSize,
    /// The number of blocks on the device.
    count: u64,
    problems: Mutex<Vec<String>>,
    /// The number of repeated reads that remain, for all blocks together.
    rereads: AtomicU32,
}

/// A volume as its superblock describes it.
pub struct Volume {
    pub blocks: DeviceBlocks,
    pub superblock: Superblock,
    pub marker: Option<RawMarker>,
}

impl Volume {
    /// Reads the superblock.
    pub async fn open(device: Arc<dyn BlockDevice>) -> anyhow::Result<Self> {
        let bytes = superblock_bytes(&*device).await?;
        let superblock = match Superblock::parse(&bytes) {
            Ok(superblock) => superblock,
            Err(error) => return Err(not_a_volume(&*device, error).await),
        };
        let marker = device.read(marker::OFFSET_BYTES, IoBuf::zeroed(marker::SIZE_BYTES)).await?;
        let marker = RawMarker::parse(&marker, superblock.uuid);
        let block_size = superblock.block_size;
        let count = device.geometry().size_bytes >> block_size.shift();
        let blocks =
            DeviceBlocks { device, block_size, count, problems: Mutex::default(), rereads: REREADS_MAX.into() };
        Ok(Self { blocks, superblock, marker })
    }

    /// Reads and checks a dinode.
    pub async fn dinode(&self, ino: InodeNo) -> Result<(Dinode, BlockImage), FsError> {
        let image = self.blocks.meta(ino.addr(), BlockKind::DINODE).await?;
        Ok((Dinode::parse(ino, &image, self.superblock.block_size)?, image))
    }

    /// Returns the problems recorded so far, and clears the list.
    pub fn take_problems(&self) -> Vec<String> {
        std::mem::take(&mut *self.blocks.problems.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The error for an invalid superblock. If the magic number is missing, it names the other signatures on the device.
async fn not_a_volume(device: &dyn BlockDevice, error: FsError) -> anyhow::Error {
    let is_other = matches!(error, FsError::Corrupt { kind: CorruptKind::BadMagic { .. }, .. });
    let names = if is_other { mkfs::signature::find(device).await.unwrap_or_default() } else { Vec::new() };
    let context = match (is_other, names.is_empty()) {
        (false, _) => "the superblock at byte 65536 is invalid".to_owned(),
        (true, true) => "not a lunfs or GFS2 volume (no superblock at byte 65536)".to_owned(),
        (true, false) => format!("not a lunfs or GFS2 volume (it contains {})", names.join(", ")),
    };
    anyhow::Error::from(error).context(context)
}

/// The sector of the superblock.
async fn superblock_bytes(device: &dyn BlockDevice) -> anyhow::Result<IoBuf> {
    let wanted = superblock::OFFSET_BYTES + BlockSize::MAX.bytes_u64();
    let size = device.geometry().size_bytes;
    if size < wanted {
        bail!("too small for a volume: {size} bytes, but the superblock is at byte {}", superblock::OFFSET_BYTES);
    }
    Ok(device.read(superblock::OFFSET_BYTES, IoBuf::zeroed(BlockSize::MAX.bytes())).await?)
}

impl DeviceBlocks {
    /// The number of blocks on the device.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The device.
    pub fn device(&self) -> &dyn BlockDevice {
        &*self.device
    }

    /// A shared handle to the device.
    pub fn shared_device(&self) -> Arc<dyn BlockDevice> {
        Arc::clone(&self.device)
    }

    /// Records a problem, unless it is already recorded or the list is full.
    pub fn note(&self, problem: impl std::fmt::Display) {
        let mut problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        let problem = problem.to_string();
        if problems.len() < PROBLEMS_MAX && !problems.contains(&problem) {
            problems.push(problem);
        }
    }

    /// Reads the block at `addr` without checking it.
    pub async fn raw(&self, addr: BlockAddr) -> Result<BlockImage, FsError> {
        if addr.0 >= self.count {
            return Err(CorruptKind::PointerRange { target: addr }.at(addr));
        }
        let sector = u64::from(self.device.geometry().logical_sector_bytes.max(1));
        let offset = addr.0 << self.block_size.shift();
        let len = self.block_size.bytes_u64();
        // A block may be smaller than a sector, if the volume was made for another device.
        let start = offset - offset % sector;
        let end = (offset + len).next_multiple_of(sector);
        let in_memory = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let sectors = self.device.read(start, IoBuf::zeroed(in_memory(end - start))).await?;
        let from = in_memory(offset - start);
        let block = sectors.get(from..from + self.block_size.bytes());
        block.map(Into::into).ok_or_else(|| CorruptKind::ShortBlock.at(addr))
    }

    /// Reads the block at `addr`, repeatedly while its checksum is wrong. Returns it with the result of the last
    /// verification.
    pub async fn verified(&self, addr: BlockAddr) -> Result<(BlockImage, Result<(), FsError>), FsError> {
        let mut image = self.raw(addr).await?;
        let mut verdict = meta::verify(addr, &image);
        for _ in 1..READS_MAX {
            let spend = |left: u32| left.checked_sub(1);
            if verdict.is_ok() || self.rereads.try_update(Relaxed, Relaxed, spend).is_err() {
                break;
            }
            tokio::time::sleep(REREAD_PAUSE).await;
            image = self.raw(addr).await?;
            verdict = meta::verify(addr, &image);
        }
        Ok((image, verdict))
    }
}

impl Blocks for DeviceBlocks {
    fn block_size(&self) -> BlockSize {
        self.block_size
    }

    async fn meta(&self, addr: BlockAddr, kind: BlockKind) -> Result<BlockImage, FsError> {
        let (image, verdict) = self.verified(addr).await?;
        meta::check(addr, &image, kind)?;
        if let Err(problem) = verdict {
            self.note(problem);
        }
        Ok(image)
    }

    async fn data(&self, addr: BlockAddr) -> Result<BlockImage, FsError> {
        self.raw(addr).await
    }
}
