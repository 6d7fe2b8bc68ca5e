//! Tracks the dentries and the readdir results that the kernel may have cached for one directory.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use fs_core::dir::Link;
use fs_core::types::attr::FileKind;
use fuse::{FuseNodeId, Requester};
use futures_util::future::Shared;
use parking_lot::Mutex;

use crate::coherence::glock_history::Ticket;
use crate::coherence::kernel::KernelCall;
use crate::coherence::timeouts::{CacheTime, GRACE, TIMEOUT_LONG, TIMEOUT_MAX};
use crate::takeover::StoredDentry;

/// How long a dentry with a long timeout is tracked. The kernel starts the timeout when the requester runs, which can
/// be much later.
pub(super) const TRACKED: Duration = Duration::from_secs(300);
/// Old appliers are dropped whenever their number reaches a multiple of this.
const APPLIERS_SWEEP_EVERY: usize = 64;

pub(super) type DentryRecords = HashMap<Box<[u8]>, DentryRecord>;
pub(super) type Dentries = Vec<(Box<[u8]>, DentryRecord)>;

/// The record of a dentry that was given a timeout.
#[derive(Debug, Clone)]
pub(super) struct DentryRecord {
    /// `None`: a negative dentry.
    pub(super) target: Option<FuseNodeId>,
    /// The type of the target; `Regular` without one.
    pub(super) kind: FileKind,
    /// The target's glock was held after this ticket was taken. `None`: it was not held.
    pub(super) held_since: Option<Ticket>,
    pub(super) expiry: CacheTime,
    /// The dentry's entry in the ledger, which the next daemon inherits. Present if the timeout is long.
    pub(super) stored: Option<Arc<StoredDentry>>,
    /// The dentry is from an earlier daemon, so another file may have reused the target's inode number.
    pub(super) is_inherited: bool,
    /// A later LOOKUP of this name has got a timeout of zero, as happens when the kernel repeats a rename.
    pub(super) has_zero_timeout: bool,
    /// False once an invalidation or a forced lookup has ensured that the kernel sends a request before it uses the
    /// dentry.
    pub(super) is_usable: bool,
}

impl DentryRecord {
    /// Whether the target is a directory or a symlink.
    pub(super) const fn is_path(&self) -> bool {
        matches!(self.kind, FileKind::Directory | FileKind::Symlink)
    }

    /// Whether `other` is a copy of this record, and no reply has renewed the dentry since.
    pub(super) fn is_same_grant(&self, other: &Self) -> bool {
        self.target == other.target && self.expiry == other.expiry && self.held_since == other.held_since
    }

    /// Whether the target, whose inode number matches, is also the file of this type and generation.
    pub(super) fn is_same_file(&self, kind: FileKind, generation: u64) -> bool {
        let stored = self.stored.as_ref().and_then(|stored| stored.target());
        stored.is_none_or(|(_, stored)| kind == FileKind::Regular && stored == generation)
    }

    pub(super) fn matches(&self, entry: Option<(FuseNodeId, Link)>) -> bool {
        self.target == entry.map(|(node, _)| node)
            && !self.stored.as_ref().is_some_and(|stored| stored.is_stale())
            && entry.is_none_or(|(_, link)| !self.is_inherited || self.is_same_file(link.kind, link.formal))
    }

    /// Whether this is a negative dentry with a long timeout, and so old that a short one would have expired.
    pub(super) fn is_old_negative(&self, now: CacheTime) -> bool {
        self.target.is_none() && self.stored.is_some() && now + TRACKED >= self.expiry + TIMEOUT_MAX + GRACE
    }

    pub(super) fn is_live(&self, now: CacheTime) -> bool {
        now < self.expiry + GRACE
    }
}

/// Whether the kernel may use the directory's cached dentries without a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum CheckState {
    /// Every cached dentry is correct.
    #[default]
    Checked,
    /// A peer may have changed the directory. Its attributes get no timeout until the barrier has passed.
    Unchecked,
}

/// The state of the kernel's readdir cache for a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ReaddirCache {
    #[default]
    Empty,
    /// Filled after this time, and the directory has not changed since.
    Current(CacheTime),
    Outdated,
    /// An OPENDIR is invalidating it.
    Clearing,
}

/// Whether an OPENDIR may use the readdir cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReaddirCacheUse {
    Uncached,
    Cached,
    /// It may, once the old contents are invalidated.
    AfterClearing,
}

/// A local change of a cached dentry. The kernel applies it at an unknown time after the reply, before it releases the
/// directory's inode lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UnappliedChange {
    pub(super) thread: u32,
    /// When the old dentry expires.
    pub(super) expiry: CacheTime,
}

/// A task that invalidates dentries of one directory.
#[derive(Debug, Clone)]
pub(super) struct Invalidation {
    pub(super) ended: Shared<KernelCall<()>>,
    /// When it began, or last had the directory's inode lock.
    pub(super) progressed_at: Arc<Mutex<CacheTime>>,
}

/// A reply about a directory's entries that its thread may not have applied yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Applier {
    /// The ID of the request.
    pub(super) request: u64,
    pub(super) at: CacheTime,
    pub(super) effect: ReplyEffect,
}

/// What a reply does to the dentries that the kernel can use without a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplyEffect {
    /// Nothing, but another thread's READDIRPLUS can wait for it.
    None,
    /// It adds, moves or removes one under the directory's inode lock. Without that lock it can only renew a dentry
    /// that a forced lookup would drop.
    Locked,
    /// It may also renew a file's dentry without that lock.
    Renewing,
}

impl Applier {
    pub(super) fn is_recent(self, now: CacheTime) -> bool {
        now < self.at + TIMEOUT_MAX + GRACE
    }
}

