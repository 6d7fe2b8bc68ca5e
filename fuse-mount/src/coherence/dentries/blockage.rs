//! Invalidates dentries for the directory barrier, and lets requests pass while that cannot get the directory's inode
//! lock.
//!
//! The holder of that lock may wait for a peer, or for this barrier. A request passes once no outdated dentry is
//! usable: the kernel has applied the earlier replies ([`super::appliers`]), and [`super::forced`] lookups have expired
//! or dropped each such dentry. The directory stays unchecked until the invalidation has ended.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fuse::{FuseNodeId, NO_NAME, Requester};
use futures_util::FutureExt;
use parking_lot::Mutex;

use super::barrier::unless_exempt;
use super::directory::{Dentries, Invalidation};
use crate::coherence::cache::KernelCache;
use crate::coherence::glock_history::Ticket;
use crate::coherence::kernel::Kernel;
use crate::coherence::timeouts::{CacheTime, GRACE, TIMEOUT_MAX};

/// An invalidation counts as blocked when it has made no progress for this long.
const BLOCKED_AFTER: Duration = Duration::from_millis(5);
const FORCE_AGAIN_AFTER: Duration = Duration::from_millis(50);
/// How long a request waits before it fails, if forced lookups do not work. No short timeout lasts longer.
const BLOCKED_MAX: Duration = TIMEOUT_MAX.saturating_add(GRACE);
/// An invalidation records its progress after this many dentries.
const INVALIDATED_AT_ONCE: usize = 8;

/// How the wait for an invalidation has ended.
pub(super) enum InvalidationOutcome {
    /// The kernel no longer uses the dentries.
    Done,
    /// An earlier invalidation has ended, and this one was not sent.
    Retry,
    /// The invalidation is still blocked, but the running request cannot reach an outdated dentry.
    Pass,
}

/// The dentries that a barrier invalidates.
pub(super) struct Outdated {
    /// Without any, the invalidation only waits for the inode lock.
    pub(super) dentries: Dentries,
    /// When their timeouts end.
    pub(super) expiry: CacheTime,
    /// The last local change of the directory before they were selected.
    pub(super) change: Option<Ticket>,
}

impl KernelCache {
    /// Invalidates the `outdated` dentries of `directory`.
    ///
    /// # Errors
    /// Those of reading the directory. `Stale` if only an error can make the holder release the inode lock.
    pub(super) async fn invalidate_dentries(
        self: &Arc<Self>,
        requester: &Requester,
        fs: &Fs,
        directory: InodeNo,
        outdated: Outdated,
        exemption: impl Future<Output = ()>,
    ) -> Result<InvalidationOutcome, FsError> {
        let Some(kernel) = self.kernel() else { return Ok(InvalidationOutcome::Done) };
        let node = self.node_of(directory.get());
        let earlier = self.running_invalidation(node);
        let is_own = earlier.is_none();
        let invalidation = earlier.unwrap_or_else(|| self.start_invalidation(node, outdated.dentries.clone()));
        let limit = (outdated.expiry + GRACE).saturating_sub(self.now());
        let ended = self.clock.timeout(limit, self.while_serving(invalidation.ended.clone()));
        let mut wait = pin!(unless_exempt(exemption, ended).map(|ended| match ended {
            None | Some(Some(None)) => InvalidationOutcome::Pass,
            Some(Some(Some(()))) if !is_own => InvalidationOutcome::Retry,
            Some(None) if limit >= GRACE => {
                tracing::info!(
                    inode = node.0,
                    "lookups waited for cached names to expire, because a local call held the directory"
                );
                InvalidationOutcome::Done
            }
            Some(_) => InvalidationOutcome::Done,
        }));
        // Each request has its own deadline, so that the kernel's one retry after ESTALE waits again.
        let deadline = self.now() + BLOCKED_MAX;
        let mut pause = Duration::ZERO;
        loop {
            if let Some(outcome) = self.clock.timeout(pause, &mut wait).await {
                return Ok(outcome);
            }
            let progressed_at = *invalidation.progressed_at.lock();
            pause = (progressed_at + BLOCKED_AFTER).saturating_sub(self.now());
            if !pause.is_zero() {
                continue;
            }
            tracing::debug!(
                inode = node.0,
                reason = "a local call holds the directory",
                "dentry invalidation is blocked"
            );
            let (change, is_changing) = self.last_change(node);
            // Another comparison could wait for a whole turn of the peer.
            let known = Some(&outdated.dentries).filter(|it| !it.is_empty() && outdated.change == change);
            let changed = self.usable_changed_dentries(fs, directory, known).await?;
            let is_unchanged = || self.last_change(node).0 == change;
            let is_blocked = || is_unchanged() && *invalidation.progressed_at.lock() == progressed_at;
            let force = async {
                let Some(changed) = changed else { return false };
                self.await_appliers(kernel, node).await;
                self.force_lookups(requester, kernel, node, &changed, change, is_blocked).await
            };
            tokio::select! {
                biased;
                outcome = &mut wait => return Ok(outcome),
                are_unusable = force => if are_unusable && is_unchanged() {
                    tracing::debug!(inode = node.0, reason = "no stale dentry is usable", "directory barrier passed");
                    return Ok(InvalidationOutcome::Pass);
                },
            }
            if !is_changing && is_blocked() && self.now() >= deadline {
                tracing::warn!(
                    inode = node.0,
                    "cannot drop the cached names of a locked directory; a call is repeated or fails with ESTALE. Keep \
                     the mount point visible to the daemon, and give the daemon CAP_DAC_READ_SEARCH"
                );
                return Err(FsError::Stale);
            }
            pause = FORCE_AGAIN_AFTER;
        }
    }

