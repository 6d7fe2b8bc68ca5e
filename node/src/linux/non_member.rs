//! Detects other nodes by their disk heartbeats, for a node that is not a member. The other nodes cannot see such a
//! node.

use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, DeviceError};
use cluster::area::heartbeat::{Heartbeat, State};
use cluster::area::{Area, AreaError};
use cluster::id::Tick;
use cluster::times::Lease;
use tokio::sync::watch;

use super::area_location::unless_absent;
use super::area_of;
use crate::error::MountError;
use crate::runtime::{Gate, SingleNodeLocks, member};

/// How long requests wait for heartbeats that cannot be read.
const UNREADABLE_MAX: Duration = Duration::from_secs(60);

/// Fails if the heartbeat of any node on `device` advances. It serves a node that needs the volume exclusively but does
/// not write to the cluster area, as on a read-only device.
///
/// # Errors
/// `InUseElsewhere`, or the device cannot be read.
pub async fn refuse_if_used(device: Arc<dyn BlockDevice>) -> Result<(), MountError> {
    // Without a cluster area no node can share the volume, and another host's single-node mount cannot be detected. An
    // area that is unreadable, or of an unknown version, is an error.
    let Some(area) = unless_absent(area_of(&device).await)? else { return Ok(()) };
    let read_heartbeats = async || area.active_heartbeats().await.map_err(|error| MountError::Area(error.into()));
    let before = read_heartbeats().await?;
    // A mount may have chosen a longer lease than the volume was made with.
    let lease = before.iter().map(|heartbeat| heartbeat.lease).fold(area.header().lease, Lease::max);
    let times = lease.times();
    let deadline = tokio::time::Instant::now() + Duration::from_micros(times.disk_silent().0);
    // Nodes that have left cleanly are not listed, so usually there is no wait.
    while !before.is_empty() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_micros(times.heartbeat().0)).await;
        let now = read_heartbeats().await?;
        let names: Vec<&str> = advanced(&before, &now).map(|heartbeat| heartbeat.descriptor.name.as_str()).collect();
        if !names.is_empty() {
            return Err(MountError::InUseElsewhere { nodes: names.join(", ") });
        }
    }
    Ok(())
}

/// Watches for other nodes on behalf of a node that cannot join, and so cannot exclude them. Returns a lock service for
/// single-node mode, and a flag. Once another node writes a heartbeat, the service's lease gate closes for good and the
/// flag becomes true. The same happens if the heartbeats cannot be read at the start, or later for a minute.
pub async fn watch_for_other_nodes(device: Arc<dyn BlockDevice>) -> (SingleNodeLocks, watch::Receiver<bool>) {
    let (sender, has_other_nodes) = watch::channel(false);
    let gate = Arc::new(Gate::new(super::clock::current()));
    gate.open_until(Tick(u64::MAX));
    let result = (SingleNodeLocks::for_non_member(Arc::clone(&gate)), has_other_nodes);
    let first_read = match area_of(&device).await {
        Ok(area) => area.heartbeats().await.map(|before| (area, before)),
        Err(AreaError::Device(error)) => Err(error),
        // Without a cluster area there are no heartbeats to watch.
        Err(_) => return result,
    };
    let end = move |gate: &Gate, watched: Result<(), DeviceError>| {
        if let Err(error) = watched {
            tracing::error!(%error, "cannot read the heartbeats, so another node may be writing; mount the volume again");
        }
        gate.close_for_good();
        sender.send_replace(true);
    };
    match first_read {
        Ok((area, before)) => _ = tokio::spawn(async move { end(&gate, until_changed(&area, &before, &gate).await) }),
        Err(error) => end(&gate, Err(error)),
    }
    result
}

/// Returns when a heartbeat differs from `before`. `gate` is closed while they cannot be read. A node that has come and
/// gone meanwhile has left its last heartbeat.
async fn until_changed(area: &Area, before: &[Heartbeat], gate: &Gate) -> Result<(), DeviceError> {
    // At a quarter of the heartbeat interval, a joining node is noticed before it changes the filesystem.
    let pause = Duration::from_micros(area.header().lease.times().heartbeat().part(1, 4).0);
    let mut failing_since: Option<tokio::time::Instant> = None;
    loop {
        match (area.heartbeats().await, failing_since) {
            (Ok(now), _) if advanced(before, &now).next().is_some() => return Ok(()),
            (Ok(_), None) => {}
            (Ok(_), Some(_)) => {
                failing_since = None;
                gate.open_until(Tick(u64::MAX));
            }
            (Err(error), None) => {
                tracing::warn!(%error, "cannot read the heartbeats of other nodes; requests wait");
                failing_since = Some(tokio::time::Instant::now());
                gate.open_until(Tick(0));
            }
            (Err(error), Some(since)) if since.elapsed() >= UNREADABLE_MAX => return Err(error),
            (Err(_), Some(_)) => {}
        }
        tokio::time::sleep(pause).await;
    }
}

