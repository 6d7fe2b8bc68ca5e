//! Applies changes of the fencing policy and of the host's fencing file to a running member.
//!
//! Peers count on a watchdog as soon as a heartbeat announces it. It is therefore armed before it is announced, and
//! disarmed only when no record of this incarnation announces it any more.

use std::sync::Arc;
use std::time::{Duration, Instant};

use block::device::DeviceError;
use cluster::area::descriptor::Fences;
use cluster::area::heartbeat::Heartbeat;
use cluster::area::layout::SECTOR_BYTES;
use cluster::area::policy::Policy;
use cluster::area::register::RegisterRecord;
use cluster::engine::io as membership;
use cluster::engine::io::Piece;
use cluster::id::{Nonce, Span};

use super::describe_error;
use super::setup::{AgentCheck, AgentProbe, Choice, FIRST_PROBE_TIMEOUT, SetupSources};
use super::watchdog_timer::{IS_GUEST, TestedWatchdog, TimeoutBounds};
use crate::linux::fence::FencingMember;
use crate::runtime::platform::Fencer;

/// The policy is read every two leases, but at least this often.
const POLL_MAX: Duration = Duration::from_secs(5);
/// Interval between probes of an agent that works, and of one that does not.
const PROBE_AFTER_SUCCESS: Duration = Duration::from_secs(3600);
const PROBE_AFTER_FAILURE: Duration = Duration::from_secs(30);
/// Interval at which a node checks whether its slot still announces a watchdog.
const RETRACT_POLL: Duration = Duration::from_millis(100);

/// Follows the policy until this node has left the cluster.
pub(in crate::linux) async fn follow_policy(member: FencingMember) {
    let mut logged = Vec::new();
    let mut probing = tokio::task::JoinSet::new();
    loop {
        tokio::time::sleep(member.policy_interval()).await;
        if member.has_left() {
            return;
        }
        if member.inspect(|node| node.membership().member().is_none()) {
            member.complete_setup().await;
            continue;
        }
        // The heartbeat reports a failing disk.
        if member.refresh_fencing(AgentCheck::IfChanged).await.is_err() {
            continue;
        }
        member.obey_test_request().await;
        while probing.try_join_next().is_some() {}
        if probing.is_empty() {
            let member = member.clone();
            probing.spawn_blocking(move || member.probe_agent_if_due());
        }
        let report = member.fence_report("MOUNTPOINT");
        let current = [report.problems, report.warnings].concat();
        for line in current.iter().filter(|line| !logged.contains(*line)) {
            tracing::warn!("{line}");
        }
        logged = current;
    }
}

impl FencingMember {
    pub(super) fn policy_interval(&self) -> Duration {
        POLL_MAX.min(Duration::from_millis(self.bounds().lease.as_ms().into()) * 2)
    }

    pub(super) fn bounds(&self) -> TimeoutBounds {
        self.inspect(|node| TimeoutBounds::new(node.membership().epoch().lease, node.membership().dead_after()))
    }

    /// Sets up the fencing methods of a new incarnation, before it joins.
    pub(in crate::linux) async fn set_up_incarnation(&self, nonce: Nonce) {
        let fencer = &self.fencer;
        let _updating = fencer.update_lock.lock().await;
        if let Err(error) = self.load(AgentCheck::Skip).await {
            tracing::warn!(%error, "cannot read the fencing policy; using the last known one");
        }
        if fencer.watchdog().is_none() {
            // The lease gate is closed, and the first lease arms the watchdog.
            let tested = self.try_watchdog().await;
            *fencer.watchdog.lock() = tested;
        }
        if let Some(input) = fencer.set_up_incarnation(nonce).await {
            self.input(input);
        }
        self.announce();
    }

    /// Checks an agent that was too slow for [`super::FencingOptions::prepare`]. The join may be waiting for it.
    async fn complete_setup(&self) {
        if self.fencer.is_mount && !self.fencer.setup.lock().is_complete {
            let _updating = self.fencer.update_lock.lock().await;
            if self.load(AgentCheck::IfChanged).await.is_ok() {
                self.announce();
            }
        }
    }

