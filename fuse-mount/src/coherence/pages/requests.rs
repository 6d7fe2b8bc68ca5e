//! Serves READ and WRITE, and keeps the page cache coherent with them and with other changes of file content.
//!
//! There are three kinds of WRITE: a direct write, which bypasses the page cache; a *write-through*, whose data the
//! kernel has also copied into its pages; and the writeback of a mapping.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fs_core::fs::ReadData;
use fs_core::ops::data::{PageUse, ReadKind, WriteRequest, Written};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, WriteFlags};
use fuse::requester::AccessMode;
use fuse::{Errno, FuseNodeId, Process, Reader, Requester};

use super::invalidation::PageInvalidation;
use super::reading::PageRead;
use crate::coherence::attributes::UpdateGuard;
use crate::coherence::cache::KernelCache;
use crate::coherence::driver::Running;
use crate::coherence::file::ranges::ALL;
use crate::coherence::file::{CallKind, File, Sample, SizeEffect};
use crate::coherence::kernel::Destination;
use crate::coherence::policy::MmapSupport;
use crate::coherence::timeouts::YIELD_MAX;
use crate::coherence::{CachePolicy, Coherence};

/// The kernel ends a direct request after 256 pages of the caller's buffers, each of which has at least one byte.
const SPLIT_APPEND_MIN_BYTES: usize = 256;

fn unless_direct(requester: &Requester, kind: ReadKind) -> ReadKind {
    if requester.intent.is_direct { ReadKind::Direct } else { kind }
}

/// A change of a file's content that bypasses the page cache. Drop it just before the reply.
pub(crate) struct Overwrite<'a> {
    coherence: &'a Coherence,
    node: FuseNodeId,
    privileges_dropped: u64,
    invalidation: Option<PageInvalidation>,
    update: Option<UpdateGuard<'a>>,
    _lock: Option<Running>,
}

impl Overwrite<'_> {
    /// Passes a new size to the kernels of all nodes. The change has left the file with at least `size`, and the local
    /// kernel will raise `i_size` to `end` by itself.
    pub(crate) async fn finish(mut self, requester: &Requester, end: u64, size: u64) {
        // A write with `O_DIRECT` can hold no inode lock, so a write-through may have cached the range again.
        if let Some(invalidation) = self.invalidation.take() {
            invalidation.invalidate_after_reads().await;
        }
        if let Some((cache, update)) = self.coherence.shared().zip(self.update.as_mut()) {
            cache.spread_growth(requester, self.node, (update.kind, update.before), end, size).await;
            // The kernel applies the parts of an asynchronous write only if all have succeeded.
            update.effect = (!requester.intent.is_direct).then_some(SizeEffect::AtLeast(end));
        }
    }

    /// As [`Overwrite::finish`], for a request that does not tell the size. `end` is `None` if it has failed.
    pub(crate) async fn finish_by_reading(self, requester: &Requester, ino: InodeNo, end: Option<u64>) {
        if self.update.is_some()
            && let Ok(attr) = self.coherence.fs.getattr(ino).await
        {
            self.finish(requester, end.unwrap_or(0).min(attr.size_bytes), attr.size_bytes).await;
        }
    }
}

impl Drop for Overwrite<'_> {
    fn drop(&mut self) {
        // The change may have cleared setuid or setgid bits. The count is per filesystem, so this may invalidate
        // needlessly.
        if self.coherence.fs.privileges_dropped() != self.privileges_dropped {
            self.coherence.invalidate_attributes(self.node);
        }
    }
}

impl Coherence {
    /// Waits for the background invalidation of the file's stale tail. Await this before a reply that carries a file's
    /// size, except in the request that set the size: the kernel holds back writeback during that one.
    pub(crate) async fn await_tail(&self, node: FuseNodeId) -> Result<(), Errno> {
        match self.shared() {
            Some(cache) => cache.await_tail(node).await,
            None => Ok(()),
        }
    }