/// The heartbeats in `now` that are not in `before`: those of live nodes.
pub(super) fn advanced<'a>(before: &'a [Heartbeat], now: &'a [Heartbeat]) -> impl Iterator<Item = &'a Heartbeat> {
    now.iter()
        .filter(|heartbeat| before.iter().all(|old| (old.nonce, old.sequence) != (heartbeat.nonce, heartbeat.sequence)))
}

/// The error of a node on `own_port` that got no reply. It names the nodes that have not unmounted the volume.
pub(super) async fn no_reply_error(area: &Area, own_port: u16) -> MountError {
    let mut members = area.active_heartbeats().await.unwrap_or_default();
    // A bootstrapping node, which may be this one, has not mounted the volume.
    members.retain(|heartbeat| heartbeat.state != State::Bootstrapping);
    if members.is_empty() {
        let message = "cannot join the cluster: no other node has the volume mounted, but the disk did not complete this \
                       node's heartbeats in time. Check the storage path (dmesg) and other load on the disk";
        return MountError::Failed(message.to_owned());
    }
    let described = members.iter().map(|heartbeat| {
        let addresses: Vec<String> =
            heartbeat.descriptor.addresses.iter().map(|at| member::address(at).to_string()).collect();
        format!("{} ({})", heartbeat.descriptor.name, addresses.join(", "))
    });
    let nodes = described.collect::<Vec<_>>().join(", ");
    let ports: Vec<u16> =
        members.iter().flat_map(|heartbeat| &heartbeat.descriptor.addresses).map(|at| at.port()).collect();
    if ports.is_empty() {
        return MountError::OutOfReach { nodes };
    }
    let [firewalld, ufw] = crate::linux::ports::firewall_commands(ports.into_iter().chain([own_port]));
    MountError::Failed(format!(
        "cannot join the cluster: no network connection to {nodes}. Check the addresses (-o addr=IP), and open the \
         firewall on every node with '{firewalld}' or '{ufw}'"
    ))
}

#[cfg(test)]
mod tests {
    use block::device::Operation;
    use block::faulty::FaultyDevice;
    use block::mem::MemDevice;
    use cluster::area::Seal;
    use cluster::area::descriptor::NodeDescriptor;
    use cluster::id::{Generation, Nonce, SlotNo, SlotSet, Span};
    use fs_core::glock::service::LockService;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    /// An area, and a path to its disk that can fail.
    async fn area_and_path() -> (Area, Arc<FaultyDevice>) {
        let disk: Arc<dyn BlockDevice> = Arc::new(MemDevice::new(128 << 20));
        let seal = Seal { cluster: [1; 16], key: [2; 32] };
        (Area::create(Arc::clone(&disk), seal, Lease::MIN, &[]).await.unwrap(), Arc::new(FaultyDevice::new(disk)))
    }

    #[tokio::test]
    async fn a_node_that_comes_and_goes_during_read_errors_is_noticed() {
        let (area, path) = area_and_path().await;
        let (locks, mut has_other_nodes) = watch_for_other_nodes(Arc::<FaultyDevice>::clone(&path)).await;
        let fail_reads = async || {
            path.fail_from(Operation::Read, 0);
            tokio::time::timeout(LIMIT, locks.lapsed()).await.expect("the gate stays open without heartbeats");
        };
        fail_reads().await;
        path.heal();
        locks.wait_for_lease().await.unwrap();

        fail_reads().await;
        let last_heartbeat = Heartbeat {
            nonce: Nonce(7),
            generation: Generation(1),
            sequence: 9,
            state: State::Clean,
            lease: Lease::MIN,
            reachable: SlotSet::default(),
            epoch: 1,
            latency: Span(0),
            descriptor: NodeDescriptor::default(),
        };
        let offset = area.header().layout.slot(SlotNo(0));
        area.write(offset, &last_heartbeat.encode(&area.header().seal, offset)).await.unwrap();
        path.heal();
        locks.wait_for_lease().await.unwrap_err();
        has_other_nodes.wait_for(|has_other_nodes| *has_other_nodes).await.unwrap();
    }

    #[tokio::test]
    async fn a_watch_that_cannot_start_allows_no_request() {
        let (_, path) = area_and_path().await;
        path.fail_from(Operation::Read, 0);
        let (locks, _) = watch_for_other_nodes(path).await;
        assert!(!locks.is_lease_valid());
    }

    #[tokio::test]
    async fn a_join_that_times_out_without_peers_blames_the_disk() {
        let seal = Seal { cluster: [1; 16], key: [2; 32] };
        let area = Area::create(Arc::new(MemDevice::new(128 << 20)), seal, Lease::MIN, &[]).await.unwrap();
        let message = no_reply_error(&area, 7450).await.to_string();
        assert!(message.contains("storage path") && !message.contains("network"), "{message}");
    }
}
