//! A disk with a volatile write cache: a power cut loses some or all of the unflushed writes.

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use parking_lot::Mutex;

use super::ForkDisk;
use crate::Rng;

/// Reads see all writes; [`VolatileDisk::after_power_cut`] sees those that were made durable.
pub struct VolatileDisk {
    now: ForkDisk,
    /// As of the last flush.
    flushed: ForkDisk,
    /// The writes since the last flush, oldest first.
    since: Mutex<Vec<Write>>,
}

struct Write {
    offset_bytes: u64,
    data: Vec<u8>,
    durable: bool,
}

impl VolatileDisk {
    /// A disk that starts as a copy of `disk`, with an empty cache.
    pub fn new(disk: &ForkDisk) -> Self {
        Self { now: disk.fork(), flushed: disk.fork(), since: Mutex::default() }
    }

    /// The content after a power cut that loses every write that is not durable.
    pub fn after_power_cut(&self) -> ForkDisk {
        self.after(|| false)
    }

    /// The content after a power cut that loses a random half of the writes that are not durable.
    pub fn after_some_power_cut(&self, rng: &mut Rng) -> ForkDisk {
        self.after(|| rng.one_in(2))
    }

    /// The content after a power cut right after the last flush, so without later durable writes.
    pub fn at_last_flush(&self) -> ForkDisk {
        self.flushed.fork()
    }

    fn after(&self, mut is_kept: impl FnMut() -> bool) -> ForkDisk {
        let disk = self.flushed.fork();
        for write in self.since.lock().iter() {
            if write.durable || is_kept() {
                disk.poke(write.offset_bytes, &write.data);
            }
        }
        disk
    }
}

impl BlockDevice for VolatileDisk {
    fn geometry(&self) -> Geometry {
        self.now.geometry()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.now.read(offset_bytes, buf)
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        let durable = durability == Durability::Durable;
        self.since.lock().push(Write { offset_bytes, data: data.to_vec(), durable });
        self.now.write(offset_bytes, data, durability)
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        for write in self.since.lock().drain(..) {
            self.flushed.poke(write.offset_bytes, &write.data);
        }
        self.now.flush()
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.now.discard(offset_bytes, len_bytes)
    }
}
