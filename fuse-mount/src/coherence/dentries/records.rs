//! Chooses the timeouts that replies give to dentries, and keeps a record of each such dentry for the directory
//! barrier.

use std::collections::HashMap;
use std::time::Duration;

use fs_core::types::attr::{Attr, FileKind};
use fuse::{FuseNodeId, Requester};

use super::directory::{CachedDirectory, DentryRecord, ReplyEffect};
use super::forced::NEGATIVE_MAX;
use super::state::DentryKey;
use crate::coherence::Coherence;
use crate::coherence::glock_history::Ticket;
use crate::coherence::table::{CacheTable, CachedInode};
use crate::coherence::timeouts::CacheTime;

/// A directory that a local process changed more recently than this is not worth caching.
pub(super) const QUIET_MIN: Duration = Duration::from_millis(50);
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// Each multiple of this many records adds `SWEEP_EVERY` to the interval between sweeps.
const SWEEP_RECORDS: usize = 1 << 16;

impl CachedDirectory {
    /// The longest timeout that is worth the cost of invalidating a dentry, which a local create or unlink can block.
    /// `kind` is `None` for a negative dentry. `is_contended`: peers use the directory's glock.
    fn worthwhile_timeout(&self, kind: Option<FileKind>, thread: u32, is_contended: bool, now: CacheTime) -> Duration {
        // The time since the last local change is a limit in two cases. The daemon cannot see the thread, and so cannot
        // tell when it has applied the reply.
        let is_hidden = thread == 0;
        // Or the entry is missing from a directory that only grows, and so is about to be created.
        let expects_creation = kind.is_none() && self.last_unlinked.is_empty();
        let quiet = if is_hidden || expects_creation { self.quiet_for(now) } else { Duration::MAX };

        // Paths lead through subdirectories and symlinks, so those are cached even if peers change the directory.
        let is_path = matches!(kind, Some(FileKind::Directory | FileKind::Symlink));
        if is_path && self.paths_contended_until.is_none_or(|until| until <= now) {
            quiet.max(QUIET_MIN)
        } else if !is_path && !is_contended && quiet >= QUIET_MIN {
            quiet
        } else {
            Duration::ZERO
        }
    }
}

impl CacheTable {
    pub(super) fn directory(&self, node: FuseNodeId) -> Option<&CachedDirectory> {
        self.inodes.get(&node)?.dentries.directory.as_deref()
    }

    pub(super) fn directory_mut(&mut self, node: FuseNodeId) -> Option<&mut CachedDirectory> {
        self.inodes.get_mut(&node)?.dentries.directory.as_deref_mut()
    }

    /// Returns the directory's record, and creates it if necessary. A request refers only to inodes that the kernel
    /// holds.
    pub(super) fn track_directory(&mut self, node: FuseNodeId) -> &mut CachedDirectory {
        self.track(node).dentries.directory.get_or_insert_default()
    }

    /// Returns and records the timeout, at most `limit`, for a directory entry that was read after `ticket` was taken.
    /// A dentry that gets no record gets a timeout of zero.
    pub(super) fn grant_dentry(
        &mut self,
        (parent, name): (FuseNodeId, &[u8]),
        target: Option<(FuseNodeId, &Attr)>,
        (ticket, thread): (Ticket, u32),
        limit: Duration,
        now: CacheTime,
    ) -> Duration {
        self.sweep(now);
        let is_evicted =
            self.directory(parent).and_then(|it| it.records.get(name)).is_some_and(|it| self.is_evicted(it));
        let is_full = self.dentries.records >= self.dentries.records_max;
        let Some(CachedInode { glock, dentries, .. }) = self.inodes.get_mut(&parent).map(Box::as_mut) else {
            return Duration::ZERO;
        };
        // Without the glock, a peer may have changed the entry since it was read.
        if limit.is_zero() || is_full || !glock.is_held_since(ticket) {
            return Duration::ZERO;
        }
        let directory = dentries.directory.get_or_insert_default();
        // A local change that overlaps the read can have outdated the entry too.
        if directory.changes > 0 || directory.changed.is_some_and(|(changed, _)| changed > ticket) {
            return Duration::ZERO;
        }
        let kind = target.map(|(_, attr)| attr.kind);
        let timeout = limit.min(directory.worthwhile_timeout(kind, thread, glock.is_contended(now), now));
        if timeout.is_zero() {
            return timeout;
        }
        let held_since = target.is_some_and(|(_, attr)| !attr.is_passing).then_some(ticket);
        let node = target.map(|(node, _)| node);
        let expiry = now + timeout;
        let record = DentryRecord {
            target: node,
            kind: kind.unwrap_or(FileKind::Regular),
            held_since,
            expiry,
            stored: None,
            is_inherited: false,
            has_zero_timeout: false,
            is_usable: true,
        };
        let is_same = |old: &DentryRecord| {
            old.target == node && target.is_none_or(|(_, it)| old.is_same_file(it.kind, it.generation))
        };
        match directory.records.get_mut(name) {
            Some(old) if is_same(old) => {
                *old = DentryRecord { expiry: expiry.max(old.expiry), stored: old.stored.take(), ..record }
            }
            // The kernel keeps the old dentry until it has processed this reply, so the barrier needs the old record.
            Some(old) if old.is_live(now) && !is_evicted && (old.target != node || old.is_inherited) => {
                return Duration::ZERO;
            }
            // The forced lookup of each negative dentry occupies a thread.
            _ if node.is_none() && directory.negatives >= NEGATIVE_MAX => return Duration::ZERO,
            _ => {
                directory.negatives += usize::from(node.is_none());
                self.dentries.records += usize::from(directory.records.insert(name.into(), record).is_none());
            }
        }
        self.note_dentry(parent, node);
        timeout
    }

