//! Joins the cluster of a volume from a Linux host.
//!
//! | Entry point | Purpose | Other members | Journals of failed nodes |
//! | --- | --- | --- | --- |
//! | `join` | A shared mount | Allowed | Replayed |
//! | `join_single` | A mount with `-o single`, or an offline command | Refused | Replayed |
//! | `recover` | `lunfs evict` on an unmounted volume | Refused | Replayed; the node then leaves |
//! | `for_repair` | fsck | Refused | Left to the caller |
//!
//! Each opens the cluster area and calls [`join_area`], which starts the node, waits for its admission, and makes the
//! checks that only a member can make. A node that fails at any step has left the cluster.

use std::path::Path;
use std::sync::Arc;

use block::device::BlockDevice;
use cluster::area::seal::Flaw;
use cluster::area::{Area, AreaError, Extent};
use support::progress;

use super::addresses::{self, Interfaces};
use super::area_location::{area_of, mount_error, unless_absent};
use super::disk_gone::SysfsEntry;
use super::fence::reserve::{ConflictRetry, Reserver};
use super::in_flight::NotedDevice;
use super::layers::{DeviceStack, PrivateLayer};
use super::{Identity, clones, member, non_member, reverts, waiting};
use crate::error::{MountError, REPAIR_NODE_PREFIX};
use crate::runtime::member::{Member, Settings};
use crate::runtime::{ClusterNode, Frontend, JoinError, Terms};

type DeviceHandle = Arc<dyn BlockDevice>;

/// Whether other nodes may be members too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Shared,
    SingleNode,
}

impl ClusterNode {
    /// Joins the nodes that have the volume on `device` mounted. Call it within a tokio runtime. Only a mount has a
    /// `frontend`, and only a mount uses the host's fencing file.
    ///
    /// # Errors
    /// The volume cannot be shared, no socket is available, or nodes that may be alive cannot be reached.
    pub async fn join(
        device: DeviceHandle,
        identity: &Identity,
        frontend: Option<Arc<dyn Frontend>>,
    ) -> Result<Self, MountError> {
        let (device, lane) = lanes(device)?;
        let area = area_of(&lane).await.map_err(mount_error)?;
        join_area(device, area, identity, Mode::Shared, Terms { frontend, ..Terms::default() }).await
    }

    /// Joins in single-node mode, which excludes all other nodes. It returns once the journals of failed nodes are
    /// replayed. `None`: the volume has no cluster area, so no other node can share it either.
    ///
    /// # Errors
    /// Other nodes have the volume mounted, or may have.
    pub(crate) async fn join_single(
        device: DeviceHandle,
        identity: &Identity,
        frontend: Option<Arc<dyn Frontend>>,
    ) -> Result<Option<Self>, MountError> {
        let (device, lane) = lanes(device)?;
        let Some(area) = unless_absent(area_of(&lane).await)? else { return Ok(None) };
        join_area(device, area, identity, Mode::SingleNode, Terms { frontend, ..Terms::default() }).await.map(Some)
    }

    /// Recovers the journals of all failed nodes of an unmounted volume. `dead` names the nodes that the operator
    /// confirms to be powered off.
    ///
    /// # Errors
    /// Other nodes have the volume mounted, or may have.
    pub async fn recover(device: DeviceHandle, identity: &Identity, dead: &[String]) -> Result<(), MountError> {
        let (device, lane) = lanes(device)?;
        let area = area_of(&lane).await.map_err(MountError::Area)?;
        let terms = Terms { dead: dead.to_vec(), ..Terms::default() };
        let node = join_area(device, area, identity, Mode::SingleNode, terms).await?;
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
        device: DeviceHandle,
        path: &Path,
        area: Extent,
        dead: &[String],
    ) -> Result<Self, MountError> {
        let (device, lane) = lanes(device)?;
        let area = Area::find(lane, area, &[]).await.map_err(MountError::Area)?;
        let mut identity = Identity::at(path);
        identity.name = Some(format!("{REPAIR_NODE_PREFIX}{}", identity.node_name()));
        let terms = Terms { frontend: None, skips_replay: true, dead: dead.to_vec() };
        join_area(device, area, &identity, Mode::SingleNode, terms).await
    }
}

async fn join_area(
    device: DeviceHandle,
    area: Area,
    identity: &Identity,
    mode: Mode,
    terms: Terms,
) -> Result<ClusterNode, MountError> {
    // A successor is a daemon that replaces another one. Peers wait for it, so it skips each step that can be slow.
    let is_successor = terms.frontend.as_ref().is_some_and(|frontend| frontend.is_successor());
    let (node, reserver) = start(device, area, identity, mode, terms, is_successor).await?;
    let _reporting = waiting::report(&node.member, &node.core);
    wait_for_admission(&node, identity, &reserver).await?;
    if let Err(error) = check_as_member(&node.member, &reserver, is_successor).await {
        node.leave(true).await;
        return Err(error);
    }
    if let Some(disk) = identity.fencing.device.as_deref().and_then(SysfsEntry::of) {
        node.stop_when_removed(disk.gone());
    }
    Ok(node)
}

