//! A model of what the lock manager may grant, and when, after the eviction of a node that has locks, lock requests and
//! changes in its journal (`docs/internals/lock-protocol.md`).
//!
//! There are three nodes and two resources. Each node requests each resource once, exclusively, except that
//! `NEW_MASTER` does not request `KEPT`, which would only add states. The master of `KEPT` survives. The master of
//! `LOST` is the victim, and its new master learns the holders from the survivors.

use stateright::{Model, Property};

/// A deliberate fault in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryMutant {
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
const KEPT_MASTER: usize = 1;
/// Master of `LOST` after the victim's eviction.
const NEW_MASTER: usize = 2;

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
    Requested,
    Held,
    Done,
}

/// A message in flight between a node and the master that it currently uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Message {
    Request,
    Grant,
    Unlock,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Report {
    No,
    InFlight { holds: bool },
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
    known_stage: [Stage; 3],
    /// The victim held `KEPT` when its master learned of the eviction.
    victim_held_kept: bool,
    report: Report,
    /// The resources that the victim has changed and not written back.
    journal: u8,
    /// The resources that the scan found in the journal.
    scanned: u8,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Request(usize, usize),
    Arrive(usize, usize),
    Grant(usize, usize),
    /// The victim changes a resource that it holds.
    Change(usize),
    Unlock(usize, usize),
    /// The victim advances to the next `Stage`.
    Proceed,
    /// A survivor learns of the next `Stage`.
    Learn(usize),
    ReportArrives,
}

#[derive(Clone)]
pub struct Recovery(pub Option<RecoveryMutant>);

const fn bit(index: usize) -> u8 {
    1 << index
}

impl State {
    /// Whether `node` is the victim and has been fenced, after which it does nothing.
    fn is_fenced(&self, node: usize) -> bool {
        node == VICTIM && self.stage >= Stage::Fenced
    }

    fn knows_eviction(&self, node: usize) -> bool {
        self.known_stage[node] >= Stage::Evicted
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
        (0..3).filter(|node| !self.is_fenced(*node) && self.locks[*node][resource] == Lock::Held).count()
    }

    fn survivor_holds(&self, resource: usize) -> bool {
        [KEPT_MASTER, NEW_MASTER].into_iter().any(|node| self.locks[node][resource] == Lock::Held)
    }
}

impl Recovery {
    /// Whether recovery forbids the master of a queue to grant from it.
    fn is_blocked(&self, state: &State, queue: usize) -> bool {
        let (master, resource) = match queue {
            KEPT => (KEPT_MASTER, KEPT),
            LOST => return state.is_fenced(VICTIM),
            _ => (NEW_MASTER, LOST),
        };
        let known_stage = state.known_stage[master];
        let free_from = match self.0 {
            Some(RecoveryMutant::FreedByTheEpoch) => Stage::Evicted,
            Some(RecoveryMutant::FreedByTheFence) => Stage::Fenced,
            _ => Stage::Scanned,
        };
        let is_in_log = state.scanned & bit(resource) != 0 && self.0 != Some(RecoveryMutant::JournalIgnored);
        let may_be_held = queue == INHERITED || state.victim_held_kept;
        let is_reported = state.report == Report::Arrived || self.0 == Some(RecoveryMutant::ReportNotAwaited);
        may_be_held && known_stage < free_from
            || known_stage == Stage::Scanned && is_in_log
            || queue == INHERITED && !(state.knows_eviction(NEW_MASTER) && is_reported)
    }

    /// Sends a message. It arrives at once if the node is the master itself.
    fn send(state: &mut State, node: usize, resource: usize, message: Message) {
        state.wire[node][resource] = Some(message);
        if node == [KEPT_MASTER, VICTIM, NEW_MASTER][state.queue_of(node, resource)] {
            Self::arrive(state, node, resource);
        }
    }

