//! Power-cycles a failed machine once, however many volumes it shares with this host.
//!
//! The daemons of a host coordinate through three files for each boot of a peer's machine:
//!
//! | File | Lock | Content |
//! | --- | --- | --- |
//! | `BOOT.agent` | Exclusive while a daemon runs the agent against that machine | Its length is a [`Progress`] |
//! | `BOOT.unfenced` | Shared by each daemon whose volume may yet have to fence that boot | |
//! | `BOOT.cycle` | | The [`PowerCycle`], until the machine is on again. Any later daemon completes it |
//!
//! No fencing confirmation depends on these files: each volume has its own agent report the machine as off. If they
//! cannot be used, a volume acts alone.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::area::descriptor::{Fences, HostProcess};
use cluster::engine::io::{FenceMethodKind, Input, PowerState};
use cluster::engine::status::MembershipRole;
use cluster::id::NodeId;
use serde::{Deserialize, Serialize};

use super::host_lock::RUN_DIRECTORY;
use super::{AGENT, FencingMember, describe_error, unusable};
use crate::fence::agent::{AgentFence, CheckedAgents};
use crate::fence::{FenceError, Target};
use crate::linux::clock::now;

const POLL: Duration = Duration::from_secs(1);
const LOCK_POLL: Duration = Duration::from_millis(50);
/// How long a daemon waits for another one's agent, and the longest pause for that of a peer.
const AGENT_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a machine stays off for other volumes. It exceeds the longest `dead_after`.
const VOLUMES_WAIT_MAX: Duration = Duration::from_secs(330);
/// A later reply about a silent member would not precede its eviction by the default `dead_after`.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(6);
/// A fence device may refuse a second session.
const POWER_ON_ATTEMPTS: u32 = 5;

/// What the daemons of this host have done to a machine. Any of them can thus complete its power cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Untouched = 0,
    /// The action `off` has succeeded, and the machine is not to be powered on, or has been.
    Done = 1,
    /// That action has succeeded, and the machine was on before.
    AwaitsPowerOn = 2,
}

impl Progress {
    fn read(file: &File) -> Self {
        let length = file.metadata().map_or(0, |found| found.len());
        [Self::Done, Self::AwaitsPowerOn].into_iter().find(|it| *it as u64 == length).unwrap_or(Self::Untouched)
    }

    fn write(self, file: Option<&File>) {
        if let Some(file) = file {
            file.set_len(self as u64).ok();
        }
    }
}

/// A machine that was on before an agent powered it off.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct PowerCycle {
    boot: [u8; 16],
    name: String,
    /// How long the agent took. That of a peer may take as long.
    took: Duration,
}

impl PowerCycle {
    fn all() -> Vec<Self> {
        let files = std::fs::read_dir(directory()).into_iter().flatten().flatten().map(|entry| entry.path());
        let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "cycle"));
        files.filter_map(|path| serde_json::from_slice(&std::fs::read(path).ok()?).ok()).collect()
    }

    fn save(&self) {
        if let Some((path, bytes)) = path_of(self.boot, "cycle").zip(serde_json::to_vec(self).ok()) {
            std::fs::write(path, bytes).ok();
        }
    }

    fn remove(&self) {
        if let Some(path) = path_of(self.boot, "cycle") {
            std::fs::remove_file(path).ok();
        }
    }
}

fn directory() -> PathBuf {
    Path::new(RUN_DIRECTORY).join("power")
}

/// `None`: the boot is unknown, or the directory cannot be created.
fn path_of(boot: [u8; 16], extension: &str) -> Option<PathBuf> {
    let is_usable = boot != [0; 16] && std::fs::create_dir_all(directory()).is_ok();
    is_usable.then(|| directory().join(format!("{}.{extension}", uuid::Uuid::from_bytes(boot))))
}

fn open(boot: [u8; 16], extension: &str) -> Option<File> {
    File::options().append(true).create(true).mode(0o600).open(path_of(boot, extension)?).ok()
}

