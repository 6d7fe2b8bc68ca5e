//! The attributes, dentries and listings that the kernel may have cached. A state machine without I/O.
//!
//! Invariants:
//! * A reply gets a timeout only if the glock was held from before the request was executed until now.
//! * Every dentry with a timeout has a record, or belongs to a local change.
//! * A directory's attributes get a timeout only while all its recorded dentries are correct. The kernel checks a
//!   directory's permissions, and so refreshes its attributes, before it uses one of its dentries.

mod directory;
mod renames;
mod retention;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use fs_core::attr::{Attr, FileKind};

use super::blockage::NEGATIVE_MAX;
use super::table::{Inode, Table, Time};
use crate::kernel::NodeId;
use directory::{Check, Listing};
pub(super) use directory::{Directory, GRACE, ListingUse, Record, Unapplied};
pub(super) use renames::{Lookups, Verdict};
pub(super) use retention::{Retention, TIMEOUT_LONG};

/// The longest timeout that the lease bounds.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// An inode is contended for this long after a peer has taken its glock.
const CONTENDED: Duration = Duration::from_secs(5);
/// A directory that a local process changed more recently than this is not worth caching.
const QUIET_MIN: Duration = Duration::from_millis(50);

const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// Sweeps are that much further apart for each multiple of this many records.
const SWEEP_RECORDS: usize = 1 << 16;

/// A point in the order of demotions and local changes. A request takes one before it reads the filesystem.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

/// The history of an inode's glock, and the timeout that it backs.
#[derive(Debug, Default)]
pub(super) struct Grant {
    /// When a demotion last began or ended.
    pub(super) lost: Ticket,
    pub(super) demotions: u32,
    /// Local updates of the attributes in progress, and when the last one ended.
    updates: u32,
    updated: Ticket,
    contended_until: Time,
    /// The same, counting demotions to shared too.
    wanted_until: Time,
    /// When the short timeout of the attributes ends, unless they were invalidated.
    pub(super) expiry: Option<Time>,
    /// They may have a long timeout instead.
    pub(super) is_retained: bool,
    /// Whether the file was opened since its last refresh while closed, and after how many of those in a row.
    was_opened: bool,
    opens: u8,
    /// The kernel has read an ACL, which has no timeout, since the last invalidation.
    pub(super) has_acl: bool,
    /// The directory of the last dentry that got a timeout.
    dentry_parent: Option<NodeId>,
}

impl Grant {
    pub(super) fn since(lost: Ticket) -> Self {
        Self { lost, ..Self::default() }
    }

    pub(super) fn is_held_since(&self, ticket: Ticket) -> bool {
        self.demotions == 0 && (self.lost <= ticket || mutant!(IgnoreTickets))
    }

    fn is_contended(&self, now: Time) -> bool {
        self.demotions > 0 || now < self.contended_until
    }
}

pub(super) type Dentries = Vec<(Box<[u8]>, Record)>;

/// The next step of a directory's barrier.
#[derive(Debug)]
pub(super) enum Step {
    /// Wait until the kernel has applied a local change.
    AwaitChange(Unapplied),
    /// Compare these dentries with the directory.
    Compare(Dentries),
}

/// A name that a local change holds. Its record is out of the directory meanwhile.
#[derive(Debug)]
pub(super) struct HeldName<'a> {
    pub(super) parent: NodeId,
    pub(super) name: &'a [u8],
    pub(super) record: Option<Record>,
}

impl Table {
    const fn tick(&mut self) -> Ticket {
        self.clock.0 += 1;
        self.clock
    }

    pub(super) fn grant(&mut self, node: NodeId) -> Option<&mut Grant> {
        self.inodes.get_mut(&node).map(|inode| &mut inode.grant)
    }

    fn directory(&self, node: NodeId) -> Option<&Directory> {
        self.inodes.get(&node)?.directory.as_deref()
    }

    pub(super) fn directory_mut(&mut self, node: NodeId) -> Option<&mut Directory> {
        self.inodes.get_mut(&node)?.directory.as_deref_mut()
    }

    /// Makes the record if there is none. A request names only inodes that the kernel holds.
    fn named_directory(&mut self, node: NodeId) -> &mut Directory {
        self.track(node).directory.get_or_insert_default()
    }

