//! Fences by persistent reservation: registers this node's key, reserves the disk, and preempts the keys of victims.
//!
//! A node's key is the nonce of its incarnation. A node reserves a disk only if that excludes no member. It registers
//! with a disk that is already reserved whatever its options say, because it could not write otherwise.

mod registers;
mod retry;
#[cfg(test)]
mod tests;
mod upkeep;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use block::device::DeviceError;
use cluster::area::Area;
use cluster::area::descriptor::{HostProcess, NodeDescriptor};
use cluster::area::heartbeat::Heartbeat;
use cluster::area::policy::Reserve;
use cluster::id::Nonce;
use parking_lot::Mutex;
use registers::SlotRegisters;
use tokio::runtime::Handle;

use super::describe_error;
use super::disk::{BackingDisk, DiskProtocol};
use super::host_lock::{RUN_DIRECTORY, UsageLock};
use super::registration::DiskRegistration;
use crate::fence::reservation::{Preempted, without_registration};
use crate::fence::same_host::SameHostFence;
use crate::fence::{FenceError, Target};
use crate::linux::twins::TwinWatch;

pub(in crate::linux) use retry::ConflictRetry;
pub(in crate::linux) use upkeep::watch;

/// Delay before a failed registration is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

fn unusable(reason: impl Into<String>) -> FenceError {
    FenceError::Unusable { method: "reservation", reason: reason.into() }
}

fn unreadable(error: DeviceError) -> FenceError {
    unusable(format!("cannot read the cluster area: {error}"))
}

fn shared_initiator(peer: &str) -> FenceError {
    unusable(format!(
        "this node shares an initiator with node {peer}, as guests with a passthrough disk on one host do, so the disk \
         cannot fence it. Use a fence agent"
    ))
}

/// This node's use of the disk's persistent reservations.
pub(in crate::linux) struct Reserver {
    area: Area,
    host: HostProcess,
    pub(in crate::linux) twins: TwinWatch,
    /// The disk below the volume, or why there is none.
    disk: Result<BackingDisk, String>,
    /// The device that holds the volume.
    device: Option<PathBuf>,
    users: Option<UsageLock>,
    registration: Mutex<Option<DiskRegistration>>,
    /// The key that this node has registered; 0: none.
    key: AtomicU64,
    /// Held while this node registers.
    registering: tokio::sync::Mutex<()>,
    /// Notified when a registration has made the kernel detect the write cache again.
    redetected: tokio::sync::Notify,
    /// Held shared by each filesystem write in flight, and exclusively while a member registers a path.
    writes: Arc<tokio::sync::RwLock<()>>,
    /// The same for the cluster area. It is taken second, so heartbeats continue while filesystem writes drain.
    area_writes: Arc<tokio::sync::RwLock<()>>,
    /// Whether a path may be registered although this node was fenced. Writes fail until the next incarnation.
    is_barred: AtomicBool,
    /// How often paths were registered after joining.
    repairs: AtomicU64,
    fault: Mutex<Option<String>>,
    has_left: AtomicBool,
    runtime: Handle,
}

impl Reserver {
    /// `host` is this process. Changes nothing on the disk. Must be called within a runtime.
    pub(in crate::linux) fn new(area: Area, device: Option<PathBuf>, host: HostProcess) -> Self {
        let no_device = || Err("the volume has no backing device".to_owned());
        let disk = device.as_ref().map_or_else(no_device, |device| BackingDisk::below(device));
        Self {
            twins: TwinWatch::new(area.clone(), host),
            area,
            host,
            users: disk.as_ref().ok().and_then(|disk| UsageLock::join(RUN_DIRECTORY.as_ref(), disk).ok()),
            disk,
            device,
            registration: Mutex::default(),
            key: AtomicU64::new(0),
            registering: tokio::sync::Mutex::default(),
            redetected: tokio::sync::Notify::new(),
            writes: Arc::default(),
            area_writes: Arc::default(),
            is_barred: AtomicBool::new(false),
            repairs: AtomicU64::new(0),
            fault: Mutex::default(),
            has_left: AtomicBool::new(false),
            runtime: Handle::current(),
        }
    }

    fn key(&self) -> Option<u64> {
        Some(self.key.load(Ordering::Relaxed)).filter(|key| *key != 0)
    }

    /// Whether there is a disk that may support reservations.
    pub(in crate::linux) const fn has_disk(&self) -> bool {
        self.disk.is_ok()
    }

    /// Why the method does not work now although [`register`](Self::register) succeeded. Begins with the method's name.
    pub(in crate::linux) fn fault(&self) -> Option<String> {
        self.fault.lock().clone()
    }

