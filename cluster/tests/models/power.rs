//! A model of the takeover that follows an agent's reply "off". The node may be paused anywhere between checking its
//! lease and its write reaching the medium. Its machine may lose power at any time, and boot again at once. The new
//! boot is another incarnation, which writes nothing until the takeover is complete, so the model omits its writes.

use stateright::{Model, Property};

/// The machine that the agent selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agent {
    /// The node's machine.
    Right,
    /// Another machine, which is off.
    WrongMachine,
    /// The guest on one host. After a live migration the agent reports it as off, and powers nothing off.
    OneHost,
    /// As `OneHost`, but the agent is known for that, and is not asked.
    OneHostNotAsked,
}

/// The rule of the peer that asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Right,
    /// Trusts an agent that has never reported the machine as on.
    Unchecked,
    /// Counts the drain time from the question.
    DrainFromQuestion,
    /// Takes over without the power-off that keeps the machine off.
    NoPowerOff,
}

const LEASE: u8 = 2;
/// The longest time that a write stays in flight.
const DRAIN: u8 = 2;
const END: u8 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Write {
    No,
    /// The node has checked that its lease is valid.
    Checked,
    /// The write has been in flight since this time.
    InFlight(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Question {
    No,
    Asked {
        at: u8,
    },
    /// The agent has sampled the state, and its reply is on the way.
    Sampled {
        asked_at: u8,
        is_off: bool,
    },
    /// The peer has accepted the reply "off", and counts the drain time from this time.
    Accepted {
        from: u8,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Machine {
    /// It runs the node, which may be paused.
    Running,
    /// It runs the node on another host.
    Migrated,
    Off,
    /// It has booted again, and may hold the addresses of the node's services.
    Rebooted,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    now: u8,
    renewed: u8,
    machine: Machine,
    write: Write,
    question: Question,
    was_on: bool,
    is_evicted: bool,
    is_powered_off: bool,
    is_taken_over: bool,
    has_late_write: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Tick,
    Renew,
    Check,
    Submit,
    ReachDisk,
    LosePower,
    Boot,
    Migrate,
    Ask,
    Sample,
    Reply,
    Evict,
    PowerOff,
    TakeOver,
}

#[derive(Clone)]
pub struct PowerLoss(pub Agent, pub Rule);

impl State {
    fn runs_node(&self) -> bool {
        matches!(self.machine, Machine::Running | Machine::Migrated)
    }

    fn lose_power(&mut self) {
        self.machine = Machine::Off;
        if self.write == Write::Checked {
            self.write = Write::No;
        }
    }
}

impl PowerLoss {
    /// Whether the agent's commands reach the machine.
    fn selects(&self, state: &State) -> bool {
        self.0 == Agent::Right || self.0 != Agent::WrongMachine && state.machine != Machine::Migrated
    }
}

impl Model for PowerLoss {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            now: 0,
            renewed: 0,
            machine: Machine::Running,
            write: Write::No,
            question: Question::No,
            was_on: false,
            is_evicted: false,
            is_powered_off: false,
            is_taken_over: false,
            has_late_write: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, ReachDisk, Boot, Migrate, Ask, Sample, Reply, Evict, PowerOff, TakeOver]);
        if state.runs_node() {
            actions.extend([Renew, Check, Submit, LosePower]);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let now = state.now;
        match (action, state.question, state.write) {
            (Action::Tick, _, Write::InFlight(since)) if now - since >= DRAIN => return None,
            (Action::Tick, ..) if now < END => state.now += 1,
            (Action::Renew, ..) if !state.is_evicted => {
                // A heartbeat voids the question, and its reply.
                (state.renewed, state.question) = (now, Question::No);
            }
            (Action::Check, _, Write::No) if now - state.renewed < LEASE => state.write = Write::Checked,
            (Action::Submit, _, Write::Checked) => state.write = Write::InFlight(now),
            (Action::ReachDisk, _, Write::InFlight(_)) => {
                state.has_late_write |= state.is_taken_over;
                state.write = Write::No;
            }
            (Action::LosePower, ..) => state.lose_power(),
            (Action::Boot, ..) if state.machine == Machine::Off && !state.is_powered_off => {
                state.machine = Machine::Rebooted;
            }
            (Action::Migrate, ..) if state.machine == Machine::Running => state.machine = Machine::Migrated,
            (Action::Ask, Question::No, _) if self.0 != Agent::OneHostNotAsked => {
                state.question = Question::Asked { at: now };
            }
            (Action::Sample, Question::Asked { at }, _) => {
                let is_off = state.machine == Machine::Off || !self.selects(&state);
                state.question = Question::Sampled { asked_at: at, is_off };
            }
            (Action::Reply, Question::Sampled { asked_at, is_off }, _) => {
                let from = if self.1 == Rule::DrainFromQuestion { asked_at } else { now };
                let is_accepted = is_off && (state.was_on || self.1 == Rule::Unchecked);
                state.question = if is_accepted { Question::Accepted { from } } else { Question::No };
                state.was_on |= !is_off;
            }
            (Action::Evict, Question::Accepted { .. }, _) => state.is_evicted = true,
            (Action::PowerOff, ..) if state.is_evicted => {
                state.is_powered_off = true;
                if self.selects(&state) {
                    state.lose_power();
                }
            }
            (Action::TakeOver, Question::Accepted { from }, _) => {
                let is_fenced = state.is_powered_off || self.1 == Rule::NoPowerOff && state.is_evicted;
                state.is_taken_over |= is_fenced && now - from > DRAIN && now - state.renewed > LEASE;
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no late write", |_, state: &State| !state.has_late_write),
            Property::always("no false eviction", |_, state: &State| !(state.is_evicted && state.runs_node())),
            Property::always("it stays off", |_, state: &State| !state.is_taken_over || state.machine == Machine::Off),
            Property::always("no takeover", |_, state: &State| !state.is_taken_over),
        ]
    }
}
