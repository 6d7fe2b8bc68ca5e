//! Implements the fencing methods of this host: those by which this node fences failed peers, and those by which peers
//! can fence it.
//!
//! The fencing order is:
//!
//! ```text
//! persistent reservation ─▶ fence agent ─▶ same-host kill ─▶ watchdog ─▶ none
//! ```
//!
//! # Invariants
//! * Blocking calls run on threads for blocking work, and never with the node locked.
//! * The methods of the mount options and of the volume's policy add up. Changes of the policy apply while mounted.

mod attempts;
mod control;
mod disk;
mod drill;
mod fencer;
mod follow;
pub mod host_file;
mod host_lock;
pub mod methods;
mod options;
mod power;
mod reboot;
mod registration;
mod report;
pub(super) mod reserve;
mod same_disk;
mod setup;
mod watchdog_timer;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use cluster::area::Area;
use cluster::area::descriptor::Fences;
use cluster::area::policy::Reserve;
use cluster::engine::io::{FenceMethodKind, Input};
use cluster::id::{NodeId, Nonce, Span};
use parking_lot::Mutex;

use crate::fence::agent::CheckedAgents;
use crate::fence::same_host::SameHostFence;
use crate::fence::{FenceError, Target};
use crate::linux::in_flight::Notes;
pub use crate::runtime::platform::FenceMethodStatus;
use crate::runtime::platform::Fencer;
use attempts::FailedAttempts;
use drill::Drill;
use fencer::FencingMember;
pub use options::{FencingOptions, Method, Timer};
use reserve::Reserver;
pub(crate) use setup::FenceSetup;
use watchdog_timer::TestedWatchdog;

const RESERVATION: &str = "reservation";
const SAME_HOST: &str = "same host";
const AGENT: &str = "fence agent";
const WATCHDOG: &str = "watchdog";

fn unusable(method: &'static str, reason: impl Into<String>) -> FenceError {
    FenceError::Unusable { method, reason: reason.into() }
}

