//! The directory barrier: invalidates the dentries that a peer has changed, before the kernel can use them again.
//!
//! Invalidating a dentry takes the directory's inode lock, which a local request may hold while it waits for a peer. A
//! demotion therefore invalidates only the directory's attributes. The kernel refreshes them before it uses a dentry,
//! and that request waits here, holding no glock.

use std::time::{Duration, Instant};

use fs_core::addr::InodeNo;
use fs_core::attr::Attr;
use fs_core::error::FsError;
use fs_core::fs::Fs;

use super::cache::KernelCache;
use super::metadata::{Step, Ticket};
use super::mutant::Mutant;
use crate::kernel::{NO_NAME, NodeId, Notifier, requester};

/// The requester may itself hold the inode lock. It then waits until the dentries have expired, plus this allowance for
/// the delay with which the kernel started their timeouts.
const EXPIRY_SLACK: Duration = Duration::from_millis(250);
/// The wait for dentries that have expired already.
const WAIT_MIN: Duration = Duration::from_millis(50);

impl KernelCache {
    /// Returns when the kernel has no dentry in `node` that a completed operation has outdated. `attr` was read after
    /// `ticket`.
    ///
    /// # Errors
    /// Those of reading the directory.
    pub(super) async fn directory_barrier(
        &self,
        fs: &Fs,
        (node, attr): (NodeId, &Attr),
        ticket: Ticket,
    ) -> Result<(), FsError> {
        let Some(checker) = self.metadata.lock().checker(node) else { return Ok(()) };
        if self.inodes.serves_probe() || Mutant::SkipDirectoryBarrier.is_enabled() {
            return Ok(());
        }
        let (_turn, suspects) = loop {
            let turn = checker.lock().await;
            let step = self.metadata.lock().next_step(node, requester::thread(), Instant::now());
            match step {
                None => return Ok(()),
                Some(Step::Compare(suspects)) => break (turn, suspects),
                Some(Step::AwaitChange(change)) => {
                    // The thread that made the change may need the barrier for its next one, with the inode lock held.
                    drop(turn);
                    // No directory has this name, so the notification only passes through the inode lock.
                    self.notify_until(change.expiry, move |kernel| _ = kernel.invalidate_entry(node, &NO_NAME)).await;
                    self.metadata.lock().applied(node, change);
                }
            }
        };
        let names: Vec<&[u8]> = suspects.iter().map(|(name, _)| &**name).collect();
        let found = if names.is_empty() { Vec::new() } else { fs.resolve(attr.ino, &names).await? };
        let target = |ino: Option<InodeNo>| ino.map(|ino| self.node_of(ino.get()));
        let compared = suspects.into_iter().zip(found);
        let changed: Vec<_> =
            compared.filter(|((_, record), found)| record.target != target(*found)).map(|(entry, _)| entry).collect();
        if let Some(expiry) = changed.iter().map(|(_, record)| record.expiry).max() {
            // An unchanged dentry must stay: invalidating it would detach mounts below it and break getcwd(3).
            let names: Vec<_> = changed.iter().map(|(name, _)| name.clone()).collect();
            let invalidate =
                move |kernel: &Notifier| names.iter().for_each(|name| _ = kernel.invalidate_entry(node, name));
            self.notify_until(expiry, invalidate).await;
        }
        if self.metadata.lock().has_outdated_listing_in_use(node) {
            self.invalidate_listing(node).await;
        }
        self.metadata.lock().finish_check(node, &changed, (!attr.is_passing).then_some(ticket), Instant::now());
        Ok(())
    }

    /// Sends notifications, and waits until they have returned or the dentries that end at `expiry` have expired.
    async fn notify_until(&self, expiry: Instant, notify: impl FnOnce(&Notifier) + Send + 'static) {
        let Some(kernel) = self.notifier().cloned() else { return };
        let deadline = (expiry + EXPIRY_SLACK).max(Instant::now() + WAIT_MIN);
        let sent = tokio::task::spawn_blocking(move || notify(&kernel));
        if tokio::time::timeout_at(deadline.into(), sent).await.is_err() {
            tracing::debug!("a local operation blocked the invalidation of dentries until they expired");
        }
    }

    /// Drops the kernel's cached listing of `node`.
    pub(super) async fn invalidate_listing(&self, node: NodeId) {
        if let Some(kernel) = self.notifier().cloned().filter(|_| !Mutant::KeepListing.is_enabled()) {
            tokio::task::spawn_blocking(move || kernel.invalidate_pages(node, 0, 0)).await.ok();
        }
    }
}