    /// Serves READ.
    pub(crate) async fn read(
        &self,
        requester: &Requester,
        ino: InodeNo,
        offset: u64,
        len: u32,
        reader: Reader,
    ) -> Result<ReadData, Errno> {
        let Some(cache) = self.shared() else {
            let kind = unless_direct(requester, ReadKind::Cached);
            return self.fs.read_with(ino, offset, len, kind, requester.atime()).await.map_err(Errno::from);
        };
        let range = offset..offset.saturating_add(len.into());
        if reader == Reader::Process {
            return self.read_directly(requester, cache, ino, range, len).await;
        }
        let noted = cache.note_async_buffer(requester, FuseNodeId(ino.get()));
        let announced = self.announce_fault(requester, cache, ino);
        tokio::join!(biased; noted, announced, self.fill_pages(requester, cache, ino, range, len)).2
    }

    /// Tells the hold policy if a demotion has interrupted the user of a mapping. It sees read(2) by itself.
    async fn announce_fault(&self, requester: &Requester, cache: &KernelCache, ino: InodeNo) {
        if cache.file(FuseNodeId(ino.get()), File::has_mappers)
            && self.fs.is_turn_ending(ino)
            && let Some(kernel) = cache.kernel()
            && kernel.is_in_fault(requester.thread).await
        {
            self.fs.announce_fault(ino);
        }
    }

    async fn fill_pages(
        &self,
        requester: &Requester,
        cache: &Arc<KernelCache>,
        ino: InodeNo,
        range: Range<u64>,
        len: u32,
    ) -> Result<ReadData, Errno> {
        let (node, offset) = (FuseNodeId(ino.get()), range.start);
        let (mut waited, mut has_reserved) = (Duration::ZERO, false);
        loop {
            let reading = cache.begin_read(requester, node, range.clone()).await?;
            // A read-only open has counted as an access already.
            let intent = requester.intent;
            let usage = match reading.is_writable {
                true if intent.access != AccessMode::Read && !intent.keeps_atime => PageUse::AccessAndChange,
                true => PageUse::Change,
                false => PageUse::Read,
            };
            let sample = cache.file(node, |file| file.size.sample());
            let mut data = self.fs.read_pages(ino, offset, len, usage).await?;
            if reading.is_writable && !std::mem::replace(&mut has_reserved, true) {
                self.reserve_holes(requester, cache, ino, (offset, &data)).await?;
            }
            let is_ready = tokio::select! {
                biased;
                is_ready = self.prepare_read_reply(requester, &reading, (ino, &mut data, sample)) => Some(is_ready?),
                () = reading.until_overdue() => None,
            };
            match is_ready {
                Some(true) => {
                    let end = offset.saturating_add(data.len() as u64);
                    if end < range.end {
                        cache.with_file(node, |file| file.note_short_read(&range, end, cache.now()));
                        // Until the reply, the page is in the cache but cannot be seen there.
                        requester.keep_until_reply(Box::new(reading));
                    }
                    return Ok(data);
                }
                Some(false) => {
                    // A call that waits for its reply waits for no page.
                    if cache.file(node, |file| file.size.is_serving()) {
                        waited = Duration::ZERO;
                    }
                    reading.yield_to_lowering(&mut waited).await?;
                }
                None => reading.withdraw(YIELD_MAX).await,
            }
        }
    }

    /// Waits until the kernel's `i_size` fits `data`. Returns false if it is in excess.
    async fn prepare_read_reply(
        &self,
        requester: &Requester,
        reading: &PageRead,
        (ino, data, sample): (InodeNo, &mut ReadData, Sample),
    ) -> Result<bool, Errno> {
        let PageRead { cache, node, range, is_writable, .. } = reading;
        let end = range.start.saturating_add(data.len() as u64);
        if end < range.end {
            cache.with_file(*node, |file| file.size.observe_eof(sample, end));
        }
        // The kernel must get the whole of a change, and not only the part that this READ has found.
        if !data.is_empty() && cache.file(*node, |file| file.size.high() < end) {
            let found = if end < range.end { end } else { self.fs.getattr(ino).await?.size_bytes };
            cache.with_file(*node, |file| file.observe(sample, found));
        }
        let covered = if data.is_empty() { Some(end) } else { cache.cover(*node, end).await };
        let Some(covered) = covered else { return Ok(false) };
        if covered < range.end && !mutant!(SkipShortRead) && !cache.fits(requester, *node, covered).await? {
            return Ok(false);
        }
        data.truncate(usize::try_from(covered.saturating_sub(range.start)).unwrap_or(usize::MAX));
        if *is_writable && self.page_policy().may_write_through() {
            cache.guard_against_gap(requester, *node, (range.start, data)).await?;
        }
        Ok(true)
    }

