//! The membership simulation, which runs real engines on a simulated disk and network with injected faults. The seed
//! determines the whole run.
//!
//! It is deterministic because it has one random generator, an event queue ordered by time and sequence number, and
//! ordered maps. Each engine has its own generator, seeded from the simulation's.
//!
//! [`machine`] has power, processes and clocks, and [`driver`] connects an engine to the simulation. [`traffic`] has
//! the requests in flight to the [`disk`]. [`network`] and [`fencing`] simulate datagrams and fencing methods,
//! [`faults`] injects the faults, and [`run`] sequences the phases of a run.
#![allow(dead_code)] // each of the tests that share this simulation uses a part of it

pub mod disk;
mod driver;
pub mod faults;
mod fencing;
pub mod invariants;
pub mod machine;
mod network;
pub mod process;
pub mod run;
pub mod stalls;
mod traffic;

use std::collections::BTreeMap;

use cluster::area::{Layout, Seal};
use cluster::engine::io::{FenceMethodKind, Input, Message, Token};
use cluster::id::{NodeId, Nonce, Tick};
use cluster::times::Lease;

use disk::{Disk, InFlightWrite};
use invariants::departures_are_accounted_for::DeparturesAreAccountedFor;
use invariants::incarnations_are_unique::IncarnationsAreUnique;
use invariants::journal_has_one_writer::JournalHasOneWriter;
use invariants::one_epoch_chain::OneEpochChain;
use invariants::register_has_one_writer::RegisterHasOneWriter;
use invariants::register_is_monotonic::RegisterIsMonotonic;
use machine::Machine;
use process::Process;
use test_kit::Rng;

/// Microseconds of simulation time.
pub type Us = u64;
pub const MS: Us = 1000;
pub const S: Us = 1000 * MS;

/// The fencing method of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceMode {
    Reservation,
    Agent,
    Watchdog,
    SameHost,
    Silence,
    Nothing,
}

pub const LAYOUT: Layout = Layout {
    claims: 4096,
    claim_count: 7,
    slots: 32 << 10,
    slot_count: 12,
    rings: (32 << 10) + 12 * (20 << 10),
    ring_count: 1,
    header_b: (48 << 10) + 12 * (20 << 10),
    len: (52 << 10) + 12 * (20 << 10),
};

pub fn seal() -> Seal {
    Seal { cluster: [7; 16], key: [9; 32] }
}

#[derive(Debug)]
enum Event {
    Deliver { machine: usize, process: u64, input: Input },
    Stall { machine: usize, process: u64, input: Input },
    Timer { machine: usize, process: u64 },
    SectorArrives { flight: u64, index: usize },
    WriteCompleted { flight: u64, failed: bool },
    ReadStep { machine: usize, process: u64, token: Token, pieces: Vec<std::ops::Range<u64>>, got: Vec<Vec<u8>> },
    Message { from: Nonce, to: Nonce, message: Message },
    Register { machine: usize, process: u64, nonce: Nonce },
    Work { machine: usize, process: u64 },
    Resume { machine: usize, process: u64 },
    Watchdog { machine: usize },
    Fence { machine: usize, process: u64, victim: NodeId, method: FenceMethodKind, pid: u32 },
    AskPower { machine: usize, process: u64, node: NodeId, pid: u32 },
    PollExit { machine: usize, process: u64, node: NodeId, pid: u32 },
    Fault,
}

