//! A node is evicted while locks, wishes and changes in its journal exist: what the lock manager may grant, and when
//! (`docs/internals/lock-protocol.md`).
//!
//! Three nodes and two resources, which each node wants once, alone; only the heir does not want `KEPT`, which would add
//! nothing but states. The master of `KEPT` survives. That of `LOST` is the victim, and who inherits it learns from the others
//! who holds it.

use stateright::{Model, Property};

/// What is done wrong on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mistake {
    /// What the victim held is free as soon as an epoch says that it is out.
    FreedByTheEpoch,
    /// What the victim held is free once it is fenced.
    FreedByTheFence,
    /// What its journal names is granted before it is replayed.
    JournalIgnored,
    /// The heir grants before the other one has told what it holds.
    ReportNotAwaited,
    /// Who waited at the victim goes on waiting there.
    NotAskedAgain,
}

/// Evicted in the course of things.
const VICTIM: usize = 0;
/// Master of `KEPT`.
const KEEPER: usize = 1;
/// Master of `LOST` after the victim.
const HEIR: usize = 2;

const KEPT: usize = 0;
const LOST: usize = 1;
/// Queues: that of `KEPT`, the victim's of `LOST`, the heir's of `LOST`.
const QUEUES: usize = 3;
const INHERITED: usize = 2;

/// What has become of the victim, and how much of that a survivor has heard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    Member,
    Evicted,
    Fenced,
    Scanned,
    Replayed,
}

