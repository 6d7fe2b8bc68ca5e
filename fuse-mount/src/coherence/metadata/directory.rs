//! The dentries and the listing that the kernel may have cached for one directory.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::{TIMEOUT_MAX, Ticket};
use crate::coherence::table::Time;
use crate::kernel::NodeId;

/// The kernel counts a timeout from when the requester wakes up, so a record outlives its timeout by this much.
pub(in super::super) const GRACE: Duration = Duration::from_secs(3);

/// A dentry that was given a timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct Record {
    /// `None`: a negative dentry.
    pub(in super::super) target: Option<NodeId>,
    /// The target is a directory or a symlink.
    pub(super) is_path: bool,
    /// The target's glock was held after this ticket. `None`: it was not held.
    pub(super) held_since: Option<Ticket>,
    pub(in super::super) expiry: Time,
}

impl Record {
    pub(super) fn is_live(&self, now: Time) -> bool {
        now < self.expiry + GRACE
    }
}

/// Whether the kernel may walk through the directory without asking.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Check {
    /// Every cached dentry is correct.
    #[default]
    Checked,
    /// A peer may have changed the directory. Its attributes get no timeout until the barrier has passed.
    Unchecked,
}

/// The kernel's cached listing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Listing {
    #[default]
    Empty,
    /// Read after this time, and the directory has not changed since.
    Current(Time),
    Outdated,
    /// An OPENDIR is invalidating it.
    Clearing,
}

/// How a directory is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum ListingUse {
    Uncached,
    Cached,
    /// Cached, once the old listing is invalidated.
    AfterClearing,
}

/// A local change of a cached dentry. The kernel applies it at an unknown time after the reply, before it releases the
/// directory's inode lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct Unapplied {
    pub(super) thread: u32,
    /// When the old dentry expires.
    pub(in super::super) expiry: Time,
}

#[derive(Debug, Default)]
pub(in super::super) struct Directory {
    pub(super) check: Check,
    /// Held by the request that runs the barrier.
    pub(super) checker: Arc<tokio::sync::Mutex<()>>,
    pub(super) records: HashMap<Box<[u8]>, Record>,
    /// Local changes in progress.
    pub(super) changes: u32,
    /// When the last local change began or ended.
    pub(super) changed: Option<(Ticket, Time)>,
    pub(super) unapplied: Option<Unapplied>,
    /// The last name that this node has unlinked.
    pub(super) removed: Vec<u8>,
    /// Subdirectories and symlinks get no timeout before this, because a peer has changed one.
    pub(super) paths_contended_until: Option<Time>,
    pub(super) listing: Listing,
    /// Open descriptions that use the cached listing.
    pub(super) listing_users: u32,
}

impl Directory {
    pub(super) fn live_unapplied(&self, now: Time) -> Option<Unapplied> {
        self.unapplied.filter(|unapplied| now < unapplied.expiry + GRACE)
    }

    /// A peer may change the directory.
    pub(super) fn lose(&mut self, now: Time) {
        if !self.records.is_empty() || self.listing_users > 0 || self.live_unapplied(now).is_some() {
            self.check = Check::Unchecked;
        }
        self.outdate_listing();
    }

    pub(super) fn outdate_listing(&mut self) {
        if matches!(self.listing, Listing::Current(_)) {
            self.listing = Listing::Outdated;
        }
    }

    /// The time since the last local change.
    pub(super) fn quiet_for(&self, now: Time) -> Duration {
        match self.changed {
            _ if self.changes > 0 => Duration::ZERO,
            Some((_, at)) => now.saturating_sub(at),
            None => Duration::MAX,
        }
    }

    /// An old description could append outdated entries to a new listing, so a new one starts only when all of those
    /// are closed. A listing also ends after one timeout: it replaces READDIRPLUS, which renews the entries' dentries.
    pub(super) fn open_listing(&mut self, now: Time) -> ListingUse {
        let is_used = self.listing_users > 0;
        let (listing, how) = match self.listing {
            Listing::Empty => (Listing::Current(now), ListingUse::Cached),
            Listing::Current(since) if is_used || now < since + TIMEOUT_MAX => (self.listing, ListingUse::Cached),
            Listing::Current(_) | Listing::Outdated if !is_used => (Listing::Clearing, ListingUse::AfterClearing),
            _ => return ListingUse::Uncached,
        };
        self.listing = listing;
        self.listing_users += 1;
        how
    }
}
