//! Tests the reserver with a real cluster area and a mock disk, which refuses the writes of unregistered paths.

use std::collections::BTreeMap;
use std::path::Path;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture, Operation};
use block::mem::MemDevice;
use cluster::area::Seal;
use cluster::area::descriptor::Fences;
use cluster::area::heartbeat::State;
use cluster::area::register::RegisterRecord;
use cluster::epoch::Epoch;
use cluster::id::{Generation, NodeId, SlotNo, SlotSet, Span};
use cluster::times::Lease;
use futures_util::FutureExt;

use super::super::registration::{PathId, PathSource, PathToDisk};
use super::retry::ConflictRetry;
use super::upkeep::EpochNodes;
use super::*;
use crate::fence::reservation::Reservations;

const DRAIN: Duration = Duration::from_millis(800);

#[derive(Default)]
struct LogicalUnit {
    /// The key of each registered nexus.
    keys: BTreeMap<u64, u64>,
    is_reserved: bool,
}

struct Nexus(Arc<Mutex<LogicalUnit>>, u64);

impl Reservations for Nexus {
    fn register(&mut self, key: u64) -> Result<(), FenceError> {
        self.0.lock().keys.insert(self.1, key);
        Ok(())
    }

    fn unregister(&mut self, _: u64) -> Result<(), FenceError> {
        self.0.lock().keys.remove(&self.1);
        Ok(())
    }

    fn reserve(&mut self, _: u64) -> Result<(), FenceError> {
        self.0.lock().is_reserved = true;
        Ok(())
    }

    fn preempt_and_abort(&mut self, _: u64, victim: u64) -> Result<(), FenceError> {
        self.0.lock().keys.retain(|_, key| *key != victim);
        Ok(())
    }

    fn has_key(&mut self, key: u64) -> Result<bool, FenceError> {
        Ok(self.0.lock().keys.get(&self.1).copied().unwrap_or(0) == key)
    }

    fn keys(&mut self) -> Result<Vec<u64>, FenceError> {
        Ok(self.0.lock().keys.values().copied().collect())
    }

    fn is_reserved(&mut self) -> Result<bool, FenceError> {
        Ok(self.0.lock().is_reserved)
    }
}

/// A machine's only path to the disk. A new nexus replaces it when the path fails over.
#[derive(Clone)]
struct Port {
    unit: Arc<Mutex<LogicalUnit>>,
    medium: Arc<MemDevice>,
    nexus: Arc<AtomicU64>,
}

impl Port {
    fn nexus(&self) -> u64 {
        self.nexus.load(Ordering::Relaxed)
    }
}

impl PathSource for Port {
    fn list(&self) -> Vec<PathId> {
        vec![("sdx".into(), self.nexus())]
    }

    fn open(&self, _: &Path) -> std::io::Result<PathToDisk> {
        Ok(Box::new(Nexus(Arc::clone(&self.unit), self.nexus())))
    }
}

impl BlockDevice for Port {
    fn geometry(&self) -> Geometry {
        self.medium.geometry()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.medium.read(offset_bytes, buf)
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        let unit = self.unit.lock();
        if unit.is_reserved && !unit.keys.contains_key(&self.nexus()) {
            let (operation, source) = (Operation::Write, rustix::io::Errno::BADE.into());
            return Box::pin(async move { Err(DeviceError::Io { operation, offset_bytes, len_bytes: 0, source }) });
        }
        self.medium.write(offset_bytes, data, durability)
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.medium.flush()
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.medium.discard(offset_bytes, len_bytes)
    }
}

/// Node `n` has key `n`, slot `n` and its own machine.
fn node_id(n: u8) -> NodeId {
    NodeId { slot: SlotNo(n), generation: Generation(1), nonce: Nonce(n.into()) }
}

fn descriptor(n: u8) -> NodeDescriptor {
    let host = HostProcess { machine: [n; 16], boot: [n; 16], ..HostProcess::default() };
    NodeDescriptor { name: format!("n{n}"), host, fences: Fences::RESERVATION, ..NodeDescriptor::default() }
}