impl Stage {
    fn next(self) -> Option<Self> {
        match self {
            Self::Member => Some(Self::Evicted),
            Self::Evicted => Some(Self::Fenced),
            Self::Fenced => Some(Self::Scanned),
            Self::Scanned => Some(Self::Replayed),
            Self::Replayed => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Lock {
    New,
    Wanted,
    Held,
    Done,
}

/// On its way between a node and the master that it knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Message {
    Request,
    Grant,
    Release,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Report {
    No,
    OnItsWay { holds: bool },
    Arrived,
}

/// A master's view of a resource; nodes are bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Queue {
    holders: u8,
    waiting: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    locks: [[Lock; 2]; 3],
    wire: [[Option<Message>; 2]; 3],
    queues: [Queue; QUEUES],
    stage: Stage,
    heard: [Stage; 3],
    /// The keeper's table had a lock of the victim when it heard of the eviction.
    has_ghost: bool,
    report: Report,
    /// Resources that the victim has changed, and not written back.
    journal: u8,
    /// Those that the journal named when it was scanned.
    named: u8,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Ask(usize, usize),
    Arrive(usize, usize),
    Grant(usize, usize),
    /// The victim changes what it holds.
    Change(usize),
    GiveBack(usize, usize),
    /// The next thing happens to the victim.
    Proceed,
    /// A survivor hears of it.
    Hear(usize),
    ReportArrives,
}

#[derive(Clone)]
pub struct Recovery(pub Option<Mistake>);

const fn bit(index: usize) -> u8 {
    1 << index
}

impl State {
    /// Fenced: it does nothing any more.
    fn is_gone(&self, node: usize) -> bool {
        node == VICTIM && self.stage >= Stage::Fenced
    }

    fn knows_eviction(&self, node: usize) -> bool {
        self.heard[node] >= Stage::Evicted
    }

    /// The queue that a node takes for that of a resource.
    fn queue_of(&self, node: usize, resource: usize) -> usize {
        match resource {
            KEPT => KEPT,
            _ if self.knows_eviction(node) => INHERITED,
            _ => LOST,
        }
    }

    fn holders(&self, resource: usize) -> usize {
        (0..3).filter(|node| !self.is_gone(*node) && self.locks[*node][resource] == Lock::Held).count()
    }

    fn survivor_holds(&self, resource: usize) -> bool {
        [KEEPER, HEIR].into_iter().any(|node| self.locks[node][resource] == Lock::Held)
    }
}

impl Recovery {
    /// Whether the master of a queue may grant nothing of it.
    fn is_gated(&self, state: &State, queue: usize) -> bool {
        let (master, resource) = match queue {
            KEPT => (KEEPER, KEPT),
            LOST => return state.is_gone(VICTIM),
            _ => (HEIR, LOST),
        };
        let heard = state.heard[master];
        let free_from = match self.0 {
            Some(Mistake::FreedByTheEpoch) => Stage::Evicted,
            Some(Mistake::FreedByTheFence) => Stage::Fenced,
            _ => Stage::Scanned,
        };
        let is_named = state.named & bit(resource) != 0 && self.0 != Some(Mistake::JournalIgnored);
        let may_be_held = queue == INHERITED || state.has_ghost;
        let is_reported = state.report == Report::Arrived || self.0 == Some(Mistake::ReportNotAwaited);
        may_be_held && heard < free_from
            || heard == Stage::Scanned && is_named
            || queue == INHERITED && !(state.knows_eviction(HEIR) && is_reported)
    }

    /// Who is the master itself hears it at once.
    fn send(state: &mut State, node: usize, resource: usize, message: Message) {
        state.wire[node][resource] = Some(message);
        if node == [KEEPER, VICTIM, HEIR][state.queue_of(node, resource)] {
            Self::arrive(state, node, resource);
        }
    }

    fn arrive(state: &mut State, node: usize, resource: usize) -> Option<()> {
        let message = state.wire[node][resource]?;
        let queue = state.queue_of(node, resource);
        if message == Message::Grant {
            if state.is_gone(node) {
                return None;
            }
            state.locks[node][resource] = Lock::Held;
        } else {
            let is_heard = match queue {
                // Nobody listens to who is out.
                KEPT => node != VICTIM || !state.knows_eviction(KEEPER),
                LOST => !state.is_gone(VICTIM),
                // Behind the report on the same stream.
                _ => state.knows_eviction(HEIR) && (node == HEIR || state.report == Report::Arrived),
            };
            if !is_heard {
                return None;
            }
            match message {
                Message::Request => state.queues[queue].waiting |= bit(node),
                _ => state.queues[queue].holders &= !bit(node),
            }
        }
        state.wire[node][resource] = None;
        Some(())
    }

    /// A survivor enters the epoch without the victim.
    fn enter(&self, state: &mut State, node: usize) {
        let holds = state.locks[node][LOST] == Lock::Held;
        if node == KEEPER {
            let queue = &mut state.queues[KEPT];
            state.has_ghost = queue.holders & bit(VICTIM) != 0;
            queue.holders &= !bit(VICTIM);
            queue.waiting &= !bit(VICTIM);
            state.report = Report::OnItsWay { holds };
        } else if holds {
            state.queues[INHERITED].holders |= bit(HEIR);
        }
        // Whatever was on its way between it and the victim is void: it asks again.
        let waits = state.locks[node][LOST] == Lock::Wanted && self.0 != Some(Mistake::NotAskedAgain);
        state.wire[node][LOST] = None;
        if waits {
            Self::send(state, node, LOST, Message::Request);
        }
    }

    fn can_go_on(&self, state: &State) -> bool {
        let mut actions = Vec::new();
        self.actions(state, &mut actions);
        actions.into_iter().any(|action| self.next_state(state, action).is_some())
    }
}

impl Model for Recovery {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            locks: [[Lock::New; 2]; 3],
            wire: [[None; 2]; 3],
            queues: [Queue::default(); QUEUES],
            stage: Stage::Member,
            heard: [Stage::Member; 3],
            has_ghost: false,
            report: Report::No,
            journal: 0,
            named: 0,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        for node in [VICTIM, KEEPER, HEIR] {
            for resource in [KEPT, LOST] {
                actions.extend([Ask(node, resource), Arrive(node, resource), GiveBack(node, resource)]);
            }
            actions.extend((0..QUEUES).map(|queue| Grant(queue, node)));
        }
        actions.extend([Change(KEPT), Change(LOST), Proceed, Hear(KEEPER), Hear(HEIR), ReportArrives]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Ask(node, resource) => {
                if state.locks[node][resource] != Lock::New || state.is_gone(node) || (node, resource) == (HEIR, KEPT) {
                    return None;
                }
                state.locks[node][resource] = Lock::Wanted;
                Self::send(&mut state, node, resource, Message::Request);
            }
            Action::Arrive(node, resource) => Self::arrive(&mut state, node, resource)?,
            Action::Grant(queue, node) => {
                let Queue { holders, waiting } = state.queues[queue];
                if holders != 0 || waiting & bit(node) == 0 || self.is_gated(&state, queue) {
                    return None;
                }
                state.queues[queue] = Queue { holders: bit(node), waiting: waiting & !bit(node) };
                let resource = queue.min(LOST);
                // It may have left this queue for the next one.
                if state.queue_of(node, resource) == queue {
                    Self::send(&mut state, node, resource, Message::Grant);
                }
            }
            Action::Change(resource) => {
                let is_new = state.journal & bit(resource) == 0;
                if state.locks[VICTIM][resource] != Lock::Held || state.is_gone(VICTIM) || !is_new {
                    return None;
                }
                state.journal |= bit(resource);
            }
            Action::GiveBack(node, resource) => {
                if state.locks[node][resource] != Lock::Held || state.is_gone(node) {
                    return None;
                }
                if node == VICTIM {
                    // What it has changed is in its place, and void in the journal, before anybody hears.
                    state.journal &= !bit(resource);
                }
                state.locks[node][resource] = Lock::Done;
                Self::send(&mut state, node, resource, Message::Release);
            }
            Action::Proceed => {
                state.stage = state.stage.next()?;
                match state.stage {
                    Stage::Scanned => state.named = state.journal,
                    Stage::Replayed => state.journal = 0,
                    _ => {}
                }
            }
            Action::Hear(node) => {
                let next = state.heard[node].next().filter(|next| *next <= state.stage)?;
                state.heard[node] = next;
                if next == Stage::Evicted {
                    self.enter(&mut state, node);
                }
            }
            Action::ReportArrives => {
                let Report::OnItsWay { holds } = state.report else { return None };
                if !state.knows_eviction(HEIR) {
                    return None;
                }
                if holds {
                    state.queues[INHERITED].holders |= bit(KEEPER);
                }
                state.report = Report::Arrived;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one holder", |_, state: &State| [KEPT, LOST].iter().all(|one| state.holders(*one) <= 1)),
            Property::always("replayed first", |_, state: &State| {
                [KEPT, LOST].iter().all(|one| state.journal & bit(*one) == 0 || !state.survivor_holds(*one))
            }),
            Property::always("everybody is answered", |model: &Self, state: &State| {
                let waits = |node: usize| state.locks[node].contains(&Lock::Wanted);
                !(waits(KEEPER) || waits(HEIR)) || model.can_go_on(state)
            }),
            // Else the model would prove nothing.
            Property::sometimes("the others go on", |_, state: &State| {
                state.stage == Stage::Scanned && state.journal != 0 && state.survivor_holds(LOST)
            }),
        ]
    }
}
