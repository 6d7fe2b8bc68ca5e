//! A block device that buffers all writes, and reads every other block from the device below it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use fs_core::format::block_size::BlockSize;
use parking_lot::RwLock;
use support::spill::SpillFile;

use crate::error::{Error, Result};

/// Written blocks beyond this many bytes go to an encrypted temporary file.
const MEMORY_BYTES: usize = if cfg!(test) { 8 << 10 } else { 64 << 20 };

/// A copy-on-write view of the device `base`. Requests must be aligned to the block size.
pub(crate) struct Overlay {
    base: Arc<dyn BlockDevice>,
    geometry: Geometry,
    size: BlockSize,
    store: RwLock<Store>,
}

#[derive(Default)]
struct Store {
    /// For each written block, its offset in the concatenation of `memory` and `spill`.
    offsets: BTreeMap<u64, usize>,
    memory: Vec<u8>,
    spill: Option<SpillFile>,
}

impl Store {
    fn get(&self, offset: usize, block: &mut [u8]) -> io::Result<()> {
        match (self.memory.get(offset..offset + block.len()), &self.spill) {
            (Some(bytes), _) => block.copy_from_slice(bytes),
            (None, Some(file)) => block.copy_from_slice(&file.read(record_offset(offset, block), block.len())?),
            (None, None) => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
        Ok(())
    }

    fn put(&mut self, addr: u64, block: &[u8]) -> io::Result<()> {
        let end = self.offsets.len() * block.len();
        let offset = self.offsets.get(&addr).copied().unwrap_or(end);
        if let Some(bytes) = self.memory.get_mut(offset..offset + block.len()) {
            bytes.copy_from_slice(block);
        } else if offset < MEMORY_BYTES {
            self.memory.extend_from_slice(block);
        } else {
            let file = self.spill.take().map_or_else(|| SpillFile::new(tempfile::tempfile()?), Ok)?;
            self.spill.insert(file).write(record_offset(offset, block), block)?;
        }
        self.offsets.insert(addr, offset);
        Ok(())
    }
}

/// Where the spill file has the `block` whose offset in the store is `offset`.
const fn record_offset(offset: usize, block: &[u8]) -> u64 {
    ((offset - MEMORY_BYTES) / block.len() * SpillFile::record_bytes(block.len())) as u64
}

impl Overlay {
    pub(crate) fn new(base: Arc<dyn BlockDevice>, size: BlockSize) -> Arc<Self> {
        let geometry = Geometry { read_only: false, discards: false, ..base.geometry() };
        Arc::new(Self { base, geometry, size, store: RwLock::default() })
    }

    pub(crate) const fn size(&self) -> BlockSize {
        self.size
    }

    /// The addresses of the written blocks, in ascending order.
    pub(crate) fn addrs(&self) -> Vec<u64> {
        self.store.read().offsets.keys().copied().collect()
    }

    pub(crate) fn contains(&self, addr: u64) -> bool {
        self.store.read().offsets.contains_key(&addr)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.store.read().offsets.is_empty()
    }

    /// The block at `addr`, which must have been written.
    pub(crate) fn get(&self, addr: u64) -> Result<Vec<u8>> {
        let store = self.store.read();
        let mut block = vec![0; self.size.bytes()];
        let offset = store.offsets.get(&addr).ok_or_else(|| io::ErrorKind::NotFound.into());
        offset.and_then(|offset| store.get(*offset, &mut block)).map_err(Error::file("read the pending repair"))?;
        Ok(block)
    }

    /// Stores whole blocks from `addr` on.
    pub(crate) fn put(&self, addr: u64, blocks: &[u8]) -> Result<()> {
        self.put_blocks(addr, blocks).map_err(Error::file("buffer the repair in a temporary file; set TMPDIR"))
    }

    fn put_blocks(&self, addr: u64, blocks: &[u8]) -> io::Result<()> {
        let mut store = self.store.write();
        (addr..).zip(blocks.chunks_exact(self.size.bytes())).try_for_each(|(addr, block)| store.put(addr, block))
    }

    /// Takes over the writes of `other`.
    pub(crate) fn absorb(&self, other: &Self) -> Result<()> {
        other.addrs().into_iter().try_for_each(|addr| self.put(addr, &other.get(addr)?))
    }
}

impl BlockDevice for Overlay {
    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn read(&self, offset_bytes: u64, mut buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let shift = self.size.shift();
            let len_bytes = buf.len() as u64;
            self.geometry.check(Operation::Read, offset_bytes, len_bytes)?;
            let blocks = offset_bytes >> shift..(offset_bytes + len_bytes) >> shift;
            if self.store.read().offsets.range(blocks.clone()).next().is_none() {
                return self.base.read(offset_bytes, buf).await;
            }
            // A written block may replace an unreadable one, so only the unwritten blocks are read from `base`.
            let written: Vec<(u64, bool)> = blocks.clone().map(|addr| (addr, self.contains(addr))).collect();
            let mut rest = &mut buf[..];
            for run in written.chunk_by(|a, b| a.1 == b.1) {
                let (part, later) = rest.split_at_mut(run.len() << shift);
                if let [(addr, false), ..] = run {
                    part.copy_from_slice(&self.base.read(addr << shift, IoBuf::zeroed(part.len())).await?);
                }
                rest = later;
            }
            let store = self.store.read();
            for (addr, block) in blocks.zip(buf.chunks_exact_mut(self.size.bytes())) {
                let read = store.offsets.get(&addr).map_or(Ok(()), |offset| store.get(*offset, block));
                read.map_err(|source| DeviceError::Io { operation: Operation::Read, offset_bytes, len_bytes, source })?;
            }
            drop(store);
            Ok(buf)
        })
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, _durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let operation = Operation::Write;
            let len_bytes = data.len() as u64;
            let in_blocks = Geometry { logical_sector_bytes: self.size.bytes_u32(), ..self.geometry };
            in_blocks.check(operation, offset_bytes, len_bytes)?;
            let stored = self.put_blocks(offset_bytes >> self.size.shift(), &data);
            stored.map_err(|source| DeviceError::Io { operation, offset_bytes, len_bytes, source })?;
            Ok(data)
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn discard(&self, _offset_bytes: u64, _len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}

#[cfg(test)]
mod tests {
    use block::mem::MemDevice;
    use pollster::block_on;

    use super::*;

    #[test]
    fn reads_merge_base_memory_and_spill_file_and_the_base_stays_unchanged() {
        let base = Arc::new(MemDevice::new(64 << 10));
        block_on(base.write(0, IoBuf::copied_from(&[0xee; 64 << 10]), Durability::Cached)).unwrap();
        let overlay = Overlay::new(base.clone(), BlockSize::MIN);
        for value in [0, 100] {
            (0..64_u8).rev().for_each(|n| overlay.put(u64::from(n) * 2, &[n + value; 512]).unwrap());
        }
        assert!(overlay.store.read().spill.is_some());
        let expected: Vec<u8> = (0..64).flat_map(|n| [[n + 100; 512], [0xee; 512]].concat()).collect();
        assert!(*block_on(overlay.read(0, IoBuf::zeroed(64 << 10))).unwrap() == *expected);
        assert!(block_on(base.read(0, IoBuf::zeroed(64 << 10))).unwrap().iter().all(|byte| *byte == 0xee));
    }
}
