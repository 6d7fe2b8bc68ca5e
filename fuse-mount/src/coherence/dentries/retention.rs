//! Gives long timeouts, which outlast the lease, to the dentries of regular files and to negative dentries.
//!
//! The attributes of closed files get them too. Invariants:
//! * A path walk reaches all of these only through a directory's attributes, whose timeout ends with the lease.
//! * OPEN ends a file's long timeout, because reads through the descriptor pass no directory.
//! * Each such dentry is in the ledger from before its reply until the kernel has dropped it. The ledger is shared
//!   memory that outlives the daemon, so the next daemon's directory barrier can check those dentries.

use std::sync::Arc;
use std::time::Duration;

use fs_core::types::attr::{Attr, FileKind};
use fuse::FuseNodeId;

use super::directory::{CheckState, DentryRecord, DentryRecords, TRACKED, UnappliedChange};
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CacheTime, TIMEOUT_LONG, TIMEOUT_MAX};
use crate::takeover::{DentryStore, Ledger, StoredDentry};

/// Limits the dentries with a long timeout in one directory, and so the work of each barrier.
const PER_DIRECTORY_MAX: usize = 4096;

impl CacheTable {
    /// Loads the dentries of earlier daemons, and allows long timeouts.
    pub(in super::super) fn open_store(&mut self, ledger: &Arc<Ledger>, now: CacheTime) {
        let (store, dentries) = DentryStore::open(ledger);
        self.dentries.retention.store = Some(store);
        for dentry in dentries.into_iter().filter(|_| !mutant!(LoseInheritedDentries)) {
            let records = self.dentries.retention.inherited.entry(dentry.parent()).or_default();
            let name: Box<[u8]> = dentry.name().into();
            // The previous daemon exited during a rename, so the kernel may have either target.
            if records.contains_key(&name) {
                dentry.mark_stale();
            }
            let target = dentry.target().map(|(node, _)| node);
            let expiry = now + TRACKED + TIMEOUT_MAX;
            self.dentries.retention.inherited_parents.extend(target.map(|target| (target, dentry.parent())));
            self.dentries.retention.inherited_until = expiry;
            let stored = Some(Arc::new(dentry));
            records.insert(
                name,
                DentryRecord {
                    target,
                    kind: FileKind::Regular,
                    held_since: None,
                    expiry,
                    stored,
                    is_inherited: true,
                    has_zero_timeout: false,
                    is_usable: true,
                },
            );
        }
    }

    pub(in super::super) fn close_store(&self) {
        if let Some(store) = &self.dentries.retention.store {
            store.close();
        }
    }

    /// Moves the inherited dentries of a directory into its records, and marks it unchecked so that its barrier
    /// compares them.
    pub(in super::super) fn adopt_dentries(&mut self, node: FuseNodeId, now: CacheTime) {
        let Some(records) = self.dentries.retention.inherited.remove(&node) else { return };
        self.dentries.records += records.len();
        self.dentries.with_records.insert(node);
        let directory = self.track_directory(node);
        directory.inherited_files = records.values().filter_map(|record| record.target).collect();
        directory.inherited_files.sort_unstable();
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for (name, record) in records {
            directory.records.entry(name).or_insert(record);
        }
        directory.check = CheckState::Unchecked;
        directory.unapplied.get_or_insert(UnappliedChange { thread: 0, expiry: now + TIMEOUT_MAX });
    }

    /// The files whose attributes the kernel may have taken from an earlier daemon's reply after the guardian's
    /// invalidation. `is_final`: the kernel has applied all such replies, so the list is cleared.
    pub(super) fn inherited_files(&mut self, node: FuseNodeId, is_final: bool) -> Vec<FuseNodeId> {
        let files = self.directory_mut(node).map(|directory| &mut directory.inherited_files);
        files.map_or(Vec::new(), |files| if is_final { std::mem::take(files) } else { files.clone() })
    }

    /// Extends the timeout that `grant_dentry` has just returned to a long one, if that is allowed.
    pub(super) fn retain_dentry(
        &mut self,
        (parent, name): (FuseNodeId, &[u8]),
        target: Option<&Attr>,
        thread: u32,
        now: CacheTime,
    ) -> Option<Duration> {
        let directory = self.inodes.get_mut(&parent)?.dentries.directory.as_mut()?;
        let is_busy = directory.quiet_for(now) < TIMEOUT_MAX;
        if target.is_some_and(|attr| attr.kind != FileKind::Regular || attr.is_passing) || is_busy && thread == 0 {
            return None;
        }
        let store = self.dentries.retention.store.as_ref()?;
        let has_capacity =
            directory.records.len() <= PER_DIRECTORY_MAX && store.count() < self.dentries.records_max / 4 * 3;
        let record = directory.records.get_mut(name)?;
        if record.stored.is_none() && has_capacity {
            record.stored = store.insert((parent, name), record.target.zip(target.map(|attr| attr.generation)));
        }
        record.stored.as_ref()?;
        record.expiry = now + TRACKED;
        Some(TIMEOUT_LONG)
    }

    pub(in super::super) fn stored_dentries(&self) -> Vec<Arc<StoredDentry>> {
        let own = self.dentries.with_records.iter().filter_map(|node| Some(&self.directory(*node)?.records));
        let records = own.chain(self.dentries.retention.inherited.values()).flat_map(DentryRecords::values);
        records.filter_map(|record| record.stored.clone()).collect()
    }
}
