//! Detects write-throughs whose data the kernel has zeroed before the daemon could read it.
//!
//! The kernel copies a write into its page, unlocks that if it is up to date, and sends the request from the page. In
//! between, a writeback can zero the folio beyond `i_size`. The daemon restores
//! such zeroes from the writer's buffer. splice(2), sendfile(2), copy_file_range(2) and io_uring have no buffer that it
//! can read, so their zeroes are genuine only if no zeroing can have followed the copy.
//!
//! The inode lock proves that, because a writer holds it from before its copy until the reply. Once a zeroing is over
//! and the lock has been seen free, or held for a request that the daemon has read, that zeroing is *settled*: it
//! precedes the copy of every later write. A write whose zeroes may come from an unsettled one fails with EINTR.
//!
//! The daemon learns of a writeback only from its request. It assumes that this follows the zeroing within 2 ms.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuse::{Errno, FuseNodeId, Requester};

use super::STUCK_AFTER;
use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::driver::Running;
use crate::coherence::file::{File, Task};
use crate::coherence::kernel::{Action, MountProbe, ThreadState};

/// How long a reply waits for a probe to reach the inode lock. That takes well under a millisecond on an idle machine;
/// this leaves room for an overloaded one.
const SETTLE_MAX: Duration = Duration::from_millis(250);

/// The bytes of `part` of the file, in the `data` of a write at `offset`.
fn indices(offset: u64, part: &Range<u64>) -> Range<usize> {
    let index = |at: u64| usize::try_from(at - offset).unwrap_or(usize::MAX);
    index(part.start)..index(part.end)
}

/// Whether the kernel may have zeroed some of `part`. The daemon may have read the page in the middle of that.
fn may_be_zeroed(offset: u64, data: &[u8], part: &Range<u64>) -> bool {
    data.get(indices(offset, part)).is_some_and(|bytes| bytes.contains(&0))
}

impl Coherence {
    /// Begins a request that the kernel sends with the inode lock held. Dropping the result, just before the reply,
    /// settles the file's zeroings.
    pub(crate) fn hold_inode_lock(&self, node: FuseNodeId) -> Option<Running> {
        let cache = self.shared().filter(|_| self.page_policy().may_write_through())?;
        cache.file(node, File::has_mappers).then(|| cache.begin(node, Task::LockHolder))
    }
}

impl KernelCache {
    fn may_zero_in_writeback(&self) -> bool {
        self.kernel().is_none_or(|kernel| !kernel.writes_back_copies())
    }

    /// Has a probe pass the inode lock, to settle the zeroings that are over. Await this before the reply that lets
    /// their thread continue, so that its next write cannot overtake the probe.
    ///
    /// The lock's holder may be waiting for that reply, as fsync(2) does for a writeback. So this also returns when the
    /// probe is blocked. The holder's own request then settles the zeroings.
    pub(super) async fn settle_zeroings(self: &Arc<Self>, requester: &Requester, node: FuseNodeId) {
        let Some(version) = self.file(node, File::due_settling).filter(|_| self.may_zero_in_writeback()) else {
            return;
        };
        let Some(probe) = self.new_probe(requester, node, Action::PassInodeLock, None) else { return };
        let (task, running) = (self.begin(node, Task::SettlingProbe), Arc::clone(&probe));
        self.clock.spawn(async move {
            if matches!(task.cache.run_probe(running).await, Ok(Some(_))) {
                task.cache.with_file(node, |file| file.settle_zeroings(version));
            }
        });
        let wait = async {
            tokio::select! {
                biased;
                () = self.wait_while(node, |file| file.runs(Task::SettlingProbe) && file.awaits_settling()) => "passed",
                () = self.until_blocked(&probe) => "the lock is held",
            }
        };
        let outcome = self.clock.timeout(SETTLE_MAX, wait).await.unwrap_or("timed out");
        tracing::debug!(inode = node.0, outcome, "reply has waited for the inode lock, after the kernel zeroed a page");
    }

