//! Schedules and injects the simulation's faults.

use super::disk::Disk;
use super::machine::{Path, WriteFault};
use super::process::Process;
use super::{Event, FenceMode, LAYOUT, MS, S, Simulation, Us};
use cluster::engine::io::Input;
use cluster::id::NodeId;
use cluster::times::{DeadAfter, Lease};

/// The kinds of faults. Each run uses a random subset. The timeline prints these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Reset,
    Kill,
    /// The process is stopped.
    Pause,
    /// The machine is suspended, and its clock stops.
    Suspend,
    /// One direction of one link fails.
    CutLink,
    Isolate,
    Partition,
    LoseDisk,
    AllLoseDisk,
    SlowDisk,
    FailingDisk,
    /// The next write takes long, without any error.
    HangingWrite,
    /// The next register write takes long.
    HangingRegister,
    /// The next register write fails, and may reach the disk late.
    FailingRegister,
    /// The disk loses all reservations.
    ForgetReservations,
    /// A machine sees a copy of the disk from now on.
    CopyDisk,
    Leave,
    LeaveDirty,
    Start,
    MendNetwork,
    MendDisk,
    ChangeLease,
    ConfirmDead,
    /// An operator confirms the death of a live node.
    ConfirmWrongly,
    /// Most nodes are killed or reset at once, and started again.
    Everybody,
    /// The machine is reset in the middle of its next register write.
    TearRegister,
}

pub const ALL: [Fault; 26] = [
    Fault::Reset,
    Fault::Kill,
    Fault::Pause,
    Fault::Suspend,
    Fault::CutLink,
    Fault::Isolate,
    Fault::Partition,
    Fault::LoseDisk,
    Fault::AllLoseDisk,
    Fault::SlowDisk,
    Fault::FailingDisk,
    Fault::HangingWrite,
    Fault::HangingRegister,
    Fault::FailingRegister,
    Fault::ForgetReservations,
    Fault::CopyDisk,
    Fault::Leave,
    Fault::LeaveDirty,
    Fault::Start,
    Fault::MendNetwork,
    Fault::MendDisk,
    Fault::ChangeLease,
    Fault::ConfirmDead,
    Fault::ConfirmWrongly,
    Fault::Everybody,
    Fault::TearRegister,
];

impl Simulation {
    pub fn schedule_fault(&mut self) {
        let when = self.now + self.rng.within(200 * MS..6 * S);
        self.schedule(when, Event::Fault);
    }

    pub(super) fn inject_fault(&mut self) {
        if self.healing {
            return;
        }
        // In repeated total failures each incarnation costs a slot. The last slot must remain for the node that
        // recovers them.
        if self.now < self.quiet_until || self.is_at_its_limit() {
            return self.schedule_fault();
        }
        let kind = self.faults[self.rng.index(self.faults.len())];
        let machine = self.rng.index(self.machines.len());
        let other = self.rng.index(self.machines.len());
        let span = match self.rng.within(0..10) {
            0..5 => self.rng.within(100 * MS..3 * S),
            // The method `silence` is unsafe if a live node misses its heartbeats for long, so it gets no long faults.
            5..9 => self.rng.within(S..20 * S),
            _ if self.mode == FenceMode::Silence => self.rng.within(S..20 * S),
            _ => self.rng.within(20 * S..90 * S),
        };
        self.apply(kind, machine, other, span);
        self.schedule_fault();
    }

    fn apply(&mut self, kind: Fault, machine: usize, other: usize, span: Us) {
        let until = self.now + span;
        self.log(|| format!("-- {kind:?} m{machine} m{other} {} ms", span / MS));
        match kind {
            // With all nodes on one host, a reset would end them all, so that mode kills the process instead.
            Fault::Reset if self.mode != FenceMode::SameHost => self.reset(machine),
            Fault::TearRegister => self.machines[machine].reset_in_write = self.mode != FenceMode::SameHost,
            Fault::Reset | Fault::Kill => self.kill(machine),
            Fault::Pause => self.pause(machine, span, false),
            Fault::Suspend => {
                // Only some modes stop the clock. A usable watchdog keeps counting while its machine is suspended, and
                // processes of one host share a clock.
                let stops_clock = matches!(self.mode, FenceMode::Reservation | FenceMode::Agent | FenceMode::Nothing);
                self.pause(machine, span, stops_clock);
            }
            Fault::CutLink => self.links[machine][other] = false,
            Fault::Isolate => {
                for peer in 0..self.machines.len() {
                    (self.links[machine][peer], self.links[peer][machine]) = (false, false);
                }
            }
            Fault::Partition => {
                let sides: Vec<bool> = (0..self.machines.len()).map(|_| self.rng.permille(500)).collect();
                for a in 0..sides.len() {
                    for b in 0..sides.len() {
                        self.links[a][b] &= sides[a] == sides[b];
                    }
                }
            }
            Fault::LoseDisk => {
                self.machines[machine].path.cut_until = until;
                self.machines[machine].path.resigns_until = if other == machine { 0 } else { until };
            }
            Fault::AllLoseDisk => {
                for machine in &mut self.machines {
                    machine.path.cut_until = until;
                }
            }
            Fault::SlowDisk => self.machines[machine].path.slow_until = until,
            Fault::FailingDisk => self.machines[machine].path.failing_until = until,
            Fault::HangingWrite => self.machines[machine].path.hang = (self.mode != FenceMode::Silence).then_some(span),
            Fault::HangingRegister if self.mode != FenceMode::Silence => {
                self.machines[machine].path.register = Some(WriteFault::Hangs(span));
            }
            Fault::HangingRegister | Fault::FailingRegister => {
                self.machines[machine].path.register = Some(WriteFault::Fails);
            }
            Fault::ForgetReservations => self.drop_reservations(),
            Fault::CopyDisk => {
                self.kill(machine);
                if self.machines[machine].process.is_none() {
                    self.machines[machine].has_copy = true;
                    self.copy = Some(Disk { bytes: self.disk.bytes.clone(), ..Disk::new(0, false) });
                }
            }
            Fault::Leave => self.leave(machine, true),
            Fault::LeaveDirty => self.leave(machine, false),
            Fault::Start => self.start(machine),
            Fault::MendNetwork => self.restore_network(),
            Fault::MendDisk => self.restore_disk(),
            Fault::ChangeLease if self.rng.permille(500) => {
                let dead_after = DeadAfter::from_ms([2500, 7000, 15_000][self.rng.index(3)]).unwrap();
                if let Some(process) = self.machines[machine].process.as_ref().map(|process| process.number) {
                    self.schedule(self.now, Event::Stall { machine, process, input: Input::SetDeadAfter(dead_after) });
                }
            }
            Fault::ChangeLease => {
                let ms = [1500, 2500, 4000][self.rng.index(3)];
                if let (Some(lease), Some(process)) = (Lease::from_ms(ms), &self.machines[machine].process) {
                    let number = process.number;
                    self.schedule(self.now, Event::Deliver { machine, process: number, input: Input::SetLease(lease) });
                }
            }
            Fault::ConfirmDead => self.confirm_dead(),
            Fault::ConfirmWrongly => self.confirm_wrongly(machine),
            Fault::Everybody => {
                for machine in 0..self.machines.len() {
                    if self.rng.permille(800) {
                        if self.mode == FenceMode::SameHost || self.rng.permille(300) {
                            self.kill(machine);
                        } else {
                            self.reset(machine);
                        }
                    }
                }
                for machine in 0..self.machines.len() {
                    self.start(machine);
                }
            }
        }
    }