/// Checks this host, sets up its fencing methods, and starts a node that requests to join.
async fn start(
    device: DeviceHandle,
    area: Area,
    identity: &Identity,
    mode: Mode,
    terms: Terms,
    is_successor: bool,
) -> Result<(ClusterNode, Arc<Reserver>), MountError> {
    let retry = ConflictRetry::default();
    let device = retry.over(device);
    let area = area.wrap_device(|area_device| retry.over_area(area_device));
    let keys = area.keys().await.map_err(MountError::Area)?;
    let fencing = identity.fencing.clone();
    let setup = if terms.frontend.is_some() { Some(fencing.prepare(&area, is_successor).await?) } else { None };
    let settings = settings(area, identity, mode).await;
    let process = clones::own_host(&settings).await?;
    reverts::refuse_beside_original(&settings.area, process).await?;
    let (platform, fencer) =
        member::platform(process, &settings, fencing, setup).map_err(MountError::system("joining the cluster"))?;
    // A successor joins even beside a twin, because programs depend on the mount.
    if !is_successor {
        tokio::select! {
            checked = clones::refuse_twins(&fencer.reserver.twins, settings.is_single_node) => checked?,
            () = identity.until_cancelled() => return Err(MountError::Interrupted),
        }
    }
    retry.use_reserver(&fencer.reserver);
    let node = ClusterNode::start(device, settings, platform, terms);
    member::watch_handler(&node.member);
    node.member.use_keys(keys);
    tokio::spawn(node.member.clone().follow_keys());
    Arc::clone(&fencer).maintain(&node.member);
    if mode == Mode::Shared {
        tokio::spawn(addresses::follow(node.member.clone(), identity.addresses.is_empty()));
    }
    Ok((node, Arc::clone(&fencer.reserver)))
}

async fn settings(area: Area, identity: &Identity, mode: Mode) -> Settings {
    let (name, port, is_single_node) = (identity.node_name(), identity.port, mode == Mode::SingleNode);
    // A node in single-node mode has no peers, so it needs neither addresses nor a device that hosts can share.
    let mut settings = Settings { area, name, port, addresses: Vec::new(), is_single_node, has_private_layer: false };
    if mode == Mode::Shared {
        if let Some(device) = identity.fencing.device.clone() {
            let found = tokio::task::spawn_blocking(move || find_private_layer(&device));
            settings.has_private_layer = found.await.unwrap_or(true);
        }
        settings.addresses =
            if identity.addresses.is_empty() { Interfaces::read().choice(0) } else { identity.addresses.clone() };
    }
    settings
}

/// The node has left if this fails.
async fn wait_for_admission(node: &ClusterNode, identity: &Identity, reserver: &Reserver) -> Result<(), MountError> {
    // A reserved disk may reveal its write cache only when this node registers, which precedes any journal replay.
    let stop = async {
        tokio::select! {
            () = identity.until_cancelled() => {}
            () = reserver.until_flushes_are_lost() => {}
        }
    };
    let Err(error) = node.admitted(stop).await else { return Ok(()) };
    check_flushes(reserver)?;
    Err(match error {
        JoinError::Refused(error) => error,
        JoinError::NoReply => non_member::no_reply_error(node.member.cluster_area(), node.member.port()).await,
    })
}

async fn check_as_member(member: &Member, reserver: &Reserver, is_successor: bool) -> Result<(), MountError> {
    check_flushes(reserver)?;
    match member.cluster_area().keys().await {
        Ok(keys) => member.use_keys(keys),
        // The area was replaced during the join, so later nodes would not see this one.
        Err(AreaError::Header(Flaw::Cluster | Flaw::Forged)) => {
            let message = "cannot join the cluster: another command has replaced the cluster area; try again";
            return Err(MountError::Failed(message.to_owned()));
        }
        Err(error) => tracing::debug!(%error, "cannot read the cluster key again"),
    }
    clones::check_duplicates(member, is_successor)?;
    check_private_layers(member)
}

fn check_flushes(reserver: &Reserver) -> Result<(), MountError> {
    reserver.lost_flushes().map_or(Ok(()), |cause| Err(MountError::Failed(format!("cannot join the cluster: {cause}"))))
}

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

/// Warns of each layer below `device` that hosts may be unable to share, and returns whether that is certain for one.
/// Blocks.
fn find_private_layer(device: &Path) -> bool {
    let layers = DeviceStack::of(device).map(|stack| stack.private_layers()).unwrap_or_default();
    for layer in &layers {
        progress::warn(&format!("{layer} {}", layer.remedy()));
    }
    layers.iter().any(PrivateLayer::is_identified)
}

/// Fails if a member on another host has admitted this node in spite of a private layer, as 0.5.0 does.
fn check_private_layers(member: &Member) -> Result<(), MountError> {
    let (nodes, nonce) = member.statuses();
    let Some(own) = nodes.iter().find(|node| node.node.nonce == nonce) else { return Ok(()) };
    let others = nodes.iter().filter(|peer| peer.is_reachable && own.descriptor.cannot_share_with(&peer.descriptor));
    let names: Vec<&str> = others.map(|peer| peer.descriptor.name.as_str()).collect();
    if names.is_empty() { Ok(()) } else { Err(MountError::PrivateLayer { nodes: names.join(", ") }) }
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
            descriptor: NodeDescriptor { name: "other".to_owned(), ..NodeDescriptor::default() },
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
        let alone = async |name| ClusterNode::join_single(Arc::clone(&device), &identity(name), None).await;
        let join = async |name| ClusterNode::join(Arc::clone(&device), &identity(name), None).await;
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