    pub(super) async fn until_blocked(&self, probe: &MountProbe) {
        loop {
            self.clock.sleep(POLL).await;
            let thread = probe.thread.load(Ordering::SeqCst);
            if let Some(kernel) = self.kernel().filter(|_| thread != 0)
                && matches!(kernel.thread_states(vec![thread]).await[..], [ThreadState::Blocked { .. }])
            {
                return;
            }
        }
    }

    /// The part of a write-through that a writeback can zero: beyond `i_size`, in a folio that a mapping can dirty.
    ///
    /// # Errors
    /// That of the probe.
    pub(super) async fn cached_beyond_size(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        write: &Range<u64>,
    ) -> Result<Option<Range<u64>>, Errno> {
        let size = match self.file(node, |file| (file.size.exact_after_writes(), file.size.low())) {
            (Some(size), _) => size,
            (None, low) => self.probe(requester, node, Action::Nothing).await?.map_or(low, |it| it.0.size),
        };
        Ok(self.with_file(node, |file| file.cached_beyond(size, write)))
    }

    /// Rereads the zeroes of a write-through from the writer's buffer, where the kernel may have put them. Returns the
    /// corrected data if any of them differed.
    ///
    /// Await this before the write invalidates pages. That causes a writeback, which is harmless because the daemon has
    /// the data by then, but which looks like one that came too early.
    ///
    /// # Errors
    /// `EINTR` if the buffer cannot be read, and an unsettled zeroing may have hit the data.
    pub(super) async fn restore_zeroed(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        (offset, data): (u64, &[u8]),
        beyond_size: Option<Range<u64>>,
        is_append: bool,
    ) -> Result<Option<Vec<u8>>, Errno> {
        let Some(kernel) = self.kernel().filter(|_| !mutant!(TrustZeroedWrite)) else { return Ok(None) };
        let range = offset..offset.saturating_add(data.len() as u64);
        let mut parts = self.file(node, |file| file.zeroings_in(&range));
        parts.extend(beyond_size);
        parts.retain(|part| may_be_zeroed(offset, data, part));
        let mut restored = None;
        for part in parts {
            // The arguments of an append call do not give its file offset, so its buffer cannot be matched.
            let read = || self.while_serving(kernel.write_source(requester.thread, node, part.clone()));
            let source = if is_append { None } else { read().await.ok_or(Errno::IO)? };
            let Some(source) = source.filter(|source| source.len() as u64 == part.end - part.start) else {
                self.refuse_unsettled(node, offset, data).await?;
                break;
            };
            for (index, byte) in indices(offset, &part).zip(source).filter(|(_, byte)| *byte != 0) {
                if data.get(index) == Some(&0)
                    && let Some(zero) = restored.get_or_insert_with(|| data.to_vec()).get_mut(index)
                {
                    *zero = byte;
                }
            }
        }
        if restored.is_some() {
            tracing::debug!(inode = node.0, offset, "the kernel has zeroed a write; restored from the writer's buffer");
        }
        Ok(restored)
    }

    /// Fails a write without a readable buffer if an unsettled zeroing may have hit its `data`.
    async fn refuse_unsettled(&self, node: FuseNodeId, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let range = offset..offset.saturating_add(data.len() as u64);
        let Some(kernel) = self.kernel().filter(|_| self.may_zero_in_writeback()) else { return Ok(()) };
        // A writeback zeroes the folio before it queues its request. No call waits for that step without starting
        // another writeback.
        self.clock.sleep(STUCK_AFTER).await;
        kernel.await_queued(vec![node]).await;
        let parts = self.file(node, |file| file.zeroings_in(&range));
        if !parts.iter().any(|part| may_be_zeroed(offset, data, part)) || mutant!(TrustUnsettledZeroes) {
            return Ok(());
        }
        tracing::warn!(inode = node.0, "a writeback may have zeroed a write; it fails with EINTR");
        self.with_file(node, |file| file.forget_zeroings(&range));
        Err(Errno::INTR)
    }
}
