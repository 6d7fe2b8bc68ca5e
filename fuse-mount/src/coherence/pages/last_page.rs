//! Drops a file's partial last page only when no reader holds it.
//!
//! A reader takes its page first, and then reads `i_size`. An invalidation removes the page from the cache but not from
//! that reader, so after the next append it would return the zeroes beyond the former end. POSIX_FADV_DONTNEED removes
//! only pages without such a reference, and a probe repeats it until the page is gone.
//!
//! A page that is mapped or in a pipe stays referenced, and is invalidated after [`YIELD_MAX`]. A read that races with
//! a truncation gets whole pages of zeroes. The kernel shows no page beyond `i_size`, so their reader has all of that
//! time.

use std::ops::Range;

use fuse::{FuseNodeId, Requester};

use super::PageInvalidation;
use super::file::{CachedFile, FOLIO_MAX_BYTES};
use super::ranges::{overlap, pages_of};
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::kernel::Action;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::YIELD_MAX;

impl CacheTable {
    /// Whether the file has an open description that can read.
    pub(in super::super) fn has_readers(&self, node: FuseNodeId) -> bool {
        let can_read = |file: &CachedFile| file.opens + file.mappers > file.writers;
        self.inodes.get(&node).is_some_and(|inode| inode.omits_opens || inode.file.as_deref().is_some_and(can_read))
    }
}

impl KernelCache {
    /// Records that a READ of `range` has data only up to `end`.
    pub(super) fn note_short_read(&self, node: FuseNodeId, range: &Range<u64>, end: u64) {
        let page = pages_of(&(end..end));
        self.with_file(node, |file| {
            if page.end < range.end {
                file.zero_pages_until = self.now() + YIELD_MAX;
            }
            if !page.is_empty() {
                file.last_page = Some(page);
            }
        });
    }
}

impl PageInvalidation {
    /// Gives the readers of pages beyond the end of the file their time.
    pub(super) async fn outlast_zero_pages(&self) {
        let until = self.cache.table.lock().file(self.node).map(|file| file.zero_pages_until).unwrap_or_default();
        if self.cache.now() < until {
            tracing::debug!(inode = self.node.0, reason = "a read has raced with a truncation", "invalidation waits");
            self.cache.clock.sleep(until - self.cache.now()).await;
        }
    }

    /// Returns true when the kernel has no partial last page in this range, and false if that stays referenced.
    pub(super) async fn drop_last_page(&self) -> bool {
        let (cache, node) = (&self.cache, self.node);
        let size = cache.table.lock().size(node).map_or(0, |size| size.high());
        let is_reading_end = |file: &CachedFile| file.reading.iter().any(|read| read.end > size);
        let last_page = || {
            let table = cache.table.lock();
            let file = table.file(node)?;
            file.last_page.clone().filter(|page| overlap(page, &self.range) && file.has_cached(page))
        };
        if last_page().is_none() && !cache.file_matches(node, is_reading_end) {
            return true;
        }
        let drop_page = async {
            loop {
                cache.wait_while(node, is_reading_end).await;
                let Some((page, kernel)) = last_page().zip(cache.kernel()) else { return true };
                let action = Action::DropPages { from: page.start / FOLIO_MAX_BYTES * FOLIO_MAX_BYTES };
                if !matches!(cache.probe(Requester::none(), node, action).await, Ok(Some(_))) {
                    return false;
                }
                if kernel.retrieve(node, page.start..page.start + 1).await.is_empty() {
                    cache.with_file(node, |file| (file.last_page, file.is_last_page_pinned) = (None, false));
                    return true;
                }
                if cache.file_matches(node, |file| file.is_last_page_pinned) {
                    return false;
                }
                tracing::debug!(inode = node.0, reason = "the last page is in use", "invalidation waits");
                cache.clock.sleep(POLL).await;
            }
        };
        let is_dropped = cache.clock.timeout(YIELD_MAX, drop_page).await == Some(true);
        if !is_dropped {
            cache.with_file(node, |file| file.is_last_page_pinned = true);
        }
        is_dropped
    }
}
