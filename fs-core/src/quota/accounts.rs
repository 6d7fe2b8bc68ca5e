//! Keeps the quota accounts of a mount in memory. An account holds the limits, usage, pending change and reservations
//! of one user, group or directory quota.

use std::collections::{BTreeMap, BTreeSet};

use super::charge::Postings;
use super::{Quota, QuotaId, QuotaRecord};
use crate::alloc::avail::Avail;
use crate::error::FsError;
use crate::types::BlockAddr;
use crate::types::grant_seq::GrantSeq;

/// On a shared mount, a node folds once its pending change reaches 1/`PENDING_SHARE` of an account's remaining quota.
pub(super) const PENDING_SHARE: u64 = 8;
/// The number of accounts from which idle ones are dropped.
const IDLE_MAX: usize = 4096;

/// The account of one quota ID.
#[derive(Debug, Default)]
struct QuotaAccount {
    /// The record in the quota file, as last read or written.
    record: QuotaRecord,
    /// The grant of the quota glock under which `record` was read. After a later grant, a peer may have changed it.
    since: GrantSeq,
    /// The pending change in this node's change file.
    change: i64,
    /// The blocks reserved by transactions that are not applied yet.
    reserved: i64,
    /// The slot of the change file.
    slot: Option<u32>,
    /// The operations that reference the account.
    references: u32,
    has_logged_exceeded: bool,
    has_logged_warning: bool,
}

impl QuotaAccount {
    /// Whether the account has no references and no pending change.
    const fn is_idle(&self) -> bool {
        self.references == 0 && self.change == 0
    }

    /// The usage in blocks, without reservations.
    fn used(&self) -> i64 {
        self.record.value_blocks.saturating_add(self.change).max(0)
    }

    fn quota(&self, id: QuotaId) -> Quota {
        Quota {
            id,
            limit_blocks: self.record.limit_blocks,
            warn_blocks: self.record.warn_blocks,
            used_blocks: self.used().unsigned_abs(),
        }
    }

    /// Whether the limit allows `change` more blocks.
    fn allows(&self, change: i64) -> bool {
        // A limit above `i64::MAX` counts as no limit.
        let limit = i64::try_from(self.record.limit_blocks).unwrap_or(0);
        limit == 0 || change <= 0 || self.used().saturating_add(self.reserved).saturating_add(change) <= limit
    }

    fn is_over_warning(&self) -> bool {
        self.record.warn_blocks != 0 && self.used().unsigned_abs() > self.record.warn_blocks
    }
}

/// The accounts in memory, and the free slots of the change file.
pub(super) struct Accounts {
    table: BTreeMap<QuotaId, QuotaAccount>,
    free_slots: Avail,
    /// Blocks of the change file that stay in memory.
    pinned: BTreeSet<BlockAddr>,
    /// The size of the table at which idle accounts are dropped.
    sweep_at: usize,
}

impl Accounts {
    pub(super) fn new(slots: u32) -> Self {
        let mut free_slots = Avail::none(slots);
        for slot in 0..slots {
            free_slots.insert(slot);
        }
        Self { table: BTreeMap::new(), free_slots, pinned: BTreeSet::new(), sweep_at: IDLE_MAX }
    }

    /// The change file has `slots`, of which `occupied` are in use.
    pub(super) fn open_slots(&mut self, slots: u32, occupied: &[u32]) {
        self.free_slots = Self::new(slots).free_slots;
        for slot in occupied {
            self.free_slots.remove(*slot);
        }
    }

    /// Takes a reference to the account. Returns false if it is not in memory.
    pub(super) fn acquire(&mut self, id: QuotaId) -> bool {
        let account = self.table.get_mut(&id);
        account.map(|account| account.references += 1).is_some()
    }

