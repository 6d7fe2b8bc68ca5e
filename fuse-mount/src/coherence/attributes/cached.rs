//! Tracks the size, mode and owner that the kernel has cached for one inode.
//!
//! A *report* is a reply whose attributes the kernel may discard, and an *update* is a request whose reply it always
//! applies. A *probe* reads the kernel's values through the daemon's own mount.

use std::sync::Weak;
use std::time::Duration;

use fs_core::types::attr::{Attr, Ownership, Timestamp};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::size::SizeState;

/// The daemon's record of the attributes that the kernel has cached for an inode.
#[derive(Debug)]
pub(crate) struct CachedAttributes {
    pub(super) ino: u64,
    pub(super) generation: u64,
    pub size: SizeState,
    /// The owner that was last reported, and whether the kernel is known to hold it.
    pub(super) owner: Ownership,
    pub(super) is_owner_exact: bool,
    pub(super) permissions: u32,
    /// The number of changes of mode or owner, and the number of the last change that the kernel is known to hold.
    pub(super) access_changes: u64,
    pub(super) access_confirmed: u64,
    /// The number of the change that the last reply to an update carries.
    pub(super) access_replied: u64,
    /// A SETATTR that sets the size is being served.
    pub(super) is_truncating: bool,
    /// No READ has returned data beyond this offset since the last truncation.
    pub(super) read_end: u64,
    /// The mtime of the last reply, and the number of further reads whose GETATTR may return it instead of a newer one.
    pub(super) mtime: Timestamp,
    pub(super) mtime_repeats: u64,
    pub(super) barrier: Weak<AttributeBarrier>,
    /// Counts reports and replies to updates.
    pub(super) replies: u64,
    /// The last report, if it was read after every other reply. The reply to a probe repeats it, because asking the
    /// peer that holds the glock again would force a demotion.
    pub(super) latest: Option<Box<Attr>>,
    pub(super) is_directory: bool,
    /// The last reply is that of a shipped create. These are its thread and its attributes.
    pub(super) created: Option<Box<(u32, Attr)>>,
}

impl CachedAttributes {
    /// The inode number and the generation.
    pub(crate) const fn identity(&self) -> (u64, u64) {
        (self.ino, self.generation)
    }

    pub(crate) const fn read_end(&self) -> u64 {
        self.read_end
    }

    /// Returns the mtime of the last reply and uses up one repeat. `None` if no repeat is left.
    pub(crate) fn repeat_mtime(&mut self) -> Option<Timestamp> {
        self.mtime_repeats = self.mtime_repeats.checked_sub(1)?;
        Some(self.mtime)
    }

    pub(crate) const fn set_mtime_repeats(&mut self, repeats: u64) {
        self.mtime_repeats = repeats;
    }

    pub(super) fn note_access(&mut self, attr: &Attr) {
        self.access_changes += u64::from((self.owner, self.permissions) != (owner_of(attr), attr.permissions));
        self.owner = owner_of(attr);
        self.permissions = attr.permissions;
        if std::mem::replace(&mut self.mtime, attr.mtime) != attr.mtime {
            self.mtime_repeats = 0;
        }
    }

    pub(crate) fn count_reply(&mut self) {
        self.replies += 1;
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