/// Opens a file and locks it exclusively. `None` if that fails, or takes longer than `limit`.
async fn lock(boot: [u8; 16], extension: &str, limit: Duration) -> Option<File> {
    let file = open(boot, extension)?;
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Some(file),
            Err(TryLockError::WouldBlock) if began.elapsed() < limit => tokio::time::sleep(LOCK_POLL).await,
            Err(_) => return None,
        }
    }
}

/// Holds the lock of each boot that this node's agent may have to fence, until the node has left. Also takes part in the
/// power cycles of other daemons, which may exit.
pub(super) async fn mark_unfenced_boots(member: FencingMember) {
    let mut locks = BTreeMap::new();
    while !member.has_left() {
        let boots = member.unfenced_boots();
        locks.retain(|boot, _| boots.contains(boot));
        for boot in boots {
            if !locks.contains_key(&boot)
                && let Some(file) = open(boot, "unfenced").filter(|file| file.try_lock_shared().is_ok())
            {
                locks.insert(boot, file);
            }
        }
        for cycle in member.pending_cycles() {
            member.plan_power_on(cycle, None);
        }
        tokio::time::sleep(if locks.is_empty() { member.policy_interval() } else { POLL }).await;
    }
}

impl FencingMember {
    fn unfenced_boots(&self) -> Vec<[u8; 16]> {
        let Some(agent) = self.fencer.agent() else { return Vec::new() };
        let mut peers = self.inspect(|node| node.membership().peer_statuses(now()));
        peers.retain(|peer| {
            !matches!(peer.part, MembershipRole::Recovering { .. })
                && peer.descriptor.fences.has(Fences::AGENT)
                && agent.covers(&peer.descriptor.name)
                && !peer.descriptor.host.same_boot(&self.fencer.same_host.own)
        });
        peers.iter().map(|peer| peer.descriptor.host.boot).collect()
    }

    /// A node that has the name of `target` and runs on another machine. The agent selects a machine by that name alone,
    /// so its success would not show that `target` has stopped.
    fn same_name_elsewhere(&self, target: &Target) -> Option<NodeId> {
        let host = &target.descriptor.host;
        let is_elsewhere = |other: &HostProcess| other.boot != host.boot && !other.rebooted(host);
        let mut peers = self.inspect(|node| node.membership().peer_statuses(now())).into_iter();
        peers
            .find(|peer| peer.descriptor.name == target.descriptor.name && is_elsewhere(&peer.descriptor.host))
            .map(|it| it.node)
    }

    /// The agent, unless the name of `target` may select another machine.
    fn agent_for(&self, target: &Target) -> Result<Arc<CheckedAgents>, FenceError> {
        if target.descriptor.name == self.fencer.name {
            return Err(unusable(AGENT, "the node has the name of this node, so the agent would power off this host"));
        }
        let agent = self.fencer.agent().ok_or_else(|| unusable(AGENT, "none is configured"))?;
        if let Some(other) = self.same_name_elsewhere(target) {
            let reason = format!(
                "node {other} on another machine has the same name, so the agent could power off the wrong one; change \
                 a host name, or mount with -o node=NAME"
            );
            return Err(unusable(AGENT, &reason));
        }
        Ok(agent)
    }

    /// The state of the machine of a member. It takes no lock, so that a hanging question delays no fencing.
    pub(super) async fn ask_power(&self, target: Target) -> PowerState {
        let Some(agent) = self.agent_for(&target).ok().filter(|agent| agent.follows_migration()) else {
            return PowerState::Unknown;
        };
        let (asked, name) = (Arc::clone(&agent), target.descriptor.name.clone());
        let ask = move || {
            let agent = asked.for_node(&name).ok()?;
            AgentFence { timeout: agent.timeout.min(QUESTION_TIMEOUT), ..agent }.is_on(&name)
        };
        let is_on = tokio::task::spawn_blocking(ask).await.ok().flatten();
        let is_current = self.fencer.agent().is_some_and(|current| Arc::ptr_eq(&current, &agent));
        let name = &target.descriptor.name;
        match is_on.filter(|_| is_current) {
            Some(true) => {
                tracing::info!(node = %name, "the fence agent reports a peer as on");
                if self.fencer.misnamed.lock().remove(&target.node) {
                    self.fencer.failed_attempts.note_success(FenceMethodKind::Agent, name);
                }
                PowerState::On
            }
            Some(false) => {
                let Err(error) = self.await_silence(target.node).await else { return PowerState::Off };
                let error = describe_error(&error);
                tracing::warn!(node = %name, %error, "the fence agent cannot be used for a node");
                self.fencer.failed_attempts.note_failure(FenceMethodKind::Agent, target.node, name, &error);
                PowerState::Unknown
            }
            None => PowerState::Unknown,
        }
    }