pub struct Simulation {
    pub mode: FenceMode,
    pub lease: Lease,
    /// The shortest lease that is ever in force. The drain time of writes in flight derives from it.
    pub shortest: Lease,
    pub rng: Rng,
    pub now: Us,
    pub machines: Vec<Machine>,
    pub disk: Disk,
    /// A snapshot of the disk, which a machine may see instead of the original.
    pub copy: Option<Disk>,
    /// `links[a][b]` says whether datagrams from `a` reach `b`.
    pub links: Vec<Vec<bool>>,
    /// The share of datagrams that are lost. The same share of the rest arrives late, and half of those twice.
    pub loss_permille: u64,
    flights: BTreeMap<u64, InFlightWrite>,
    events: BTreeMap<(Us, u64), Event>,
    event_next: u64,
    flight_next: u64,
    process_next: u64,
    /// The machine of each process that was ever started.
    pub machine_of: BTreeMap<u64, usize>,
    /// The process of each incarnation that has joined.
    pub identities: BTreeMap<NodeId, u64>,
    pub chain: OneEpochChain,
    /// The nodes that an engine has reported as blocking it, each with its process.
    pub blocked: BTreeMap<NodeId, u64>,
    pub journals: JournalHasOneWriter,
    registers: RegisterHasOneWriter,
    register_order: RegisterIsMonotonic,
    generations: IncarnationsAreUnique,
    pub departures: DeparturesAreAccountedFor,
    pub faults: Vec<faults::Fault>,
    pub healing: bool,
    /// No fault until then.
    pub quiet_until: Us,
    /// All machines have the same identity.
    pub has_twins: bool,
    pub failure: Option<String>,
    pub digest: u64,
    pub verbose: bool,
    pub timeline: Vec<String>,
    /// The number of events at the current instant, which detects a livelock.
    steps: u64,
    pub takeovers: u64,
    /// When an epoch first recorded each victim's fencing.
    fenced_at: BTreeMap<NodeId, Us>,
    /// How many nodes have resumed, and how many routine stalls were injected.
    pub resumed: u64,
    pub stalls: u64,
    pub steady_reads: u64,
}

impl Simulation {
    /// How long a write may take to reach the disk after its machine was reset, or after it was reported as failed.
    pub fn drain(&self) -> Us {
        self.shortest.times().default_drain().0 * 95 / 100
    }

    fn schedule(&mut self, when: Us, event: Event) {
        self.event_next += 1;
        self.events.insert((when.max(self.now), self.event_next), event);
    }

    pub fn log(&mut self, text: impl FnOnce() -> String) {
        if self.verbose {
            let line = format!("{:>9.3} {}", self.now as f64 / 1e6, text());
            self.timeline.push(line);
        }
    }

    pub fn fail(&mut self, text: String) {
        self.log(|| format!("VIOLATION {text}"));
        self.failure.get_or_insert(text);
    }

    fn check(&mut self, result: Result<(), String>) {
        if let Err(text) = result {
            self.fail(text);
        }
    }

    fn add_to_digest(&mut self, number: u64) {
        self.digest = (self.digest ^ number).wrapping_mul(0x0000_0100_0000_01b3);
    }

    /// The process on `machine`, if it still has this number.
    pub fn process(&mut self, machine: usize, number: u64) -> Option<&mut Process> {
        self.machines[machine].process.as_mut().filter(|process| process.number == number)
    }

    pub fn local_time(&self, machine: usize) -> Tick {
        self.machines[machine].clock.at(self.now)
    }

    /// Handles the next event. Returns `false` if there is none.
    pub fn step(&mut self) -> bool {
        let Some(((when, number), event)) = self.events.pop_first() else { return false };
        self.steps = if when == self.now { self.steps + 1 } else { 0 };
        if self.steps > 100_000 {
            self.fail("time does not pass any more: somebody always has something to do at once".to_owned());
        }
        self.now = when;
        self.add_to_digest(when ^ number.rotate_left(32));
        match event {
            Event::Deliver { machine, process, input } => self.input(machine, process, input),
            Event::Timer { machine, process } => {
                if let Some(process) = self.process(machine, process) {
                    process.timer = None;
                }
                self.input(machine, process, Input::DeadlinePassed);
            }
            Event::Stall { machine, process, input } => self.stall_input(machine, process, input),
            Event::SectorArrives { flight, index } => self.deliver_sector(flight, index),
            Event::WriteCompleted { flight, failed } => self.complete_write(flight, failed),
            Event::ReadStep { machine, process, token, pieces, got } => {
                self.read_step(machine, process, token, pieces, got);
            }
            Event::Message { from, to, message } => self.message(from, to, message),
            Event::Register { machine, process, nonce } => self.register(machine, process, nonce),
            Event::Work { machine, process } => self.work(machine, process),
            Event::Resume { machine, process } => self.resume(machine, process),
            Event::Watchdog { machine } => self.watchdog(machine),
            Event::Fence { machine, process, victim, method, pid } => self.fence(machine, process, victim, method, pid),
            Event::AskPower { machine, process, node, pid } => self.report_power(machine, process, node, pid),
            Event::PollExit { machine, process, node, pid } => self.poll_exit(machine, process, node, pid),
            Event::Fault => self.inject_fault(),
        }
        true
    }
}
