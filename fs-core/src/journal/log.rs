//! The state of this node's journal. Operations join the running transaction, a log flush makes it durable, and a
//! checkpoint writes its blocks in place and moves the tail.
//!
//! Invariants
//! * A block is written in place only after the header that commits its image is durable. Only that image is written,
//!   never a later transaction's version of the block. The one exception is a dinode with only new timestamps or a
//!   larger size, which a demotion writes in steps that tolerate a torn sector.
//! * Log space is reused only after a durable header has moved the tail past it.
//! * A freed block is allocated again only when the transaction that freed it is durable, and no older write to it is
//!   in flight.
//! * Data reaches the disk before the transaction that makes it part of a file, through a pointer or through the size.
//!   With `data=writeback` this holds only for existing file content that moves, because fsync may have made it
//!   durable.
//! * One checkpoint and one writer of a file's data run at a time, so two writes of one block are never in flight
//!   together.
//! * A header is written only after the previous one is durable, because a replay cannot pass a gap. The blocks of the
//!   next transaction may be written meanwhile; its header then keeps the tail before the previous record.
//!
//! Correctness needs no background task: an operation that needs log space or durability does the work itself.
//! Only a commit that outlasts its reply to a peer runs in the task that serves peers (`summarized.rs`).
//! Operations wait for log space in order of arrival, so the first can get the whole log if it needs that.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::backlog::Backlog;
use super::change::RunningTransaction;
use super::demotion::Demotions;
use super::entries::EntryChanges;
use super::extents::JournalMap;
use super::flush::HeaderReason;
use super::group::CommitGroup;
use super::owner::Owner;
use super::pace::Pace;
use super::pending::{PendingChange, PendingChanges};
use super::replayable::Replayable;
use super::runs::BlockRuns;
use super::summarized::{CoveredData, DetachedFlushes};
use super::sync::Syncs;
use super::writeback::DataWriteLocks;
use crate::alloc::rgrps::{BitRun, Rgrps};
use crate::cache::Cache;
use crate::disk::Disk;
use crate::disk::blocks::BlockImage;
use crate::error::FsError;
use crate::format::block_size::BlockSize;
use crate::format::log::{StatfsDelta, Writer};
use crate::format::orphan_groups::OrphanGroups;
use crate::types::env::Env;
use crate::types::fast::HashMap;
use crate::types::{BlockAddr, InodeNo};

/// Blocks of the log that stay free for headers and a summary.
pub(super) const SLACK_BLOCKS: usize = 8;
/// The number of dirty blocks at which writeback begins, and the size of its largest batch.
pub(super) const DATA_BLOCKS_MAX: usize = 4096;

/// A committed image that awaits its checkpoint, with the number of the transaction that logged it.
pub(super) struct CheckpointEntry {
    pub(super) image: BlockImage,
    pub(super) transaction: u64,
}

/// A transaction that is being flushed. A record of revokes alone has the number of the preceding transaction.
#[derive(Default)]
pub(super) struct SealedTransaction {
    pub(super) number: u64,
    pub(super) pending: PendingChanges,
    pub(super) runs: BlockRuns,
    /// The syncs that have waited for it while it was running.
    pub(super) syncs: usize,
    /// The data that its summary covers, while that summary is valid and the header is not durable.
    pub(super) covered: Option<CoveredData>,
}

/// A transaction in the log. Of its `blocks`, `remaining` await their checkpoint.
pub(super) struct FlushedTransaction {
    pub(super) number: u64,
    pub(super) start: u32,
    pub(super) blocks: Vec<BlockAddr>,
    pub(super) runs: usize,
    pub(super) remaining: usize,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) running: RunningTransaction,
    /// The records that are being flushed, oldest first. There is at most one in each stage of a log flush.
    pub(super) sealed: VecDeque<SealedTransaction>,
    pub(super) to_checkpoint: BTreeMap<BlockAddr, CheckpointEntry>,
    pub(super) flushed: VecDeque<FlushedTransaction>,
    /// Dirty file data; the content is in the cache.
    pub(super) dirty: HashMap<InodeNo, BTreeSet<BlockAddr>>,
    /// The same blocks, of all inodes together.
    pub(super) dirty_runs: BlockRuns,
    pub(super) backlog: Backlog,
    /// This node's changes of the statfs counters that are not yet in the statfs file.
    pub(super) local_statfs: StatfsDelta,
    /// The same without the running transaction.
    pub(super) local_statfs_sealed: StatfsDelta,
    /// The groups with orphans as of the last sealed transaction.
    pub(super) orphans_sealed: OrphanGroups,
    /// The position of the next log block.
    pub(super) next: u32,
    pub(super) sequence: u64,
    /// Tail of the last durable header: the log from here to `next` is in use.
    pub(super) tail: u32,
    /// The tail that the next header will record.
    pub(super) tail_next: u32,
    /// Whether the last header marks the log clean.
    pub(super) clean: bool,
    /// The number of operations that wait for log space.
    pub(super) queued: usize,
    /// Durably freed blocks that must be discarded before they can be allocated again.
    pub(super) to_discard: Vec<BitRun>,
    /// Empty in single-node mode.
    pub(super) replayable: Replayable,
    pub(super) demotions: Demotions,
    pub(super) pace: Pace,
    pub(super) group: CommitGroup,
    pub(super) syncs: Syncs,
    pub(super) allows_summaries: bool,
}

