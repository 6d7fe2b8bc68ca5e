//! Validates an image, and writes it to a device.

use std::io::Read;

use block::device::{BlockDevice, DeviceError, Durability, IoBuf};
use cluster::area;
use cluster::area::pointer::POINTER_BYTES;
use fs_core::format::superblock::Superblock;
use fs_core::types::addr::BlockAddr;

use super::container::{Frame, Header, ImageReader};

/// Reads a whole image.
pub fn validate(image: impl Read) -> anyhow::Result<Header> {
    let mut reader = ImageReader::new(image)?;
    while reader.next()?.is_some() {}
    Ok(reader.header())
}

/// Writes an image to `device`. With `is_blank`, the device reads as zeroes and stays sparse.
pub async fn write(image: impl Read, device: &dyn BlockDevice, is_blank: bool) -> anyhow::Result<()> {
    let mut reader = ImageReader::new(image)?;
    let block_size = reader.header().block_size;
    while let Some(frame) = reader.next()? {
        match frame {
            Frame::Area(mut copy) => {
                area::copy::detach(&mut copy.bytes, &mut copy.pointer, None, area::random_key());
                put(device, copy.offset_bytes, IoBuf::copied_from(&copy.bytes)).await?;
                put(device, POINTER_BYTES, IoBuf::copied_from(&copy.pointer)).await?;
            }
            Frame::Blocks(mut blocks) => {
                blocks.retain(|(_, block)| !is_blank || block.iter().any(|byte| *byte != 0));
                for run in blocks.chunk_by(|(addr, _), (next, _)| BlockAddr(addr.0 + 1) == *next) {
                    let Some((first, _)) = run.first() else { continue };
                    if run.iter().any(|(addr, _)| *addr == Superblock::addr(block_size)) {
                        device.flush().await?;
                    }
                    let mut bytes = IoBuf::with_capacity(run.len() * block_size.bytes());
                    for (_, block) in run.iter() {
                        bytes.extend_from_slice(block);
                    }
                    put(device, first.0 << block_size.shift(), bytes).await?;
                }
            }
        }
    }
    Ok(device.flush().await?)
}

async fn put(device: &dyn BlockDevice, offset_bytes: u64, bytes: IoBuf) -> Result<(), DeviceError> {
    device.write(offset_bytes, bytes, Durability::Cached).await.map(drop)
}
