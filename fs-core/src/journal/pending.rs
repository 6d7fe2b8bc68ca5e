//! Tracks the extent of an uncommitted transaction's changes under each glock. fsync, fdatasync and demotion use it to
//! decide whether they need a commit.

use std::sync::Arc;

use zerocopy::{FromBytes, IntoBytes};

use super::change::Change;
use super::log::State;
use super::owner::{Owner, OwnerKind};
use crate::cache::Cache;
use crate::format::dinode::{HEADER_BYTES, RawDinode, flags};
use crate::format::log::StatfsDelta;
use crate::types::fast::HashMap;
use crate::types::{FileKind, InodeNo};

/// The stuffed data that shares the smallest sector with the dinode's header.
const FIRST_SECTOR_DATA_BYTES: usize = 512 - HEADER_BYTES;

/// The extent of the changes under one glock, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// Only timestamps of the dinode.
    Times,
    /// Timestamps, and either a larger size without an allocation, or an overwrite within the first sector of a stuffed
    /// file. A stuffed file that has grown had only zeroes beyond its old size.
    Content,
    /// Anything else. It may be atomic with changes under other glocks.
    Other,
}

#[derive(Debug)]
pub(super) struct PendingChange {
    pub(super) scope: Scope,
    /// For a scope below [`Scope::Other`], the dinode's header before the transaction.
    pub(super) before: Option<Box<RawDinode>>,
    /// The data of a stuffed file before its first overwrite in the transaction.
    pub(super) overwritten: Option<Arc<[u8]>>,
    /// fdatasync has left these timestamps uncommitted, so their loss is not an error.
    pub(super) is_waived: bool,
}

impl PendingChange {
    const OTHER: Self = Self { scope: Scope::Other, before: None, overwritten: None, is_waived: false };
}

/// The changes of one transaction.
#[derive(Debug, Default)]
pub(super) struct PendingChanges(HashMap<Owner, PendingChange>);

pub(super) const fn owner_of(ino: InodeNo) -> Owner {
    Owner::new(OwnerKind::INODE, ino.addr())
}

impl State {
    /// The last uncommitted transaction that changes more than timestamps, under other glocks than `except`; 0 if there
    /// is none.
    pub(super) fn last_content_change(&self, except: Option<Owner>) -> u64 {
        if self.running.pending.changes_content(except) {
            return self.running.number;
        }
        self.sealed.iter().rfind(|sealed| sealed.pending.changes_content(except)).map_or(0, |sealed| sealed.number)
    }
}

impl PendingChanges {
    pub(super) fn get(&self, owner: Owner) -> Option<&PendingChange> {
        self.0.get(&owner)
    }

    fn changes_content(&self, except: Option<Owner>) -> bool {
        self.0.iter().any(|(owner, entry)| entry.scope > Scope::Times && Some(*owner) != except)
    }

    pub(super) fn remove(&mut self, owner: Owner) {
        self.0.remove(&owner);
    }

    /// Records `change` before it is applied to `cache`. `groups` are the resource groups that it changes.
    pub(super) fn record(&mut self, change: &Change, groups: impl Iterator<Item = Owner>, cache: &Cache) {
        let known = change.inodes.first().and_then(|ino| self.get(owner_of(*ino)));
        if known.is_none_or(|entry| entry.scope < Scope::Other)
            && let Some((owner, new)) = dinode_only(change, cache)
        {
            let (scope, overwritten) = (new.scope, new.overwritten.clone());
            let entry = self.0.entry(owner).or_insert(new);
            // A write in place has separate steps for an overwrite and for growth, so a crash could keep only one.
            let is_mixed =
                entry.scope.min(scope) == Scope::Content && entry.overwritten.is_some() != overwritten.is_some();
            entry.scope = if is_mixed { Scope::Other } else { entry.scope.max(scope) };
            entry.overwritten = entry.overwritten.take().or(overwritten);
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

/// The entry for a change that logs nothing but the timestamps, the growth or the stuffed data of one dinode.
fn dinode_only(change: &Change, cache: &Cache) -> Option<(Owner, PendingChange)> {
    let Change { blocks, bits, revokes, freed_data, data: _, trimmed, delta, quota, inodes, receipt } = change;
    let ino = *inodes.first()?;
    let block = blocks.get(&ino.addr()).filter(|block| blocks.len() == 1 && block.owner == owner_of(ino))?;
    // A demotion must not write a peer's change in place, without its receipt.
    let is_isolated = inodes.iter().all(|other| *other == ino)
        && (bits.is_empty() && revokes.is_empty() && freed_data.is_empty() && trimmed.is_empty() && quota.is_empty())
        && (*delta == StatfsDelta::default() && receipt.is_none());
    let old = cache.get(ino.addr()).filter(|_| is_isolated)?;
    let (before, old_payload) = RawDinode::read_from_prefix(&old).ok()?;
    let (after, new_payload) = RawDinode::read_from_prefix(&block.image).ok()?;
    let RawDinode { meta, size, atime, mtime, ctime, atime_nsec, mtime_nsec, ctime_nsec, .. } = before;
    let reverted = RawDinode { meta, size, atime, mtime, ctime, atime_nsec, mtime_nsec, ctime_nsec, ..after };
    if reverted.as_bytes() != before.as_bytes() || after.size.get() < size.get() {
        return None;
    }
    let has_grown = after.size != size;
    // Journaled data must not overtake the node's other changes.
    let is_ordinary = FileKind::from_mode(before.mode.get()) == Some(FileKind::Regular)
        && before.flags.get() & (flags::JDATA | flags::SYSTEM) == 0;
    let mut overwritten = None;
    if before.height.get() == 0 && (has_grown || new_payload != old_payload) {
        let (old_data, beyond) = old_payload.split_at_checked(usize::try_from(size.get()).ok()?)?;
        let is_safe = if has_grown {
            new_payload.starts_with(old_data) && beyond.iter().fold(0, |any, byte| any | byte) == 0
        } else {
            // A power cut can keep some sectors of a block and lose others.
            let kept = old_payload.get(old_data.len().min(FIRST_SECTOR_DATA_BYTES)..)?;
            overwritten = Some(Arc::from(old_data));
            new_payload.ends_with(kept)
        };
        if !is_safe || !is_ordinary {
            return None;
        }
    } else if new_payload != old_payload {
        return None;
    }
    let scope = if has_grown || overwritten.is_some() { Scope::Content } else { Scope::Times };
    Some((block.owner, PendingChange { scope, before: Some(Box::new(before)), overwritten, is_waived: false }))
}