/// Formats an error with its cause.
fn describe_error(error: &impl std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

/// The part of a failure's description that stays the same when the failure repeats. That of an agent ends in
/// `(EXIT STATUS): OUTPUT`, and the output differs in each attempt. [`FenceError`] has no separate field for it.
fn without_agent_output(description: &str) -> &str {
    description.split_once("): ").map_or(description, |(before, _output)| before)
}

/// The fencing methods of this node, and their state.
pub(super) struct HostFencer {
    area: Area,
    /// The mount options.
    options: FencingOptions,
    is_mount: bool,
    /// When the node began to join.
    began: Instant,
    /// The name of this node.
    name: String,
    same_host: SameHostFence,
    pub(super) reserver: Arc<Reserver>,
    setup: Mutex<FenceSetup>,
    /// Held while `setup` or `watchdog` is being changed.
    update_lock: tokio::sync::Mutex<()>,
    /// The watchdog that peers may rely on.
    watchdog: Mutex<Option<Arc<TestedWatchdog>>>,
    drill: Drill,
    reboot: reboot::RebootCheck,
    /// The state of the methods that are probed once per incarnation.
    findings: Mutex<Vec<FenceMethodStatus>>,
    /// The boots of the machines that a task of this daemon is about to power on.
    powered_off: Mutex<BTreeSet<[u8; 16]>>,
    /// The victims that have gone on sending after the agent had reported their machine as off.
    misnamed: Mutex<BTreeSet<NodeId>>,
    /// The fencing failures logged so far. Fencing is retried indefinitely, and each reason is logged once.
    failures: Mutex<BTreeSet<String>>,
    failed_attempts: FailedAttempts,
}

impl HostFencer {
    /// `setup` is present for a mount; see [`FencingOptions::prepare`].
    pub(super) fn new(
        area: Area,
        options: FencingOptions,
        setup: Option<FenceSetup>,
        name: String,
        same_host: SameHostFence,
    ) -> Self {
        Self {
            reserver: Arc::new(Reserver::new(area.clone(), options.device.clone(), same_host.own)),
            is_mount: setup.is_some(),
            began: Instant::now(),
            setup: Mutex::new(setup.unwrap_or_default()),
            update_lock: tokio::sync::Mutex::default(),
            watchdog: Mutex::default(),
            drill: Drill::default(),
            reboot: reboot::RebootCheck::default(),
            findings: Mutex::default(),
            powered_off: Mutex::default(),
            misnamed: Mutex::default(),
            failures: Mutex::default(),
            failed_attempts: FailedAttempts::default(),
            area,
            options,
            name,
            same_host,
        }
    }

    pub(super) fn watchdog(&self) -> Option<Arc<TestedWatchdog>> {
        self.watchdog.lock().clone()
    }

    fn agent(&self) -> Option<Arc<CheckedAgents>> {
        self.setup.lock().agent.clone()
    }

    fn probed_findings(&self) -> Vec<FenceMethodStatus> {
        let mut findings = self.findings.lock().clone();
        // Reservations can stop working after the probe.
        if let Some(fault) = self.reserver.fault()
            && let Some(finding) = findings.iter_mut().find(|finding| finding.method == RESERVATION)
        {
            finding.answer = Err(fault);
        }
        findings.extend(self.setup.lock().findings());
        if self.trusts_silence() {
            findings.push(FenceMethodStatus { method: "silence", answer: Ok(()) });
        }
        findings
    }

    /// Registers a new incarnation with the disk and probes the other methods.
    async fn set_up_incarnation(self: &Arc<Self>, nonce: Nonce) -> Option<Input> {
        // A mount option that names a kind of reservation overrides the policy.
        let mode = match self.options.method {
            Method::ScsiPr => Reserve::Scsi,
            Method::Nvme => Reserve::Nvme,
            _ => self.setup.lock().stored.policy.reserve,
        };
        let registered = self.reserver.register(nonce, mode).await;
        let fencer = Arc::clone(self);
        tokio::task::spawn_blocking(move || fencer.probe(registered)).await.ok()
    }

    fn probe(&self, registered: Result<(), FenceError>) -> Input {
        let mut fences = Fences::default();
        let mut findings = Vec::new();
        let probes =
            [(RESERVATION, Fences::RESERVATION, registered), (SAME_HOST, Fences::SAME_HOST, self.same_host.probe())];
        for (method, fence, result) in probes {
            if result.is_ok() {
                fences = fences.with(fence);
            }
            findings.push(FenceMethodStatus { method, answer: result.map_err(|error| describe_error(&error)) });
        }
        let has_agent = self.agent().is_some();
        if has_agent {
            fences = fences.with(Fences::AGENT);
        }
        // Zero stands for no watchdog.
        let watchdog = self.watchdog().map_or(Span(0), |tested| tested.fires_within());
        let mut before = self.findings.lock();
        // Each incarnation probes again, so only a change is logged.
        if *before != findings {
            for finding in &findings {
                tracing::info!("fencing method {finding}");
            }
            *before = findings;
        }
        Input::Equipped { fences, watchdog, has_agent }
    }

    /// Kills the daemon of a same-host peer, unless it has already exited.
    fn kill(&self, target: &Target, own: Option<NodeId>) -> Result<(), FenceError> {
        let host = &target.descriptor.host;
        // A copy of a mounted volume lists the nodes of the original, whose daemons must not be killed.
        if !self.same_host.has_exited(host)? && same_disk::uses_another_disk(host.pid, &self.area, target.node, own) {
            let reason = "the node's process is running on another disk, so this volume is a copy";
            return Err(unusable(SAME_HOST, reason));
        }
        let notes = Notes::of(host.pid);
        self.same_host.fence(target)?;
        notes.wait_for_guardian();
        Ok(())
    }

    /// Runs one fencing method against `target`, and returns whether it confirmed the fencing.
    async fn run_method(self: Arc<Self>, member: &FencingMember, method: FenceMethodKind, target: Target) -> bool {
        let node = target.node;
        let name = target.descriptor.name.clone();
        let victim = format!("{name} ({node})");
        let started = Instant::now();
        let result = match method {
            FenceMethodKind::Reservation => self.reserver.fence(target, member.drain_time()).await,
            FenceMethodKind::Agent => member.power_off(target).await,
            FenceMethodKind::SameHost => {
                let fencer = Arc::clone(&self);
                let own = member.inspect(|node| node.membership().member());
                let done = tokio::task::spawn_blocking(move || fencer.kill(&target, own)).await;
                done.unwrap_or_else(|_| Err(unusable("fencing", "this node is shutting down")))
            }
        };
        let took = started.elapsed().as_millis();
        match &result {
            Ok(()) => {
                self.failed_attempts.note_success(method, &name);
                tracing::info!(node = %victim, method = %method, elapsed_ms = took, "node fenced");
            }
            Err(error) => {
                let error = describe_error(error);
                self.drill.note_failure(&error);
                // A restarted daemon or machine replaces its key, so that nothing is left to preempt. Whether keys go
                // missing for other reasons is the subject of the periodic check.
                let is_fault_of_method =
                    method != FenceMethodKind::Reservation || self.reserver.lists(node.nonce).await;
                if is_fault_of_method && member.is_unfenced(node) {
                    self.failed_attempts.note_failure(method, node, &name, &error);
                }
                let reason = without_agent_output(&error);
                let is_new = self.failures.lock().insert(format!("{victim} {method} {reason}"));
                if is_new {
                    tracing::warn!(node = %victim, method = %method, %error, "fencing failed; see lunfs status");
                }
            }
        }
        result.is_ok()
    }
}
