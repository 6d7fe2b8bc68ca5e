//! The directory barrier: invalidates the dentries that a peer has changed, before the kernel can use them again.
//!
//! Invalidating a dentry takes the directory's inode lock, which a local request may hold while it waits for a peer. A
//! glock demotion therefore invalidates only the directory's attributes. The kernel refreshes them before it uses a
//! dentry, and that request waits here, holding no glock. A create or an unlink refreshes them once more, with the
//! inode lock held, and so can block the invalidation that it waits for. [`super::blockage`] resolves that.

use std::sync::Arc;

use fs_core::dir::Link;
use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::Attr;
use fuse::{FuseNodeId, Requester};
use futures_util::FutureExt;

use super::blockage::{InvalidationOutcome, Outdated};
use super::checks::BarrierStep;
use super::directory::Dentries;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::glock_history::Ticket;

impl KernelCache {
    /// Returns when the kernel has no dentry in the directory `node` that a completed operation has outdated. `attr`
    /// was read after `ticket` was taken. The reply to a LOOKUP need not wait, because a GETATTR follows it.
    ///
    /// # Errors
    /// Those of reading the directory.
    pub(in super::super) async fn directory_barrier(
        self: &Arc<Self>,
        requester: &Requester,
        fs: &Fs,
        (node, attr): (FuseNodeId, &Attr),
        ticket: Ticket,
        is_lookup: bool,
    ) -> Result<(), FsError> {
        let Some(checker) = self.table.lock().barrier_lock(node) else { return Ok(()) };
        if self.serves_probe(requester) || mutant!(SkipDirectoryBarrier) {
            return Ok(());
        }
        // The check of a LOOKUP could not end here, and the GETATTR after it would have to repeat it.
        if is_lookup && (attr.is_passing || self.running_invalidation(node).is_some()) {
            return Ok(());
        }
        // If a busy peer got the glock back meanwhile, each request of one system call would find new changes.
        let _work = fs.extend_turn(attr.ino);
        let exemption = self.until_exempt(is_lookup).shared();
        let checked = loop {
            let Some(turn) = unless_exempt(exemption.clone(), checker.lock()).await else { break None };
            let (change, _) = self.last_change(node);
            let invalidate = |dentries, expiry| {
                let outdated = Outdated { dentries, expiry, change };
                Box::pin(self.invalidate_dentries(requester, fs, attr.ino, outdated, exemption.clone()))
            };
            let step = self.table.lock().next_step(node, requester.thread, self.now());
            match step {
                None => return Ok(()),
                Some(BarrierStep::Compare(mut suspects)) => {
                    let suspect_count = suspects.len();
                    // Old negative dentries are invalidated unchecked. Comparing them in each barrier would keep taking
                    // the glock from a peer that creates files.
                    let mut changed: Dentries =
                        suspects.extract_if(.., |(_, it)| it.is_old_negative(self.now())).collect();
                    changed.extend(self.changed_dentries(fs, attr.ino, suspects).await?);
                    tracing::debug!(
                        inode = node.0,
                        suspects = suspect_count,
                        outdated = changed.len(),
                        "directory barrier has compared dentries"
                    );
                    // An unchanged dentry must stay: invalidating it would detach mounts below it and break getcwd(3).
                    let outcome = match changed.iter().map(|(_, record)| record.expiry).max() {
                        Some(expiry) => invalidate(changed.clone(), expiry).await?,
                        None => InvalidationOutcome::Done,
                    };
                    match outcome {
                        // A local rename may have moved one of the dentries to another name first. The loop then
                        // repeats.
                        InvalidationOutcome::Done if self.table.lock().drop_records(node, &changed, self.now()) => {
                            break Some(turn);
                        }
                        InvalidationOutcome::Done | InvalidationOutcome::Retry => {}
                        InvalidationOutcome::Pass => break None,
                    }
                }
                Some(BarrierStep::AwaitChange(unapplied)) => {
                    tracing::debug!(
                        inode = node.0,
                        reason = "the kernel has not applied a local change",
                        "directory barrier waits"
                    );
                    // The thread that made the change may need the barrier for its next one, with the inode lock held.
                    drop(turn);
                    match invalidate(Vec::new(), unapplied.expiry).await? {
                        InvalidationOutcome::Done => self.table.lock().note_applied(node, unapplied),
                        InvalidationOutcome::Retry => {}
                        InvalidationOutcome::Pass => break None,
                    }
                }
            }
        };
        let files = self.table.lock().inherited_files(node, checked.is_some());
        if let Some(kernel) = self.kernel() {
            for file in files {
                kernel.invalidate_attributes(file);
            }
        }
        self.repeat_missed_invalidations();
        if self.table.lock().uses_outdated_readdir_cache(node) {
            self.invalidate_readdir_cache(node).await;
        }
        self.table.lock().finish_check(node, (checked.is_some() && !attr.is_passing).then_some(ticket));
        Ok(())
    }

    /// Completes after a moment if the running request need not wait for the barrier, and otherwise never.
    async fn until_exempt(&self, is_lookup: bool) {
        if is_lookup || mutant!(ExemptPathWalk) { self.clock.sleep(POLL).await } else { std::future::pending().await }
    }

    /// Returns the `suspects` that differ from the directory's current entries.
    pub(super) async fn changed_dentries(
        &self,
        fs: &Fs,
        directory: InodeNo,
        suspects: Dentries,
    ) -> Result<Dentries, FsError> {
        let names: Vec<&[u8]> = suspects.iter().map(|(name, _)| &**name).collect();
        let found = if names.is_empty() { Vec::new() } else { fs.links(directory, &names).await? };
        let target = |link: Link| (self.node_of(link.ino.get()), link);
        let compared = suspects.into_iter().zip(found);
        Ok(compared.filter(|((_, record), found)| !record.matches(found.map(target))).map(|(entry, _)| entry).collect())
    }
}

/// Awaits `wait`. Returns `None` if `exemption` completes first.
pub(super) async fn unless_exempt<T>(exemption: impl Future<Output = ()>, wait: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        result = wait => Some(result),
        () = exemption => None,
    }
}
