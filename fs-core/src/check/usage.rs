//! Counts the blocks of each user, group and directory quota, and compares them with the quota file and the quota
//! change files.
//!
//! Only lunfs keeps these counts exact: kernel GFS2 does not charge root's allocations, and a mount without quotas
//! charges nothing. Users and groups are therefore checked only on request. Directory quotas are always checked.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::VolumeChecker;
use super::rule::{Finding, Rule};
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::format::directory_quota::{DirectoryQuotaHeader, HEADER_ID};
use crate::quota::charge::{self, InodeCharge, Postings};
use crate::quota::file::{self, Scan};
use crate::quota::{QuotaId, certificate};

/// The usage of one quota ID, in blocks.
#[derive(Debug, Clone, Copy, Default)]
struct IdUsage {
    /// The sum of its inodes' block counts.
    found: i64,
    /// The sum of the quota file and the change files.
    recorded: i64,
}

/// The usage of all quota IDs.
pub(super) struct QuotaUsageCounts {
    state: Mutex<State>,
    counts_owners: bool,
}

#[derive(Default)]
struct State {
    ids: BTreeMap<QuotaId, IdUsage>,
    /// The blocks of tagged inodes, by serial number and ID.
    tagged: BTreeMap<(u32, u32), i64>,
    ids_max: usize,
    /// There were more than `ids_max` IDs.
    overflow: bool,
}

impl State {
    fn entry(&mut self, id: QuotaId) -> Option<&mut IdUsage> {
        if self.ids.len() >= self.ids_max && !self.ids.contains_key(&id) {
            self.overflow = true;
            return None;
        }
        Some(self.ids.entry(id).or_default())
    }
}

impl QuotaUsageCounts {
    /// Counts up to `ids_max` IDs. Without `counts_owners`, it counts only directory quotas.
    pub(super) fn new(ids_max: usize, counts_owners: bool) -> Self {
        Self { state: Mutex::new(State { ids_max, ..State::default() }), counts_owners }
    }

    /// Adds the inode whose dinode block is `image`.
    pub(super) fn add_inode(&self, image: &[u8]) {
        let Some(charged) = InodeCharge::of(image).filter(|it| self.counts_owners || it.directory.is_some()) else {
            return;
        };
        let mut postings = Postings::new();
        charge::post(&mut postings, None, self.counts_owners.then_some(charged));
        let mut state = self.state.lock();
        match charged.directory {
            Some(_) if state.tagged.len() > state.ids_max => state.overflow = true,
            Some(account) => {
                let blocks = state.tagged.entry(account).or_default();
                *blocks = blocks.saturating_add(charged.blocks);
            }
            None => {}
        }
        for (id, posting) in postings {
            if let Some(blocks) = state.entry(id) {
                blocks.found = blocks.found.saturating_add(posting.change);
            }
        }
    }

    /// Adds recorded usage, from a change file or the quota file.
    pub(super) fn add_recorded(&self, id: QuotaId, change: i64) {
        if (self.counts_owners || id.is_directory())
            && let Some(blocks) = self.state.lock().entry(id)
        {
            blocks.recorded = blocks.recorded.saturating_add(change);
        }
    }

    fn add_tagged(&self, serial: u32) {
        let mut state = self.state.lock();
        for ((_, id), found) in std::mem::take(&mut state.tagged).into_iter().filter(|((it, _), _)| *it == serial) {
            if let Some(blocks) = state.entry(QuotaId::group(id)) {
                blocks.found = found;
            }
        }
    }

    async fn add_file(&self, checker: &VolumeChecker<'_>, dinode: &Dinode) -> Result<(), FsError> {
        let mut scan = Scan::new(&checker.reader, dinode, 0, checker.reader.block_count());
        while let Some((id, record)) = scan.next().await? {
            self.add_recorded(id, record.value_blocks);
        }
        Ok(())
    }
}

/// Compares the counted usage with the quota file `dinode`. All inodes and change files must have been added.
pub(super) async fn check(checker: &VolumeChecker<'_>, dinode: &Dinode) {
    let usage = &checker.usage;
    // The walk over the inodes has reported a quota file that cannot be read.
    let record = file::read_raw(&checker.reader, dinode, QuotaId::group(HEADER_ID)).await;
    let header = record.ok().and_then(|record| DirectoryQuotaHeader::of(&record)).filter(|header| header.count != 0);
    // Without the certificate, the next mount discards the counts.
    let checks_directories =
        header.is_some() && certificate::is_certified(checker.reader.device()).await.unwrap_or(false);
    if !checks_directories && !usage.counts_owners {
        return;
    }
    if let Some(header) = header {
        usage.add_tagged(header.serial());
    }
    let addr = dinode.ino.addr();
    let report = |rule| checker.tally.report(&Finding::new(rule, addr).of(dinode.ino));
    match usage.add_file(checker, dinode).await {
        Ok(()) => {}
        Err(FsError::Corrupt { kind, .. }) => return report(kind.into()),
        Err(_) => return report(Rule::Unreadable),
    }
    let state = std::mem::take(&mut *usage.state.lock());
    if state.overflow {
        return report(Rule::QuotaIds { counted: state.ids_max as u64 });
    }
    for (id, IdUsage { found, recorded }) in state.ids {
        if found != recorded && (checks_directories || !id.is_directory()) {
            report(Rule::QuotaUsage { id, counted: recorded, found });
        }
    }
}