fn nodes(members: &[u8]) -> EpochNodes {
    EpochNodes { members: members.iter().map(|n| (u64::from(*n), descriptor(*n))).collect(), victims: Vec::new() }
}

fn target(n: u8) -> Target {
    Target { node: node_id(n), descriptor: descriptor(n) }
}

fn epoch(number: u64, members: &[u8]) -> Epoch {
    let members = members.iter().copied().map(node_id).collect();
    Epoch { number, members, generations: [Generation(1); _], ..Epoch::none(Lease::MIN) }
}

struct Machine {
    reserver: Arc<Reserver>,
    port: Port,
    device: Arc<dyn BlockDevice>,
}

impl Machine {
    async fn write(&self) -> Result<(), DeviceError> {
        let offset = self.device.geometry().size_bytes - 4096;
        self.device.write(offset, IoBuf::copied_from(&[7; 4096]), Durability::Cached).await.map(drop)
    }
}

struct Cluster {
    unit: Arc<Mutex<LogicalUnit>>,
    medium: Arc<MemDevice>,
    area: Area,
}

impl Cluster {
    /// With nodes 1 and 2 as members.
    async fn of_two() -> (Self, Machine, Machine) {
        let medium = Arc::new(MemDevice::new(128 << 20));
        let seal = Seal { cluster: [1; 16], key: [2; 32] };
        let area = Area::create(Arc::<MemDevice>::clone(&medium), seal, Lease::MIN, &[]).await.unwrap();
        let cluster = Self { unit: Arc::default(), medium, area };
        let (one, two) = (cluster.machine(1, 1, None), cluster.machine(2, 2, None));
        for (n, machine) in [(1, &one), (2, &two)] {
            machine.reserver.register(Nonce(n.into()), Reserve::Auto).await.unwrap();
            cluster.record(n, epoch(1, &[1, 2]), None).await;
        }
        (cluster, one, two)
    }

    fn machine(&self, n: u8, nexus: u64, other_use: Option<&str>) -> Machine {
        let port =
            Port { unit: Arc::clone(&self.unit), medium: Arc::clone(&self.medium), nexus: Arc::new(nexus.into()) };
        let mut reserver = Reserver::new(self.area.clone(), None, descriptor(n).host);
        let other_use = other_use.map(str::to_owned);
        reserver.disk = Ok(BackingDisk { kind: DiskProtocol::Scsi, paths: Vec::new(), multipath: None, other_use });
        *reserver.registration.lock() = Some(DiskRegistration::over(Box::new(port.clone())));
        let (reserver, retry) = (Arc::new(reserver), ConflictRetry::default());
        retry.use_reserver(&reserver);
        Machine { reserver, device: retry.over(Arc::new(port.clone())), port }
    }

    /// Writes the register of node `n`.
    async fn record(&self, n: u8, decided: Epoch, accepted: Option<Epoch>) {
        self.record_as(n, descriptor(n), decided, accepted).await;
    }

    async fn record_as(&self, n: u8, descriptor: NodeDescriptor, decided: Epoch, accepted: Option<Epoch>) {
        let mut record = RegisterRecord { sequence: 1, nonce: Nonce(n.into()), descriptor, ..RegisterRecord::empty() };
        (record.paxos.instance, record.paxos.promised) = (decided.number + 1, 1);
        (record.decided, record.paxos.accepted) = (decided, accepted.map(|epoch| (1, epoch)));
        let header = self.area.header();
        let offset = header.layout.register(SlotNo(n), record.copy());
        self.area.write(offset, &record.encode(&header.seal, offset)).await.unwrap();
    }

