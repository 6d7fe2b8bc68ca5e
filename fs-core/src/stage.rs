//! Stages the changes of a transaction in an overlay that is private to its operation.
//!
//! Reading, allocating and changing may fail or wait at any point. Dropping the stage then undoes everything, including
//! block reservations. [`Stage::commit`] reserves journal space for exactly the staged changes, and applies them in one
//! step. It is in `quota/commit.rs`, because it first charges the quotas, which can take a transaction of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use crate::alloc::group::DINODE_POOL;
use crate::alloc::reservation::{AllocRequest, BlockReservation, Purpose};
use crate::alloc::rgrps::{BitRun, GroupLock};
use crate::alloc::runs::Runs;
use crate::cache::CacheView;
use crate::disk::blocks::{BlockImage, Blocks, Edit};
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::dinode::Dinode;
use crate::format::log::StatfsDelta;
use crate::format::meta::{self, BlockKind};
use crate::format::receipt::{Outcome, Receipt};
use crate::format::rgrp::BlockState;
use crate::glock::served::{self, ServedChange};
use crate::glock::service::{Kind, Name};
use crate::glock::{GlockGuard, restart};
use crate::journal::change::{Change, ChangedBlock, DataBlock, LogClass};
use crate::journal::entries::EntryHash;
use crate::quota::charge::{self, InodeCharge, Postings};
use crate::quota::reservation::QuotaReservation;
use crate::quota::{QuotaId, QuotaRecord};
use crate::types::{BlockAddr, Caller, InodeNo, Timestamp};
use crate::volume::Volume;

/// A transaction under construction.
pub struct Stage<'v> {
    volume: &'v Volume,
    now: Timestamp,
    /// The inode whose glock covers the next changes.
    owner: InodeNo,
    blocks: BTreeMap<BlockAddr, ChangedBlock>,
    reservations: Vec<BlockReservation>,
    /// The bitmap changes, for reserved blocks and for blocks that are already in use.
    bits: Runs,
    freed: BTreeSet<BlockAddr>,
    revokes: Vec<BlockAddr>,
    freed_data: Vec<(InodeNo, BlockAddr)>,
    data: BTreeMap<BlockAddr, DataBlock>,
    inodes: Vec<InodeNo>,
    /// Resource groups that have just been trimmed.
    trimmed: Vec<usize>,
    /// The change of the statfs counters.
    delta: StatfsDelta,
    /// The quota charge of each changed dinode before this transaction.
    charged: BTreeMap<BlockAddr, Option<InodeCharge>>,
    /// Quota changes other than those that follow from `charged`.
    postings: Postings,
    /// The limits of user and group quotas apply.
    limited: bool,
    /// The limits of directory quotas apply, also to root.
    limits_directories: bool,
    /// The glocks of the resource groups whose bitmaps change.
    rgrp_locks: Vec<GlockGuard<'v>>,
    /// See [`Stage::lock_awaited`].
    has_locked_awaited: bool,
    quota_lock: Option<GlockGuard<'v>>,
    /// See [`Stage::take_first`].
    new_blocks: Range<u64>,
    new_taken: u32,
    /// The directory entries and extended attributes that change.
    entries: Vec<EntryHash>,
    /// The peer's change that this transaction completes.
    served: Option<(Arc<ServedChange>, Outcome)>,
}

impl<'v> Stage<'v> {
    /// Begins an empty transaction. `owner` is the inode whose glock covers the first changes.
    #[must_use]
    pub(crate) fn new(volume: &'v Volume, owner: InodeNo) -> Self {
        Self {
            volume,
            now: volume.env.now(),
            owner,
            blocks: BTreeMap::new(),
            reservations: Vec::new(),
            bits: Runs::default(),
            freed: BTreeSet::new(),
            revokes: Vec::new(),
            freed_data: Vec::new(),
            data: BTreeMap::new(),
            inodes: vec![owner],
            trimmed: Vec::new(),
            delta: StatfsDelta::default(),
            charged: BTreeMap::new(),
            postings: Postings::new(),
            limited: true,
            limits_directories: true,
            rgrp_locks: Vec::new(),
            has_locked_awaited: false,
            quota_lock: None,
            new_blocks: 0..0,
            new_taken: 0,
            entries: Vec::new(),
            served: None,
        }
    }

