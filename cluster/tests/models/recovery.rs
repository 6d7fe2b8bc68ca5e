//! A model of what the lock manager may grant, and when, after the eviction of a node that has locks, lock requests and
//! changes in its journal (`docs/internals/lock-protocol.md`).
//!
//! There are three nodes and two resources. Each node requests each resource once, exclusively, except that
//! `NEW_MASTER` does not request `KEPT`, which would only add states. The master of `KEPT` survives. The master of
//! `LOST` is the victim, and its new master learns the holders from the survivors.

use stateright::{Model, Property};

/// A deliberate fault in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mistake {
    /// The victim's locks become grantable as soon as an epoch evicts it.
    FreedByTheEpoch,
    /// The victim's locks become grantable as soon as it is fenced.
    FreedByTheFence,
    /// Resources that the victim's journal touches are granted before the replay.
    JournalIgnored,
    /// The new master grants before the other survivor has reported its locks.
    ReportNotAwaited,
    /// A request that was waiting at the victim is not resent to the new master.
    NotAskedAgain,
}

/// The node that is evicted at some point.
const VICTIM: usize = 0;
/// Master of `KEPT`.
const KEEPER: usize = 1;
/// Master of `LOST` after the victim's eviction.
const HEIR: usize = 2;

const KEPT: usize = 0;
const LOST: usize = 1;
/// The number of lock queues: that of `KEPT`, and those of `LOST` at the victim and at the new master.
const QUEUES: usize = 3;
const INHERITED: usize = 2;

/// The progress of the victim's eviction and recovery, or a survivor's knowledge of it.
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

/// A message in flight between a node and the master that it currently uses.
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

/// A master's view of a resource, as bit sets of nodes.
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
    /// The victim held `KEPT` when its master learned of the eviction.
    has_ghost: bool,
    report: Report,
    /// The resources that the victim has changed and not written back.
    journal: u8,
    /// The resources that the scan found in the journal.
    named: u8,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Ask(usize, usize),
    Arrive(usize, usize),
    Grant(usize, usize),
    /// The victim changes a resource that it holds.
    Change(usize),
    GiveBack(usize, usize),
    /// The victim advances to the next `Stage`.
    Proceed,
    /// A survivor learns of the next `Stage`.
    Hear(usize),
    ReportArrives,
}

#[derive(Clone)]
pub struct Recovery(pub Option<Mistake>);

const fn bit(index: usize) -> u8 {
    1 << index
}

impl State {
    /// Whether `node` is the victim and has been fenced, after which it does nothing.
    fn is_gone(&self, node: usize) -> bool {
        node == VICTIM && self.stage >= Stage::Fenced
    }

    fn knows_eviction(&self, node: usize) -> bool {
        self.heard[node] >= Stage::Evicted
    }

    /// The queue to which a node currently sends its messages about a resource.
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
    /// Whether recovery forbids the master of a queue to grant from it.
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

    /// Sends a message. It arrives at once if the node is the master itself.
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
                // A master ignores a node whose eviction it knows of.
                KEPT => node != VICTIM || !state.knows_eviction(KEEPER),
                LOST => !state.is_gone(VICTIM),
                // The message follows the report on the same stream.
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
        // Messages in flight between this node and the victim are void, so the node resends its request.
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
                // The node may have switched to the new master's queue.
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
                    // The victim writes back and revokes its changes before it unlocks.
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
            // This state must be reachable, or the model would prove nothing.
            Property::sometimes("the others go on", |_, state: &State| {
                state.stage == Stage::Scanned && state.journal != 0 && state.survivor_holds(LOST)
            }),
        ]
    }
}
