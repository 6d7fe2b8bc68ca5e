//! The attributes, dentries and listings that the kernel may have cached. A state machine without I/O.
//!
//! Invariants:
//! * A reply gets a timeout only if the glock was held from before the request was executed until now.
//! * Every dentry with a timeout has a record, or belongs to a local change.
//! * A directory's attributes get a timeout only while all its recorded dentries are correct. The kernel checks a
//!   directory's permissions, and so refreshes its attributes, before it uses one of its dentries.

mod directory;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fs_core::attr::{Attr, FileKind};

use super::guard_table::{GuardTable, Guarded};
use super::locations::Locations;
use super::mutant::Mutant;
use crate::kernel::NodeId;
use directory::{Check, Directory, Listing};
pub(super) use directory::{ListingUse, Record, Unapplied};

/// The longest timeout of attributes and dentries.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// An inode is contended for this long after a peer has taken its glock.
const CONTENDED: Duration = Duration::from_secs(5);
/// A directory that a local process changed more recently than this is not worth caching.
const QUIET_MIN: Duration = Duration::from_millis(50);
/// Further dentries get no timeout. A record takes about 100 bytes.
const RECORDS_MAX: usize = 1 << 19;
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// A point in the order of demotions and local changes. A request takes one before it reads the filesystem.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

#[derive(Debug, Default)]
struct Inode {
    /// Replies that named the inode, less those that FORGET has returned.
    lookups: u64,
    /// When a demotion last began or ended.
    lost: Ticket,
    demotions: u32,
    contended_until: Option<Instant>,
    /// When the attributes expire, unless they were invalidated.
    expiry: Option<Instant>,
    /// The kernel has read an ACL, which has no timeout, since the last invalidation.
    has_acl: bool,
    guarded: Option<Guarded>,
}

impl Inode {
    fn is_held_since(&self, ticket: Ticket) -> bool {
        self.demotions == 0 && self.lost <= ticket
    }

    fn is_contended(&self, now: Instant) -> bool {
        self.demotions > 0 || self.contended_until.is_some_and(|until| now < until)
    }
}

/// The next step of a directory's barrier.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Wait until the kernel has applied a local change.
    AwaitChange(Unapplied),
    /// Compare these dentries with the directory.
    Compare(Vec<(Box<[u8]>, Record)>),
}

/// A name that a local change holds. Its record is out of the directory meanwhile.
#[derive(Debug)]
pub(super) struct HeldName<'a> {
    pub(super) parent: NodeId,
    pub(super) name: &'a [u8],
    pub(super) record: Option<Record>,
}

#[derive(Debug)]
pub(super) struct Metadata {
    inodes: HashMap<NodeId, Inode>,
    directories: HashMap<NodeId, Directory>,
    pub(super) locations: Locations,
    clock: Ticket,
    /// The latest `lost` of the inodes that have left the table.
    untracked_lost: Ticket,
    /// An upper bound, exact after a sweep.
    records: usize,
    swept: Instant,
    /// When the last attributes expire.
    pub(super) last_expiry: Instant,
    table: Arc<GuardTable>,
}

impl Metadata {
    pub(super) fn new(table: Arc<GuardTable>, now: Instant) -> Self {
        Self {
            // The kernel holds a reference to the root from the start.
            inodes: [(NodeId::ROOT, Inode { lookups: 1, ..Inode::default() })].into(),
            directories: HashMap::new(),
            locations: Locations::default(),
            clock: Ticket::default(),
            untracked_lost: Ticket::default(),
            records: 0,
            swept: now,
            last_expiry: now,
            table,
        }
    }

    pub(super) const fn ticket(&self) -> Ticket {
        self.clock
    }

    const fn tick(&mut self) -> Ticket {
        self.clock.0 += 1;
        self.clock
    }

    fn track(&mut self, node: NodeId) -> &mut Inode {
        self.inodes.entry(node).or_insert_with(|| Inode { lost: self.untracked_lost, ..Inode::default() })
    }

    fn untrack_if_unused(&mut self, node: NodeId) {
        if let Some(inode) = self.inodes.get(&node).filter(|inode| inode.lookups == 0 && inode.demotions == 0) {
            self.untracked_lost = self.untracked_lost.max(inode.lost);
            self.inodes.remove(&node);
        }
    }

    /// A reply is about to give the kernel a reference to `node`.
    pub(super) fn count_lookup(&mut self, node: NodeId) {
        self.track(node).lookups += 1;
    }

