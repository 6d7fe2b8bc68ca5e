//! Online discard: with `-o discard`, freed blocks are discarded before they can be allocated again.

use std::sync::atomic::Ordering;

use super::log::{Journal, State};
use crate::alloc::rgrps::BitRun;
use crate::error::{FsError, one_line};

/// The most runs that wait for their discard. Further freed blocks become available without one.
const WAITING_MAX: usize = 65_536;

impl Journal {
    /// Sets whether blocks that are freed from now on are discarded.
    pub(crate) fn set_discards(&self, on: bool) {
        self.discards.store(on, Ordering::Relaxed);
    }

    /// Called when the transaction that freed `runs` is durable. Returns them to the allocator, or queues them for
    /// discard.
    pub(super) fn release_freed(&self, state: &mut State, runs: &[BitRun]) {
        if self.discards.load(Ordering::Relaxed) && state.to_discard.len() < WAITING_MAX {
            state.to_discard.extend_from_slice(runs);
            if mutant!(DiscardedLate) {
                self.rgrps.release(runs);
            }
            if !runs.is_empty() {
                self.pressure.notify_one();
            }
        } else {
            self.rgrps.release(runs);
        }
    }

    /// Discards the queued blocks and returns them to the allocator. On return, all blocks queued before the call are
    /// available. A failed discard turns online discard off, which loses no data.
    ///
    /// # Errors
    /// `Withdrawn`.
    pub(crate) async fn discard_freed(&self) -> Result<(), FsError> {
        let _guard = self.discarding.lock().await;
        let runs = std::mem::take(&mut self.state.lock().to_discard);
        let mut sorted = runs.clone();
        sorted.sort_unstable_by_key(|run| (run.group, run.index));
        let mut result = Ok(());
        let mut rest = sorted.as_slice();
        while let Some((first, _)) = rest.split_first() {
            // Adjacent runs form one request.
            let mut end = first.index;
            let count = rest.iter().take_while(|run| {
                let next = run.group == first.group && run.index == end;
                if next {
                    end += run.len;
                }
                next
            });
            let count = count.count().max(1);
            rest = rest.get(count..).unwrap_or_default();
            let Some(location) = self.rgrps.location(first.group) else { continue };
            if !self.discards.load(Ordering::Relaxed) {
                break;
            }
            match self.disk.discard(location.block_at(first.index), u64::from(end - first.index)).await {
                Ok(()) => {}
                Err(error @ FsError::DiscardFailed(_)) => {
                    tracing::warn!(error = %one_line(&error), "discard failed; online discard is disabled for this mount");
                    self.set_discards(false);
                }
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
        }
        if !mutant!(DiscardedLate) {
            self.rgrps.release(&runs);
        }
        result
    }
}
