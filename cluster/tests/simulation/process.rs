//! A simulated daemon: the engine, and the state that its driver and filesystem add. Each mount or restart is a new
//! process.

use std::collections::VecDeque;

use cluster::engine::Engine;
use cluster::engine::io::{Config, Input, Output};
use cluster::id::{NodeId, Nonce, Tick};

use super::Us;
use super::invariants::lease_is_backed::LastHeartbeat;
use super::stalls::Resuming;

/// A process on a machine.
pub struct Process {
    pub number: u64,
    pub engine: Engine,
    /// The key that is registered with the disk.
    pub key: Nonce,
    /// It is paused until this time, and its inputs wait in `inbox`.
    pub paused_until: Option<Us>,
    pub inbox: VecDeque<Input>,
    /// When the machine's clock stopped, if the machine is suspended.
    pub clock_stopped_at: Option<Us>,
    /// The clock has been stopped at some time.
    pub clock_was_stopped: bool,
    /// It was paused just before petting the watchdog.
    pub pet_is_late: bool,
    /// When the lease gate closes, on the local clock.
    pub gate_until: Tick,
    /// When the lease expires, which is slightly later.
    pub lease_until: Tick,
    /// The engine has reported the end of its lease, and no new lease since.
    pub is_suspended: bool,
    pub node: Option<NodeId>,
    /// Its incarnation has ended, so the lease gate stays closed until it joins again.
    pub has_lost_membership: bool,
    /// The number of filesystem writes in flight.
    pub outstanding: u32,
    /// The number of register writes in flight.
    pub engine_writes: u32,
    /// No failed filesystem write reaches the disk after this time.
    pub drained_at: Us,
    pub has_reported_drained: bool,
    /// The journals that it is recovering, each with the number of writes left.
    pub recovering: Vec<(NodeId, u32)>,
    /// A write passed the lease gate just before the process was paused.
    pub stuck: bool,
    /// A request to leave: whether it is clean, and whether the engine has received it.
    pub leave: Option<(bool, bool)>,
    /// It was killed or has left, and exits when its writes have completed.
    pub is_exiting: bool,
    /// Deadline for which a timer is set, by the local clock.
    pub timer: Option<Tick>,
    pub has_faulted: bool,
    pub last_heartbeat: Option<LastHeartbeat>,
    /// The number of the last epoch that the invariants have checked for it.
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
            clock_was_stopped: false,
            pet_is_late: false,
            gate_until: Tick(0),
            lease_until: Tick(0),
            is_suspended: true,
            node: None,
            has_lost_membership: false,
            outstanding: 0,
            engine_writes: 0,
            drained_at: 0,
            has_reported_drained: false,
            recovering: Vec::new(),
            stuck: false,
            leave: None,
            is_exiting: false,
            timer: None,
            has_faulted: false,
            last_heartbeat: None,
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
            && !self.has_lost_membership
            && !self.is_exiting
            && self.leave.is_none()
            && self.resuming.is_none()
            && now < self.gate_until
    }

    /// The journal that it currently writes: one that it recovers, or else its own.
    pub fn active_journal(&self) -> Option<NodeId> {
        self.recovering.first().map(|(victim, _)| *victim).or(self.node)
    }

    /// Whether no filesystem write can still reach the disk. The engine's own writes do not count.
    pub fn is_drained(&self, now: Us) -> bool {
        self.outstanding == 0 && !self.stuck && now >= self.drained_at
    }

    pub fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.engine.poll_output()).collect()
    }
}
