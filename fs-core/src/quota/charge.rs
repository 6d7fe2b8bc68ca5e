//! Derives the quota changes of a transaction from its dinodes.

use std::collections::BTreeMap;

use zerocopy::FromBytes;

use super::{QuotaId, QuotaRecord};
use crate::format::dinode::{RawDinode, flags};
use crate::format::directory_quota::Tag;

/// The block count of a dinode, and the accounts that it is charged to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InodeCharge {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) blocks: i64,
    /// The serial number and ID of its directory quota.
    pub(crate) directory: Option<(u32, u32)>,
}

impl InodeCharge {
    /// Reads the dinode in `block`; `None` for a system file, which is not charged.
    pub(crate) fn of(block: &[u8]) -> Option<Self> {
        let (raw, _) = RawDinode::ref_from_prefix(block).ok()?;
        let blocks = i64::try_from(raw.blocks.get()).unwrap_or(i64::MAX);
        let is_system = raw.flags.get() & flags::SYSTEM != 0;
        (!is_system).then_some(Self {
            uid: raw.uid.get(),
            gid: raw.gid.get(),
            blocks,
            directory: Tag::of(block).account(),
        })
    }

    /// Its user and its group.
    pub(crate) fn ids(self) -> impl Iterator<Item = QuotaId> {
        [QuotaId::user(self.uid), QuotaId::group(self.gid)].into_iter().filter(|id| !id.is_directory())
    }
}

/// The effect of a transaction on one account.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Posting {
    /// Blocks gained or lost, for the change file.
    pub(crate) change: i64,
    /// The account's new record, if the transaction writes it to the quota file.
    pub(crate) record: Option<QuotaRecord>,
    /// The limit applies to every caller, in every quota mode.
    pub(crate) limits_root: bool,
}

/// The effects of a transaction on all accounts.
pub(crate) type Postings = BTreeMap<QuotaId, Posting>;

/// Adds the postings for a dinode that changes from `before` to `after`.
pub(crate) fn post(postings: &mut Postings, before: Option<InodeCharge>, after: Option<InodeCharge>) {
    if before == after {
        return;
    }
    let mut add = |charged: InodeCharge, blocks: i64| {
        for id in charged.ids() {
            let posting = postings.entry(id).or_default();
            posting.change = posting.change.saturating_add(blocks);
        }
    };
    if let Some(before) = before {
        add(before, before.blocks.saturating_neg());
    }
    if let Some(after) = after {
        add(after, after.blocks);
    }
    postings.retain(|_, posting| posting.change != 0 || posting.record.is_some());
}

/// As [`post`], for the directory quotas with `serial`.
pub(crate) fn post_directories(
    postings: &mut Postings,
    (before, after): (Option<InodeCharge>, Option<InodeCharge>),
    serial: u32,
    is_limited: bool,
) {
    for (charged, sign) in [(before, -1), (after, 1)] {
        if let Some(InodeCharge { directory: Some((tag_serial, id)), blocks, .. }) = charged
            && tag_serial == serial
        {
            let posting = postings.entry(QuotaId::group(id)).or_default();
            posting.change = posting.change.saturating_add(blocks.saturating_mul(sign));
            posting.limits_root = is_limited;
        }
    }
    postings.retain(|_, posting| posting.change != 0 || posting.record.is_some());
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn of(uid: u32, gid: u32, blocks: i64) -> Option<InodeCharge> {
        Some(InodeCharge { uid, gid, blocks, directory: None })
    }

    fn changes(before: Option<InodeCharge>, after: Option<InodeCharge>) -> Vec<(QuotaId, i64)> {
        let mut postings = Postings::new();
        post(&mut postings, before, after);
        postings.into_iter().map(|(id, posting)| (id, posting.change)).collect()
    }

    #[test]
    fn growth_is_charged_to_the_owner_and_chown_moves_all_blocks() {
        let (user, group) = (QuotaId::user, QuotaId::group);
        assert_eq!(changes(None, of(5, 6, 1)), [(user(5), 1), (group(6), 1)]);
        assert_eq!(changes(of(5, 6, 3), of(5, 6, 10)), [(user(5), 7), (group(6), 7)]);
        assert_eq!(changes(of(5, 6, 3), of(8, 6, 3)), [(user(5), -3), (user(8), 3)]);
        assert_eq!(changes(of(5, 6, 3), of(8, 9, 4)), [(user(5), -3), (user(8), 4), (group(6), -3), (group(9), 4)]);
        assert_eq!(changes(of(5, 6, 3), None), [(user(5), -3), (group(6), -3)]);
        assert_eq!(changes(of(5, 6, 3), of(5, 6, 3)), []);
        assert_eq!(changes(None, None), []);
    }
}
