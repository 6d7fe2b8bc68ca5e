//! Authorises requests, such as a chmod, that the kernel may have checked against an owner that a peer has since
//! changed.

use fs_core::types::attr::Ownership;
use fuse::{Errno, FuseNodeId, Process, Requester};

use super::cached::CachedAttributes;
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::kernel::Action;
use crate::coherence::probes::unless_killed;

impl KernelCache {
    /// The owner against which the kernel checks requests, if that is certain.
    fn owner(&self, node: FuseNodeId) -> Option<Ownership> {
        self.with_attributes(node, |cached| cached.is_owner_exact.then_some(cached.owner)).flatten()
    }

    /// Returns whether the kernel now holds the owner `current`. The probe takes no lock, because the request holds the
    /// inode lock. The kernel may still have checked that request against the previous owner.
    async fn confirm_owner(&self, requester: &Requester, node: FuseNodeId, current: Ownership) -> bool {
        let found = unless_killed(self.probe(requester, node, Action::Nothing)).await;
        let is_current = matches!(found, Ok(Some((found, _))) if found.owner == current);
        let confirm = |cached: &mut CachedAttributes| {
            cached.is_owner_exact |= is_current && cached.owner == current;
            cached.is_owner_exact && cached.owner == current
        };
        self.with_attributes(node, confirm) == Some(true)
    }
}

impl Coherence {
    /// The owner against which the kernel has checked the running request, if that is certain.
    pub(crate) fn checked_owner(&self, node: FuseNodeId) -> Option<Ownership> {
        self.shared()?.owner(node)
    }

    /// Authorises a request that the kernel may have checked against a previous owner. `owner` is the current one.
    pub(crate) async fn check_owner(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        process: Process,
        owner: Ownership,
    ) -> Result<(), Errno> {
        if process.counts_as(owner) {
            return Ok(());
        }
        // Only the kernel knows the credentials that apply below overlayfs or on an idmapped mount. After ESTALE it
        // repeats a path-based call, including the permission check.
        match self.shared() {
            Some(cache) if cache.confirm_owner(requester, node, owner).await => Err(Errno::STALE),
            _ => Err(Errno::PERM),
        }
    }
}
