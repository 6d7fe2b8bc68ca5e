//! The block cache of a volume, with clock eviction.
//!
//! Invariants
//! * An image never changes; a change replaces it. Its holder therefore has a snapshot of the block.
//! * A pinned block is never evicted. Pins protect state that the disk lacks: a transaction, a block that awaits its
//!   write in place, dirty file data, a loaded resource group.
//! * An evicted block can be reread from the disk, byte for byte.
//! * A block that was read from the disk is inserted only if it is certain to be the latest version: either the reader
//!   holds the glock that covers it, or the block has not been cached since the read began.
//! * Each block carries the grant sequence number at which it was read or replaced. A block that was cached before the
//!   grant of its glock counts as absent ([`CacheView`]), unless it is pinned: a glock is not demoted while a block
//!   that it covers is pinned.
//! * The header of an evicted dinode keeps the block's grant sequence number, and is removed when the block is cached
//!   again or dropped. It is therefore valid exactly if the block would be, had it stayed.

mod prefetch;

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::Disk;
use crate::disk::blocks::{BlockImage, Blocks};
use crate::error::FsError;
use crate::format::block_size::BlockSize;
use crate::format::dinode::{self, Dinode};
use crate::format::meta::{self, BlockKind};
use crate::types::bounded::BoundedMap;
use crate::types::grant_seq::{GrantCounter, GrantSeq};
use crate::types::{BlockAddr, InodeNo};

/// The number of shards, each of which has its own mutex.
const SHARDS: usize = 16;
/// The bytes that a dinode header and the other records of its inode take from the limit of the cache.
const HEADER_COST_BYTES: usize = 1280;
/// The entries that one insertion examines to free memory for dinode headers. Many may be pinned.
const HEADER_EVICTION_STEPS_MAX: usize = 8;

/// Hashes block numbers with one multiplication. That suffices because they are dense and no attacker chooses them.
#[derive(Default)]
pub(crate) struct AddrHasher(u64);

impl Hasher for AddrHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }
    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0 ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }
}

pub(crate) type AddrMap<K, V> = HashMap<K, V, BuildHasherDefault<AddrHasher>>;

struct CacheEntry {
    image: BlockImage,
    /// The image is at least as new as this grant sequence number.
    grant_seq: GrantSeq,
    pins: u32,
    /// Used since the clock hand passed.
    recent: bool,
}

impl CacheEntry {
    fn is_valid_since(&self, since: GrantSeq) -> bool {
        self.pins > 0 || self.grant_seq >= since
    }
}

/// The part of an evicted dinode that a stat needs.
struct DinodeHeader {
    bytes: [u8; dinode::HEADER_BYTES],
    grant_seq: GrantSeq,
}

/// A prefetch of a block that is in flight. The reader need not hold the block's glock.
struct PendingPrefetch {
    begun: GrantSeq,
    /// The block was freed during the read, or was cached and dropped again, so the disk may have changed since.
    outdated: bool,
}

#[derive(Default)]
struct Shard {
    entries: AddrMap<BlockAddr, CacheEntry>,
    /// The clock order. It may list blocks that have been dropped.
    clock: VecDeque<BlockAddr>,
    pending_prefetches: AddrMap<BlockAddr, PendingPrefetch>,
    /// Headers of evicted dinodes; none of these blocks is in `entries`.
    headers: BoundedMap<BlockAddr, DinodeHeader>,
}

impl Shard {
    fn remove(&mut self, addr: BlockAddr) {
        self.entries.remove(&addr);
        if let Some(read) = self.pending_prefetches.get_mut(&addr) {
            read.outdated = true;
        }
    }

    /// Evicts a block, and keeps its header if it is a dinode.
    fn evict(&mut self, addr: BlockAddr) {
        if let Some(entry) = self.entries.get(&addr)
            && meta::header(&entry.image).is_some_and(|header| header.kind.get() == BlockKind::DINODE.0)
            && let Some(bytes) = entry.image.first_chunk()
        {
            self.headers.insert(addr, DinodeHeader { bytes: *bytes, grant_seq: entry.grant_seq });
        }
        self.remove(addr);
    }
}

/// The block cache of a volume.
pub struct Cache {
    disk: Arc<Disk>,
    grant_counter: Arc<GrantCounter>,
    shards: [Mutex<Shard>; SHARDS],
    shard_entries_max: usize,
    /// Signalled when a prefetch request ends.
    prefetched: tokio::sync::Notify,
    /// Prefetched file data, oldest first.
    prefetched_data: Mutex<VecDeque<BlockAddr>>,
}

