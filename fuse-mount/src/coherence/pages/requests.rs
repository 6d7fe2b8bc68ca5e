//! Serves READ and WRITE, and keeps the page cache coherent with them and with other changes of file content.
//!
//! There are three kinds of WRITE: a direct write, which bypasses the page cache; a *write-through*, whose data the
//! kernel has also copied into its pages; and the writeback of a mapping.

use std::ops::Range;
use std::sync::Arc;

use fs_core::fs::ReadData;
use fs_core::ops::data::{PageUse, ReadKind};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, WriteFlags};
use fuse::requester::AccessMode;
use fuse::{Errno, FuseNodeId, Process, Reader, Requester};

use super::invalidation::PageInvalidation;
use super::ranges::ALL;
use super::reading::AdmittedRead;
use super::zeroed_writes::InodeLockHolder;
use crate::coherence::attributes::{CachedAttributes, SizeEffect, UpdateGuard};
use crate::coherence::cache::{CacheMode, KernelCache};
use crate::coherence::kernel::Destination;
use crate::coherence::kernel_versions::MmapSupport;
use crate::coherence::{CachePolicy, Coherence};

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
    _lock: Option<InodeLockHolder<'a>>,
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

    /// Await this between a truncation and its reply.
    pub(crate) async fn after_truncation(&self, node: FuseNodeId, size: u64) {
        if let Some(cache) = self.shared() {
            cache.drop_truncated_page(node, size).await;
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
        let node = FuseNodeId(ino.get());
        let mut blocked_since = None;
        loop {
            let reading = cache.begin_read(requester, node, range.clone()).await?;
            // A read-only open has counted as an access already.
            let intent = requester.intent;
            let usage = match reading.is_writable {
                true if intent.access != AccessMode::Read && !intent.keeps_atime => PageUse::AccessAndChange,
                true => PageUse::Change,
                false => PageUse::Read,
            };
            let data = self.fs.read_pages(ino, offset, len, usage).await?;
            let is_ready = tokio::select! {
                biased;
                is_ready = self.prepare_read_reply(requester, &reading, ino, &data) => Some(is_ready?),
                () = reading.until_overdue() => None,
            };
            match is_ready {
                Some(true) => return Ok(data),
                Some(false) => reading.yield_to_resize(*blocked_since.get_or_insert(cache.now())).await?,
                None => reading.withdraw().await,
            }
        }
    }

    /// Waits until the kernel's `i_size` fits `data`. Returns false if a local resize prevents that.
    async fn prepare_read_reply(
        &self,
        requester: &Requester,
        reading: &AdmittedRead,
        ino: InodeNo,
        data: &[u8],
    ) -> Result<bool, Errno> {
        let AdmittedRead { cache, node, range, is_writable } = reading;
        let end = range.start.saturating_add(data.len() as u64);
        cache.note_read(*node, end);
        if end < range.end && !cache.short_read(requester, &self.fs, ino, end).await? {
            return Ok(false);
        }
        if *is_writable {
            cache
                .prepare_writable_read(requester, &self.fs, ino, (range.start, data), self.may_write_through())
                .await?;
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
        // A kernel that can map a direct open writes the range back itself.
        if cache.kernel().is_some_and(|it| MmapSupport::of(it.protocol()) != MmapSupport::Direct)
            && !mutant!(ReadPastStores)
        {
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
        let Some(destinations) = cache.destinations(requester, node, range.start, data.len()).await else {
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
            CachePolicy::Shared(cache) => {
                cache.table.lock().select(|inode| inode.file.as_ref().is_some_and(|file| file.mappers > 0))
            }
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
            CachePolicy::Shared(cache) => cache.has_writeback(node) && !mutant!(LoseMappedMtime),
        }
    }

    /// Invalidates `range`, and keeps it out of the page cache until the result is dropped.
    pub(crate) async fn exclude_pages(&self, node: FuseNodeId, range: Range<u64>) -> Option<PageInvalidation> {
        let cache = self.shared().filter(|_| !mutant!(KeepOverwrittenPages))?;
        Some(cache.exclude(node, range).await)
    }

    /// Begins a request that may extend the file to `end`, and that changes `excluded` without going through the page
    /// cache.
    pub(crate) async fn begin_overwrite(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        end: u64,
        excluded: Option<Range<u64>>,
    ) -> Overwrite<'_> {
        // A write with `O_DIRECT` may be asynchronous, and then holds no inode lock.
        let lock = if requester.intent.is_direct { None } else { self.hold_inode_lock(node) };
        let mut update = None;
        if let Some(cache) = self.shared() {
            cache.yield_to_barrier(node).await;
            update = Some(cache.begin_update(requester, node, SizeEffect::AtLeast(end)));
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
        // Without peers the kernel knows the end of the file, and may send the parts of one append concurrently.
        let flags = WriteFlags { append: flags.append && self.mode.is_shared(), ..flags };
        let node = FuseNodeId(ino.get());
        let end = offset.saturating_add(data.len() as u64);
        if flags.from_cache {
            return self.write_back(requester, ino, offset..end, data, flags).await;
        }
        let is_data_sync = requester.intent.is_data_sync;
        let flags = WriteFlags { sync: flags.sync && !is_data_sync, ..flags };
        let cached = self.shared().filter(|_| requester.intent.is_write_through);
        let excluded = cached.is_none().then_some(if flags.append { ALL } else { offset..end });
        let is_parallel = requester.intent.is_direct && self.has_parallel_writes();
        let _parallel =
            self.shared().filter(|_| is_parallel).map(|cache| cache.begin_parallel_write(requester, node, end));
        let mut guard = self.begin_overwrite(requester, node, end, excluded).await;
        let written = match cached {
            Some(cache) if !mutant!(LoseWrittenPages) => {
                self.write_through(requester, cache, ino, (offset, data), flags, process.caller).await
            }
            _ => self.fs.write(ino, offset, data, flags, process.caller).await.map_err(Errno::from),
        };
        let written = match written {
            Ok(len) if is_data_sync => self.fs.fdatasync(ino).await.map(|()| len).map_err(Errno::from),
            written => written,
        };
        if let Some(cache) = cached {
            let unwritten = offset.saturating_add(written.unwrap_or(0).into())..end;
            cache.save_stores(node, unwritten.clone()).await;
            cache.discard_unwritten(node, &unwritten);
        }
        // An asynchronous write holds no inode lock, so a write-through may have cached the range again.
        if let Some(invalidation) = guard.invalidation.take() {
            invalidation.invalidate_after_reads().await;
            let cache = Arc::clone(&invalidation.cache);
            drop(invalidation);
            // A later refresh must not repeat a size from before this write.
            cache.with_attributes(node, CachedAttributes::count_reply);
            cache.await_refreshes(node).await;
        }
        match (&written, &self.policy, self.kernel.get()) {
            // The kernel counts from the offset that it sent, also for an append.
            (Ok(len), ..) if offset.saturating_add((*len).into()) == end => {
                if let Some(update) = guard.update.take() {
                    update.succeeded(SizeEffect::AtLeast(end));
                }
            }
            // The kernel turns a short asynchronous write into EIO.
            _ if self.mode.is_shared() => self.failed_writes.expect_truncation(node, process),
            (Err(_), CachePolicy::Unshared(unshared), Some(kernel)) => {
                unshared.write_failed(&**kernel, node, offset..end)
            }
            _ => {}
        }
        written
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
        ino: InodeNo,
        (offset, data): (u64, Vec<u8>),
        flags: WriteFlags,
        caller: Caller,
    ) -> Result<u32, Errno> {
        let node = FuseNodeId(ino.get());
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
        Ok(self.fs.write_through(ino, offset, restored.unwrap_or(data), flags, caller).await?)
    }

    pub(super) fn may_write_through(&self) -> bool {
        let mappings = self.kernel.get().map(|kernel| MmapSupport::of(kernel.protocol()));
        self.caches_read_write && self.mode == CacheMode::Cached || mappings == Some(MmapSupport::WriteThrough)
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
        cache.note_writeback(node);
        if self.may_write_through() {
            cache.note_zeroed_tail(node, range.end);
        }
        if !cache.covers_writeback(node, &range).await {
            if self.may_write_through() && cache.precedes_write_through(node, &range).await {
                let _admitted = cache.admit_write(node).await?;
                return Ok(self.fs.write_through(ino, range.start, data, flags, Caller::default()).await?);
            }
            tracing::warn!(inode = ino.get(), "mmap writeback arrived after glock demotion; data not written (EIO)");
            return Err(Errno::IO);
        }
        let is_complete = cache.restore_writeback(&self.fs, ino, range.start, &mut data).await?;
        let written = self.fs.write_back(ino, range.start, data, flags).await?;
        // Writeback ends inside a page only at the kernel's `i_size`. The kernel zeroes the rest of that page, where a
        // peer has appended, so the page is stale.
        if !range.end.is_multiple_of(rustix::param::page_size() as u64)
            && range.end < written.size_bytes
            && !mutant!(KeepStaleTail)
        {
            cache.invalidate_tail(node, range.end - 1);
        }
        if self.may_write_through() {
            cache.settle_zeroings(requester, node).await;
        }
        if is_complete { Ok(written.len) } else { Err(Errno::IO) }
    }
}
