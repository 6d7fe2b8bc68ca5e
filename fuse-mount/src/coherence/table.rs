//! One record for each inode of which the kernel may have cached something. A state machine without I/O.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::time::Duration;

use fs_core::types::fast::{HashMap, make_room, shrink};

use super::attributes::Held;
use super::locations::{Location, Locations};
use super::metadata::{Directory, Grant, Lookups, Retention, Ticket};
use super::pages::{DirectReads, File};
use crate::kernel::NodeId;

/// A time of the mount's clock.
pub(super) type Time = Duration;

#[derive(Debug, Default)]
pub(super) struct Inode {
    /// Replies that named the inode, less those that FORGET has returned.
    pub(super) lookups: u64,
    /// The glock, and the timeout that it backs.
    pub(super) grant: Grant,
    /// The attributes that the kernel holds.
    pub(super) held: Option<Held>,
    pub(super) directory: Option<Box<Directory>>,
    /// Open descriptions and pages.
    pub(super) file: Option<Box<File>>,
    /// The kernel opens it without a request.
    pub(super) opens_unseen: bool,
}

impl Inode {
    pub(super) fn is_open(&self) -> bool {
        self.opens_unseen && self.lookups > 0 || self.file.as_ref().is_some_and(|file| file.opens > 0)
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) inodes: HashMap<NodeId, Box<Inode>>,
    pub(super) locations: Locations,
    pub(super) lookups: Lookups,
    pub(super) retention: Retention,
    pub(super) direct_reads: DirectReads,
    /// The inodes whose attributes must be invalidated as soon as the kernel has them.
    pub(super) missed: BTreeSet<NodeId>,
    /// For each thread, the change of mode or owner that its last reply carries, by its number in the inode's record.
    pub(super) unapplied_access: HashMap<u32, (NodeId, u64)>,
    pub(super) clock: Ticket,
    /// The latest loss of a glock among the inodes that have left the table.
    untracked_lost: Ticket,
    /// An upper bound of the dentry records, exact after a sweep.
    pub(super) records: usize,
    /// Further dentries get no timeout.
    pub(super) records_max: usize,
    /// The dentries of deleted directories that a task is invalidating, the current one first.
    pub(super) deleted: VecDeque<Location>,
    /// The directories that a sweep visits.
    pub(super) with_records: HashSet<NodeId>,
    pub(super) swept: Time,
    /// When the last attributes expire.
    pub(super) last_expiry: Time,
    /// No writable page is cached.
    pub(super) is_frozen: bool,
    /// The kernel sends no OPEN, so every file that it knows counts as open.
    pub(super) omits_opens: bool,
}

impl Table {
    pub(super) fn new() -> Self {
        // The kernel holds a reference to the root from the start.
        Self {
            inodes: [(NodeId::ROOT, Box::new(Inode { lookups: 1, ..Inode::default() }))].into_iter().collect(),
            records_max: usize::MAX,
            ..Self::default()
        }
    }

    pub(super) fn track(&mut self, node: NodeId) -> &mut Inode {
        make_room(&mut self.inodes)
            .entry(node)
            .or_insert_with(|| Box::new(Inode { grant: Grant::since(self.untracked_lost), ..Inode::default() }))
    }

    /// Drops the parts of a record that are no longer in use, and with the last one the record.
    pub(super) fn tidy(&mut self, node: NodeId) {
        let Some(inode) = self.inodes.get_mut(&node) else { return };
        inode.file.take_if(|file| file.is_idle());
        if inode.lookups == 0 && !inode.is_open() {
            inode.held = None;
            if inode.grant.demotions == 0 && inode.file.is_none() {
                self.untracked_lost = self.untracked_lost.max(inode.grant.lost);
                self.inodes.remove(&node);
                shrink(&mut self.inodes);
            }
        }
    }

    /// FORGET.
    pub(super) fn forget(&mut self, node: NodeId, count: u64) {
        let Some(inode) = self.inodes.get_mut(&node) else { return };
        inode.lookups = inode.lookups.saturating_sub(count);
        if inode.lookups == 0 {
            (inode.grant.expiry, inode.directory) = (None, None);
            inode.file.iter_mut().for_each(|file| file.evict());
            self.missed.remove(&node);
            self.locations.forget(node);
            self.tidy(node);
        }
    }

    pub(super) fn is_known(&self, node: NodeId) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.lookups > 0)
    }

    /// The inodes that satisfy `condition`, in an order that a simulation can repeat.
    pub(super) fn select(&self, condition: impl Fn(&Inode) -> bool) -> Vec<NodeId> {
        let selected = self.inodes.iter().filter(|(_, inode)| condition(inode));
        let mut nodes: Vec<_> = selected.map(|(node, _)| *node).collect();
        nodes.sort_unstable_by_key(|node| node.0);
        nodes
    }
}
