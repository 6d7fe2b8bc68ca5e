//! The state of the attribute cache for a mount, and the timeout of one inode.

use std::collections::BTreeSet;

use fs_core::types::fast::HashMap;
use fuse::FuseNodeId;

use crate::coherence::glock_history::Ticket;
use crate::coherence::timeouts::CacheTime;

#[derive(Debug, Default)]
pub(crate) struct AttributeState {
    /// The inodes whose invalidation has failed. It must be repeated as soon as the kernel knows them.
    pub(super) missed: BTreeSet<FuseNodeId>,
    /// For each thread, the inode whose attributes its last reply replaces, and the number (`access_changes`) of the
    /// mode and owner in that reply.
    pub(super) unapplied: HashMap<u32, (FuseNodeId, u64)>,
    /// The latest expiry of any short attribute timeout.
    pub(super) last_expiry: CacheTime,
}

impl AttributeState {
    pub(crate) fn forget(&mut self, node: FuseNodeId) {
        self.missed.remove(&node);
    }

    pub(crate) fn has_missed(&self) -> bool {
        !self.missed.is_empty()
    }

    pub(crate) fn clear_missed(&mut self) {
        self.missed.clear();
    }

    pub(crate) const fn last_expiry(&self) -> CacheTime {
        self.last_expiry
    }
}

/// The timeout of an inode's attributes, and the history that decides the next one.
#[derive(Debug, Default)]
pub(crate) struct AttributeTimeout {
    /// Local updates of the attributes in progress, and when the last one ended.
    pub(super) updates: u32,
    pub(super) updated: Ticket,
    /// When the short timeout of the attributes ends, unless they were invalidated.
    pub(super) expiry: Option<CacheTime>,
    /// The attributes may have a long timeout instead, which outlasts `expiry`.
    pub(super) is_retained: bool,
    /// Whether the file was opened since its attributes were last refreshed while it was closed, and how many
    /// consecutive such refreshes were followed by an open.
    pub(super) was_opened: bool,
    pub(super) opens: u8,
    /// The kernel has read an ACL, which has no timeout, since the last invalidation.
    pub(super) has_acl: bool,
}

impl AttributeTimeout {
    /// Records that the kernel has dropped the attributes.
    pub(crate) const fn clear(&mut self) {
        self.expiry = None;
    }

    pub(crate) const fn is_cleared(&self) -> bool {
        self.expiry.is_none()
    }

    /// Records that the kernel has dropped the attributes that had a long timeout.
    pub(crate) const fn end_retention(&mut self) {
        self.is_retained = false;
    }

    /// Records that the kernel is about to read an ACL.
    pub(crate) const fn note_acl(&mut self) {
        self.has_acl = true;
    }

    /// Returns whether the kernel has read an ACL since the last call.
    pub(crate) fn take_acl(&mut self) -> bool {
        std::mem::take(&mut self.has_acl)
    }
}
