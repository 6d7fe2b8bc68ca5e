//! Moves the dentry of a directory that a peer has renamed.
//!
//! getcwd(3) and `..` follow the kernel's dentries without a request. A lookup of the new name moves the dentry, so
//! each node that has the directory cached makes one. The rename waits for that, for up to [`CALL_MAX`].

use std::sync::Arc;

use fuse::FuseNodeId;

use super::state::DentryKey;
use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::size::Message;
use crate::coherence::timeouts::CALL_MAX;

/// The lookup fails while a local rename holds the kernel's rename lock. It is repeated each [`POLL`].
const LOOKUPS_MAX: u32 = 1000;

impl KernelCache {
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
            for _ in 0..LOOKUPS_MAX {
                let Some(kernel) = cache.kernel() else { break };
                if cache.while_serving(kernel.look_up((node, parent, generation), name.clone())).await != Some(false) {
                    break;
                }
                cache.clock.sleep(POLL).await;
            }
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
