//! Simulated machines: their power and clocks, and the start, pause and exit of their processes.

use cluster::area::descriptor::{Fences, HostProcess, NodeDescriptor, Protocols};
use cluster::area::header::Header;
use cluster::engine::io::{Config, Input};
use cluster::id::{Span, Tick};

use super::disk::{Submitter, WriteTarget};
use super::process::Process;
use super::{Event, FenceMode, LAYOUT, MS, S, Simulation, Us, seal};

/// The timeout of a hardware watchdog.
pub const WATCHDOG: Us = 6 * S;

/// A machine's path to the disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct Path {
    pub cut_until: Us,
    /// During a cut until this time, the node has a service that a peer could take over.
    pub resigns_until: Us,
    pub slow_until: Us,
    pub failing_until: Us,
    /// The next write takes this long, without any error.
    pub hang: Option<Us>,
    /// The fault of the next register write.
    pub register: Option<WriteFault>,
}

/// A write either hangs for a time, or fails and may reach the disk late.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFault {
    Hangs(Us),
    Fails,
}

/// A machine's clock: its value at the start of the simulation, and its rate.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    pub offset: u64,
    /// Its microseconds per million microseconds of simulation time.
    pub rate: u64,
}

impl Clock {
    pub fn at(self, now: Us) -> Tick {
        Tick(self.offset + now * self.rate / 1_000_000)
    }

    /// The simulation time at which this clock shows `local`.
    pub fn when(self, local: Tick) -> Us {
        let passed = local.0.saturating_sub(self.offset);
        (u128::from(passed) * 1_000_000).div_ceil(u128::from(self.rate)) as u64
    }
}

pub struct Machine {
    pub clock: Clock,
    pub boot: u64,
    pub process: Option<Process>,
    pub path: Path,
    /// When the hardware watchdog fires.
    pub watchdog: Option<Us>,
    /// It is rebooting until this time.
    pub down_until: Us,
    /// The simulation restarts its process while the cluster heals.
    pub should_run: bool,
    /// It is reset as soon as the first half of a register write has reached the disk.
    pub reset_in_write: bool,
    /// Its path leads to a copy of the disk.
    pub has_copy: bool,
}

impl Simulation {
    fn config(&mut self, machine: usize, number: u64) -> Config {
        let same = self.mode == FenceMode::SameHost;
        let mut id = [0; 16];
        id[0] = if same { 200 } else { machine as u8 + 1 };
        let mut boot = id;
        if self.has_twins {
            id[0] = 100;
        }
        boot[8..].copy_from_slice(&(if same { 1 } else { self.machines[machine].boot }).to_be_bytes());
        let fences = match self.mode {
            FenceMode::Reservation => Fences::SAME_HOST.with(Fences::RESERVATION),
            FenceMode::Agent => Fences::SAME_HOST.with(Fences::AGENT),
            _ => Fences::SAME_HOST,
        };
        Config {
            seal: seal(),
            layout: LAYOUT,
            lease: self.lease,
            descriptor: NodeDescriptor {
                name: format!("m{machine}p{number}"),
                addresses: Vec::new(),
                host: HostProcess { machine: id, boot, namespaces: 1, start_time: number, pid: number as u32 },
                fences,
                watchdog: if self.mode == FenceMode::Watchdog { Span(WATCHDOG) } else { Span(0) },
                is_single_node: false,
                has_private_layer: false,
                protocols: Protocols::default(),
            },
            seed: self.rng.next_u64(),
            has_agent: self.mode == FenceMode::Agent,
            trusts_silence: self.mode == FenceMode::Silence,
            unix_at_zero: Tick(0),
        }
    }

    /// Starts a process on a machine that has none.
    pub fn start(&mut self, machine: usize) {
        if self.machines[machine].process.is_some() || self.now < self.machines[machine].down_until {
            return;
        }
        let header = Header { seal: seal(), layout: LAYOUT, lease: self.lease, device: b"original".to_vec() };
        let identity: &[u8] = if self.machines[machine].has_copy { b"copy" } else { b"original" };
        if header.is_on_another_device(identity) {
            return self.log(|| format!("m{machine}: this disk is a copy"));
        }
        self.process_next += 1;
        let number = self.process_next;
        let config = self.config(machine, number);
        let now = self.local_time(machine);
        self.machines[machine].process = Some(Process::new(number, config, now));
        self.machine_of.insert(number, machine);
        self.log(|| format!("m{machine}: process {number} starts"));
        if let Some(process) = self.process(machine, number) {
            process.engine.enable_steady_reads();
        }
        let runs_services = self.rng.permille(700);
        self.stall_input(machine, number, Input::RunsServices(runs_services));
        self.process_outputs(machine);
        self.schedule(self.now + 50 * MS, Event::Work { machine, process: number });
    }

