//! Tracks the mode and owner that the kernel has cached for one inode.
//!
//! A *report* is a reply whose attributes the kernel may discard, and an *update* is a request whose reply it always
//! applies. A *probe* reads the kernel's values through the daemon's own mount.

use std::sync::Weak;
use std::time::Duration;

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, FileKind, Ownership, Timestamp};
use fuse::{Entry, FuseNodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The daemon's record of the attributes that the kernel has cached for an inode.
#[derive(Debug)]
pub(crate) struct CachedAttributes {
    pub(super) ino: u64,
    pub(super) generation: u64,
    /// The owner that was last reported, and whether the kernel is known to hold it.
    pub(super) owner: Ownership,
    pub(super) is_owner_exact: bool,
    pub(super) permissions: u32,
    pub(super) links: u32,
    pub(super) block_size_bytes: u32,
    /// The number of changes of mode or owner, and the number of the last change that the kernel is known to hold.
    pub(super) access_changes: u64,
    pub(super) access_confirmed: u64,
    /// The number of the change that the last reply to an update carries.
    pub(super) access_replied: u64,
    /// The mtime that the kernel holds, and the reports that it was made to discard since the last local change.
    pub mtime: Timestamp,
    pub discards: u8,
    pub(super) barrier: Weak<AttributeBarrier>,
    /// Counts reports and replies to updates.
    pub(super) replies: u64,
    /// The last report, if it was read after every other reply. The reply to a probe repeats it, because asking the
    /// peer that holds the glock again would force a demotion.
    pub(super) latest: Option<Box<Attr>>,
    pub(super) is_directory: bool,
    /// The last probe could not open the inode.
    pub is_unreachable: bool,
    /// The last reply is that of a shipped create. These are its thread and its attributes.
    pub(super) created: Option<Box<(u32, Attr)>>,
}

impl CachedAttributes {
    /// Whether the kernel is known to have the current mode and owner.
    pub(crate) const fn has_current_access(&self) -> bool {
        self.access_confirmed == self.access_changes
    }

    /// The inode number and the generation.
    pub(crate) const fn identity(&self) -> (u64, u64) {
        (self.ino, self.generation)
    }

    /// The attributes of a regular file, as far as the kernel acts on them.
    pub(crate) fn to_attr(&self, ino: InodeNo, size_bytes: u64) -> Option<Attr> {
        let blank = Entry::placeholder(FuseNodeId(ino.get()), self.generation, FileKind::Regular)?.attr;
        let Self { owner: Ownership { uid, gid }, permissions, links: nlink, block_size_bytes, mtime, .. } = *self;
        Some(Attr { size_bytes, uid, gid, permissions, nlink, block_size_bytes, mtime, ctime: mtime, ..blank })
    }

    pub(super) fn note_access(&mut self, attr: &Attr) {
        self.access_changes += u64::from((self.owner, self.permissions) != (owner_of(attr), attr.permissions));
        self.owner = owner_of(attr);
        (self.permissions, self.links) = (attr.permissions, attr.nlink);
    }

    pub(crate) fn count_reply(&mut self) {
        self.replies += 1;
        self.drop_kept_replies();
    }

    pub(crate) fn drop_kept_replies(&mut self) {
        self.latest = None;
        self.created = None;
    }
}

pub(super) const fn owner_of(attr: &Attr) -> Ownership {
    Ownership { uid: attr.uid, gid: attr.gid }
}

/// The state of one inode's attribute barrier, shared by the requests that wait in it.
#[derive(Debug, Default)]
pub(super) struct AttributeBarrier {
    /// Held by the request that runs probes.
    pub(super) turn: tokio::sync::Mutex<()>,
    pub(super) progress: Mutex<BarrierProgress>,
    pub(super) passed: Notify,
}

#[derive(Debug, Default)]
pub(super) struct BarrierProgress {
    /// The numbers of the last probe that has started and of the last that has succeeded. Probes are numbered from 1.
    pub(super) started: u64,
    pub(super) succeeded: u64,
    /// How long a write or an invalidation waits for the barrier.
    pub(super) hold: Duration,
}