    /// Stores `policy` on the volume and applies it to this node.
    pub(crate) async fn set_fencing_policy(&self, policy: Policy) -> Result<(), DeviceError> {
        {
            let _updating = self.fencer.update_lock.lock().await;
            self.fencer.area.set_policy(policy).await?;
        }
        self.fencer.failed_attempts.clear();
        self.refresh_fencing(AgentCheck::Full).await
    }

    /// Applies the current policy and file.
    pub(super) async fn refresh_fencing(&self, check: AgentCheck) -> Result<(), DeviceError> {
        let fencer = &self.fencer;
        let _updating = fencer.update_lock.lock().await;
        self.load(check).await?;
        self.announce();
        let bounds = self.bounds();
        let choice = fencer.setup.lock().watchdog_choice.clone();
        if let Some(tested) = fencer.watchdog() {
            match choice {
                Choice::Chosen(choice) if tested.matches(&choice, bounds) => return Ok(()),
                Choice::Invalid(_) => return Ok(()),
                _ => self.retract_watchdog(tested).await,
            }
        }
        if let Some(tested) = self.try_watchdog().await {
            self.introduce_watchdog(tested).await;
        }
        Ok(())
    }

    async fn load(&self, check: AgentCheck) -> Result<(), DeviceError> {
        let stored = self.fencer.area.policy().await?;
        let fencer = Arc::clone(&self.fencer);
        let load = move || {
            let options = &fencer.options;
            let old = fencer.setup.lock().clone();
            if old.stored.policy != stored.policy {
                tracing::info!(methods = super::methods::words(stored.policy).join(" "), "fencing policy changed");
            }
            let sources =
                SetupSources { options, volume: fencer.area.header().seal.cluster, is_mount: fencer.is_mount };
            let mut new = old.updated(stored, &sources, check);
            let mut setup = fencer.setup.lock();
            // A background probe may have finished meanwhile.
            if new.agent.as_ref().zip(setup.agent.as_ref()).is_some_and(|(new, old)| Arc::ptr_eq(new, old)) {
                new.agent_probe = setup.agent_probe.take();
            }
            let has_new_agent = new.agent.as_ref().map(Arc::as_ptr) != setup.agent.as_ref().map(Arc::as_ptr);
            *setup = new;
            has_new_agent
        };
        if tokio::task::spawn_blocking(load).await.unwrap_or(false) {
            self.input(membership::Input::AgentChanged);
        }
        Ok(())
    }

    fn methods_with(&self, watchdog: Option<&TestedWatchdog>) -> membership::Input {
        let fencer = &self.fencer;
        membership::Input::FencingChanged {
            has_agent: fencer.agent().is_some(),
            trusts_silence: fencer.trusts_silence(),
            watchdog: watchdog.map_or(Span(0), TestedWatchdog::fires_within),
        }
    }

    /// Passes the current methods to the membership engine.
    fn announce(&self) {
        let choice = self.fencer.setup.lock().watchdog_choice.clone();
        if let Choice::Chosen(choice) = choice {
            self.announce_fences(Fences::UNSAFE_WATCHDOG, choice.risk().is_some());
        }
        let relies_on_watchdog = self.fencer.agent().is_some_and(|agent| agent.relies_on_watchdog());
        self.announce_fences(Fences::UNSAFE_AGENT, relies_on_watchdog && *IS_GUEST);
        let device = self.fencer.options.device.as_deref();
        self.announce_fences(
            Fences::REBOOT.with(Fences::RESET_TEST),
            device.is_some_and(|device| self.fencer.reboot.covers(device)),
        );
        self.input(self.methods_with(self.fencer.watchdog().as_deref()));
    }

    /// Tests the chosen watchdog. Returns it, not armed, if there is one and it works.
    async fn try_watchdog(&self) -> Option<Arc<TestedWatchdog>> {
        let setup = &self.fencer.setup;
        let bounds = self.bounds();
        let Choice::Chosen(choice) = setup.lock().watchdog_choice.clone() else { return None };
        let tried = tokio::task::spawn_blocking(move || TestedWatchdog::try_out(choice, bounds)).await.ok()?;
        setup.lock().watchdog_refusal = tried.as_ref().err().map(describe_error);
        tried.ok().map(Arc::new)
    }

