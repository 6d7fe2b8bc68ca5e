//! Tracks the extent of an uncommitted transaction's changes under each glock. fsync, fdatasync and demotion use it to
//! decide whether they need a commit.

use zerocopy::{FromBytes, IntoBytes};

use super::change::Change;
use super::owner::{Owner, OwnerKind};
use crate::cache::Cache;
use crate::format::dinode::RawDinode;
use crate::format::log::StatfsDelta;
use crate::types::InodeNo;
use crate::types::fast::HashMap;

/// The extent of the changes under one glock, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// Only timestamps of the dinode.
    Times,
    /// Timestamps and a larger size, without an allocation. A stuffed file had only zeroes beyond its old size.
    Size,
    /// Anything else. It may be atomic with changes under other glocks.
    Other,
}

#[derive(Debug)]
pub(super) struct PendingChange {
    pub(super) scope: Scope,
    /// For a scope below [`Scope::Other`], the dinode's header before the transaction.
    pub(super) before: Option<Box<RawDinode>>,
    /// fdatasync has left these timestamps uncommitted, so their loss is not an error.
    pub(super) is_waived: bool,
}

impl PendingChange {
    const OTHER: Self = Self { scope: Scope::Other, before: None, is_waived: false };
}

/// The changes of one transaction.
#[derive(Debug, Default)]
pub(super) struct PendingChanges(HashMap<Owner, PendingChange>);

pub(super) const fn owner_of(ino: InodeNo) -> Owner {
    Owner::new(OwnerKind::INODE, ino.addr())
}

impl PendingChanges {
    pub(super) fn get(&self, owner: Owner) -> Option<&PendingChange> {
        self.0.get(&owner)
    }

    pub(super) fn remove(&mut self, owner: Owner) {
        self.0.remove(&owner);
    }

    /// Records `change` before it is applied to `cache`. `groups` are the resource groups that it changes.
    pub(super) fn record(&mut self, change: &Change, groups: impl Iterator<Item = Owner>, cache: &Cache) {
        let known = change.inodes.first().and_then(|ino| self.get(owner_of(*ino)));
        if known.is_none_or(|entry| entry.scope < Scope::Other)
            && let Some((owner, new)) = header_only(change, cache)
        {
            let scope = new.scope;
            let entry = self.0.entry(owner).or_insert(new);
            entry.scope = entry.scope.max(scope);
            entry.is_waived = false;
            return;
        }
        let inodes = change.inodes.iter().copied().chain(change.quota.iter().map(|slot| slot.file));
        let owners = change.blocks.values().map(|block| block.owner).chain(inodes.map(owner_of)).chain(groups);
        self.0.extend(owners.map(|owner| (owner, PendingChange::OTHER)));
    }

    pub(super) fn waive_times(&mut self, owner: Owner) {
        if let Some(entry) = self.0.get_mut(&owner) {
            entry.is_waived = entry.scope == Scope::Times;
        }
    }
}

/// The entry for a change that logs nothing but the timestamps or the growth of one dinode.
fn header_only(change: &Change, cache: &Cache) -> Option<(Owner, PendingChange)> {
    let Change { blocks, bits, revokes, freed_data, data: _, trimmed, delta, quota, inodes } = change;
    let ino = *inodes.first()?;
    let block = blocks.get(&ino.addr()).filter(|block| blocks.len() == 1 && block.owner == owner_of(ino))?;
    let is_isolated = inodes.iter().all(|other| *other == ino)
        && (bits.is_empty() && revokes.is_empty() && freed_data.is_empty() && trimmed.is_empty() && quota.is_empty())
        && *delta == StatfsDelta::default();
    let old = cache.get(ino.addr()).filter(|_| is_isolated)?;
    let (before, old_payload) = RawDinode::read_from_prefix(&old).ok()?;
    let (after, new_payload) = RawDinode::read_from_prefix(&block.image).ok()?;
    let RawDinode { meta, size, atime, mtime, ctime, atime_nsec, mtime_nsec, ctime_nsec, .. } = before;
    let reverted = RawDinode { meta, size, atime, mtime, ctime, atime_nsec, mtime_nsec, ctime_nsec, ..after };
    if reverted.as_bytes() != before.as_bytes() || after.size.get() < size.get() {
        return None;
    }
    let scope = if after.size == size { Scope::Times } else { Scope::Size };
    let is_stuffed_growth = scope == Scope::Size && before.height.get() == 0;
    let kept_bytes = if is_stuffed_growth { usize::try_from(size.get()).ok()? } else { old_payload.len() };
    let (kept, beyond) = old_payload.split_at_checked(kept_bytes)?;
    if !new_payload.starts_with(kept) || beyond.iter().fold(0, |any, byte| any | byte) != 0 {
        return None;
    }
    Some((block.owner, PendingChange { scope, before: Some(Box::new(before)), is_waived: false }))
}
