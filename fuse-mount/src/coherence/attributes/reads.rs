//! Delays page cache READs whose end contradicts the kernel's `i_size`, because a peer has resized the file.
//!
//! The daemon reads and refreshes `i_size` with *probes*: statx(2) calls on its own mount.

use std::sync::Arc;
use std::time::Duration;

use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fuse::{Errno, FuseNodeId, Requester};

use crate::coherence::cache::KernelCache;
use crate::coherence::kernel::Action;
use crate::coherence::timeouts::READ_MAX;

/// If the kernel discards this many sizes, over at least this time, a local resize is in progress. That resize may be
/// waiting for the read.
const DISCARDS_MAX: (u32, Duration) = (8, Duration::from_millis(100));

impl KernelCache {
    pub(in super::super) fn note_read(&self, node: FuseNodeId, end: u64) {
        self.with_attributes(node, |cached| cached.read_end = cached.read_end.max(end));
    }

    /// Records a truncation to `size`. Returns whether the kernel may already hold that size, and cached data beyond
    /// it.
    pub(in super::super) fn note_truncation(&self, node: FuseNodeId, size: u64) -> bool {
        self.with_attributes(node, |cached| {
            std::mem::replace(&mut cached.read_end, size) > size && cached.size.may_be(size)
        }) == Some(true)
    }

    /// Handles a page cache READ that ends early, at `end`. Returns when `i_size` is no larger than the file. Otherwise
    /// a process would read zeroes beyond EOF: the kernel fills the rest of the pages with zeroes, and does not lower
    /// `i_size` itself if the inode was invalidated during the read. Zeroes are correct where the file has grown since,
    /// because a write to those pages waits for the read.
    ///
    /// Returns false if a local resize keeps `i_size` too large, and the READ must wait for that.
    ///
    /// # Errors
    /// As [`KernelCache::delay_read`].
    pub(in super::super) async fn short_read(
        self: &Arc<Self>,
        requester: &Requester,
        fs: &Fs,
        ino: InodeNo,
        end: u64,
    ) -> Result<bool, Errno> {
        let node = FuseNodeId(ino.get());
        let may_be_stale = self.with_attributes(node, |cached| {
            cached.size.short_read(end);
            cached.latest = None;
            !cached.size.is_settled()
        });
        if may_be_stale != Some(true) || mutant!(SkipShortRead) {
            return Ok(true);
        }
        if self.delay_read(requester, fs, ino, end, |i_size, size| i_size > size).await? {
            return Ok(true);
        }
        if self.serves_read_call(requester).await && !mutant!(ReadZeroesBesideResize) {
            return Ok(false);
        }
        // An error would kill a page fault with SIGBUS, and a mapping shows zeroes beyond EOF anyway.
        self.invalidate_tail(node, end);
        Ok(true)
    }

    async fn serves_read_call(&self, requester: &Requester) -> bool {
        let Some(kernel) = self.kernel() else { return false };
        kernel.is_in_read(requester.thread).await
    }

    /// Refreshes `i_size` for as long as it `contradicts` both the `end` of a read and the size of the file. Returns
    /// false if a local resize prevents that.
    ///
    /// # Errors
    /// `EINTR` if the probes stall. The error unlocks the pages; the kernel then repeats a readahead, and the process a
    /// read.
    pub(in super::super) async fn delay_read(
        &self,
        requester: &Requester,
        fs: &Fs,
        ino: InodeNo,
        end: u64,
        contradicts: impl Fn(u64, u64) -> bool,
    ) -> Result<bool, Errno> {
        let node = FuseNodeId(ino.get());
        self.with_attributes(node, |cached| cached.latest = None);
        let kernel_size =
            async || Ok::<_, Errno>(self.probe(requester, node, Action::Nothing).await?.map_or(end, |it| it.0.size));
        if !contradicts(kernel_size().await?, end) {
            return Ok(true);
        }
        // A refresh that changes the size then blocks on this read's locked pages, so a second probe watches for the
        // change.
        let refresh = async {
            let mut discards = 0;
            let until = self.now() + DISCARDS_MAX.1;
            while self.probe_from(requester, kernel_size().await?, node, Action::Refresh).await?.is_some() {
                discards += 1;
                if discards >= DISCARDS_MAX.0 && self.now() >= until && !mutant!(FailReadBesideResize) {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        let watch = async {
            while let i_size = kernel_size().await?
                && contradicts(i_size, end)
                && contradicts(i_size, fs.getattr(ino).await?.size_bytes)
            {}
            Ok(true)
        };
        tokio::select! {
            biased;
            result = watch => result,
            result = refresh => result,
            () = self.clock.sleep(READ_MAX) => {
                tracing::warn!(inode = node.0, "a READ has waited in vain for the kernel's file size; it gets EINTR");
                Err(Errno::INTR)
            }
        }
    }
}
