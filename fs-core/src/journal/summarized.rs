//! Lets a peer have its reply after the first of a commit's two writes.
//!
//! A transaction that a peer awaits is logged with a [summary](crate::format::summary). Once its blocks and the previous
//! header are durable, it is *recoverable*: `settle.rs` would write its header. Everything else still waits for that
//! header, including fsync, checkpoints and demotions.
//!
//! Invariants
//! * A record has a summary only while the volume has the in-use mark, which keeps out all programs that would replay
//!   the journal without that record.
//! * A summary covers each write that its transaction depends on, unless that write was durable before.
//! * The data of a recoverable transaction does not change on the disk until its header is durable.

use std::pin::pin;
use std::sync::atomic::Ordering;

use futures_util::StreamExt;
use futures_util::future::select;
use tokio::sync::{Mutex, Notify, mpsc, oneshot};

use super::change::RunningTransaction;
use super::log::{Journal, State};
use super::writeback::DataBatch;
use crate::disk::blocks::BlockImage;
use crate::error::FsError;
use crate::format::summary::{self, DataExtent};
use crate::mutants::summarizes_all;
use crate::types::BlockAddr;

/// The number of a transaction, and the sender for the result of its log flush.
type FlushRequest = (u64, oneshot::Sender<Result<(), FsError>>);

/// The log flushes that outlast the operations which have requested them.
pub(super) struct DetachedFlushes {
    /// An operation waits after each request, which bounds this queue.
    sender: mpsc::UnboundedSender<FlushRequest>,
    receiver: Mutex<mpsc::UnboundedReceiver<FlushRequest>>,
    /// Wakes its waiters when a transaction has become recoverable, and when its header is durable.
    progress: Notify,
}

impl Default for DetachedFlushes {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver: Mutex::new(receiver), progress: Notify::new() }
    }
}

/// The ordered data that a summary covers.
#[derive(Clone, Default)]
pub(super) struct CoveredData {
    /// Each block with the number of its bytes that count.
    blocks: Vec<(BlockAddr, BlockImage, usize)>,
    pub(super) extents: Vec<DataExtent>,
}

impl CoveredData {
    fn push(&mut self, addr: BlockAddr, image: &BlockImage, len: usize) {
        let follows = |(last, image, len): &(BlockAddr, BlockImage, usize)| last.0 + 1 == addr.0 && *len == image.len();
        let len_bytes = u32::try_from(len).unwrap_or(u32::MAX);
        match self.extents.last_mut().filter(|_| self.blocks.last().is_some_and(follows)) {
            Some(extent) => extent.len_bytes = extent.len_bytes.saturating_add(len_bytes),
            None => self.extents.push(DataExtent { addr, len_bytes }),
        }
        self.blocks.push((addr, BlockImage::clone(image), len));
    }

    pub(super) fn contents(&self) -> impl Iterator<Item = (BlockAddr, &[u8])> {
        self.blocks.iter().map(|(addr, image, len)| (*addr, image.get(..*len).unwrap_or(image)))
    }
}

