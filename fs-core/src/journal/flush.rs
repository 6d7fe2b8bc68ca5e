//! The log flush, which makes transactions durable. It seals the running transaction, writes its ordered data and its
//! log blocks, flushes the device, and writes the header that commits them.
//!
//! Commits are pipelined: one transaction's blocks are written while the header of the previous one is in flight. Any
//! other record waits for that header first, because its content depends on all transactions before it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use block::device::{Durability, IoBuf};
use futures_util::future::join;
use tokio::sync::MutexGuard;

use super::change::{LogClass, RunningTransaction};
use super::encode::{self, Encoder, LogImage};
use super::log::{CheckpointEntry, FlushedTransaction, Journal, SealedTransaction, State};
use super::owner::{Owner, OwnerKind};
use super::summarized::CoveredData;
use super::writeback::DataBatch;
use crate::alloc::rgrps::BitRun;
use crate::disk::WRITES_MAX;
use crate::error::FsError;
use crate::format::log::{self, NewHeader, StatfsDelta};
use crate::format::orphan_groups::OrphanGroups;
use crate::format::summary::Summary;
use crate::format::{dinode, meta, system_files};
use crate::types::BlockAddr;

/// Why a header is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeaderReason {
    /// Commits a transaction, if there is one.
    IfNeeded,
    /// Moves the tail, also without a transaction.
    Tail,
    /// Marks the journal clean.
    Clean,
    /// Names a new writer, unless the journal is clean.
    Writer,
}

/// A log record that is being written: a sealed transaction, or revokes alone with the number of the preceding
/// transaction.
#[derive(Default)]
struct SealedRecord {
    number: u64,
    metadata: Vec<LogImage>,
    jdata: Vec<LogImage>,
    revokes: Vec<BlockAddr>,
    freed: Vec<BitRun>,
    ordered: DataBatch,
    /// If the record begins with a summary, the data that this covers.
    covered: Option<CoveredData>,
    start: u32,
    header_position: u32,
    sequence: u64,
    tail: u32,
    /// The last transaction that this tail has passed.
    retires: u64,
    local: StatfsDelta,
    orphans: OrphanGroups,
    clean: bool,
}

/// A log flush in progress, with the locks of its stages.
struct LogFlush<'a> {
    journal: &'a Journal,
    writing_blocks: Option<MutexGuard<'a, ()>>,
    writing_header: Option<MutexGuard<'a, ()>>,
    /// It has sealed a record that is not durable yet.
    is_unfinished: bool,
}

impl<'a> LogFlush<'a> {
    async fn begin(journal: &'a Journal) -> Self {
        let writing_blocks = Some(journal.writing_blocks.lock().await);
        Self { journal, writing_blocks, writing_header: None, is_unfinished: false }
    }

    /// Waits until all earlier records are durable.
    async fn wait_for_earlier(&mut self) {
        if self.writing_header.is_none() {
            self.writing_header = Some(self.journal.writing_header.lock().await);
        }
    }

    /// Begins the second stage. The next transaction may then be sealed, unless this log flush has had both stages from
    /// the start.
    async fn begin_header(&mut self) {
        if self.writing_header.is_none() {
            self.wait_for_earlier().await;
            self.writing_blocks = None;
        }
    }
}

impl Drop for LogFlush<'_> {
    /// Withdraws the node if a log flush ends midway, by a panic or because its future is dropped. The sealed
    /// transaction exists nowhere else, and later ones would build on changes that the log lacks.
    fn drop(&mut self) {
        if self.is_unfinished {
            self.journal.disk.health.withdraw(&FsError::Bug("a journal commit was abandoned midway"));
            self.journal.committed.notify_waiters();
        }
    }
}

