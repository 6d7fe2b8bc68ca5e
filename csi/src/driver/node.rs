//! The node service.
//!
//! Only the server's one thread changes the mount table, and it never waits for the pool. A call that has timed out
//! therefore mounts nothing later, and a volume of a blocked pool can be unpublished.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuse::quota::directory as quota;
use mounts::mountinfo::{self, Mount};
use mounts::registry::{Registered, awaits_daemon};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, StatVfs};
use rustix::mount::MountAttrFlags;
use tonic::{Code, Status};

use super::bind::{self, Detached};
use super::capability::Access;
use super::capacity::signed;
use super::group;
use super::holders::Holders;
use super::messages::{
    CapabilitiesResponse, NodeGetInfoResponse, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse,
    NodePublishVolumeRequest, NodeUnpublishVolumeRequest, Topology, VolumeCondition, VolumeUsage,
};
use super::pool::{OrStatus, Pool};
use super::volume_id::VolumeId;
use super::workers::Workers;
use crate::{demand, status};

const GET_VOLUME_STATS: i32 = 2;
const VOLUME_CONDITION: i32 = 4;
const SINGLE_NODE_MULTI_WRITER: i32 = 5;
const VOLUME_MOUNT_GROUP: i32 = 6;

const BYTES: i32 = 1;
const INODES: i32 = 2;

/// How long a failed call keeps requesting the pool. It is more than the kubelet's longest pause between two attempts.
const DEMAND_MAX: Duration = Duration::from_secs(150);
/// How long unpublishing waits for the release of the volume's lock, which continues in the background.
const RELEASE_MAX: Duration = Duration::from_secs(5);

pub(super) struct NodeService {
    pool: Arc<Pool>,
    holders: Arc<Holders>,
    /// The lock that makes the agent mount the pool, and the time at which a call last found the pool unmounted.
    demand: Mutex<Option<(File, Instant)>>,
    name: String,
    topology: Topology,
    /// The kubelet's pod directory. All target paths are below it.
    pods: PathBuf,
    publishers: Workers,
    /// Separate from `publishers`, so that periodic calls on blocked volumes do not keep other pods from starting.
    observers: Workers,
}

impl NodeService {
    pub(super) fn new(pool: Arc<Pool>, name: String, topology: Topology, pods: PathBuf, timeout: Duration) -> Self {
        let [publishers, observers] = [(); 2].map(|()| Workers::new(Arc::clone(&pool), timeout));
        let holders = Arc::new(Holders::new(Arc::clone(&pool)));
        Self { pool, holders, demand: Mutex::default(), name, topology, pods, publishers, observers }
    }

    pub(super) fn capabilities() -> CapabilitiesResponse {
        CapabilitiesResponse::of(&[GET_VOLUME_STATS, VOLUME_CONDITION, SINGLE_NODE_MULTI_WRITER, VOLUME_MOUNT_GROUP])
    }

    /// The kubelet turns the topology into the node's label, and keeps that when a later reply lacks it.
    pub(super) fn info(&self) -> NodeGetInfoResponse {
        let accessible_topology = self.has_disk().then(|| self.topology.clone());
        NodeGetInfoResponse { node_id: self.name.clone(), accessible_topology }
    }

    /// Whether this node has the pool's disk. The agent creates the mount point once it has found the pool on the disk.
    pub(super) fn has_disk(&self) -> bool {
        self.pool.mount().is_ok() || self.pool.point.exists() || status::left_marker(&self.pool.point).exists()
    }

    /// Drops an expired request for the pool, and releases the locks of removed targets. Call it every few seconds.
    /// Blocks.
    pub(super) fn maintain(&self) {
        self.demand.lock().take_if(|(_, since)| since.elapsed() > DEMAND_MAX);
        self.holders.release_all();
    }

    /// Keeps the pool mounted while the returned file is open, or makes the agent mount it for a later attempt.
    fn demand_pool(&self) -> tonic::Result<(Mount, File)> {
        let demand = demand::raise(&self.pool.point).or_status("ask the agent for the pool")?;
        let demand = demand.ok_or_else(|| Status::unavailable("this node is leaving the pool, and will return"))?;
        let pool = self.pool.mount();
        *self.demand.lock() = demand.try_clone().ok().filter(|_| pool.is_err()).map(|file| (file, Instant::now()));
        Ok((pool?, demand))
    }

