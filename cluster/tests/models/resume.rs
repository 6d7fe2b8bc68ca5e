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
    ConfirmsFromEarlierRead,
    /// The node checks for its eviction before its heartbeat has reached the disk.
    ReadsBeforeHeartbeat,
    /// The node does not read the register with the decision, because its owner was no member at the node's last read.
    ReadsMembersOnly,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Node {
    Suspended,
    /// Its heartbeat is in flight.
    WritingHeartbeat,
    /// Its heartbeat is on the disk, and it has not checked for an eviction yet.
    Checking,
    Serving,
    /// It has read that it was evicted.
    Evicted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Evictor {
    Watching,
    /// At the last read, the node's heartbeats had been missing for long enough.
    Suspecting,
    /// The eviction is on the disk.
    Decided,
    /// The node has written a heartbeat since, so the wait starts again.
    SawHeartbeat,
    Recovering,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    node: Node,
    evictor: Evictor,
    heartbeat_on_disk: bool,
    eviction_on_disk: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    WriteHeartbeat,
    HeartbeatReachesDisk,
    CheckEviction,
    ReadSlot,
    Decide,
    ConfirmFencing,
}

#[derive(Clone)]
pub struct ResumeRace(pub Order);

impl Model for ResumeRace {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            node: Node::Suspended,
            evictor: Evictor::Watching,
            heartbeat_on_disk: false,
            eviction_on_disk: false,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([WriteHeartbeat, HeartbeatReachesDisk, CheckEviction, ReadSlot, Decide, ConfirmFencing]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match (action, last.node, last.evictor) {
            (Action::WriteHeartbeat, Node::Suspended, _) => state.node = Node::WritingHeartbeat,
            (Action::HeartbeatReachesDisk, _, _) if !last.heartbeat_on_disk && last.node != Node::Suspended => {
                state.heartbeat_on_disk = true;
                if last.node == Node::WritingHeartbeat {
                    state.node = Node::Checking;
                }
            }
            (Action::CheckEviction, Node::Checking, _) => state.node = self.check_eviction(last),
            (Action::CheckEviction, Node::WritingHeartbeat, _) if self.0 == Order::ReadsBeforeHeartbeat => {
                state.node = self.check_eviction(last)
            }
            (Action::ReadSlot, _, Evictor::Watching) if !last.heartbeat_on_disk => state.evictor = Evictor::Suspecting,
            (Action::Decide, _, Evictor::Suspecting) => {
                (state.evictor, state.eviction_on_disk) = (Evictor::Decided, true);
            }
            (Action::ConfirmFencing, _, Evictor::Decided) => {
                let saw_heartbeat = last.heartbeat_on_disk && self.0 != Order::ConfirmsFromEarlierRead;
                state.evictor = if saw_heartbeat { Evictor::SawHeartbeat } else { Evictor::Recovering };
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

impl ResumeRace {
    fn check_eviction(&self, state: &State) -> Node {
        let sees = state.eviction_on_disk && self.0 != Order::ReadsMembersOnly;
        if sees { Node::Evicted } else { Node::Serving }
    }
}
