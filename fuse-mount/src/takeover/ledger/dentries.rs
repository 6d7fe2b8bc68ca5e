//! Records in the ledger the dentries whose timeout is too long for the next daemon to wait for.

use std::sync::Arc;

use fuse::FuseNodeId;
use parking_lot::RwLock;

use super::{Ledger, LedgerRecord, LedgerTable};

/// The words of a record. The target of a negative dentry is 0.
const PARENT: usize = 0;
const TARGET: usize = 1;
const GENERATION: usize = 2;
const NAME: usize = 3;

/// A target that no directory entry has.
const STALE: u64 = u64::MAX;
const TABLES: [LedgerTable; 2] = [LedgerTable::Dentries, LedgerTable::WideDentries];

/// One daemon's access to the dentries of a ledger.
#[derive(Debug)]
pub(crate) struct DentryStore {
    ledger: Arc<Ledger>,
    is_closed: RwLock<bool>,
}

/// A dentry in the ledger. Dropping it frees its record, unless the store is closed.
#[derive(Debug)]
pub struct StoredDentry {
    store: Arc<DentryStore>,
    table: LedgerTable,
    record: LedgerRecord,
}

impl Ledger {
    /// Marks the dentries that `select` chooses by parent and name, as [`StoredDentry::mark_stale`] does.
    pub(in super::super) fn mark_dentries_stale(&self, select: impl Fn(FuseNodeId, &[u8]) -> bool) {
        for record in TABLES.into_iter().flat_map(|table| self.records(table)) {
            if select(FuseNodeId(record.get(PARENT)), &record.bytes(NAME)) {
                record.set(TARGET, STALE);
            }
        }
    }
}

impl DentryStore {
    /// Opens the store, and returns it with the dentries of earlier daemons.
    pub(crate) fn open(ledger: &Arc<Ledger>) -> (Arc<Self>, Vec<StoredDentry>) {
        let store = Arc::new(Self { ledger: Arc::clone(ledger), is_closed: RwLock::new(false) });
        let mut dentries = Vec::new();
        for table in TABLES {
            let load = |record| StoredDentry { store: Arc::clone(&store), table, record };
            dentries.extend(ledger.records(table).into_iter().map(load));
        }
        (store, dentries)
    }

    /// Leaves all records to the next daemon.
    pub(crate) fn close(&self) {
        *self.is_closed.write() = true;
    }

    pub(crate) fn count(self: &Arc<Self>) -> usize {
        Arc::strong_count(self) - 1
    }

    /// Records a dentry. `target` is its inode and generation, or `None` for a negative one. Returns `None` if the
    /// store is closed.
    pub(crate) fn insert(
        self: &Arc<Self>,
        (parent, name): (FuseNodeId, &[u8]),
        target: Option<(FuseNodeId, u64)>,
    ) -> Option<Arc<StoredDentry>> {
        let is_closed = self.is_closed.read();
        if *is_closed {
            return None;
        }
        let fits = name.len() <= (LedgerTable::Dentries.words() - NAME - 1) * 8;
        let table = if fits { LedgerTable::Dentries } else { LedgerTable::WideDentries };
        let record = self.ledger.allocate(table);
        let (node, generation) = target.unwrap_or((FuseNodeId(0), 0));
        record.set_bytes(NAME, name);
        record.set(GENERATION, generation);
        record.set(TARGET, node.0);
        record.set(PARENT, parent.0);
        Some(Arc::new(StoredDentry { store: Arc::clone(self), table, record }))
    }
}

impl StoredDentry {
    pub fn parent(&self) -> FuseNodeId {
        FuseNodeId(self.record.get(PARENT))
    }

    pub fn name(&self) -> Vec<u8> {
        self.record.bytes(NAME)
    }

    /// The inode and its generation; `None` for a negative dentry.
    pub fn target(&self) -> Option<(FuseNodeId, u64)> {
        Some((FuseNodeId(self.record.get(TARGET)), self.record.get(GENERATION))).filter(|(node, _)| node.0 != 0)
    }

    /// Has the next directory barrier invalidate the dentry, whatever the directory contains.
    pub(crate) fn mark_stale(&self) {
        self.record.set(TARGET, STALE);
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.record.get(TARGET) == STALE
    }

    /// Records another dentry with the same target.
    pub(crate) fn copy_to(&self, name: (FuseNodeId, &[u8])) -> Option<Arc<Self>> {
        self.store.insert(name, self.target())
    }
}

impl Drop for StoredDentry {
    fn drop(&mut self) {
        let is_closed = self.store.is_closed.read();
        if !*is_closed {
            self.store.ledger.free(self.table, self.record);
        }
    }
}
