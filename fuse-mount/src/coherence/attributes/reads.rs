//! READs whose end contradicts the kernel's `i_size`.

use std::sync::Arc;
use std::time::Duration;

use fs_core::addr::InodeNo;
use fs_core::fs::Fs;

use crate::coherence::cache::KernelCache;
use crate::coherence::kernel::Action;
use crate::kernel::{Errno, NodeId};

/// A kernel that discards this many sizes over this time has a local resize in progress, which may wait for a read.
const DISCARDS_MAX: (u32, Duration) = (8, Duration::from_millis(100));
/// A read that waits longer for the size to change is itself in the way.
const READ_MAX: Duration = Duration::from_secs(1);

impl KernelCache {
    pub(in super::super) fn note_read(&self, node: NodeId, end: u64) {
        self.with_held(node, |held| held.read_end = held.read_end.max(end));
    }

    /// The file was truncated to `size`. Returns whether the kernel may hold that size already, and data beyond it.
    pub(in super::super) fn note_cut(&self, node: NodeId, size: u64) -> bool {
        self.with_held(node, |held| std::mem::replace(&mut held.read_end, size) > size && held.size.may_be(size))
            == Some(true)
    }

    /// A page cache read ends early, at `end`. Returns when `i_size` is no larger than the file: the kernel fills the
    /// pages with zeroes, and does not lower `i_size` itself if the inode was invalidated during the read. Zeroes are
    /// right where the file has grown since, because a write to those pages waits for the read.
    ///
    /// # Errors
    /// As [`KernelCache::hold_read`].
    pub(in super::super) async fn short_read(self: &Arc<Self>, fs: &Fs, ino: InodeNo, end: u64) -> Result<(), Errno> {
        let node = NodeId(ino.get());
        let is_in_doubt = self.with_held(node, |held| {
            held.size.short_read(end);
            held.latest = None;
            !held.size.is_settled()
        });
        if is_in_doubt != Some(true) || mutant!(SkipShortRead) {
            return Ok(());
        }
        if !self.hold_read(fs, ino, end, |held, size| held > size).await? {
            // As on a local filesystem, a read beside a resize can return zeroes in place of the end of the file.
            self.invalidate_tail(node, end);
        }
        Ok(())
    }

    /// Refreshes `i_size` for as long as it `contradicts` both the `end` of a read and the size of the file. Returns
    /// false if a local resize prevents that.
    ///
    /// # Errors
    /// `EINTR` if the probes stall, which frees the pages. The kernel repeats a readahead, and the process a read.
    pub(in super::super) async fn hold_read(
        &self,
        fs: &Fs,
        ino: InodeNo,
        end: u64,
        contradicts: impl Fn(u64, u64) -> bool,
    ) -> Result<bool, Errno> {
        let node = NodeId(ino.get());
        self.with_held(node, |held| held.latest = None);
        let held_size = async || Ok::<_, Errno>(self.probe(node, Action::Nothing).await?.map_or(end, |it| it.0.size));
        if !contradicts(held_size().await?, end) {
            return Ok(true);
        }
        // A refresh that changes the size then waits for this read's pages, so a second probe has to watch.
        let refresh = async {
            let (mut discards, until) = (0, self.now() + DISCARDS_MAX.1);
            while self.probe_from(held_size().await?, node, Action::Refresh).await?.is_some() {
                discards += 1;
                if discards >= DISCARDS_MAX.0 && self.now() >= until && !mutant!(FailReadBesideResize) {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        let watch = async {
            while let held = held_size().await?
                && contradicts(held, end)
                && contradicts(held, fs.getattr(ino).await?.size_bytes)
            {}
            Ok(true)
        };
        tokio::select! {
            biased;
            result = watch => result,
            result = refresh => result,
            () = self.clock.sleep(READ_MAX) => Err(Errno::INTR),
        }
    }
}
