//! Joins the cluster of a volume from a Linux host, as a sharing member or in single-node mode.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use block::device::BlockDevice;
use cluster::area::seal::Flaw;
use cluster::area::{Area, AreaError, Extent};
use cluster::times::Lease;
use tokio::sync::watch;

use super::addresses::{self, Interfaces};
use super::area_location::area_of;
use super::disk_gone::SysfsEntry;
use super::fence::FencingOptions;
use super::fence::reserve::ConflictRetry;
use super::in_flight::NotedDevice;
use super::layers::{DeviceStack, PrivateLayer};
use super::{clock, clones, member, non_member, progress, reverts, waiting};
use crate::error::{MountError, REPAIR_NODE_PREFIX};
use crate::runtime::member::{Member, Settings};
use crate::runtime::{ClusterNode, Frontend, JoinError, Terms};

/// The name, addresses and options with which this node joins. Unset values get defaults.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    /// The name shown to operators. The default is the host name.
    pub name: Option<String>,
    /// The addresses to publish. The default is those of the host's interfaces.
    pub addresses: Vec<IpAddr>,
    /// The port to listen on, for TCP and UDP; 0: the first free default port.
    pub port: u16,
    /// A new lease length for all nodes.
    pub lease: Option<Lease>,
    /// The fencing options.
    pub fencing: FencingOptions,
    /// Becomes true to cancel the join.
    pub ended: Option<watch::Receiver<bool>>,
}

impl Identity {
    /// The default identity of a node that has opened the volume from `device`.
    #[must_use]
    pub fn at(device: &Path) -> Self {
        Self::default().with_device(device)
    }

    async fn until_cancelled(&self) {
        if let Some(mut ended) = self.ended.clone()
            && ended.wait_for(|ended| *ended).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// Sets the device from which the volume was opened, and keeps the other values.
    #[must_use]
    pub fn with_device(mut self, device: &Path) -> Self {
        self.fencing.device = Some(device.to_owned());
        self
    }
}

impl ClusterNode {
    /// Joins the nodes that have the volume on `device` mounted. Call it within a tokio runtime.
    ///
    /// # Errors
    /// The volume cannot be shared, no socket is available, or nodes that may be alive cannot be reached.
    pub async fn join(device: Arc<dyn BlockDevice>, identity: &Identity) -> Result<Self, MountError> {
        Self::join_as(device, identity, None).await
    }

    /// As [`ClusterNode::join`], for a mount if a frontend is given. Only a mount uses the host's fencing file.
    pub async fn join_as(
        device: DeviceHandle,
        identity: &Identity,
        frontend: Option<Arc<dyn Frontend>>,
    ) -> Result<Self, MountError> {
        let (device, lane) = lanes(device)?;
        let area = area_of(&lane).await.map_err(|error| as_unknown_area(error).unwrap_or_else(MountError::Area))?;
        Self::join_cluster(device, area, identity, false, Terms { host: frontend, ..Terms::default() }).await
    }

    /// Joins in single-node mode, which excludes all other nodes. It returns once the journals of failed nodes are
    /// replayed. `None`: the volume has no cluster area, so no other node can share it either.
    ///
    /// # Errors
    /// Other nodes have the volume mounted, or may have.
    pub async fn join_single(device: Arc<dyn BlockDevice>, identity: &Identity) -> Result<Option<Self>, MountError> {
        Self::join_single_as(device, identity, None).await
    }

    /// As [`ClusterNode::join_single`], for a mount if a frontend is given. Only a mount uses the host's fencing file.
    pub(crate) async fn join_single_as(
        device: DeviceHandle,
        identity: &Identity,
        frontend: Option<Arc<dyn Frontend>>,
    ) -> Result<Option<Self>, MountError> {
        let (device, lane) = lanes(device)?;
        let area = match area_of(&lane).await {
            Ok(area) => area,
            Err(error) => return as_unknown_area(error).map_or_else(|_| Ok(None), Err),
        };
        Self::join_cluster(device, area, identity, true, Terms { host: frontend, ..Terms::default() }).await.map(Some)
    }