    /// Attributes the transaction to `caller`. Root may exceed user and group quotas; a transaction without a caller
    /// may not.
    #[must_use]
    pub(crate) const fn on_behalf_of(mut self, caller: Caller) -> Self {
        self.limited = caller.uid != 0;
        self
    }

    /// Marks this as the transaction that completes the operation. For a peer's change, it then gets the receipt.
    pub(crate) fn completing(mut self, outcome: Option<Outcome>) -> Self {
        self.served = served::current().map(|change| (change, outcome.unwrap_or_default()));
        self
    }

    /// Records that the transaction changes extended attributes of `ino`.
    pub(crate) fn note_attribute_change(&mut self, ino: InodeNo) {
        self.entries.push(EntryHash::of_attributes(ino));
    }

    /// Exempts the transaction from all quota limits, for internal changes that must not fail.
    pub(crate) const fn ignore_limits(&mut self) {
        self.limited = false;
        self.limits_directories = false;
    }

    /// Enforces the quota limits for every caller, including root.
    pub(crate) const fn keep_to_limits(&mut self) {
        self.limited = true;
    }

    /// Adds to the pending quota change of a user or group.
    pub(crate) fn add_quota(&mut self, id: QuotaId, change: i64) {
        let posting = self.postings.entry(id).or_default();
        posting.change = posting.change.saturating_add(change);
    }

    /// As [`Stage::add_quota`]. The transaction also writes `record` to the quota file.
    pub(crate) fn set_quota(&mut self, id: QuotaId, change: i64, record: QuotaRecord) {
        self.add_quota(id, change);
        self.postings.entry(id).or_default().record = Some(record);
    }

    /// Records the quota charge of a dinode before its first change.
    fn note_charged(&mut self, addr: BlockAddr, charged: impl FnOnce() -> Option<InodeCharge>) {
        let quotas = &self.volume.quotas;
        let charged = charged();
        // An inode gets a tag only once the node knows the serial number.
        if quotas.charges_owners(addr) || quotas.directories.known_serial().is_some() || has_tag(charged) {
            self.charged.entry(addr).or_insert(charged);
        }
    }

    /// Takes the quota changes of the transaction, including those that follow from changed dinodes.
    pub(crate) fn postings(&mut self) -> Postings {
        let mut postings = std::mem::take(&mut self.postings);
        let quotas = &self.volume.quotas;
        for (addr, before) in std::mem::take(&mut self.charged) {
            let after = self.blocks.get(&addr).and_then(|block| InodeCharge::of(&block.image));
            if quotas.charges_owners(addr) {
                charge::post(&mut postings, before, after);
            }
            if let Some(serial) = quotas.directories.known_serial().filter(|_| before != after) {
                charge::post_directories(&mut postings, (before, after), serial, self.limits_directories);
            }
        }
        postings
    }

    /// Makes `owner` the inode whose glock covers the following changes.
    pub(crate) fn set_owner(&mut self, owner: InodeNo) {
        self.owner = owner;
        if self.inodes.first() != Some(&owner) {
            self.inodes.push(owner);
        }
    }

