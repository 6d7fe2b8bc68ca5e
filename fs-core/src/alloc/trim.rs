//! Makes free blocks unavailable while FITRIM discards them, so that no allocation gets one of them meanwhile.

use parking_lot::Mutex;

use super::rgrps::Rgrps;
use crate::error::FsError;
use crate::format::rgrp::{FLAG_TRIMMED, RgrpHeader};
use crate::glock::GlockGuard;
use crate::types::BlockAddr;

/// Excludes trim batches and ENOSPC retries from each other, so that a retry sees all free blocks.
///
/// It cannot deadlock. A retry waits only for the current batch, which needs no further lock. A trim does not wait for
/// a retry while it holds a lock.
#[derive(Debug, Default)]
pub struct TrimExclusion {
    state: Mutex<TrimExclusionState>,
    changed: tokio::sync::Notify,
}

#[derive(Debug, Default)]
struct TrimExclusionState {
    /// The number of operations that are retrying after ENOSPC.
    retries: usize,
    /// A trim has made a batch of free blocks unavailable.
    has_batch: bool,
}

/// Ends the ENOSPC retry or the trim batch when it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct TrimExclusionGuard<'a> {
    exclusion: &'a TrimExclusion,
    is_retry: bool,
}

impl TrimExclusion {
    /// Begins an ENOSPC retry: waits for the current trim batch, and keeps further ones out until the guard is dropped.
    pub(crate) async fn begin_retry(&self) -> TrimExclusionGuard<'_> {
        self.state.lock().retries += 1;
        let guard = TrimExclusionGuard { exclusion: self, is_retry: true };
        loop {
            let changed = self.changed.notified();
            if !self.state.lock().has_batch {
                return guard;
            }
            changed.await;
        }
    }

    /// Begins a trim batch, which may make free blocks unavailable until the guard is dropped. Returns `None` during an
    /// ENOSPC retry, which may be waiting for a lock that the caller holds.
    pub(crate) async fn begin_batch(&self) -> Option<TrimExclusionGuard<'_>> {
        loop {
            let changed = self.changed.notified();
            {
                let mut state = self.state.lock();
                if state.retries > 0 {
                    return None;
                }
                if !state.has_batch {
                    state.has_batch = true;
                    return Some(TrimExclusionGuard { exclusion: self, is_retry: false });
                }
            }
            changed.await;
        }
    }

    /// Returns when no operation is retrying after ENOSPC.
    pub(crate) async fn until_no_retry(&self) {
        loop {
            let changed = self.changed.notified();
            if self.state.lock().retries == 0 {
                return;
            }
            changed.await;
        }
    }
}

impl Drop for TrimExclusionGuard<'_> {
    fn drop(&mut self) {
        {
            let mut state = self.exclusion.state.lock();
            if self.is_retry {
                state.retries = state.retries.saturating_sub(1);
            } else {
                state.has_batch = false;
            }
        }
        self.exclusion.changed.notify_waiters();
    }
}

/// Free blocks of one group that are unavailable while they are discarded.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct TrimBatch {
    /// The first block of each run, as an index in the group, and its length.
    pub runs: Vec<(u32, u32)>,
    /// The index at which the next batch begins.
    pub next: u32,
}

impl Rgrps {
    /// Locks a group and keeps it in memory until [`Rgrps::end_trim`]. Returns `None` if no block of it was freed since
    /// it was last trimmed.
    ///
    /// # Errors
    /// Errors from reading the group.
    pub(crate) async fn begin_trim(&self, number: usize) -> Result<Option<GlockGuard<'_>>, FsError> {
        let guard = self.glocks.lock_for_node(self.name(number)?).await?;
        let group = self.enter(number).await?;
        let trimmed = self.state(group).is_none_or(|mut loaded| {
            loaded.trim_is_whole = loaded.frees_pending == 0;
            loaded.header.flags & FLAG_TRIMMED != 0
        });
        if trimmed {
            self.exit(number);
            return Ok(None);
        }
        Ok(Some(guard))
    }

    /// Allows the group to be unloaded again.
    pub(crate) fn end_trim(&self, number: usize) {
        self.exit(number);
    }

    /// Makes free runs of at least `min` blocks between the indices `from` and `end` unavailable, until they total
    /// `enough` blocks. The group is in memory.
    pub(crate) fn take_trim_batch(&self, number: usize, from: u32, end: u32, min: u32, enough: u32) -> TrimBatch {
        let mut batch = TrimBatch { runs: Vec::new(), next: end };
        let Some(group) = self.groups.get(number) else { return batch };
        let Some(mut loaded) = self.state(group) else { return batch };
        let mut at = from;
        let mut count = 0_u32;
        while let Some(index) = loaded.avail.next(at).filter(|index| *index < end) {
            let len = loaded.avail.run(index, end - index);
            if len >= min {
                for taken in index..index + len {
                    loaded.avail.remove(taken);
                }
                batch.runs.push((index, len));
                count = count.saturating_add(len);
            }
            at = index + len.max(1);
            if count >= enough {
                batch.next = at;
                break;
            }
        }
        batch
    }

    /// Makes the blocks of a batch available again.
    pub(crate) fn put_back(&self, number: usize, batch: &TrimBatch) {
        let Some(group) = self.groups.get(number) else { return };
        let Some(mut loaded) = self.state(group) else { return };
        for index in batch.runs.iter().flat_map(|(first, len)| *first..first + len) {
            loaded.avail.insert(index);
        }
        // The hints may have been updated while the blocks were unavailable.
        self.publish(number, group, &loaded);
    }

    /// Sets the trimmed flag in the cached header, unless a block of the group was freed during the trim. Returns the
    /// address of the header if it has changed. The group is in memory.
    pub(crate) fn mark_trimmed(&self, number: usize) -> Option<BlockAddr> {
        let group = self.groups.get(number)?;
        let mut loaded = self.state(group)?;
        if !loaded.trim_is_whole {
            return None;
        }
        let header = RgrpHeader { flags: loaded.header.flags | FLAG_TRIMMED, ..loaded.header };
        loaded.header = header;
        self.cache.change(group.location.addr, false, |block| header.write_to(block))?;
        Some(group.location.addr)
    }
}