    /// Whether an existing mount with `flags` still works. Also takes the directory lock and corrects the fsGroup,
    /// which an older version may have omitted.
    async fn confirm(&self, target: &Path, access: Access, flags: MountAttrFlags) -> tonic::Result<bool> {
        let holders = Arc::clone(&self.holders);
        let path = target.to_owned();
        let confirm = move |_: &Pool| {
            if status::is_stale(&path) {
                return Ok(false);
            }
            let volume = rustix::fs::open(&path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
            let volume = volume.or_status("open the target path")?;
            let mut access = access.widened(&volume)?;
            // An older version may have applied only the first access mode, and so have made the mount read-only.
            access.flags = flags;
            if access.mount_flags() != flags {
                return Err(other_mount());
            }
            holders.lock(&volume, &path, access)?;
            if access.group.is_some() && access.is_writable() {
                group::restore_umask(&volume).or_status("correct the fsGroup")?;
            }
            Ok(true)
        };
        let confirmed = self.observers.run(format!("the mount on {}", target.display()), confirm).await;
        confirmed.map_err(|status| if status.code() == Code::AlreadyExists { status } else { transient(status) })
    }

    /// Mounts a volume on its target path. The kubelet repeats this call for running pods, which replaces dead and
    /// stale mounts.
    pub(super) async fn publish(&self, request: NodePublishVolumeRequest) -> tonic::Result<()> {
        let capability =
            request.volume_capability.ok_or_else(|| Status::invalid_argument("the volume capability is missing"))?;
        let mut access = Access::parse(&capability, Code::FailedPrecondition)?;
        let target = self.target(&request.target_path)?;
        let target =
            target.ok_or_else(|| Status::failed_precondition("the parent of the target path does not exist"))?;
        let id = VolumeId::parse(&request.volume_id)?;
        let (pool, _demand) = self.demand_pool()?;
        if id.path() == Path::new("/") {
            // The root of the pool is never locked, because the daemon could not make it stale for a former holder.
            access = access.shared();
        }
        access.flags |= bind::flags_of(&pool);
        if request.readonly {
            access.flags |= MountAttrFlags::MOUNT_ATTR_RDONLY;
        }
        let old = mount_at(&target)?;
        let is_requested = |mount: &Mount| {
            mount.fs == pool.fs
                && shows(mount, &id)
                && [access.flags, access.mount_flags()].contains(&bind::flags_of(mount))
        };
        match &old {
            Some(mount) if is_requested(mount) && !self.confirm(&target, access, bind::flags_of(mount)).await? => {}
            Some(mount) if is_requested(mount) => {
                if mount.root != id.path() {
                    // A container runtime cannot bind a dropped dentry. A lookup restores it.
                    let path = id.path();
                    self.publishers.run(request.target_path, move |pool| pool.open_volume(&id).map(drop)).await?;
                    if mount_at(&target)?.is_none_or(|mount| mount.root != path) {
                        return Err(Status::already_exists("the mounted directory was replaced; delete the pod"));
                    }
                }
                return Ok(());
            }
            Some(mount) if mount.fs == pool.fs || !shows(mount, &id) || !is_dead(mount) => {
                return Err(other_mount());
            }
            _ => {}
        }
        let holders = Arc::clone(&self.holders);
        let path = target.clone();
        let prepare = move |pool: &Pool| {
            let volume = pool.open_volume(&id)?;
            let access = access.widened(&volume)?;
            Ok((holders.lock(&volume, &path, access)?, prepare(&volume, access)?))
        };
        let prepared = self.publishers.run(request.target_path, prepare).await;
        let (_call, new) = if old.is_some() { prepared.map_err(transient)? } else { prepared? };
        if mount_at(&target)? != old {
            return Err(Status::aborted("another call has changed the target path meanwhile"));
        }
        if let Some(dead) = &old {
            self.unmount_sub_paths(dead).or_status("unmount the pod's dead subPath mounts")?;
            new.cover(&target).or_status("replace the dead mount, so the pod has to be deleted").map_err(transient)?;
        } else {
            new.attach(&target).or_status("mount on the target path")?;
        }
        tracing::info!(volume = request.volume_id, target = %target.display(), "published");
        Ok(())
    }

    /// Unmounts the pod's `subPath` mounts of `dead`. The kubelet makes them again if they are missing, but starts no
    /// container while one is dead.
    fn unmount_sub_paths(&self, dead: &Mount) -> io::Result<()> {
        let Some(pod) = dead.point.ancestors().find(|it| it.parent() == Some(&self.pods)) else { return Ok(()) };
        let sub_paths = pod.join("volume-subpaths");
        let is_stale = |mount: &Mount| mount.fs == dead.fs && mount.point.starts_with(&sub_paths);
        Ok(mountinfo::read()?.into_iter().rev().filter(is_stale).try_for_each(|mount| bind::unmount(&mount.point))?)
    }

    /// Succeeds also if the volume has been renamed or deleted, because its pod could not end otherwise.
    pub(super) async fn unpublish(&self, request: NodeUnpublishVolumeRequest) -> tonic::Result<()> {
        if request.volume_id.is_empty() {
            return Err(Status::invalid_argument("the volume ID is missing"));
        }
        // Stop requesting the pool. The calls for other waiting pods request it again.
        self.demand.lock().take();
        let Some(target) = self.target(&request.target_path)? else { return Ok(()) };
        while let Some(mount) = mount_at(&target)? {
            if !mount.is_ours() {
                return Err(Status::failed_precondition(format!("the target path has a mount of type {}", mount.kind)));
            }
            bind::unmount(&target).or_status("unmount the target path")?;
            tracing::info!(volume = request.volume_id, target = %target.display(), "unpublished");
        }
        bind::remove(&target).or_status("remove the target path")?;
        let holders = Arc::clone(&self.holders);
        tokio::time::timeout(RELEASE_MAX, tokio::task::spawn_blocking(move || holders.release(&target))).await.ok();
        Ok(())
    }

    pub(super) async fn stats(&self, request: NodeGetVolumeStatsRequest) -> tonic::Result<NodeGetVolumeStatsResponse> {
        if request.volume_path.is_empty() {
            return Err(Status::invalid_argument("the volume path is missing"));
        }
        let id = VolumeId::parse(&request.volume_id)?;
        let absent = || Status::not_found(format!("volume {id} is not published at this path"));
        let target = self.target(&request.volume_path).ok().flatten().ok_or_else(absent)?;
        mount_at(&target)?.filter(|mount| mount.is_ours() && shows(mount, &id)).ok_or_else(absent)?;
        let measure = move |pool: &Pool| {
            let mut space = rustix::fs::statvfs(&target).or_status("read the usage of the volume")?;
            // The quota is read directly, because a blocked statfs(2) falls back to the figures of the pool.
            if let Some(quota) = quota::get(pool.open_volume(&id)?.as_fd()).or_status("read the directory quota")? {
                let free = quota.limit_bytes.saturating_sub(quota.used_bytes);
                space.f_bavail = free.min(space.f_bavail.saturating_mul(space.f_frsize));
                space.f_frsize = 1;
                space.f_blocks = quota.limit_bytes;
                space.f_bfree = free;
            }
            Ok(space)
        };
        let space = self.observers.run(request.volume_path, measure).await;
        let pool = self.pool.condition();
        let (usage, abnormal, message) = match space {
            Ok(space) => (usage(&space), pool.is_abnormal, pool.message),
            Err(status) if status.code() == Code::Aborted && !pool.is_abnormal => return Err(status),
            // The kubelet discards a reply without any usage.
            Err(status) => {
                (vec![VolumeUsage { unit: BYTES, ..VolumeUsage::default() }], true, status.message().to_owned())
            }
        };
        Ok(NodeGetVolumeStatsResponse { usage, volume_condition: Some(VolumeCondition { abnormal, message }) })
    }

    /// Resolves a path of a request. `None`: its parent does not exist.
    fn target(&self, path: &str) -> tonic::Result<Option<PathBuf>> {
        match path.starts_with('/').then(|| bind::resolve(Path::new(path))) {
            Some(Ok(target)) if target.starts_with(&self.pods) && target != self.pods => Ok(Some(target)),
            Some(Err(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
            _ => Err(Status::invalid_argument(format!("the target path must be below {}", self.pods.display()))),
        }
    }
}

/// Makes an error retryable. After a final error, the kubelet removes its record of a volume even if that is mounted.
fn transient(status: Status) -> Status {
    Status::unavailable(status.message())
}

fn other_mount() -> Status {
    Status::already_exists("the target path has another mount, or this volume with other flags")
}

fn mount_at(target: &Path) -> tonic::Result<Option<Mount>> {
    Ok(mountinfo::at(&mountinfo::read().or_status("read the mount table")?, target).cloned())
}

/// Whether `root`, from the mount table, is the volume. The kernel marks a dentry that it has dropped as deleted.
fn shows(mount: &Mount, id: &VolumeId) -> bool {
    mount.root.to_str().is_some_and(|root| Path::new(root.trim_end_matches("//deleted")) == id.path())
}

fn is_dead(mount: &Mount) -> bool {
    mount.is_ours() && Registered::of(mount.fs).is_none() && !awaits_daemon(mount.fs)
}

fn prepare(volume: &OwnedFd, access: Access) -> tonic::Result<Detached> {
    if let Some(group) = access.group.filter(|_| access.is_writable()) {
        group::apply(volume, group).or_status("apply the fsGroup")?;
    }
    Detached::new(volume, access.mount_flags()).or_status("create a bind mount (needs Linux 5.12)")
}

fn usage(space: &StatVfs) -> Vec<VolumeUsage> {
    let of = |unit, size: u64, total: u64, free: u64, available: u64| {
        let [total, used, available] =
            [total, total.saturating_sub(free), available].map(|count| signed(count.saturating_mul(size)));
        VolumeUsage { available, total, used, unit }
    };
    vec![
        of(BYTES, space.f_frsize, space.f_blocks, space.f_bfree, space.f_bavail),
        of(INODES, 1, space.f_files, space.f_ffree, space.f_ffree),
    ]
}