    /// Has the guardian invalidate everything of `node` for as long as the kernel knows it.
    pub(super) fn guard_while_known(&mut self, node: NodeId) {
        if let Some(inode) = self.inodes.get_mut(&node).filter(|inode| inode.guarded.is_none()) {
            inode.guarded = self.table.guard(node).ok();
        }
    }

    /// FORGET. Returns whether the kernel has no reference left.
    pub(super) fn forget(&mut self, node: NodeId, count: u64) -> bool {
        let Some(inode) = self.inodes.get_mut(&node) else { return false };
        inode.lookups = inode.lookups.saturating_sub(count);
        if inode.lookups > 0 {
            return false;
        }
        inode.expiry = None;
        self.directories.remove(&node);
        self.locations.forget(node);
        self.untrack_if_unused(node);
        true
    }

    pub(super) fn is_known(&self, node: NodeId) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.lookups > 0)
    }

    pub(super) fn is_contended(&self, node: NodeId, now: Instant) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.is_contended(now))
    }

    pub(super) fn is_unchecked(&self, node: NodeId) -> bool {
        self.directories.get(&node).is_some_and(|directory| directory.check == Check::Unchecked)
    }

    /// The timeout, at most `limit`, for attributes that were read after `ticket`.
    pub(super) fn grant_attributes(
        &mut self,
        (node, attr): (NodeId, &Attr),
        ticket: Ticket,
        limit: Duration,
        now: Instant,
    ) -> Duration {
        let is_directory = attr.kind == FileKind::Directory;
        if limit.is_zero() || attr.is_passing || is_directory && self.is_unchecked(node) {
            return Duration::ZERO;
        }
        let Some(inode) = self.inodes.get_mut(&node) else { return Duration::ZERO };
        // The kernel marks attributes valid before it stores them, so caching a file that peers keep changing would
        // let a concurrent stat(2) see the previous ones. A directory is needed for every path through it.
        if !inode.is_held_since(ticket) || !is_directory && inode.is_contended(now) {
            return Duration::ZERO;
        }
        inode.expiry = inode.expiry.max(Some(now + limit));
        self.last_expiry = self.last_expiry.max(now + limit);
        limit
    }

    /// The timeout, at most `limit`, for a dentry that was read after `ticket`.
    pub(super) fn grant_dentry(
        &mut self,
        (parent, name): (NodeId, &[u8]),
        target: Option<(NodeId, &Attr)>,
        ticket: Ticket,
        limit: Duration,
        now: Instant,
    ) -> Duration {
        self.sweep(now);
        let inode = self.inodes.get(&parent).filter(|inode| inode.is_held_since(ticket));
        let Some(inode) = inode.filter(|_| !limit.is_zero() && self.records < RECORDS_MAX) else {
            return Duration::ZERO;
        };
        let directory = self.directories.entry(parent).or_default();
        if directory.changes > 0 || directory.changed.is_some_and(|(changed, _)| changed > ticket) {
            return Duration::ZERO;
        }
        // A local create or unlink can block the invalidation of a dentry until it expires. So timeouts are short where
        // local processes make changes, and zero where peers do, except for the dentries that paths lead through.
        let is_path = target.is_some_and(|(_, attr)| matches!(attr.kind, FileKind::Directory | FileKind::Symlink));
        let timeout = match directory.quiet_for(now) {
            quiet if is_path && directory.paths_contended_until.is_none_or(|until| until <= now) => {
                limit.min(quiet.max(QUIET_MIN))
            }
            quiet if !is_path && quiet >= QUIET_MIN && !inode.is_contended(now) => limit.min(quiet),
            _ => return Duration::ZERO,
        };
        let held_since = target.is_some_and(|(_, attr)| !attr.is_passing).then_some(ticket);
        let record = Record { target: target.map(|(node, _)| node), is_path, held_since, expiry: now + timeout };
        match directory.records.get_mut(name) {
            // The kernel keeps the old dentry until it has processed this reply, so the barrier needs the old record.
            Some(old) if old.target != record.target && old.is_live(now) => return Duration::ZERO,
            Some(old) => *old = Record { expiry: record.expiry.max(old.expiry), ..record },
            None => {
                directory.records.insert(name.into(), record);
                self.records += 1;
            }
        }
        timeout
    }

    #[allow(clippy::iter_over_hash_type)] // The order has no effect.
    fn sweep(&mut self, now: Instant) {
        if now < self.swept + SWEEP_EVERY {
            return;
        }
        (self.swept, self.records) = (now, 0);
        for directory in self.directories.values_mut().filter(|directory| directory.records.capacity() > 0) {
            directory.records.retain(|_, record| record.is_live(now));
            directory.records.shrink_to(directory.records.len() * 2);
            self.records += directory.records.len();
        }
    }

    /// The kernel is reading an ACL of `node`.
    pub(super) fn read_acl(&mut self, node: NodeId) {
        if let Some(inode) = self.inodes.get_mut(&node) {
            inode.has_acl = true;
        }
    }

    /// Ends the timeouts of replies in flight.
    fn lose(&mut self, node: NodeId, now: Instant) {
        self.track(node).lost = self.tick();
        if let Some(directory) = self.directories.get_mut(&node) {
            directory.lose(now);
        }
    }

    /// A peer is about to get the glock exclusively. The attributes must be invalidated next.
    pub(super) fn begin_demotion(&mut self, node: NodeId, now: Instant) {
        self.lose(node, now);
        let inode = self.track(node);
        inode.demotions += 1;
        inode.has_acl = false;
    }

    /// Whether a reply with a timeout may be on its way to a kernel that does not know the inode yet.
    pub(super) fn has_timeout(&self, node: NodeId, now: Instant) -> bool {
        self.inodes.get(&node).and_then(|inode| inode.expiry).is_some_and(|expiry| now < expiry)
    }

    /// The attributes were invalidated during a demotion.
    pub(super) fn invalidated(&mut self, node: NodeId) {
        if let Some(inode) = self.inodes.get_mut(&node) {
            inode.expiry = None;
        }
    }

    /// No operation holds the glock, and it is about to be released. Returns whether the attributes must be
    /// invalidated (again).
    pub(super) fn complete_demotion(&mut self, node: NodeId, keeps_shared: bool, now: Instant) -> bool {
        // A peer that only reads may see a local change that the kernel has not applied yet.
        let is_unapplied = self.directories.get(&node).and_then(|directory| directory.live_unapplied(now)).is_some();
        if is_unapplied {
            self.lose(node, now);
        }
        let has_acl =
            !keeps_shared && self.inodes.get_mut(&node).is_some_and(|inode| std::mem::take(&mut inode.has_acl));
        is_unapplied || has_acl
    }

    /// Ends [`Metadata::begin_demotion`].
    pub(super) fn end_demotion(&mut self, node: NodeId, now: Instant) {
        self.lose(node, now);
        let inode = self.track(node);
        inode.demotions -= 1;
        inode.contended_until = Some(now + CONTENDED);
        self.untrack_if_unused(node);
    }

    /// The inodes whose attributes have not expired.
    pub(super) fn with_timeout(&self, now: Instant) -> Vec<NodeId> {
        let has_timeout = |inode: &Inode| inode.expiry.is_some_and(|expiry| now < expiry + TIMEOUT_MAX);
        self.inodes.iter().filter(|(_, inode)| has_timeout(inode)).map(|(node, _)| *node).collect()
    }

    /// The kernel has released the mount, and sends no FORGET.
    pub(super) fn forget_timeouts(&mut self) {
        self.inodes.values_mut().for_each(|inode| inode.expiry = None);
    }

    /// The lock that serialises the barrier of `node`, if that needs one.
    pub(super) fn checker(&self, node: NodeId) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let directory = self.directories.get(&node).filter(|directory| directory.check == Check::Unchecked)?;
        Some(Arc::clone(&directory.checker))
    }

    /// The next step of the barrier that `thread` waits for. `None`: the directory is checked.
    pub(super) fn next_step(&mut self, node: NodeId, thread: u32, now: Instant) -> Option<Step> {
        let directory = self.directories.get_mut(&node).filter(|directory| directory.check == Check::Unchecked)?;
        // A new request of the same thread proves that its change is applied.
        if let Some(unapplied) = directory.live_unapplied(now).filter(|change| thread == 0 || change.thread != thread) {
            return Some(Step::AwaitChange(unapplied));
        }
        directory.unapplied = None;
        let is_suspect = |record: &Record| match record.target {
            None => !Mutant::TrustNegativeDentries.is_enabled(),
            // Unlink and rename take the inode's glock exclusively. Without the inode the kernel has no dentry.
            Some(target) => self.inodes.get(&target).is_some_and(|inode| {
                !record.held_since.is_some_and(|since| inode.is_held_since(since))
                    && !Mutant::TrustPositiveDentries.is_enabled()
            }),
        };
        let suspects = directory.records.iter().filter(|(_, record)| record.is_live(now) && is_suspect(record));
        Some(Step::Compare(suspects.map(|(name, record)| (name.clone(), *record)).collect()))
    }

    /// The kernel has applied `change`, or its dentry has expired.
    pub(super) fn applied(&mut self, node: NodeId, change: Unapplied) {
        if let Some(directory) = self.directories.get_mut(&node) {
            directory.unapplied.take_if(|unapplied| *unapplied == change);
        }
    }

    /// Whether an open description could still read an outdated listing.
    pub(super) fn has_outdated_listing_in_use(&self, node: NodeId) -> bool {
        self.directories.get(&node).is_some_and(|dir| dir.listing == Listing::Outdated && dir.listing_users > 0)
    }

    /// Ends a barrier that found `changed`, which the kernel no longer has. `held_since`: the directory's glock was
    /// held at some time between this ticket and the selection of the suspects.
    pub(super) fn finish_check(
        &mut self,
        node: NodeId,
        changed: &[(Box<[u8]>, Record)],
        held_since: Option<Ticket>,
        now: Instant,
    ) {
        let Some((inode, directory)) = self.inodes.get(&node).zip(self.directories.get_mut(&node)) else { return };
        for (name, record) in changed {
            if directory.records.get(name).is_some_and(|current| current.target == record.target) {
                directory.records.remove(name);
            }
            if record.is_path {
                directory.paths_contended_until = Some(now + CONTENDED);
            }
        }
        if held_since.is_some_and(|ticket| inode.is_held_since(ticket)) {
            directory.check = Check::Checked;
        }
    }

    /// `thread` begins to change `names`, and holds the inode locks of their directories. Returns the ticket for
    /// [`Metadata::end_change`], or `None` if a record may be outdated already.
    pub(super) fn begin_change(&mut self, names: &mut [HeldName<'_>], thread: u32, now: Instant) -> Option<Ticket> {
        let ticket = self.tick();
        for held in names.iter_mut() {
            let directory = self.directories.entry(held.parent).or_default();
            held.record = directory.records.remove(held.name).filter(|record| record.is_live(now));
        }
        let expiry = names.iter().filter_map(|held| Some(held.record?.expiry)).max();
        for held in names.iter() {
            let directory = self.directories.entry(held.parent).or_default();
            directory.changes += 1;
            directory.changed = Some((ticket, now));
            directory.unapplied = expiry.map(|expiry| Unapplied { thread, expiry });
            directory.outdate_listing();
        }
        let is_checked = |held: &HeldName<'_>| !self.is_unchecked(held.parent);
        names.iter().all(is_checked).then_some(ticket)
    }

    /// Ends a change. `names` has the records of the dentries that the kernel keeps. Returns the directories whose
    /// attributes must be invalidated before the reply.
    pub(super) fn end_change(&mut self, names: &[HeldName<'_>], began: Option<Ticket>, now: Instant) -> Vec<NodeId> {
        let is_held = |held: &HeldName<'_>| {
            self.inodes.get(&held.parent).zip(began).is_some_and(|(inode, began)| inode.is_held_since(began))
        };
        let (are_current, ticket) = (names.iter().all(is_held), self.tick());
        let mut unchecked = Vec::new();
        for held in names {
            let Some(directory) = self.directories.get_mut(&held.parent) else { continue };
            directory.changes = directory.changes.saturating_sub(1);
            directory.changed = Some((ticket, now));
            let Some(record) = held.record else { continue };
            directory.records.insert(held.name.into(), record);
            if !are_current {
                self.lose(held.parent, now);
                unchecked.push(held.parent);
            }
        }
        unchecked
    }

    /// The kernel may have a listing from an earlier daemon, and `users` descriptions that read it.
    pub(super) fn inherit_listing(&mut self, node: NodeId, users: usize) {
        let directory = self.directories.entry(node).or_default();
        (directory.listing, directory.listing_users) = (Listing::Outdated, u32::try_from(users).unwrap_or(u32::MAX));
        if users > 0 {
            directory.check = Check::Unchecked;
        }
    }

    /// OPENDIR.
    pub(super) fn open_listing(&mut self, node: NodeId, now: Instant) -> ListingUse {
        if self.inodes.get(&node).is_none_or(|inode| inode.is_contended(now)) {
            return ListingUse::Uncached;
        }
        let directory = self.directories.entry(node).or_default();
        if directory.quiet_for(now) < QUIET_MIN { ListingUse::Uncached } else { directory.open_listing(now) }
    }

    /// Follows [`ListingUse::AfterClearing`].
    pub(super) fn listing_cleared(&mut self, node: NodeId, now: Instant) {
        if let Some(directory) = self.directories.get_mut(&node) {
            directory.listing = Listing::Current(now);
        }
    }

    /// A description that used the cached listing was closed.
    pub(super) fn close_listing(&mut self, node: NodeId) {
        if let Some(directory) = self.directories.get_mut(&node) {
            directory.listing_users = directory.listing_users.saturating_sub(1);
        }
    }
}