impl State {
    /// The last uncommitted transaction that has changes under the glock `owner` for which `counts` holds; 0 if none.
    pub(super) fn uncommitted(&self, owner: Owner, counts: impl Fn(&PendingChange) -> bool) -> u64 {
        let sealed = self.sealed.iter().rev().filter(|_| !mutant!(FsyncOfFlushInFlight));
        let mut transactions = [(self.running.number, &self.running.pending)]
            .into_iter()
            .chain(sealed.map(|sealed| (sealed.number, &sealed.pending)));
        transactions.find(|(_, pending)| pending.get(owner).is_some_and(&counts)).map_or(0, |(number, _)| number)
    }

    /// Removes the image of `addr` from those that await their checkpoint. Returns whether there was one, whose pin the
    /// caller must then drop.
    pub(super) fn dequeue_checkpoint(&mut self, addr: BlockAddr) -> bool {
        let Some(entry) = self.to_checkpoint.remove(&addr) else { return false };
        self.backlog.committed.remove(addr);
        if let Ok(index) = self.flushed.binary_search_by_key(&entry.transaction, |flushed| flushed.number)
            && let Some(flushed) = self.flushed.get_mut(index)
        {
            flushed.remaining = flushed.remaining.saturating_sub(1);
        }
        true
    }

    /// Removes a block from the dirty data of `ino`. Returns whether it was dirty; the caller must then drop its pin.
    pub(super) fn mark_clean(&mut self, ino: InodeNo, addr: BlockAddr) -> bool {
        let Some(dirty) = self.dirty.get_mut(&ino) else { return false };
        if !dirty.remove(&addr) {
            return false;
        }
        if dirty.is_empty() {
            self.dirty.remove(&ino);
        }
        self.dirty_runs.remove(addr);
        self.running.ordered.remove(&addr);
        true
    }
}

/// The state from which a mount continues a journal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Start {
    /// Position of the last header.
    pub head: u32,
    /// Its sequence number.
    pub sequence: u64,
    /// This node's changes of the statfs counters that are not yet in the statfs file.
    pub local: StatfsDelta,
    /// The node that the new headers name as their writer.
    pub writer: Writer,
}

/// The journal of this node.
pub struct Journal {
    pub(super) disk: Arc<Disk>,
    pub(super) cache: Arc<Cache>,
    pub(super) rgrps: Arc<Rgrps>,
    pub(super) env: Arc<dyn Env>,
    pub(super) map: JournalMap,
    pub(super) writer: Mutex<Writer>,
    /// Whether peers may request this node's glocks.
    pub(super) is_shared: bool,
    pub(super) files: NodeFiles,
    pub(super) state: Mutex<State>,
    /// The two stages of a log flush: its blocks, and its header. It takes the second lock before it drops the first.
    pub(super) writing_blocks: tokio::sync::Mutex<()>,
    pub(super) writing_header: tokio::sync::Mutex<()>,
    /// Held exclusively by a checkpoint, and shared by the demotions that write one dinode in place.
    pub(super) checkpointing: tokio::sync::RwLock<()>,
    pub(super) writing_data: DataWriteLocks,
    /// One block of padding.
    pub(super) zeroes: BlockImage,
    /// Held for each batch of a checkpoint, so that only one of them at a time competes for `checkpointing`.
    pub(super) batching: tokio::sync::Mutex<()>,
    /// Queues the operations that wait for log space.
    pub(super) space_queue: tokio::sync::Mutex<()>,
    /// Number of the last transaction that is durable.
    pub(super) durable: AtomicU64,
    /// Number of the last transaction that would survive a crash, with its header or by its summary.
    pub(super) recoverable: AtomicU64,
    pub(super) detached: DetachedFlushes,
    /// Held by the demotion that writes blocks in place and revokes them.
    pub(super) revoking: tokio::sync::Mutex<()>,
    /// The number of completed writes of file data, and how many of them a device flush has covered.
    pub(super) data_written: AtomicU64,
    pub(super) data_flushed: AtomicU64,
    /// Whether freed blocks are discarded.
    pub(super) discards: AtomicBool,
    /// See [`Journal::leave_orphans`].
    pub(super) leaves_orphans: AtomicBool,
    /// Held while blocks are discarded.
    pub(super) discarding: tokio::sync::Mutex<()>,
    /// Signalled when writeback, a commit or a discard is due.
    pub pressure: tokio::sync::Notify,
    /// Signalled when a checkpoint may be due.
    pub(crate) checkpoint_due: tokio::sync::Notify,
    /// Signalled after a commit, and when the last dirty data of an inode has been written.
    pub(crate) written: tokio::sync::Notify,
    /// Wakes all of its waiters after a log flush, also one that has failed.
    pub(super) committed: tokio::sync::Notify,
    pub(crate) entry_changes: EntryChanges,
}

