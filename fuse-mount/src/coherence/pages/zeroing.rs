//! Prevents the zeroes that the kernel writes into cached pages beyond `i_size` from reaching the disk.
//!
//! The kernel assumes that a folio has no data beyond `i_size`. It zeroes that part in writeback, and in a call that
//! raises `i_size`, from the size that the call has read under the inode lock. Data gets there in two ways:
//! * A READ returns a peer's append that `i_size` does not include yet. Its reply waits until `i_size` is current and
//!   such calls have ended. If one of them waits for the READ, the pages are *exposed* until their invalidation, and
//!   their writeback is compared with the file. A zero that replaces the file's data may come from the kernel or from a
//!   store, so that writeback fails with EIO.
//! * A write-through extends the file. Its folio is invalidated first, and `zeroed_writes` checks its data. If the
//!   write cannot wait for that invalidation, a writeback that has zeroes in place of all its data fails too.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fs_core::fs::Fs;
use fs_core::ops::data::PageUse;
use fs_core::types::addr::InodeNo;
use fuse::{Errno, FuseNodeId, Requester};

use super::STUCK_AFTER;
use super::ranges::{overlap, pages_of};
use crate::coherence::cache::KernelCache;
use crate::coherence::kernel::Action;
use crate::coherence::timeouts::{READ_MAX, YIELD_MAX};

/// How long a READ waits for a probe that does not block, on an overloaded machine.
const SLOW_PROBE_MAX: Duration = Duration::from_secs(5);

