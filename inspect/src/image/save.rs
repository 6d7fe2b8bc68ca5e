//! Writes the image of a volume.

use std::io::Write;
use std::sync::Arc;

use anyhow::Context;
use block::device::{BlockDevice, IoBuf};
use cluster::area::pointer::POINTER_BYTES;
use cluster::area::{self, Extent};
use fs_core::check::read::Reader;
use fs_core::format::marker;
use fs_core::format::superblock::Superblock;
use fs_core::types::addr::BlockAddr;

use super::container::{AreaCopy, Header, ImageWriter, POINTER_SECTOR_BYTES};
use super::scrub::Scrubber;
use super::select::{Selection, Use};
use crate::cluster_area;
use crate::volume::Volume;

/// Blocks that are read at once.
const BATCH_BLOCKS: usize = 512;

/// The result of saving an image.
#[derive(Debug)]
pub struct Saved {
    pub blocks: u64,
    /// Blocks that could not be read and were saved as zeroes.
    pub unreadable: u64,
    pub image_bytes: u64,
}

/// Writes the image of the volume on `device` to `out`.
pub async fn save(device: Arc<dyn BlockDevice>, out: impl Write, is_live: bool) -> anyhow::Result<Saved> {
    const WRITE_FAILED: &str = "cannot write the image";
    let volume = Volume::open(Arc::clone(&device)).await?;
    let block_size = volume.superblock.block_size;
    let block_count = volume.blocks.count();
    let Selection { blocks, system } = Selection::of(&volume, is_live).await?;
    let header = Header { block_size, size_bytes: device.geometry().size_bytes };
    let mut writer = ImageWriter::new(out, header).context(WRITE_FAILED)?;
    let mut area_bytes = 0..0;
    if let Some(area) = read_area(&device, &volume).await.context("cannot read the cluster area")? {
        area_bytes = area.offset_bytes..area.offset_bytes + area.bytes.len() as u64;
        writer.area(&area).context(WRITE_FAILED)?;
    }
    let superblock = Superblock::addr(block_size);
    let is_volume_block = |addr: BlockAddr| {
        addr > superblock && addr.0 < block_count && !area_bytes.contains(&(addr.0 << block_size.shift()))
    };
    // The superblock comes last, so that an interrupted restore leaves no volume.
    let last = [(BlockAddr(marker::OFFSET_BYTES >> block_size.shift()), Use::Marker), (superblock, Use::Metadata)];
    let mut blocks = blocks.into_iter().filter(|(addr, _)| is_volume_block(*addr)).chain(last).peekable();

    let reader = Reader::new(device, block_size);
    let scrubber = Scrubber { block_count, system: &system };
    let zeroes = vec![0; block_size.bytes()];
    let mut count = 0;
    let mut unreadable = 0;
    while blocks.peek().is_some() {
        let (addrs, uses): (Vec<BlockAddr>, Vec<Use>) = blocks.by_ref().take(BATCH_BLOCKS).unzip();
        for ((addr, used_as), image) in addrs.iter().zip(uses).zip(reader.many(&addrs).await) {
            count += 1;
            unreadable += u64::from(image.is_none());
            let block = scrubber.scrub(*addr, image.as_deref().unwrap_or(&zeroes), used_as);
            writer.block(*addr, &block).context(WRITE_FAILED)?;
        }
    }
    Ok(Saved { blocks: count, unreadable, image_bytes: writer.finish().context(WRITE_FAILED)? })
}

/// The cluster area, sealed with a key of zeroes.
async fn read_area(device: &Arc<dyn BlockDevice>, volume: &Volume) -> anyhow::Result<Option<AreaCopy>> {
    let extent = match (cluster_area::find(device).await, volume.marker) {
        (Ok(area), _) => area.extent(),
        // Both headers are corrupt.
        (Err(_), Some(marker)) => {
            Extent { offset_bytes: marker.area_offset_bytes.get(), len_bytes: marker.area_len_bytes.get() }
        }
        (Err(_), None) => return Ok(None),
    };
    let Some(layout) = extent.layout(device.geometry().size_bytes) else { return Ok(None) };
    let mut bytes = device.read(extent.offset_bytes, IoBuf::zeroed(usize::try_from(layout.len)?)).await?.to_vec();
    let mut pointer = device.read(POINTER_BYTES, IoBuf::zeroed(POINTER_SECTOR_BYTES)).await?.to_vec();
    area::copy::detach(&mut bytes, &mut pointer, None, [0; 32]);
    Ok(Some(AreaCopy { offset_bytes: extent.offset_bytes, pointer, bytes }))
}
