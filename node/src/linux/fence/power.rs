//! Power-cycles a failed machine once, however many volumes it shares with this host.
//!
//! The daemons of a host coordinate through two files for each boot of a peer's machine:
//!
//! | File | Lock | Content |
//! | --- | --- | --- |
//! | `BOOT.agent` | Exclusive while a daemon runs the agent against that machine | Its length is a [`Progress`] |
//! | `BOOT.unfenced` | Shared by each daemon whose volume may yet have to fence that boot | |
//!
//! No fencing confirmation depends on these files: each volume has its own agent report the machine as off. If they
//! cannot be used, a volume acts alone.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::area::descriptor::Fences;
use cluster::engine::status::MembershipRole;
use cluster::fence::agent::CheckedAgents;
use cluster::fence::{FenceError, Target};

use super::host_lock::RUN_DIRECTORY;
use super::{AGENT, FencingMember, describe_error, unusable};
use crate::linux::clock::now;

const POLL: Duration = Duration::from_secs(1);
const LOCK_POLL: Duration = Duration::from_millis(50);
/// How long a daemon waits for another one's agent, and the longest pause for that of a peer.
const AGENT_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a machine stays off for other volumes. It exceeds the longest `dead_after`.
const VOLUMES_WAIT_MAX: Duration = Duration::from_secs(330);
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

fn open(boot: [u8; 16], extension: &str) -> Option<File> {
    if boot == [0; 16] {
        return None;
    }
    let directory = Path::new(RUN_DIRECTORY).join("power");
    std::fs::create_dir_all(&directory).ok()?;
    let path = directory.join(format!("{}.{extension}", uuid::Uuid::from_bytes(boot)));
    File::options().append(true).create(true).mode(0o600).open(path).ok()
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

/// Holds the lock of each boot that this node's agent may have to fence, until the node has left.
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
        tokio::time::sleep(if locks.is_empty() { member.policy_interval() } else { POLL }).await;
    }
}

impl FencingMember {
    fn unfenced_boots(&self) -> Vec<[u8; 16]> {
        let Some(agent) = self.fencer.agent() else { return Vec::new() };
        let mut peers = self.inspect(|node| node.membership().peer_statuses(now()));
        peers.retain(|peer| {
            !matches!(peer.part, MembershipRole::Recovering { .. })
                && peer.person.fences.has(Fences::AGENT)
                && agent.covers(&peer.person.name)
                && !peer.person.host.same_boot(&self.fencer.same_host.own)
        });
        peers.iter().map(|peer| peer.person.host.boot).collect()
    }

    /// Powers off the machine of `target`, and verifies that it is off. If it was on, a task powers it on again later.
    pub(super) async fn power_off(&self, target: Target) -> Result<(), FenceError> {
        if target.person.name == self.fencer.name {
            return Err(unusable(AGENT, "the node has the name of this node, so the agent would power off this host"));
        }
        let agent = self.fencer.agent().ok_or_else(|| unusable(AGENT, "none is configured"))?;
        let turn = lock(target.person.host.boot, "agent", AGENT_WAIT_MAX).await;
        let member = self.clone();
        let done = tokio::task::spawn_blocking(move || member.run_agent(&agent, &target, turn.as_ref())).await;
        done.unwrap_or_else(|_| Err(unusable("fencing", "this node is shutting down")))
    }

    /// `turn` is the locked file `BOOT.agent`. Blocks.
    fn run_agent(&self, agent: &CheckedAgents, target: &Target, turn: Option<&File>) -> Result<(), FenceError> {
        let began = Instant::now();
        let before = turn.map_or(Progress::Untouched, Progress::read);
        let is_on = agent.is_on(target);
        let mut awaits_power_on = before == Progress::AwaitsPowerOn;
        let mut verified = Ok(());
        if before == Progress::Untouched || is_on != Some(false) {
            // A peer may have powered the machine off and on again meanwhile.
            if !self.is_unfenced(target.node) {
                return Err(unusable(AGENT, "another node has fenced it meanwhile"));
            }
            // The machine may be powered on between the two actions, so both results count.
            awaits_power_on |= agent.switch_off(target)? || is_on == Some(true);
            if awaits_power_on { Progress::AwaitsPowerOn } else { Progress::Done }.write(turn);
            verified = agent.verify_off(target);
        }
        if awaits_power_on && self.fencer.powered_off.lock().insert(target.node) {
            tokio::spawn(self.clone().power_on(target.clone(), began.elapsed()));
        } else if !awaits_power_on && before == Progress::Untouched && verified.is_ok() {
            tracing::warn!(
                node = %target.person.name,
                "a fenced machine stays off unless a peer has fenced it first, because the agent had not reported it \
                 as on. If it is a saved or suspended guest, discard that state before starting it: resuming it can \
                 corrupt the volume"
            );
        }
        verified
    }

    /// Powers a machine on when no node is about to power it off again: all volumes of this host have recorded the
    /// fencing, and an agent that a peer had already started has had the time that this node's `took`.
    async fn power_on(self, target: Target, took: Duration) {
        while self.is_unfenced(target.node) {
            tokio::time::sleep(POLL).await;
        }
        let (boot, name) = (target.person.host.boot, target.person.name.clone());
        let lease = Duration::from_millis(self.bounds().lease.as_ms().into());
        if lock(boot, "unfenced", lease).await.is_none() {
            tracing::info!(node = %name, "a machine stays powered off until the other volumes have fenced it");
            drop(lock(boot, "unfenced", VOLUMES_WAIT_MAX).await);
        }
        tokio::time::sleep(took.min(AGENT_WAIT_MAX).max(lease)).await;
        self.fencer.powered_off.lock().remove(&target.node);
        let Some(agent) = self.fencer.agent() else { return };
        let turn = lock(boot, "agent", AGENT_WAIT_MAX).await;
        if turn.as_ref().map(Progress::read) == Some(Progress::Done) {
            return;
        }
        for attempt in 1..=POWER_ON_ATTEMPTS {
            let (agent, target) = (agent.clone(), target.clone());
            match tokio::task::spawn_blocking(move || agent.switch_on(&target)).await {
                Ok(Ok(())) => return Progress::Done.write(turn.as_ref()),
                Ok(Err(error)) if attempt == POWER_ON_ATTEMPTS => {
                    let error = describe_error(&error);
                    tracing::warn!(node = %name, %error, "cannot power a fenced node back on; power it on manually");
                }
                Ok(Err(_)) => tokio::time::sleep(lease).await,
                Err(_) => return,
            }
        }
    }
}
