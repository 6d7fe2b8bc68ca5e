//! A disk whose reads are not ready at once.

use std::sync::Arc;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};

use super::ForkDisk;

/// Lets other tasks run before each read.
pub struct YieldingDisk(pub Arc<ForkDisk>);

impl BlockDevice for YieldingDisk {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }
    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            self.0.read(offset_bytes, buf).await
        })
    }
    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        self.0.write(offset_bytes, data, durability)
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        self.0.flush()
    }
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.0.discard(offset_bytes, len_bytes)
    }
}