    /// Powers off the machine of `target`, and verifies that it is off. If it was on, a task powers it on again later.
    pub(super) async fn power_off(&self, target: Target) -> Result<(), FenceError> {
        let agent = self.agent_for(&target)?;
        // The victim may have fallen silent since, and the other machine is still off.
        if self.fencer.misnamed.lock().contains(&target.node) {
            let reason = "it has selected the wrong machine for this node before; power the node off, and evict it";
            return Err(unusable(AGENT, reason));
        }
        let turn = lock(target.descriptor.host.boot, "agent", AGENT_WAIT_MAX).await;
        let (member, victim) = (self.clone(), target.node);
        let done = tokio::task::spawn_blocking(move || member.run_agent(&agent, &target, turn.as_ref())).await;
        done.unwrap_or_else(|_| Err(unusable("fencing", "this node is shutting down")))?;
        self.await_silence(victim).await
    }

    /// Fails if `victim` goes on sending after the agent has reported its machine as off: its name then selects another
    /// machine. Takes no time for a victim that has long been silent.
    async fn await_silence(&self, victim: NodeId) -> Result<(), FenceError> {
        let times = self.inspect(|node| node.membership().epoch().lease.times());
        // Datagrams that the machine has sent before it lost power may still be queued.
        let limit = now().after(times.net_silent());
        while let Some(last) = self.last_datagram_of(victim.nonce).filter(|at| now().since(*at) < times.net_silent()) {
            if last > limit {
                let reason = "the agent reports the machine as off, but the node still sends heartbeats, so the agent \
                              has selected another machine. Correct the node's name or its entry in the fencing file";
                self.fencer.misnamed.lock().insert(victim);
                return Err(unusable(AGENT, reason));
            }
            tokio::time::sleep(LOCK_POLL).await;
        }
        Ok(())
    }

    /// `turn` is the locked file `BOOT.agent`. Blocks.
    fn run_agent(&self, agent: &CheckedAgents, target: &Target, turn: Option<&File>) -> Result<(), FenceError> {
        let began = Instant::now();
        let before = turn.map_or(Progress::Untouched, Progress::read);
        let (boot, name) = (target.descriptor.host.boot, &target.descriptor.name);
        let is_on = match self.inspect(|node| node.membership().is_reported_off(target.node)) {
            true => Some(false),
            false => agent.for_node(name).ok().and_then(|agent| agent.is_on(name)),
        };
        let mut cycle = PowerCycle { boot, name: name.clone(), took: AGENT_WAIT_MAX };
        let mut awaits_power_on =
            before == Progress::AwaitsPowerOn || PowerCycle::all().iter().any(|it| it.boot == boot);
        let mut verified = Ok(());
        if before == Progress::Untouched || is_on != Some(false) {
            // A peer may have powered the machine off and on again meanwhile.
            if !self.is_unfenced(target.node) {
                return Err(unusable(AGENT, "another node has fenced it meanwhile"));
            }
            if is_on == Some(true) {
                // This daemon may be killed during the action, and the next one would find the machine off.
                cycle.save();
            }
            let was_on = match agent.for_node(name).and_then(|agent| agent.switch_off(name)) {
                Err(error) if !awaits_power_on => {
                    cycle.remove();
                    return Err(error);
                }
                result => result?,
            };
            // The machine may be powered on between the two actions, so both results count.
            awaits_power_on |= was_on || is_on == Some(true);
            if awaits_power_on { Progress::AwaitsPowerOn } else { Progress::Done }.write(turn);
            // If the agent has found the machine off twice, a third call would prove nothing.
            if was_on || is_on != Some(false) {
                self.input(Input::Power { node: target.node, state: PowerState::On });
                verified = agent.for_node(name).and_then(|agent| agent.verify_off(name));
            }
        }
        if awaits_power_on {
            cycle.took = began.elapsed();
            cycle.save();
            self.plan_power_on(cycle, Some(target.node));
        } else if before == Progress::Untouched && verified.is_ok() {
            tracing::warn!(
                node = %target.descriptor.name,
                "a fenced machine stays off unless a peer has fenced it first, because the agent had not reported it \
                 as on. If it is a saved or suspended guest, discard that state before starting it: resuming it can \
                 corrupt the volume"
            );
        }
        verified
    }