/// The per-node system files that log headers refer to, or that have receipts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeFiles {
    /// The node's statfs_change dinode; it is pinned in the cache.
    pub statfs_change: InodeNo,
    /// The node's inum_range dinode, which is pinned too.
    pub inum_range: InodeNo,
    /// The node's quota_change dinode.
    pub quota_change: InodeNo,
}

impl Journal {
    /// Continues the journal at `start`.
    #[must_use]
    pub(crate) fn new(
        disk: Arc<Disk>,
        cache: Arc<Cache>,
        rgrps: Arc<Rgrps>,
        env: Arc<dyn Env>,
        map: JournalMap,
        files: NodeFiles,
        start: Start,
    ) -> Self {
        let next = map.advance(start.head, 1);
        let state = State {
            running: RunningTransaction::next(1),
            local_statfs: start.local,
            local_statfs_sealed: start.local,
            orphans_sealed: OrphanGroups::all(),
            next,
            sequence: start.sequence,
            tail: start.head,
            tail_next: start.head,
            clean: true,
            ..State::default()
        };
        Self {
            zeroes: vec![0; disk.block_size().bytes()].into(),
            disk,
            cache,
            rgrps,
            env,
            map,
            writer: Mutex::new(start.writer),
            is_shared: start.writer != Writer::SINGLE_NODE,
            files,
            state: Mutex::new(state),
            writing_blocks: tokio::sync::Mutex::new(()),
            writing_header: tokio::sync::Mutex::new(()),
            checkpointing: tokio::sync::RwLock::new(()),
            writing_data: DataWriteLocks::default(),
            batching: tokio::sync::Mutex::new(()),
            space_queue: tokio::sync::Mutex::new(()),
            durable: AtomicU64::new(0),
            recoverable: AtomicU64::new(0),
            detached: DetachedFlushes::default(),
            revoking: tokio::sync::Mutex::new(()),
            data_written: AtomicU64::new(0),
            data_flushed: AtomicU64::new(0),
            discards: AtomicBool::new(false),
            leaves_orphans: AtomicBool::new(false),
            discarding: tokio::sync::Mutex::new(()),
            pressure: tokio::sync::Notify::new(),
            checkpoint_due: tokio::sync::Notify::new(),
            written: tokio::sync::Notify::new(),
            committed: tokio::sync::Notify::new(),
            entry_changes: EntryChanges::default(),
        }
    }

    pub(super) fn block_size(&self) -> BlockSize {
        self.disk.block_size()
    }

    /// The number of this node's journal.
    #[must_use]
    pub const fn jid(&self) -> u32 {
        self.map.jid()
    }

    /// Its length, in blocks.
    #[must_use]
    pub const fn blocks(&self) -> u32 {
        self.map.blocks()
    }

    /// This node's changes of the statfs counters that are not yet in the statfs file.
    #[must_use]
    pub(crate) fn local(&self) -> StatfsDelta {
        self.state.lock().local_statfs
    }

    /// Whether there may be freed blocks that become available only after a log flush or a discard.
    #[must_use]
    pub(crate) fn has_pending_frees(&self) -> bool {
        let state = self.state.lock();
        !state.running.freed.is_empty() || !state.sealed.is_empty() || !state.to_discard.is_empty()
    }

    /// Whether the file data of `ino` at `addr` is dirty.
    #[must_use]
    pub(crate) fn is_unwritten(&self, ino: InodeNo, addr: BlockAddr) -> bool {
        self.has_unwritten(ino, addr, 1)
    }

    /// Does the background work that `pressure` announces: writes back file data, commits and discards.
    pub(crate) async fn relieve_pressure(&self) -> Result<(), FsError> {
        if self.state.lock().is_writeback_due() {
            self.write_data(None).await?;
        }
        if self.is_commit_due(&self.state.lock()) {
            self.flush_running(false).await?;
        }
        if !self.state.lock().to_discard.is_empty() {
            self.discard_freed().await?;
        }
        Ok(())
    }

    /// Makes the next [`Journal::close`] write a clean header even if the last header is clean already. This call
    /// writes nothing.
    pub(crate) fn write_clean_header(&self) {
        self.state.lock().clean = false;
    }

    /// Sets whether this node leaves orphans. Its clean headers then carry the `RECOVERY` flag, like that of a replayed
    /// journal, which makes peers and the next mount scan for orphans.
    pub fn leave_orphans(&self, are_left: bool) {
        self.leaves_orphans.store(are_left, Ordering::Relaxed);
    }

    /// Writes a header now that records that this node has orphans, so that they are found even if it fails.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn record_orphans(&self) -> Result<(), FsError> {
        self.leave_orphans(true);
        self.write_clean_header();
        self.write_log(HeaderReason::Clean, 0).await
    }

    /// Writes everything in place, and then a header that marks the journal clean.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn close(&self) -> Result<(), FsError> {
        loop {
            self.sync().await?;
            if !mutant!(CleanTooEarly) {
                self.checkpoint_all().await?;
            }
            self.write_log(HeaderReason::Clean, 0).await?;
            if self.state.lock().clean {
                return self.discard_freed().await;
            }
        }
    }
}
