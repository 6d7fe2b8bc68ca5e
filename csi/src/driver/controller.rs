//! The controller service. A call is durable before it succeeds, and its retry completes an interrupted one.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use fuse::quota::directory as quota;
use rustix::fs::{Mode, RenameFlags, fsync};
use rustix::io::Errno;
use tonic::{Code, Status};
use uuid::Uuid;

use super::capability::{Access, label_of_modes};
use super::capacity::{SizeRange, pool_bytes, signed};
use super::copies::Copies;
use super::copy::{self, Order};
use super::messages::{
    CapabilitiesResponse, Confirmed, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse,
    CreateSnapshotRequest, CreateVolumeRequest, CreateVolumeResponse, ListSnapshotsRequest, ListSnapshotsResponse,
    Reference, Snapshot, SnapshotMessage, Topology, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse, Volume, VolumeCapability, VolumeContentSource,
};
use super::parameters::{Parameters, SnapshotParameters, is_point_in_time, refuse_parameters};
use super::pool::{OrStatus, Pool, create_beneath, ignore, open_beneath};
use super::trash::{self, TRASH, Trash};
use super::volume_id::{ARCHIVE, SNAPSHOTS, VOLUMES, VolumeId};
use super::workers::Workers;
use super::{labels, snapshots};

const CREATE_DELETE_VOLUME: i32 = 1;
const CREATE_DELETE_SNAPSHOT: i32 = 5;
const LIST_SNAPSHOTS: i32 = 6;
const CLONE_VOLUME: i32 = 7;
const EXPAND_VOLUME: i32 = 9;
const SINGLE_NODE_MULTI_WRITER: i32 = 13;

pub(super) struct Controller {
    workers: Workers,
    copies: Copies,
    trash: Trash,
    topology: Topology,
}

impl Controller {
    pub(super) fn start(pool: Arc<Pool>, topology: Topology, timeout: Duration) -> io::Result<Self> {
        let trash = Trash::start(Arc::clone(&pool))?;
        Ok(Self {
            copies: Copies::new(Arc::clone(&pool), trash.clone(), timeout),
            trash,
            workers: Workers::new(pool, timeout),
            topology,
        })
    }

    pub(super) fn capabilities() -> CapabilitiesResponse {
        CapabilitiesResponse::of(&[
            CREATE_DELETE_VOLUME,
            CREATE_DELETE_SNAPSHOT,
            LIST_SNAPSHOTS,
            CLONE_VOLUME,
            EXPAND_VOLUME,
            SINGLE_NODE_MULTI_WRITER,
        ])
    }

    pub(super) async fn create(
        &self,
        request: CreateVolumeRequest,
        timeout: Option<Duration>,
    ) -> tonic::Result<CreateVolumeResponse> {
        let mut parameters = Parameters::parse(&request.parameters)?;
        parameters.labels.extend(label_of_modes(&request.volume_capabilities).map(|label| (label, "true".to_owned())));
        let volume_id = parameters.id_of(&request.name)?.to_string();
        check(required(&request.volume_capabilities)?)?;
        refuse_parameters(request.mutable_parameters.keys())?;
        let content_source = request.volume_content_source;
        let source = content_source.as_ref().map(source_of).transpose()?;
        let requisite = request.accessibility_requirements.unwrap_or_default().requisite;
        let has_pool =
            |it: &Topology| self.topology.segments.iter().all(|(key, value)| it.segments.get(key) == Some(value));
        if !requisite.is_empty() && !requisite.iter().any(has_pool) {
            return Err(Status::resource_exhausted("the requested topology contains no node of the pool"));
        }
        let range = SizeRange::parse(&request.capacity_range.unwrap_or_default())?;
        let name = volume_id.clone();
        if let Some(source) = source.clone() {
            let is_point_in_time = is_point_in_time(&request.parameters)?;
            let order = Order { source, parent: VOLUMES, name: name.clone(), size: Some(range), is_point_in_time };
            self.copies.ensure(order, timeout).await?;
        }
        let work = move |pool: &Pool| create(pool, &name, range, &parameters, source.as_ref());
        let bytes = self.workers.run(volume_id.clone(), work).await?;
        tracing::info!(volume = volume_id, bytes, "created");
        let volume = Volume {
            capacity_bytes: signed(bytes),
            volume_id,
            content_source,
            accessible_topology: vec![self.topology.clone()],
        };
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }

