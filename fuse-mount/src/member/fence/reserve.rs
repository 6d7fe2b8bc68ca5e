//! Fencing by persistent reservation: when a node reserves the disk, and how it keeps its registration.
//!
//! A node reserves a disk only if that excludes no live member. It registers with a disk that is already reserved whatever
//! its options say, because it could not write otherwise.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::area::Area;
use cluster::area::beat::{Beat, State};
use cluster::area::layout::SECTOR_BYTES;
use cluster::area::person::{Fences, Host};
use cluster::engine::io::Piece;
use cluster::fence::{FenceError, Target};
use cluster::id::{Nonce, SlotNo};
use node::io::Output;
use parking_lot::Mutex;

use super::disk::{Disk, Kind};
use super::registration::{Registration, Users};
use crate::member::Member;

/// Delay before a failed registration is retried.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// Interval of the periodic check.
const ASK_DISK: Duration = Duration::from_secs(5);

/// Whether a node reserves a disk that has no reservation yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::member) enum ReserveMode {
    /// If the volume is the only user of the disk.
    Auto,
    /// Any SCSI disk.
    Scsi,
    /// Any NVMe namespace.
    Nvme,
    /// Never.
    Never,
}

fn unusable(reason: impl Into<String>) -> FenceError {
    FenceError::Unusable { method: "reservation", reason: reason.into() }
}

/// An error with its cause.
fn in_words(error: &FenceError) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

/// This node's use of the disk's persistent reservations.
pub(in crate::member) struct Reserver {
    area: Area,
    host: Host,
    /// The disk below the volume, or why there is none.
    disk: Result<Disk, String>,
    /// The device that holds the volume.
    device: Option<PathBuf>,
    users: Option<Users>,
    registration: Mutex<Option<Registration>>,
    fault: Mutex<Option<String>>,
    is_over: AtomicBool,
}

impl Reserver {
    /// `host` is this process. Changes nothing on the disk.
    pub(in crate::member) fn new(area: Area, device: Option<PathBuf>, host: Host) -> Self {
        let no_device = || Err("the volume has no backing device".to_owned());
        let disk = device.as_ref().map_or_else(no_device, |device| Disk::below(device));
        let users = disk.as_ref().ok().and_then(|disk| Users::join(disk).ok());
        let (registration, fault) = (Mutex::default(), Mutex::default());
        Self { area, host, disk, device, users, registration, fault, is_over: AtomicBool::new(false) }
    }

    /// Whether there is a disk that may support reservations.
    pub(in crate::member) const fn has_disk(&self) -> bool {
        self.disk.is_ok()
    }

    /// Why the method does not work now although [`register`](Self::register) succeeded. Begins with the method's name.
    pub(in crate::member) fn fault(&self) -> Option<String> {
        self.fault.lock().clone()
    }

    /// `Ok` confirms that no write of the victim can reach the disk any more.
    pub(in crate::member) async fn fence(self: &Arc<Self>, target: Target) -> Result<(), FenceError> {
        let device = self.device.clone();
        let disk = move || device.and_then(|device| Disk::below(&device).ok());
        self.at_disk(move |registration| registration.fence(&target, disk().as_ref())).await
    }

    /// Registers the key of a new incarnation. `Ok`: other nodes can fence this one by reservation, and it can fence them.
    pub(in crate::member) async fn register(
        self: &Arc<Self>,
        nonce: Nonce,
        mode: ReserveMode,
    ) -> Result<(), FenceError> {
        loop {
            let is_reserved = self.at_disk(Registration::is_reserved).await?;
            if !is_reserved {
                self.may_reserve(mode).await?;
            }
            match self.at_disk(move |registration| registration.register(nonce)).await {
                // This node could not even claim.
                Err(error) if is_reserved && !self.is_over.load(Ordering::Relaxed) => {
                    tracing::warn!(error = %in_words(&error), "cannot register with the reserved disk; retrying");
                    tokio::time::sleep(ASK_AGAIN).await;
                }
                answer => return answer,
            }
        }
    }

