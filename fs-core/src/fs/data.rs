//! Provides the operations that read and write the data of a file.

use futures_util::TryFutureExt;

use super::{Fs, OpFuture, ReadData};
use crate::ops;
use crate::ops::data::{PageUse, ReadKind, WriteRequest, Written};
use crate::types::fast::boxed;
use crate::types::{Caller, InodeNo, SeekTarget, WriteFlags};
use crate::volume::atime::Atime;

impl Fs {
    /// # Errors
    /// As [`ops::data::read`].
    pub fn read(&self, ino: InodeNo, offset_bytes: u64, len_bytes: u32) -> OpFuture<'_, ReadData> {
        self.read_with(ino, offset_bytes, len_bytes, ReadKind::Uncached, Atime::Update)
    }

    /// As [`Fs::read`], for a page cache that keeps the data until it is invalidated.
    ///
    /// # Errors
    /// As [`ops::data::read`].
    pub fn read_pages(
        &self,
        ino: InodeNo,
        offset_bytes: u64,
        len_bytes: u32,
        usage: PageUse,
    ) -> OpFuture<'_, ReadData> {
        boxed(move || async move {
            self.checked(ops::data::read_pages(&self.volume, ino, offset_bytes, len_bytes, usage).await).await
        })
    }

    /// Returns the number of bytes written. [`ops::data::write`] says when a write is short.
    ///
    /// # Errors
    /// As [`ops::data::write`].
    pub fn write(
        &self,
        ino: InodeNo,
        offset_bytes: u64,
        data: Vec<u8>,
        flags: WriteFlags,
        caller: Caller,
    ) -> OpFuture<'_, u32> {
        let request = WriteRequest { ino, flags, caller, is_cached: false };
        Box::pin(self.write_as(request, offset_bytes, data).map_ok(|written| written.len))
    }

    /// As [`Fs::write`], with the resulting size.
    ///
    /// # Errors
    /// As [`ops::data::write`].
    pub fn write_as(&self, request: WriteRequest, offset_bytes: u64, data: Vec<u8>) -> OpFuture<'_, Written> {
        boxed(move || async move {
            let WriteRequest { ino, flags, caller, is_cached } = request;
            if flags.from_cache && !is_cached {
                return self.write_back(ino, offset_bytes, data, flags).await;
            }
            let _changing = self.begin_write(ino, offset_bytes, data.len(), flags).await?;
            let ship = || self.ship_write(ino, (offset_bytes, &data), flags, caller);
            if !is_cached && let Some(shipped) = self.try_shipping(ino, ship).await {
                return self.checked(shipped).await;
            }
            if is_cached && tracing::enabled!(tracing::Level::DEBUG) && self.may_ship(ino) {
                tracing::debug!(inode = %ino, call = %"write", reason = "it goes through the page cache", "not shipped");
            }
            self.run_change(|| ops::data::write(&self.volume, request, offset_bytes, &data)).await
        })
    }

    /// As [`Fs::write`], for the writeback of a page cache. It never extends the file, because the cache may not know
    /// the size.
    ///
    /// # Errors
    /// As [`ops::data::write`].
    pub fn write_back(
        &self,
        ino: InodeNo,
        offset_bytes: u64,
        data: Vec<u8>,
        flags: WriteFlags,
    ) -> OpFuture<'_, Written> {
        boxed(move || async move {
            let flags = WriteFlags { from_cache: true, ..flags };
            let _changing = self.begin_write(ino, offset_bytes, data.len(), flags).await?;
            let request = WriteRequest { ino, flags, caller: Caller::default(), is_cached: false };
            let write = || ops::data::write(&self.volume, request, offset_bytes, &data);
            // There is no lease check: the reply reveals no data, and the kernel must be able to drop its dirty pages
            // after the lease has expired.
            let _permit = self.volume.gate.pass().await?;
            // The kernel sends one page at a time. A node that peers may be about to evict therefore does not commit
            // here: the host commits after the whole writeback.
            let is_batched = !self.volume.is_synchronous();
            let written =
                if is_batched { self.with_contention_retry(write).await } else { self.retry_and_sync(write).await };
            self.handle_error(&written);
            written
        })
    }

    /// # Errors
    /// As [`ops::data::seek`].
    pub fn seek(&self, ino: InodeNo, offset_bytes: u64, target: SeekTarget) -> OpFuture<'_, u64> {
        boxed(move || async move { self.checked(ops::data::seek(&self.volume, ino, offset_bytes, target).await).await })
    }

    /// The offset on the device of the file's byte at `offset_bytes`, if that byte has a fixed location.
    ///
    /// # Errors
    /// As `ops::data::device_offset`.
    pub fn device_offset(&self, ino: InodeNo, offset_bytes: u64) -> OpFuture<'_, Option<u64>> {
        boxed(move || async move {
            self.checked(ops::data::device_offset(&self.volume, ino, offset_bytes, false).await).await
        })
    }

    /// As [`Fs::device_offset`], also for data that is written through the journal. Only reports may use it.
    pub fn location_of_data(&self, ino: InodeNo, offset_bytes: u64) -> OpFuture<'_, Option<u64>> {
        boxed(move || async move {
            self.checked(ops::data::device_offset(&self.volume, ino, offset_bytes, true).await).await
        })
    }
}
