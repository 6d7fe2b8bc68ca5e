//! Joins the cluster and mounts the volume within the daemon, before it is attached to the kernel.

use std::pin::pin;
use std::sync::Arc;

use block::device::{BlockDevice, DeviceError};
use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions, Replay};
use fs_core::glock::service::{LocalLocks, LockService};
use fs_core::mount::read_superblock;
use node::admin::{keep_out, not_mounted};
use node::linux::disk_gone::Listed;
use node::linux::{self, clock, copies};
use node::runtime::{Alone, Host, Neighbourhood, Sharing};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::corruption::Flag;
use super::plan::{Places, Plan, Role};
use crate::coherence::Mode;
use crate::error::MountError;
use crate::guardian::link::CacheNote;
use crate::handlers::IsSuperseded;
use crate::kernel_host::KernelHost;

/// A volume that can serve requests.
pub(super) struct Volume {
    pub(super) fs: Arc<Fs>,
    /// Accessed through the lease gate.
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) host: Arc<KernelHost>,
    pub(super) note: Arc<CacheNote>,
    pub(super) mode: Mode,
    /// Present if the node is a cluster member.
    pub(super) sharing: Option<Sharing>,
    /// The lease of a node in single-node mode, or of a read-only node that watches for other nodes without joining.
    pub(super) alone: Option<Alone>,
    /// Becomes true when this daemon must exit and be replaced, as after an eviction.
    pub(super) lost: Option<watch::Receiver<bool>>,
    pub(super) corruption: Arc<Flag>,
}

impl Volume {
    /// Joins and mounts. `stop` interrupts that; a node that has joined by then leaves cleanly.
    pub(super) async fn mount(
        plan: &Plan<'_>,
        device: Arc<dyn BlockDevice>,
        note: Arc<CacheNote>,
        stop: impl Future<Output = ()>,
    ) -> Result<Self, MountError> {
        let (mut stop, mut how, path) = (pin!(stop), plan.options.fs.clone(), &plan.places.device);
        let is_successor = !matches!(plan.role, Role::First);
        let host =
            Arc::new(KernelHost::new(Handle::current()).of_mount(!how.read_only, is_successor, plan.role.durable()));
        let sharing = {
            let (end, ended) = watch::channel(false);
            let mut joining = pin!(join(plan, &device, ended, &mut how, Arc::<KernelHost>::clone(&host)));
            tokio::select! {
                biased;
                sharing = &mut joining => sharing?,
                () = &mut stop => {
                    end.send_replace(true);
                    return refuse(joining.await?, MountError::Interrupted).await;
                }
            }
        };
        let (mode, alone, lost) = match &sharing {
            Some(sharing) => {
                let alone = plan.options.single.then(|| sharing.has_alone());
                (plan.mode, alone, (!plan.options.foreground).then(|| sharing.lost()))
            }
            None if device.geometry().read_only && how.replay != Replay::Never => {
                let (alone, others) = linux::others_come(Arc::clone(&device)).await;
                (Mode::Unseen, Some(alone), Some(others))
            }
            None => (Mode::Private, None, None),
        };
        let device = sharing.as_ref().map_or(device, Sharing::device);
        let corruption =
            Arc::new(Flag::new(Arc::clone(&device), how.replay, sharing.as_ref().map(Sharing::neighbourhood)));
        let (flag, disk) = (Arc::clone(&corruption), Listed::of(path));
        let remounts_after = async move |cause: FsError| {
            flag.record(Some(&cause)).await;
            // If the disk is gone, the cause is unreliable, and a new daemon is tried in any case.
            disk.is_some_and(|disk| disk.is_gone()) || may_pass(&cause)
        };
        let reporting = linux::waiting::report_mount(sharing.as_ref());
        let mounted = if let Some(sharing) = &sharing {
            sharing.mount(how, stop, remounts_after).await
        } else {
            let locks: Arc<dyn LockService> = alone.clone().map_or(Arc::new(LocalLocks), |alone| Arc::new(alone));
            tokio::select! {
                mounted = Fs::mount_with(Arc::clone(&device), how, Arc::new(clock::Clock), locks) => mounted.map(Some),
                () = stop => Ok(None),
            }
        };
        drop(reporting);
        corruption.record_failed_mount(mounted.as_ref().err()).await;
        let fs = mounted.map_err(|source| not_mounted(path, source))?.ok_or(MountError::Interrupted)?;
        corruption.warn_if_set().await;
        tokio::spawn(Arc::clone(&corruption).watch(Arc::clone(&fs)));
        Ok(Self { fs, device, host, note, mode, sharing, alone, lost, corruption })
    }

