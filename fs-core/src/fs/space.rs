//! Provides the operations that manage disk space: fallocate, grow, trim and `copy_file_range`.

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::ops;
use crate::ops::allocate::ShouldContinue;
use crate::ops::copy::FilePosition;
use crate::ops::device_size::Unreported;
use crate::types::Statfs;
use crate::types::{Allocation, Caller, Capabilities, InodeNo};
use crate::watch::changes::Part;

impl Fs {
    /// The statfs counters as this node last knew them. Unlike [`Fs::statfs`], this never waits.
    pub fn known_statfs(&self) -> Statfs {
        let counts = self.volume.counts();
        let number = |count: i64| u64::try_from(count).unwrap_or(0);
        Statfs {
            block_size_bytes: self.volume.block_size().bytes_u32(),
            blocks_total: number(counts.total),
            blocks_free: number(counts.free),
            inodes_used: number(counts.dinodes),
            name_max_bytes: 255,
        }
    }

    /// The label at the time of the mount, or as this node has last set it.
    pub fn known_label(&self) -> String {
        self.volume.label.lock().clone()
    }

    /// fallocate(2): applies `how` to `len_bytes` from `offset_bytes` on. Calls `should_continue` between steps.
    ///
    /// # Errors
    /// As [`ops::allocate::fallocate`].
    pub fn fallocate<'a>(
        &'a self,
        ino: InodeNo,
        offset_bytes: u64,
        len_bytes: u64,
        how: Allocation,
        caller: Caller,
        should_continue: ShouldContinue<'a>,
    ) -> OpFuture<'a, ()> {
        Box::pin(async move {
            let end = offset_bytes.checked_add(len_bytes).ok_or(FsError::TooLarge)?;
            let _changing = self.begin_change([(ino, Part::Bytes(offset_bytes..end))]).await?;
            let allocate =
                || ops::allocate::fallocate(&self.volume, ino, offset_bytes..end, how, caller, should_continue);
            self.checked(self.retry_and_sync(allocate).await).await
        })
    }

    /// Creates the immutable, contiguous file `name` in the root directory. Returns the aligned device offset of
    /// `len_bytes` of zeroes in it, or `None` if no free extent is large enough.
    ///
    /// # Errors
    /// As `ops::contiguous::make`.
    pub fn create_contiguous<'a>(&'a self, name: &'a [u8], len_bytes: u64) -> OpFuture<'a, Option<u64>> {
        Box::pin(async move {
            let _permit = self.volume.gate.pass().await?;
            self.checked(ops::contiguous::make(&self.volume, name, len_bytes).await).await
        })
    }

    /// Grows the volume to the size of its device, for all nodes. Returns the added capacity in bytes.
    ///
    /// # Errors
    /// As [`ops::grow::grow`].
    pub fn grow(&self, unreported: Unreported) -> OpFuture<'_, u64> {
        Box::pin(async move {
            let blocks = self.checked(ops::grow::grow(&self.volume, unreported).await).await?;
            Ok(blocks.saturating_mul(self.volume.block_size().bytes_u64()))
        })
    }

    /// Discards the free ranges of at least `min_bytes` within `len_bytes` of the device from `start_bytes` on. Returns
    /// the number of bytes discarded. Calls `should_continue` between steps.
    ///
    /// # Errors
    /// As [`ops::trim::trim`].
    pub fn trim<'a>(
        &'a self,
        start_bytes: u64,
        len_bytes: u64,
        min_bytes: u64,
        capabilities: Capabilities,
        should_continue: ShouldContinue<'a>,
    ) -> OpFuture<'a, u64> {
        let range = start_bytes..start_bytes.saturating_add(len_bytes);
        Box::pin(async move {
            self.checked(ops::trim::trim(&self.volume, range, min_bytes, capabilities, should_continue).await).await
        })
    }

    /// copy_file_range(2): copies up to `len_bytes` from `source` to `target`, and returns the number of bytes copied.
    /// The copy is short if the source ends or if it would take long. Calls `should_continue` between steps.
    ///
    /// # Errors
    /// As [`ops::copy::copy`].
    pub fn copy_range<'a>(
        &'a self,
        source: FilePosition,
        target: FilePosition,
        len_bytes: u64,
        caller: Caller,
        should_continue: ShouldContinue<'a>,
    ) -> OpFuture<'a, u64> {
        Box::pin(async move {
            let _changing = self.begin_change([(target.ino, Part::range(target.offset, len_bytes))]).await?;
            self.run_change(|| ops::copy::copy(&self.volume, source, target, len_bytes, caller, should_continue)).await
        })
    }
}
