//! A model of Disk Paxos with restarts and late writes. It runs the real [`Proposer`] on a disk where a write arrives
//! at any time after its submission, and where registers are read one by one.

use cluster::paxos::{Proposer, Register, Step};
use stateright::{Model, Property};

/// The correct protocol, or a deliberate fault in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    /// No fault.
    Right,
    /// Raising the ballot clears the accepted value.
    ForgetsOnRaising,
    /// A restarted process remembers its ballot, but not its accepted value.
    ForgetsOnRestart,
    /// A process abandons an incomplete write and submits the next one.
    OverlapsItsWrites,
    /// The next owner of a register starts while a write of the previous owner is still in flight.
    SlotReusedInDoubt,
    /// A value counts as chosen as soon as it is written, without reading the other registers again.
    DoesNotConfirm,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Activity {
    Idle,
    Writing,
    /// The registers of the other processes that have been read so far.
    Reading(Vec<Register<u8>>),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Process {
    proposer: Option<Proposer<u8>>,
    activity: Activity,
    /// The content that it assumes its register to have on the disk.
    own_register: Register<u8>,
    ballots: u8,
    restarts: u8,
    chose: Option<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    disk: Vec<Register<u8>>,
    /// The writes in flight of each process, in the order of submission.
    in_flight: Vec<Vec<Register<u8>>>,
    processes: Vec<Process>,
    chosen: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Begin(usize),
    ReachDisk(usize, usize),
    /// The write completes, after it has reached the disk.
    Written(usize),
    /// The process stops waiting for the write.
    GiveUp(usize),
    ReadNext(usize),
    Crash(usize),
}

#[derive(Clone)]
pub struct Agreement {
    pub processes: usize,
    pub ballots: u8,
    pub restarts: u8,
    pub variant: Variant,
}

impl Agreement {
    fn apply_step(&self, state: &mut State, id: usize, step: Step<u8>) {
        let process = &mut state.processes[id];
        match step {
            Step::Write(mut register) => {
                let raising = process.own_register.promised != register.promised;
                if self.variant == Variant::ForgetsOnRaising && raising {
                    register.accepted = None;
                }
                process.own_register = register.clone();
                process.activity = Activity::Writing;
                state.in_flight[id].push(register);
            }
            Step::Read => process.activity = Activity::Reading(Vec::new()),
            Step::Contended | Step::Behind => (process.activity, process.proposer) = (Activity::Idle, None),
            Step::Chosen(value) => {
                (process.activity, process.proposer, process.chose) = (Activity::Idle, None, Some(value));
                if !state.chosen.contains(&value) {
                    state.chosen.push(value);
                    state.chosen.sort_unstable();
                }
            }
        }
    }
}

impl Model for Agreement {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let process = Process {
            proposer: None,
            activity: Activity::Idle,
            own_register: Register::empty(1),
            ballots: 0,
            restarts: 0,
            chose: None,
        };
        vec![State {
            disk: vec![Register::empty(1); self.processes],
            in_flight: vec![Vec::new(); self.processes],
            processes: vec![process; self.processes],
            chosen: Vec::new(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (id, process) in state.processes.iter().enumerate() {
            let in_flight = state.in_flight[id].len();
            actions.extend((0..in_flight).map(|index| Action::ReachDisk(id, index)));
            match &process.activity {
                // No ballot begins while an older write is in flight.
                Activity::Idle => {
                    let quiet = in_flight == 0
                        || self.variant == Variant::OverlapsItsWrites
                        || (self.variant == Variant::SlotReusedInDoubt && process.restarts > 0);
                    if process.ballots < self.ballots && process.chose.is_none() && quiet {
                        actions.push(Action::Begin(id));
                    }
                }
                Activity::Writing => {
                    let is_on_disk =
                        self.variant == Variant::SlotReusedInDoubt && state.disk[id] == process.own_register;
                    if in_flight == 0 || is_on_disk {
                        actions.push(Action::Written(id));
                    } else if self.variant == Variant::OverlapsItsWrites {
                        actions.push(Action::GiveUp(id));
                    }
                }
                Activity::Reading(_) => actions.push(Action::ReadNext(id)),
            }
            if process.restarts < self.restarts {
                actions.push(Action::Crash(id));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Begin(id) => {
                let process = &mut state.processes[id];
                process.ballots += 1;
                let above = state.disk.iter().map(|register| register.promised).max().unwrap_or(0);
                // A restarted process reads its register first; one that has not restarted knows it.
                if self.variant != Variant::ForgetsOnRestart && self.variant != Variant::OverlapsItsWrites {
                    process.own_register = state.disk[id].clone();
                }
                let (proposer, step) = Proposer::begin(id as u8, 1, process.own_register.clone(), above, id as u8 + 1)?;
                process.proposer = Some(proposer);
                self.apply_step(&mut state, id, step);
            }
            Action::ReachDisk(id, index) => {
                let register = state.in_flight[id].remove(index);
                state.disk[id] = register;
            }
            Action::Written(id) => {
                let process = &mut state.processes[id];
                let accepting = process.proposer.as_ref().is_some_and(Proposer::is_accepting);
                let mut step = process.proposer.as_mut()?.written();
                if accepting && self.variant == Variant::DoesNotConfirm {
                    step = Step::Chosen(process.own_register.accepted?.1);
                }
                self.apply_step(&mut state, id, step);
            }
            Action::GiveUp(id) => {
                let process = &mut state.processes[id];
                (process.activity, process.proposer) = (Activity::Idle, None);
            }
            Action::ReadNext(id) => {
                let process = &mut state.processes[id];
                let Activity::Reading(read) = &mut process.activity else { return None };
                let others: Vec<usize> = (0..self.processes).filter(|other| *other != id).collect();
                read.push(state.disk[others[read.len()]].clone());
                if read.len() == others.len() {
                    let read = read.clone();
                    let step = process.proposer.as_mut()?.read(read.iter());
                    self.apply_step(&mut state, id, step);
                }
            }
            Action::Crash(id) => {
                let process = &mut state.processes[id];
                process.restarts += 1;
                (process.activity, process.proposer, process.chose) = (Activity::Idle, None, None);
                if self.variant == Variant::ForgetsOnRestart {
                    process.own_register.accepted = None;
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("agreement", |_, state: &State| state.chosen.len() <= 1)]
    }
}
