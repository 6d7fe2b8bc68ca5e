//! Moves the dentry of a directory that a peer has renamed.
//!
//! getcwd(3) and `..` follow the kernel's dentries without a request. A lookup of the new name moves the dentry, so
//! each node that has the directory cached makes one. The rename waits for that, for up to [`CALL_MAX`].
//!
//! A node misses the move while it has no daemon. Any program's lookup then moves the dentry, except that of a rename
//! between directories: it fails with ESTALE each time, because it holds the rename lock. The daemon therefore makes
//! the lookup before the kernel repeats that rename.

use std::sync::Arc;

use fuse::{FuseNodeId, Requester};

use super::state::DentryKey;
use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::size::Message;
use crate::coherence::timeouts::CALL_MAX;

/// The lookup fails while a local rename holds the kernel's rename lock. It is repeated each [`POLL`].
const LOOKUPS_MAX: u32 = 1000;

impl KernelCache {
    /// Called when a LOOKUP has found `directory`. If the kernel may be unable to move its dentry there, the thread's
    /// next path walk must send a GETATTR, which calls [`KernelCache::confirm_locations`].
    pub(in super::super) async fn doubt_location(
        &self,
        requester: &Requester,
        (parent, name): DentryKey<'_>,
        directory: FuseNodeId,
    ) {
        let Some(kernel) = self.kernel().filter(|_| !matches!(name, b"." | b"..")) else { return };
        let (old, is_unconfirmed) = {
            let locations = &self.table.lock().dentries.locations;
            (locations.parent_of(directory), locations.unconfirmed.contains_key(&directory))
        };
        let is_inherited = || self.has_predecessor() && kernel.invalidate_attributes(directory);
        let may_be_elsewhere = is_unconfirmed || old.map_or_else(is_inherited, |old| old != parent);
        if may_be_elsewhere && kernel.is_in_rename(requester.thread).await == Some(true) {
            let mut table = self.table.lock();
            table.dentries.locations.unconfirmed.insert(directory, (requester.thread, (parent, name.to_vec())));
            table.dentries.lookups.require_walk(requester.thread, parent, self.now());
            drop(table);
            kernel.invalidate_attributes(parent);
        }
    }

    /// Looks up the directories that [`KernelCache::doubt_location`] has recorded for `thread`. The thread either holds
    /// no lock, or the kernel has moved the dentry, so that the lookup needs none.
    pub(in super::super) async fn confirm_locations(&self, thread: u32) {
        let found = |_: &FuseNodeId, (finder, _): &mut (u32, _)| *finder == thread;
        let unconfirmed = Vec::from_iter(self.table.lock().dentries.locations.unconfirmed.extract_if(.., found));
        for (directory, (_, (parent, name))) in unconfirmed {
            let identity = self.with_attributes(parent, |cached| cached.identity());
            let Some((ino, generation)) = identity else { continue };
            if self.clock.timeout(CALL_MAX, self.move_dentry((parent, ino, generation), &name)).await.is_none() {
                // No thread has this ID, so the directory waits for the next rename that finds it.
                self.table.lock().dentries.locations.unconfirmed.insert(directory, (u32::MAX, (parent, name)));
            }
        }
    }

    async fn move_dentry(&self, parent: (FuseNodeId, u64, u64), name: &[u8]) {
        for _ in 0..LOOKUPS_MAX {
            let Some(kernel) = self.kernel() else { break };
            if self.while_serving(kernel.look_up(parent, name.to_vec())).await != Some(false) {
                break;
            }
            self.clock.sleep(POLL).await;
        }
    }

    /// Returns when the kernel has `directory` as `name` in `parent`, or sooner if a local change of entries is
    /// running. That change holds a lock which the lookup may need, and may itself be a rename that waits for the peer.
    pub(in super::super) async fn follow_move(
        self: Arc<Self>,
        directory: u64,
        (parent, generation): (u64, u64),
        name: Vec<u8>,
    ) {
        let (directory, node) = (self.node_of(directory), self.node_of(parent));
        let old = self.table.lock().dentries.locations.parent_of(directory);
        // Only the kernel knows which directories an earlier daemon has reported.
        let is_inherited = || self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(directory));
        let Some(old) = old.or_else(|| is_inherited().then_some(node)) else { return };
        let (cache, (done, ended)) = (Arc::clone(&self), tokio::sync::oneshot::channel());
        self.clock.spawn(async move {
            cache.move_dentry((node, parent, generation), &name).await;
            done.send(()).ok();
        });
        let is_changing = async {
            while ![old, node].iter().any(|it| self.table.lock().directory(*it).is_some_and(|it| it.changes > 0)) {
                self.clock.sleep(POLL).await;
            }
        };
        tokio::select! {
            biased;
            _ = ended => {}
            () = is_changing => {}
        }
    }
}

impl Coherence {
    /// The directory that the kernel has under this name.
    pub(crate) fn directory_at(&self, (parent, name): DentryKey<'_>) -> Option<FuseNodeId> {
        self.shared()?.table.lock().dentries.locations.at(&(parent, name.to_vec()))
    }

    /// Tells the peers that `directory` has got a new name. It waits only briefly for an unresponsive one, which makes
    /// its lookup when it continues.
    pub(crate) async fn announce_move(&self, directory: FuseNodeId, (parent, name): DentryKey<'_>) {
        let Some(cache) = self.shared() else { return };
        let Some((parent, generation)) = cache.with_attributes(parent, |cached| cached.identity()) else { return };
        let message = Message::Moved { directory: directory.0, parent, generation, name: name.to_vec() };
        cache.clock.timeout(CALL_MAX, cache.broadcast(&message)).await;
    }
}
