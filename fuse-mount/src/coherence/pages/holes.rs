//! Gives a program SIGBUS for a hole of its mapping that the volume has no free space for.
//!
//! FUSE reports no first store to a page. The writeback would fail later, and a program that calls no msync(2) would
//! exit with its output lost. So on a nearly full volume, each hole that a READ puts into a mappable page counts as
//! used. The kernel does not say whether a fault loads or stores, so a load can get SIGBUS too.

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::SeekTarget;
use fuse::{Errno, FuseNodeId, Requester};

use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::file::File;

/// With more free space, nothing is counted. The kernel lets a FUSE mount keep far less than this dirty.
const NEARLY_FULL_BYTES: u64 = 256 << 20;

impl Coherence {
    /// Counts the holes in the `data` that a READ is about to put into writable pages.
    ///
    /// # Errors
    /// `ENOSPC` for a page fault whose holes do not fit.
    pub(super) async fn reserve_holes(
        &self,
        requester: &Requester,
        cache: &KernelCache,
        ino: InodeNo,
        (offset, data): (u64, &[u8]),
    ) -> Result<(), Errno> {
        let (node, page_bytes) = (FuseNodeId(ino.get()), rustix::param::page_size());
        let zeroes = data.chunks(page_bytes).filter(|page| page.iter().all(|byte| *byte == 0)).count() * page_bytes;
        if zeroes == 0 || !cache.file(node, File::has_mappers) {
            return Ok(());
        }
        let statfs = self.fs.known_statfs();
        let free = statfs.blocks_free.saturating_mul(statfs.block_size_bytes.into());
        // Zeroes that are on the disk need no space.
        let end = offset + data.len() as u64;
        if free >= NEARLY_FULL_BYTES || !self.fs.seek(ino, offset, SeekTarget::Hole).await.is_ok_and(|hole| hole < end)
        {
            return Ok(());
        }
        let needed = cache.file(node, File::hole_bytes) + zeroes as u64;
        // The indirect blocks take less than a sixteenth, even with the smallest block size.
        if needed + needed / 16 > free
            && let Some(kernel) = cache.kernel()
            && kernel.is_in_fault(requester.thread).await
        {
            tracing::debug!(inode = node.0, offset, reason = "its hole does not fit on the volume", "READ refused");
            return Err(Errno(libc::ENOSPC));
        }
        cache.with_file(node, |file| file.add_holes(zeroes as u64));
        Ok(())
    }
}
