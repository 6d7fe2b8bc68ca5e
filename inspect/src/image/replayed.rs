//! A read-only view of a volume as it would be after journal replay. Like an image, it lacks a record without a header.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use fs_core::disk::blocks::Blocks;
use fs_core::format::block_size::BlockSize;
use fs_core::format::meta;
use fs_core::format::superblock::Superblock;
use fs_core::journal::chain::Bounds;
use fs_core::journal::head;
use fs_core::journal::recover::Recovery;
use fs_core::types::addr::BlockAddr;
use fs_core::types::attr::Timestamp;

use crate::volume::Volume;

/// Redirects reads of logged blocks to their images in the journals.
pub(super) struct Replayed {
    device: Arc<dyn BlockDevice>,
    block_size: BlockSize,
    /// By home block: the journal block with its image, and whether the magic number is escaped.
    images: BTreeMap<BlockAddr, (BlockAddr, bool)>,
}

impl Replayed {
    /// Scans the dirty journals. A journal that recovery would reject is left out.
    pub(super) async fn new(volume: &Volume) -> Self {
        let device = volume.blocks.shared_device();
        let block_size = volume.blocks.block_size();
        let mut replayed = Self { device, block_size, images: BTreeMap::new() };
        for jid in volume.journal_numbers().await.unwrap_or(0..0) {
            // The checker reports why a journal is rejected.
            let _ = replayed.add(volume, jid).await;
        }
        replayed
    }

    async fn add(&mut self, volume: &Volume, jid: u64) -> anyhow::Result<()> {
        let (journal, _) = volume.journal_map(jid).await?;
        let head = head::find(&*self.device, &journal).await?;
        if head.header.is_clean() {
            return Ok(());
        }
        let first = BlockAddr(Superblock::addr(self.block_size).0 + 1);
        let recovery = Recovery {
            device: &*self.device,
            journal: &journal,
            bounds: Bounds { first, end: BlockAddr(volume.blocks.count()) },
            checksums_hold: false,
            writer_jid: 0,
            now: Timestamp::default(),
        };
        let log = recovery.inspect(head).await?;
        for (home, image) in &log.plan().images {
            let addr = journal.addr(journal.advance(head.header.tail, image.at));
            self.images.extend(addr.map(|addr| (*home, (addr, image.escaped))));
        }
        Ok(())
    }

    /// Whether replay would write nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.images.is_empty()
    }

    /// The journal block that replay would copy to `home`.
    pub(super) fn image_of(&self, home: BlockAddr) -> Option<BlockAddr> {
        self.images.get(&home).map(|(addr, _)| *addr)
    }
}

impl BlockDevice for Replayed {
    fn geometry(&self) -> Geometry {
        // A sector size of at least one block makes readers request whole blocks.
        let geometry = self.device.geometry();
        let logical_sector_bytes = geometry.logical_sector_bytes.max(self.block_size.bytes_u32());
        Geometry { logical_sector_bytes, read_only: true, ..geometry }
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let mut buf = self.device.read(offset_bytes, buf).await?;
            let shift = self.block_size.shift();
            let len = self.block_size.bytes();
            for (home, block) in (offset_bytes >> shift..).zip(buf.chunks_exact_mut(len)) {
                let Some((addr, escaped)) = self.images.get(&BlockAddr(home)) else { continue };
                block.copy_from_slice(&self.device.read(addr.0 << shift, IoBuf::zeroed(len)).await?);
                if let Some(magic) = block.first_chunk_mut().filter(|_| *escaped) {
                    *magic = meta::MAGIC.to_be_bytes();
                }
            }
            Ok(buf)
        })
    }

    fn write(&self, offset_bytes: u64, _: IoBuf, _: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move { Err(DeviceError::ReadOnly { operation: Operation::Write, offset_bytes }) })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn discard(&self, offset_bytes: u64, _: u64) -> IoFuture<'_, ()> {
        Box::pin(async move { Err(DeviceError::ReadOnly { operation: Operation::Discard, offset_bytes }) })
    }
}