    /// Whether the unrecovered victims and at most one member occupy nearly all slots.
    fn is_at_its_limit(&self) -> bool {
        let last = self.chain.last();
        last.is_some_and(|epoch| epoch.members.len() <= 1 && epoch.victims.len() + 2 >= usize::from(LAYOUT.slot_count))
    }

    pub fn leave(&mut self, machine: usize, clean: bool) {
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.recovering.is_empty() && !process.is_exiting {
            process.leave.get_or_insert((clean && !process.has_faulted, false));
        }
    }

    /// Acts as a careful operator, which confirms the death of each node whose process has exited and has no write in
    /// flight.
    pub fn confirm_dead(&mut self) {
        let known = self.identities.iter().chain(&self.blocked).map(|(node, process)| (*node, *process));
        let last = self.chain.last().cloned();
        let is_open = |node: NodeId| {
            last.as_ref().is_some_and(|epoch| epoch.has(node) || epoch.victims.iter().any(|other| other.node == node))
        };
        let waiting: Vec<(NodeId, u64)> = known.filter(|(node, _)| is_open(*node)).collect();
        for (node, process) in waiting {
            if !self.has_exited(process) || self.has_writes(process) {
                continue;
            }
            self.send_confirmation(node);
        }
    }

    /// Sends an operator confirmation for `node` to every process, except paused ones, which would receive it late.
    fn send_confirmation(&mut self, node: NodeId) {
        for machine in 0..self.machines.len() {
            let process = self.machines[machine].process.as_ref();
            if let Some(process) = process.filter(|process| process.paused_until.is_none()) {
                let number = process.number;
                let input = Input::ConfirmDead { slot: node.slot, generation: node.generation };
                self.schedule(self.now, Event::Deliver { machine, process: number, input });
            }
        }
    }

    /// Confirms the death of a healthy node. No protocol could detect the mistake if that node's heartbeats stopped at
    /// the same moment, so no fault follows for five seconds.
    fn confirm_wrongly(&mut self, machine: usize) {
        let path = self.machines[machine].path;
        let is_path_healthy =
            self.now >= path.cut_until.max(path.slow_until).max(path.failing_until) && path.hang.is_none();
        let Some(process) = &self.machines[machine].process else { return };
        let is_running = process.engine.has_lease()
            && process.paused_until.is_none()
            && process.leave.is_none()
            && !process.is_exiting;
        let is_connected = self.links.iter().all(|row| row[machine]) && self.links[machine].iter().all(|link| *link);
        let is_in = |node: &NodeId| self.chain.last().is_some_and(|epoch| epoch.has(*node));
        if let Some(node) = process.node.filter(|node| is_path_healthy && is_connected && is_running && is_in(node)) {
            self.quiet_until = self.now + 5 * S;
            self.send_confirmation(node);
        }
    }

    /// Clears all registrations, but only while no node is evicted or fenced. A fenced node that is paused in the
    /// middle of a write would otherwise complete it, and nothing could prevent that.
    fn drop_reservations(&mut self) {
        let is_settled = self.chain.last().is_none_or(|epoch| epoch.victims.is_empty());
        let is_in = |process: &Process| process.node.is_none_or(|node| self.disk.registered.contains(&node.nonce));
        let all_in = self.machines.iter().filter_map(|machine| machine.process.as_ref()).all(is_in);
        let none_is_refused = self.flights.values().all(|flight| self.disk.registered.contains(&flight.key));
        if self.mode == FenceMode::Reservation && is_settled && all_in && none_is_refused {
            self.disk.registered.clear();
            self.disk.has_lost_keys = true;
        }
    }

    pub fn restore_disk(&mut self) {
        for machine in &mut self.machines {
            machine.path = Path::default();
            machine.has_copy = false;
        }
    }
}