    /// Recovers the journals of all failed nodes of an unmounted volume. `dead` names the nodes that the operator
    /// confirms to be powered off.
    ///
    /// # Errors
    /// Other nodes have the volume mounted, or may have.
    pub async fn recover(device: Arc<dyn BlockDevice>, identity: &Identity, dead: &[String]) -> Result<(), MountError> {
        let (device, lane) = lanes(device)?;
        let area = area_of(&lane).await.map_err(MountError::Area)?;
        let terms = Terms { dead: dead.to_vec(), ..Terms::default() };
        let node = Self::join_cluster(device, area, identity, true, terms).await?;
        if let Err(error) = fs_core::mount::in_use::clear_if_clean(&node.device()).await {
            tracing::warn!(%error, "cannot clear the in-use mark; the next unmount will do it");
        }
        node.leave(true).await;
        Ok(())
    }

    /// Joins as the only member for a repair. Failed nodes are fenced, or confirmed dead by their names in `dead`.
    /// Their journals are left to the caller, because they may be corrupt; the next mount replays any that remain
    /// dirty.
    pub(crate) async fn for_repair(
        device: Arc<dyn BlockDevice>,
        path: &Path,
        area: Extent,
        dead: &[String],
    ) -> Result<Self, MountError> {
        let (device, lane) = lanes(device)?;
        let area = Area::find(lane, area, &[]).await.map_err(MountError::Area)?;
        let identity = Identity { name: Some(format!("{REPAIR_NODE_PREFIX}{}", host_name())), ..Identity::at(path) };
        Self::join_cluster(device, area, &identity, true, Terms { host: None, skips_replay: true, dead: dead.to_vec() })
            .await
    }

