//! Manages the resource groups of a volume: locks and loads them, and applies changes to their bitmaps.
//!
//! An allocated block is first reserved: it leaves `avail`, and neither the bitmap nor the disk changes. Then its
//! transaction is applied, or the reservation is cancelled. A freed block changes in the bitmap when its transaction is
//! applied, and becomes available only once that transaction is durable.
//!
//! The node holds a group's glock exclusively. Its own operations share the glock, and serialize briefly on the group's
//! mutex.
//!
//! A transaction may need several groups, in any order. To avoid a deadlock, it waits for a peer only for the first
//! one. If a peer holds a further one, the operation ends with `Contended`, waits for that group while it holds none,
//! and restarts. `glock/restart.rs` bounds those restarts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::avail;
use super::group::Loaded;
use super::orphans::Orphans;
use super::search::CandidateGroups;
use crate::cache::Cache;
use crate::disk::Disk;
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::meta::BlockKind;
use crate::format::rgrp::{BlockState, RgrpHeader, RgrpLocation};
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, Glocks};
use crate::types::{BlockAddr, InodeNo};

/// Contiguous blocks of one group that change to the same state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BitRun {
    /// Number of the group.
    pub group: usize,
    /// First block, as an index in the group.
    pub index: u32,
    /// Number of blocks.
    pub len: u32,
    /// Their new state.
    pub to: BlockState,
}

/// The result of locking a group for a transaction.
pub(crate) enum GroupLock<'a> {
    /// The glock was taken by this call.
    New(GlockGuard<'a>),
    /// The transaction already holds the glock.
    Held,
}

pub(super) struct ResourceGroup {
    pub(super) location: RgrpLocation,
    state: Mutex<Option<Loaded>>,
    loading: tokio::sync::Mutex<()>,
    /// Blocks that are available, or `UNKNOWN`. A hint for choosing a group.
    pub(super) available: AtomicU32,
    /// The number of further allocations that skip this group in their search for a better layout, because a peer has
    /// refused a try-lock.
    pub(super) backoff: AtomicU32,
}

/// The pinned header and bitmap blocks of a group at one moment. The unpinned ones do not change while this exists.
pub(crate) struct RgrpSnapshot<'a> {
    /// For each block, its image if it is pinned, and whether that is newer than the disk.
    pub(crate) blocks: Vec<Option<(Arc<[u8]>, bool)>>,
    _loading: tokio::sync::MutexGuard<'a, ()>,
}

const UNKNOWN: u32 = u32::MAX;

/// All resource groups of a volume.
pub struct Rgrps {
    disk: Arc<Disk>,
    pub(super) cache: Arc<Cache>,
    pub(super) glocks: Arc<Glocks>,
    /// Sorted by address. Growing the volume appends more.
    pub(super) groups: boxcar::Vec<ResourceGroup>,
    /// Serializes [`Rgrps::add`].
    adding: Mutex<()>,
    memory_bytes: u64,
    generations_ahead: u64,
    pub(super) candidates: CandidateGroups,
    pub(crate) orphans: Orphans,
    blocks_total: AtomicU64,
    /// The groups whose bitmaps are in memory.
    loaded: Mutex<BTreeSet<usize>>,
    loaded_max: AtomicUsize,
    /// The clock hand: the group at which the search for one to unload continues.
    hand: AtomicUsize,
}

impl Rgrps {
    /// Creates the groups at `locations`, which are sorted and do not overlap. Their bitmaps use at most about
    /// `memory_bytes`. A group's generation counter jumps by `generations_ahead` whenever the node acquires the group;
    /// the value differs from mount to mount.
    #[must_use]
    pub(crate) fn new(
        disk: Arc<Disk>,
        cache: Arc<Cache>,
        glocks: Arc<Glocks>,
        locations: Vec<RgrpLocation>,
        memory_bytes: u64,
        generations_ahead: u64,
    ) -> Self {
        let groups = Self {
            disk,
            cache,
            glocks,
            groups: boxcar::Vec::with_capacity(locations.len()),
            adding: Mutex::new(()),
            memory_bytes,
            generations_ahead,
            candidates: CandidateGroups::default(),
            orphans: Orphans::default(),
            blocks_total: AtomicU64::new(0),
            loaded: Mutex::default(),
            loaded_max: AtomicUsize::new(usize::MAX),
            hand: AtomicUsize::new(0),
        };
        groups.add(locations);
        groups
    }

