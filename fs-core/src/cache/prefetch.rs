//! Reads blocks into the cache before they are needed, and merges nearby blocks into one request.
//!
//! No glock has to be held meanwhile. A block is valid only under a grant that precedes its read, and is discarded if
//! this node changes or frees it during the read. Errors are left to the operation that needs the block.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::StreamExt;

use super::{Cache, CacheView, PendingPrefetch};
use crate::disk::TRANSFER_BYTES_MAX;
use crate::disk::blocks::{BlockImage, Blocks};
use crate::format::meta::BlockKind;
use crate::types::BlockAddr;
use crate::types::grant_seq::GrantSeq;

const REQUESTS_MAX: usize = 32;
/// Prefetched file data takes at most this fraction of the cache, so that it does not evict the metadata.
const DATA_DIVISOR: usize = 8;

/// Blocks that are marked as being read. Operations that need one wait until its read ends or this value is dropped.
pub(crate) struct Prefetch<'a> {
    cache: &'a Cache,
    /// `None` for file data.
    kind: Option<BlockKind>,
    addrs: Vec<BlockAddr>,
}

impl Prefetch<'_> {
    /// Adds the readable blocks of `addrs` that `view` lacks.
    pub(crate) fn add(&mut self, view: CacheView<'_>, addrs: impl IntoIterator<Item = BlockAddr>) {
        let disk = &self.cache.disk;
        let is_readable = |addr| disk.check_pointer(addr).is_ok() && !disk.unreadable.contains(addr, 1);
        self.addrs.extend(addrs.into_iter().filter(|addr| is_readable(*addr) && view.mark_prefetching(*addr)));
    }

    pub(crate) async fn read(self) {
        Self::transfer_all(self.into_requests()).await;
    }

    /// Reads the blocks that are `wanted`, and those of the others that share a request with them.
    pub(crate) async fn read_around(self, wanted: &BTreeSet<BlockAddr>) {
        let mut requests = self.into_requests();
        requests.retain(|request| request.addrs.iter().any(|addr| wanted.contains(addr)));
        Self::transfer_all(requests).await;
    }

    fn into_requests(mut self) -> Vec<Self> {
        self.addrs.sort_unstable();
        let disk = &self.cache.disk;
        let mut requests = Vec::<Self>::new();
        let span_max = (TRANSFER_BYTES_MAX / disk.block_size().bytes()) as u64;
        for addr in std::mem::take(&mut self.addrs) {
            let is_near = |request: &&mut Self| {
                request.addrs.first().zip(request.addrs.last()).is_some_and(|(first, last)| {
                    let gap = addr.0 - last.0 - 1;
                    addr.0 - first.0 < span_max
                        && gap <= disk.request_cost_blocks() as u64
                        && (gap == 0 || !disk.unreadable.contains(*last, gap + 1))
                })
            };
            match requests.last_mut().filter(is_near) {
                Some(request) => request.addrs.push(addr),
                None => requests.push(Self { addrs: vec![addr], ..self }),
            }
        }
        requests
    }

    async fn transfer_all(requests: Vec<Self>) {
        futures_util::stream::iter(requests).for_each_concurrent(REQUESTS_MAX, Self::transfer).await;
    }

    async fn transfer(mut self) {
        let cache = self.cache;
        let block_bytes = self.cache.block_size().bytes();
        let Some((&first, &last)) = self.addrs.first().zip(self.addrs.last()) else { return };
        let index = |addr: BlockAddr| usize::try_from(addr.0 - first.0).unwrap_or(0);
        let Ok(blocks) = cache.disk.read_speculatively(first, index(last) + 1).await else { return };
        if self.kind.is_none() {
            let mut queue = cache.prefetched_data.lock();
            let excess = (queue.len() + self.addrs.len()).saturating_sub(cache.prefetch_budget()).min(queue.len());
            for addr in queue.drain(..excess) {
                cache.discard_clean(addr);
            }
            queue.extend(&self.addrs);
        }
        for addr in std::mem::take(&mut self.addrs) {
            let is_valid =
                |block: &&[u8]| self.kind.is_none_or(|kind| cache.disk.check_meta(addr, block, kind).is_ok());
            cache.complete_prefetch(addr, blocks.chunks(block_bytes).nth(index(addr)).filter(is_valid).map(Arc::from));
        }
    }
}