impl Journal {
    /// Makes transactions up to `number` durable.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn flush(&self, number: u64) -> Result<(), FsError> {
        if self.is_sealed(number) {
            return self.wait_until_durable(number).await;
        }
        self.write_log(HeaderReason::IfNeeded, number).await
    }

    fn is_sealed(&self, number: u64) -> bool {
        self.durable.load(Ordering::Acquire) >= number || self.state.lock().running.number > number
    }

    /// Waits for the log flush that has sealed transaction `number`.
    pub(super) async fn wait_until_durable(&self, number: u64) -> Result<(), FsError> {
        loop {
            let committed = self.committed.notified();
            self.disk.health.check()?;
            if self.durable.load(Ordering::Acquire) >= number {
                return Ok(());
            }
            committed.await;
        }
    }

    /// Performs one log flush: seals the running transaction, and writes its ordered data, its blocks and the header.
    pub(super) async fn write_log(&self, header: HeaderReason, number: u64) -> Result<(), FsError> {
        let mut flush = LogFlush::begin(self).await;
        if header != HeaderReason::IfNeeded {
            flush.wait_for_earlier().await;
        } else if self.is_sealed(number) {
            drop(flush);
            return self.wait_until_durable(number).await;
        }
        self.disk.health.check()?;
        // Held until the ordered data is written, so that no other writer has older data of it in flight.
        let data_lock = self.writing_data.lock_all().await;
        let data_lock = (!mutant!(DataWritersOverlap)).then_some(data_lock);
        flush.is_unfinished = true;
        let Some(sealed) = self.seal(header) else {
            flush.is_unfinished = false;
            let last = self.state.lock().running.number - 1;
            drop((data_lock, flush));
            return self.wait_until_durable(last).await;
        };
        let write_ordered = async {
            if !mutant!(OrderedDataSkipped) {
                self.write_batch(&sealed.ordered, WRITES_MAX).await?;
            }
            drop(data_lock);
            Ok::<_, FsError>(())
        };
        let (ordered, logged) = join(write_ordered, self.write_blocks(&sealed)).await;
        self.finish(flush, sealed, ordered.and(logged)).await
    }

    /// Writes the committed blocks of `owners` in place and logs their revokes, without touching the running
    /// transaction. Returns false if the log has no space for the revokes.
    pub(super) async fn write_revokes(&self, owners: &BTreeSet<Owner>) -> Result<bool, FsError> {
        let mut flush = LogFlush::begin(self).await;
        flush.wait_for_earlier().await;
        self.disk.health.check()?;
        let sealed = {
            let mut state = self.state.lock();
            let blocks = owners.iter().flat_map(|owner| state.replayable.of(*owner)).map(|(addr, _)| addr);
            let revokes: Vec<BlockAddr> = blocks.collect();
            if revokes.is_empty() {
                return Ok(true);
            }
            // The running transaction must still fit after this record and its header.
            let needed = encode::blocks_needed(self.block_size(), 0, 0, revokes.len()) + 1;
            if !self.has_space_after(&state, needed) {
                return Ok(false);
            }
            let number = state.running.number - 1;
            state.sealed.push_back(SealedTransaction { number, ..SealedTransaction::default() });
            self.assign_position(
                &mut state,
                HeaderReason::Tail,
                SealedRecord { number, revokes, ..SealedRecord::default() },
            )
        };
        flush.is_unfinished = true;
        // The two can run concurrently: the revokes take effect only with the header, which follows both and a device
        // flush.
        let (in_place, logged) = join(self.write_back_glocks(owners), self.write_blocks(&sealed)).await;
        self.finish(flush, sealed, in_place.and(logged)).await?;
        Ok(true)
    }

    /// Commits a record with its header, if its blocks and its ordered data have been `written`.
    async fn finish(
        &self,
        mut flush: LogFlush<'_>,
        sealed: SealedRecord,
        written: Result<(), FsError>,
    ) -> Result<(), FsError> {
        let committed = async {
            written?;
            // The log blocks and the ordered data must be durable before the header.
            let written = self.data_written.load(Ordering::Acquire);
            if !mutant!(NoFlushBeforeHeader) {
                self.disk.flush().await?;
            }
            self.data_flushed.fetch_max(written, Ordering::AcqRel);
            if mutant!(HeadersOutOfOrder) {
                return join(flush.begin_header(), self.write_header(&sealed)).await.1;
            }
            flush.begin_header().await;
            // The previous header may have failed.
            self.disk.health.check()?;
            self.note_blocks_durable();
            self.write_header(&sealed).await
        };
        committed.await.inspect_err(|error| self.disk.health.withdraw(error))?;
        self.note_header_durable();
        self.complete(sealed).await;
        flush.is_unfinished = false;
        self.written.notify_one();
        self.committed.notify_waiters();
        Ok(())
    }

    /// Replaces the running transaction by an empty one, takes images of all its blocks, and assigns it a position in
    /// the log. Returns `None` if there is nothing to write.
    fn seal(&self, header: HeaderReason) -> Option<SealedRecord> {
        let mut state = self.state.lock();
        let state = &mut *state;
        let is_empty = state.running.is_empty();
        let syncs = state.group.seal(is_empty);
        let needless = match header {
            HeaderReason::IfNeeded => is_empty,
            HeaderReason::Tail => is_empty && state.tail == state.tail_next,
            HeaderReason::Clean | HeaderReason::Writer => is_empty && state.clean,
        };
        if needless {
            return None;
        }
        if state.running.has_statfs_change && !mutant!(StatfsNotLogged) {
            self.log_statfs_change(state);
        }
        let number = state.running.number;
        let running = std::mem::replace(&mut state.running, RunningTransaction::next(number + 1));
        let mut metadata = Vec::new();
        let mut jdata = Vec::new();
        for (addr, (owner, class)) in &running.blocks {
            let jid = self.map.jid();
            let image = self.cache.change(*addr, false, |block| {
                if *class == LogClass::Metadata {
                    meta::seal(*addr, block, jid, self.disk.next_version());
                }
            });
            invariant!(image.is_some(), "block {addr} of the running transaction has left the cache");
            let Some(image) = image else { continue };
            let target = if *class == LogClass::Metadata { &mut metadata } else { &mut jdata };
            target.push(LogImage { addr: *addr, image, owner: *owner });
        }
        let mut revokes: Vec<BlockAddr> = running.revokes.iter().copied().collect();
        if mutant!(RevokesForgotten) {
            revokes.clear();
        }
        let mut ordered = DataBatch::default();
        for (addr, ino) in &running.ordered {
            self.add_to_batch(&mut ordered, &running.allocated, *addr, *ino);
        }

        let blocks = encode::blocks_needed(self.block_size(), metadata.len(), jdata.len(), revokes.len());
        let covered = self.plan_summary(state, &running, blocks, &ordered);
        let RunningTransaction { pending, runs, freed, .. } = running;
        state.sealed.push_back(SealedTransaction { number, pending, runs, syncs, covered: covered.clone() });
        state.local_statfs_sealed = state.local_statfs;
        state.orphans_sealed = self.rgrps.orphans.groups();
        let sealed = SealedRecord { number, metadata, jdata, revokes, freed, ordered, covered, ..Default::default() };
        Some(self.assign_position(state, header, sealed))
    }

    /// Assigns `sealed` the next position in the log, and fills in the values of its header.
    fn assign_position(&self, state: &mut State, header: HeaderReason, sealed: SealedRecord) -> SealedRecord {
        let SealedRecord { number, metadata, jdata, revokes, covered, .. } = &sealed;
        let blocks = encode::blocks_needed(self.block_size(), metadata.len(), jdata.len(), revokes.len())
            + usize::from(covered.is_some());
        let start = state.next;
        let header_position = self.map.advance(start, u32::try_from(blocks).unwrap_or(u32::MAX));
        state.next = self.map.advance(header_position, 1);
        state.sequence += 1;
        let retires = match state.flushed.front() {
            Some(oldest) => oldest.number - 1,
            // The previous record is in flight, and has set the tail.
            None if state.sealed.len() > 1 && !mutant!(TailPassesSealed) => 0,
            None if metadata.is_empty() && jdata.is_empty() => {
                state.tail_next = header_position;
                *number
            }
            None => {
                state.tail_next = start;
                number - 1
            }
        };
        // Any change that has arrived meanwhile keeps the journal dirty.
        state.clean =
            header == HeaderReason::Clean && blocks == 0 && (state.flushed.is_empty() || mutant!(CleanTooEarly));
        state.check_record(&self.map, start, blocks);
        let sequence = state.sequence;
        let tail = state.tail_next;
        let local = state.local_statfs_sealed;
        let clean = state.clean;
        SealedRecord {
            start,
            header_position,
            sequence,
            tail,
            retires,
            local,
            orphans: state.orphans_sealed.clone(),
            clean,
            ..sealed
        }
    }

    /// Brings the node's statfs_change file up to date, as part of the running transaction.
    fn log_statfs_change(&self, state: &mut State) {
        let addr = self.files.statfs_change.addr();
        let bytes = system_files::RawStatfs::new(state.local_statfs);
        let owner = Owner::new(OwnerKind::INODE, addr);
        let fresh = state.running.insert(addr, owner, LogClass::Metadata);
        self.cache.change(addr, fresh, |block| {
            if let Some(to) = block.get_mut(dinode::HEADER_BYTES..dinode::HEADER_BYTES + 24) {
                to.copy_from_slice(zerocopy::IntoBytes::as_bytes(&bytes));
            }
        });
    }

    /// Writes the log blocks of a sealed transaction.
    async fn write_blocks(&self, sealed: &SealedRecord) -> Result<(), FsError> {
        let mut encoder =
            Encoder::new(self.map.jid(), self.block_size(), &sealed.metadata, &sealed.jdata, &sealed.revokes);
        if let Some(covered) = &sealed.covered {
            encoder.prepend(self.summarize(sealed, covered, &encoder));
        }
        let count = encoder.block_count();
        #[cfg(debug_assertions)]
        self.write_early(sealed).await?;
        let piece = (crate::disk::TRANSFER_BYTES_MAX / self.block_size().bytes()).max(1);
        let mut done = 0;
        while done < count {
            let take = piece.min(count - done);
            let position = self.map.advance(sealed.start, u32::try_from(done).unwrap_or(0));
            let mut at = done;
            for run in self.map.runs(position, u32::try_from(take).unwrap_or(0)) {
                let mut buf = IoBuf::with_capacity(run.count as usize * self.block_size().bytes());
                encoder.append(at..at + run.count as usize, &mut buf);
                self.disk.write(run.addr, buf, Durability::Cached).await?;
                at += run.count as usize;
            }
            done += take;
        }
        Ok(())
    }

    /// The summary of a record whose other blocks `encoder` makes.
    fn summarize(&self, sealed: &SealedRecord, covered: &CoveredData, encoder: &Encoder<'_>) -> Vec<u8> {
        let mut logged = IoBuf::with_capacity(encoder.block_count() * self.block_size().bytes());
        encoder.append(0..encoder.block_count(), &mut logged);
        let contents: Vec<&[u8]> = [&*logged].into_iter().chain(covered.contents().map(|(_, bytes)| bytes)).collect();
        let summary = Summary {
            sequence: sealed.sequence,
            local: sealed.local,
            orphans: sealed.orphans.clone(),
            blocks: u32::try_from(encoder.block_count()).unwrap_or(u32::MAX),
            data: covered.extents.clone(),
        };
        summary.encode(self.map.jid(), self.block_size(), &contents)
    }

    /// For mutants: performs writes and discards before the header that they should follow.
    #[cfg(debug_assertions)]
    async fn write_early(&self, sealed: &SealedRecord) -> Result<(), FsError> {
        let is_rgrp = |image: &LogImage| {
            meta::header(&image.image).is_some_and(|header| header.kind.get() == meta::BlockKind::RGRP.0)
        };
        let is_early = |image: &&LogImage| mutant!(InPlaceBeforeCommit) || (mutant!(BitmapsEarly) && is_rgrp(image));
        let early = sealed.metadata.iter().filter(is_early);
        let early = early.chain(sealed.jdata.iter().filter(|_| mutant!(JournaledDataEarly)));
        let mut early: Vec<_> = early.map(|image| (image.addr, image.image.clone())).collect();
        early.sort_unstable_by_key(|(addr, _)| *addr);
        if mutant!(DiscardedEarly) {
            for run in sealed.freed.iter().filter(|_| self.discards.load(Ordering::Relaxed)) {
                if let Some(location) = self.rgrps.location(run.group) {
                    self.disk.discard(location.block_at(run.index), u64::from(run.len)).await?;
                }
            }
        }
        if early.is_empty() { Ok(()) } else { self.disk.write_sorted(&early, WRITES_MAX).await }
    }

    async fn write_header(&self, sealed: &SealedRecord) -> Result<(), FsError> {
        let position = sealed.header_position;
        let Some(addr) = self.map.addr(position) else {
            return Err(FsError::Invalid("log position outside the journal"));
        };
        let clean = log::flags::UNMOUNT | log::flags::FLUSH_SHUTDOWN;
        let flags = match (sealed.clean, self.leaves_orphans.load(Ordering::Relaxed)) {
            (true, true) => clean | log::flags::RECOVERY,
            (true, false) => clean,
            (false, _) => log::flags::FLUSH_NORMAL,
        };
        let mut block = IoBuf::zeroed(self.block_size().bytes());
        let header = NewHeader {
            jid: self.map.jid(),
            sequence: sealed.sequence,
            flags,
            tail: sealed.tail,
            blkno: position,
            addr: addr.0,
            time: self.env.now(),
            jinode: self.map.inode().get(),
            statfs_addr: self.files.statfs_change.get(),
            quota_addr: self.files.quota_change.get(),
            local: sealed.local,
            writer: *self.writer.lock(),
        };
        log::write_header(&mut block, &header, self.disk.checksums());
        sealed.orphans.write_to(&mut block);
        let began = self.env.monotonic();
        if mutant!(HeaderNotDurable) {
            self.disk.write(addr, block, Durability::Cached).await?;
        } else {
            self.disk.write_commit(addr, block, sealed.clean).await?;
        }
        self.state.lock().pace.note_latency(self.env.monotonic().saturating_sub(began));
        Ok(())
    }

    /// Called when the header is durable. Queues the images for their checkpoint, and makes the freed blocks available.
    async fn complete(&self, sealed: SealedRecord) {
        // A running checkpoint may be writing a block that was freed. That write must end before the block is reused.
        let checkpoint = if sealed.freed.is_empty() || mutant!(FreedBlockInFlight) {
            None
        } else {
            Some(self.checkpointing.write().await)
        };
        let mut state = self.state.lock();
        let state = &mut *state;
        let SealedTransaction { runs, syncs, .. } = state.sealed.pop_front().unwrap_or_default();
        if self.is_shared {
            state.replayable.commit(sealed.number, sealed.metadata.iter().chain(&sealed.jdata));
            for addr in &sealed.revokes {
                state.replayable.revoke(*addr);
            }
            state.replayable.retire(sealed.retires);
        }
        let mut blocks = Vec::new();
        for LogImage { addr, image, .. } in sealed.metadata.into_iter().chain(sealed.jdata) {
            if state.dequeue_checkpoint(addr) {
                self.cache.unpin(addr);
            }
            state.to_checkpoint.insert(addr, CheckpointEntry { image, transaction: sealed.number });
            state.backlog.committed.insert(addr);
            blocks.push(addr);
        }
        if !blocks.is_empty() {
            let remaining = blocks.len();
            let runs = runs.runs();
            state.backlog.logged_runs += runs;
            state.flushed.push_back(FlushedTransaction {
                number: sealed.number,
                start: sealed.start,
                blocks,
                runs,
                remaining,
            });
        }
        for addr in sealed.revokes.iter().filter(|_| !mutant!(FreedBlockCheckpointed)) {
            if state.dequeue_checkpoint(*addr) {
                self.cache.unpin(*addr);
            }
        }
        state.tail = sealed.tail;
        self.move_tail(state, sealed.header_position);
        state.check_counts();
        if self.is_checkpoint_due(state) {
            self.checkpoint_due.notify_one();
        }
        state.group.complete(syncs, self.env.monotonic(), state.pace.latency.unwrap_or_default());
        self.durable.store(sealed.number, Ordering::Release);
        self.recoverable.fetch_max(sealed.number, Ordering::AcqRel);
        self.release_freed(state, &sealed.freed);
        drop(checkpoint);
    }

    /// Drops the oldest transactions that are fully checkpointed, and sets the tail for the next header. `head` is the
    /// position of the last header.
    pub(super) fn move_tail(&self, state: &mut State, head: u32) {
        while let Some(flushed) = state.flushed.pop_front_if(|flushed| flushed.remaining == 0) {
            state.backlog.logged_runs -= flushed.runs;
        }
        state.tail_next = state.flushed.front().map_or(head, |flushed| flushed.start);
        if mutant!(TailTooFar) {
            state.tail_next = head;
        }
        if mutant!(TailMovedEarly) {
            state.tail = state.tail_next;
        }
    }
}
