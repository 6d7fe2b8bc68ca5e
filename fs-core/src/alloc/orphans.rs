//! Tracks the orphans (unlinked inodes) that this node must free. Each log header lists their resource groups, so a
//! recovery scans only those.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use crate::format::orphan_groups::OrphanGroups;
use crate::types::BlockAddr;

#[derive(Default)]
pub(crate) struct Orphans(Mutex<State>);

#[derive(Default)]
struct State {
    by_group: BTreeMap<usize, BTreeSet<BlockAddr>>,
    /// The groups that the journal's previous user listed, until this node has scanned them.
    inherited: OrphanGroups,
}

impl Orphans {
    pub(crate) fn set(&self, group: usize, block: BlockAddr, is_unlinked: bool) {
        let by_group = &mut self.0.lock().by_group;
        if is_unlinked {
            by_group.entry(group).or_default().insert(block);
        } else if by_group.get_mut(&group).is_some_and(|blocks| blocks.remove(&block) && blocks.is_empty()) {
            by_group.remove(&group);
        }
    }

    pub(crate) fn own(&self) -> Vec<BlockAddr> {
        self.0.lock().by_group.values().flatten().copied().collect()
    }

    pub(crate) fn has_own(&self) -> bool {
        !self.0.lock().by_group.is_empty()
    }

    pub(crate) fn inherited(&self) -> OrphanGroups {
        self.0.lock().inherited.clone()
    }

    pub(crate) fn set_inherited(&self, groups: OrphanGroups) {
        self.0.lock().inherited = groups;
    }

    pub(crate) fn groups(&self) -> OrphanGroups {
        let state = self.0.lock();
        let mut groups = state.inherited.clone();
        for group in state.by_group.keys() {
            groups.insert(*group);
        }
        groups
    }
}