    /// Takes a reference to the account, and creates it from `record` if it is not in memory.
    pub(super) fn insert(&mut self, id: QuotaId, record: QuotaRecord, since: GrantSeq) {
        if self.table.len() >= self.sweep_at {
            self.drop_idle();
            // The remaining accounts are in use. Raise the threshold, so that not every insertion sweeps.
            self.sweep_at = IDLE_MAX.max(self.table.len().saturating_mul(2));
        }
        self.table.entry(id).or_insert_with(|| QuotaAccount { record, since, ..QuotaAccount::default() }).references +=
            1;
    }

    /// Replaces the record with one that was just read from the quota file.
    pub(super) fn refresh(&mut self, id: QuotaId, record: QuotaRecord, since: GrantSeq) {
        if let Some(account) = self.table.get_mut(&id) {
            account.record = record;
            account.since = since;
        }
    }

    pub(super) fn since(&self, id: QuotaId) -> Option<GrantSeq> {
        self.table.get(&id).map(|account| account.since)
    }

    /// Drops a reference. An idle account releases its slot.
    pub(super) fn release(&mut self, id: QuotaId) {
        if let Some(account) = self.table.get_mut(&id) {
            account.references = account.references.saturating_sub(1);
            if account.is_idle()
                && let Some(slot) = account.slot.take()
            {
                self.free_slots.insert(slot);
            }
        }
    }

    /// Drops the idle accounts, which can be reloaded from the quota file.
    fn drop_idle(&mut self) {
        self.table.retain(|_, account| !account.is_idle());
    }

    /// Adds a change that the mount has found at `slot` of this node's change file. A read-only mount adds the changes
    /// of all change files, without a slot.
    pub(super) fn add_existing_change(
        &mut self,
        id: QuotaId,
        (record, since): (QuotaRecord, GrantSeq),
        change: i64,
        slot: Option<u32>,
    ) {
        let account = self.table.entry(id).or_insert_with(|| QuotaAccount { record, since, ..QuotaAccount::default() });
        account.change = account.change.saturating_add(change);
        if let Some(slot) = slot {
            self.free_slots.remove(slot);
            account.slot = Some(slot);
        }
    }

    pub(super) fn contains(&self, id: QuotaId) -> bool {
        self.table.contains_key(&id)
    }

    pub(super) fn quota(&self, id: QuotaId) -> Option<Quota> {
        self.table.get(&id).map(|account| account.quota(id))
    }

    /// The record of the quota file, and the pending change.
    pub(super) fn record(&self, id: QuotaId) -> Option<(QuotaRecord, i64)> {
        self.table.get(&id).map(|account| (account.record, account.change))
    }

    /// The IDs with a pending change, in order.
    pub(super) fn changed(&self) -> Vec<QuotaId> {
        self.table.iter().filter(|(_, account)| account.change != 0).map(|(id, _)| *id).collect()
    }

    /// The first ID of the same kind from `from` on with a pending change.
    pub(super) fn next_changed(&self, from: QuotaId) -> Option<QuotaId> {
        let last = QuotaId { id: u32::MAX, ..from };
        self.table.range(from..=last).find(|(_, account)| account.change != 0).map(|(id, _)| *id)
    }

    /// Reserves the blocks of all postings, or of none. Returns their slots, or `None` if there are too few free slots.
    /// The caller holds a reference to each account.
    pub(super) fn reserve(
        &mut self,
        postings: &Postings,
        enforce: bool,
    ) -> Result<Option<Vec<(QuotaId, u32)>>, FsError> {
        let mut slots_needed = 0;
        for (id, posting) in postings {
            let account = self.table.get(id).ok_or(FsError::Bug("quota account is not held"))?;
            if (enforce || posting.limits_root) && posting.record.is_none() && !account.allows(posting.change) {
                return Err(FsError::QuotaExceeded { id: *id });
            }
            slots_needed += u32::from(posting.change != 0 && account.slot.is_none());
        }
        if slots_needed > self.free_slots.count() {
            return Ok(None);
        }
        let mut slots = Vec::with_capacity(postings.len());
        for (id, posting) in postings {
            let Some(account) = self.table.get_mut(id) else { continue };
            if posting.change == 0 {
                continue;
            }
            account.reserved = account.reserved.saturating_add(posting.change.max(0));
            if account.slot.is_none() {
                account.slot = self.free_slots.next(0);
                if let Some(slot) = account.slot {
                    self.free_slots.remove(slot);
                }
            }
            slots.extend(account.slot.map(|slot| (*id, slot)));
        }
        Ok(Some(slots))
    }

