//! The state of the dentry cache for a mount, and for one inode.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use fuse::FuseNodeId;
use tokio::sync::watch;

use super::directory::{CachedDirectory, CheckState, DentryRecords};
use super::locations::{Location, Locations};
use super::lookups::Lookups;
use crate::coherence::timeouts::CacheTime;
use crate::takeover::DentryStore;

/// A directory and a name in it.
pub(crate) type DentryKey<'a> = (FuseNodeId, &'a [u8]);

#[derive(Debug, Default)]
pub(crate) struct DentryState {
    pub(super) locations: Locations,
    pub(super) lookups: Lookups,
    pub(super) retention: Retention,
    /// An upper bound on the number of dentry records, exact after a sweep.
    pub(super) records: usize,
    /// Beyond this many records, dentries get no timeout.
    pub(super) records_max: usize,
    /// The dentries of deleted directories that a task is invalidating, the current one first.
    pub(super) deleted: VecDeque<Location>,
    /// The directories that a sweep visits.
    pub(super) with_records: HashSet<FuseNodeId>,
    pub(super) swept: CacheTime,
}

impl DentryState {
    pub(crate) fn new() -> Self {
        Self { records_max: usize::MAX, ..Self::default() }
    }

    pub(crate) const fn set_records_max(&mut self, records_max: usize) {
        self.records_max = records_max;
    }

    pub(crate) const fn allows_long_timeouts(&self) -> bool {
        self.retention.store.is_some()
    }

    pub(crate) fn forget(&mut self, node: FuseNodeId) {
        self.locations.forget(node);
    }
}

#[derive(Debug, Default)]
pub(super) struct Retention {
    pub(super) store: Option<Arc<DentryStore>>,
    /// The dentries from earlier daemons, for each directory that no request has referred to since.
    pub(super) inherited: HashMap<FuseNodeId, DentryRecords>,
    /// The directory of each file that has such a dentry, and when the last of them expires.
    pub(super) inherited_parents: HashMap<FuseNodeId, FuseNodeId>,
    pub(super) inherited_until: CacheTime,
}

/// The dentry state of an inode: its children if it is a directory, and its parent.
#[derive(Debug, Default)]
pub(crate) struct InodeDentries {
    pub(super) directory: Option<Box<CachedDirectory>>,
    /// The directory of the last dentry that got a timeout.
    pub(super) parent: Option<FuseNodeId>,
}

impl InodeDentries {
    /// Records that the kernel has evicted the inode.
    pub(crate) fn forget(&mut self) {
        self.directory = None;
    }

    /// Records that a peer may change the inode.
    pub(crate) fn note_glock_loss(&mut self, now: CacheTime) {
        if let Some(directory) = &mut self.directory {
            directory.note_glock_loss(now);
        }
    }

    pub(crate) fn are_absent_or_unchecked(&self) -> bool {
        self.directory.as_ref().is_none_or(|it| it.records.is_empty() || it.check == CheckState::Unchecked)
    }
}

/// The number of moved directories whose old location is being invalidated, and when the last invalidation began.
#[derive(Default)]
pub(crate) struct Relocations(pub(super) Arc<watch::Sender<(usize, CacheTime)>>);