    async fn join_cluster(
        device: DeviceHandle,
        area: Area,
        identity: &Identity,
        is_single_node: bool,
        terms: Terms,
    ) -> Result<Self, MountError> {
        let retry = ConflictRetry::default();
        let device = retry.over(device);
        let area = area.wrap_device(|area_device| retry.over_area(area_device));
        let keys = area.keys().await.map_err(MountError::Area)?;
        let fencing = identity.fencing.clone();
        // Peers wait for the daemon that replaces another one, so it skips each step that can be slow.
        let is_successor = terms.host.as_ref().is_some_and(|frontend| frontend.is_successor());
        let setup = if terms.host.is_some() { Some(fencing.prepare(&area, is_successor).await?) } else { None };
        // A node in single-node mode excludes all other hosts anyway.
        let has_private_layer = match fencing.device.clone().filter(|_| !is_single_node) {
            Some(device) => tokio::task::spawn_blocking(move || find_private_layer(&device)).await.unwrap_or(true),
            None => false,
        };
        let addresses = match &identity.addresses {
            // A node in single-node mode has no peers.
            _ if is_single_node => Vec::new(),
            none if none.is_empty() => Interfaces::read().choice(0),
            given => given.clone(),
        };
        let name = identity.node_name();
        let settings =
            Settings { area: area.clone(), name, port: identity.port, addresses, is_single_node, has_private_layer };
        let host = clones::own_host(&settings).await?;
        reverts::refuse_beside_original(&area, host).await?;
        let (platform, fencer) =
            member::platform(host, &settings, fencing, setup).map_err(MountError::system("joining the cluster"))?;
        // A daemon that replaces another one joins beside a twin, because programs depend on the mount.
        if !is_successor {
            tokio::select! {
                checked = clones::refuse_twins(fencer.reserver().twins(), is_single_node) => checked?,
                () = identity.until_cancelled() => return Err(MountError::Interrupted),
            }
        }
        retry.use_reserver(fencer.reserver());
        let cluster_node = Self::start(device, settings, platform, terms);
        member::watch_handler(&cluster_node.member);
        cluster_node.member.use_keys(keys);
        tokio::spawn(cluster_node.member.clone().follow_keys());
        Arc::clone(&fencer).maintain(&cluster_node.member);
        if !is_single_node {
            tokio::spawn(addresses::follow(cluster_node.member.clone(), identity.addresses.is_empty()));
        }
        let _reporting = waiting::report(&cluster_node.member, &cluster_node.core);
        let older = || cluster_node.member.inspect(|node| node.membership().older_members());
        // A reserved disk may reveal its write cache only when this node registers, which precedes any journal replay.
        let reserver = fencer.reserver();
        let stop = async {
            tokio::select! {
                () = identity.until_cancelled() => {}
                () = reserver.until_flushes_are_lost() => {}
            }
        };
        let admission = cluster_node.admitted(stop).await;
        if let Some(problem) = reserver.lost_flushes() {
            if admission.is_ok() {
                cluster_node.leave(true).await;
            }
            return Err(MountError::failed(format!("cannot join the cluster: {problem}")));
        }
        match admission {
            Ok(()) => {}
            Err(JoinError::Refused(error)) => return Err(error),
            Err(JoinError::NoReply) if !keys.is_original() && !older().is_empty() => {
                return Err(MountError::failed(format!(
                    "cannot join the cluster: the cluster key was rotated, and lunfs 0.1.0 on {} knows only the \
                     original key. Unmount the volume there, then upgrade lunfs or run 'lunfs key reset'",
                    older().join(", ")
                )));
            }
            Err(JoinError::NoReply) => return Err(non_member::no_reply_error(&area, cluster_node.member.port()).await),
        }
        match area.keys().await {
            Ok(keys) => cluster_node.member.use_keys(keys),
            // The area was replaced during the join, so later nodes would not see this one.
            Err(AreaError::Header(Flaw::Cluster | Flaw::Forged)) => {
                cluster_node.leave(true).await;
                let message = "cannot join the cluster: another command has replaced the cluster area; try again";
                return Err(MountError::failed(message.to_owned()));
            }
            Err(error) => tracing::debug!(%error, "cannot read the cluster key again"),
        }
        let checked = clones::check_duplicates(&cluster_node.member, is_successor);
        if let Err(error) = checked.and_then(|()| check_private_layers(&cluster_node.member)) {
            cluster_node.leave(true).await;
            return Err(error);
        }
        if let Some(lease) = identity.lease {
            cluster_node.set_times(lease, lease.into());
        }
        if let Some(disk) = identity.fencing.device.as_deref().and_then(SysfsEntry::of) {
            cluster_node.stop_when_removed(disk.gone());
        }
        Ok(cluster_node)
    }
}

type DeviceHandle = Arc<dyn BlockDevice>;

/// Returns one handle for the filesystem and one for the cluster area, so that heartbeats do not queue behind data.
fn lanes(device: DeviceHandle) -> Result<(DeviceHandle, DeviceHandle), MountError> {
    let lane = device.priority_lane().map_err(MountError::system("starting the I/O threads for heartbeats"))?;
    let device = noted(device)?;
    let lane = lane.map_or_else(|| Ok(Arc::clone(&device)), noted)?;
    Ok((device, lane))
}

fn noted(device: Arc<dyn BlockDevice>) -> Result<Arc<dyn BlockDevice>, MountError> {
    let noted = NotedDevice::over(device).map_err(MountError::system("setting up the record of in-flight writes"))?;
    Ok(noted)
}

/// Classifies a failure to open the cluster area. `Ok` is the mount error for an area that may exist, with live nodes
/// that this node cannot see. `Err` means that the volume has no area.
pub(super) fn as_unknown_area(error: AreaError) -> Result<MountError, AreaError> {
    match error {
        AreaError::Header(Flaw::Version(_)) | AreaError::Device(_) => Ok(MountError::UnknownArea(error)),
        error => Err(error),
    }
}

/// Warns of each layer below `device` that hosts may be unable to share, and returns whether that is certain for one.
/// Blocks.
fn find_private_layer(device: &Path) -> bool {
    let layers = DeviceStack::of(device).map(|stack| stack.private_layers()).unwrap_or_default();
    for layer in &layers {
        progress::warn(&format!("{layer} {}", layer.remedy()));
    }
    layers.iter().any(PrivateLayer::is_identified)
}

/// Fails if a member on another host has admitted this node in spite of a private layer, as 0.5.0 and earlier do.
fn check_private_layers(member: &Member) -> Result<(), MountError> {
    let (nodes, nonce) =
        member.inspect(|node| (node.membership().peer_statuses(clock::now()), node.membership().nonce()));
    let Some(own) = nodes.iter().find(|node| node.node.nonce == nonce) else { return Ok(()) };
    let others = nodes.iter().filter(|peer| peer.is_reachable && own.descriptor.cannot_share_with(&peer.descriptor));
    let names: Vec<&str> = others.map(|peer| peer.descriptor.name.as_str()).collect();
    if names.is_empty() { Ok(()) } else { Err(MountError::PrivateLayer { nodes: names.join(", ") }) }
}

impl Identity {
    /// The name under which the node joins.
    #[must_use]
    pub fn node_name(&self) -> String {
        self.name.clone().unwrap_or_else(host_name)
    }
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use block::mem::MemDevice;
    use cluster::area::Seal;
    use cluster::area::descriptor::NodeDescriptor;
    use cluster::area::heartbeat::{Heartbeat, State};
    use cluster::id::{Generation, Nonce, SlotNo, SlotSet, Span};
    use cluster::times::Lease;