    /// Adds those of `locations` that lie after all known groups. They are sorted and do not overlap.
    pub(crate) fn add(&self, locations: Vec<RgrpLocation>) {
        let _adding = self.adding.lock();
        let end = self.groups.count().checked_sub(1).and_then(|last| self.location(last)).map(RgrpLocation::end);
        for location in locations.into_iter().filter(|location| end.is_none_or(|end| location.addr >= end)) {
            let memory_bytes = u64::from(location.data / 4 + location.data / 8).max(1);
            let loaded_max = usize::try_from(self.memory_bytes / memory_bytes).unwrap_or(usize::MAX).max(4);
            self.loaded_max.fetch_min(loaded_max, Ordering::Relaxed);
            self.blocks_total.fetch_add(location.data.into(), Ordering::Relaxed);
            self.groups.push(ResourceGroup {
                location,
                state: Mutex::new(None),
                loading: tokio::sync::Mutex::new(()),
                available: AtomicU32::new(UNKNOWN),
                backoff: AtomicU32::new(0),
            });
        }
    }

    /// How many groups begin at `addr` or before.
    fn count_up_to(&self, addr: BlockAddr) -> usize {
        let mut known = 0;
        let mut end = self.groups.count();
        while known < end {
            let middle = known.midpoint(end);
            if self.location(middle).is_some_and(|location| location.addr <= addr) {
                known = middle + 1;
            } else {
                end = middle;
            }
        }
        known
    }

    fn block_size(&self) -> BlockSize {
        self.disk.block_size()
    }

    /// How many groups there are.
    #[must_use]
    pub(crate) fn count(&self) -> usize {
        self.groups.count()
    }

    /// The location of group `number` on the disk.
    #[must_use]
    pub(crate) fn location(&self, number: usize) -> Option<&RgrpLocation> {
        self.groups.get(number).map(|group| &group.location)
    }

    /// Blocks that the bitmaps describe, over all groups.
    #[must_use]
    pub(crate) fn blocks_total(&self) -> u64 {
        self.blocks_total.load(Ordering::Relaxed)
    }

    /// Whether the node has read the group under the glock that it holds.
    pub(super) fn is_known(&self, number: usize) -> bool {
        self.groups.get(number).is_some_and(|group| group.available.load(Ordering::Relaxed) != UNKNOWN)
    }

    /// The group that describes `addr`, and its index there.
    ///
    /// # Errors
    /// `PointerRange` when none does.
    pub(crate) fn locate(&self, addr: BlockAddr) -> Result<(usize, u32), FsError> {
        let number = self.count_up_to(addr).checked_sub(1);
        number
            .and_then(|number| Some((number, self.groups.get(number)?.location.index_of(addr)?)))
            .ok_or(CorruptKind::PointerRange { target: addr }.at(addr))
    }

    /// Checks that `count` contiguous blocks from `addr` on are data blocks of one group: none is a header or outside
    /// the volume.
    ///
    /// # Errors
    /// `PointerRange`.
    pub(crate) fn check_data(&self, addr: BlockAddr, count: u64) -> Result<(), FsError> {
        let outside = CorruptKind::PointerRange { target: addr }.at(addr);
        let last = addr.checked_add(count.saturating_sub(1)).ok_or(outside.clone())?;
        if self.locate(addr)?.0 == self.locate(last)?.0 { Ok(()) } else { Err(outside) }
    }

    /// The last group that begins at or before `addr`, or else the first group.
    #[must_use]
    pub(crate) fn near(&self, addr: BlockAddr) -> usize {
        self.count_up_to(addr).saturating_sub(1)
    }

