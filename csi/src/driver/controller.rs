//! The controller service. A call is durable before it succeeds, and its retry completes an interrupted one.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use fuse_mount::quota::directory as quota;
use rustix::fs::{Mode, fsync};
use rustix::io::Errno;
use tonic::{Code, Status};
use uuid::Uuid;

use super::capability::Access;
use super::capacity::{Range, signed};
use super::messages::{
    CapabilitiesResponse, Confirmed, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse,
    CreateVolumeRequest, CreateVolumeResponse, DeleteVolumeRequest, Topology, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse, Volume, VolumeCapability,
};
use super::pool::{OrStatus, Pool, create_beneath, ignore, open_beneath};
use super::trash::{TRASH, Trash};
use super::volume_id::{VOLUMES, VolumeId};
use super::workers::Workers;

const CREATE_DELETE_VOLUME: i32 = 1;
const EXPAND_VOLUME: i32 = 9;
const SINGLE_NODE_MULTI_WRITER: i32 = 13;
/// Begins the parameters that external-provisioner adds.
const SIDECAR_PARAMETERS: &str = "csi.storage.k8s.io/";

pub(super) struct Controller {
    workers: Workers,
    trash: Trash,
    topology: Topology,
}

impl Controller {
    pub(super) fn start(pool: Arc<Pool>, topology: Topology, timeout: Duration) -> io::Result<Self> {
        Ok(Self { trash: Trash::start(Arc::clone(&pool))?, workers: Workers::new(pool, timeout), topology })
    }

    pub(super) fn capabilities() -> CapabilitiesResponse {
        CapabilitiesResponse::of(&[CREATE_DELETE_VOLUME, EXPAND_VOLUME, SINGLE_NODE_MULTI_WRITER])
    }

    pub(super) async fn create(&self, request: CreateVolumeRequest) -> tonic::Result<CreateVolumeResponse> {
        let volume_id = VolumeId::of_name(&request.name)?.to_string();
        check(required(&request.volume_capabilities)?)?;
        if request.volume_content_source.is_some() {
            return Err(Status::invalid_argument("snapshots and clones are not supported; remove the dataSource"));
        }
        let mut parameters = request.parameters.keys().chain(request.mutable_parameters.keys());
        if let Some(key) = parameters.find(|key| !key.starts_with(SIDECAR_PARAMETERS)) {
            return Err(Status::invalid_argument(format!("unknown parameter '{key:.64}': this driver takes none")));
        }
        let requisite = request.accessibility_requirements.unwrap_or_default().requisite;
        let has_pool =
            |it: &Topology| self.topology.segments.iter().all(|(key, value)| it.segments.get(key) == Some(value));
        if !requisite.is_empty() && !requisite.iter().any(has_pool) {
            return Err(Status::resource_exhausted("the requested topology contains no node of the pool"));
        }
        let (range, name) = (Range::parse(&request.capacity_range.unwrap_or_default())?, volume_id.clone());
        let bytes = self.workers.run(name.clone(), move |pool| create(&pool.open_root()?, &name, range)).await?;
        tracing::info!(volume = volume_id, bytes, "created");
        let volume =
            Volume { capacity_bytes: signed(bytes), volume_id, accessible_topology: vec![self.topology.clone()] };
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }

    pub(super) async fn delete(&self, request: DeleteVolumeRequest) -> tonic::Result<()> {
        let name = match VolumeId::parse(&request.volume_id) {
            Ok(VolumeId::Provisioned(name)) => name,
            Ok(VolumeId::Static(_)) => {
                return Err(Status::invalid_argument(
                    "a static volume is never deleted; use the reclaim policy Retain",
                ));
            }
            Err(status) if status.code() == Code::NotFound => return Ok(()),
            Err(status) => return Err(status),
        };
        self.workers
            .run(name.clone(), move |pool| delete(&pool.open_root()?, &name).or_status("delete the volume"))
            .await?;
        self.trash.wake();
        tracing::info!(volume = request.volume_id, "deleted");
        Ok(())
    }

