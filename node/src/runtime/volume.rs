//! Mounts and unmounts the filesystem of a node, starts its handling of demote requests, and stops the node if it
//! withdraws.

use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions};

use super::ClusterNode;
use super::lifecycle::{LifecycleEvent, StopCause};

impl ClusterNode {
    /// Mounts the volume and starts to serve demote requests. The caller starts [`Fs::background`]. If the filesystem
    /// withdraws later, `remounts_after` gets the cause while the disk is still accessible, and the node then stops.
    /// It also gets corruption that makes the mount fail; its result is then ignored.
    ///
    /// Returns `None` if `stop` becomes ready first. Unless it returns a filesystem, the node has left the cluster.
    ///
    /// # Errors
    /// As [`Fs::mount`].
    pub async fn mount<F: Future<Output = bool> + Send>(
        &self,
        options: MountOptions,
        stop: impl Future<Output = ()>,
        remounts_after: impl FnOnce(FsError) -> F + Send + 'static,
    ) -> Result<Option<Arc<Fs>>, FsError> {
        let locks = if self.core.is_single_node { Arc::new(self.single_node_locks()) } else { self.locks() };
        let mut mounting = Fs::mount_with(self.device(), options, self.core.clock.env(), locks);
        let mounted = tokio::select! {
            biased;
            mounted = &mut mounting => mounted.map(Some),
            () = stop => {
                // With the gate closed the mount fails soon. A dropped write could overtake the recovery.
                self.core.handle(&self.member, LifecycleEvent::Failed(StopCause::Abandoned));
                drop(mounting.await);
                Ok(None)
            }
        };
        match &mounted {
            Ok(Some(fs)) if fs.is_shared() => self.serve(Arc::clone(fs), remounts_after),
            Ok(Some(_)) => {}
            Err(cause @ FsError::Corrupt { .. }) => {
                remounts_after(cause.clone()).await;
                self.depart(false).await;
            }
            // In the other cases the journal may have been written.
            failed => self.depart(matches!(failed, Err(FsError::NotMountable(_)))).await,
        }
        mounted
    }

    fn serve<F: Future<Output = bool> + Send>(
        &self,
        fs: Arc<Fs>,
        remounts_after: impl FnOnce(FsError) -> F + Send + 'static,
    ) {
        self.core.fs.set(Arc::downgrade(&fs)).ok();
        self.core.clock.spawn_boxed(Arc::clone(&fs).share());
        let member = self.member.clone();
        let core = Arc::clone(&self.core);
        self.core.clock.spawn(async move {
            tokio::select! {
                biased;
                () = core.until_left() => return,
                () = fs.until_withdrawn() => {}
            }
            let remounts = remounts_after(fs.withdrawn().unwrap_or(FsError::Withdrawn)).await;
            core.handle(&member, LifecycleEvent::Failed(StopCause::Withdrawn { remounts }));
        });
    }
}

/// Writes everything back, closes the journal and demotes all glocks. [`ClusterNode::leave`] must follow, with `clean`
/// set if this has succeeded.
///
/// # Errors
/// The cause of a withdrawal, or as [`Fs::unmount`].
pub async fn unmount(fs: &Fs, node: Option<&ClusterNode>) -> Result<(), FsError> {
    if let Some(node) = node {
        // After a forced unmount, processes may still use the frontend's caches.
        node.core.frontend.drain().await;
    }
    let unmounted = fs.unmount().await;
    fs.withdrawn().map_or(unmounted, Err)
}