    /// Simulates a power cut or a watchdog reset. The process ends at once, while its writes stay in flight.
    pub fn reset(&mut self, machine: usize) {
        let off = self.rng.within(100 * MS..8 * S);
        self.machines[machine].boot += 1;
        self.machines[machine].down_until = self.now + off;
        self.machines[machine].watchdog = None;
        self.log(|| format!("m{machine}: reset, up again in {} ms", off / MS));
        self.machines[machine].process = None;
        self.orphan_writes(machine);
    }

    /// Simulates SIGKILL. The process exits as soon as its writes have completed.
    pub fn kill(&mut self, machine: usize) {
        if let Some(process) = &mut self.machines[machine].process {
            process.is_exiting = true;
            let number = process.number;
            self.log(|| format!("m{machine}: process {number} killed"));
        }
        self.exit_if_done(machine);
    }

    pub fn exit_if_done(&mut self, machine: usize) {
        let Some(process) = &self.machines[machine].process else { return };
        let number = process.number;
        if process.is_exiting && !self.has_incomplete_writes(number) {
            self.log(|| format!("m{machine}: process {number} has exited"));
            self.machines[machine].process = None;
            self.machines[machine].watchdog = None;
            self.limit_failed_writes(number);
        }
    }

    /// Pauses the process. With `with_clock`, the whole machine is suspended and does not notice that time passes.
    pub fn pause(&mut self, machine: usize, span: Us, with_clock: bool) {
        let until = self.now + span;
        let stuck = self.rng.permille(500);
        let local = self.local_time(machine);
        let has_watchdog = self.machines[machine].watchdog.is_some();
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.paused_until.is_some() || process.is_exiting {
            return;
        }
        process.paused_until = Some(until);
        process.clock_stopped_at = with_clock.then_some(self.now);
        process.clock_was_stopped |= with_clock;
        let open = process.gate_is_open(local);
        process.stuck |= stuck && open;
        process.pet_is_late = has_watchdog;
        let number = process.number;
        let hangs = process.active_journal().filter(|_| open && self.mode != FenceMode::Silence && span > S);
        if let Some(node) = hangs.filter(|_| self.rng.permille(500)) {
            // A write hangs in the adapter for at least the length of the pause.
            if let Some(process) = self.process(machine, number) {
                process.outstanding += 1;
            }
            let path = self.machines[machine].path;
            self.machines[machine].path.hang = Some(span + self.rng.within(0..S));
            self.submit(machine, number, WriteTarget::Journal(node), Submitter::Filesystem);
            self.machines[machine].path = path;
        }
        let what = if with_clock { "suspended" } else { "stopped" };
        self.log(|| format!("m{machine}: process {number} {what} for {} ms", span / MS));
        self.schedule(until, Event::Resume { machine, process: number });
    }

    pub(super) fn resume(&mut self, machine: usize, number: u64) {
        let now = self.now;
        let Some(process) = self.process(machine, number) else { return };
        process.paused_until = None;
        process.timer = None;
        let stopped_at = process.clock_stopped_at.take();
        let stuck = std::mem::take(&mut process.stuck);
        let pet_is_late = std::mem::take(&mut process.pet_is_late);
        let target = process.active_journal().filter(|_| stuck && !process.is_exiting);
        let inbox: Vec<Input> = process.inbox.drain(..).collect();
        if let Some(then) = stopped_at {
            let clock = &mut self.machines[machine].clock;
            clock.offset -= clock.at(now).since(clock.at(then)).0;
        }
        self.log(|| format!("m{machine}: process {number} goes on"));
        if let Some(node) = target {
            // This write had passed the lease gate before the pause.
            if let Some(process) = self.process(machine, number) {
                process.outstanding += 1;
            }
            self.submit(machine, number, WriteTarget::Journal(node), Submitter::Filesystem);
        }
        if pet_is_late {
            self.pet(machine, number);
        }
        for input in inbox {
            self.input(machine, number, input);
        }
        self.input(machine, number, Input::DeadlinePassed);
    }

    pub(super) fn watchdog(&mut self, machine: usize) {
        if self.machines[machine].watchdog == Some(self.now) {
            self.log(|| format!("m{machine}: the watchdog fires"));
            self.reset(machine);
        }
    }

    /// Whether a process has exited.
    pub fn has_exited(&self, number: u64) -> bool {
        !self.machines.iter().any(|machine| machine.process.as_ref().is_some_and(|process| process.number == number))
    }
}
