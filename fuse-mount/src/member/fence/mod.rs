//! The fencing ladder, as far as this machine has it: what can be done from here about dead nodes, and what others can do about this one.
//!
//! ```text
//! reservation of the disk ─▶ agent ─▶ process of this machine ─▶ watchdog ─▶ none
//! ```
//! Laws
//! * What blocks does so on threads that may, and never with the node locked.
//! * What works is looked at anew for each life.

mod disk;
mod neighbour;
mod registration;
pub(super) mod reserve;
mod setting;
mod timer;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::area::Area;
use cluster::area::person::Fences;
use cluster::engine::io::{Input, Rung};
use cluster::fence::agent::AgentFence;
use cluster::fence::same_host::SameHostFence;
use cluster::fence::{FenceError, FenceMethod, Target};
use cluster::id::{Nonce, Span};
use parking_lot::Mutex;

use reserve::{ReserveMode, Reserver};
pub use setting::{Fencing, Method, Timer};
use timer::Armed;

use super::under_way::Notes;

const RESERVATION: &str = "reservation";
/// An agent that does not answer a mere question within this time is taken for one that does not work. Joining waits for it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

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
    reserver: Arc<Reserver>,
    watchdog: Option<Armed>,
    findings: Mutex<Vec<Finding>>,
    /// Why fencing has failed. It is tried again and again, and each reason said once.
    failures: Mutex<BTreeSet<String>>,
}

impl Ladder {
    pub(super) fn new(area: Area, fencing: Fencing, same_host: SameHostFence) -> Self {
        let Fencing { method, watchdog, device } = fencing;
        let reserver = Arc::new(Reserver::new(area.clone(), device, same_host.own));
        let watchdog = watchdog.map(|timer| Armed::new(timer, area.header().lease));
        Self { area, method, same_host, reserver, watchdog, findings: Mutex::default(), failures: Mutex::default() }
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
    pub(super) fn has_disk(&self) -> bool {
        self.reserver.has_disk()
    }

    pub(super) const fn reserver(&self) -> &Arc<Reserver> {
        &self.reserver
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.findings.lock().clone();
        // Reservations can stop working after the probe.
        if let Some(fault) = self.reserver.fault()
            && let Some(finding) = findings.iter_mut().find(|finding| finding.rung == RESERVATION)
        {
            finding.answer = Err(fault);
        }
        findings
    }

    /// Registers the name of a new life with the disk, and looks what else works.
    pub(super) async fn equip(self: Arc<Self>, nonce: Nonce) -> Option<Input> {
        let mode = match self.method {
            Method::Auto => ReserveMode::Auto,
            Method::ScsiPr => ReserveMode::Scsi,
            Method::Nvme => ReserveMode::Nvme,
            Method::Lease | Method::Agent(_) => ReserveMode::Never,
        };
        let registered = self.reserver.register(nonce, mode).await;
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
            Rung::Reservation => self.reserver.fence(target).await,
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

    /// This node has left. Blocks. `is_clean`: nobody has to fence it any more.
    pub(super) fn leave(&self, is_clean: bool) {
        self.reserver.leave(is_clean);
    }
}
