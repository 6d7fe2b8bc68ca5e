//! A model of a server that replies to shipped changes before their log header is durable. It compares two designs.
//!
//! With *tails*, each reply carries the uncommitted log, and recovery collects that from the members. With *summaries*,
//! the reply follows the record's blocks, which recovery can verify without the header.
//!
//! Each of two requesters ships one change, and later commits a change of its own that may depend on it. Any node can
//! fail or be cut off at any step, including the recoverer. Positions count the changes in the server's log.

use stateright::{Model, Property};

pub const NOT_UNDONE: &str = "no survivor has seen a change that is undone";
pub const LOUD: &str = "a requester that has lost a change knows it";
pub const ORDERED: &str = "a power cut keeps the changes of a node in order";
pub const AVAILABLE: &str = "a survivor commits its own changes while the server is not fenced";

/// When a requester that holds a tail commits a change of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnCommit {
    /// After the server has reported its commit, or has been recovered.
    AfterReport,
    /// Also once the server has failed.
    AfterReportOrFailure,
    AtOnce,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Design {
    Tails(OwnCommit),
    /// A fault: the recoverer uses only its own tail.
    TailOfRecoverer,
    Summaries,
    /// A fault: recovery stops at the last header.
    SummariesIgnored,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Health {
    #[default]
    Up,
    /// Messages no longer pass, but the node still has the disk.
    CutOff,
    Failed,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Requester {
    health: Health,
    /// The position of its change, once the server has applied it.
    change: Option<u8>,
    has_reply: bool,
    /// How much of the log its programs have seen, how much its ledger holds, and how much it knows to be durable.
    seen: u8,
    tail: u8,
    reported: u8,
    has_committed: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Server {
    #[default]
    Up,
    Unfenced,
    Fenced,
    Recovering {
        by: usize,
        has_asked: bool,
        longest: u8,
    },
    Recovered,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    server: Server,
    /// How much of the log is applied in memory, has its blocks on the disk, and has its header.
    applied: u8,
    logged: u8,
    committed: u8,
    requesters: [Requester; 2],
}

/// The number is that of a requester.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    WriteBlocks,
    WriteHeader,
    FailServer,
    Fence,
    Apply(usize),
    /// To the change, or to a later query.
    Reply(usize),
    Report(usize),
    CommitOwn(usize),
    CutOff(usize),
    Fail(usize),
    BeginRecovery(usize),
    AskPeer,
    AppendToJournal,
    Replay,
}

#[derive(Clone)]
pub struct EarlyReplies {
    pub design: Design,
    /// The most uncommitted changes that a ledger holds. A longer tail waits for the commit.
    pub ledger: u8,
}

impl EarlyReplies {
    fn has_tails(&self) -> bool {
        matches!(self.design, Design::Tails(_) | Design::TailOfRecoverer)
    }

    /// The part of the log that a replay finds without the help of any member.
    fn on_disk(&self, state: &State) -> u8 {
        let is_settled = state.server == Server::Recovered;
        if self.design == Design::Summaries && !is_settled {
            state.logged.max(state.committed)
        } else {
            state.committed
        }
    }

    fn may_commit(&self, state: &State, requester: &Requester) -> bool {
        let is_reported = requester.reported >= requester.tail || state.server == Server::Recovered;
        match self.design {
            Design::Tails(OwnCommit::AtOnce) => true,
            Design::Tails(OwnCommit::AfterReportOrFailure) => is_reported || state.server != Server::Up,
            _ => is_reported,
        }
    }

    fn step_of_requester(&self, last: &State, action: &Action, mut it: Requester) -> Option<Requester> {
        let is_connected = last.server == Server::Up && it.health == Health::Up;
        let may_reply =
            if self.has_tails() { last.applied - last.committed <= self.ledger } else { last.logged == last.applied };
        match action {
            Action::Apply(_) if is_connected && it.change.is_none() => it.change = Some(last.applied + 1),
            Action::Reply(_) if is_connected && may_reply => {
                (it.has_reply, it.seen) = (it.change.is_some(), last.applied);
                if self.has_tails() {
                    (it.tail, it.reported) = (last.applied, last.committed);
                }
            }
            Action::Report(_) if is_connected => it.reported = last.committed,
            Action::CommitOwn(_) if it.health != Health::Failed && it.has_reply && self.may_commit(last, &it) => {
                it.has_committed = true;
            }
            Action::CutOff(_) if it.health == Health::Up => it.health = Health::CutOff,
            Action::Fail(_) => it.health = Health::Failed,
            _ => return None,
        }
        Some(it)
    }
}

impl Model for EarlyReplies {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([WriteBlocks, WriteHeader, FailServer, Fence, AskPeer, AppendToJournal, Replay]);
        for action in [Apply, Reply, Report, CommitOwn, CutOff, Fail, BeginRecovery] {
            actions.extend([action(0), action(1)]);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        use Action::*;
        let mut state = last.clone();
        let health = |number: usize| last.requesters[number].health;
        match (&action, last.server) {
            (WriteBlocks, Server::Up) => state.logged = last.applied,
            (WriteHeader, Server::Up) => state.committed = last.logged,
            (FailServer, Server::Up) => state.server = Server::Unfenced,
            (Fence, Server::Unfenced) => state.server = Server::Fenced,
            (&BeginRecovery(by), Server::Fenced) if health(by) == Health::Up => {
                state.server = Server::Recovering { by, has_asked: false, longest: last.requesters[by].tail };
            }
            // A peer that is cut off must be evicted first.
            (AskPeer, Server::Recovering { by, has_asked: false, longest }) if health(1 - by) != Health::CutOff => {
                let answers = health(1 - by) == Health::Up && self.design != Design::TailOfRecoverer;
                let longest = longest.max(if answers { last.requesters[1 - by].tail } else { 0 });
                state.server = Server::Recovering { by, has_asked: true, longest };
            }
            (AppendToJournal, Server::Recovering { has_asked: true, longest, .. }) => {
                state.committed = self.on_disk(last).max(longest);
            }
            (Replay, Server::Recovering { has_asked: true, longest, .. })
                if last.committed == self.on_disk(last).max(longest) =>
            {
                state.server = Server::Recovered;
            }
            (&(Apply(at) | Reply(at) | Report(at) | CommitOwn(at) | CutOff(at) | Fail(at)), _) => {
                state.requesters[at] = self.step_of_requester(last, &action, last.requesters[at])?;
                state.applied += u8::from(action == Apply(at));
                if action == Fail(at) && matches!(last.server, Server::Recovering { by, .. } if by == at) {
                    state.server = Server::Fenced;
                }
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn is_undone(state: &State, position: u8) -> bool {
            state.server == Server::Recovered && position > state.committed
        }
        vec![
            Property::always(NOT_UNDONE, |_, state: &State| {
                state.requesters.iter().all(|it| it.health == Health::Failed || !is_undone(state, it.seen))
            }),
            Property::always(LOUD, |_, state: &State| {
                let is_lost = |it: &&Requester| it.has_reply && it.change.is_some_and(|at| is_undone(state, at));
                state.requesters.iter().filter(is_lost).all(|it| it.tail > it.reported)
            }),
            Property::always(ORDERED, |model: &Self, state: &State| {
                state.requesters.iter().all(|it| !it.has_committed || it.change <= Some(model.on_disk(state)))
            }),
            Property::always(AVAILABLE, |model: &Self, state: &State| {
                let is_blocked = |it: &Requester| it.health == Health::Up && !model.may_commit(state, it);
                state.server != Server::Unfenced || !state.requesters.iter().any(is_blocked)
            }),
        ]
    }
}