    /// Does something with the disk, on a thread that may block.
    async fn at_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Registration) -> Result<T, FenceError> + Send + 'static,
    ) -> Result<T, FenceError> {
        let reserver = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || {
            let disk = reserver.disk.as_ref().map_err(|reason| unusable(reason.clone()))?;
            let mut registration = reserver.registration.lock();
            work(match &mut *registration {
                Some(open) => open,
                none => none.insert(Registration::open(disk)?),
            })
        });
        done.await.unwrap_or_else(|_| Err(unusable("this node is shutting down")))
    }

    /// Whether this node may reserve a disk that is not: else it says whom that would harm.
    async fn may_reserve(&self, mode: ReserveMode) -> Result<(), FenceError> {
        let disk = self.disk.as_ref().map_err(|reason| unusable(reason.clone()))?;
        match (mode, disk.kind) {
            (ReserveMode::Auto, _) if disk.is_whole => {}
            (ReserveMode::Auto, _) => {
                let reason = "the volume covers only part of the disk, and a reservation would block other \
                              users of the disk (fence=scsi-pr or fence=nvme reserves it anyway)";
                return Err(unusable(reason));
            }
            (ReserveMode::Scsi, Kind::Scsi) | (ReserveMode::Nvme, Kind::Nvme) => {}
            _ => return Err(unusable("not selected by the fence= option")),
        }
        let read = |error| unusable(format!("cannot check that all members are registered: {error}"));
        // Who claims at this moment is not seen. It will register when its writes are refused.
        let before = self.unregistered().await.map_err(read)?;
        let Some(beat) = before.values().map(|beat| beat.lease.times().beat()).max() else { return Ok(()) };
        tokio::time::sleep(Duration::from_micros(beat.part(5, 2).0)).await;
        let after = self.unregistered().await.map_err(read)?;
        let lives = |(slot, beat): &(&SlotNo, &Beat)| before.get(slot).is_some_and(|before| before != *beat);
        match after.iter().find(lives) {
            Some((_, beat)) => Err(unusable(format!(
                "node {} is not registered, and a reservation would block its writes",
                beat.person.name
            ))),
            None => Ok(()),
        }
    }

    /// Members on other machines that have no registration, and perhaps live.
    async fn unregistered(&self) -> Result<BTreeMap<SlotNo, Beat>, block::device::DeviceError> {
        let header = self.area.header();
        let slots: Vec<SlotNo> = header.layout.all_slots().collect();
        let pieces: Vec<Piece> = slots.iter().copied().map(Piece::Slot).collect();
        let bytes = self.area.read(&pieces).await?;
        let beat = |(slot, bytes): (SlotNo, Vec<u8>)| {
            let sector = bytes.get(..usize::try_from(SECTOR_BYTES).ok()?)?;
            let beat = Beat::decode(&header.seal, header.layout.slot(slot), sector).ok()?;
            let is_open = matches!(beat.state, State::Founding | State::Member | State::Frozen);
            let is_meant = !beat.person.fences.has(Fences::RESERVATION) && !beat.person.host.same_boot(&self.host);
            (is_open && is_meant).then_some((slot, beat))
        };
        Ok(slots.into_iter().zip(bytes).filter_map(beat).collect())
    }

    /// Whether the disk has forgotten that it is reserved: then who was fenced may write again.
    async fn is_forgotten(self: &Arc<Self>) -> bool {
        let reserver = Arc::clone(self);
        let look = move || reserver.registration.lock().as_mut().is_some_and(Registration::is_forgotten);
        tokio::task::spawn_blocking(look).await.unwrap_or(false)
    }

    /// This node has left. Blocks. `is_clean`: nobody has to fence it any more.
    pub(in crate::member) fn leave(&self, is_clean: bool) {
        self.is_over.store(true, Ordering::Relaxed);
        let Some(users) = self.users.as_ref().filter(|_| is_clean) else { return };
        let answer = self.registration.lock().as_mut().map_or(Ok(()), |registration| registration.give_up(users));
        answer.unwrap_or_else(
            |error| tracing::warn!(error = %in_words(&error), "cannot remove this host's registration from the disk"),
        );
    }
}

/// Asks the disk now and then whether it still keeps out who was fenced, until the membership is over.
pub(in crate::member) async fn watch(member: Member) {
    loop {
        tokio::time::sleep(ASK_DISK).await;
        if member.0.state.lock().is_over {
            return;
        }
        if member.0.ladder.reserver().is_forgotten().await {
            *member.0.ladder.reserver().fault.lock() = Some("reservation: the disk lost its reservation".to_owned());
            tracing::error!(
                "the disk lost its persistent reservation, so fenced nodes could write again; leaving the cluster"
            );
            return member.with(|state| state.queue.tell(Output::ReservationLost));
        }
    }
}