    /// The problem and its remedy, if the volume's device does not flush the disk's write cache.
    pub(in crate::linux) fn lost_flushes(&self) -> Option<String> {
        Some(block::flushes::check(self.device.as_ref()?).err()?.to_string())
    }

    /// Returns once a registration has revealed a write cache that the volume's device does not flush.
    pub(in crate::linux) async fn until_flushes_are_lost(&self) {
        loop {
            self.redetected.notified().await;
            if self.lost_flushes().is_some() {
                return;
            }
        }
    }

    /// Preempts the victim's key. Unless the disk has aborted the victim's writes, waits for them to drain and verifies
    /// the reservation again. `Ok` confirms that no write of the victim can reach the disk any more.
    pub(in crate::linux) async fn fence(self: &Arc<Self>, target: Target, drain: Duration) -> Result<(), FenceError> {
        let victim = target.node.nonce.0;
        if self.with_registration(move |registration| registration.fence.preempt(victim)).await? == Preempted::Aborted {
            return Ok(());
        }
        tokio::time::sleep(drain).await;
        self.with_registration(move |registration| registration.fence.confirm(victim)).await
    }

    /// Whether the disk responds and lists the key of that incarnation.
    pub(in crate::linux) async fn lists(self: &Arc<Self>, nonce: Nonce) -> bool {
        let keys = self.with_registration(|registration| registration.fence.keys()).await;
        keys.is_ok_and(|keys| keys.contains(&nonce.0))
    }

    /// Registers the key of a new incarnation. `Ok`: other nodes can fence this one by reservation, and it can fence
    /// them.
    pub(in crate::linux) async fn register(self: &Arc<Self>, nonce: Nonce, mode: Reserve) -> Result<(), FenceError> {
        let _registering = self.registering.lock().await;
        *self.fault.lock() = None;
        let result = self.register_key(nonce.0, mode).await;
        // Also without a reservation: the disk may have had one when this host booted.
        let redetected = self.with_registration(|registration| {
            registration.redetect_write_cache(|_| true);
            Ok(())
        });
        redetected.await.ok();
        self.redetected.notify_one();
        // The previous incarnation has no write in flight.
        self.is_barred.store(false, Ordering::Relaxed);
        result
    }

