//! Drops outdated dentries when the directory barrier's invalidation cannot get the directory's inode lock.
//!
//! The holder of that lock may wait for a peer, or for this barrier. A *forced lookup* drops a dentry without the lock:
//! the daemon looks the name up through its own mount, and fails the GETATTR of the permission check with ESTALE. The
//! kernel repeats the call and now revalidates the dentry whatever its timeout. The daemon fails that too, so the
//! kernel drops the dentry, and only then takes the lock.
//!
//! Requests then pass the barrier. The directory stays unchecked until the invalidation has ended.
//!
//! The number of forced lookups is limited. The daemon therefore limits a directory's negative dentries, and has the
//! kernel evict the inodes of positive ones if too many have changed. That needs no lock either.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fs_core::addr::InodeNo;
use fs_core::error::FsError;
use fs_core::fs::Fs;
use futures_util::FutureExt;
use futures_util::future::{Shared, join_all};

use super::barrier::unless_exempt;
use super::directory::{Blockage, Dentries, ForcedLookups};
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::glock_history::Ticket;
use crate::coherence::kernel::{Action, Kernel, KernelCall};
use crate::coherence::timeouts::{CacheTime, GRACE, TIMEOUT_MAX};
use crate::kernel::FuseNodeId;

const BLOCKED_AFTER: Duration = Duration::from_millis(5);
const FORCE_AGAIN_AFTER: Duration = Duration::from_millis(50);
/// How long a request waits for a blocked invalidation before it fails. No short timeout lasts longer.
const BLOCKED_MAX: Duration = TIMEOUT_MAX.saturating_add(GRACE);
/// Limits the forced lookups, each of which occupies a thread until the inode lock is free.
const FORCED_MAX: usize = 512;
/// Limits the negative dentries of a directory. The remaining forced lookups are for inodes that are in use.
pub(super) const NEGATIVE_MAX: usize = FORCED_MAX / 4 * 3;
const FORCED_AT_ONCE: usize = 16;

/// How the wait for an invalidation has ended.
pub(super) enum InvalidationOutcome {
    /// The kernel no longer uses the dentries.
    Done,
    /// An earlier invalidation has ended, and this one was not sent.
    Retry,
    /// The invalidation is still blocked, but the running request cannot reach an outdated dentry.
    Pass,
}

impl KernelCache {
    /// Invalidates the dentries `names` in `directory`. Their timeouts end at `expiry`.
    ///
    /// # Errors
    /// Those of reading the directory. `Stale` if only an error can make the holder release the inode lock.
    pub(super) async fn invalidate_dentries(
        &self,
        fs: &Fs,
        directory: InodeNo,
        (names, expiry): (Vec<Box<[u8]>>, CacheTime),
        exemption: impl Future<Output = ()>,
    ) -> Result<InvalidationOutcome, FsError> {
        let Some(kernel) = self.kernel() else { return Ok(InvalidationOutcome::Done) };
        let node = self.node_of(directory.get());
        let earlier = self.blockage(node);
        let ended =
            earlier.as_ref().map_or_else(|| kernel.invalidate_entries(node, names).shared(), |it| it.ended.clone());
        let is_own = earlier.is_none();
        let limit = (expiry + GRACE).saturating_sub(self.now());
        let mut wait =
            pin!(unless_exempt(exemption, self.clock.timeout(limit, self.while_serving(ended.clone()))).map(|ended| {
                match ended {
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
                }
            }));
        if is_own && let Some(outcome) = self.clock.timeout(BLOCKED_AFTER, &mut wait).await {
            return Ok(outcome);
        }
        let blockage = earlier.or_else(|| self.blockage(node)).unwrap_or_else(|| self.begin_blockage(node, ended));
        // Each request has its own deadline, so that the kernel's one retry after ESTALE waits again.
        let deadline = self.now() + BLOCKED_MAX;
        loop {
            let (change, is_changing) = self.last_change(node);
            let [suspects, changing] = {
                let table = self.table.lock();
                [table.suspects(node, self.now()), table.changing_records(node)]
            };
            let mut changed = self.changed_dentries(fs, directory, suspects).await?;
            let changing = self.changed_dentries(fs, directory, changing).await?;
            // Force no lookup while a subdirectory or symlink of the local change differs from its record. That change
            // may itself have moved the directory, whose mounts must stay.
            let may_force = changing.iter().all(|(_, record)| !record.is_path) && !mutant!(SkipForcedLookups);
            changed.extend(changing);
            let force = async { may_force && self.force_lookups(kernel, node, &blockage, (changed, change)).await };
            tokio::select! {
                biased;
                outcome = &mut wait => return Ok(outcome),
                are_gone = force => if are_gone && self.last_change(node).0 == change {
                    return Ok(InvalidationOutcome::Pass);
                },
            }
            if !is_changing && self.last_change(node).0 == change && self.now() >= deadline {
                tracing::warn!(
                    inode = node.0,
                    "cannot drop the cached names of a locked directory; a call is repeated or fails with ESTALE. Keep \
                     the mount point visible to the daemon, and give the daemon CAP_DAC_READ_SEARCH"
                );
                return Err(FsError::Stale);
            }
            if let Some(outcome) = self.clock.timeout(FORCE_AGAIN_AFTER, &mut wait).await {
                return Ok(outcome);
            }
        }
    }