impl Cache {
    /// A cache that keeps at most `limit_bytes` of blocks that can be evicted.
    #[must_use]
    pub(crate) fn new(disk: Arc<Disk>, limit_bytes: u64) -> Self {
        // Each entry costs its block and about 128 bytes around it.
        let per_entry = disk.block_size().bytes_u64() + 128;
        let entries = usize::try_from(limit_bytes / per_entry).unwrap_or(usize::MAX);
        let shards = std::array::from_fn(|_| Mutex::default());
        Self {
            disk,
            grant_counter: Arc::default(),
            shards,
            shard_entries_max: (entries / SHARDS).max(16),
            prefetched: tokio::sync::Notify::new(),
            prefetched_data: Mutex::default(),
        }
    }

    /// The cache also keeps the headers of up to `count_max` evicted dinodes.
    pub(crate) fn keeping_dinode_headers(mut self, count_max: usize) -> Self {
        for shard in &mut self.shards {
            shard.get_mut().headers = BoundedMap::new(count_max / SHARDS);
        }
        self
    }

    /// The counter of grants, with which glocks tell stale blocks from valid ones.
    #[must_use]
    pub(crate) const fn grant_counter(&self) -> &Arc<GrantCounter> {
        &self.grant_counter
    }

    /// The view for the holder of a glock that was granted at `since`.
    #[must_use]
    pub(crate) const fn since(&self, since: GrantSeq) -> CacheView<'_> {
        CacheView { cache: self, since, inode: None }
    }

    fn shard(&self, addr: BlockAddr) -> &Mutex<Shard> {
        // Each 16 adjacent blocks share a shard. The number is mixed because resource group bitmaps are evenly spaced.
        let mixed = (addr.0 >> 4).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let index = usize::try_from(mixed % SHARDS as u64).unwrap_or(0);
        &self.shards[index]
    }

    /// Blocks that the cache keeps at most, unless more are pinned.
    #[must_use]
    pub(crate) const fn limit_blocks(&self) -> usize {
        self.shard_entries_max * SHARDS
    }

    /// The block, if it is in memory.
    #[must_use]
    pub(crate) fn get(&self, addr: BlockAddr) -> Option<BlockImage> {
        self.since(GrantSeq::START).get(addr)
    }

    /// The block and its number of pins, if it has any.
    pub(crate) fn pinned(&self, addr: BlockAddr) -> Option<(BlockImage, u32)> {
        let shard = self.shard(addr).lock();
        shard.entries.get(&addr).filter(|entry| entry.pins > 0).map(|entry| (Arc::clone(&entry.image), entry.pins))
    }

    /// Inserts and pins a block that was just read. If the block has been cached meanwhile, pins that image instead.
    pub(crate) fn keep_pinned(&self, addr: BlockAddr, image: BlockImage) {
        let mut shard = self.shard(addr).lock();
        match shard.entries.get_mut(&addr) {
            Some(entry) => entry.pins += 1,
            None => self.insert(&mut shard, addr, image, self.grant_counter.now(), 1),
        }
    }

    /// Replaces the block's image, or adds it; `pin` adds a pin.
    pub(crate) fn replace(&self, addr: BlockAddr, image: BlockImage, pin: bool) {
        let pins = u32::from(pin);
        let mut shard = self.shard(addr).lock();
        if let Some(entry) = shard.entries.get_mut(&addr) {
            entry.image = image;
            entry.grant_seq = self.grant_counter.now();
            entry.pins += pins;
            entry.recent = true;
        } else {
            self.insert(&mut shard, addr, image, self.grant_counter.now(), pins);
        }
    }

    /// Changes the block in place if it is in memory, and returns its new image; `pin` adds a pin.
    pub fn change(&self, addr: BlockAddr, pin: bool, change: impl FnOnce(&mut [u8])) -> Option<BlockImage> {
        let mut shard = self.shard(addr).lock();
        let entry = shard.entries.get_mut(&addr)?;
        entry.pins += u32::from(pin);
        change(Arc::make_mut(&mut entry.image));
        Some(Arc::clone(&entry.image))
    }

    /// Removes one pin.
    pub(crate) fn unpin(&self, addr: BlockAddr) {
        let mut shard = self.shard(addr).lock();
        if let Some(entry) = shard.entries.get_mut(&addr) {
            entry.pins = entry.pins.saturating_sub(1);
        }
    }

    /// Pins a block that is in memory; false if it is not.
    pub(crate) fn pin(&self, addr: BlockAddr) -> bool {
        let mut shard = self.shard(addr).lock();
        let entry = shard.entries.get_mut(&addr);
        entry.map(|entry| entry.pins += 1).is_some()
    }

    /// Drops a block that was freed, unless it is pinned.
    pub(crate) fn forget(&self, addr: BlockAddr) {
        let mut shard = self.shard(addr).lock();
        shard.headers.remove(addr);
        if shard.entries.get(&addr).is_none_or(|entry| entry.pins == 0) {
            shard.remove(addr);
        }
    }

    fn insert(&self, shard: &mut Shard, addr: BlockAddr, image: BlockImage, grant_seq: GrantSeq, pins: u32) {
        shard.headers.remove(addr);
        shard.entries.insert(addr, CacheEntry { image, grant_seq, pins, recent: pins > 0 });
        shard.clock.push_back(addr);
        // Each turn of the hand gives an entry one more chance, so two turns find a victim if there is any.
        let mut steps_left = shard.clock.len() * 2;
        let header_blocks = shard.headers.len() * HEADER_COST_BYTES / self.block_size().bytes();
        let entries_max = self.shard_entries_max - header_blocks.min(self.shard_entries_max * 2 / 3);
        let last_for_headers = steps_left.saturating_sub(HEADER_EVICTION_STEPS_MAX);
        while shard.entries.len() > if steps_left > last_for_headers { entries_max } else { self.shard_entries_max }
            && steps_left > 0
        {
            steps_left -= 1;
            let Some(victim) = shard.clock.pop_front() else { break };
            match shard.entries.get_mut(&victim) {
                None => {}
                Some(entry) if entry.pins > 0 => shard.clock.push_back(victim),
                Some(entry) if entry.recent => {
                    entry.recent = false;
                    shard.clock.push_back(victim);
                }
                Some(_) if victim == addr => shard.clock.push_back(victim),
                Some(_) => shard.evict(victim),
            }
        }
        // Dropped blocks leave their addresses in the clock.
        if shard.clock.len() > shard.entries.len() * 2 + 64 {
            let Shard { entries, clock, .. } = shard;
            let mut seen = AddrMap::<BlockAddr, ()>::default();
            clock.retain(|cached| entries.contains_key(cached) && seen.insert(*cached, ()).is_none());
        }
    }

    /// Reads a metadata block and pins it.
    ///
    /// # Errors
    /// As [`Blocks::meta`].
    pub(crate) async fn meta_pinned(&self, addr: BlockAddr, kind: BlockKind) -> Result<(), FsError> {
        let image = self.meta(addr, kind).await?;
        self.keep_pinned(addr, image);
        Ok(())
    }
}