    async fn register_key(self: &Arc<Self>, key: u64, mode: Reserve) -> Result<(), FenceError> {
        loop {
            let is_reserved = self.with_registration(|registration| registration.fence.is_reserved()).await?;
            let dead = self.previous_boots().await?;
            let reserves = !is_reserved && self.may_reserve(mode, &dead).await?;
            let registers = SlotRegisters::read(&self.area).await.map_err(unreadable)?;
            self.refuse_shared_initiator(&registers, &dead).await?;
            let reserver = Arc::clone(self);
            let result = self.with_registration(move |DiskRegistration { fence, .. }| {
                let own = reserver.host;
                let processes = SameHostFence { own, executable: PathBuf::new(), timeout: Duration::ZERO };
                let mut earlier = registers.earlier_mounts(&own, |host| processes.has_exited(host).unwrap_or(false));
                earlier.extend(&dead);
                let result = fence
                    .record_earlier_keys(&earlier, &registers.peers(&own, &dead))
                    .and_then(|()| fence.register(key))
                    .and_then(|()| if reserves { fence.reserve() } else { Ok(()) });
                // Another node may have reserved the disk meanwhile, or one of the other paths.
                let keeps_key =
                    result.is_ok() || fence.has_separate_paths() || !matches!(fence.is_reserved(), Ok(false));
                if !keeps_key {
                    fence.unregister().ok();
                }
                reserver.key.store(if keeps_key { fence.key() } else { 0 }, Ordering::Relaxed);
                result
            });
            match result.await {
                // On a reserved disk, an unregistered node could not even write a join request.
                Err(error @ FenceError::Io { .. }) if is_reserved && !self.has_left.load(Ordering::Relaxed) => {
                    tracing::warn!(error = %describe_error(&error), "cannot register with the reserved disk; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Ok(()) if !is_reserved && !reserves => {
                    self.set_fault(Some(unusable("the disk is not reserved until all other nodes have registered")));
                    return Ok(());
                }
                result => return result,
            }
        }
    }

    /// The keys of this machine's previous boots. There are none while a twin is running: any key of another boot may
    /// be the one with which it writes.
    async fn previous_boots(&self) -> Result<Vec<u64>, FenceError> {
        // In this order, so that the watch covers each of the keys.
        let keys = SlotRegisters::read(&self.area).await.map_err(unreadable)?.other_boots(&self.host);
        let has_twin = !keys.is_empty() && !self.twins.running().await.map_err(unreadable)?.is_empty();
        Ok(if has_twin { Vec::new() } else { keys })
    }

    /// Fails if a peer shares this node's initiator. Registering would replace that peer's key, and it could then write
    /// after it was fenced.
    async fn refuse_shared_initiator(
        self: &Arc<Self>,
        registers: &SlotRegisters,
        dead: &[u64],
    ) -> Result<(), FenceError> {
        let peers = registers.peers(&self.host, dead);
        match self.with_registration(move |registration| Ok(registration.fence.shared_initiator(&peers))).await? {
            Some(peer) => {
                self.key.store(0, Ordering::Relaxed);
                Err(shared_initiator(&registers.name(peer)))
            }
            None => Ok(()),
        }
    }

    /// Runs `work` with the registration and the disk's current paths, on a thread that may block.
    async fn with_registration<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut DiskRegistration) -> Result<T, FenceError> + Send + 'static,
    ) -> Result<T, FenceError> {
        let reserver = Arc::clone(self);
        let done = self.runtime.spawn_blocking(move || {
            let disk = reserver.disk.as_ref().map_err(|reason| unusable(reason.clone()))?;
            let mut registration = reserver.registration.lock();
            let registration = match &mut *registration {
                Some(open) => open,
                none => none.insert(DiskRegistration::open(&reserver.device.clone().unwrap_or_default(), disk)?),
            };
            registration.refresh()?;
            work(registration)
        });
        done.await.unwrap_or_else(|_| Err(unusable("this node is shutting down")))
    }

    /// Whether this node reserves an unreserved disk at once. `false`: it only registers, and the periodic check
    /// reserves when all members have registered or were evicted. `dead` are the keys of nodes that no longer run, and
    /// so do not matter.
    ///
    /// # Errors
    /// The disk is not to be reserved.
    async fn may_reserve(self: &Arc<Self>, mode: Reserve, dead: &[u64]) -> Result<bool, FenceError> {
        let disk = self.disk.as_ref().map_err(|reason| unusable(reason.clone()))?;
        match (mode, disk.kind, &disk.other_use) {
            (Reserve::Auto, kind, Some(other_use)) => {
                let method = if kind == DiskProtocol::Scsi { "scsi-pr" } else { "nvme" };
                return Err(unusable(format!(
                    "{other_use}, and a reservation would block other users of the disk (fence={method} reserves it anyway)"
                )));
            }
            (Reserve::Auto, ..) | (Reserve::Scsi, DiskProtocol::Scsi, _) | (Reserve::Nvme, DiskProtocol::Nvme, _) => {}
            _ => return Err(unusable("not selected by the fencing policy or the fence= option")),
        }
        // A node that is joining now is not seen. It registers when its writes are refused.
        let peers = SlotRegisters::read(&self.area).await.map_err(unreadable)?.peers(&self.host, dead);
        // Missing heartbeats prove nothing, because a member may be stalled.
        Ok(!self.unregistered().await?.iter().any(|heartbeat| peers.contains(&heartbeat.nonce.0)))
    }

    /// The last heartbeats of nodes on other machines that have no registration.
    async fn unregistered(self: &Arc<Self>) -> Result<Vec<Heartbeat>, FenceError> {
        let mut heartbeats = self.area.active_heartbeats().await.map_err(unreadable)?;
        let keys = self.with_registration(|registration| registration.fence.keys()).await?;
        let nodes: Vec<(u64, NodeDescriptor)> =
            heartbeats.iter().map(|heartbeat| (heartbeat.nonce.0, heartbeat.descriptor.clone())).collect();
        let blocked = without_registration(&nodes, &keys);
        heartbeats.retain(|heartbeat| {
            blocked.contains(&heartbeat.nonce.0) && !heartbeat.descriptor.host.same_boot(&self.host)
        });
        Ok(heartbeats)
    }

    /// Ends the use of the disk after this node has left. Removes the registration if this is the host's last node and
    /// `is_clean`: no peer has to fence it any more. Blocks.
    pub(in crate::linux) fn leave(&self, is_clean: bool) {
        self.has_left.store(true, Ordering::Relaxed);
        let is_registered = self.key.swap(0, Ordering::Relaxed) != 0;
        // Other nodes of this machine write with the same registration.
        if !is_clean || !is_registered || !self.users.as_ref().is_some_and(UsageLock::is_last) {
            return;
        }
        if let Some(registration) = self.registration.lock().as_mut()
            && let Err(error) = registration.refresh().and_then(|()| registration.fence.unregister())
        {
            tracing::warn!(error = %describe_error(&error), "cannot remove this host's registration from the disk");
        }
    }
}
