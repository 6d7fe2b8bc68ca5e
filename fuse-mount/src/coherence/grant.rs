//! The history of an inode's glock, which decides whether a reply may get a timeout.

use std::time::Duration;

use super::timeouts::Time;

/// An inode is contended for this long after a peer has taken its glock.
pub(super) const CONTENDED: Duration = Duration::from_secs(5);

/// A point in the order of demotions and local changes. A request takes one before it reads the filesystem.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(pub(super) u64);

/// The history of an inode's glock.
#[derive(Debug, Default)]
pub(super) struct Grant {
    /// When a demotion last began or ended.
    pub(super) lost: Ticket,
    pub(super) demotions: u32,
    pub(super) contended_until: Time,
    /// The same, counting demotions to shared too.
    pub(super) wanted_until: Time,
}

impl Grant {
    pub(super) fn since(lost: Ticket) -> Self {
        Self { lost, ..Self::default() }
    }

    pub(super) fn is_held_since(&self, ticket: Ticket) -> bool {
        self.demotions == 0 && (self.lost <= ticket || mutant!(IgnoreTickets))
    }

    pub(super) fn is_contended(&self, now: Time) -> bool {
        self.demotions > 0 || now < self.contended_until
    }
}