impl Blocks for Cache {
    fn block_size(&self) -> BlockSize {
        self.disk.block_size()
    }

    async fn meta(&self, addr: BlockAddr, kind: BlockKind) -> Result<BlockImage, FsError> {
        self.since(GrantSeq::START).meta(addr, kind).await
    }

    async fn data(&self, addr: BlockAddr) -> Result<BlockImage, FsError> {
        self.since(GrantSeq::START).data(addr).await
    }
}

/// The cache as the holder of a glock sees it: unpinned blocks that were cached before the grant count as absent.
#[derive(Clone, Copy)]
pub struct CacheView<'a> {
    cache: &'a Cache,
    since: GrantSeq,
    /// The owner of the blocks, for the record of unreadable ones.
    inode: Option<InodeNo>,
}

impl CacheView<'_> {
    pub(crate) const fn for_inode(self, inode: InodeNo) -> Self {
        Self { inode: Some(inode), ..self }
    }

    /// The block, if it is in memory.
    #[must_use]
    pub(crate) fn get(&self, addr: BlockAddr) -> Option<BlockImage> {
        let mut shard = self.cache.shard(addr).lock();
        let entry = shard.entries.get_mut(&addr).filter(|entry| entry.is_valid_since(self.since))?;
        entry.recent = true;
        Some(Arc::clone(&entry.image))
    }

    /// The dinode of `ino`. Its block is read only if neither that nor its header is in memory.
    pub(crate) async fn dinode(&self, ino: InodeNo) -> Result<Dinode, FsError> {
        if let Some(header) = self.dinode_header(ino.addr()) {
            self.cache.disk.health.check()?;
            return Dinode::parse(ino, &header, self.block_size());
        }
        Dinode::parse(ino, &self.meta(ino.addr(), BlockKind::DINODE).await?, self.block_size())
    }

    /// The dinode of `ino`, if its block or its header is in memory and is valid.
    pub(crate) fn cached_dinode(&self, ino: InodeNo) -> Option<Dinode> {
        match self.dinode_header(ino.addr()) {
            Some(header) => Dinode::parse(ino, &header, self.block_size()).ok(),
            None => Dinode::parse(ino, &self.get(ino.addr())?, self.block_size()).ok(),
        }
    }

    fn dinode_header(&self, addr: BlockAddr) -> Option<[u8; dinode::HEADER_BYTES]> {
        let shard = self.cache.shard(addr).lock();
        shard.headers.get(addr).filter(|header| header.grant_seq >= self.since).map(|header| header.bytes)
    }

    /// Keeps the dinode and the file data that came with the grant. Returns false if the dinode is invalid.
    pub(crate) fn receive(&self, ino: InodeNo, blocks: &[(BlockAddr, BlockImage)]) -> bool {
        let Some((first, dinode)) = blocks.first() else { return false };
        let disk = &self.cache.disk;
        let is_valid = *first == ino.addr() && disk.check_meta(*first, dinode, BlockKind::DINODE).is_ok();
        for (addr, image) in blocks.iter().filter(|(addr, _)| is_valid && disk.check_pointer(*addr).is_ok()) {
            self.insert_or_get(*addr, Arc::clone(image), self.since);
        }
        is_valid
    }

    /// Caches a block whose read began at `begun`, unless a valid image is cached already. Returns the cached image.
    fn insert_or_get(&self, addr: BlockAddr, image: BlockImage, begun: GrantSeq) -> BlockImage {
        let cache = self.cache;
        let mut shard = cache.shard(addr).lock();
        let Some(entry) = shard.entries.get_mut(&addr) else {
            cache.insert(&mut shard, addr, Arc::clone(&image), begun, 0);
            return image;
        };
        if !entry.is_valid_since(self.since) {
            entry.image = image;
            entry.grant_seq = begun;
        }
        Arc::clone(&entry.image)
    }
}