    /// Writes a heartbeat of node `n`.
    async fn heartbeat(&self, n: u8, descriptor: NodeDescriptor, sequence: u64) {
        let heartbeat = Heartbeat {
            nonce: Nonce(n.into()),
            generation: Generation(1),
            sequence,
            state: State::Member,
            lease: Lease::MIN,
            reachable: SlotSet(0),
            epoch: 1,
            latency: Span(0),
            descriptor,
        };
        let header = self.area.header();
        let offset = header.layout.slot(SlotNo(n));
        self.area.write(offset, &heartbeat.encode(&header.seal, offset)).await.unwrap();
    }

    fn keys(&self) -> Vec<u64> {
        self.unit.lock().keys.values().copied().collect()
    }
}

#[tokio::test]
async fn a_write_on_a_new_path_registers_it_and_succeeds() {
    let (cluster, _one, two) = Cluster::of_two().await;
    two.port.nexus.store(5, Ordering::Relaxed);
    let (first, second) = tokio::join!(two.write(), two.write());
    first.and(second).unwrap();
    assert_eq!(cluster.keys(), [1, 2, 2]);
}

#[tokio::test]
async fn a_path_is_not_registered_while_a_write_is_in_flight() {
    let (cluster, _one, two) = Cluster::of_two().await;
    two.port.nexus.store(5, Ordering::Relaxed);
    let in_flight = two.reserver.writes.read().await;
    let reserver = Arc::clone(&two.reserver);
    let repair = tokio::spawn(async move { reserver.repair(None).await });
    // New writes queue behind the repair.
    while two.reserver.writes.read().now_or_never().is_some() {
        assert!(!repair.is_finished());
        tokio::task::yield_now().await;
    }
    assert_eq!(cluster.keys(), [1, 2]);
    drop(in_flight);
    assert!(repair.await.unwrap());
}

#[tokio::test]
async fn heartbeats_continue_while_a_registration_waits_for_filesystem_writes() {
    let (cluster, _one, two) = Cluster::of_two().await;
    let (old_path, retry) = (Port { nexus: Arc::new(2.into()), ..two.port.clone() }, ConflictRetry::default());
    retry.use_reserver(&two.reserver);
    let area = cluster.area.clone().wrap_device(|_| retry.over_area(Arc::new(old_path)));
    two.port.nexus.store(5, Ordering::Relaxed);
    let in_flight = two.reserver.writes.read().await;
    let reserver = Arc::clone(&two.reserver);
    let repair = tokio::spawn(async move { reserver.repair(None).await });
    while two.reserver.writes.read().now_or_never().is_some() {
        tokio::task::yield_now().await;
    }
    let heartbeat = area.write(area.header().layout.slot(SlotNo(2)), &[0; 4096]);
    tokio::time::timeout(Duration::from_secs(10), heartbeat).await.expect("the heartbeat is blocked").unwrap();
    drop(in_flight);
    assert!(repair.await.unwrap());
}

#[tokio::test]
async fn possibly_evicted_node_does_not_register_a_new_path() {
    for (decided, accepted) in [(epoch(2, &[1]), None), (epoch(1, &[1, 2]), Some(epoch(2, &[1])))] {
        let (cluster, _one, two) = Cluster::of_two().await;
        cluster.record(1, decided, accepted).await;
        two.port.nexus.store(5, Ordering::Relaxed);
        assert!(two.write().await.unwrap_err().to_string().contains("reservation conflict"));
        assert_eq!(cluster.keys(), [1, 2]);
    }
}

#[tokio::test]
async fn fencing_is_confirmed_after_the_drain_time_and_the_victim_stays_out() {
    let (cluster, one, two) = Cluster::of_two().await;
    let started = std::time::Instant::now();
    one.reserver.fence(target(2), DRAIN).await.unwrap();
    assert!(started.elapsed() >= DRAIN);
    assert!(two.write().await.is_err());
    two.reserver.check(&nodes(&[1, 2])).await;
    assert!(two.reserver.fault().unwrap().contains("key was removed"));
    assert_eq!(cluster.keys(), [1]);
}