/// Compares `data`, which begins at a page boundary, with the `stored` bytes from index `zeroable` on. In each page
/// where a zero has replaced a stored byte, that whole part is reset to the stored bytes. Returns false if there is
/// such a page.
fn keep_stored(data: &mut [u8], stored: &[u8], zeroable: usize, page_bytes: usize) -> bool {
    let mut is_complete = true;
    for (index, (page, stored)) in data.chunks_mut(page_bytes).zip(stored.chunks(page_bytes)).enumerate() {
        let part = zeroable.saturating_sub(index * page_bytes)..page.len().min(stored.len());
        if let Some((new, old)) = page.get_mut(part.clone()).zip(stored.get(part))
            && new.iter().zip(old).any(|(new, old)| *new == 0 && *old != 0)
        {
            new.copy_from_slice(old);
            is_complete = false;
        }
    }
    is_complete
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

impl KernelCache {
    /// Called before a READ fills writable pages with `data`. Waits until the kernel will not zero that data, or else
    /// marks the pages as exposed.
    ///
    /// # Errors
    /// As [`KernelCache::delay_read`].
    pub(super) async fn prepare_writable_read(
        self: &Arc<Self>,
        requester: &Requester,
        fs: &Fs,
        ino: InodeNo,
        (offset, data): (u64, &[u8]),
        may_write_through: bool,
    ) -> Result<(), Errno> {
        let node = FuseNodeId(ino.get());
        let below = |end| self.with_attributes(node, |cached| cached.size.sizes_below(end)).unwrap_or_default();
        if self.with_attributes(node, |cached| cached.size.exact()) == Some(None)
            && let Some((found, _)) = self.probe(requester, node, Action::Nothing).await?
        {
            self.with_attributes(node, |cached| cached.size.note_former(found.size));
        }
        if below(offset + data.len() as u64).is_empty() || mutant!(KeepStaleTail) {
            return Ok(());
        }
        let end = data.iter().rposition(|byte| *byte != 0).map_or(0, |last| offset + last as u64 + 1);
        if below(end).is_empty() {
            return Ok(());
        }
        // Do not wait during the invalidation of a stale tail, which withholds the size until these pages are dropped
        // again. An earlier refresh may be waiting to zero them, so `i_size` must not grow beside that either.
        let earlier = self.refreshes(node);
        // A direct write waits for this READ, in the daemon and again after its reply. Linux 7.3 ignores the size of a
        // refresh until that write has ended.
        let writer_limit = self.now() + if self.has_mappers(node) { READ_MAX / 2 } else { STUCK_AFTER };
        let has_pending_write = || self.with_attributes(node, |cached| cached.size.has_pending_write()) == Some(true);
        let blocks_writer = || self.now() >= writer_limit && has_pending_write();
        let must_grow =
            |i_size, size| i_size < size && !self.has_stale_tail(node) && earlier.have_ended() && !blocks_writer();
        self.delay_read(requester, fs, ino, end, must_grow).await?;
        let version = self.with_attributes(node, |cached| cached.size.version()).unwrap_or(0);
        let Some((found, _)) = self.probe(requester, node, Action::Nothing).await? else { return Ok(()) };
        // A local truncation can begin during any of these waits, and then waits for this READ. It rules out the
        // earlier sizes, and the data that it has removed needs no guard.
        let kept_end = || self.with_attributes(node, |cached| cached.read_end().min(end)).unwrap_or(end);
        let size = if found.size < kept_end() {
            Some(found.size)
        } else if below(kept_end()).is_empty() {
            return Ok(());
        } else {
            self.await_resize(requester, node, may_write_through, found.size).await?
        };
        let end = kept_end();
        match size {
            Some(size) if size >= end => {
                _ = self.with_attributes(node, |cached| cached.size.drop_former(version, size))
            }
            _ => self.expose(node, size.into_iter().chain(below(end)).collect()),
        }
        Ok(())
    }

    /// Whether a mapping may store to the file. Only then can an exposure make a writeback fail.
    fn has_mappers(&self, node: FuseNodeId) -> bool {
        self.file_matches(node, |file| file.mappers > 0)
    }

    /// Waits until no call acts on an `i_size` from before `size`, and returns the current one. `None`: the holder of
    /// the inode lock may be waiting for the running READ.
    async fn await_resize(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        may_write_through: bool,
        size: u64,
    ) -> Result<Option<u64>, Errno> {
        let pending = || self.with_attributes(node, |cached| cached.size.pending()).flatten();
        let update = pending();
        // Only a write-through zeroes pages before it has sent a request.
        if update.is_none() && !may_write_through {
            return Ok(Some(size));
        }
        let Some(probe) = self.new_probe(requester, 0, node, Action::PassInodeLock, None) else {
            return Ok(Some(size));
        };
        // A probe that is merely slow proves nothing, and an exposure would make later stores of zeroes fail.
        let is_stuck = async {
            self.clock.sleep(if self.has_mappers(node) { YIELD_MAX } else { STUCK_AFTER }).await;
            if !mutant!(ExposeAfterSlowProbe) {
                self.clock.timeout(SLOW_PROBE_MAX, self.until_blocked(&probe)).await;
            }
        };
        // A call that waits for its reply holds the inode lock, and reads `i_size` again afterwards.
        let is_served = async {
            while pending().is_none_or(|(_, has_reply)| has_reply) {
                self.clock.sleep(STUCK_AFTER).await;
            }
        };
        let found = tokio::select! {
            biased;
            () = is_served => self.probe(requester, node, Action::Nothing).await?,
            found = self.run_probe(Arc::clone(&probe)) => found?.inspect(|_| {
                self.with_attributes(node, |cached| update.map(|(id, _)| cached.size.note_inode_unlocked(id)));
            }),
            () = is_stuck => return Ok(None),
        };
        Ok(Some(found.map_or(size, |(found, _)| found.size)))
    }

    /// Marks the pages from the smallest of `sizes` on as exposed, and invalidates them once the inode lock is free.
    fn expose(self: &Arc<Self>, node: FuseNodeId, sizes: Vec<u64>) {
        let Some(first) = sizes.iter().min().copied().filter(|_| !mutant!(TrustExposedPages)) else { return };
        tracing::debug!(inode = node.0, ?sizes, "the kernel may zero cached data");
        self.with_file(node, |file| {
            file.exposures += 1;
            file.zeroable = Some(file.zeroable.map_or(first, |earlier| earlier.min(first)));
        });
        let cache = Arc::clone(self);
        self.clock.spawn(async move {
            cache.probe(Requester::none(), node, Action::PassInodeLock).await.ok();
            cache.spawn_tail_invalidation(node, first, true);
            cache.wait_while(node, |file| file.stale_tails > 0).await;
            cache.with_file(node, |file| {
                file.exposures -= 1;
                if file.exposures == 0 {
                    file.zeroable = None;
                }
            });
        });
    }

    /// Guards the `part` of a write-through that was beyond `i_size`, until its folio is invalidated. A writeback may
    /// have zeroed that part, and takes its length from `i_size` only when it is sent.
    pub(super) fn guard_extension(self: &Arc<Self>, node: FuseNodeId, part: Range<u64>) {
        let invalidation = self.begin_invalidation(node, pages_of(&part), false);
        self.with_file(node, |file| file.extensions.push(part.clone()));
        self.clock.spawn(async move {
            invalidation.invalidate().await;
            invalidation.cache.with_file(node, |file| file.extensions.retain(|other| *other != part));
        });
    }

    /// The offset from which the kernel may have zeroed the file's data in a writeback of `data`.
    fn zeroable_from(&self, node: FuseNodeId, offset: u64, data: &[u8]) -> Option<u64> {
        let range = offset..offset + data.len() as u64;
        let index = |at: u64| usize::try_from(at.clamp(range.start, range.end) - offset).unwrap_or(usize::MAX);
        let is_zeroed = |part: &&Range<u64>| {
            overlap(part, &range) && data.get(index(part.start)..index(part.end)).is_some_and(is_zero)
        };
        self.with_file(node, |file| {
            let extensions = file.extensions.iter().filter(is_zeroed).map(|part| part.start);
            extensions.chain(file.zeroable.filter(|first| *first < range.end)).min()
        })
    }

    /// Keeps the writeback of exposed pages or of a guarded extension from zeroing the file's data. Returns false if
    /// that may have undone a store.
    ///
    /// # Errors
    /// Those of reading the file.
    pub(super) async fn restore_writeback(
        &self,
        fs: &Fs,
        ino: InodeNo,
        offset: u64,
        data: &mut [u8],
    ) -> Result<bool, Errno> {
        let Some(zeroable) = self.zeroable_from(FuseNodeId(ino.get()), offset, data) else { return Ok(true) };
        let stored = fs.read_pages(ino, offset, u32::try_from(data.len()).unwrap_or(u32::MAX), PageUse::Change).await?;
        let index = usize::try_from(zeroable.saturating_sub(offset)).unwrap_or(usize::MAX);
        let is_complete = keep_stored(data, &stored, index, rustix::param::page_size());
        if !is_complete {
            tracing::warn!(
                inode = ino.get(),
                offset = zeroable,
                "mmap writeback failed (EIO): the kernel may have zeroed an append, so stores beyond this offset may \
                 not be written. Lock the file around resizes and stores"
            );
        }
        Ok(is_complete)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_zero_over_data_beyond_the_former_size_is_reported() {
        // Three pages of 100 bytes. The former size is 150.
        for (zeroes, kept) in [(0..150, 0..0), (150..151, 150..200), (140..160, 150..200), (299..300, 200..300)] {
            let mut data = [2; 300];
            data[zeroes].fill(0);
            let mut expected = data;
            expected[kept.clone()].fill(1);
            assert_eq!((keep_stored(&mut data, &[1; 300], 150, 100), data), (kept.is_empty(), expected));
        }
    }

    #[test]
    fn zeroes_that_change_nothing_or_lie_beyond_the_file_are_written() {
        let mut data = [2, 0, 2, 0, 0, 0];
        assert!(keep_stored(&mut data, &[1, 0, 0], 0, 4));
        assert_eq!(data, [2, 0, 2, 0, 0, 0]);
    }
}