impl Drop for Prefetch<'_> {
    fn drop(&mut self) {
        for addr in &self.addrs {
            self.cache.complete_prefetch(*addr, None);
        }
        self.cache.prefetched.notify_waiters();
    }
}

impl Cache {
    /// Reads the metadata blocks at `addrs` that are not in memory. Their glocks need not be held.
    pub(crate) async fn prefetch(&self, addrs: &[BlockAddr], kind: BlockKind) {
        self.since(GrantSeq::START).prefetch(addrs.iter().copied(), Some(kind)).read().await;
    }

    /// An empty prefetch of metadata, or of file data without a `kind`.
    pub(crate) const fn begin_prefetch(&self, kind: Option<BlockKind>) -> Prefetch<'_> {
        Prefetch { cache: self, kind, addrs: Vec::new() }
    }

    /// The number of cache blocks that prefetched file data may take.
    pub(crate) const fn prefetch_budget(&self) -> usize {
        self.limit_blocks() / DATA_DIVISOR
    }

    fn discard_clean(&self, addr: BlockAddr) {
        let mut shard = self.shard(addr).lock();
        if shard.entries.get(&addr).is_some_and(|entry| entry.pins == 0) {
            shard.remove(addr);
        }
    }

    /// Keeps `image`, unless the block has been in memory since the read began and may have been changed.
    pub(super) fn complete_prefetch(&self, addr: BlockAddr, image: Option<BlockImage>) {
        let mut shard = self.shard(addr).lock();
        let read = shard.pending_prefetches.remove(&addr).filter(|read| !read.outdated);
        if let (Some(image), Some(read)) = (image, read)
            && !shard.entries.contains_key(&addr)
        {
            self.insert(&mut shard, addr, image, read.begun, 0);
        }
    }
}

impl<'a> CacheView<'a> {
    pub(crate) fn prefetch(self, addrs: impl IntoIterator<Item = BlockAddr>, kind: Option<BlockKind>) -> Prefetch<'a> {
        let mut prefetch = self.cache.begin_prefetch(kind);
        prefetch.add(self, addrs);
        prefetch
    }

    /// Whether the block or its dinode header is in memory, or is being read.
    pub(crate) fn has(&self, addr: BlockAddr) -> bool {
        self.is_in(&self.cache.shard(addr).lock(), addr)
    }

    fn is_in(&self, shard: &super::Shard, addr: BlockAddr) -> bool {
        shard.entries.get(&addr).is_some_and(|entry| entry.is_valid_since(self.since))
            || shard.headers.get(addr).is_some_and(|header| header.grant_seq >= self.since)
            || shard.pending_prefetches.contains_key(&addr)
    }

    /// Marks a block as being read and returns true, unless the view [has](CacheView::has) it.
    pub(super) fn mark_prefetching(&self, addr: BlockAddr) -> bool {
        let mut shard = self.cache.shard(addr).lock();
        if self.is_in(&shard, addr) {
            return false;
        }
        shard.entries.remove(&addr);
        shard
            .pending_prefetches
            .insert(addr, PendingPrefetch { begun: self.cache.grant_counter.now(), outdated: false });
        true
    }

    /// As [`CacheView::get`], but waits for a prefetch of the block that is in flight.
    pub(crate) async fn get_prefetched(&self, addr: BlockAddr) -> Option<BlockImage> {
        loop {
            let ended = self.cache.prefetched.notified();
            {
                let mut shard = self.cache.shard(addr).lock();
                if let Some(entry) = shard.entries.get_mut(&addr).filter(|entry| entry.is_valid_since(self.since)) {
                    entry.recent = true;
                    return Some(Arc::clone(&entry.image));
                }
                shard.pending_prefetches.get(&addr)?;
            }
            ended.await;
        }
    }
}
