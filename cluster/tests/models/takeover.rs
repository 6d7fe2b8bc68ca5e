//! A model that shows which fencing methods make a takeover safe. A lease holder may be paused anywhere between
//! checking its lease and its write reaching the medium, while a peer takes over. Time advances in steps, and all
//! clocks are correct.

use stateright::{Model, Property};

/// How the peer fences the lease holder before it takes over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// Waits until the lease has expired.
    LeaseOnly,
    /// Waits for three leases.
    ThreeLeases,
    /// Waits only until the watchdog has fired.
    Watchdog,
    /// Also waits for the writes that were in flight then.
    WatchdogAndDrain,
    /// As `WatchdogAndDrain`, but the victim also pets the watchdog without renewing its lease.
    WatchdogPettedAnyway,
    /// As `WatchdogAndDrain`, but the watchdog pauses with the guest.
    VirtualWatchdog,
    /// As `WatchdogAndDrain`, but a write may stay in flight for any time.
    WatchdogUnbounded,
    /// The disk refuses new writes of the victim, but completes those that it has accepted.
    Preempt,
    /// The disk also aborts the accepted writes.
    PreemptAndAbort,
    /// Powers off the victim's machine, and waits for its writes in flight.
    AgentAndDrain,
    /// Powers it off without waiting.
    AgentOnly,
    /// The victim itself reports that it has drained: its lease gate is closed, and every write has completed.
    OwnWord,
    /// The victim reports that as soon as its lease gate is closed.
    OwnWordTooEarly,
    /// Kills the victim's process and waits for its exit, which waits for its writes.
    KillAndWait,
    /// Kills it without waiting.
    KillOnly,
}

impl Method {
    pub const SAFE: [Self; 5] =
        [Self::WatchdogAndDrain, Self::PreemptAndAbort, Self::KillAndWait, Self::AgentAndDrain, Self::OwnWord];
    pub const UNSAFE: [Self; 10] = [
        Self::WatchdogPettedAnyway,
        Self::AgentOnly,
        Self::OwnWordTooEarly,
        Self::LeaseOnly,
        Self::ThreeLeases,
        Self::Watchdog,
        Self::VirtualWatchdog,
        Self::WatchdogUnbounded,
        Self::Preempt,
        Self::KillOnly,
    ];

    fn has_watchdog(self) -> bool {
        matches!(
            self,
            Self::Watchdog
                | Self::WatchdogAndDrain
                | Self::WatchdogPettedAnyway
                | Self::VirtualWatchdog
                | Self::WatchdogUnbounded
        )
    }
}

const LEASE: u8 = 2;
/// The watchdog's timeout, counted from the last renewal.
const WATCHDOG: u8 = 3;
/// The longest time that a write stays in flight.
const DRAIN: u8 = 2;
const END: u8 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Write {
    No,
    /// The victim has checked that its lease is valid.
    Checked,
    /// The write has been in flight since this time.
    InFlight(u8),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    now: u8,
    renewed: u8,
    stopped: bool,
    /// The steps that the watchdog has counted since the renewal.
    watchdog: u8,
    dead: bool,
    killed: bool,
    /// When the victim was powered off.
    off: Option<u8>,
    /// The victim has closed its lease gate permanently.
    closed: bool,
    write: Write,
    is_preempted: bool,
    is_taken_over: bool,
    has_late_write: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Tick,
    Renew,
    /// Pets the watchdog, and nothing else.
    Pet,
    /// Closes the lease gate permanently.
    Close,
    Stop,
    Continue,
    Check,
    Submit,
    ReachDisk,
    Fence,
    TakeOver,
}

#[derive(Clone)]
pub struct Takeover(pub Method);