#[tokio::test]
async fn members_restore_lost_keys_and_report_the_fault_until_then() {
    let (cluster, one, two) = Cluster::of_two().await;
    *cluster.unit.lock() = LogicalUnit::default();
    assert!(one.reserver.check(&nodes(&[1, 2])).await);
    assert!(one.reserver.fault().unwrap().contains("when node n2 has registered"));
    assert!(!cluster.unit.lock().is_reserved);
    assert!(two.reserver.check(&nodes(&[1, 2])).await);
    assert!(!one.reserver.check(&nodes(&[1, 2])).await);
    assert_eq!((one.reserver.fault(), two.reserver.fault()), (None, None));
    assert!(cluster.unit.lock().is_reserved);
}

#[tokio::test]
async fn member_with_missing_key_is_reported_and_not_counted_as_fenced() {
    let (cluster, one, _two) = Cluster::of_two().await;
    one.reserver.check(&nodes(&[1, 2])).await;
    assert_eq!(one.reserver.fault(), None);
    assert!(one.reserver.lists(Nonce(2)).await);
    cluster.unit.lock().keys.insert(2, 99);
    assert!(!one.reserver.lists(Nonce(2)).await);
    one.reserver.check(&nodes(&[1, 2])).await;
    assert!(one.reserver.fault().unwrap().contains("does not list the key of node n2"));
    assert!(matches!(one.reserver.fence(target(2), DRAIN).await, Err(FenceError::NotConfirmed { .. })));
}

#[tokio::test]
async fn a_node_that_shares_an_initiator_leaves_the_key_of_its_peer_and_has_no_method() {
    let (cluster, _one, _two) = Cluster::of_two().await;
    let three = cluster.machine(3, 2, None);
    let error = three.reserver.register(Nonce(3), Reserve::Auto).await.unwrap_err();
    assert!(error.to_string().contains("shares an initiator with node n2"), "{error}");
    assert_eq!(cluster.keys(), [1, 2]);
    // A new incarnation of node 2 does replace the key.
    cluster.machine(2, 2, None).reserver.register(Nonce(4), Reserve::Auto).await.unwrap();
    assert_eq!(cluster.keys(), [1, 4]);
}

/// As in a rolling upgrade. The other member's heartbeat does not move, as during a stall.
#[tokio::test]
async fn an_unregistered_member_defers_the_reservation_until_it_has_mounted_again() {
    let (cluster, one, two) = Cluster::of_two().await;
    *cluster.unit.lock() = LogicalUnit::default();
    cluster.heartbeat(2, NodeDescriptor { fences: Fences::default(), ..descriptor(2) }, 1).await;
    one.reserver.register(Nonce(1), Reserve::Auto).await.unwrap();
    one.reserver.check(&nodes(&[1, 2])).await;
    two.write().await.unwrap();
    assert!(one.reserver.fault().unwrap().contains("when node n2 has registered"));

    cluster.machine(2, 2, None).reserver.register(Nonce(2), Reserve::Auto).await.unwrap();
    one.reserver.check(&nodes(&[1, 2])).await;
    assert!(cluster.unit.lock().is_reserved);
    assert_eq!((cluster.keys(), one.reserver.fault()), (vec![1, 2], None));
}

#[tokio::test]
async fn a_disk_with_other_data_is_reserved_only_on_request() {
    let (cluster, _one, _two) = Cluster::of_two().await;
    *cluster.unit.lock() = LogicalUnit::default();
    let three = cluster.machine(3, 3, Some("the disk also holds sda2"));
    let error = three.reserver.register(Nonce(3), Reserve::Auto).await.unwrap_err().to_string();
    assert!(error.contains("sda2") && error.contains("fence=scsi-pr"), "{error}");
    assert!(cluster.keys().is_empty());
    three.reserver.register(Nonce(3), Reserve::Scsi).await.unwrap();
    assert!(cluster.unit.lock().is_reserved);
}