#[derive(Debug, Default)]
pub(super) struct CachedDirectory {
    pub(super) check: CheckState,
    /// Held by the request that runs the barrier.
    pub(super) barrier_lock: Arc<tokio::sync::Mutex<()>>,
    pub(super) records: DentryRecords,
    /// The approximate number of negative records. Each sweep counts them again.
    pub(super) negatives: usize,
    /// The records that a local change in progress has moved out of `records`.
    pub(super) changing: Dentries,
    /// The last reply to each thread that may still be applying it.
    pub(super) appliers: BTreeMap<u32, Applier>,
    /// Until this time, a thread that the daemon cannot see may renew a file's dentry.
    pub(super) hidden_renewals_until: CacheTime,
    /// Each applier's reply holds a clone of this until it is sent.
    pub(super) unsent: Arc<()>,
    /// The last invalidation of the barrier.
    pub(super) invalidation: Option<Invalidation>,
    pub(super) inherited_files: Vec<FuseNodeId>,
    /// The files that have got a short timeout or none since the kernel began to fill the readdir cache.
    pub(super) short_entries: usize,
    /// Local changes in progress.
    pub(super) changes: u32,
    /// When the last local change began or ended.
    pub(super) changed: Option<(Ticket, CacheTime)>,
    pub(super) unapplied: Option<UnappliedChange>,
    /// The name of the last entry that this node has unlinked.
    pub(super) last_unlinked: Vec<u8>,
    /// Subdirectories and symlinks get no timeout before this, because a peer has changed one.
    pub(super) paths_contended_until: Option<CacheTime>,
    pub(super) readdir_cache: ReaddirCache,
    /// The open file descriptions that use the readdir cache.
    pub(super) readdir_cache_users: u32,
}

impl CachedDirectory {
    /// Records the reply to the running request of `thread`. Keep the result until the reply is sent.
    pub(super) fn note_applier(&mut self, requester: &Requester, mut effect: ReplyEffect, now: CacheTime) -> Arc<()> {
        let (thread, request) = (requester.thread, requester.intent.sequence);
        if thread == 0 && effect == ReplyEffect::Renewing {
            self.hidden_renewals_until = now + GRACE;
            effect = ReplyEffect::Locked;
        }
        if let Some(earlier_entry) = self.appliers.get(&thread).filter(|last| last.request == request) {
            effect = effect.max(earlier_entry.effect);
        }
        let applier = Applier { request, at: now, effect };
        if self.appliers.insert(thread, applier).is_none() && self.appliers.len().is_multiple_of(APPLIERS_SWEEP_EVERY) {
            self.appliers.retain(|_, applier| applier.is_recent(now));
        }
        Arc::clone(&self.unsent)
    }

    /// Records that `thread` has applied the reply of `applier`.
    pub(super) fn remove_applier(&mut self, thread: u32, applier: Applier) {
        if self.appliers.get(&thread).is_some_and(|last| last.request == applier.request) {
            self.appliers.remove(&thread);
        }
    }

    /// Whether the replies of all appliers have been sent.
    pub(super) fn has_sent_replies(&self) -> bool {
        Arc::strong_count(&self.unsent) == 1
    }

    /// When a local change last began or ended.
    pub(super) fn last_change(&self) -> Option<Ticket> {
        self.changed.map(|(ticket, _)| ticket)
    }

    pub(super) fn live_unapplied(&self, now: CacheTime) -> Option<UnappliedChange> {
        self.unapplied.filter(|unapplied| now < unapplied.expiry + GRACE)
    }

    /// Records that a peer may change the directory.
    pub(super) fn note_glock_loss(&mut self, now: CacheTime) {
        if !self.records.is_empty() || self.readdir_cache_users > 0 || self.live_unapplied(now).is_some() {
            self.check = CheckState::Unchecked;
        }
        self.outdate_readdir_cache();
    }

    pub(super) fn outdate_readdir_cache(&mut self) {
        if matches!(self.readdir_cache, ReaddirCache::Current(_)) {
            self.readdir_cache = ReaddirCache::Outdated;
        }
    }

    /// The time since the last local change.
    pub(super) fn quiet_for(&self, now: CacheTime) -> Duration {
        match self.changed {
            _ if self.changes > 0 => Duration::ZERO,
            Some((_, at)) => now.saturating_sub(at),
            None => Duration::MAX,
        }
    }

    /// Decides whether an OPENDIR may use the readdir cache. An old file description could append outdated entries to a
    /// new cache, so the cache is refilled only when all of those are closed. It also expires with the timeouts of most
    /// entries, because it suppresses the READDIRPLUS that would renew them.
    pub(super) fn open_readdir_cache(&mut self, now: CacheTime) -> ReaddirCacheUse {
        let is_used = self.readdir_cache_users > 0;
        let timeout = if self.short_entries > self.records.len() / 2 { TIMEOUT_MAX } else { TIMEOUT_LONG };
        let (readdir_cache, usage) = match self.readdir_cache {
            ReaddirCache::Empty => (ReaddirCache::Current(now), ReaddirCacheUse::Cached),
            ReaddirCache::Current(since) if is_used || now < since + timeout => {
                (self.readdir_cache, ReaddirCacheUse::Cached)
            }
            ReaddirCache::Current(_) | ReaddirCache::Outdated if !is_used => {
                (ReaddirCache::Clearing, ReaddirCacheUse::AfterClearing)
            }
            _ => return ReaddirCacheUse::Uncached,
        };
        if std::mem::replace(&mut self.readdir_cache, readdir_cache) != readdir_cache {
            self.short_entries = 0;
        }
        self.readdir_cache_users += 1;
        usage
    }
}
