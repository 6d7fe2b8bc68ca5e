//! Makes the checks that the kernel cannot make reliably, because a peer can change an inode after the kernel's lookup.

use std::sync::Arc;

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::Ownership;
use fs_core::types::credentials::CallerCredentials;
use fuse::polled;

use super::cache::KernelCache;

/// The credentials of the thread that sent the running request. Holds the cache if the mount is shared.
#[derive(Debug)]
pub(super) struct RequesterCredentials(pub(super) Option<Arc<KernelCache>>);

impl CallerCredentials for RequesterCredentials {
    fn is_in_group(&self, gid: u32) -> bool {
        polled::process().is_member(gid) || mutant!(KeepSetgid)
    }

    fn may_move(&self, directory: InodeNo, name: &[u8], inode: InodeNo) -> bool {
        let Some(cache) = self.0.as_ref().filter(|_| !mutant!(MoveOutdatedDentry)) else { return true };
        let name = (cache.node_of(directory.get()), name);
        let node = cache.node_of(inode.get());
        cache.table.lock().may_move(polled::thread(), name, node, cache.now())
    }

    fn uid(&self) -> Option<u32> {
        Some(polled::process().caller.uid)
    }

    fn thread(&self) -> Option<u32> {
        Some(polled::thread()).filter(|thread| *thread != 0)
    }

    fn cached_target(&self, directory: InodeNo, name: &[u8]) -> Option<u64> {
        let cache = self.0.as_ref().filter(|_| !mutant!(MoveOutdatedDentry))?;
        let target = cache.table.lock().changing_target((cache.node_of(directory.get()), name))?;
        Some(target.map_or(0, |node| node.0))
    }

    fn may_remove(&self, directory: InodeNo, owners: [Ownership; 2]) -> bool {
        let Some(cache) = self.0.as_ref().filter(|_| !mutant!(TrustStickyCheck)) else { return true };
        let process = polled::process();
        // Only the kernel knows the credentials that apply below overlayfs or on an idmapped mount. Its sticky-bit
        // check has seen the right inode unless a peer has taken the directory's glock since the lookup.
        owners.iter().any(|owner| owner.uid == process.caller.uid || process.counts_as(*owner))
            || !cache.table.lock().is_contended(cache.node_of(directory.get()), cache.now())
    }
}
