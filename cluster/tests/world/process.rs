//! A process: the engine, and the little that a driver and a filesystem add to it. One for each mount; a restart is another.

use std::collections::VecDeque;

use cluster::engine::Engine;
use cluster::engine::io::{Config, Input, Output};
use cluster::id::{NodeId, Nonce, Tick};

use super::Us;
use super::invariants::lease_is_backed::LastBeat;
use super::stalls::Resuming;

/// A process on a machine.
pub struct Process {
    pub number: u64,
    pub engine: Engine,
    /// The key that is registered with the disk.
    pub key: Nonce,
    /// Stopped until then: inputs wait.
    pub paused_until: Option<Us>,
    pub inbox: VecDeque<Input>,
    /// The machine's clock stands still since then.
    pub clock_stopped_at: Option<Us>,
    /// It did at some time.
    pub clock_has_stood: bool,
    /// It was stopped when it was about to pet the watchdog.
    pub pet_is_late: bool,
    /// By the local clock.
    pub gate_until: Tick,
    /// The lease itself, which ends a little later.
    pub lease_until: Tick,
    /// It was told that its lease has ended, and not that there is a new one.
    pub is_frozen: bool,
    pub node: Option<NodeId>,
    /// The gate is closed for good.
    pub is_expelled: bool,
    /// Writes of the filesystem on their way.
    pub outstanding: u32,
    /// Register writes of the engine on their way.
    pub engine_writes: u32,
    /// Nothing that failed lands after this.
    pub drained_at: Us,
    pub drained_said: bool,
    /// Journals that it is recovering, and writes that each still takes.
    pub recovering: Vec<(NodeId, u32)>,
    /// A write passed the gate just before the process was stopped.
    pub stuck: bool,
    /// Wants to leave: cleanly or not; said to the engine already.
    pub leave: Option<(bool, bool)>,
    /// SIGKILL was sent; it exits when its writes have landed.
    pub is_dying: bool,
    /// Deadline for which a timer is set, by the local clock.
    pub timer: Option<Tick>,
    pub has_faulted: bool,
    pub last_beat: Option<LastBeat>,
    /// Number of the last epoch that was looked at.
    pub epoch_known: u64,
    pub runs_services: bool,
    /// The incarnation under which its services run, and when they have stopped at the latest.
    pub services: Option<(NodeId, Tick)>,
    pub service_deadline: Tick,
    /// That deadline has passed at some time.
    pub has_stopped_services: bool,
    pub resuming: Option<Resuming>,
}

impl Process {
    pub fn new(number: u64, config: Config, now: Tick) -> Self {
        Self {
            number,
            engine: Engine::new(config, now),
            key: Nonce(0),
            paused_until: None,
            inbox: VecDeque::new(),
            clock_stopped_at: None,
            clock_has_stood: false,
            pet_is_late: false,
            gate_until: Tick(0),
            lease_until: Tick(0),
            is_frozen: true,
            node: None,
            is_expelled: false,
            outstanding: 0,
            engine_writes: 0,
            drained_at: 0,
            drained_said: false,
            recovering: Vec::new(),
            stuck: false,
            leave: None,
            is_dying: false,
            timer: None,
            has_faulted: false,
            last_beat: None,
            epoch_known: 0,
            runs_services: false,
            services: None,
            service_deadline: Tick(0),
            has_stopped_services: false,
            resuming: None,
        }
    }

    /// Whether the filesystem may submit a write now.
    pub fn gate_is_open(&self, now: Tick) -> bool {
        self.node.is_some()
            && !self.is_expelled
            && !self.is_dying
            && self.leave.is_none()
            && self.resuming.is_none()
            && now < self.gate_until
    }

    /// The journal that it writes to just now: one that it recovers, or its own.
    pub fn journal_in_hand(&self) -> Option<NodeId> {
        self.recovering.first().map(|(victim, _)| *victim).or(self.node)
    }

    /// Nothing is on its way but beats.
    pub fn is_drained(&self, now: Us) -> bool {
        self.outstanding == 0 && !self.stuck && now >= self.drained_at
    }

    pub fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.engine.poll_output()).collect()
    }
}