    /// Whether the kernel has evicted the target, and with it the dentry.
    fn is_evicted(&self, record: &DentryRecord) -> bool {
        !record.is_inherited && record.target.is_some_and(|target| !self.inodes.contains_key(&target))
    }

    pub(super) fn note_dentry(&mut self, parent: FuseNodeId, target: Option<FuseNodeId>) {
        self.dentries.with_records.insert(parent);
        if let Some(inode) = target.and_then(|target| self.inodes.get_mut(&target)) {
            inode.dentries.parent = Some(parent);
        }
    }

    /// Drops the records of expired and evicted dentries, if a sweep is due.
    fn sweep(&mut self, now: CacheTime) {
        if now
            < self.dentries.swept + SWEEP_EVERY * u32::try_from(1 + self.dentries.records / SWEEP_RECORDS).unwrap_or(1)
        {
            return;
        }
        self.dentries.swept = now;
        self.dentries.records = 0;
        self.dentries.retention.inherited.retain(|_, records| records.values().any(|record| record.is_live(now)));
        if now >= self.dentries.retention.inherited_until {
            self.dentries.retention.inherited_parents = HashMap::default();
        }
        let mut with_records = std::mem::take(&mut self.dentries.with_records);
        with_records.retain(|node| {
            let Some(mut records) = self.directory_mut(*node).map(|it| std::mem::take(&mut it.records)) else {
                return false;
            };
            records.retain(|_, record| record.is_live(now) && !self.is_evicted(record));
            records.shrink_to(records.len() + records.len() / 8);
            let count = records.len();
            self.dentries.records += count;
            let directory = self.track_directory(*node);
            directory.negatives = records.values().filter(|record| record.target.is_none()).count();
            directory.records = records;
            count > 0
        });
        self.dentries.with_records = with_records;
    }
}

impl Coherence {
    /// Returns the timeout of a directory entry that was read after `ticket` was taken. `target` is `None` for a
    /// negative dentry.
    pub(in super::super) fn dentry_timeout(
        &self,
        requester: &Requester,
        name: DentryKey<'_>,
        target: Option<(FuseNodeId, &Attr)>,
        ticket: Ticket,
    ) -> Duration {
        let Some(cache) = self.shared().filter(|_| !matches!(name.1, b"." | b"..")) else {
            return self.plain_timeout();
        };
        let limit = cache.timeout_limit();
        let thread = requester.thread;
        let now = cache.now();
        let mut table = cache.table.lock();
        let timeout = table.grant_dentry(name, target, (ticket, thread), limit, now);
        let effect = match target {
            _ if timeout.is_zero() => ReplyEffect::None,
            Some((_, attr)) if attr.kind != FileKind::Directory => ReplyEffect::Renewing,
            _ => ReplyEffect::Locked,
        };
        if let Some(directory) = table.directory_mut(name.0).filter(|_| effect != ReplyEffect::None || thread != 0) {
            requester.keep_until_reply(Box::new(directory.note_applier(requester, effect, now)));
        }
        if timeout.is_zero() {
            return timeout;
        }
        table.retain_dentry(name, target.map(|(_, attr)| attr), thread, now).unwrap_or(timeout)
    }
}