    /// The machines that a daemon of this host has powered off, and that this node's agent can power on.
    fn pending_cycles(&self) -> Vec<PowerCycle> {
        let Some(agent) = self.fencer.agent() else { return Vec::new() };
        // While an agent runs, the file is locked and its result is unknown.
        let is_off = |boot| {
            open(boot, "agent").is_some_and(|file| file.try_lock().is_ok() && Progress::read(&file) != Progress::Done)
        };
        PowerCycle::all().into_iter().filter(|cycle| agent.covers(&cycle.name) && is_off(cycle.boot)).collect()
    }

    /// `victim` is the machine's node, if this daemon has fenced it.
    fn plan_power_on(&self, cycle: PowerCycle, victim: Option<NodeId>) {
        // Machines whose boot is unknown cannot be told apart.
        if self.fencer.powered_off.lock().insert(cycle.boot) || cycle.boot == [0; 16] {
            tokio::spawn(self.clone().power_on_later(cycle, victim));
        }
    }

    /// Powers a machine on when no node is about to power it off again: all volumes of this host have recorded the
    /// fencing, and an agent that a peer had already started has had the time that this host's took.
    async fn power_on_later(self, cycle: PowerCycle, victim: Option<NodeId>) {
        while victim.is_some_and(|victim| self.is_unfenced(victim)) {
            tokio::time::sleep(POLL).await;
        }
        let lease = self.lease();
        if lock(cycle.boot, "unfenced", lease).await.is_none() {
            tracing::info!(node = %cycle.name, "a machine stays powered off until the other volumes have fenced it");
            drop(lock(cycle.boot, "unfenced", VOLUMES_WAIT_MAX).await);
        }
        tokio::time::sleep(cycle.took.min(AGENT_WAIT_MAX).max(lease)).await;
        self.fencer.powered_off.lock().remove(&cycle.boot);
        self.power_on(&cycle).await;
    }

    /// Powers machines on without the usual pause, because this may be the last daemon of the host. That is safe: at
    /// worst a peer cuts the power again, and then restores it.
    pub(super) async fn finish_power_cycles(self) {
        for cycle in self.pending_cycles() {
            // This daemon releases its own lock within `POLL`. A volume that keeps one completes the cycle.
            if lock(cycle.boot, "unfenced", 2 * POLL).await.is_some() {
                self.power_on(&cycle).await;
            }
        }
    }

    async fn power_on(&self, cycle: &PowerCycle) {
        let Some(agent) = self.fencer.agent() else { return };
        let turn = lock(cycle.boot, "agent", AGENT_WAIT_MAX).await;
        if turn.as_ref().map(Progress::read) == Some(Progress::Done) {
            return cycle.remove();
        }
        for attempt in 1..=POWER_ON_ATTEMPTS {
            let (agent, name) = (agent.clone(), cycle.name.clone());
            match tokio::task::spawn_blocking(move || agent.for_node(&name)?.switch_on(&name)).await {
                Ok(Ok(())) => Progress::Done.write(turn.as_ref()),
                Ok(Err(error)) if attempt == POWER_ON_ATTEMPTS => {
                    let (node, error) = (&cycle.name, describe_error(&error));
                    tracing::warn!(%node, %error, "cannot power a fenced node back on; power it on manually");
                }
                Ok(Err(_)) => {
                    tokio::time::sleep(self.lease()).await;
                    continue;
                }
                Err(_) => return,
            }
            return cycle.remove();
        }
    }
}