    pub(super) async fn expand(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> tonic::Result<ControllerExpandVolumeResponse> {
        let range = request.capacity_range.ok_or_else(|| Status::invalid_argument("the capacity range is missing"))?;
        check(request.volume_capability.as_slice())?;
        let (range, id) = (Range::parse(&range)?, VolumeId::parse(&request.volume_id)?);
        let bytes = self.workers.run(id.to_string(), move |pool| expand(pool, &id, range)).await?;
        tracing::info!(volume = request.volume_id, bytes, "expanded");
        Ok(ControllerExpandVolumeResponse { capacity_bytes: signed(bytes), node_expansion_required: false })
    }

    pub(super) async fn validate(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> tonic::Result<ValidateVolumeCapabilitiesResponse> {
        let problem = check(required(&request.volume_capabilities)?).err();
        let id = VolumeId::parse(&request.volume_id)?;
        self.workers.run(id.to_string(), move |pool| pool.open_volume(&id).map(drop)).await?;
        Ok(ValidateVolumeCapabilitiesResponse {
            confirmed: problem.is_none().then_some(Confirmed { volume_capabilities: request.volume_capabilities }),
            message: problem.map(|status| status.message().to_owned()).unwrap_or_default(),
        })
    }
}

fn required(capabilities: &[VolumeCapability]) -> tonic::Result<&[VolumeCapability]> {
    if capabilities.is_empty() {
        Err(Status::invalid_argument("the volume capabilities are missing"))
    } else {
        Ok(capabilities)
    }
}

fn check(capabilities: &[VolumeCapability]) -> tonic::Result<()> {
    capabilities.iter().try_for_each(|capability| Access::parse(capability).map(drop))
}

/// Returns the size. A directory without a quota is left from an interrupted call.
fn create(root: &OwnedFd, name: &str, range: Range) -> tonic::Result<u64> {
    let bytes = range.choose(pool_bytes(root)?)?;
    // A full pool could not create it, and so could not delete a volume.
    create_beneath(root, TRASH).or_status("create the trash directory")?;
    let volumes = create_beneath(root, VOLUMES).or_status("create the directory of the volumes")?;
    ignore(Errno::EXIST, rustix::fs::mkdirat(&volumes, name, Mode::RWXU)).or_status("create the volume")?;
    // From here on a final error code would make Kubernetes abandon the directory.
    let finish = || {
        let volume = open_beneath(&volumes, name)?;
        let old = quota::get(volume.as_fd())?.map(|quota| quota.limit_bytes);
        if old.is_none() {
            rustix::fs::fchmod(&volume, Mode::from_raw_mode(0o755))?;
        }
        // Also if it exists: an interrupted call may have left it uncounted.
        quota::set(volume.as_fd(), old.unwrap_or(bytes))?;
        fsync(&volume).and_then(|()| fsync(&volumes))?;
        io::Result::Ok(old.unwrap_or(bytes))
    };
    match finish() {
        Ok(bytes) if range.contains(bytes) => Ok(bytes),
        Ok(bytes) => Err(Status::already_exists(format!("volume {name} exists with a size of {bytes} bytes"))),
        Err(error) => Err(Status::unavailable(format!("cannot set the directory quota of volume {name}: {error}"))),
    }
}

fn delete(root: &OwnedFd, name: &str) -> Result<(), Errno> {
    let volumes = match open_beneath(root, VOLUMES) {
        Err(Errno::NOENT) => return Ok(()),
        result => result?,
    };
    let trash = create_beneath(root, TRASH)?;
    ignore(Errno::NOENT, rustix::fs::renameat(&volumes, name, &trash, format!("{name}.{}", Uuid::new_v4())))?;
    fsync(&volumes)
}

/// Returns the size, which never shrinks.
fn expand(pool: &Pool, id: &VolumeId, range: Range) -> tonic::Result<u64> {
    let volume = pool.open_volume(id)?;
    let bytes = match quota::get(volume.as_fd()).or_status("read the directory quota")?.map(|quota| quota.limit_bytes) {
        None => {
            return Err(Status::invalid_argument(format!(
                "volume {id} has no directory quota, so its size is not limited"
            )));
        }
        Some(old) if old >= range.min_bytes => old,
        Some(_) => range.choose(pool_bytes(&pool.open_root()?)?)?,
    };
    // Also if it is unchanged: the change of an interrupted call may not be durable yet.
    quota::set(volume.as_fd(), bytes).or_status("set the directory quota")?;
    Ok(bytes)
}

fn pool_bytes(root: &OwnedFd) -> tonic::Result<u64> {
    let space = rustix::fs::fstatvfs(root).or_status("read the size of the pool")?;
    Ok(space.f_blocks.saturating_mul(space.f_frsize))
}