    pub(super) fn state<'a>(&self, group: &'a ResourceGroup) -> Option<MappedMutexGuard<'a, Loaded>> {
        MutexGuard::try_map(group.state.lock(), Option::as_mut).ok()
    }

    /// Reads the header and bitmap blocks of a group. A cached block takes precedence over the disk, where its
    /// writeback may be in flight. The caller therefore holds the group's `loading` mutex, so that no other task loads
    /// and changes a block that is being read.
    async fn read_blocks(&self, location: &RgrpLocation) -> Result<Vec<Arc<[u8]>>, FsError> {
        let length = location.length as usize;
        self.disk.health.check()?;
        let cached: Vec<Option<Arc<[u8]>>> =
            (0..u64::from(location.length)).map(|block| self.cache.get(BlockAddr(location.addr.0 + block))).collect();
        if cached.iter().all(Option::is_some) {
            return Ok(cached.into_iter().flatten().collect());
        }
        self.disk.check_pointer(location.addr)?;
        let buf = self
            .disk
            .read_for(None, location.addr, length, |index| cached.get(index).is_some_and(Option::is_none))
            .await?;
        let mut blocks = Vec::with_capacity(length);
        for ((block, addr), cached) in buf.chunks(self.block_size().bytes()).zip(location.addr.0..).zip(cached) {
            let kind = if blocks.is_empty() { BlockKind::RGRP } else { BlockKind::RGRP_BITMAP };
            if let Some(image) = cached {
                blocks.push(image);
                continue;
            }
            self.disk.check_meta(BlockAddr(addr), block, kind)?;
            blocks.push(Arc::from(block));
        }
        Ok(blocks)
    }

    /// Whether the last attempt to read the group's header or bitmaps has failed.
    pub(super) fn is_unreadable(&self, group: &ResourceGroup) -> bool {
        self.disk.unreadable.contains(group.location.addr, group.location.length.into())
    }

    fn group(&self, number: usize) -> Result<&ResourceGroup, FsError> {
        self.groups.get(number).ok_or(FsError::Invalid("no such resource group"))
    }

    /// Locks a group for this node. `held` are the glocks of the groups that the transaction has locked.
    ///
    /// # Errors
    /// `Contended` if a peer holds the group and the transaction holds other groups; errors of the lock service.
    pub(super) async fn lock(&self, number: usize, held: &[GlockGuard<'_>]) -> Result<GroupLock<'_>, FsError> {
        let name = self.name(number)?;
        if held.is_empty() || !self.glocks.is_shared() {
            return self.glocks.lock_for_node(name).await.map(GroupLock::New);
        }
        // A second request could queue behind a peer's demote request, which waits for this transaction.
        if held.iter().any(|guard| guard.name() == name) {
            return Ok(GroupLock::Held);
        }
        let guard = self.glocks.lock_for_node_at_once(name).await?;
        guard.map(GroupLock::New).ok_or(FsError::Contended { lock: name })
    }

    pub(crate) fn name(&self, number: usize) -> Result<Name, FsError> {
        Ok(Name::rgrp(self.group(number)?.location.addr.0))
    }

    /// Loads a locked group and counts one more user, which keeps it in memory until [`Rgrps::exit`].
    pub(super) async fn enter(&self, number: usize) -> Result<&ResourceGroup, FsError> {
        let group = self.group(number)?;
        if let Some(mut loaded) = self.state(group) {
            loaded.users += 1;
            loaded.recent = true;
            return Ok(group);
        }
        let _loading = group.loading.lock().await;
        if let Some(mut loaded) = self.state(group) {
            loaded.users += 1;
            return Ok(group);
        }
        let blocks = self.read_blocks(&group.location).await?;
        let header = RgrpHeader::parse(&group.location, blocks.first().map_or(&[], |block| &block[..]))?;
        let slices: Vec<&[u8]> = blocks.iter().map(|block| &block[..]).collect();
        let (available, _) = avail::scan(&group.location, &slices, self.block_size());
        if available.count() != header.free {
            let kind = CorruptKind::RgrpFreeCount { counted: header.free, found: available.count() };
            return Err(kind.at(group.location.addr));
        }
        for (block, addr) in blocks.into_iter().zip(group.location.addr.0..) {
            self.cache.keep_pinned(BlockAddr(addr), block);
        }
        let is_newly_acquired = group.available.swap(available.count(), Ordering::Relaxed) == UNKNOWN;
        let mut loaded = Loaded::new(header, available);
        loaded.users = 1;
        if is_newly_acquired {
            // A crash of any node can roll the counter back. File handles of the lost inodes would then open new ones.
            loaded.generation_next = loaded.generation_next.wrapping_add(self.generations_ahead);
        }
        *group.state.lock() = Some(loaded);
        self.candidates.add(number);
        self.loaded.lock().insert(number);
        self.unload_excess();
        Ok(group)
    }

    /// Drops a group from memory when its glock is demoted. Its blocks have been written back, and no operation uses
    /// it.
    ///
    /// # Errors
    /// `Bug` if the group is unknown or in use.
    pub(crate) fn forget(&self, header: BlockAddr) -> Result<(), FsError> {
        let number = self.near(header);
        let Some(group) = self.groups.get(number).filter(|group| group.location.addr == header) else {
            return Err(FsError::Bug("demote request for an unknown resource group"));
        };
        let mut state = group.state.lock();
        if state.as_ref().is_some_and(|loaded| loaded.users > 0) {
            return Err(FsError::Bug("resource group demoted while in use"));
        }
        let was_loaded = state.take().is_some();
        for addr in (group.location.addr.0..group.location.data0.0).map(BlockAddr) {
            if was_loaded {
                self.cache.unpin(addr);
            }
            self.cache.forget(addr);
        }
        self.loaded.lock().remove(&number);
        self.candidates.remove(number);
        group.backoff.store(0, Ordering::Relaxed);
        group.available.store(UNKNOWN, Ordering::Relaxed);
        Ok(())
    }

    /// The next loaded group in clock order, while too many are loaded.
    fn next_to_unload(&self) -> Option<usize> {
        let loaded = Some(self.loaded.lock()).filter(|it| it.len() > self.loaded_max.load(Ordering::Relaxed))?;
        let number = *loaded.range(self.hand.load(Ordering::Relaxed)..).next().or(loaded.first())?;
        self.hand.store(number + 1, Ordering::Relaxed);
        Some(number)
    }

    /// Unloads unused groups beyond the limit.
    fn unload_excess(&self) {
        let visits_max = self.loaded_max.load(Ordering::Relaxed).saturating_mul(2);
        for number in std::iter::from_fn(|| self.next_to_unload()).take(visits_max) {
            let Some(group) = self.groups.get(number) else { return };
            let mut state = group.state.lock();
            match state.as_mut() {
                Some(loaded) if loaded.users == 0 && !loaded.recent => {
                    *state = None;
                    for addr in group.location.addr.0..group.location.data0.0 {
                        self.cache.unpin(BlockAddr(addr));
                    }
                    self.loaded.lock().remove(&number);
                }
                Some(loaded) => loaded.recent = false,
                None => {}
            }
        }
    }

    /// Updates the hints by which allocations choose a group.
    pub(super) fn publish(&self, number: usize, group: &ResourceGroup, loaded: &Loaded) {
        let available = loaded.avail.count();
        if group.available.swap(available, Ordering::Relaxed) < available {
            self.candidates.add(number);
        } else if available == 0 {
            self.candidates.remove(number);
        }
    }

    pub(super) fn exit(&self, number: usize) {
        if let Some(group) = self.groups.get(number)
            && let Some(mut loaded) = self.state(group)
        {
            loaded.users = loaded.users.saturating_sub(1);
            self.publish(number, group, &loaded);
        }
    }

    /// Prepares the change of a block from state `expected` to `to`. The group stays in memory until the change is
    /// applied, or cancelled with [`Rgrps::leave`]. `held` are the glocks of the groups that the transaction has
    /// locked.
    ///
    /// # Errors
    /// `PointerRange`, `BitmapTransition`, `Contended`; errors from reading the group.
    pub(crate) async fn prepare(
        &self,
        addr: BlockAddr,
        expected: BlockState,
        to: BlockState,
        held: &[GlockGuard<'_>],
    ) -> Result<(BitRun, GroupLock<'_>), FsError> {
        let (number, index) = self.locate(addr)?;
        let guard = self.lock(number, held).await?;
        let group = self.enter(number).await?;
        let from = self.bits(&group.location, index);
        if from != Some(expected) {
            self.exit(number);
            let from = from.unwrap_or(BlockState::Free);
            return Err(CorruptKind::BitmapTransition { block: addr, from, to }.at(group.location.addr));
        }
        Ok((BitRun { group: number, index, len: 1, to }, guard))
    }

    /// Ends the use of a group by a change that will not be applied.
    pub(crate) fn leave(&self, run: &BitRun) {
        self.exit(run.group);
    }

    fn bits(&self, location: &RgrpLocation, index: u32) -> Option<BlockState> {
        let position = location.bit_position(index, self.block_size());
        let block = self.cache.get(BlockAddr(location.addr.0 + u64::from(position.header_block)))?;
        Some(BlockState::from_bits(block.get(position.byte)? >> position.shift))
    }

    /// State of a block in the bitmap. `held`: the groups that the caller has locked.
    ///
    /// # Errors
    /// `PointerRange`, `Contended`; errors from reading the group.
    pub(crate) async fn state_of(&self, addr: BlockAddr, held: &[GlockGuard<'_>]) -> Result<BlockState, FsError> {
        let (number, index) = self.locate(addr)?;
        let _guard = self.lock(number, held).await?;
        let group = self.enter(number).await?;
        let state = self.bits(&group.location, index).unwrap_or(BlockState::Free);
        self.exit(number);
        Ok(state)
    }

    /// The free blocks among the `count` that follow `addr` in its group. Empty if this node does not hold the group:
    /// it sends no lock request.
    ///
    /// # Errors
    /// As [`Rgrps::state_of`].
    pub(crate) async fn free_after(&self, addr: BlockAddr, count: u32) -> Result<Vec<BlockAddr>, FsError> {
        let (number, index) = self.locate(addr)?;
        let name = self.name(number)?;
        if !self.glocks.has(name, Mode::Exclusive) {
            return Ok(Vec::new());
        }
        // A demotion may have begun.
        let Some(_guard) = self.glocks.lock_for_node_at_once(name).await? else { return Ok(Vec::new()) };
        let group = self.enter(number).await?;
        let following = index.saturating_add(1)..index.saturating_add(1).saturating_add(count).min(group.location.data);
        let free = following
            .filter(|index| self.bits(&group.location, *index) == Some(BlockState::Free))
            .map(|index| BlockAddr(group.location.data0.0 + u64::from(index)))
            .collect();
        self.exit(number);
        Ok(free)
    }

    /// The header and bitmap blocks that `runs` change.
    #[must_use]
    pub(crate) fn blocks_of(&self, runs: &[BitRun]) -> BTreeSet<BlockAddr> {
        runs.iter().flat_map(|run| self.blocks_of_run(run)).collect()
    }

    /// As [`Rgrps::blocks_of`] for one run, without a heap allocation.
    pub(crate) fn blocks_of_run(&self, run: &BitRun) -> impl Iterator<Item = BlockAddr> + use<> {
        let location = self.location(run.group);
        let bitmaps = location.map_or(0..0, |location| {
            let block = |index| u64::from(location.bit_position(index, self.block_size()).header_block);
            location.addr.0 + block(run.index).max(1)..location.addr.0 + block(run.index + run.len.max(1) - 1) + 1
        });
        location.map(|location| location.addr).into_iter().chain(bitmaps.map(BlockAddr))
    }

    /// Writes `runs` into the cached bitmaps and headers. Each run ends its use of the group, except that a run of
    /// freed blocks keeps it until [`Rgrps::release`].
    ///
    /// # Errors
    /// `BitmapTransition` if a block's state does not allow the change, which means a bug or a corrupt volume. `Bug` if
    /// a group is not in memory.
    pub(crate) fn apply(&self, runs: &[BitRun]) -> Result<(), FsError> {
        for run in runs {
            // Each run counts as a user of its group, so the group is loaded.
            let group = self.groups.get(run.group).ok_or(FsError::Bug("change to an unknown resource group"))?;
            let mut loaded = self.state(group).ok_or(FsError::Bug("change to a bitmap that is not loaded"))?;
            let mut header = loaded.header;
            for index in run.index..run.index + run.len {
                let position = group.location.bit_position(index, self.block_size());
                let addr = BlockAddr(group.location.addr.0 + u64::from(position.header_block));
                let mut from = BlockState::Free;
                self.cache.change(addr, false, |block| {
                    if let Some(byte) = block.get_mut(position.byte) {
                        from = BlockState::from_bits(*byte >> position.shift);
                        *byte = (*byte & !(3 << position.shift)) | ((run.to as u8) << position.shift);
                    }
                });
                if !from.may_become(run.to) {
                    let block = group.location.block_at(index);
                    return Err(CorruptKind::BitmapTransition { block, from, to: run.to }.at(group.location.addr));
                }
                if from == BlockState::Unlinked || run.to == BlockState::Unlinked {
                    self.orphans.set(run.group, group.location.block_at(index), run.to == BlockState::Unlinked);
                }
                let from_dinode = is_dinode(from);
                let to_dinode = is_dinode(run.to);
                header.free = header.free.wrapping_add(u32::from(run.to == BlockState::Free));
                header.free = header.free.wrapping_sub(u32::from(from == BlockState::Free));
                header.dinodes = header.dinodes.wrapping_add(u32::from(to_dinode)).wrapping_sub(u32::from(from_dinode));
            }
            header.igeneration = loaded.generation_next;
            if run.to == BlockState::Free {
                header.flags &= !crate::format::rgrp::FLAG_TRIMMED;
                loaded.frees_pending = loaded.frees_pending.saturating_add(run.len);
                loaded.trim_is_whole = false;
                self.disk.unreadable.remove(group.location.block_at(run.index), run.len.into());
            } else {
                loaded.users = loaded.users.saturating_sub(1);
            }
            loaded.header = header;
            self.publish(run.group, group, &loaded);
            self.cache.change(group.location.addr, false, |block| header.write_to(block));
        }
        Ok(())
    }

    /// Makes freed blocks available, once the transaction that freed them is durable.
    pub(crate) fn release(&self, runs: &[BitRun]) {
        for run in runs {
            if let Some(group) = self.groups.get(run.group)
                && let Some(mut loaded) = self.state(group)
            {
                loaded.release(run.index, run.len);
                loaded.frees_pending = loaded.frees_pending.saturating_sub(run.len);
            }
            self.exit(run.group);
        }
    }

    /// Reads every group and sums their counters. The bitmaps do not stay in memory.
    ///
    /// # Errors
    /// Errors from reading a group.
    pub(crate) async fn survey(&self) -> Result<RgrpTotals, FsError> {
        let mut survey = RgrpTotals::default();
        for (_, group) in &self.groups {
            let (header, _) = self.lock_and_read(group).await?;
            survey.free += u64::from(header.free);
            survey.dinodes += u64::from(header.dinodes);
        }
        Ok(survey)
    }

    /// The unlinked dinodes of group `number`. The bitmap does not stay in memory.
    ///
    /// # Errors
    /// Errors from reading the group.
    pub(crate) async fn unlinked(&self, number: usize) -> Result<Vec<InodeNo>, FsError> {
        let Some(group) = self.groups.get(number) else { return Ok(Vec::new()) };
        let (_, blocks) = self.lock_and_read(group).await?;
        let slices: Vec<&[u8]> = blocks.iter().map(|block| &block[..]).collect();
        let (_, unlinked) = avail::scan(&group.location, &slices, self.block_size());
        Ok(unlinked.into_iter().filter_map(|index| InodeNo::new(group.location.block_at(index).0)).collect())
    }

    /// The blocks of the dinodes in group `number`, unlinked ones included.
    pub(crate) async fn dinodes(&self, number: usize) -> Result<Vec<BlockAddr>, FsError> {
        let group = self.group(number)?;
        let (header, blocks) = self.lock_and_read(group).await?;
        let is_in_use = |index: &u32| {
            let position = group.location.bit_position(*index, self.block_size());
            let byte = blocks.get(position.header_block as usize).and_then(|block| block.get(position.byte));
            byte.is_some_and(|byte| is_dinode(BlockState::from_bits(byte >> (index % 4 * 2))))
        };
        let indexes = 0..if header.dinodes == 0 { 0 } else { group.location.data };
        Ok(indexes.filter(is_in_use).map(|index| group.location.block_at(index)).collect())
    }

    /// Takes a snapshot of group `number`. The caller holds the group's glock.
    pub(crate) async fn snapshot(&self, number: usize) -> Result<RgrpSnapshot<'_>, FsError> {
        let group = self.group(number)?;
        let loading = group.loading.lock().await;
        let state = group.state.lock();
        // A loaded group has one pin of its own. The others are the journal's.
        let own_pins = u32::from(state.is_some());
        let pinned = |addr| self.cache.pinned(BlockAddr(addr)).map(|(image, pins)| (image, pins > own_pins));
        Ok(RgrpSnapshot {
            blocks: (group.location.addr.0..group.location.data0.0).map(pinned).collect(),
            _loading: loading,
        })
    }

    /// Locks a group and returns its current header and blocks, without loading it.
    async fn lock_and_read(&self, group: &ResourceGroup) -> Result<(RgrpHeader, Vec<Arc<[u8]>>), FsError> {
        let _guard = self.glocks.lock_for_node(Name::rgrp(group.location.addr.0)).await?;
        let _loading = group.loading.lock().await;
        let blocks = self.read_blocks(&group.location).await?;
        let header = RgrpHeader::parse(&group.location, blocks.first().map_or(&[], |block| &block[..]))?;
        Ok((header, blocks))
    }
}

const fn is_dinode(state: BlockState) -> bool {
    matches!(state, BlockState::Unlinked | BlockState::Dinode)
}

/// The sums of the counters of all resource groups.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RgrpTotals {
    /// Free blocks.
    pub free: u64,
    /// Dinodes, unlinked ones included.
    pub dinodes: u64,
}
