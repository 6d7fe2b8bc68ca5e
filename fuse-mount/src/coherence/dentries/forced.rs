//! Ends the timeout of a dentry without its directory's inode lock, by a *forced lookup*.
//!
//! The daemon looks the name up through its own mount, and fails the GETATTR of the permission check with ESTALE. The
//! kernel repeats the call, and now revalidates the dentry whatever its timeout.
//!
//! * For a file, the daemon confirms the old target with a timeout of zero. The dentry has then expired, and the call
//!   returns. The number of such dentries therefore needs no limit.
//! * The kernel drops a negative dentry without a request, and a directory's when the daemon fails its LOOKUP. The
//!   thread then blocks on the inode lock. [`NEGATIVE_MAX`] limits the former; the latter have short timeouts.
//!
//! No reply to a forced lookup waits for a glock. Its attributes are a *placeholder*: the daemon invalidates the
//! inode's attributes first, which makes the kernel discard those of the replies in flight.

use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use fs_core::types::attr::FileKind;
use fuse::{Attributes, Entry, Errno, FuseNodeId, Requester};
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::directory::{Dentries, DentryRecord};
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::glock_history::Ticket;
use crate::coherence::kernel::{Action, CachedTarget, ForcedLookup, Kernel};
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::CacheTime;

/// Limits the negative dentries of a directory, because the forced lookup of each occupies a thread until the inode
/// lock is free.
pub(super) const NEGATIVE_MAX: usize = 384;
/// No more than the proxy keeps idle workers.
const FORCED_AT_ONCE: usize = 16;
/// From this version of FUSE (Linux 5.10), an invalidation is known to make the kernel discard replies.
const MINOR_DISCARDS_REPLIES: u32 = 32;

impl CacheTable {
    /// Records that the kernel cannot use `dentries` without a request. Does nothing if a local change has begun or
    /// ended since `change`, because a rename can bring a dentry back.
    pub(super) fn note_unusable(
        &mut self,
        node: FuseNodeId,
        dentries: &[(Box<[u8]>, DentryRecord)],
        change: Option<Ticket>,
    ) {
        let Some(directory) = self.directory_mut(node).filter(|it| it.last_change() == change) else { return };
        for (name, record) in dentries {
            let changing = directory.changing.iter_mut().filter(|(other, _)| other == name).map(|(_, it)| it);
            for current in changing.chain(directory.records.get_mut(name)) {
                current.is_usable &= !current.is_same_grant(record);
            }
        }
    }

    /// The file that a forced lookup can confirm. A directory does not qualify: if its dentry is elsewhere by now, the
    /// kernel would move it back. A dentry that an unseen reply may renew must be dropped too.
    fn cached_target(&self, parent: FuseNodeId, record: &DentryRecord, now: CacheTime) -> Option<CachedTarget> {
        self.directory(parent).filter(|it| it.hidden_renewals_until <= now)?;
        let node = record.target.filter(|_| record.kind != FileKind::Directory)?;
        let generation = match &record.stored {
            Some(stored) => stored.target()?.1,
            None => self.inodes.get(&node)?.attributes.as_ref()?.identity().1,
        };
        Some(CachedTarget { node, generation, kind: record.kind })
    }
}

impl KernelCache {
    /// When a local change of the directory last began or ended, and whether one is in progress.
    pub(super) fn last_change(&self, node: FuseNodeId) -> (Option<Ticket>, bool) {
        self.table.lock().directory(node).map_or((None, false), |it| (it.last_change(), it.changes > 0))
    }

    /// Makes the dentries `changed` unusable, for as long as `is_needed`. They were compared after the local change
    /// `change`. Returns whether the request that needs them invalidated may proceed.
    pub(super) async fn force_lookups(
        &self,
        requester: &Requester,
        kernel: &dyn Kernel,
        node: FuseNodeId,
        changed: &Dentries,
        change: Option<Ticket>,
        is_needed: impl Fn() -> bool,
    ) -> bool {
        for batch in changed.chunks(FORCED_AT_ONCE) {
            if !is_needed() {
                return false;
            }
            let lookups =
                join_all(batch.iter().map(|dentry| self.force_lookup(requester, kernel, node, dentry, change)));
            let Some(results) = self.while_serving(lookups).await else {
                // The connection has been handed over, so the kernel gets no reply that could rely on these dentries.
                // The next daemon checks them again.
                return true;
            };
            if results.contains(&false) {
                return false;
            }
        }
        true
    }