    async fn read_directly(
        &self,
        requester: &Requester,
        cache: &Arc<KernelCache>,
        ino: InodeNo,
        range: Range<u64>,
        len: u32,
    ) -> Result<ReadData, Errno> {
        let node = FuseNodeId(ino.get());
        let began = self.ticket();
        // A kernel that can map a direct open writes the range back itself.
        if self.page_policy().mappings != MmapSupport::Direct && !mutant!(ReadPastStores) {
            cache.write_back_mappings(node, &range).await;
        }
        let data = self
            .fs
            .read_with(ino, range.start, len, unless_direct(requester, ReadKind::Uncached), requester.atime())
            .await?;
        // The mapped file may be stale, or have lost changes in the earlier daemon's crash. Only a new page fault
        // detects that, so the process must repeat its read.
        if cache.has_lost_buffer(requester, node, range.start, data.len()).await {
            return Err(Errno::INTR);
        }
        let Some(destinations) = cache.destinations(requester, node, range.start, data.len(), began).await? else {
            return Ok(data);
        };
        for Destination { ino, offset, part } in destinations {
            let index = |at: u64| usize::try_from(at).unwrap_or(usize::MAX);
            let Some((ino, part)) = InodeNo::new(ino).zip(data.get(index(part.start)..index(part.end))) else {
                continue;
            };
            self.fs.until_thawed().await;
            let _invalidation =
                cache.exclude(FuseNodeId(ino.get()), offset..offset.saturating_add(part.len() as u64)).await;
            // The ledger has no record of this change, so a crash must not lose it.
            self.fs.write_back(ino, offset, part.to_vec(), WriteFlags { sync: true, ..WriteFlags::default() }).await?;
        }
        cache.end_disturbed_read(requester);
        Ok(data)
    }

    /// Has the kernel write back all dirty mappings, and waits for that. sync(2) may only have started the writeback.
    pub(crate) async fn write_back_all_mappings(&self) {
        match (&self.policy, self.kernel.get()) {
            (CachePolicy::Shared(cache), _) => cache.write_back_all_mappings().await,
            (CachePolicy::Unshared(unshared), Some(kernel)) => unshared.write_back_all_mappings(&**kernel).await,
            (CachePolicy::Unshared(_), None) => {}
        }
    }

    /// Waits for the dirty mappings of a sync(2) that has sent no SYNCFS. A kernel that writes back copies of pages has
    /// queued them all. Its cache then stays, which matters because the periodic writeback of an anchor looks the same.
    pub async fn await_synced_mappings(&self) {
        let Some(kernel) = self.kernel.get() else { return };
        if !kernel.writes_back_copies() {
            return self.write_back_all_mappings().await;
        }
        let nodes = match &self.policy {
            CachePolicy::Shared(cache) => cache.mappable_files(),
            CachePolicy::Unshared(unshared) => unshared.mappable_files(),
        };
        for writeback in nodes.into_iter().filter_map(|node| kernel.await_writeback(node, ALL)) {
            writeback.await;
        }
    }

    /// Whether a mapping has changed the file. msync(2) arrives as fdatasync(2), and must make the new mtime durable.
    pub(crate) fn has_writeback(&self, node: FuseNodeId) -> bool {
        match &self.policy {
            CachePolicy::Unshared(unshared) => unshared.written_back.lock().contains(&node),
            CachePolicy::Shared(cache) => cache.file(node, File::has_writeback) && !mutant!(LoseMappedMtime),
        }
    }