    /// Cancels a reservation.
    pub(super) fn cancel(&mut self, postings: &Postings) {
        for (id, posting) in postings {
            if let Some(account) = self.table.get_mut(id) {
                account.reserved = account.reserved.saturating_sub(posting.change.max(0));
            }
        }
    }

    /// Turns a reservation into pending changes. Returns the quotas that have newly exceeded their warning limit.
    pub(super) fn apply(&mut self, postings: &Postings) -> Vec<Quota> {
        self.cancel(postings);
        let mut warned = Vec::new();
        for (id, posting) in postings {
            let Some(account) = self.table.get_mut(id) else { continue };
            account.change = account.change.saturating_add(posting.change);
            account.record = posting.record.unwrap_or(account.record);
            if account.is_over_warning() {
                if !std::mem::replace(&mut account.has_logged_warning, true) {
                    warned.push(account.quota(*id));
                }
            } else {
                account.has_logged_warning = false;
            }
            // Once a block is available again, the next refusal is logged again.
            if posting.record.is_some() || posting.change < 0 {
                account.has_logged_exceeded &= !account.allows(1);
            }
        }
        warned
    }

    /// Whether one of these accounts has a pending change so large that it should be folded, for peers to see.
    pub(super) fn needs_fold(&self, postings: &Postings) -> bool {
        postings.keys().filter_map(|id| self.table.get(id)).any(|account| {
            let limit = account.record.limit_blocks;
            let left = limit.saturating_sub(account.record.value_blocks.max(0).unsigned_abs());
            let pending = account.change.unsigned_abs().saturating_mul(PENDING_SHARE);
            if account.change < 0 {
                // A peer at the limit needs the freed blocks, but do not fold for each single one.
                limit > 0 && pending >= left.max(limit / 64)
            } else {
                left > 0 && pending > 0 && pending >= left
            }
        })
    }

    /// Returns the quota if its exhaustion has not been logged yet, and marks it as logged.
    pub(super) fn take_exceeded_report(&mut self, id: QuotaId) -> Option<Quota> {
        let account = self.table.get_mut(&id)?;
        let was_logged = std::mem::replace(&mut account.has_logged_exceeded, true);
        (!was_logged).then(|| account.quota(id))
    }

    pub(super) fn is_pinned(&self, block: BlockAddr) -> bool {
        self.pinned.contains(&block)
    }

    /// Records that the block is pinned. Returns false if it was already.
    pub(super) fn mark_pinned(&mut self, block: BlockAddr) -> bool {
        self.pinned.insert(block)
    }
}

#[cfg(test)]
mod tests {
    use super::super::charge::Posting;
    use super::*;

    fn accounts(limit_blocks: u64) -> (Accounts, QuotaId) {
        let mut accounts = Accounts::new(8);
        let id = QuotaId::user(7);
        accounts.insert(id, QuotaRecord { limit_blocks, warn_blocks: 5, value_blocks: 2 }, GrantSeq::START);
        (accounts, id)
    }

    fn postings(id: QuotaId, change: i64) -> Postings {
        Postings::from([(id, Posting { change, record: None, limits_root: false })])
    }