impl Journal {
    /// Returns once transaction `number` would survive a crash. Its commit may still be in progress.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn make_recoverable(&self, number: u64) -> Result<(), FsError> {
        if self.is_recoverable(number) {
            return self.disk.health.check();
        }
        let allows_summaries = {
            let state = &mut *self.state.lock();
            state.running.is_awaited_by_peer |= state.running.number == number;
            state.allows_summaries
        };
        if !allows_summaries {
            return self.flush(number).await;
        }
        let (sender, flushed) = oneshot::channel();
        self.detached.sender.send((number, sender)).ok();
        // The log flush can end first, because a record may have no summary, and an empty transaction has no record.
        let flushed = pin!(async { flushed.await.unwrap_or(Err(FsError::Withdrawn)) });
        select(flushed, pin!(self.until(|| self.is_recoverable(number)))).await.factor_first().0
    }

    pub(super) fn is_recoverable(&self, number: u64) -> bool {
        self.recoverable.load(Ordering::Acquire) >= number
    }

    /// Performs the log flushes of [`Journal::make_recoverable`]. It must be polled while summaries are allowed.
    pub(crate) async fn serve_detached_flushes(&self) {
        let mut requests = self.detached.receiver.lock().await;
        let flush = |(number, sender): FlushRequest| async move { drop(sender.send(self.flush(number).await)) };
        futures_util::stream::poll_fn(|context| requests.poll_recv(context)).for_each_concurrent(None, flush).await;
    }

    pub(crate) fn allows_summaries(&self) -> bool {
        self.state.lock().allows_summaries
    }

    /// The caller has found the in-use mark, and no node can clear it before [`Journal::forbid_summaries`].
    pub(crate) fn allow_summaries(&self) {
        self.state.lock().allows_summaries = true;
    }

    /// On return, each record with a summary has its header.
    pub(crate) async fn forbid_summaries(&self) -> Result<(), FsError> {
        let last_sealed = {
            let mut state = self.state.lock();
            state.allows_summaries = false;
            state.running.number - 1
        };
        self.wait_until_durable(last_sealed).await
    }

    /// Decides whether a transaction that is being sealed gets a summary. It takes `blocks` of the log without one.
    pub(super) fn plan_summary(
        &self,
        state: &State,
        transaction: &RunningTransaction,
        blocks: usize,
        ordered: &DataBatch,
    ) -> Option<CoveredData> {
        let is_wanted = state.allows_summaries && transaction.is_awaited_by_peer || summarizes_all();
        let has_unflushed_writes = self.disk.has_unflushed_writes() && !mutant!(SummaryOmitsEarlierWrites);
        // No node recovers a journal whose last header is clean.
        if !is_wanted || blocks == 0 || has_unflushed_writes || state.clean && !mutant!(SummaryAfterCleanHeader) {
            return None;
        }
        let mut covered = CoveredData::default();
        for (addr, image, _) in ordered.data().filter(|_| !mutant!(SummaryOmitsData)) {
            covered.push(addr, image, transaction.last_blocks.get(&addr).copied().unwrap_or(image.len()));
        }
        summary::can_cover(self.block_size().bytes(), blocks, &covered.extents).then_some(covered)
    }

    /// The blocks of the oldest sealed record and all earlier headers are durable.
    pub(super) fn note_blocks_durable(&self) {
        if let Some(sealed) = self.state.lock().sealed.front().filter(|sealed| sealed.covered.is_some()) {
            self.recoverable.fetch_max(sealed.number, Ordering::AcqRel);
            self.detached.progress.notify_waiters();
        }
    }

    /// The header of the oldest sealed record is durable.
    pub(super) fn note_header_durable(&self) {
        if self.state.lock().sealed.front_mut().and_then(|sealed| sealed.covered.take()).is_some() {
            self.detached.progress.notify_waiters();
        }
    }

    /// Returns when a write of file data can void no summary that a peer relies on. `changes` tells whether that write
    /// changes the given start of a block.
    ///
    /// A transaction that is not recoverable yet gives up its summary instead. Its header may wait for a lock that the
    /// caller holds, whereas that of a recoverable one is in flight.
    pub(super) async fn before_data_write(&self, changes: impl Fn(BlockAddr, &[u8]) -> bool) -> Result<(), FsError> {
        let is_voided = |covered: &CoveredData| covered.contents().any(|(addr, bytes)| changes(addr, bytes));
        let may_write = || {
            let mut may_write = true;
            for sealed in self.state.lock().sealed.iter_mut().filter(|it| it.covered.as_ref().is_some_and(is_voided)) {
                if self.is_recoverable(sealed.number) {
                    may_write = false;
                } else {
                    sealed.covered = None;
                }
            }
            may_write || mutant!(CoveredDataOverwritten)
        };
        if may_write() { Ok(()) } else { Box::pin(self.until(may_write)).await }
    }

    async fn until(&self, is_met: impl Fn() -> bool) -> Result<(), FsError> {
        loop {
            let progress = self.detached.progress.notified();
            self.disk.health.check()?;
            if is_met() {
                return Ok(());
            }
            select(pin!(progress), pin!(self.disk.health.until_withdrawn())).await;
        }
    }
}