    /// Invalidates `range`, and keeps it out of the page cache until the result is dropped.
    pub(crate) async fn exclude_pages(&self, node: FuseNodeId, range: Range<u64>) -> Option<PageInvalidation> {
        let cache = self.shared().filter(|_| !mutant!(KeepOverwrittenPages))?;
        Some(cache.exclude(node, range).await)
    }

    /// Begins a request that may extend the file to `end`, and that changes `excluded` without going through the page
    /// cache. [`Overwrite::finish`] must follow if it has changed the file.
    pub(crate) async fn begin_overwrite(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        (kind, end): (CallKind, u64),
        excluded: Option<Range<u64>>,
    ) -> Overwrite<'_> {
        // A write with `O_DIRECT` may be asynchronous, and then holds the inode lock only if it appends.
        let lock = if requester.intent.is_direct { None } else { self.hold_inode_lock(node) };
        let kind = Some(kind).filter(|kind| *kind != CallKind::Write || !requester.intent.is_direct);
        let mut update = None;
        if let Some(cache) = self.shared() {
            if kind.is_some() {
                cache.yield_to_probes_of_peers(node).await;
            }
            cache.yield_to_barrier(node).await;
            update = Some(cache.begin_update(requester, node, kind, end));
            if matches!(kind, Some(CallKind::Append { may_continue: true } | CallKind::Allocate)) {
                cache.yield_to_demotion(node).await;
            }
        }
        let mut invalidation = None;
        if let Some(range) = excluded {
            // An invalidation that began now would park the file's READs until the thaw.
            self.fs.until_thawed().await;
            if let Some(cache) = self.shared() {
                cache.yield_to_reads(node).await;
            }
            invalidation = self.exclude_pages(node, range).await;
        }
        let privileges_dropped = self.fs.privileges_dropped();
        Overwrite { coherence: self, node, privileges_dropped, invalidation, update, _lock: lock }
    }

    /// Serves WRITE.
    pub(crate) async fn write(
        &self,
        requester: &Requester,
        ino: InodeNo,
        (offset, data): (u64, Vec<u8>),
        flags: WriteFlags,
        process: Process,
    ) -> Result<u32, Errno> {
        let node = FuseNodeId(ino.get());
        let end = offset.saturating_add(data.len() as u64);
        // Without peers the kernel knows the end of the file, and may send the parts of one append concurrently.
        let is_position = |cache: &Arc<KernelCache>| cache.file(node, |file| !file.size.is_append(offset));
        let flags = WriteFlags {
            append: flags.append && self.shared().is_none_or(|it| !is_position(it)) && self.mode.is_shared(),
            ..flags
        };
        if flags.from_cache {
            return self.write_back(requester, ino, offset..end, data, flags).await;
        }
        let is_data_sync = requester.intent.is_data_sync;
        let flags = WriteFlags { sync: flags.sync && !is_data_sync, ..flags };
        let cached = self.shared().filter(|_| requester.intent.is_write_through);
        let excluded = cached.is_none().then_some(if flags.append { ALL } else { offset..end });
        let is_parallel = requester.intent.is_direct && self.has_parallel_writes();
        let _parallel = self.shared().filter(|_| is_parallel).map(|cache| cache.begin_parallel_write(requester, node));
        let call = if flags.append {
            (CallKind::Append { may_continue: cached.is_some() || data.len() >= SPLIT_APPEND_MIN_BYTES }, u64::MAX)
        } else {
            (CallKind::Write, end)
        };
        let guard = self.begin_overwrite(requester, node, call, excluded).await;
        let request = WriteRequest { ino, flags, caller: process.caller, is_cached: false };
        let written = match cached {
            Some(cache) if !mutant!(LoseWrittenPages) => {
                self.write_through(requester, cache, request, (offset, data)).await
            }
            _ => self.fs.write_as(request, offset, data).await.map_err(Errno::from),
        };
        let size = written
            .ok()
            .filter(|it| it.len > 0)
            .map(|it| if flags.append { it.size_bytes } else { offset + u64::from(it.len) });
        let written = match written {
            Ok(written) if is_data_sync => self.fs.fdatasync(ino).await.map(|()| written.len).map_err(Errno::from),
            written => written.map(|written| written.len),
        };
        // The kernel counts from the offset that it has sent, also for an append.
        let reached = offset.saturating_add(written.unwrap_or(0).into());
        if let Some(cache) = cached {
            cache.save_stores(node, reached..end).await;
            cache.discard_unwritten(node, &(reached..end));
        }
        if let Some(size) = size {
            guard.finish(requester, if reached > offset { reached } else { 0 }, size).await;
        }
        // The kernel turns a short asynchronous write into EIO.
        if written.is_err() || reached < end && self.mode.is_shared() {
            self.note_failed_write(node, offset..end, process);
        }
        written
    }

    fn note_failed_write(&self, node: FuseNodeId, range: Range<u64>, process: Process) {
        match (&self.policy, self.kernel.get()) {
            _ if self.mode.is_shared() => self.failed_writes.expect_truncation(node, process),
            (CachePolicy::Unshared(unshared), Some(kernel)) => unshared.write_failed(&**kernel, node, range),
            _ => {}
        }
    }

    /// Drops pages in the background, such as those of a write-through that fails without having been executed.
    pub(crate) fn discard_pages(&self, node: FuseNodeId, range: &Range<u64>) {
        if let Some(cache) = self.shared() {
            cache.discard_unwritten(node, range);
        }
    }

    async fn write_through(
        &self,
        requester: &Requester,
        cache: &Arc<KernelCache>,
        request: WriteRequest,
        (offset, data): (u64, Vec<u8>),
    ) -> Result<Written, Errno> {
        let (node, flags) = (FuseNodeId(request.ino.get()), request.flags);
        let beyond_size =
            cache.cached_beyond_size(requester, node, &(offset..offset.saturating_add(data.len() as u64))).await?;
        let restored =
            cache.restore_zeroed(requester, node, (offset, &data), beyond_size.clone(), flags.append).await?;
        let mut write = cache.begin_write_through(requester, node, offset, &data, beyond_size.as_ref()).await;
        // If O_APPEND was set after the open, the kernel's `i_size` may be outdated.
        if flags.append || restored.is_some() {
            write.mark_suspect();
        }
        let _admitted = cache.admit_write(node).await?;
        Ok(self.fs.write_as(WriteRequest { is_cached: true, ..request }, offset, restored.unwrap_or(data)).await?)
    }

    /// Serves the writeback of a mapping.
    async fn write_back(
        &self,
        requester: &Requester,
        ino: InodeNo,
        range: Range<u64>,
        mut data: Vec<u8>,
        flags: WriteFlags,
    ) -> Result<u32, Errno> {
        let node = FuseNodeId(ino.get());
        let cache = match &self.policy {
            CachePolicy::Shared(cache) => cache,
            CachePolicy::Unshared(unshared) => {
                unshared.written_back.lock().insert(node);
                return Ok(self.fs.write_back(ino, range.start, data, flags).await?.len);
            }
        };
        cache.with_file(node, |file| file.note_writeback(range.end - range.start));
        drop(cache.disturb(node));
        if self.page_policy().may_write_through() {
            cache.with_file(node, |file| file.note_zeroed_tail(range.end));
        }
        if !cache.covers_writeback(node, &range).await {
            if self.page_policy().may_write_through() && cache.precedes_write_through(node, &range).await {
                let _admitted = cache.admit_write(node).await?;
                let request = WriteRequest { ino, flags, caller: Caller::default(), is_cached: true };
                return Ok(self.fs.write_as(request, range.start, data).await?.len);
            }
            tracing::warn!(inode = ino.get(), "mmap writeback arrived after glock demotion; data not written (EIO)");
            return Err(Errno::IO);
        }
        let is_complete = cache.restore_writeback(&self.fs, ino, range.start, &mut data).await?;
        let written = self.fs.write_back(ino, range.start, data, flags).await?;
        if self.page_policy().may_write_through() {
            cache.settle_zeroings(requester, node).await;
        }
        if is_complete { Ok(written.len) } else { Err(Errno::IO) }
    }
}
