//! Timeouts that outlast the lease, for the dentries of regular files, negative dentries, and closed files' attributes.
//!
//! Invariants:
//! * A path walk reaches them only through a directory's attributes, whose timeout ends with the lease.
//! * OPEN ends a file's long timeout, because reads through the descriptor pass no directory.
//! * Each such dentry is in the ledger from before its reply until the kernel has lost it, for the next daemon's barrier.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use fs_core::attr::{Attr, FileKind};

use super::directory::Records;
use super::{Check, Record, TIMEOUT_MAX, Table, Time, Unapplied};
use crate::kernel::NodeId;
use crate::takeover::{DentryStore, Ledger, StoredDentry};

pub(in super::super) const TIMEOUT_LONG: Duration = Duration::from_secs(60);
/// How long such a dentry is tracked. The kernel starts the timeout when the requester runs, which can be much later.
pub(super) const TRACKED: Duration = Duration::from_secs(300);
/// Bounds the work of each barrier while those timeouts last.
const PER_DIRECTORY_MAX: usize = 4096;
/// A file that was opened after this many refreshes in a row gets short timeouts, which its next OPEN need not end.
/// In a listing, which renews them cheaply, one open suffices.
const OPENS_MAX: u8 = 3;

#[derive(Debug, Default)]
pub(in super::super) struct Retention {
    store: Option<Arc<DentryStore>>,
    /// The dentries of earlier daemons, in the directories that no request has named since.
    pub(super) inherited: HashMap<NodeId, Records>,
}

impl Table {
    /// Loads the dentries of earlier daemons, and allows long timeouts.
    pub(in super::super) fn open_store(&mut self, ledger: &Arc<Ledger>, now: Time) {
        let (store, dentries) = DentryStore::open(ledger);
        self.retention.store = Some(store);
        for dentry in dentries.into_iter().filter(|_| !mutant!(LoseInheritedDentries)) {
            let (records, name): (_, Box<[u8]>) =
                (self.retention.inherited.entry(dentry.parent()).or_default(), dentry.name().into());
            // The daemon has ended during a rename, so the kernel may have either.
            if records.contains_key(&name) {
                dentry.doubt();
            }
            let (target, expiry) = (dentry.target().map(|(node, _)| node), now + TRACKED + TIMEOUT_MAX);
            let stored = Some(Arc::new(dentry));
            records.insert(
                name,
                Record {
                    target,
                    is_path: false,
                    held_since: None,
                    expiry,
                    stored,
                    is_inherited: true,
                    is_refuted: false,
                },
            );
        }
    }

    pub(in super::super) fn close_store(&self) {
        self.retention.store.iter().for_each(|store| store.close());
    }

    /// Passes the inherited dentries of a directory to its barrier.
    pub(in super::super) fn adopt_dentries(&mut self, node: NodeId, now: Time) {
        let Some(records) = self.retention.inherited.remove(&node) else { return };
        self.records += records.len();
        self.with_records.insert(node);
        let directory = self.named_directory(node);
        directory.inherited_files = records.values().filter_map(|record| record.target).collect();
        directory.inherited_files.sort_unstable();
        records.into_iter().for_each(|(name, record)| _ = directory.records.entry(name).or_insert(record));
        directory.check = Check::Unchecked;
        directory.unapplied.get_or_insert(Unapplied { thread: 0, expiry: now + TIMEOUT_MAX });
    }

    /// The files whose attributes the kernel may have taken from a reply of an earlier daemon after the guardian's
    /// invalidation. `is_final`: the kernel has applied all such replies.
    pub(in super::super) fn inherited_files(&mut self, node: NodeId, is_final: bool) -> Vec<NodeId> {
        let files = self.directory_mut(node).map(|directory| &mut directory.inherited_files);
        files.map_or(Vec::new(), |files| if is_final { std::mem::take(files) } else { files.clone() })
    }

    /// Extends the timeout that [`Table::grant_dentry`] has just returned, if it may.
    pub(in super::super) fn retain_dentry(
        &mut self,
        (parent, name): (NodeId, &[u8]),
        target: Option<&Attr>,
        thread: u32,
        now: Time,
    ) -> Option<Duration> {
        let directory = self.inodes.get_mut(&parent)?.directory.as_mut()?;
        let is_busy = directory.quiet_for(now) < TIMEOUT_MAX;
        if target.is_some_and(|attr| attr.kind != FileKind::Regular || attr.is_passing) || is_busy && thread == 0 {
            return None;
        }
        let store = self.retention.store.as_ref()?;
        let has_room = directory.records.len() <= PER_DIRECTORY_MAX && store.count() < self.records_max / 4 * 3;
        let record = directory.records.get_mut(name)?;
        if record.stored.is_none() && has_room {
            record.stored = store.insert((parent, name), record.target.zip(target.map(|attr| attr.generation)));
        }
        record.stored.as_ref()?;
        record.expiry = now + TRACKED;
        Some(TIMEOUT_LONG)
    }

    /// Extends the timeout that [`Table::grant_attributes`] has just returned for a regular file, if it may.
    pub(in super::super) fn retain_attributes(&mut self, node: NodeId, is_listed: bool) -> Option<Duration> {
        self.retention.store.as_ref()?;
        let grant = &mut self.inodes.get_mut(&node).filter(|inode| !inode.is_open())?.grant;
        let was_opened = std::mem::take(&mut grant.was_opened);
        grant.opens = if was_opened { grant.opens.saturating_add(1) } else { 0 };
        // Without an expiry, a demotion or an update has invalidated the attributes since.
        grant.expiry.filter(|_| grant.opens < if is_listed { 1 } else { OPENS_MAX })?;
        grant.is_retained = true;
        if let Some(directory) = grant.dentry_parent.filter(|_| was_opened).and_then(|it| self.directory_mut(it)) {
            directory.short_entries = directory.short_entries.saturating_sub(1);
        }
        Some(TIMEOUT_LONG)
    }

    /// A file is being opened. Returns whether its attributes must be invalidated.
    pub(in super::super) fn note_open(&mut self, node: NodeId) -> bool {
        let Some(grant) = self.grant(node) else { return false };
        let (is_first, is_retained) = (!std::mem::replace(&mut grant.was_opened, true), grant.is_retained);
        if let Some(parent) = grant.dentry_parent.filter(|_| is_first) {
            self.note_short_entry(parent);
        }
        is_retained
    }

    /// A file of this directory will need a request after a pause.
    pub(in super::super) fn note_short_entry(&mut self, parent: NodeId) {
        self.directory_mut(parent).into_iter().for_each(|it| it.short_entries = it.short_entries.saturating_add(1));
    }

    pub(in super::super) fn stored_dentries(&self) -> Option<Vec<Arc<StoredDentry>>> {
        self.retention.store.as_ref().filter(|store| store.count() > 0)?;
        let own = self.with_records.iter().filter_map(|node| Some(&self.directory(*node)?.records));
        let records = own.chain(self.retention.inherited.values()).flat_map(Records::values);
        Some(records.filter_map(|record| record.stored.clone()).collect())
    }

    pub(in super::super) fn note_expired(&mut self, dentry: &Arc<StoredDentry>) {
        let (parent, name) = (dentry.parent(), dentry.name());
        let own = self.inodes.get_mut(&parent).and_then(|inode| Some(&mut inode.directory.as_mut()?.records));
        for records in own.into_iter().chain(self.retention.inherited.get_mut(&parent)) {
            if records.get(&*name).and_then(|record| record.stored.as_ref()).is_some_and(|it| Arc::ptr_eq(it, dentry)) {
                records.remove(&*name);
            }
        }
    }
}
