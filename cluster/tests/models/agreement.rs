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
    SlotGivenAwayInDoubt,
    /// A value counts as chosen as soon as it is written, without reading the other registers again.
    DoesNotConfirm,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Doing {
    Idle,
    Writing,
    /// The registers of the other processes that have been read so far.
    Reading(Vec<Register<u8>>),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Process {
    proposer: Option<Proposer<u8>>,
    doing: Doing,
    /// The content that it assumes its register to have on the disk.
    mine: Register<u8>,
    ballots: u8,
    restarts: u8,
    chose: Option<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    disk: Vec<Register<u8>>,
    /// The writes in flight of each process, in the order of submission.
    flying: Vec<Vec<Register<u8>>>,
    processes: Vec<Process>,
    chosen: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Begin(usize),
    Land(usize, usize),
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
    fn follow(&self, state: &mut State, who: usize, step: Step<u8>) {
        let process = &mut state.processes[who];
        match step {
            Step::Write(mut register) => {
                let raising = process.mine.promised != register.promised;
                if self.variant == Variant::ForgetsOnRaising && raising {
                    register.accepted = None;
                }
                process.mine = register.clone();
                process.doing = Doing::Writing;
                state.flying[who].push(register);
            }
            Step::Read => process.doing = Doing::Reading(Vec::new()),
            Step::Contended | Step::Behind => (process.doing, process.proposer) = (Doing::Idle, None),
            Step::Chosen(value) => {
                (process.doing, process.proposer, process.chose) = (Doing::Idle, None, Some(value));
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
            doing: Doing::Idle,
            mine: Register::empty(1),
            ballots: 0,
            restarts: 0,
            chose: None,
        };
        vec![State {
            disk: vec![Register::empty(1); self.processes],
            flying: vec![Vec::new(); self.processes],
            processes: vec![process; self.processes],
            chosen: Vec::new(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (who, process) in state.processes.iter().enumerate() {
            let flying = state.flying[who].len();
            actions.extend((0..flying).map(|index| Action::Land(who, index)));
            match &process.doing {
                // No ballot begins while an older write is in flight.
                Doing::Idle => {
                    let quiet = flying == 0
                        || self.variant == Variant::OverlapsItsWrites
                        || (self.variant == Variant::SlotGivenAwayInDoubt && process.restarts > 0);
                    if process.ballots < self.ballots && process.chose.is_none() && quiet {
                        actions.push(Action::Begin(who));
                    }
                }
                Doing::Writing => {
                    let has_landed = self.variant == Variant::SlotGivenAwayInDoubt && state.disk[who] == process.mine;
                    if flying == 0 || has_landed {
                        actions.push(Action::Written(who));
                    } else if self.variant == Variant::OverlapsItsWrites {
                        actions.push(Action::GiveUp(who));
                    }
                }
                Doing::Reading(_) => actions.push(Action::ReadNext(who)),
            }
            if process.restarts < self.restarts {
                actions.push(Action::Crash(who));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Begin(who) => {
                let process = &mut state.processes[who];
                process.ballots += 1;
                let above = state.disk.iter().map(|register| register.promised).max().unwrap_or(0);
                // A restarted process reads its register first; one that has not restarted knows it.
                if self.variant != Variant::ForgetsOnRestart && self.variant != Variant::OverlapsItsWrites {
                    process.mine = state.disk[who].clone();
                }
                let (proposer, step) = Proposer::begin(who as u8, 1, process.mine.clone(), above, who as u8 + 1)?;
                process.proposer = Some(proposer);
                self.follow(&mut state, who, step);
            }
            Action::Land(who, index) => {
                let register = state.flying[who].remove(index);
                state.disk[who] = register;
            }
            Action::Written(who) => {
                let process = &mut state.processes[who];
                let accepting = process.proposer.as_ref().is_some_and(Proposer::is_accepting);
                let mut step = process.proposer.as_mut()?.written();
                if accepting && self.variant == Variant::DoesNotConfirm {
                    step = Step::Chosen(process.mine.accepted?.1);
                }
                self.follow(&mut state, who, step);
            }
            Action::GiveUp(who) => {
                let process = &mut state.processes[who];
                (process.doing, process.proposer) = (Doing::Idle, None);
            }
            Action::ReadNext(who) => {
                let process = &mut state.processes[who];
                let Doing::Reading(read) = &mut process.doing else { return None };
                let others: Vec<usize> = (0..self.processes).filter(|other| *other != who).collect();
                read.push(state.disk[others[read.len()]].clone());
                if read.len() == others.len() {
                    let read = read.clone();
                    let step = process.proposer.as_mut()?.read(read.iter());
                    self.follow(&mut state, who, step);
                }
            }
            Action::Crash(who) => {
                let process = &mut state.processes[who];
                process.restarts += 1;
                (process.doing, process.proposer, process.chose) = (Doing::Idle, None, None);
                if self.variant == Variant::ForgetsOnRestart {
                    process.mine.accepted = None;
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("agreement", |_, state: &State| state.chosen.len() <= 1)]
    }
}
