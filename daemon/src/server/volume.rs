//! Joins the cluster and mounts the volume within the daemon, before it is attached to the kernel.

use std::pin::pin;
use std::sync::Arc;

use block::device::{BlockDevice, DeviceError};
use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions, Replay};
use fs_core::glock::service::{LocalLocks, LockService};
use fs_core::mount::read_superblock;
use fuse_mount::coherence::CacheMode;
use fuse_mount::frontend::FuseFrontend;
use fuse_mount::handlers::IsSuperseded;
use node::admin::{keep_out, not_mounted};
use node::error::MountError;
use node::linux::disk_gone::SysfsEntry;
use node::linux::{self, clock, copies};
use node::runtime::{ClusterHandle, ClusterNode, Frontend, SingleNodeLocks};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::corruption::CorruptionFlag;
use super::plan::{DaemonRole, MountPaths, MountPlan};
use super::settings::apply_time_options;
use crate::error::DaemonError;
use crate::guardian::link::CacheNote;
use crate::system::volume_settings::Change;

/// A volume that can serve requests.
pub(super) struct MountedVolume {
    pub(super) fs: Arc<Fs>,
    /// Accessed through the lease gate.
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) frontend: Arc<FuseFrontend>,
    pub(super) cache_note: Arc<CacheNote>,
    pub(super) mode: CacheMode,
    /// Present if the node is a cluster member.
    pub(super) cluster_node: Option<ClusterNode>,
    /// The lease of a node in single-node mode, or of a read-only node that watches for other nodes without joining.
    pub(super) single_node: Option<SingleNodeLocks>,
    /// Becomes true when this daemon must exit and be replaced, as after an eviction.
    pub(super) lost: Option<watch::Receiver<bool>>,
    pub(super) corruption: Arc<CorruptionFlag>,
    /// Where the options and the volume's settings differ.
    pub(super) warnings: Vec<String>,
}

impl MountedVolume {
    /// Joins and mounts. `stop` interrupts that; a node that has joined by then leaves cleanly.
    pub(super) async fn mount(
        plan: &MountPlan<'_>,
        device: Arc<dyn BlockDevice>,
        cache_note: Arc<CacheNote>,
        stop: impl Future<Output = ()>,
    ) -> Result<Self, DaemonError> {
        let mut stop = pin!(stop);
        let mut fs_options = plan.options.fs.clone();
        let path = &plan.paths.device;
        let is_successor = !matches!(plan.role, DaemonRole::First);
        if is_successor {
            // Programs wait for this daemon.
            fs_options.checksum_restore_limit = std::time::Duration::ZERO;
        }
        let frontend = Arc::new(FuseFrontend::new(Handle::current()).of_mount(
            !fs_options.read_only,
            is_successor,
            plan.role.durable(),
        ));
        let cluster_node = {
            let (end, ended) = watch::channel(false);
            let mut joining = pin!(join(plan, &device, ended, &mut fs_options, Arc::<FuseFrontend>::clone(&frontend)));
            tokio::select! {
                biased;
                cluster_node = &mut joining => cluster_node?,
                () = &mut stop => {
                    end.send_replace(true);
                    return leave_and_fail(joining.await?, DaemonError::Node(MountError::Interrupted)).await;
                }
            }
        };
        let (mode, single_node, lost) = match &cluster_node {
            Some(cluster_node) => {
                let single_node = plan.options.single.then(|| cluster_node.single_node_locks());
                (plan.mode, single_node, (!plan.options.foreground).then(|| cluster_node.lost()))
            }
            None if device.geometry().read_only && fs_options.replay != Replay::Never => {
                let (single_node, has_other_nodes) = linux::watch_for_other_nodes(Arc::clone(&device)).await;
                (CacheMode::Unseen, Some(single_node), Some(has_other_nodes))
            }
            None => (CacheMode::Private, None, None),
        };
        let device = cluster_node.as_ref().map_or(device, ClusterNode::device);
        let cluster = cluster_node.as_ref().map(ClusterNode::cluster_handle);
        // The operator may have changed the settings since the first daemon has applied its options.
        let times = Change::of_options(&plan.options).times;
        let of_times = cluster.as_ref().filter(|_| !is_successor).and_then(|it| apply_time_options(it, times));
        let corruption = Arc::new(CorruptionFlag::new(Arc::clone(&device), fs_options.replay, cluster.clone()));
        let flag = Arc::clone(&corruption);
        let disk = SysfsEntry::of(path);
        let remounts_after = async move |cause: FsError| {
            flag.record(Some(&cause)).await;
            // If the disk is gone, the cause is unreliable, and a new daemon is tried in any case.
            disk.is_some_and(|disk| disk.is_gone()) || is_transient(&cause)
        };
        let reporting = linux::waiting::report_mount(cluster_node.as_ref());
        let mounted = if let Some(cluster_node) = &cluster_node {
            cluster_node.mount(fs_options, stop, remounts_after).await
        } else {
            let locks: Arc<dyn LockService> =
                single_node.clone().map_or(Arc::new(LocalLocks), |single_node| Arc::new(single_node));
            tokio::select! {
                mounted = Fs::mount_with(Arc::clone(&device), fs_options, Arc::new(clock::Clock), locks) => mounted.map(Some),
                () = stop => Ok(None),
            }
        };
        drop(reporting);
        corruption.record_failed_mount(mounted.as_ref().err()).await;
        let fs =
            mounted.map_err(|source| not_mounted(path, source))?.ok_or(DaemonError::Node(MountError::Interrupted))?;
        corruption.warn_if_set().await;
        tokio::spawn(Arc::clone(&corruption).watch(Arc::clone(&fs)));
        let warnings = of_times.into_iter().collect();
        Ok(Self { fs, device, frontend, cache_note, mode, cluster_node, single_node, lost, corruption, warnings })
    }

