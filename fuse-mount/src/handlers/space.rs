//! Handlers for STATFS, BMAP, FALLOCATE and COPY_FILE_RANGE.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fs_core::fs::Fs;
use fs_core::ops::copy::FilePosition;
use fs_core::types::attr::{Allocation, Caller};
use fuse::{Errno, FuseNodeId, Interruption, Requester, SpaceService, StatfsReply};

use super::Handlers;
use crate::bounded;
use crate::coherence::CallKind;

/// Limits one copy on a shared mount. The kernel accepts no new size while a copy extends a file, so stat(2) of that
/// file waits for the end of the call.
const SHARED_COPY_MAX_BYTES: u64 = 64 << 20;

impl SpaceService for Handlers {
    /// STATFS, with the limit and usage of the directory quota that covers `node`. It does not hang while the volume is
    /// blocked: if current figures take too long, it returns the last known ones.
    async fn statfs(&self, node: FuseNodeId) -> Result<StatfsReply, Errno> {
        let ino = self.inode(node)?;
        let query = |fs: Arc<Fs>| async move { Ok((fs.statfs().await?, fs.directory_account(ino).await?)) };
        let found = bounded::run(&self.fs, query).await?;
        let (statfs, quota) = found.unwrap_or_else(|| (self.fs.known_statfs(), None));
        let (blocks_total, blocks_free) = quota.map_or((statfs.blocks_total, statfs.blocks_free), |quota| {
            (quota.limit_blocks, quota.limit_blocks.saturating_sub(quota.used_blocks))
        });
        Ok(StatfsReply {
            block_size_bytes: statfs.block_size_bytes,
            blocks_total,
            blocks_free,
            blocks_available: blocks_free.min(statfs.blocks_free),
            inodes_total: statfs.inodes_used.saturating_add(statfs.blocks_free),
            inodes_free: statfs.blocks_free,
            name_max_bytes: statfs.name_max_bytes,
        })
    }

    /// BMAP. The kernel gets a hole where it must not write to the device, because ENOSYS would also end the requests
    /// of filefrag(8).
    async fn bmap(&self, requester: &Requester, node: FuseNodeId, offset_bytes: u64) -> Result<Option<u64>, Errno> {
        let ino = self.inode(node)?;
        if fuse::caller::is_in_fibmap(requester.thread) {
            return Ok(self.fs.location_of_data(ino, offset_bytes).await?);
        }
        if self.refuses_bmap.load(Ordering::Relaxed) {
            return Ok(None);
        }
        Ok(self.fs.device_offset(ino, offset_bytes).await?)
    }

    /// FALLOCATE.
    async fn fallocate(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        len_bytes: u64,
        how: Allocation,
        caller: Caller,
        interruption: Interruption,
    ) -> Result<(), Errno> {
        let should_continue = move || !interruption.is_final();
        let end = offset_bytes.saturating_add(len_bytes);
        let (ino, call) = (self.inode(node)?, (CallKind::Allocate, end));
        let overwrite = self.coherence.begin_overwrite(requester, node, call, Some(offset_bytes..end)).await;
        let done = self.fs.fallocate(ino, offset_bytes, len_bytes, how, caller, &should_continue).await;
        overwrite.finish_by_reading(requester, ino, done.is_ok().then_some(end)).await;
        if done.is_err() {
            // The operation may have been partly done, but the kernel assumes that nothing has changed.
            self.coherence.invalidate_attributes(node);
        }
        done.map_err(Errno::from)
    }

    /// COPY_FILE_RANGE. `source` and `target` are each an inode and an offset. Returns the number of bytes copied.
    async fn copy_file_range(
        &self,
        requester: &Requester,
        source: (FuseNodeId, u64),
        target: (FuseNodeId, u64),
        len_bytes: u64,
        caller: Caller,
        interruption: Interruption,
    ) -> Result<u64, Errno> {
        let len_bytes = if self.coherence.mode.is_shared() { len_bytes.min(SHARED_COPY_MAX_BYTES) } else { len_bytes };
        // Taken before the check, because the kernel has written back the range also if the copy is refused.
        let _lock = self.coherence.hold_inode_lock(target.0);
        self.check_page_alignment(target, len_bytes).await?;
        let end = target.1.saturating_add(len_bytes);
        let position = |(node, offset)| self.inode(node).map(|ino| FilePosition { ino, offset });
        let (from, to, call) = (position(source)?, position(target)?, (CallKind::Write, end));
        let overwrite = self.coherence.begin_overwrite(requester, target.0, call, Some(target.1..end)).await;
        let copied = self.fs.copy_range(from, to, len_bytes, caller, &move || !interruption.is_final()).await?;
        if copied > 0 {
            overwrite.finish(requester, target.1 + copied, target.1 + copied).await;
        }
        Ok(copied)
    }
}

impl Handlers {
    /// Refuses a copy that begins inside a page of the target, or ends inside one before EOF. The kernel drops each
    /// page that a copy has touched without writing it back, which would lose stores to the rest of that page. After
    /// the refusal, the kernel copies by reading and writing.
    async fn check_page_alignment(&self, (node, offset): (FuseNodeId, u64), len_bytes: u64) -> Result<(), Errno> {
        let page_bytes = rustix::param::page_size() as u64;
        let end = offset.saturating_add(len_bytes);
        let size_bytes = self.fs.getattr(self.inode(node)?).await?.size_bytes;
        let is_whole = offset.is_multiple_of(page_bytes) && (end.is_multiple_of(page_bytes) || end >= size_bytes);
        if is_whole { Ok(()) } else { Err(Errno::OPNOTSUPP) }
    }
}