    /// Arms a watchdog while the lease gate may be open, and then announces it.
    async fn introduce_watchdog(&self, tested: Arc<TestedWatchdog>) {
        let member = self.clone();
        let introduce = move || {
            tested.pet().map_err(|error| describe_error(&error))?;
            let input = member.methods_with(Some(&tested));
            // A node without a lease would neither pet nor disarm it.
            let is_in_use =
                member.input_if_leased(input, || *member.fencer.watchdog.lock() = Some(Arc::clone(&tested)));
            if is_in_use {
                tracing::info!(timeout_ms = tested.fires_within().as_ms(), "watchdog armed");
                return Ok(());
            }
            tested.disarm().map_err(|error| describe_error(&error))?;
            Err("watchdog: not armed until this node has a lease".to_owned())
        };
        if let Ok(introduced) = tokio::task::spawn_blocking(introduce).await {
            self.fencer.setup.lock().watchdog_refusal = introduced.err();
        }
    }

    /// Stops announcing the watchdog, waits until the disk shows that, and disarms it.
    async fn retract_watchdog(&self, tested: Arc<TestedWatchdog>) {
        self.input(self.methods_with(None));
        let started = Instant::now();
        while self.announces_watchdog().await {
            tokio::time::sleep(RETRACT_POLL).await;
        }
        *self.fencer.watchdog.lock() = None;
        match tokio::task::spawn_blocking(move || tested.disarm()).await {
            Ok(Err(error)) => {
                tracing::error!(error = %describe_error(&error), "cannot disarm the watchdog; it will reset this host")
            }
            _ => tracing::info!(elapsed_ms = started.elapsed().as_millis(), "watchdog disarmed"),
        }
    }

    /// Whether peers may still count on the watchdog.
    async fn announces_watchdog(&self) -> bool {
        let Some(node) = self.inspect(|node| node.membership().member()) else {
            // An evicted node needs it until its writes have drained, which disarms it.
            return self.fencer.watchdog().is_some_and(|tested| tested.is_armed());
        };
        let Ok(slots) = self.fencer.area.read(&[Piece::Slot(node.slot)]).await else { return true };
        let header = self.fencer.area.header();
        let slot = slots.concat();
        let offset = header.layout.slot(node.slot);
        let sector = usize::try_from(SECTOR_BYTES).ok().and_then(|len| slot.get(..len)).unwrap_or_default();
        let heartbeat = Heartbeat::decode(&header.seal, offset, sector)
            .map(|heartbeat| (heartbeat.nonce, heartbeat.descriptor.watchdog));
        let register = RegisterRecord::of_slot(&header.seal, offset, &slot)
            .map(|record| (record.nonce, record.descriptor.watchdog));
        [heartbeat, register] != [Ok((node.nonce, Span(0))); 2]
    }

    /// Probes the fence agent if the interval since the last probe has passed. Blocks.
    fn probe_agent_if_due(&self) {
        let setup = &self.fencer.setup;
        let (agent, last) = {
            let setup = setup.lock();
            (setup.agent.clone(), setup.agent_probe.clone())
        };
        let is_recent = |last: &AgentProbe| {
            last.at.elapsed() < if last.failure.is_some() { PROBE_AFTER_FAILURE } else { PROBE_AFTER_SUCCESS }
        };
        let Some(agent) = agent.filter(|_| !last.as_ref().is_some_and(is_recent)) else { return };
        let probe = AgentProbe::of(&agent, if last.is_some() { Duration::MAX } else { FIRST_PROBE_TIMEOUT });
        let mut setup = setup.lock();
        if setup.agent.as_ref().is_some_and(|current| Arc::ptr_eq(current, &agent)) {
            setup.agent_probe = Some(probe);
        }
    }
}