    /// The volume.
    #[must_use]
    pub(crate) const fn volume(&self) -> &'v Volume {
        self.volume
    }

    /// The time of this transaction.
    #[must_use]
    pub(crate) const fn time(&self) -> Timestamp {
        self.now
    }

    /// Makes the transaction add `delta` to this node's local statfs changes.
    pub(crate) const fn add_counts(&mut self, delta: StatfsDelta) {
        self.delta.total += delta.total;
        self.delta.free += delta.free;
        self.delta.dinodes += delta.dinodes;
    }

    /// How many blocks are staged for the log.
    #[must_use]
    pub(crate) fn log_blocks(&self) -> usize {
        self.blocks.len() + self.bits.headers_len()
    }

    /// Adds a bitmap change. Each run counts as one user of its group, so a merged run ends its use.
    fn add_bits(&mut self, run: BitRun) {
        if self.bits.add(run, self.volume.rgrps.blocks_of_run(&run)) {
            self.volume.rgrps.leave(&run);
        }
    }

    /// How many blocks are staged to be freed.
    #[must_use]
    pub(crate) fn freed_len(&self) -> usize {
        self.freed.len()
    }

    /// Holds the glock of a resource group until the stage is dropped.
    fn keep_lock(&mut self, lock: GroupLock<'v>) {
        if let GroupLock::New(guard) = lock
            && !self.rgrp_locks.iter().any(|held| held.name() == guard.name())
        {
            self.rgrp_locks.push(guard);
        }
    }

    /// Takes the glocks for which the operation has [restarted](restart), and holds them until the stage is dropped.
    /// Called before the transaction needs a resource group or the quota glock.
    pub(crate) async fn lock_awaited(&mut self) -> Result<(), FsError> {
        if std::mem::replace(&mut self.has_locked_awaited, true) {
            return Ok(());
        }
        let awaited = restart::awaited();
        if awaited.is_empty() { Ok(()) } else { Box::pin(self.lock_in_order(awaited)).await }
    }

    async fn lock_in_order(&mut self, names: Vec<Name>) -> Result<(), FsError> {
        let Volume { env, glocks, quotas, .. } = self.volume;
        // An operation that changes the quota file holds its glock already.
        if !quotas.is_file(self.owner) {
            self.quota_lock = quotas.lock_if_awaited(env, glocks, &names).await?;
        }
        for name in names.into_iter().filter(|name| name.kind == Kind::Rgrp) {
            self.rgrp_locks.push(glocks.lock_for_node(name).await?);
        }
        Ok(())
    }

    pub(crate) fn holds_quota_glock(&self) -> bool {
        self.quota_lock.is_some() || self.volume.quotas.is_file(self.owner)
    }

    /// Makes the next allocations use the `count` blocks from `addr` on, without changing a bitmap. The caller marks
    /// them as used, for example in a resource group that this transaction adds to the volume.
    pub(crate) fn take_first(&mut self, addr: BlockAddr, count: u32) {
        self.new_blocks = addr.0..addr.0.saturating_add(count.into());
    }

    /// How many of the blocks given to [`Stage::take_first`] have been allocated.
    #[must_use]
    pub(crate) const fn taken_first(&self) -> u32 {
        self.new_taken
    }

    /// Checks that `count` contiguous blocks from `addr` on can belong to a file.
    ///
    /// # Errors
    /// `PointerRange`.
    pub(crate) fn check_data(&self, addr: BlockAddr, count: u64) -> Result<(), FsError> {
        if self.new_blocks.contains(&addr.0) { Ok(()) } else { self.volume.rgrps.check_data(addr, count) }
    }

    /// The committed blocks under the owner's glock.
    fn committed(&self) -> CacheView<'v> {
        self.volume.blocks(self.owner)
    }

    /// State of a block in the bitmap, as it was committed.
    ///
    /// # Errors
    /// `PointerRange`, `Contended`; errors from reading the group.
    pub(crate) async fn state_of(&self, addr: BlockAddr) -> Result<BlockState, FsError> {
        self.volume.rgrps.state_of(addr, &self.rgrp_locks).await
    }

    /// Allocates contiguous blocks.
    pub(crate) async fn allocate_blocks(&mut self, request: AllocRequest) -> Result<BlockReservation, FsError> {
        let new = self.new_blocks.start.saturating_add(self.new_taken.into());
        if self.new_blocks.contains(&new) {
            self.new_taken += 1;
            self.delta.free -= 1;
            return Ok(BlockReservation { addr: BlockAddr(new), group: usize::MAX, index: 0, len: 1, generation: 0 });
        }
        self.lock_awaited().await?;
        let (reservation, guard) = self.volume.rgrps.reserve(request, &self.rgrp_locks).await?;
        self.keep_lock(guard);
        self.add_reservation(reservation, request.purpose);
        Ok(reservation)
    }

    /// Makes the transaction mark reserved blocks as used.
    fn add_reservation(&mut self, reservation: BlockReservation, purpose: Purpose) {
        self.reservations.push(reservation);
        let to = if purpose == Purpose::Dinode { BlockState::Dinode } else { BlockState::Used };
        self.add_bits(BitRun { group: reservation.group, index: reservation.index, len: reservation.len, to });
        self.delta.free -= i64::from(reservation.len);
        self.delta.dinodes += i64::from(purpose == Purpose::Dinode);
    }

    /// Allocates `count` blocks of one resource group for metadata of `owner`, near `goal` if possible.
    ///
    /// # Errors
    /// `NoSpace` when no group has as many; errors from reading bitmaps.
    pub(crate) async fn allocate_together(
        &mut self,
        owner: InodeNo,
        goal: BlockAddr,
        count: usize,
    ) -> Result<Vec<BlockAddr>, FsError> {
        let count = u32::try_from(count).map_err(|_| FsError::NoSpace)?;
        if count == 0 {
            return Ok(Vec::new());
        }
        let mut addrs = Vec::new();
        self.lock_awaited().await?;
        let (reservations, guard) =
            self.volume.rgrps.reserve_in_one_group(goal, count, owner, &self.rgrp_locks).await?;
        self.keep_lock(guard);
        for reservation in reservations {
            self.add_reservation(reservation, Purpose::Metadata);
            addrs.extend((0..u64::from(reservation.len)).map(|step| BlockAddr(reservation.addr.0 + step)));
        }
        Ok(addrs)
    }

    /// Allocates up to `want` contiguous blocks for file data of `owner`. Returns the first block and their number.
    ///
    /// # Errors
    /// `NoSpace`; errors from reading bitmaps.
    pub(crate) async fn allocate_data(
        &mut self,
        owner: InodeNo,
        goal: BlockAddr,
        want: u32,
    ) -> Result<(BlockAddr, u32), FsError> {
        let reservation = self.allocate_blocks(AllocRequest::compact(goal, want, owner, Purpose::Data)).await?;
        Ok((reservation.addr, reservation.len))
    }

    /// Allocates the block of a new inode. Returns the inode and its generation, which is its formal number as well.
    ///
    /// # Errors
    /// `NoSpace`; errors from reading bitmaps.
    pub(crate) async fn allocate_inode(&mut self, goal: BlockAddr) -> Result<(InodeNo, u64), FsError> {
        let reservation = self.allocate_blocks(AllocRequest::compact(goal, 1, DINODE_POOL, Purpose::Dinode)).await?;
        let ino = InodeNo::new(reservation.addr.0).ok_or(FsError::Invalid("0 is not a valid inode number"))?;
        Ok((ino, reservation.generation))
    }

    /// Marks the inode that was just allocated as unlinked, so that recovery frees it.
    pub(crate) fn mark_new_inode_unlinked(&mut self) {
        self.bits.redirect_last(BlockState::Unlinked);
    }

    /// Changes the bitmap state of an inode's block from `from` to `to`.
    ///
    /// # Errors
    /// `Corrupt` if it is in another state.
    pub(crate) async fn set_inode_state(
        &mut self,
        ino: InodeNo,
        from: BlockState,
        to: BlockState,
    ) -> Result<(), FsError> {
        self.lock_awaited().await?;
        let (run, guard) = self.volume.rgrps.prepare(ino.addr(), from, to, &self.rgrp_locks).await?;
        self.keep_lock(guard);
        self.add_bits(run);
        if to == BlockState::Free {
            let committed = self.volume.blocks(ino).meta(ino.addr(), BlockKind::DINODE).await?;
            self.note_charged(ino.addr(), || InodeCharge::of(&committed));
            self.blocks.remove(&ino.addr());
            self.revokes.push(ino.addr());
            self.delta.free += 1;
            self.delta.dinodes -= 1;
        }
        Ok(())
    }

    /// Sets the trimmed flag of a resource group, unless one of its blocks is freed before the transaction is applied.
    /// The caller keeps the group in memory until then.
    pub(crate) fn mark_trimmed(&mut self, number: usize) {
        self.trimmed.push(number);
    }

    async fn free(&mut self, addr: BlockAddr) -> Result<(), FsError> {
        self.lock_awaited().await?;
        let (run, guard) =
            self.volume.rgrps.prepare(addr, BlockState::Used, BlockState::Free, &self.rgrp_locks).await?;
        self.keep_lock(guard);
        if !self.freed.insert(addr) {
            self.volume.rgrps.leave(&run);
            let kind = CorruptKind::BitmapTransition { block: addr, from: BlockState::Free, to: BlockState::Free };
            return Err(kind.at(self.owner.addr()));
        }
        self.add_bits(run);
        self.delta.free += 1;
        Ok(())
    }

    /// Frees a block of file data of the owner.
    ///
    /// # Errors
    /// `Corrupt` if it is not in use.
    pub(crate) async fn free_data(&mut self, addr: BlockAddr) -> Result<(), FsError> {
        self.free(addr).await?;
        self.data.remove(&addr);
        self.freed_data.push((self.owner, addr));
        Ok(())
    }

    /// Stages the header of a changed dinode.
    pub(crate) async fn write_dinode(&mut self, dinode: &Dinode) -> Result<(), FsError> {
        dinode.write_to(self.edit(dinode.ino.addr(), BlockKind::DINODE).await?);
        Ok(())
    }

    /// Stages a new block of journaled file data.
    pub(crate) fn create_jdata(&mut self, addr: BlockAddr, image: BlockImage) {
        self.put(addr, image, LogClass::Jdata);
    }

    /// Stages new content for a block of file data. With `ordered`, the data must be written before the transaction
    /// commits, because its metadata (a new block, a larger size) depends on it. A block that is ordered stays ordered.
    pub(crate) fn put_data(&mut self, addr: BlockAddr, image: BlockImage, ordered: bool) {
        let ordered = ordered || self.data.get(&addr).is_some_and(|before| before.ordered);
        self.data.insert(addr, DataBlock { ino: self.owner, addr, used_bytes: image.len(), image, ordered });
    }

    /// Records that the file ends after `used_bytes` of the data just staged at `addr`.
    pub(crate) fn note_end_of_file(&mut self, addr: BlockAddr, used_bytes: usize) {
        if let Some(block) = self.data.get_mut(&addr) {
            block.used_bytes = used_bytes;
        }
    }

    /// Whether the owner's file data at `addr` is newer in this stage or in the cache than on the disk.
    #[must_use]
    pub(crate) fn is_unwritten(&self, addr: BlockAddr) -> bool {
        self.data.contains_key(&addr) || self.volume.journal.is_unwritten(self.owner, addr)
    }

    /// For a mutant: the commit does not wait for the data.
    #[cfg(debug_assertions)]
    pub(crate) fn clear_ordered(&mut self) {
        for block in self.data.values_mut() {
            block.ordered = false;
        }
    }

    /// For a mutant: older log images of freed blocks stay valid.
    #[cfg(debug_assertions)]
    pub(crate) fn clear_revokes(&mut self) {
        self.revokes.clear();
    }

    fn put(&mut self, addr: BlockAddr, image: BlockImage, class: LogClass) {
        let owner = self.volume.owner(self.owner);
        self.blocks.insert(addr, ChangedBlock { image, owner, class });
    }

    fn staged(&mut self, addr: BlockAddr) -> &mut [u8] {
        match self.blocks.get_mut(&addr) {
            Some(block) => Arc::make_mut(&mut block.image),
            None => &mut [],
        }
    }

    /// Whether the transaction changes the charge of a dinode that has a directory quota tag.
    pub(crate) fn changes_tagged(&self) -> bool {
        self.charged.iter().any(|(addr, before)| {
            has_tag(*before) && *before != self.blocks.get(addr).and_then(|block| InodeCharge::of(&block.image))
        })
    }

    /// Whether the limits of user and group quotas apply.
    pub(crate) const fn is_limited(&self) -> bool {
        self.limited
    }

    /// A directory whose permissions the transaction changes while peers rely on them.
    fn changed_delegation(&self) -> Option<InodeNo> {
        let blocks = self.blocks.iter().map(|(addr, block)| (*addr, &*block.image));
        self.volume.glocks.changed_delegation(blocks, self.volume.block_size())
    }

    /// The last step of [`Stage::commit`]: reserves journal space, and applies the staged changes and `charge`.
    pub(crate) async fn apply(&mut self, charge: Option<QuotaReservation<'v>>) -> Result<u64, FsError> {
        while let Some(dir) = self.changed_delegation().filter(|_| !mutant!(ChangeKeepsDelegation)) {
            self.volume.glocks.recall_delegations(dir).await?;
        }
        if let Some((served, outcome)) = &self.served {
            served.approve(&self.volume.glocks, *outcome)?;
        }
        crate::glock::interrupt::mark_uninterruptible();
        if self.has_locked_awaited {
            restart::clear();
        }
        let change = Change {
            blocks: std::mem::take(&mut self.blocks),
            bits: self.bits.list().to_vec(),
            revokes: std::mem::take(&mut self.revokes),
            freed_data: std::mem::take(&mut self.freed_data),
            data: std::mem::take(&mut self.data).into_values().collect(),
            trimmed: std::mem::take(&mut self.trimmed),
            delta: self.delta,
            quota: charge.as_ref().map(QuotaReservation::slots).unwrap_or_default(),
            inodes: std::mem::take(&mut self.inodes),
            receipt: self.served.as_ref().map(|(served, outcome)| Receipt { id: served.id, outcome: *outcome }),
        };
        #[cfg(debug_assertions)]
        self.check_glocks(&change);
        #[cfg(debug_assertions)]
        let change = self.commit_quota_separately(change).await?;
        let served_inodes = if self.served.is_some() { change.changed_inodes() } else { Vec::new() };
        let number = self.volume.journal.commit(change).await?;
        if let Some((served, _)) = &self.served {
            served.transaction.set(number).ok();
            for ino in served_inodes {
                self.volume.glocks.note_served(Name::inode(ino), number);
            }
        }
        self.entries.iter().for_each(|entry| self.volume.journal.entry_changes.note(*entry, number));
        if let Some(reservation) = charge {
            reservation.mark_applied();
        }
        // The journal has taken over the uses of the groups, so `drop` must not end them.
        self.reservations.clear();
        self.bits = Runs::default();
        Ok(number)
    }
}

