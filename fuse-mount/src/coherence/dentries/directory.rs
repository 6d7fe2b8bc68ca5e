//! The dentries and the listing that the kernel may have cached for one directory.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fs_core::attr::FileKind;
use fs_core::dir::Link;
use futures_util::future::Shared;

use crate::coherence::grant::Ticket;
use crate::coherence::kernel::Call;
use crate::coherence::timeouts::{GRACE, TIMEOUT_LONG, TIMEOUT_MAX, Time};
use crate::kernel::NodeId;
use crate::takeover::StoredDentry;

/// How long a dentry with a long timeout is tracked. The kernel starts the timeout when the requester runs, which can
/// be much later.
pub(super) const TRACKED: Duration = Duration::from_secs(300);
/// Further threads count as one that the daemon cannot see.
const APPLIERS_MAX: usize = 64;

pub(super) type Records = HashMap<Box<[u8]>, Record>;
pub(super) type Dentries = Vec<(Box<[u8]>, Record)>;

/// A dentry that was given a timeout.
#[derive(Debug, Clone)]
pub(super) struct Record {
    /// `None`: a negative dentry.
    pub(super) target: Option<NodeId>,
    /// The target is a directory or a symlink.
    pub(super) is_path: bool,
    /// The target's glock was held after this ticket. `None`: it was not held.
    pub(super) held_since: Option<Ticket>,
    pub(super) expiry: Time,
    /// Present if the timeout is long.
    pub(super) stored: Option<Arc<StoredDentry>>,
    /// It is from an earlier daemon, so another file may have taken the target's block.
    pub(super) is_inherited: bool,
    /// A later LOOKUP has got no timeout, as that of a repeated rename does.
    pub(super) is_refuted: bool,
}

impl Record {
    /// Whether the target, which has the right number, is also the file of this type and generation.
    pub(super) fn is_same_file(&self, kind: FileKind, generation: u64) -> bool {
        let stored = self.stored.as_ref().and_then(|stored| stored.target());
        stored.is_none_or(|(_, stored)| kind == FileKind::Regular && stored == generation)
    }

    pub(super) fn matches(&self, entry: Option<(NodeId, Link)>) -> bool {
        self.target == entry.map(|(node, _)| node)
            && entry.is_none_or(|(_, link)| !self.is_inherited || self.is_same_file(link.kind, link.formal))
    }

    /// Whether it is a negative dentry that a short timeout would have ended.
    pub(super) fn is_old_negative(&self, now: Time) -> bool {
        self.target.is_none() && self.stored.is_some() && now + TRACKED >= self.expiry + TIMEOUT_MAX + GRACE
    }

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
pub(super) enum ListingUse {
    Uncached,
    Cached,
    /// Cached, once the old listing is invalidated.
    AfterClearing,
}

/// A local change of a cached dentry. The kernel applies it at an unknown time after the reply, before it releases the
/// directory's inode lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Unapplied {
    pub(super) thread: u32,
    /// When the old dentry expires.
    pub(super) expiry: Time,
}

/// A blocked invalidation.
pub(super) struct Blockage {
    pub(super) ended: Shared<Call<()>>,
    pub(super) forced: tokio::sync::Mutex<Forced>,
}

/// The dentries that forced lookups have dropped since a local change. A rename can bring one back.
#[derive(Default)]
pub(super) struct Forced {
    pub(super) since: Option<Ticket>,
    pub(super) names: HashSet<Box<[u8]>>,
}

#[derive(Debug, Default)]
pub(super) struct Directory {
    pub(super) check: Check,
    /// Held by the request that runs the barrier.
    pub(super) checker: Arc<tokio::sync::Mutex<()>>,
    pub(super) records: Records,
    /// The approximate number of negative records. Each sweep counts them again.
    pub(super) negatives: usize,
    /// The records that a local change in progress has taken.
    pub(super) taken: Dentries,
    /// The threads that may hold the inode lock to apply a reply, with the time of that reply.
    pub(super) appliers: Vec<(u32, Time)>,
    /// Each of those replies has a reference until it is sent.
    pub(super) unsent: Arc<()>,
    pub(super) blockage: Weak<Blockage>,
    pub(super) inherited_files: Vec<NodeId>,
    /// The files that have had a short timeout or none since the listing was begun.
    pub(super) short_entries: usize,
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
    /// A reply to `thread` adds or moves dentries. The result must be kept until it is sent.
    pub(super) fn note_applier(&mut self, thread: u32, now: Time) -> Arc<()> {
        self.appliers.retain(|(other, at)| *other != thread && now < *at + TIMEOUT_MAX + GRACE);
        if self.appliers.len() >= APPLIERS_MAX {
            let at = self.appliers.drain(..APPLIERS_MAX / 2).map(|(_, at)| at).max();
            self.appliers.insert(0, (0, at.unwrap_or(now)));
        }
        self.appliers.push((thread, now));
        Arc::clone(&self.unsent)
    }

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
    /// are closed. A listing also ends with the timeouts of most entries: it replaces READDIRPLUS, which renews them.
    pub(super) fn open_listing(&mut self, now: Time) -> ListingUse {
        let is_used = self.listing_users > 0;
        let timeout = if self.short_entries > self.records.len() / 2 { TIMEOUT_MAX } else { TIMEOUT_LONG };
        let (listing, how) = match self.listing {
            Listing::Empty => (Listing::Current(now), ListingUse::Cached),
            Listing::Current(since) if is_used || now < since + timeout => (self.listing, ListingUse::Cached),
            Listing::Current(_) | Listing::Outdated if !is_used => (Listing::Clearing, ListingUse::AfterClearing),
            _ => return ListingUse::Uncached,
        };
        if std::mem::replace(&mut self.listing, listing) != listing {
            self.short_entries = 0;
        }
        self.listing_users += 1;
        how
    }
}
