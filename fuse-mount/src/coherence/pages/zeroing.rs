//! Prevents the zeroes that the kernel writes into cached pages beyond `i_size` from reaching the disk.
//!
//! The kernel assumes that a folio has no data beyond `i_size`. It zeroes that part in writeback, and before a
//! write-through beyond it, from the size that the call has read under the inode lock. Data gets there in two ways:
//! * A READ returns what a peer has appended since such a call began. Its reply waits until the call has sent its
//!   request. If the call waits for the READ, the pages are *exposed* until their invalidation, and their writeback is
//!   compared with the file. A zero that replaces the file's data may come from the kernel or from a store, so that
//!   writeback fails with EIO.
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
use crate::coherence::cache::KernelCache;
use crate::coherence::file::ranges::pages_of;
use crate::coherence::file::{File, Task};
use crate::coherence::kernel::Action;
use crate::coherence::timeouts::YIELD_MAX;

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

impl KernelCache {
    /// Called before a READ fills writable pages with `data`, which is within `i_size`. Waits until no write-through
    /// will zero that data by an earlier size, or else marks the pages as exposed.
    ///
    /// # Errors
    /// That of the probe.
    pub(super) async fn guard_against_gap(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        (offset, data): (u64, &[u8]),
    ) -> Result<(), Errno> {
        let (settled, high) = self.file(node, |file| (file.size.settled(), file.size.high()));
        let has_data_above = || {
            let last = data.iter().rposition(|byte| *byte != 0);
            last.is_some_and(|last| offset + last as u64 >= settled)
        };
        if settled >= high.min(offset + data.len() as u64) || !has_data_above() || mutant!(IgnoreGap) {
            return Ok(());
        }
        let Some(probe) = self.new_probe(requester, node, Action::PassInodeLock, None) else { return Ok(()) };
        // A slow probe proves nothing, and an exposure would make a mapping's later stores of zeroes fail.
        let is_stuck = async {
            self.clock.sleep(if self.file(node, File::has_mappers) { YIELD_MAX } else { STUCK_AFTER }).await;
            if !mutant!(ExposeAfterSlowProbe) {
                self.clock.timeout(SLOW_PROBE_MAX, self.until_blocked(&probe)).await;
            }
        };
        // A call that has sent its request holds the inode lock, and has done its zeroing.
        let is_served = async {
            while !self.file(node, |file| file.size.is_serving() || file.size.settled() >= high) {
                self.clock.sleep(STUCK_AFTER).await;
            }
        };
        tokio::select! {
            biased;
            () = is_served => {}
            passed = self.run_probe(Arc::clone(&probe)) => drop(passed?),
            () = is_stuck => self.expose(node, settled),
        }
        Ok(())
    }

    /// Marks the pages from `first` on as exposed, and invalidates them once the inode lock is free.
    fn expose(self: &Arc<Self>, node: FuseNodeId, first: u64) {
        if mutant!(TrustExposedPages) {
            return;
        }
        tracing::debug!(inode = node.0, offset = first, "the kernel may zero cached data");
        let task = self.begin(node, Task::Exposure);
        self.with_file(node, |file| file.expose(first));
        self.clock.spawn(async move {
            task.cache.probe(Requester::none(), node, Action::PassInodeLock).await.ok();
            task.cache.invalidate_tail(node, first, true);
            task.cache.await_end(node, Task::StaleTail).await;
        });
    }

    /// Guards the `part` of a write-through that was beyond `i_size`, until its folio is invalidated. A writeback may
    /// have zeroed that part, and takes its length from `i_size` only when it is sent.
    pub(super) fn guard_extension(self: &Arc<Self>, node: FuseNodeId, part: Range<u64>) {
        let invalidation = self.begin_invalidation(node, pages_of(&part), false);
        self.with_file(node, |file| file.set_extension(part.clone(), true));
        self.clock.spawn(async move {
            invalidation.invalidate().await;
            invalidation.cache.with_file(node, |file| file.set_extension(part, false));
        });
    }

    /// The offset from which the kernel may have zeroed the file's data in a writeback of `data`.
    fn zeroable_from(&self, node: FuseNodeId, offset: u64, data: &[u8]) -> Option<u64> {
        let range = offset..offset + data.len() as u64;
        let index = |at: u64| usize::try_from(at.clamp(range.start, range.end) - offset).unwrap_or(usize::MAX);
        let is_zero = |part: &Range<u64>| {
            data.get(index(part.start)..index(part.end)).is_some_and(|bytes| bytes.iter().all(|byte| *byte == 0))
        };
        self.file(node, |file| file.zeroable_in(&range, is_zero))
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