    /// Returns whether the dentry is unusable now.
    async fn force_lookup(
        &self,
        requester: &Requester,
        kernel: &dyn Kernel,
        node: FuseNodeId,
        dentry @ (name, record): &(Box<[u8]>, DentryRecord),
        change: Option<Ticket>,
    ) -> bool {
        let target = Mutex::new(self.table.lock().cached_target(node, record, self.now()));
        let lookup = ForcedLookup { name: name.clone(), target, checks: AtomicI32::new(0) };
        let Some(probe) = self.new_probe(requester, node, Action::Nothing, Some(lookup)) else { return false };
        let is_unusable = kernel.force_lookup(probe).await;
        if is_unusable {
            self.table.lock().note_unusable(node, std::slice::from_ref(dentry), change);
        }
        is_unusable
    }

    /// A reply about `target` whose attributes the kernel will discard. `None` if that cannot be ensured.
    fn placeholder(&self, CachedTarget { node, generation, kind }: CachedTarget) -> Option<Entry> {
        let kernel = self.kernel().filter(|kernel| kernel.protocol().minor >= MINOR_DISCARDS_REPLIES)?;
        let is_discarded = mutant!(ApplyPlaceholder) || kernel.invalidate_attributes(node);
        Entry::placeholder(node, generation, kind).filter(|_| is_discarded)
    }

    /// The reply to the running GETATTR, if it is a forced lookup's permission check of its directory.
    pub(in super::super) fn forced_getattr_reply(
        &self,
        requester: &Requester,
        node: FuseNodeId,
    ) -> Option<Result<Attributes, Errno>> {
        let probe = self.running_probe(requester).filter(|probe| probe.node == node)?;
        let is_first_check = probe.lookup.as_ref()?.checks.fetch_add(1, Ordering::SeqCst) == 0;
        if is_first_check {
            // This makes the kernel repeat the call, and revalidate the dentry.
            return Some(Err(Errno::STALE));
        }
        self.directory_placeholder(node).map(Ok)
    }

    /// A reply to GETATTR that the kernel will discard. It checks permissions by its former attributes then.
    pub(in super::super) fn directory_placeholder(&self, node: FuseNodeId) -> Option<Attributes> {
        let entry = self.placeholder(CachedTarget { node, generation: 0, kind: FileKind::Directory })?;
        Some(Attributes { attr: entry.attr, valid: Duration::ZERO })
    }
}

impl Coherence {
    /// The reply to the running LOOKUP of `name`, if it belongs to a forced lookup.
    pub(crate) fn forced_lookup_reply(&self, requester: &Requester, name: &[u8]) -> Option<Result<Entry, Errno>> {
        let cache = self.shared()?;
        let probe = cache.running_probe(requester)?;
        let lookup = probe.lookup.as_ref()?;
        if lookup.is_revalidating() && name == &*lookup.name {
            let target = lookup.target.lock().take();
            return Some(target.and_then(|target| cache.placeholder(target)).ok_or(Errno::STALE));
        }
        // The thread opens the target by its handle, and the kernel has evicted it.
        (name == b".").then_some(Err(Errno::STALE))
    }

    /// Whether the running request is a probe's permission check of `node` that needs no ACL. A capability passes it,
    /// or else the probe could not open its inode by handle anyway.
    pub(crate) fn serves_privileged_check(&self, requester: &Requester, node: FuseNodeId) -> bool {
        let Some(cache) = self.shared() else { return false };
        let is_forced = cache.running_probe(requester).is_some_and(|probe| probe.lookup.is_some());
        is_forced && rustix::process::geteuid().is_root() || cache.serves_probe_of_other(requester, node)
    }
}
