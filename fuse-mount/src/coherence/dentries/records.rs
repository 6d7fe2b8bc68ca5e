//! Chooses the timeouts that replies give to dentries, and keeps a record of each such dentry for the directory
//! barrier.

use std::collections::HashMap;
use std::time::Duration;

use fs_core::types::attr::{Attr, FileKind};
use fuse::{FuseNodeId, requester};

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
        let inode = self.inodes.get_mut(&parent).map(Box::as_mut).filter(|inode| inode.glock.is_held_since(ticket));
        let Some(CachedInode { glock, dentries, .. }) =
            inode.filter(|_| !limit.is_zero() && self.dentries.records < self.dentries.records_max)
        else {
            return Duration::ZERO;
        };
        let directory = dentries.directory.get_or_insert_default();
        if directory.changes > 0 || directory.changed.is_some_and(|(changed, _)| changed > ticket) {
            return Duration::ZERO;
        }
        // A local create or unlink can block the invalidation of a dentry. So timeouts are zero in a directory that
        // peers change, except for subdirectories and symlinks, which paths lead through. The time since the last local
        // change limits the timeout if the daemon cannot see the thread (`thread` is 0). It also limits that of a
        // negative dentry in a directory that only grows, where a missing entry is about to be created.
        let ignores_changes = thread != 0 && (target.is_some() || !directory.last_unlinked.is_empty());
        let quiet = if ignores_changes { Duration::MAX } else { directory.quiet_for(now) };
        let is_path = target.is_some_and(|(_, attr)| matches!(attr.kind, FileKind::Directory | FileKind::Symlink));
        let timeout = match quiet {
            quiet if is_path && directory.paths_contended_until.is_none_or(|until| until <= now) => {
                limit.min(quiet.max(QUIET_MIN))
            }
            quiet if !is_path && quiet >= QUIET_MIN && !glock.is_contended(now) => limit.min(quiet),
            _ => return Duration::ZERO,
        };
        let held_since = target.is_some_and(|(_, attr)| !attr.is_passing).then_some(ticket);
        let node = target.map(|(node, _)| node);
        let expiry = now + timeout;
        let record = DentryRecord {
            target: node,
            kind: target.map_or(FileKind::Regular, |(_, attr)| attr.kind),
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
        name: DentryKey<'_>,
        target: Option<(FuseNodeId, &Attr)>,
        ticket: Ticket,
    ) -> Duration {
        let Some(cache) = self.shared().filter(|_| !matches!(name.1, b"." | b"..")) else {
            return self.plain_timeout();
        };
        let limit = cache.timeout_limit();
        let thread = requester::thread();
        let now = cache.now();
        let mut table = cache.table.lock();
        let timeout = table.grant_dentry(name, target, (ticket, thread), limit, now);
        let effect = match target {
            _ if timeout.is_zero() => ReplyEffect::None,
            Some((_, attr)) if attr.kind != FileKind::Directory => ReplyEffect::Renewing,
            _ => ReplyEffect::Locked,
        };
        if let Some(directory) = table.directory_mut(name.0).filter(|_| effect != ReplyEffect::None || thread != 0) {
            requester::keep_until_reply(Box::new(directory.note_applier(thread, effect, now)));
        }
        if timeout.is_zero() {
            return timeout;
        }
        table.retain_dentry(name, target.map(|(_, attr)| attr), thread, now).unwrap_or(timeout)
    }
}