    fn blockage(&self, node: FuseNodeId) -> Option<Arc<Blockage>> {
        self.table.lock().directory_mut(node)?.blockage.upgrade().filter(|blockage| blockage.ended.peek().is_none())
    }

    fn begin_blockage(&self, node: FuseNodeId, ended: Shared<KernelCall<()>>) -> Arc<Blockage> {
        let blockage = Arc::new(Blockage { ended, forced: tokio::sync::Mutex::default() });
        if let Some(it) = self.table.lock().directory_mut(node) {
            it.blockage = Arc::downgrade(&blockage);
        }
        let kept = Arc::clone(&blockage);
        self.clock.spawn(async move { kept.ended.clone().await });
        blockage
    }

    /// When a local change last began or ended, and whether one is in progress.
    fn last_change(&self, node: FuseNodeId) -> (Option<Ticket>, bool) {
        let mut table = self.table.lock();
        table.directory_mut(node).map_or((None, false), |it| (it.changed.map(|(ticket, _)| ticket), it.changes > 0))
    }

    /// Drops the dentries in `changed`, which were compared after the local change `change`. Returns whether the kernel
    /// has none of them left.
    async fn force_lookups(
        &self,
        kernel: &dyn Kernel,
        node: FuseNodeId,
        blockage: &Blockage,
        (mut changed, change): (Dentries, Option<Ticket>),
    ) -> bool {
        let mut forced = blockage.forced.lock().await;
        if changed.len() > FORCED_MAX {
            kernel.prune(changed.iter().filter_map(|(_, record)| record.target).collect());
            return false;
        }
        self.await_appliers(kernel, node).await;
        if forced.since != change {
            *forced = ForcedLookups { since: change, names: HashSet::new() };
        }
        changed.retain(|(name, _)| !forced.names.contains(name));
        for batch in changed.chunks(FORCED_AT_ONCE) {
            if self.last_change(node).0 != change {
                return false;
            }
            let force = |name: &[u8]| {
                let probe = self.new_probe(0, node, Action::Nothing, Some(name.into()));
                probe.map_or_else(|| std::future::ready(false).boxed(), |probe| kernel.force_lookup(probe))
            };
            let lookups: Vec<_> = batch.iter().map(|(name, _)| force(name)).collect();
            let Some(results) = self.while_serving(join_all(lookups)).await else { return true };
            forced
                .names
                .extend(batch.iter().zip(&results).filter(|(_, is_gone)| **is_gone).map(|(it, _)| it.0.clone()));
            if results.contains(&false) {
                return false;
            }
        }
        true
    }

    /// Waits until the kernel has applied the earlier replies, so that none can add a dentry after its forced lookup.
    async fn await_appliers(&self, kernel: &dyn Kernel, node: FuseNodeId) {
        let found = self.table.lock().directory_mut(node).map(|it| (it.appliers.clone(), Arc::downgrade(&it.unsent)));
        let (appliers, unsent) = found.unwrap_or_default();
        for applier @ (thread, at) in appliers {
            let is_pending = || self.table.lock().directory_mut(node).is_some_and(|it| it.appliers.contains(&applier));
            while is_pending()
                && self.now() < at + if thread == 0 { GRACE } else { BLOCKED_MAX }
                && !(thread != 0 && unsent.strong_count() <= 1 && kernel.has_applied_reply(thread).await)
            {
                self.clock.sleep(POLL * 5).await;
            }
            if let Some(directory) = self.table.lock().directory_mut(node) {
                directory.appliers.retain(|other| *other != applier);
            }
        }
    }

    /// Counts the running GETATTR if it is a forced lookup's permission check of its directory. Returns true for the
    /// first one, which must fail with ESTALE.
    pub(in super::super) fn restarts_forced_lookup(&self, node: FuseNodeId) -> bool {
        let probe = self.running_probe().filter(|probe| probe.name.is_some() && probe.node == node);
        probe.is_some_and(|probe| probe.checks.fetch_add(1, Ordering::SeqCst) == 0)
    }

    pub(in super::super) fn serves_forced_lookup(&self) -> bool {
        self.running_probe().is_some_and(|probe| probe.is_revalidating())
    }
}
