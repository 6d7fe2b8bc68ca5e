//! Decides the steps of the directory barrier. A state machine without I/O.
//!
//! A directory is *unchecked* after a peer may have changed it. Its barrier compares the cached dentries that may be
//! outdated, the *suspects*, with the directory, and invalidates those that differ.

use std::sync::Arc;

use fuse::FuseNodeId;

use super::directory::{CachedDirectory, CheckState, Dentries, DentryRecord, UnappliedChange};
use crate::coherence::glock_history::{CONTENDED, Ticket};
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CacheTime, TIMEOUT_MAX};

/// The next step of a directory's barrier.
#[derive(Debug)]
pub(super) enum BarrierStep {
    /// Wait until the kernel has applied a local change.
    AwaitChange(UnappliedChange),
    /// Compare these dentries with the directory.
    Compare(Dentries),
}

impl CacheTable {
    pub(in super::super) fn is_unchecked(&self, node: FuseNodeId) -> bool {
        self.directory(node).is_some_and(|directory| directory.check == CheckState::Unchecked)
            || self.dentries.retention.inherited.contains_key(&node)
    }

    /// Whether the next path walk through the directory must send GETATTR.
    pub(in super::super) fn needs_getattr(&self, node: FuseNodeId, now: CacheTime) -> bool {
        self.is_unchecked(node) || self.dentries.lookups.awaits_walk(node, now)
    }

    /// The lock that serialises the barrier of `node`. `None` if the directory needs no barrier.
    pub(super) fn barrier_lock(&self, node: FuseNodeId) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let directory = self.directory(node).filter(|directory| directory.check == CheckState::Unchecked)?;
        Some(Arc::clone(&directory.barrier_lock))
    }

    /// The next step of the barrier that `thread` waits for. `None`: the directory is checked.
    pub(super) fn next_step(&mut self, node: FuseNodeId, thread: u32, now: CacheTime) -> Option<BarrierStep> {
        let directory = self.directory_mut(node).filter(|directory| directory.check == CheckState::Unchecked)?;
        // A new request of the same thread proves that its change is applied.
        if let Some(unapplied) = directory.live_unapplied(now).filter(|change| thread == 0 || change.thread != thread)
            && !mutant!(SkipUnappliedChange)
        {
            return Some(BarrierStep::AwaitChange(unapplied));
        }
        directory.unapplied = None;
        Some(BarrierStep::Compare(self.suspects(node, now)))
    }

    /// The records that a local change in progress has moved out of the directory.
    pub(super) fn changing_records(&self, node: FuseNodeId) -> Dentries {
        self.directory(node).map_or(Vec::new(), |directory| directory.changing.clone())
    }

    /// The dentries that a peer may have changed.
    pub(super) fn suspects(&self, node: FuseNodeId, now: CacheTime) -> Dentries {
        let Some(directory) = self.directory(node) else { return Vec::new() };
        let is_suspect = |record: &DentryRecord| match record.target {
            _ if record.is_inherited => true,
            None => !mutant!(TrustNegativeDentries),
            // Unlink and rename take the target's glock exclusively, so a dentry is current if that glock was held
            // throughout. If the kernel has evicted the target, it has no dentry.
            Some(target) => self.inodes.get(&target).is_some_and(|inode| {
                !record.held_since.is_some_and(|since| inode.glock.is_held_since(since))
                    && !mutant!(TrustPositiveDentries)
            }),
        };
        let suspects = directory.records.iter().filter(|(_, record)| record.is_live(now) && is_suspect(record));
        let mut suspects: Vec<_> = suspects.map(|(name, record)| (name.clone(), record.clone())).collect();
        suspects.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        suspects
    }

    /// Records that the kernel has applied `change`, or that its dentry has expired.
    pub(super) fn note_applied(&mut self, node: FuseNodeId, change: UnappliedChange) {
        if let Some(directory) = self.directory_mut(node) {
            directory.unapplied.take_if(|unapplied| *unapplied == change);
        }
    }

    /// Drops the records of dentries that the kernel no longer has. Returns whether all of them were still in place.
    pub(super) fn drop_records(
        &mut self,
        node: FuseNodeId,
        changed: &[(Box<[u8]>, DentryRecord)],
        now: CacheTime,
    ) -> bool {
        let Some(directory) = self.directory_mut(node) else { return true };
        let before = directory.records.len();
        for (name, record) in changed {
            if directory.records.get(name).is_some_and(|current| current.target == record.target) {
                directory.records.remove(name);
            }
            if record.is_path() {
                directory.paths_contended_until = Some(now + CONTENDED);
            }
        }
        before - directory.records.len() == changed.len()
    }

    /// Ends a barrier. The directory's glock was held at some time between `held_since` and the selection of the
    /// suspects. The directory becomes checked unless that glock was demoted to unlocked after `held_since`.
    pub(super) fn finish_check(&mut self, node: FuseNodeId, held_since: Option<Ticket>) {
        if held_since.is_some_and(|ticket| self.is_held_since(node, ticket))
            && let Some(directory) = self.directory_mut(node)
        {
            directory.check = CheckState::Checked;
        }
    }

    /// Records that the kernel has yet to apply a reply that introduces `node`, which it does under the inode lock of a
    /// parent directory. Makes the barriers of those directories wait for that, and returns them: their attributes must
    /// be invalidated next.
    pub(in super::super) fn note_unapplied_reply(&mut self, node: FuseNodeId, now: CacheTime) -> Vec<FuseNodeId> {
        let is_parent =
            |directory: &CachedDirectory| directory.records.values().any(|record| record.target == Some(node));
        let mut parents: Vec<_> = self
            .dentries
            .with_records
            .iter()
            .copied()
            .filter(|it| self.directory(*it).is_some_and(is_parent))
            .collect();
        parents.sort_unstable();
        for parent in &parents {
            self.track_directory(*parent).unapplied = Some(UnappliedChange { thread: 0, expiry: now + TIMEOUT_MAX });
            self.note_glock_loss(*parent, now);
        }
        parents
    }
}
