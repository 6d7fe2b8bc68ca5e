//! Mounts a volume, serves its peers, and unmounts it.

use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;

use block::device::BlockDevice;
use futures_util::FutureExt;
use futures_util::future::{Either, join3, select};
use tokio::sync::watch;

use super::{Fs, MountOptions, OpFuture, shipping};
use crate::error::FsError;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{LocalLocks, LockService};
use crate::mount;
use crate::peers::{demote, node_glock};
use crate::types::env::Env;
use crate::types::fast::boxed;

impl Fs {
    /// Mounts the volume on `device` in single-node mode.
    ///
    /// # Errors
    /// `NotMountable` with a reason; `Corrupt`, `Device`.
    pub fn mount(
        device: Arc<dyn BlockDevice>,
        options: MountOptions,
        env: Arc<dyn Env>,
    ) -> OpFuture<'static, Arc<Self>> {
        boxed(move || async move { Self::mount_with(device, options, env, Arc::new(LocalLocks)).await })
    }

    /// As [`Fs::mount`], with glocks from `locks`.
    ///
    /// # Errors
    /// As [`Fs::mount`].
    pub fn mount_with(
        device: Arc<dyn BlockDevice>,
        options: MountOptions,
        env: Arc<dyn Env>,
        locks: Arc<dyn LockService>,
    ) -> OpFuture<'static, Arc<Self>> {
        boxed(move || async move {
            Ok(Arc::new(Self {
                shipping: shipping::Shipping::new(env.now()),
                volume: mount::mount(device, options, env, locks).await?,
                stopped: watch::Sender::new(false),
                background_running: tokio::sync::Mutex::default(),
                stop_demoting: tokio::sync::Notify::new(),
                copying: tokio::sync::RwLock::default(),
                clears_mark: tokio::sync::Mutex::default(),
                scratch_directories: parking_lot::Mutex::default(),
            }))
        })
    }

    /// Serves the demote requests and calls of peers until the volume is unmounted. The host spawns it once, if the
    /// volume is shared.
    pub fn share(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        boxed(move || async move {
            let share = async {
                let serve = pin!(demote::serve(&self.volume, self.stop_demoting.notified()));
                let flushes = self.volume.journal.serve_detached_flushes();
                let others = pin!(join3(node_glock::reacquire(&self.volume), self.serve_calls(), flushes));
                if let Either::Right((_, serve)) = select(serve, others).await {
                    serve.await;
                }
                if let Some(channel) = self.volume.glocks.service.calls() {
                    channel.stop_serving();
                }
            };
            if AssertUnwindSafe(share).catch_unwind().await.is_err() {
                // Peers would wait indefinitely for their locks. After a withdrawal they recover this node and
                // continue.
                self.volume.disk.health.withdraw(&FsError::Bug("the glock demotion task panicked"));
            }
        })
    }

    /// Writes everything to the disk and leaves the journal clean. No operation may follow. Idempotent.
    ///
    /// # Errors
    /// Device errors, `Corrupt`, `Withdrawn`: the journal then stays dirty, for the next mount to replay.
    pub fn unmount(&self) -> OpFuture<'_, ()> {
        boxed(move || async move {
            if self.seal_if_frozen_elsewhere().await {
                // The freeze has written everything and closed the journal. Orphans are left to the other nodes.
                self.checked(Ok(())).await?;
                self.release_glocks().await;
                return Ok(());
            }
            self.end_freezing();
            self.stopped.send_replace(true);
            if self.is_shared() && !self.volume.is_read_only() {
                // Commits first, because the remaining steps can wait for peers until those evict this node. If the
                // commit fails, those steps report the error.
                self.handle_error(&self.commit().await);
            }
            // Administrative commands are not kernel requests, so the host has not waited for them.
            drop(self.copying.write().await);
            self.volume.gate.wait_for_changes().await;
            // Background work that continued after the glocks are demoted would acquire one and never demote it.
            let _background = self.background_running.lock().await;
            let _settling = self.volume.settling.lock().await;
            let unmounted = mount::unmount(&self.volume).await;
            // A read-only mount has nothing left to write, so it needs no valid lease to unmount.
            if self.volume.is_read_only() {
                self.handle_error(&unmounted);
                unmounted?;
            } else {
                self.checked(unmounted).await?;
            }
            self.release_glocks().await;
            Ok(())
        })
    }

    /// The last step of an unmount.
    async fn release_glocks(&self) {
        Box::pin(self.release_in_use_mark()).await;
        let recall = self.volume.glocks.recall_all_delegations();
        // If a failed peer blocks a recall, the node keeps that directory's glock until it leaves the cluster.
        with_lock_timeout(&self.volume.env, mount::clean::LOCK_TIMEOUT, recall).await.ok();
        self.stop_demoting.notify_one();
        self.volume.glocks.demote_all();
    }

    /// If a peer has frozen the volume, closes the freeze barrier permanently: this node then makes no further change,
    /// even after the thaw. Returns whether the barrier is closed in this way.
    async fn seal_if_frozen_elsewhere(&self) -> bool {
        if self.volume.gate.is_sealed() || !*self.volume.frozen_elsewhere.borrow() {
            return self.volume.gate.is_sealed();
        }
        self.stopped.send_replace(true);
        drop(self.copying.write().await);
        let _background = self.background_running.lock().await;
        let _settling = self.volume.settling.lock().await;
        *self.volume.frozen_elsewhere.borrow() && self.volume.gate.seal()
    }

    /// Ready when the volume is about to be unmounted.
    pub fn until_unmounting(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let mut stopped = self.stopped.subscribe();
        // This cannot fail: the sender exists as long as `self`.
        Box::pin(async move { _ = stopped.wait_for(|stopped| *stopped).await })
    }

    /// Ready when this node has withdrawn.
    pub async fn until_withdrawn(&self) {
        self.volume.disk.health.until_withdrawn().await;
    }

    /// The error that made this node withdraw, if it has.
    pub fn withdrawn(&self) -> Option<FsError> {
        self.volume.disk.health.cause().cloned()
    }
}