    pub(super) fn is_held_since(&self, node: NodeId, ticket: Ticket) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.grant.is_held_since(ticket))
    }

    pub(super) fn is_contended(&self, node: NodeId, now: Time) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.grant.is_contended(now))
    }

    pub(super) fn is_wanted_by_peer(&self, node: NodeId, now: Time) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.grant.is_contended(now) || now < inode.grant.wanted_until)
    }

    pub(super) fn note_removal(&mut self, parent: NodeId, name: &[u8]) {
        self.directory_mut(parent).into_iter().for_each(|directory| name.clone_into(&mut directory.removed));
    }

    pub(super) fn was_removed_last(&self, parent: NodeId, name: &[u8]) -> bool {
        self.directory(parent).is_some_and(|directory| directory.removed == name)
    }

    pub(super) fn is_unchecked(&self, node: NodeId) -> bool {
        self.directory(node).is_some_and(|directory| directory.check == Check::Unchecked)
            || self.retention.inherited.contains_key(&node)
    }

    /// The timeout, at most `limit`, for attributes that were read after `ticket`.
    pub(super) fn grant_attributes(
        &mut self,
        (node, attr): (NodeId, &Attr),
        ticket: Ticket,
        limit: Duration,
        now: Time,
    ) -> Duration {
        let is_directory = attr.kind == FileKind::Directory;
        let needs_request = is_directory && (self.is_unchecked(node) || self.lookups.awaits_walk(node, now));
        if limit.is_zero() || attr.is_passing || needs_request {
            return Duration::ZERO;
        }
        let Some(grant) = self.grant(node) else { return Duration::ZERO };
        // The kernel marks attributes valid before it stores them, so caching a file that peers keep changing would
        // let a concurrent stat(2) see the previous ones. A directory is needed for every path through it.
        let is_outdated = !grant.is_held_since(ticket) || grant.updates > 0 || grant.updated > ticket;
        if is_outdated || !is_directory && grant.is_contended(now) {
            return Duration::ZERO;
        }
        grant.is_retained &= grant.expiry.is_some();
        grant.expiry = grant.expiry.max(Some(now + limit));
        self.last_expiry = self.last_expiry.max(now + limit);
        limit
    }

    /// The timeout, at most `limit`, for a dentry that was read after `ticket`.
    pub(super) fn grant_dentry(
        &mut self,
        (parent, name): (NodeId, &[u8]),
        target: Option<(NodeId, &Attr)>,
        (ticket, thread): (Ticket, u32),
        limit: Duration,
        now: Time,
    ) -> Duration {
        self.sweep(now);
        let is_evicted =
            self.directory(parent).and_then(|it| it.records.get(name)).is_some_and(|it| self.is_evicted(it));
        let inode = self.inodes.get_mut(&parent).map(Box::as_mut).filter(|inode| inode.grant.is_held_since(ticket));
        let Some(Inode { grant, directory, .. }) =
            inode.filter(|_| !limit.is_zero() && self.records < self.records_max)
        else {
            return Duration::ZERO;
        };
        let directory = directory.get_or_insert_default();
        if directory.changes > 0 || directory.changed.is_some_and(|(changed, _)| changed > ticket) {
            return Duration::ZERO;
        }
        // A local create or unlink can block the invalidation of a dentry. So timeouts are zero where peers make changes,
        // except for the dentries that paths lead through, and short where threads that the daemon cannot see do.
        // In a directory that only grows, a missing name is about to be created.
        let ignores_changes = thread != 0 && (target.is_some() || !directory.removed.is_empty());
        let quiet = if ignores_changes { Duration::MAX } else { directory.quiet_for(now) };
        let is_path = target.is_some_and(|(_, attr)| matches!(attr.kind, FileKind::Directory | FileKind::Symlink));
        let timeout = match quiet {
            quiet if is_path && directory.paths_contended_until.is_none_or(|until| until <= now) => {
                limit.min(quiet.max(QUIET_MIN))
            }
            quiet if !is_path && quiet >= QUIET_MIN && !grant.is_contended(now) => limit.min(quiet),
            _ => return Duration::ZERO,
        };
        let held_since = target.is_some_and(|(_, attr)| !attr.is_passing).then_some(ticket);
        let (node, expiry) = (target.map(|(node, _)| node), now + timeout);
        let record =
            Record { target: node, is_path, held_since, expiry, stored: None, is_inherited: false, is_refuted: false };
        let is_same =
            |old: &Record| old.target == node && target.is_none_or(|(_, it)| old.is_same_file(it.kind, it.generation));
        match directory.records.get_mut(name) {
            Some(old) if is_same(old) => {
                *old = Record { expiry: expiry.max(old.expiry), stored: old.stored.take(), ..record }
            }
            // The kernel keeps the old dentry until it has processed this reply, so the barrier needs the old record.
            Some(old) if old.is_live(now) && !is_evicted && (old.target != node || old.is_inherited) => {
                return Duration::ZERO;
            }
            _ if node.is_none() && directory.negatives >= NEGATIVE_MAX => return Duration::ZERO,
            _ => {
                directory.negatives += usize::from(node.is_none());
                self.records += usize::from(directory.records.insert(name.into(), record).is_none());
            }
        }
        self.note_dentry(parent, node);
        timeout
    }

    /// Without the inode the kernel has no dentry.
    fn is_evicted(&self, record: &Record) -> bool {
        !record.is_inherited && record.target.is_some_and(|target| !self.inodes.contains_key(&target))
    }

    fn note_dentry(&mut self, parent: NodeId, target: Option<NodeId>) {
        self.with_records.insert(parent);
        if let Some(grant) = target.and_then(|target| self.grant(target)) {
            grant.dentry_parent = Some(parent);
        }
    }

    fn sweep(&mut self, now: Time) {
        if now < self.swept + SWEEP_EVERY * u32::try_from(1 + self.records / SWEEP_RECORDS).unwrap_or(1) {
            return;
        }
        (self.swept, self.records) = (now, 0);
        self.retention.inherited.retain(|_, records| records.values().any(|record| record.is_live(now)));
        let mut with_records = std::mem::take(&mut self.with_records);
        with_records.retain(|node| {
            let Some(mut records) = self.directory_mut(*node).map(|it| std::mem::take(&mut it.records)) else {
                return false;
            };
            records.retain(|_, record| record.is_live(now) && !self.is_evicted(record));
            records.shrink_to(records.len() + records.len() / 8);
            let count = records.len();
            self.records += count;
            let directory = self.named_directory(*node);
            directory.negatives = records.values().filter(|record| record.target.is_none()).count();
            directory.records = records;
            count > 0
        });
        self.with_records = with_records;
    }

    /// Ends the timeouts of replies in flight.
    fn lose(&mut self, node: NodeId, now: Time) {
        self.track(node).grant.lost = self.tick();
        if let Some(directory) = self.directory_mut(node) {
            directory.lose(now);
        }
    }

    /// A local request is about to change attributes. A peer can read them before the kernel has applied the reply, so
    /// the old ones must go first. Returns whether they have had a timeout.
    pub(super) fn begin_update(&mut self, node: NodeId) -> bool {
        self.grant(node).is_some_and(|grant| {
            grant.updates += 1;
            grant.expiry.is_some()
        })
    }

    pub(super) fn end_update(&mut self, node: NodeId) {
        let ticket = self.tick();
        self.grant(node).into_iter().for_each(|it| (it.updates, it.updated) = (it.updates.saturating_sub(1), ticket));
    }

    /// A peer is about to get the glock exclusively. The attributes must be invalidated next.
    pub(super) fn begin_demotion(&mut self, node: NodeId, now: Time) {
        self.lose(node, now);
        let grant = &mut self.track(node).grant;
        (grant.demotions, grant.has_acl) = (grant.demotions + 1, false);
    }

    /// No operation holds the glock, and it is about to be released. Returns whether the attributes must be
    /// invalidated (again).
    pub(super) fn complete_demotion(&mut self, node: NodeId, keeps_shared: bool, now: Time) -> bool {
        self.grant(node).into_iter().for_each(|grant| grant.wanted_until = now + CONTENDED);
        // A peer that only reads may see a local change that the kernel has not applied yet.
        let is_unapplied = self.directory(node).and_then(|directory| directory.live_unapplied(now)).is_some();
        if is_unapplied {
            self.lose(node, now);
        }
        let has_acl = !keeps_shared && self.grant(node).is_some_and(|grant| std::mem::take(&mut grant.has_acl));
        is_unapplied || has_acl
    }

    /// A peer is about to change the inode, so the kernel must ask before it uses anything of it.
    pub(super) fn check_released(&self, node: NodeId) {
        let Some(Inode { grant, directory, file, .. }) = self.inodes.get(&node).map(Box::as_ref) else { return };
        let inode = node.0;
        invariant!(grant.demotions > 0, "inode {inode} can get timeouts during its demotion");
        invariant!(grant.expiry.is_none(), "inode {inode} is demoted with cached attributes");
        invariant!(file.as_ref().is_none_or(|file| !file.has_pages()), "inode {inode} is demoted with cached pages");
        invariant!(
            directory.as_ref().is_none_or(|it| it.records.is_empty() || it.check == Check::Unchecked),
            "directory {inode} is demoted with dentries that no barrier will check"
        );
    }

    /// Ends [`Table::begin_demotion`].
    pub(super) fn end_demotion(&mut self, node: NodeId, now: Time) {
        self.lose(node, now);
        let grant = &mut self.track(node).grant;
        (grant.demotions, grant.contended_until) = (grant.demotions - 1, now + CONTENDED);
        self.tidy(node);
    }

    /// The inodes whose attributes have not expired.
    pub(super) fn with_timeout(&self, now: Time) -> Vec<NodeId> {
        self.select(|inode| {
            inode.grant.expiry.is_some_and(|expiry| inode.grant.is_retained || now < expiry + TIMEOUT_MAX)
        })
    }

    /// The lock that serialises the barrier of `node`, if that needs one.
    pub(super) fn checker(&self, node: NodeId) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let directory = self.directory(node).filter(|directory| directory.check == Check::Unchecked)?;
        Some(Arc::clone(&directory.checker))
    }

    /// The next step of the barrier that `thread` waits for. `None`: the directory is checked.
    pub(super) fn next_step(&mut self, node: NodeId, thread: u32, now: Time) -> Option<Step> {
        let directory = self.directory_mut(node).filter(|directory| directory.check == Check::Unchecked)?;
        // A new request of the same thread proves that its change is applied.
        if let Some(unapplied) = directory.live_unapplied(now).filter(|change| thread == 0 || change.thread != thread)
            && !mutant!(SkipUnappliedChange)
        {
            return Some(Step::AwaitChange(unapplied));
        }
        directory.unapplied = None;
        Some(Step::Compare(self.suspects(node, now)))
    }

    /// The records that a local change in progress has taken from the directory.
    pub(super) fn taken(&self, node: NodeId) -> Dentries {
        self.directory(node).map_or(Vec::new(), |directory| directory.taken.clone())
    }

    /// The dentries that a peer may have changed.
    pub(super) fn suspects(&self, node: NodeId, now: Time) -> Dentries {
        let Some(directory) = self.directory(node) else { return Vec::new() };
        let is_suspect = |record: &Record| match record.target {
            _ if record.is_inherited => true,
            None => !mutant!(TrustNegativeDentries),
            // Unlink and rename take the inode's glock exclusively. Without the inode the kernel has no dentry.
            Some(target) => self.inodes.get(&target).is_some_and(|inode| {
                !record.held_since.is_some_and(|since| inode.grant.is_held_since(since))
                    && !mutant!(TrustPositiveDentries)
            }),
        };
        let suspects = directory.records.iter().filter(|(_, record)| record.is_live(now) && is_suspect(record));
        let mut suspects: Vec<_> = suspects.map(|(name, record)| (name.clone(), record.clone())).collect();
        suspects.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        suspects
    }

    /// The kernel has applied `change`, or its dentry has expired.
    pub(super) fn applied(&mut self, node: NodeId, change: Unapplied) {
        if let Some(directory) = self.directory_mut(node) {
            directory.unapplied.take_if(|unapplied| *unapplied == change);
        }
    }

    /// Whether an open description could still read an outdated listing.
    pub(super) fn has_outdated_listing_in_use(&self, node: NodeId) -> bool {
        self.directory(node).is_some_and(|dir| dir.listing == Listing::Outdated && dir.listing_users > 0)
    }

    /// The kernel no longer has these names. Returns whether their records were still in place.
    pub(super) fn drop_records(&mut self, node: NodeId, changed: &[(Box<[u8]>, Record)], now: Time) -> bool {
        let Some(directory) = self.directory_mut(node) else { return true };
        let before = directory.records.len();
        for (name, record) in changed {
            if directory.records.get(name).is_some_and(|current| current.target == record.target) {
                directory.records.remove(name);
            }
            if record.is_path {
                directory.paths_contended_until = Some(now + CONTENDED);
            }
        }
        before - directory.records.len() == changed.len()
    }

    /// Ends a barrier. The directory's glock was held at some time between `held_since` and the selection of the
    /// suspects.
    pub(super) fn finish_check(&mut self, node: NodeId, held_since: Option<Ticket>) {
        if held_since.is_some_and(|ticket| self.is_held_since(node, ticket)) {
            self.directory_mut(node).into_iter().for_each(|directory| directory.check = Check::Checked);
        }
    }

    /// A reply that names `node` is still unapplied, under the inode lock of a directory. Makes the barriers of those
    /// directories wait for it, and returns them: their attributes must be invalidated next.
    pub(super) fn miss_invalidation(&mut self, node: NodeId, now: Time) -> Vec<NodeId> {
        self.missed.insert(node);
        let names_it = |directory: &Directory| directory.records.values().any(|record| record.target == Some(node));
        let mut parents: Vec<_> =
            self.with_records.iter().copied().filter(|it| self.directory(*it).is_some_and(names_it)).collect();
        parents.sort_unstable();
        for parent in &parents {
            self.named_directory(*parent).unapplied = Some(Unapplied { thread: 0, expiry: now + TIMEOUT_MAX });
            self.lose(*parent, now);
        }
        parents
    }

    /// `thread` begins to change `names`, and holds the inode locks of their directories. Returns the ticket for
    /// [`Table::end_change`], or `None` if a record may be outdated already.
    pub(super) fn begin_change(&mut self, names: &mut [HeldName<'_>], thread: u32, now: Time) -> Option<Ticket> {
        let ticket = self.tick();
        self.end_lookups(thread);
        for held in names.iter_mut() {
            let directory = self.named_directory(held.parent);
            held.record = directory.records.remove(held.name).filter(|record| record.is_live(now));
            let is_negative = held.record.as_ref().is_some_and(|record| record.target.is_none());
            directory.negatives = directory.negatives.saturating_sub(is_negative.into());
            directory.taken.extend(held.record.clone().map(|record| (held.name.into(), record)));
            directory.appliers.clear();
        }
        let expiry = names.iter().filter_map(|held| Some(held.record.as_ref()?.expiry)).max();
        for held in names.iter() {
            let directory = self.named_directory(held.parent);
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
    pub(super) fn end_change(&mut self, names: &[HeldName<'_>], began: Option<Ticket>, now: Time) -> Vec<NodeId> {
        let is_held = |held: &HeldName<'_>| began.is_some_and(|began| self.is_held_since(held.parent, began));
        let (are_current, ticket) = (names.iter().all(is_held), self.tick());
        let mut unchecked = Vec::new();
        for held in names {
            let Some(directory) = self.directory_mut(held.parent) else { continue };
            directory.changes = directory.changes.saturating_sub(1);
            directory.changed = Some((ticket, now));
            directory.taken.clear();
            let Some(record) = &held.record else { continue };
            directory.records.insert(held.name.into(), record.clone());
            self.note_dentry(held.parent, record.target);
            if !are_current {
                self.lose(held.parent, now);
                unchecked.push(held.parent);
            }
        }
        unchecked
    }

    /// The kernel may have a listing from an earlier daemon, and `users` descriptions that read it.
    pub(super) fn inherit_listing(&mut self, node: NodeId, users: usize) {
        let directory = self.named_directory(node);
        (directory.listing, directory.listing_users) = (Listing::Outdated, u32::try_from(users).unwrap_or(u32::MAX));
        if users > 0 {
            directory.check = Check::Unchecked;
        }
    }

    /// OPENDIR.
    pub(super) fn open_listing(&mut self, node: NodeId, now: Time) -> ListingUse {
        if self.inodes.get(&node).is_none_or(|inode| inode.grant.is_contended(now)) {
            return ListingUse::Uncached;
        }
        let directory = self.named_directory(node);
        if directory.quiet_for(now) < QUIET_MIN { ListingUse::Uncached } else { directory.open_listing(now) }
    }

    /// Follows [`ListingUse::AfterClearing`].
    pub(super) fn listing_cleared(&mut self, node: NodeId, now: Time) {
        if let Some(directory) = self.directory_mut(node) {
            directory.listing = Listing::Current(now);
        }
    }

    /// A description that used the cached listing was closed.
    pub(super) fn close_listing(&mut self, node: NodeId) {
        if let Some(directory) = self.directory_mut(node) {
            directory.listing_users = directory.listing_users.saturating_sub(1);
        }
    }
}