    use super::super::refuse_if_used;
    use super::*;

    /// Writes a heartbeat in slot 3, as a node on another machine would.
    async fn heartbeat(area: &Area, sequence: u64, state: State) {
        let (seal, offset) = (&area.header().seal, area.header().layout.slot(SlotNo(3)));
        let heartbeat = Heartbeat {
            nonce: Nonce(7),
            generation: Generation(1),
            sequence,
            state,
            lease: Lease::MIN,
            reachable: SlotSet(0),
            epoch: 1,
            latency: Span(0),
            descriptor: NodeDescriptor { name: "other".to_owned(), ..NodeDescriptor::empty() },
        };
        area.write(offset, &heartbeat.encode(seal, offset)).await.unwrap();
    }

    #[tokio::test]
    async fn exclusive_use_is_refused_while_a_peer_writes_heartbeats() {
        let device: Arc<dyn BlockDevice> = Arc::new(MemDevice::new(128 << 20));
        let seal = Seal { cluster: [1; 16], key: [2; 32] };
        let area = Area::create(Arc::clone(&device), seal, Lease::MIN, &[]).await.unwrap();
        refuse_if_used(Arc::clone(&device)).await.unwrap();
        let keep_alive = async {
            for sequence in 0..=u64::MAX {
                heartbeat(&area, sequence, State::Member).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        heartbeat(&area, 0, State::Member).await;
        let refused = tokio::select! {
            result = refuse_if_used(Arc::clone(&device)) => result,
            () = keep_alive => Ok(()),
        };
        assert!(matches!(refused, Err(MountError::InUseElsewhere { nodes }) if nodes == "other"));
        // The heartbeats have stopped, as after a crash.
        refuse_if_used(Arc::clone(&device)).await.unwrap();
        heartbeat(&area, 99, State::Clean).await;
        refuse_if_used(device).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn single_node_and_shared_mounts_exclude_each_other() {
        let device: Arc<dyn BlockDevice> = Arc::new(MemDevice::new(128 << 20));
        let identity = |name: &str| Identity { name: Some(name.to_owned()), ..Identity::default() };
        let alone = async |name| ClusterNode::join_single(Arc::clone(&device), &identity(name)).await;
        let join = async |name| ClusterNode::join(Arc::clone(&device), &identity(name)).await;
        assert!(alone("without an area").await.unwrap().is_none());
        let seal = Seal { cluster: [1; 16], key: [2; 32] };
        Area::create(Arc::clone(&device), seal, Lease::MIN, &[]).await.unwrap();

        let first = alone("first").await.unwrap().unwrap();
        assert!(matches!(join("late").await.err(), Some(MountError::UsedInSingleNodeMode { node }) if node == "first"));
        assert!(matches!(alone("late").await.err(), Some(MountError::InUseElsewhere { nodes }) if nodes == "first"));
        first.leave(true).await;

        let shares = join("second").await.unwrap();
        assert!(matches!(alone("late").await.err(), Some(MountError::InUseElsewhere { nodes }) if nodes == "second"));
        let third = join("third").await.unwrap();
        shares.leave(true).await;
        third.leave(true).await;
    }
}