    pub(super) fn nodes(&self) -> Option<Neighbourhood> {
        self.sharing.as_ref().map(Sharing::neighbourhood)
    }

    pub(super) fn is_superseded(&self) -> IsSuperseded {
        is_superseded(Arc::clone(&self.fs), self.lost.clone())
    }
}

pub(crate) fn is_superseded(fs: Arc<Fs>, lost: Option<watch::Receiver<bool>>) -> IsSuperseded {
    let has_failed = move || fs.withdrawn().is_some_and(|cause| may_pass(&cause));
    Box::new(move || lost.as_ref().is_some_and(|lost| *lost.borrow() || has_failed()))
}

/// Whether the cause of a withdrawal can end without a repair, so that a new daemon is to be tried.
fn may_pass(cause: &FsError) -> bool {
    let FsError::Device(error) = cause else { return false };
    matches!(&**error, DeviceError::Io { .. })
}

/// Joins the cluster, or with `single` keeps other nodes out. [`keep_out`] may change `fs_options`.
async fn join(
    plan: &Plan<'_>,
    device: &Arc<dyn BlockDevice>,
    ended: watch::Receiver<bool>,
    how: &mut MountOptions,
    host: Arc<dyn Host>,
) -> Result<Option<Sharing>, MountError> {
    let Places { device: path, target, volume, .. } = &plan.places;
    let superblock = read_superblock(&**device).await.map_err(|error| not_mounted(path, error))?;
    if volume.is_some_and(|volume| volume != superblock.uuid) {
        return Err(MountError::AnotherVolume { device: path.clone(), target: target.clone() });
    }
    let identity = plan.options.identity.clone().with_device(path);
    // A lease in the identity would set `dead_after` as well.
    let lease = identity.lease.filter(|_| plan.times.is_none());
    let identity = linux::Identity { ended: Some(ended), lease, ..identity };
    // A daemon that replaces another one only reports the problem, because programs depend on the mount.
    let needs_flushes = !how.read_only && matches!(plan.role, Role::First);
    let check_flushes = || if needs_flushes { identity.fencing.check_flushes() } else { Ok(()) };
    check_flushes()?;
    let copies = copies::Check::before_joining(device, path, host.durable(), !how.read_only).await?;
    let sharing = if plan.options.single {
        keep_out(device, &identity, how, Some(host)).await?
    } else {
        Some(Sharing::join_as(Arc::clone(device), &identity, Some(host)).await?)
    };
    // Registering with the disk may have revealed its write cache.
    if let Err(error) = check_flushes() {
        return refuse(sharing, error).await;
    }
    if let Some(copies) = copies
        && let Err(error) = copies.after_joining().await
    {
        return refuse(sharing, error).await;
    }
    if let (Some(sharing), Some((lease, dead_after))) = (&sharing, plan.times) {
        sharing.set_times(lease, dead_after);
    }
    Ok(sharing)
}

/// Leaves the cluster cleanly, and fails the mount.
async fn refuse<T>(sharing: Option<Sharing>, error: MountError) -> Result<T, MountError> {
    if let Some(sharing) = sharing {
        sharing.leave(true).await;
    }
    Err(error)
}