    pub(super) fn cluster(&self) -> Option<ClusterHandle> {
        self.cluster_node.as_ref().map(ClusterNode::cluster_handle)
    }

    pub(super) fn is_superseded(&self) -> IsSuperseded {
        is_superseded(Arc::clone(&self.fs), self.lost.clone())
    }
}

pub(crate) fn is_superseded(fs: Arc<Fs>, lost: Option<watch::Receiver<bool>>) -> IsSuperseded {
    let has_failed = move || fs.withdrawn().is_some_and(|cause| is_transient(&cause));
    Box::new(move || lost.as_ref().is_some_and(|lost| *lost.borrow() || has_failed()))
}

/// Whether the cause of a withdrawal can end without a repair, so that a new daemon is to be tried.
fn is_transient(cause: &FsError) -> bool {
    let FsError::Device(error) = cause else { return false };
    matches!(&**error, DeviceError::Io { .. })
}

/// Joins the cluster, or with `single` keeps other nodes out. [`keep_out`] may change `fs_options`.
async fn join(
    plan: &MountPlan<'_>,
    device: &Arc<dyn BlockDevice>,
    ended: watch::Receiver<bool>,
    fs_options: &mut MountOptions,
    frontend: Arc<dyn Frontend>,
) -> Result<Option<ClusterNode>, DaemonError> {
    let MountPaths { device: path, target, volume_uuid: volume, .. } = &plan.paths;
    let superblock = read_superblock(&**device).await.map_err(|error| not_mounted(path, error))?;
    if volume.is_some_and(|volume| volume != superblock.uuid) {
        return Err(DaemonError::AnotherVolume { device: path.clone(), target: target.clone() });
    }
    let identity = linux::Identity { ended: Some(ended), ..plan.options.identity.clone().with_device(path) };
    let copies = copies::CopyCheck::before_joining(device, path, frontend.durable(), !fs_options.read_only).await?;
    let cluster_node = if plan.options.single {
        keep_out(device, &identity, fs_options, Some(frontend)).await?
    } else {
        Some(ClusterNode::join(Arc::clone(device), &identity, Some(frontend)).await?)
    };
    if let Some(copies) = copies
        && let Err(error) = copies.after_joining().await
    {
        return leave_and_fail(cluster_node, error.into()).await;
    }
    if let (Some(cluster_node), DaemonRole::Successor(takeover)) = (&cluster_node, plan.role) {
        super::recorder::record_as_member(&cluster_node.cluster_handle(), &takeover.ledger, target).await;
    }
    Ok(cluster_node)
}

/// Leaves the cluster cleanly, and fails the mount.
async fn leave_and_fail<T>(cluster_node: Option<ClusterNode>, error: DaemonError) -> Result<T, DaemonError> {
    if let Some(cluster_node) = cluster_node {
        cluster_node.leave(true).await;
    }
    Err(error)
}
