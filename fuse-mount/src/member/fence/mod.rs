//! The fencing ladder, as far as this machine has it: what can be done from here about dead nodes, and what others can do about this one.
//!
//! ```text
//! reservation of the disk ─▶ agent ─▶ process of this machine ─▶ watchdog ─▶ none
//! ```
//! Laws
//! * What blocks does so on threads that may, and never with the node locked.
//! * A disk is reserved only if no member that lives is shut out by that. Who comes to one that is reserved registers, whatever its
//!   options say: it could not write otherwise.
//! * What works is looked at anew for each life.

mod disk;
mod neighbour;
mod registration;
mod setting;
mod timer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cluster::area::Area;
use cluster::area::beat::{Beat, State};
use cluster::area::layout::SECTOR_BYTES;
use cluster::area::person::Fences;
use cluster::engine::io::{Input, Piece, Rung};
use cluster::fence::agent::AgentFence;
use cluster::fence::same_host::SameHostFence;
use cluster::fence::{FenceError, FenceMethod, Target};
use cluster::id::{Nonce, SlotNo, Span};
use parking_lot::Mutex;

use disk::{Disk, Kind};
use registration::{Registration, Users};
pub use setting::{Fencing, Method, Timer};
use timer::Armed;

use super::under_way::Notes;

const RESERVATION: &str = "reservation";
/// An agent that does not answer a mere question within this time is taken for one that does not work. Joining waits for it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Until a disk is asked again that did not take a registration.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// What was found out about a rung, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Which.
    pub rung: &'static str,
    /// Whether it can be used, or else why not.
    pub answer: Result<(), String>,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.answer {
            Ok(()) => write!(f, "{}: available", self.rung),
            // It begins with the name of the method.
            Err(why) => write!(f, "{why}"),
        }
    }
}

fn unusable(reason: impl Into<String>) -> FenceError {
    FenceError::Unusable { method: RESERVATION, reason: reason.into() }
}

/// An error with its cause.
fn in_words(error: &FenceError) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

/// What this node has of the ladder.
pub(super) struct Ladder {
    area: Area,
    method: Method,
    same_host: SameHostFence,
    /// Below the volume, or why there is none.
    disk: Result<Disk, String>,
    /// What the volume was opened by.
    device: Option<PathBuf>,
    users: Option<Users>,
    registration: Mutex<Option<Registration>>,
    watchdog: Option<Armed>,
    findings: Mutex<Vec<Finding>>,
    /// Why fencing has failed. It is tried again and again, and each reason said once.
    failures: Mutex<BTreeSet<String>>,
    is_over: AtomicBool,
}

impl Ladder {
    pub(super) fn new(area: Area, fencing: Fencing, same_host: SameHostFence) -> Self {
        let Fencing { method, watchdog, device } = fencing;
        let no_device = || Err("the volume has no backing device".to_owned());
        let disk = device.as_ref().map_or_else(no_device, |device| Disk::below(device));
        let users = disk.as_ref().ok().and_then(|disk| Users::join(disk).ok());
        let watchdog = watchdog.map(|timer| Armed::new(timer, area.header().lease));
        let (registration, findings, is_over) = (Mutex::default(), Mutex::default(), AtomicBool::new(false));
        let failures = Mutex::default();
        Self { area, method, same_host, disk, device, users, registration, watchdog, findings, failures, is_over }
    }

    pub(super) const fn trusts_silence(&self) -> bool {
        matches!(self.method, Method::Lease)
    }

    pub(super) const fn same_host(&self) -> &SameHostFence {
        &self.same_host
    }

    pub(super) const fn watchdog(&self) -> Option<&Armed> {
        self.watchdog.as_ref()
    }

