//! Drops a file's partial last page only when no reader holds it.
//!
//! A reader takes its page first, and then reads `i_size`. An invalidation removes the page from the cache but not from
//! that reader, so after the next append it would return the zeroes beyond the former end. POSIX_FADV_DONTNEED removes
//! only pages without such a reference, and a probe repeats it until the page is gone.
//!
//! A page that is mapped or in a pipe stays referenced, and is invalidated after [`YIELD_MAX`]. A read that races with
//! a truncation gets whole pages of zeroes. The kernel shows no page beyond `i_size`, so their reader has all of that
//! time.

use fuse::Requester;

use super::PageInvalidation;
use crate::coherence::cache::POLL;
use crate::coherence::file::{FOLIO_MAX_BYTES, File};
use crate::coherence::kernel::Action;
use crate::coherence::timeouts::YIELD_MAX;

impl PageInvalidation {
    /// Gives the readers of pages beyond the end of the file their time.
    pub(super) async fn outlast_zero_pages(&self) {
        let left = self.cache.file(self.node, File::zero_pages_until).saturating_sub(self.cache.now());
        if !left.is_zero() {
            tracing::debug!(inode = self.node.0, reason = "a read has raced with a truncation", "invalidation waits");
            self.cache.clock.sleep(left).await;
        }
    }

    /// Returns true when the kernel has no partial last page in this range, and false if that stays referenced.
    pub(super) async fn drop_last_page(&self) -> bool {
        let (cache, node) = (&self.cache, self.node);
        let beyond_end = cache.file(node, |file| file.size.high())..u64::MAX;
        let is_reading_end = |file: &File| file.is_reading_in(&beyond_end);
        let last_page = || cache.file(node, |file| file.last_page(&self.range));
        if last_page().is_none() && !cache.file(node, is_reading_end) {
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
                    cache.with_file(node, |file| file.end_last_page(true));
                    return true;
                }
                if cache.file(node, File::is_last_page_pinned) {
                    return false;
                }
                tracing::debug!(inode = node.0, reason = "the last page is in use", "invalidation waits");
                cache.clock.sleep(POLL).await;
            }
        };
        let is_dropped = cache.clock.timeout(YIELD_MAX, drop_page).await == Some(true);
        if !is_dropped {
            cache.with_file(node, |file| file.end_last_page(false));
        }
        is_dropped
    }
}