    pub(super) async fn delete(&self, request: Reference) -> tonic::Result<()> {
        let name = match VolumeId::parse(&request.id) {
            Ok(VolumeId::Provisioned(name)) => name,
            Ok(VolumeId::Static(_)) => {
                return Err(Status::invalid_argument(
                    "a static volume is never deleted; use the reclaim policy Retain",
                ));
            }
            Err(status) if status.code() == Code::NotFound => return Ok(()),
            Err(status) => return Err(status),
        };
        self.remove(VOLUMES, name).await
    }

    async fn remove(&self, parent: &'static str, name: String) -> tonic::Result<()> {
        self.copies.check_not_running(parent, &name)?;
        let id = name.clone();
        let work = move |pool: &Pool| delete(&pool.open_root()?, parent, &name).or_status("delete the directory");
        self.workers.run(id.clone(), work).await?;
        self.trash.wake();
        tracing::info!(directory = parent, id, "deleted");
        Ok(())
    }

    /// Callers end the application's backup mode once they have the handle, so it follows the cut, which is the end of
    /// the copy. A copy that outlasts the call gives `DeadlineExceeded`: the snapshotter then records no handle, and
    /// repeats the call, which joins the same copy.
    pub(super) async fn create_snapshot(
        &self,
        request: CreateSnapshotRequest,
        timeout: Option<Duration>,
    ) -> tonic::Result<SnapshotMessage> {
        let name = VolumeId::of_name(&request.name)?.to_string();
        let source = VolumeId::parse(&request.source_volume_id)?;
        let SnapshotParameters { is_point_in_time, has_early_handle } = SnapshotParameters::parse(&request.parameters)?;
        let order =
            Order { source: source.clone(), parent: SNAPSHOTS, name: name.clone(), size: None, is_point_in_time };
        let is_complete = if has_early_handle {
            self.copies.is_complete(order, timeout).await
        } else {
            self.copies.ensure(order, timeout).await.map(|()| true)
        };
        // The snapshotter treats `ResourceExhausted` as work in progress, and would not let the user delete the
        // snapshot.
        let is_complete = is_complete.map_err(|status| match status.code() {
            Code::ResourceExhausted => Status::failed_precondition(status.message()),
            _ => status,
        })?;
        if !is_complete {
            return Ok(SnapshotMessage { snapshot: Some(snapshots::unfinished(name, &source)) });
        }
        let snapshot = self.workers.run(name.clone(), move |pool| snapshot(pool, name, &source)).await?;
        tracing::info!(snapshot = snapshot.snapshot_id, volume = snapshot.source_volume_id, "created");
        Ok(SnapshotMessage { snapshot: Some(snapshot) })
    }

    pub(super) async fn list_snapshots(&self, request: ListSnapshotsRequest) -> tonic::Result<ListSnapshotsResponse> {
        // Lists do not exclude each other.
        self.workers.run(format!("list {}", Uuid::new_v4()), move |pool| snapshots::list(pool, &request)).await
    }

    pub(super) async fn delete_snapshot(&self, request: Reference) -> tonic::Result<()> {
        match VolumeId::parse_snapshot(&request.id) {
            Err(status) if status.code() == Code::NotFound => Ok(()),
            name => self.remove(SNAPSHOTS, name?).await,
        }
    }