/// Nexus 5 is a path of machine 2 that is down while that machine mounts again.
async fn keys_after_remount(cluster: &Cluster, earlier: HostProcess, working_nexus: u64) -> Vec<u64> {
    cluster.unit.lock().keys.insert(5, 2);
    cluster.record_as(2, NodeDescriptor { host: earlier, ..descriptor(2) }, epoch(2, &[1]), None).await;
    cluster.machine(2, working_nexus, None).reserver.register(Nonce(4), Reserve::Auto).await.unwrap();
    cluster.keys()
}

#[tokio::test]
async fn a_mount_after_a_reboot_removes_the_earlier_key_from_failed_paths() {
    let (cluster, one, _two) = Cluster::of_two().await;
    assert_eq!(keys_after_remount(&cluster, HostProcess { boot: [9; 16], ..descriptor(2).host }, 6).await, [1, 4]);
    one.reserver.fence(target(4), DRAIN).await.unwrap();
    assert!(cluster.machine(2, 5, None).write().await.is_err(), "the returning path escapes fencing");
}

#[tokio::test]
async fn earlier_key_of_a_reused_slot_is_found_on_a_working_path() {
    let (cluster, _one, _two) = Cluster::of_two().await;
    assert_eq!(keys_after_remount(&cluster, descriptor(7).host, 2).await, [1, 4]);
}

#[tokio::test]
async fn keys_of_other_machines_and_of_nodes_that_may_be_running_stay() {
    for earlier in [descriptor(7).host, HostProcess { pid: 1, ..descriptor(2).host }] {
        let (cluster, _one, _two) = Cluster::of_two().await;
        assert_eq!(keys_after_remount(&cluster, earlier, 6).await, [1, 2, 2, 4]);
    }
}

/// Machine 2 registers key 4 through `nexus`. Member 2 has its identity and another boot ID.
async fn register_beside_other_boot(cluster: &Cluster, nexus: u64, is_running: bool) -> Result<(), FenceError> {
    let other = NodeDescriptor { host: HostProcess { boot: [9; 16], ..descriptor(2).host }, ..descriptor(2) };
    cluster.record_as(2, other.clone(), epoch(1, &[1, 2]), None).await;
    cluster.heartbeat(2, other.clone(), 0).await;
    let machine = cluster.machine(2, nexus, None);
    let mut registering = std::pin::pin!(machine.reserver.register(Nonce(4), Reserve::Auto));
    let mut sequence = 0;
    loop {
        if let Ok(result) = tokio::time::timeout(Duration::from_millis(10), &mut registering).await {
            return result;
        }
        if is_running {
            sequence += 1;
            cluster.heartbeat(2, other.clone(), sequence).await;
        }
    }
}

#[tokio::test]
async fn a_running_twin_keeps_its_key() {
    let (cluster, _one, two) = Cluster::of_two().await;
    register_beside_other_boot(&cluster, 6, true).await.unwrap();
    assert_eq!(cluster.keys(), [1, 2, 4]);
    two.write().await.unwrap();
}

#[tokio::test]
async fn a_running_twin_that_shares_the_initiator_keeps_its_key() {
    let (cluster, _one, _two) = Cluster::of_two().await;
    let error = register_beside_other_boot(&cluster, 2, true).await.unwrap_err();
    assert!(error.to_string().contains("shares an initiator with node n2"), "{error}");
    assert_eq!(cluster.keys(), [1, 2]);
}

#[tokio::test]
async fn a_running_twin_without_a_key_is_not_locked_out() {
    let (cluster, _one, two) = Cluster::of_two().await;
    *cluster.unit.lock() = LogicalUnit::default();
    register_beside_other_boot(&cluster, 6, true).await.unwrap();
    assert!(!cluster.unit.lock().is_reserved);
    two.write().await.unwrap();
}

#[tokio::test]
async fn the_key_of_a_previous_boot_is_removed_after_a_lease_without_heartbeats() {
    let (cluster, _one, _two) = Cluster::of_two().await;
    let started = std::time::Instant::now();
    register_beside_other_boot(&cluster, 6, false).await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(Lease::MIN.as_ms().into()));
    assert_eq!(cluster.keys(), [1, 4]);
}
