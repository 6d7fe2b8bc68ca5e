//! The state of the simulated lock user on one node: its locks, its journal and its pending glimpses.

use std::collections::BTreeMap;

use dlm::{GlimpseId, LockId, Mode, ResourceName};

use super::ranges::Owners;

#[derive(Debug, Clone)]
pub struct UserLock {
    pub name: ResourceName,
    pub held: Option<Mode>,
    pub wanted: Option<Mode>,
    /// The mode that the blocking callbacks for this lock have asked for.
    pub blocked_mode: Option<Mode>,
    /// The user has cancelled the pending request.
    pub cancelled: bool,
}

impl UserLock {
    /// The mode on which the user may rely.
    pub fn effective(&self) -> Option<Mode> {
        self.held.map(|held| self.wanted.map_or(held, |wanted| held.meet(wanted)))
    }

    pub fn must_demote(&self) -> bool {
        self.wanted.is_none()
            && matches!((self.held, self.blocked_mode), (Some(held), Some(blocked_mode)) if !held.compatible(blocked_mode))
    }
}

#[derive(Debug, Default)]
pub struct User {
    pub locks: BTreeMap<LockId, UserLock>,
    pub lock_next: u64,
    /// The resources with changes that are not yet written back, and the mode of those changes. A journal would name
    /// them.
    pub journal: BTreeMap<ResourceName, Mode>,
    /// The unanswered glimpses, with their resources and start times.
    pub glimpses: BTreeMap<GlimpseId, (ResourceName, u64)>,
    pub glimpse_next: u64,
    /// The owners of byte ranges on this node.
    pub owners: Owners,
    pub leaving: bool,
    /// An epoch has marked the node as leaving, so it creates no more resources.
    pub resigned: bool,
    /// The number of names that the node knew at its eviction. It cannot read the disk, so it learns none created
    /// later.
    pub names_known: Option<usize>,
}

impl User {
    pub fn next_lock_id(&mut self) -> LockId {
        self.lock_next += 1;
        LockId(self.lock_next)
    }

    /// The locks that can be converted or unlocked.
    pub fn idle(&self) -> Vec<LockId> {
        self.locks.iter().filter(|(_, lock)| lock.held.is_some() && lock.wanted.is_none()).map(|(id, _)| *id).collect()
    }

    pub fn waiting(&self) -> Vec<LockId> {
        self.locks.iter().filter(|(_, lock)| lock.wanted.is_some() && !lock.cancelled).map(|(id, _)| *id).collect()
    }
}