    #[test]
    fn reservations_count_until_applied_or_cancelled() {
        let (mut accounts, id) = accounts(10);
        let six = postings(id, 6);
        assert_eq!(accounts.reserve(&six, true).unwrap(), Some(vec![(id, 0)]));
        let three = postings(id, 3);
        assert!(matches!(accounts.reserve(&three, true), Err(FsError::QuotaExceeded { .. })));
        accounts.cancel(&six);
        assert!(accounts.reserve(&three, true).unwrap().is_some());
        accounts.apply(&three);
        // A user may allocate exactly up to the limit, and root beyond it.
        assert!(accounts.reserve(&six, true).is_err());
        assert!(accounts.reserve(&postings(id, 5), true).unwrap().is_some());
        accounts.apply(&postings(id, 5));
        assert!(accounts.reserve(&postings(id, 1), true).is_err());
        assert!(accounts.reserve(&postings(id, 1), false).unwrap().is_some());
        accounts.apply(&postings(id, 1));
        // Freeing blocks is never refused.
        assert!(accounts.reserve(&postings(id, -1), true).unwrap().is_some());
    }

    #[test]
    fn fold_is_due_long_before_one_node_exhausts_the_quota() {
        let (mut accounts, id) = accounts(82);
        accounts.apply(&postings(id, 9));
        assert!(!accounts.needs_fold(&postings(id, 9)));
        accounts.apply(&postings(id, 1));
        assert!(accounts.needs_fold(&postings(id, 1)));
        accounts.apply(&postings(id, -15));
        assert!(!accounts.needs_fold(&postings(id, -15)), "a little that was given back can wait");
        accounts.apply(&postings(id, -5));
        assert!(accounts.needs_fold(&postings(id, -5)), "somebody may wait for that");
    }

    #[test]
    fn warning_repeats_only_after_usage_has_fallen_below_the_limit() {
        let (mut accounts, id) = accounts(10);
        let mut change = |change| accounts.apply(&postings(id, change)).len();
        assert_eq!([change(3), change(1), change(1), change(-1), change(-1), change(2)], [0, 1, 0, 0, 0, 1]);
        assert!(accounts.take_exceeded_report(id).is_some() && accounts.take_exceeded_report(id).is_none());
        accounts.apply(&postings(id, 3));
        assert!(accounts.take_exceeded_report(id).is_none());
        accounts.apply(&postings(id, -1));
        assert!(accounts.take_exceeded_report(id).is_some());
    }

    #[test]
    fn slot_is_freed_when_its_account_becomes_idle() {
        let (mut accounts, id) = accounts(0);
        accounts.reserve(&postings(id, 4), true).unwrap();
        accounts.apply(&postings(id, 4));
        accounts.release(id);
        assert_eq!(accounts.free_slots.count(), 7);
        assert!(accounts.acquire(id));
        accounts.reserve(&postings(id, -4), true).unwrap();
        accounts.apply(&postings(id, -4));
        assert_eq!(accounts.free_slots.count(), 7);
        accounts.release(id);
        assert_eq!(accounts.free_slots.count(), 8);
    }

    #[test]
    fn reservation_without_enough_slots_reserves_nothing() {
        let mut accounts = Accounts::new(2);
        let mut all = Postings::new();
        for id in 0..3 {
            accounts.insert(QuotaId::user(id), QuotaRecord::default(), GrantSeq::START);
            all.insert(QuotaId::user(id), Posting { change: 1, record: None, limits_root: false });
        }
        assert_eq!(accounts.reserve(&all, true).unwrap(), None);
        assert_eq!(accounts.free_slots.count(), 2);
        assert!(accounts.table.values().all(|account| account.reserved == 0 && account.slot.is_none()));
    }

    #[test]
    fn idle_accounts_are_limited_in_number() {
        let mut accounts = Accounts::new(8);
        for id in 0..100_000 {
            accounts.insert(QuotaId::group(id), QuotaRecord::default(), GrantSeq::START);
            accounts.release(QuotaId::group(id));
        }
        assert!(accounts.table.len() <= IDLE_MAX);
    }
}