    /// The dentries that need a forced lookup. `known` is the result of a comparison that is still valid.
    ///
    /// `None`: no lookup may be forced, because a subdirectory or symlink of the local change in progress differs from
    /// its record. That change may itself have moved the directory, whose mounts must stay.
    async fn usable_changed_dentries(
        &self,
        fs: &Fs,
        directory: InodeNo,
        known: Option<&Dentries>,
    ) -> Result<Option<Dentries>, FsError> {
        let node = self.node_of(directory.get());
        let [mut suspects, changing] = {
            let table = self.table.lock();
            [table.suspects(node, self.now()), table.changing_records(node)]
        };
        suspects.retain(|(_, record)| record.is_usable);
        let mut changed = Vec::new();
        if let Some(known) = known {
            let names: HashSet<_> = known.iter().map(|(name, _)| name).collect();
            suspects.retain(|(name, _)| names.contains(name));
            // Old negative dentries remain, because the barrier has not compared them.
            changed.extend(suspects.extract_if(.., |(_, record)| !record.is_old_negative(self.now())));
        }
        changed.extend(self.changed_dentries(fs, directory, suspects).await?);
        let changing = self.changed_dentries(fs, directory, changing).await?;
        let may_force = changing.iter().all(|(_, record)| !record.is_path()) && !mutant!(SkipForcedLookups);
        changed.extend(changing.into_iter().filter(|(_, record)| record.is_usable));
        Ok(may_force.then_some(changed))
    }

    pub(super) fn running_invalidation(&self, node: FuseNodeId) -> Option<Invalidation> {
        self.table.lock().directory(node)?.invalidation.clone().filter(|it| it.ended.peek().is_none())
    }

    /// Starts a task that invalidates `dentries`, and that outlives the running request.
    fn start_invalidation(self: &Arc<Self>, node: FuseNodeId, dentries: Dentries) -> Invalidation {
        let progressed_at = Arc::new(Mutex::new(self.now()));
        let (end, ended) = tokio::sync::oneshot::channel::<()>();
        let invalidation =
            Invalidation { ended: ended.map(drop).boxed().shared(), progressed_at: Arc::clone(&progressed_at) };
        if let Some(directory) = self.table.lock().directory_mut(node) {
            directory.invalidation = Some(invalidation.clone());
        }
        let cache = Arc::clone(self);
        let ended = invalidation.ended.clone();
        self.clock.spawn(async move {
            if let Some(kernel) = cache.kernel() {
                cache.send_invalidations(kernel, node, &dentries, &progressed_at).await;
            }
            drop(end);
            ended.await;
        });
        invalidation
    }

    async fn send_invalidations(
        &self,
        kernel: &dyn Kernel,
        node: FuseNodeId,
        dentries: &Dentries,
        progressed_at: &Mutex<CacheTime>,
    ) {
        if dentries.is_empty() {
            // No directory has an entry of this name, so the notification only waits for the inode lock.
            kernel.invalidate_entries(node, vec![NO_NAME.into()]).await;
        }
        for batch in dentries.chunks(INVALIDATED_AT_ONCE) {
            let (change, _) = self.last_change(node);
            let names = batch.iter().map(|(name, _)| name.clone()).collect();
            if self.while_serving(kernel.invalidate_entries(node, names)).await.is_none() {
                return;
            }
            self.table.lock().note_unusable(node, batch, change);
            *progressed_at.lock() = self.now();
        }
    }
}