fn has_tag(charged: Option<InodeCharge>) -> bool {
    charged.is_some_and(|charged| charged.directory.is_some())
}

#[cfg(debug_assertions)]
impl Stage<'_> {
    /// Asserts that the node holds the glock of each inode and resource group that `change` touches exclusively.
    fn check_glocks(&self, change: &Change) {
        use zerocopy::FromBytes;

        use crate::format::dinode::{RawDinode, flags};
        use crate::glock::service::Mode;
        use crate::journal::owner::OwnerKind;

        let Volume { glocks, rgrps, .. } = self.volume;
        if !glocks.is_shared() {
            return;
        }
        let owners = change.blocks.values().map(|block| block.owner);
        let owners = owners.chain(change.data.iter().map(|block| self.volume.owner(block.ino)));
        let inodes = owners.filter(|owner| owner.kind() == OwnerKind::INODE).map(|owner| (Kind::Inode, owner.number()));
        let groups = change.bits.iter().filter_map(|run| Some((Kind::Rgrp, rgrps.location(run.group)?.addr)));
        // Other glocks cover some system files. For example, a journal's glock covers the counters of its node.
        let is_user_file = |addr: BlockAddr| {
            let staged = change.blocks.get(&addr).map(|block| Arc::clone(&block.image));
            let image = staged.or_else(|| self.volume.cache.get(addr));
            let header = image.and_then(|image| Some(RawDinode::read_from_prefix(&image).ok()?.0));
            header.is_some_and(|header| header.flags.get() & flags::SYSTEM == 0)
        };
        let mut checked = None;
        for (kind, addr) in inodes.chain(groups) {
            let name = Name { kind, number: addr.0 };
            if checked.replace(name) != Some(name) {
                invariant!(
                    glocks.has(name, Mode::Exclusive) || kind == Kind::Inode && !is_user_file(addr),
                    "a change lacks the exclusive glock {name}"
                );
            }
        }
    }

    /// For a mutant: commits the quota changes in a transaction of their own. Returns the rest of `change`.
    async fn commit_quota_separately(&self, mut change: Change) -> Result<Change, FsError> {
        if mutant!(QuotaInTwo) && !change.quota.is_empty() {
            let quota = std::mem::take(&mut change.quota);
            self.volume.journal.commit(Change { quota, ..Change::default() }).await?;
        }
        Ok(change)
    }
}