    /// Whether there is a disk that may have reservations.
    pub(super) const fn has_disk(&self) -> bool {
        self.disk.is_ok()
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// Registers the name of a new life with the disk, and looks what else works.
    pub(super) async fn equip(self: Arc<Self>, nonce: Nonce) -> Option<Input> {
        let registered = self.register(nonce).await;
        tokio::task::spawn_blocking(move || self.probe(registered)).await.ok()
    }

    fn probe(&self, registered: Result<(), FenceError>) -> Input {
        let (mut fences, mut findings) = (Fences::default(), Vec::new());
        let mut found = |rung, answer: Result<(), FenceError>, fence| {
            if answer.is_ok() {
                fences = fences.with(fence);
            }
            findings.push(Finding { rung, answer: answer.map_err(|error| in_words(&error)) });
        };
        found(RESERVATION, registered, Fences::RESERVATION);
        if let Method::Agent(agent) = &self.method {
            let mut agent = AgentFence { timeout: PROBE_TIMEOUT, ..agent.clone() };
            found("fence agent", agent.probe(), Fences::AGENT);
        }
        found("same host", self.same_host.clone().probe(), Fences::SAME_HOST);
        let mut watchdog = Span::default();
        if let Some(armed) = &self.watchdog {
            let answer = armed.look().map(|within| watchdog = within);
            found("watchdog", answer, Fences::default());
        }
        let mut before = self.findings.lock();
        if *before != findings {
            findings.iter().for_each(|finding| tracing::info!("fencing method {finding}"));
            *before = findings;
        }
        Input::Equipped { fences, watchdog, has_agent: fences.has(Fences::AGENT) }
    }

    async fn register(self: &Arc<Self>, nonce: Nonce) -> Result<(), FenceError> {
        loop {
            let is_reserved = self.at_disk(Registration::is_reserved).await?;
            if !is_reserved {
                self.may_reserve().await?;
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
        let ladder = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || {
            let disk = ladder.disk.as_ref().map_err(|reason| unusable(reason.clone()))?;
            let mut registration = ladder.registration.lock();
            work(match &mut *registration {
                Some(open) => open,
                none => none.insert(Registration::open(disk)?),
            })
        });
        done.await.unwrap_or_else(|_| Err(unusable("this node is shutting down")))
    }

    /// Whether this node may reserve a disk that is not: else it says whom that would harm.
    async fn may_reserve(&self) -> Result<(), FenceError> {
        let disk = self.disk.as_ref().map_err(|reason| unusable(reason.clone()))?;
        match (&self.method, disk.kind) {
            (Method::Auto, _) if disk.is_whole => {}
            (Method::Auto, _) => {
                let reason = "the volume covers only part of the disk, and a reservation would block other \
                              users of the disk (fence=scsi-pr or fence=nvme reserves it anyway)";
                return Err(unusable(reason));
            }
            (Method::ScsiPr, Kind::Scsi) | (Method::Nvme, Kind::Nvme) => {}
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
            let is_meant =
                !beat.person.fences.has(Fences::RESERVATION) && !beat.person.host.same_boot(&self.same_host.own);
            (is_open && is_meant).then_some((slot, beat))
        };
        Ok(slots.into_iter().zip(bytes).filter_map(beat).collect())
    }

    /// Ends the process of a neighbour, if it has not ended by itself.
    fn kill(&self, target: &Target) -> Result<(), FenceError> {
        let host = &target.person.host;
        if !self.same_host.has_exited(host)? && neighbour::uses_another_disk(host.pid, &self.area, target.node) {
            let reason = "the node's process is running on another disk, so this volume is a copy".to_owned();
            return Err(FenceError::Unusable { method: "same host", reason });
        }
        let notes = Notes::of(host.pid);
        self.same_host.clone().fence(target)?;
        notes.wait_for_guardian();
        Ok(())
    }

    /// Fences, and says whether there is a proof.
    pub(super) async fn fence(self: Arc<Self>, rung: Rung, target: Target) -> bool {
        let (who, started) = (format!("{} ({})", target.person.name, target.node), Instant::now());
        let answer = match rung {
            Rung::Reservation => {
                let device = self.device.clone();
                let disk = move || device.and_then(|device| Disk::below(&device).ok());
                self.at_disk(move |registration| registration.fence(&target, disk().as_ref())).await
            }
            Rung::Agent | Rung::SameHost => {
                let ladder = Arc::clone(&self);
                let done = tokio::task::spawn_blocking(move || match &ladder.method {
                    Method::Agent(agent) if rung == Rung::Agent => agent.clone().fence(&target),
                    _ if rung == Rung::Agent => Err(unusable("no fence agent is configured")),
                    _ => ladder.kill(&target),
                });
                done.await.unwrap_or_else(|_| Err(unusable("this node is shutting down")))
            }
        };
        let took = started.elapsed().as_millis();
        match &answer {
            Ok(()) => tracing::info!(node = %who, method = %rung, elapsed_ms = took, "node fenced"),
            Err(error) => {
                let error = in_words(error);
                if self.failures.lock().insert(format!("{who} {rung} {error}")) {
                    tracing::warn!(node = %who, method = %rung, %error, "fencing failed; see lunfs status");
                }
            }
        }
        answer.is_ok()
    }

    /// Lets a machine come back that an agent has switched off.
    pub(super) async fn switch_on(self: Arc<Self>, target: Target) {
        let done = tokio::task::spawn_blocking(move || match &self.method {
            Method::Agent(agent) => agent.switch_on(&target).map_err(|error| in_words(&error)),
            _ => Ok(()),
        });
        if let Ok(Err(why)) = done.await {
            tracing::warn!(error = %why, "cannot power a fenced node back on; power it on manually");
        }
    }

    /// Whether the disk has forgotten that it is reserved: then who was fenced may write again.
    pub(super) async fn is_forgotten(self: &Arc<Self>) -> bool {
        let ladder = Arc::clone(self);
        let look = move || ladder.registration.lock().as_mut().is_some_and(Registration::is_forgotten);
        tokio::task::spawn_blocking(look).await.unwrap_or(false)
    }

    /// This node has left. Blocks. `is_clean`: nobody has to fence it any more.
    pub(super) fn leave(&self, is_clean: bool) {
        self.is_over.store(true, Ordering::Relaxed);
        let Some(users) = self.users.as_ref().filter(|_| is_clean) else { return };
        let answer = self.registration.lock().as_mut().map_or(Ok(()), |registration| registration.give_up(users));
        answer.unwrap_or_else(
            |error| tracing::warn!(error = %in_words(&error), "cannot remove this host's registration from the disk"),
        );
    }
}
