//! A disk with bad sectors.

use std::collections::BTreeSet;

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use parking_lot::Mutex;

use super::ForkDisk;

/// A read that covers a bad byte fails until that byte has been written.
pub struct ScratchedDisk {
    /// The content.
    pub disk: ForkDisk,
    /// The offsets of the bad bytes.
    pub bad: Mutex<BTreeSet<u64>>,
}

impl ScratchedDisk {
    /// `disk` with bad bytes at these offsets.
    pub fn new(disk: ForkDisk, bad: impl IntoIterator<Item = u64>) -> Self {
        Self { disk, bad: Mutex::new(bad.into_iter().collect()) }
    }
}

impl BlockDevice for ScratchedDisk {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }
    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        let len_bytes = buf.len() as u64;
        if self.bad.lock().range(offset_bytes..offset_bytes + len_bytes).next().is_none() {
            return self.disk.read(offset_bytes, buf);
        }
        let source = std::io::Error::from_raw_os_error(5);
        Box::pin(async move { Err(DeviceError::Io { operation: Operation::Read, offset_bytes, len_bytes, source }) })
    }
    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        self.bad.lock().retain(|bad| !(offset_bytes..offset_bytes + data.len() as u64).contains(bad));
        self.disk.write(offset_bytes, data, durability)
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        self.disk.flush()
    }
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.disk.discard(offset_bytes, len_bytes)
    }
}