    fn arrive(state: &mut State, node: usize, resource: usize) -> Option<()> {
        let message = state.wire[node][resource]?;
        let queue = state.queue_of(node, resource);
        if message == Message::Grant {
            if state.is_fenced(node) {
                return None;
            }
            state.locks[node][resource] = Lock::Held;
        } else {
            let is_deliverable = match queue {
                // A master ignores a node whose eviction it knows of.
                KEPT => node != VICTIM || !state.knows_eviction(KEPT_MASTER),
                LOST => !state.is_fenced(VICTIM),
                // The message follows the report on the same stream.
                _ => state.knows_eviction(NEW_MASTER) && (node == NEW_MASTER || state.report == Report::Arrived),
            };
            if !is_deliverable {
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
    fn enter_epoch(&self, state: &mut State, node: usize) {
        let holds = state.locks[node][LOST] == Lock::Held;
        if node == KEPT_MASTER {
            let queue = &mut state.queues[KEPT];
            state.victim_held_kept = queue.holders & bit(VICTIM) != 0;
            queue.holders &= !bit(VICTIM);
            queue.waiting &= !bit(VICTIM);
            state.report = Report::InFlight { holds };
        } else if holds {
            state.queues[INHERITED].holders |= bit(NEW_MASTER);
        }
        // Messages in flight between this node and the victim are void, so the node resends its request.
        let waits = state.locks[node][LOST] == Lock::Requested && self.0 != Some(RecoveryMutant::NotAskedAgain);
        state.wire[node][LOST] = None;
        if waits {
            Self::send(state, node, LOST, Message::Request);
        }
    }

    fn can_progress(&self, state: &State) -> bool {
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
            known_stage: [Stage::Member; 3],
            victim_held_kept: false,
            report: Report::No,
            journal: 0,
            scanned: 0,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        for node in [VICTIM, KEPT_MASTER, NEW_MASTER] {
            for resource in [KEPT, LOST] {
                actions.extend([Request(node, resource), Arrive(node, resource), Unlock(node, resource)]);
            }
            actions.extend((0..QUEUES).map(|queue| Grant(queue, node)));
        }
        actions.extend([Change(KEPT), Change(LOST), Proceed, Learn(KEPT_MASTER), Learn(NEW_MASTER), ReportArrives]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Request(node, resource) => {
                if state.locks[node][resource] != Lock::New
                    || state.is_fenced(node)
                    || (node, resource) == (NEW_MASTER, KEPT)
                {
                    return None;
                }
                state.locks[node][resource] = Lock::Requested;
                Self::send(&mut state, node, resource, Message::Request);
            }
            Action::Arrive(node, resource) => Self::arrive(&mut state, node, resource)?,
            Action::Grant(queue, node) => {
                let Queue { holders, waiting } = state.queues[queue];
                if holders != 0 || waiting & bit(node) == 0 || self.is_blocked(&state, queue) {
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
                if state.locks[VICTIM][resource] != Lock::Held || state.is_fenced(VICTIM) || !is_new {
                    return None;
                }
                state.journal |= bit(resource);
            }
            Action::Unlock(node, resource) => {
                if state.locks[node][resource] != Lock::Held || state.is_fenced(node) {
                    return None;
                }
                if node == VICTIM {
                    // The victim writes back and revokes its changes before it unlocks.
                    state.journal &= !bit(resource);
                }
                state.locks[node][resource] = Lock::Done;
                Self::send(&mut state, node, resource, Message::Unlock);
            }
            Action::Proceed => {
                state.stage = state.stage.next()?;
                match state.stage {
                    Stage::Scanned => state.scanned = state.journal,
                    Stage::Replayed => state.journal = 0,
                    _ => {}
                }
            }
            Action::Learn(node) => {
                let next = state.known_stage[node].next().filter(|next| *next <= state.stage)?;
                state.known_stage[node] = next;
                if next == Stage::Evicted {
                    self.enter_epoch(&mut state, node);
                }
            }
            Action::ReportArrives => {
                let Report::InFlight { holds } = state.report else { return None };
                if !state.knows_eviction(NEW_MASTER) {
                    return None;
                }
                if holds {
                    state.queues[INHERITED].holders |= bit(KEPT_MASTER);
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
                let waits = |node: usize| state.locks[node].contains(&Lock::Requested);
                !(waits(KEPT_MASTER) || waits(NEW_MASTER)) || model.can_progress(state)
            }),
            // This state must be reachable, or the model would prove nothing.
            Property::sometimes("the others go on", |_, state: &State| {
                state.stage == Stage::Scanned && state.journal != 0 && state.survivor_holds(LOST)
            }),
        ]
    }
}