impl Drop for Stage<'_> {
    fn drop(&mut self) {
        for reservation in &self.reservations {
            self.volume.rgrps.cancel_reservation(reservation);
        }
        for run in self.bits.list() {
            // Cancelling a reservation has already ended its use of the group.
            let is_reserved = match run.to {
                BlockState::Free => false,
                BlockState::Used => true,
                BlockState::Dinode | BlockState::Unlinked => self
                    .reservations
                    .iter()
                    .any(|reservation| (reservation.group, reservation.index) == (run.group, run.index)),
            };
            if !is_reserved {
                self.volume.rgrps.leave(run);
            }
        }
    }
}

impl Blocks for Stage<'_> {
    fn block_size(&self) -> BlockSize {
        self.volume.disk.block_size()
    }

    async fn meta(&self, addr: BlockAddr, kind: BlockKind) -> Result<BlockImage, FsError> {
        match self.blocks.get(&addr) {
            Some(block) => {
                meta::check(addr, &block.image, kind)?;
                Ok(Arc::clone(&block.image))
            }
            None => self.committed().meta(addr, kind).await,
        }
    }

    async fn data(&self, addr: BlockAddr) -> Result<BlockImage, FsError> {
        if let Some(block) = self.blocks.get(&addr) {
            return Ok(Arc::clone(&block.image));
        }
        if let Some(block) = self.data.get(&addr) {
            return Ok(Arc::clone(&block.image));
        }
        self.committed().data(addr).await
    }
}