    pub(super) async fn expand(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> tonic::Result<ControllerExpandVolumeResponse> {
        let range = request.capacity_range.ok_or_else(|| Status::invalid_argument("the capacity range is missing"))?;
        check(request.volume_capability.as_slice())?;
        let range = SizeRange::parse(&range)?;
        let id = VolumeId::parse(&request.volume_id)?;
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
    capabilities.iter().try_for_each(|capability| Access::parse(capability, Code::InvalidArgument).map(drop))
}

fn source_of(source: &VolumeContentSource) -> tonic::Result<VolumeId> {
    match (&source.snapshot, &source.volume) {
        (Some(it), None) => Ok(VolumeId::Static(format!("/{SNAPSHOTS}/{}", VolumeId::parse_snapshot(&it.id)?))),
        (None, Some(it)) => VolumeId::parse(&it.id),
        _ => Err(Status::invalid_argument("the content source must be either a snapshot or a volume")),
    }
}

/// Opens a directory that this call or an earlier one has made from `source`.
fn open_created(parent: &OwnedFd, name: &str, source: Option<&VolumeId>) -> tonic::Result<OwnedFd> {
    let directory = open_beneath(parent, name).or_status("open the new directory")?;
    if labels::get(&directory, labels::SOURCE).or_status("read the new directory")? != source.map(copy::label_of) {
        return Err(Status::already_exists(format!("{name} exists with another source")));
    }
    Ok(directory)
}

fn snapshot(pool: &Pool, name: String, source: &VolumeId) -> tonic::Result<Snapshot> {
    let parent = open_beneath(pool.open_root()?, SNAPSHOTS).or_status("open the directory of the snapshots")?;
    fsync(&parent).or_status("sync the snapshot")?;
    snapshots::describe(&open_created(&parent, &name, Some(source))?, name, source).or_status("read the snapshot")
}

/// Creates a volume, or completes a copy of `source`, and returns its size.
/// A directory without a quota may be left from an interrupted call.
fn create(
    pool: &Pool,
    name: &str,
    range: SizeRange,
    parameters: &Parameters,
    source: Option<&VolumeId>,
) -> tonic::Result<u64> {
    let root = &pool.open_root()?;
    let bytes = range.choose(pool_bytes(root)?)?;
    // Create these now: a full pool could not create them, and so could not delete a volume.
    create_beneath(root, TRASH).and(create_beneath(root, ARCHIVE)).or_status("create the trash directory")?;
    let volumes = create_beneath(root, VOLUMES).or_status("create the directory of the volumes")?;
    if source.is_none() {
        ignore(Errno::EXIST, rustix::fs::mkdirat(&volumes, name, Mode::RWXU)).or_status("create the volume")?;
    }
    let volume = open_created(&volumes, name, source)?;
    // From here on a final error code would make Kubernetes abandon the directory.
    let finish = || {
        let old = quota::get(volume.as_fd())?.map(|quota| quota.limit_bytes);
        if old.is_none() {
            parameters.apply(&volume, source.is_some())?;
        }
        // Set the quota even if it exists: an interrupted call may have left its usage uncounted.
        quota::set(volume.as_fd(), old.unwrap_or(bytes))?;
        fsync(&volume).and_then(|()| fsync(&volumes))?;
        io::Result::Ok(old.unwrap_or(bytes))
    };
    match finish() {
        Ok(bytes) if range.contains(bytes) => Ok(bytes),
        Ok(bytes) => Err(Status::already_exists(format!("volume {name} exists with a size of {bytes} bytes"))),
        Err(error) => Err(Status::unavailable(format!("cannot set up volume {name}: {error}"))),
    }
}

fn delete(root: &OwnedFd, parent: &str, name: &str) -> Result<(), Errno> {
    let parent = match open_beneath(root, parent) {
        Err(Errno::NOENT) => return Ok(()),
        result => result?,
    };
    match open_beneath(&parent, name).and_then(|directory| labels::get(&directory, labels::ARCHIVE)) {
        Ok(Some(_)) => {
            let archive = create_beneath(root, ARCHIVE)?;
            let rename = |new: &str| rustix::fs::renameat_with(&parent, name, &archive, new, RenameFlags::NOREPLACE);
            match rename(name) {
                Err(Errno::EXIST) => rename(&format!("{name}.{}", Uuid::new_v4()))?,
                result => result?,
            }
        }
        Ok(None) => trash::discard(root, &parent, name)?,
        Err(error) => ignore(Errno::NOENT, Err(error))?,
    }
    fsync(&parent)
}

/// Raises the quota of a volume and returns its size, which never shrinks.
fn expand(pool: &Pool, id: &VolumeId, range: SizeRange) -> tonic::Result<u64> {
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
    // Set the quota even if it is unchanged: the change of an interrupted call may not be durable yet.
    quota::set(volume.as_fd(), bytes).or_status("set the directory quota")?;
    Ok(bytes)
}
