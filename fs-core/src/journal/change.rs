//! Defines the changes of one operation (`Change`), and the running transaction that collects them.

use std::collections::{BTreeMap, BTreeSet};

use zerocopy::{FromBytes, FromZeros};

use super::owner::{Owner, OwnerKind};
use super::pending::PendingChanges;
use super::runs::BlockRuns;
use crate::alloc::rgrps::BitRun;
use crate::disk::blocks::BlockImage;
use crate::format::log::StatfsDelta;
use crate::format::receipt::Receipt;
use crate::format::system_files::RawQuotaChange;
use crate::quota::{QuotaId, QuotaKind};
use crate::types::{BlockAddr, InodeNo};

/// The kind of log descriptor under which a block is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogClass {
    /// A block with a metadata header.
    Metadata,
    /// Journaled file data, which has no header.
    Jdata,
}

/// The new state of a block that a transaction logs.
#[derive(Debug, Clone)]
pub(crate) struct ChangedBlock {
    /// Its content.
    pub image: BlockImage,
    /// The glock that protects it.
    pub owner: Owner,
    /// How it is logged.
    pub class: LogClass,
}

/// A block of file data that is written in place without passing through the log.
#[derive(Debug, Clone)]
pub(crate) struct DataBlock {
    /// The file.
    pub ino: InodeNo,
    /// The block's address.
    pub addr: BlockAddr,
    /// Its content.
    pub image: BlockImage,
    /// This transaction makes the block, or some of its bytes, part of the file. The data must reach the disk before
    /// the transaction does, or a crash would expose the block's previous content.
    pub ordered: bool,
    /// No byte from this offset on is part of the file.
    pub used_bytes: usize,
}

/// An addition to a slot of a quota change file. No other quota ID uses that slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SlotChange {
    /// The file.
    pub file: InodeNo,
    /// The block, which is pinned in the cache.
    pub addr: BlockAddr,
    /// The slot's offset in the block, in bytes.
    pub offset: usize,
    /// The quota that the slot belongs to.
    pub id: QuotaId,
    /// The change of usage, in blocks.
    pub change: i64,
}

impl SlotChange {
    /// Adds the change to the slot. A slot whose sum is zero becomes free.
    pub(super) fn apply_to(&self, block: &mut [u8]) {
        let slot = block.get_mut(self.offset..).and_then(|rest| RawQuotaChange::mut_from_prefix(rest).ok());
        let Some((raw, _)) = slot else { return };
        let sum = raw.change.get().saturating_add(self.change);
        *raw = RawQuotaChange::new_zeroed();
        if sum != 0 {
            raw.change = sum.into();
            raw.flags = if self.id.kind == QuotaKind::User { RawQuotaChange::USER } else { 0 }.into();
            raw.id = self.id.id.into();
        }
    }
}

/// All changes of one operation, which are applied atomically.
#[derive(Debug, Default)]
pub(crate) struct Change {
    /// Logged blocks.
    pub blocks: BTreeMap<BlockAddr, ChangedBlock>,
    /// Changes of resource group bitmaps.
    pub bits: Vec<BitRun>,
    /// Freed blocks whose older images in the log must not be replayed any more.
    pub revokes: Vec<BlockAddr>,
    /// Freed blocks of file data.
    pub freed_data: Vec<(InodeNo, BlockAddr)>,
    /// New file data.
    pub data: Vec<DataBlock>,
    /// Numbers of resource groups that have just been trimmed.
    pub trimmed: Vec<usize>,
    /// The change of the statfs counters.
    pub delta: StatfsDelta,
    /// Changes of quotas.
    pub quota: Vec<SlotChange>,
    /// The inodes whose fsync must commit this change.
    pub inodes: Vec<InodeNo>,
    /// For a peer's change. It becomes durable together with the change and all of its data.
    pub receipt: Option<Receipt>,
}

impl Change {
    /// The inodes whose glocks cover the change.
    pub(crate) fn changed_inodes(&self) -> Vec<InodeNo> {
        let owners = self.blocks.values().map(|block| block.owner).filter(|owner| owner.kind() == OwnerKind::INODE);
        owners.filter_map(|owner| InodeNo::new(owner.number().0)).chain(self.inodes.iter().copied()).collect()
    }
}

/// The transaction that operations join, until a log flush seals it.
#[derive(Debug, Default)]
pub(super) struct RunningTransaction {
    /// Rises by one with each transaction.
    pub(super) number: u64,
    /// Blocks that changed; their content is in the cache.
    pub(super) blocks: BTreeMap<BlockAddr, (Owner, LogClass)>,
    /// The same blocks, to estimate their checkpoint.
    pub(super) runs: BlockRuns,
    pub(super) jdata_count: usize,
    pub(super) revokes: BTreeSet<BlockAddr>,
    /// The freed blocks, which can be allocated again once this transaction is durable.
    pub(super) freed: Vec<BitRun>,
    /// Dirty data that has to be on disk before this transaction is.
    pub(super) ordered: BTreeMap<BlockAddr, InodeNo>,
    /// The blocks in which their file ends, with the bytes up to there. A summary covers only those, so that the next
    /// append need not wait for the header.
    pub(super) last_blocks: BTreeMap<BlockAddr, usize>,
    /// Logged blocks that this transaction has allocated. Until it commits, their location on the disk is unused.
    pub(super) allocated: BTreeSet<BlockAddr>,
    pub(super) pending: PendingChanges,
    /// The statfs counters have changed, so this transaction logs the node's `statfs_change` file.
    pub(super) has_statfs_change: bool,
    /// A peer waits until this transaction is recoverable.
    pub(super) is_awaited_by_peer: bool,
}

impl RunningTransaction {
    pub(super) fn next(number: u64) -> Self {
        Self { number, ..Self::default() }
    }

    /// Adds a block, or changes its owner and class. Returns whether it is new; the caller must then pin it.
    pub(super) fn insert(&mut self, addr: BlockAddr, owner: Owner, class: LogClass) -> bool {
        let before = self.blocks.insert(addr, (owner, class));
        self.jdata_count += usize::from(class == LogClass::Jdata);
        match before {
            Some((_, class)) => self.jdata_count -= usize::from(class == LogClass::Jdata),
            None => self.runs.insert(addr),
        }
        before.is_none()
    }

    /// Removes a block. Returns whether the transaction had it; the caller must then drop its pin.
    pub(super) fn remove(&mut self, addr: BlockAddr) -> bool {
        let Some((_, class)) = self.blocks.remove(&addr) else { return false };
        self.jdata_count -= usize::from(class == LogClass::Jdata);
        self.runs.remove(addr);
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.revokes.is_empty() && self.freed.is_empty() && !self.has_statfs_change
    }
}
