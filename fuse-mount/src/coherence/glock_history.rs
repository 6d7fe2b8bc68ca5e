//! Records when an inode's glock was last demoted to unlocked, which decides whether a reply may get a cache timeout.

use std::time::Duration;

use super::timeouts::CacheTime;

/// An inode is contended for this long after a peer has taken its glock.
pub(super) const CONTENDED: Duration = Duration::from_secs(5);

/// A logical time that orders demotions and local changes. A request takes a ticket before it reads the filesystem. Its
/// reply may be cached only if the glock was not demoted to unlocked after that ticket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(pub(super) u64);

/// The recent demotions of an inode's glock.
#[derive(Debug, Default)]
pub(super) struct GlockHistory {
    /// When a demotion to unlocked last began or ended, or another event outdated the replies in flight.
    pub(super) last_demotion: Ticket,
    /// The demotions to unlocked that are in progress.
    pub(super) demotions: u32,
    pub(super) contended_until: CacheTime,
    /// As `contended_until`, counting demotions to shared too.
    pub(super) requested_until: CacheTime,
}

impl GlockHistory {
    pub(super) fn since(last_demotion: Ticket) -> Self {
        Self { last_demotion, ..Self::default() }
    }

    pub(super) fn is_held_since(&self, ticket: Ticket) -> bool {
        self.demotions == 0 && (self.last_demotion <= ticket || mutant!(IgnoreTickets))
    }

    pub(super) fn is_contended(&self, now: CacheTime) -> bool {
        self.demotions > 0 || now < self.contended_until
    }
}
