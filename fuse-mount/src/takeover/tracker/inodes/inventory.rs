//! Maintains the ledger of a `single` mount. No daemon continues that connection, so it lists only the kernel's inodes,
//! which the guardian must invalidate if the daemon cannot. This needs no tracker, and works with both transports.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{FuseNodeId, LOOKUPS, Ledger, LedgerRecord, LedgerTable};

#[derive(Debug)]
pub(crate) struct Inventory {
    ledger: Arc<Ledger>,
    records: Mutex<HashMap<FuseNodeId, LedgerRecord>>,
}

impl Inventory {
    pub(crate) fn new(ledger: Arc<Ledger>) -> Self {
        let inventory = Self { ledger, records: Mutex::default() };
        inventory.count_lookup(FuseNodeId::ROOT);
        inventory
    }

    /// Records that a reply is about to give the kernel a reference to `node`.
    pub(crate) fn count_lookup(&self, node: FuseNodeId) {
        let mut records = self.records.lock();
        let record = records.entry(node).or_insert_with(|| self.ledger.insert(LedgerTable::Inodes, &[node.0, 0, 0, 0]));
        record.set(LOOKUPS, record.get(LOOKUPS).saturating_add(1));
    }

    pub(crate) fn forget(&self, node: FuseNodeId, count: u64) {
        let mut records = self.records.lock();
        match records.get(&node) {
            Some(record) if record.get(LOOKUPS) > count => record.set(LOOKUPS, record.get(LOOKUPS) - count),
            _ => self.ledger.free_all(LedgerTable::Inodes, records.remove(&node)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guardian_finds_the_inodes_that_the_kernel_still_references() {
        let inventory = Inventory::new(Arc::new(Ledger::create().unwrap()));
        [7, 7, 8].into_iter().for_each(|node| inventory.count_lookup(FuseNodeId(node)));
        [7, 8, 9].into_iter().for_each(|node| inventory.forget(FuseNodeId(node), 1));
        inventory.count_lookup(FuseNodeId(10));
        assert_eq!(super::super::listed_inodes(&inventory.ledger.inherited()).all, [1, 7, 10].map(FuseNodeId));
    }
}