impl Takeover {
    fn may_take_over(&self, state: &State) -> bool {
        let since_renewal = state.now - state.renewed;
        match self.0 {
            Method::LeaseOnly => since_renewal > LEASE,
            Method::ThreeLeases => since_renewal > 3 * LEASE,
            Method::Watchdog => since_renewal > WATCHDOG,
            Method::WatchdogAndDrain
            | Method::WatchdogPettedAnyway
            | Method::VirtualWatchdog
            | Method::WatchdogUnbounded => since_renewal > WATCHDOG + DRAIN,
            Method::Preempt | Method::PreemptAndAbort => state.is_preempted,
            Method::AgentOnly => state.off.is_some(),
            Method::AgentAndDrain => state.off.is_some_and(|off| state.now - off > DRAIN),
            Method::OwnWordTooEarly => state.closed,
            Method::OwnWord => state.closed && state.write == Write::No,
            Method::KillOnly => state.killed,
            Method::KillAndWait => state.dead,
        }
    }
}

impl Model for Takeover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            now: 0,
            renewed: 0,
            stopped: false,
            watchdog: 0,
            dead: false,
            killed: false,
            off: None,
            closed: false,
            write: Write::No,
            is_preempted: false,
            is_taken_over: false,
            has_late_write: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, Fence, TakeOver, ReachDisk]);
        if !state.dead && !state.stopped {
            actions.extend([Renew, Pet, Close, Stop, Check, Submit]);
        }
        if state.stopped {
            actions.push(Continue);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => {
                if state.now == END {
                    return None;
                }
                // Time cannot advance beyond the drain limit of a write in flight, if the method assumes that limit.
                let bounded = !matches!(self.0, Method::WatchdogUnbounded | Method::LeaseOnly | Method::ThreeLeases);
                if let Write::InFlight(since) = state.write
                    && bounded
                    && state.now - since >= DRAIN
                {
                    return None;
                }
                state.now += 1;
                if self.0.has_watchdog() && !state.dead {
                    if self.0 != Method::VirtualWatchdog || !state.stopped {
                        state.watchdog += 1;
                    }
                    if state.watchdog >= WATCHDOG {
                        (state.dead, state.stopped) = (true, false);
                        if state.write == Write::Checked {
                            state.write = Write::No;
                        }
                    }
                }
            }
            Action::Renew => {
                if state.is_taken_over
                    || state.is_preempted
                    || state.killed
                    || state.closed
                    || state.now - state.renewed > LEASE
                {
                    return None;
                }
                (state.renewed, state.watchdog) = (state.now, 0);
            }
            Action::Pet if self.0 == Method::WatchdogPettedAnyway => state.watchdog = 0,
            Action::Pet => return None,
            Action::Close if matches!(self.0, Method::OwnWord | Method::OwnWordTooEarly) => state.closed = true,
            Action::Close => return None,
            Action::Stop => state.stopped = true,
            Action::Continue => state.stopped = false,
            Action::Check => {
                if state.write != Write::No || state.now - state.renewed >= LEASE || state.killed || state.closed {
                    return None;
                }
                state.write = Write::Checked;
            }
            Action::Submit => {
                if state.write != Write::Checked || state.killed {
                    return None;
                }
                // The disk refuses writes after the preemption.
                state.write = if state.is_preempted { Write::No } else { Write::InFlight(state.now) };
            }
            Action::ReachDisk => {
                let Write::InFlight(_) = state.write else { return None };
                state.has_late_write |= state.is_taken_over;
                state.write = Write::No;
                // A killed process exits when its writes have completed.
                state.dead |= state.killed;
            }
            Action::Fence => match self.0 {
                Method::Preempt => state.is_preempted = true,
                Method::PreemptAndAbort => {
                    state.is_preempted = true;
                    if let Write::InFlight(_) = state.write {
                        state.write = Write::No;
                    }
                }
                Method::KillAndWait | Method::KillOnly => {
                    (state.killed, state.stopped) = (true, false);
                    if state.write == Write::Checked {
                        state.write = Write::No;
                    }
                    state.dead |= state.write == Write::No;
                }
                Method::AgentAndDrain | Method::AgentOnly if state.off.is_none() => {
                    (state.off, state.dead, state.stopped) = (Some(state.now), true, false);
                    if state.write == Write::Checked {
                        state.write = Write::No;
                    }
                }
                _ => return None,
            },
            Action::TakeOver => {
                if state.is_taken_over || !self.may_take_over(&state) {
                    return None;
                }
                state.is_taken_over = true;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("no late write", |_, state: &State| !state.has_late_write)]
    }
}