impl Blocks for CacheView<'_> {
    fn block_size(&self) -> BlockSize {
        self.cache.disk.block_size()
    }

    async fn meta(&self, addr: BlockAddr, kind: BlockKind) -> Result<BlockImage, FsError> {
        let disk = &self.cache.disk;
        disk.health.check()?;
        if let Some(image) = self.get(addr) {
            meta::check(addr, &image, kind)?;
            return Ok(image);
        }
        if let Some(image) = Box::pin(self.get_prefetched(addr)).await {
            meta::check(addr, &image, kind)?;
            return Ok(image);
        }
        let begun = self.cache.grant_counter.now();
        let image = Box::pin(disk.read_meta_for(self.inode, addr, kind)).await?;
        Ok(self.insert_or_get(addr, image, begun))
    }

    async fn data(&self, addr: BlockAddr) -> Result<BlockImage, FsError> {
        let disk = &self.cache.disk;
        disk.health.check()?;
        if let Some(image) = self.get(addr) {
            return Ok(image);
        }
        disk.check_pointer(addr)?;
        let begun = self.cache.grant_counter.now();
        let block = Box::pin(disk.read_for(self.inode, addr, 1, |_| true)).await?;
        Ok(self.insert_or_get(addr, Arc::from(&block[..]), begun))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use block::mem::MemDevice;

    fn cache() -> Cache {
        let disk = Disk::new(Arc::new(MemDevice::new(64 << 20)), BlockSize::MAX);
        Cache::new(Arc::new(disk), 0)
    }

    fn image(byte: u8) -> BlockImage {
        Arc::from(vec![byte; 4096])
    }

    #[test]
    fn prefetched_block_never_hides_a_later_change() {
        let (cache, addr) = (cache(), BlockAddr(1000));
        assert!(cache.since(GrantSeq::START).mark_prefetching(addr));
        assert!(!cache.since(GrantSeq::START).mark_prefetching(addr));
        // Another operation reads, changes and writes the block, and it is evicted, before the first read returns.
        cache.replace(addr, image(2), false);
        cache.forget(addr);
        cache.complete_prefetch(addr, Some(image(1)));
        assert!(cache.get(addr).is_none());
        assert!(cache.since(GrantSeq::START).mark_prefetching(addr));
        cache.replace(addr, image(2), false);
        cache.complete_prefetch(addr, Some(image(1)));
        assert_eq!(cache.get(addr), Some(image(2)));
        // Without a concurrent change, the block is cached.
        assert!(cache.since(GrantSeq::START).mark_prefetching(BlockAddr(7)));
        cache.complete_prefetch(BlockAddr(7), Some(image(3)));
        assert_eq!(cache.get(BlockAddr(7)), Some(image(3)));
    }

    #[test]
    fn block_cached_before_the_grant_is_stale_unless_pinned() {
        let (cache, addr) = (cache(), BlockAddr(1000));
        let before = cache.since(cache.grant_counter().next());
        before.insert_or_get(addr, image(1), cache.grant_counter().now());
        assert!(cache.since(GrantSeq::START).mark_prefetching(BlockAddr(7)));
        // A peer holds the glock in between.
        let after = cache.since(cache.grant_counter().next());
        cache.complete_prefetch(BlockAddr(7), Some(image(1)));
        assert_eq!((after.get(addr), after.get(BlockAddr(7))), (None, None));
        assert_eq!(after.insert_or_get(addr, image(2), cache.grant_counter().now()), image(2));
        assert_eq!(after.get(addr), Some(image(2)));
        // A pinned change was made under the glock and stays valid.
        cache.replace(addr, image(3), true);
        assert_eq!(cache.since(cache.grant_counter().next()).get(addr), Some(image(3)));
    }

    #[test]
    fn the_header_of_an_evicted_dinode_is_valid_as_long_as_its_block_would_be() {
        let (cache, addr) = (cache().keeping_dinode_headers(1000), BlockAddr(7));
        let store_and_evict = |byte| {
            let mut block = vec![byte; 4096];
            meta::start(&mut block, BlockKind::DINODE);
            cache.replace(addr, Arc::from(block), false);
            assert_eq!(cache.since(GrantSeq::START).dinode_header(addr), None, "the block has replaced the header");
            (1000..3000).for_each(|other| cache.replace(BlockAddr(other), image(0), false));
            assert_eq!(cache.get(addr), None);
        };
        let last_byte = |since| cache.since(since).dinode_header(addr).map(|[.., last]| last);
        let granted = cache.grant_counter().next();
        store_and_evict(1);
        assert_eq!(last_byte(granted), Some(1));
        store_and_evict(2);
        assert_eq!(last_byte(granted), Some(2));
        assert_eq!(last_byte(cache.grant_counter().next()), None, "a peer may have held the glock");
        cache.forget(addr);
        assert_eq!(last_byte(granted), None, "the block was freed");
    }

    #[test]
    fn evenly_spaced_blocks_are_spread_over_the_shards() {
        let cache = cache();
        for distance in [32_768, 50_000, 524_288] {
            let shards: Vec<_> =
                (0..1600_u64).map(|number| std::ptr::from_ref(cache.shard(BlockAddr(number * distance)))).collect();
            let most = shards.iter().map(|one| shards.iter().filter(|other| *other == one).count()).max();
            assert!(most < Some(200), "{most:?} of 1600 at a distance of {distance}");
        }
    }

    #[test]
    fn only_unpinned_blocks_are_evicted() {
        let cache = cache();
        cache.keep_pinned(BlockAddr(0), image(1));
        // The cached image takes precedence.
        cache.keep_pinned(BlockAddr(0), image(9));
        for addr in 1..10_000 {
            cache.since(GrantSeq::START).insert_or_get(BlockAddr(addr), image(0), GrantSeq::START);
        }
        assert_eq!(cache.get(BlockAddr(0)), Some(image(1)));
        let kept = (0..10_000).filter(|addr| cache.get(BlockAddr(*addr)).is_some()).count();
        assert!(kept <= cache.limit_blocks());
        cache.unpin(BlockAddr(0));
        cache.forget(BlockAddr(0));
        assert!(cache.get(BlockAddr(0)).is_some());
        cache.unpin(BlockAddr(0));
        cache.forget(BlockAddr(0));
        assert!(cache.get(BlockAddr(0)).is_none());
    }
}