impl Edit for Stage<'_> {
    fn note_entry_change(&mut self, dir: InodeNo, name: &[u8]) {
        if self.volume.glocks.is_shared() {
            self.entries.push(EntryHash::of(dir, name));
        }
    }

    async fn edit(&mut self, addr: BlockAddr, kind: BlockKind) -> Result<&mut [u8], FsError> {
        if !self.blocks.contains_key(&addr) {
            let image = self.committed().meta(addr, kind).await?;
            if kind == BlockKind::DINODE {
                self.note_charged(addr, || InodeCharge::of(&image));
            }
            self.put(addr, image, LogClass::Metadata);
        } else if let Some(block) = self.blocks.get(&addr) {
            meta::check(addr, &block.image, kind)?;
        }
        Ok(self.staged(addr))
    }

    fn create(&mut self, addr: BlockAddr, kind: BlockKind) -> &mut [u8] {
        let mut image: BlockImage = std::iter::repeat_n(0, self.block_size().bytes()).collect();
        meta::start(Arc::make_mut(&mut image), kind);
        if kind == BlockKind::DINODE {
            // A new inode has no previous charge, whatever the block held before.
            self.note_charged(addr, || None);
        }
        self.put(addr, image, LogClass::Metadata);
        self.staged(addr)
    }

    async fn allocate(&mut self, owner: InodeNo, goal: BlockAddr) -> Result<BlockAddr, FsError> {
        Ok(self.allocate_blocks(AllocRequest::compact(goal, 1, owner, Purpose::Metadata)).await?.addr)
    }

    async fn allocate_in_window(&mut self, owner: InodeNo, goal: BlockAddr) -> Result<BlockAddr, FsError> {
        Ok(self.allocate_data(owner, goal, 1).await?.0)
    }

    async fn free_meta(&mut self, addr: BlockAddr) -> Result<(), FsError> {
        self.free(addr).await?;
        self.blocks.remove(&addr);
        self.revokes.push(addr);
        Ok(())
    }

    fn now(&self) -> Timestamp {
        self.now
    }
}
