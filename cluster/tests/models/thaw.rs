//! A model of a suspended node that regains its lease while a peer evicts it. Its watchdog is not armed and its machine
//! keeps running, so only the order of writes and reads excludes that both succeed: each node first writes, and then
//! reads what the other one has written.

use stateright::{Model, Property};

/// The correct order of writes and reads, or a deliberate fault in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// No fault.
    Right,
    /// The evictor relies on a read from before its decision reached the disk.
    ProofFromBefore,
    /// The node checks for its eviction before its heartbeat has reached the disk.
    LooksBeforeItsBeat,
    /// The node does not read the register with the decision, because its owner was no member at the node's last read.
    LooksAtMembersOnly,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Node {
    Frozen,
    /// Its heartbeat is in flight.
    Beating,
    /// Its heartbeat is on the disk, and it has not checked for an eviction yet.
    Looking,
    Serving,
    /// It has read that it was evicted.
    Out,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Evictor {
    Watching,
    /// At the last read, the node's heartbeats had been missing for long enough.
    Convinced,
    /// The eviction is on the disk.
    Decided,
    /// The node has written a heartbeat since, so the wait starts again.
    Surprised,
    Recovering,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    node: Node,
    evictor: Evictor,
    beat_stands: bool,
    eviction_stands: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Beat,
    BeatLands,
    Look,
    ReadSlot,
    Decide,
    Prove,
}

#[derive(Clone)]
pub struct Thaw(pub Order);

impl Model for Thaw {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { node: Node::Frozen, evictor: Evictor::Watching, beat_stands: false, eviction_stands: false }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Beat, BeatLands, Look, ReadSlot, Decide, Prove]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match (action, last.node, last.evictor) {
            (Action::Beat, Node::Frozen, _) => state.node = Node::Beating,
            (Action::BeatLands, _, _) if !last.beat_stands && last.node != Node::Frozen => {
                state.beat_stands = true;
                if last.node == Node::Beating {
                    state.node = Node::Looking;
                }
            }
            (Action::Look, Node::Looking, _) => state.node = self.look(last),
            (Action::Look, Node::Beating, _) if self.0 == Order::LooksBeforeItsBeat => state.node = self.look(last),
            (Action::ReadSlot, _, Evictor::Watching) if !last.beat_stands => state.evictor = Evictor::Convinced,
            (Action::Decide, _, Evictor::Convinced) => {
                (state.evictor, state.eviction_stands) = (Evictor::Decided, true);
            }
            (Action::Prove, _, Evictor::Decided) => {
                let moved = last.beat_stands && self.0 != Order::ProofFromBefore;
                state.evictor = if moved { Evictor::Surprised } else { Evictor::Recovering };
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one of them", |_, state: &State| {
                state.node != Node::Serving || state.evictor != Evictor::Recovering
            }),
            // These states must be reachable, or the model would prove nothing.
            Property::sometimes("it thaws", |_, state: &State| state.node == Node::Serving),
            Property::sometimes("it is recovered", |_, state: &State| state.evictor == Evictor::Recovering),
        ]
    }
}

impl Thaw {
    fn look(&self, state: &State) -> Node {
        let sees = state.eviction_stands && self.0 != Order::LooksAtMembersOnly;
        if sees { Node::Out } else { Node::Serving }
    }
}
