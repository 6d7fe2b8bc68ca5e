//! Decides when this node requests, runs and releases one service. A state machine without I/O or a clock.
//!
//! All nodes rank the candidates by the same rule. The best one requests the lock; an owner yields once a better node
//! is waiting for it. Views that disagree can delay a start, but the lock keeps them from causing a second instance.

use cluster::id::{Span, Tick};
use dlm::NodeId;

use crate::catalog::Service;
use crate::status::{Cause, Entry, Phase};

/// A node gives up at this number of failures within [`FAILURE_WINDOW`].
pub(crate) const FAILURES_MAX: usize = 3;
const FAILURE_WINDOW: Span = Span::ms(600_000);
const RESTART_DELAY: Span = Span::ms(250);
/// After this time a node that gave up tries again, if no other node can run the service.
const RETRY_AFTER: Span = Span::ms(30_000);

/// A node that runs services, with its published state for this one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) id: NodeId,
    pub(crate) name: &'a str,
    pub(crate) is_available: bool,
    pub(crate) entry: Entry,
}

/// The node that should own `service`.
pub(crate) fn best<'a>(service: &Service, nodes: impl Iterator<Item = Candidate<'a>>) -> Option<Candidate<'a>> {
    let order = |node: Candidate<'a>| {
        let is_owner = node.entry.phase.is_owner();
        let is_eligible = is_owner || node.is_available && node.entry.phase != Phase::Failed;
        let rank = service.rank(node.name).filter(|_| is_eligible)?;
        Some(((!(is_owner && node.entry.is_sticky), rank, !is_owner, node.id), node))
    };
    nodes.filter_map(order).min_by_key(|(order, _)| *order).map(|(_, node)| node)
}

/// The input of one step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Situation<'a> {
    /// `None`: the service was removed, or this node is about to unmount.
    pub(crate) service: Option<&'a Service>,
    pub(crate) id: NodeId,
    pub(crate) name: &'a str,
    /// This node could start the service now.
    pub(crate) is_available: bool,
    pub(crate) peers: &'a [Candidate<'a>],
    pub(crate) is_granted: bool,
    pub(crate) now: Tick,
}

/// The output of one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Request the lock.
    Request,
    /// Release the lock, or cancel the request.
    Release,
    /// Start a supervisor; [`Placement::on_end`] must follow.
    Start,
    /// Tell the supervisor to stop.
    Stop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum State {
    #[default]
    Standby,
    Waiting,
    Active {
        is_ready: bool,
    },
    Stopping,
    /// The lock is held and the supervisor has ended.
    Ended {
        restart_at: Option<Tick>,
    },
}

/// The state of one service on this node.
#[derive(Debug, Default)]
pub(crate) struct Placement {
    state: State,
    /// The times of the recent failures.
    failures: Vec<Tick>,
    cause: Option<Cause>,
    gave_up_at: Option<Tick>,
    is_sticky: bool,
    /// The last move and the last reset that this node has taken into account.
    moved_at: u64,
    reset_at: u64,
}

impl Placement {
    /// The state to publish.
    pub(crate) const fn entry(&self) -> Entry {
        let phase = match self.state {
            State::Standby | State::Ended { .. } if self.gave_up_at.is_some() => Phase::Failed,
            State::Standby => Phase::Standby,
            State::Waiting => Phase::Waiting,
            State::Active { is_ready: true } => Phase::Running,
            State::Active { is_ready: false } => Phase::Starting,
            State::Ended { restart_at: Some(_) } => Phase::Restarting,
            State::Stopping | State::Ended { restart_at: None } => Phase::Stopping,
        };
        Entry { phase, is_sticky: self.is_sticky, cause: self.cause }
    }

    /// This node neither holds nor requests the lock.
    pub(crate) fn is_idle(&self) -> bool {
        self.state == State::Standby
    }

    /// Returns the next action. Call it until there is none.
    pub(crate) fn step(&mut self, situation: &Situation<'_>) -> Option<Action> {
        let service = situation.service.filter(|service| service.enabled);
        let best = service.and_then(|service| self.choose(service, situation));
        let is_best = best.is_some_and(|best| best.id == situation.id);
        // Yielding to a node that does not wait for the lock yet would prolong the outage.
        let yields = !is_best && best.is_none_or(|best| best.entry.phase == Phase::Waiting);
        let (state, action) = match self.state {
            State::Standby if is_best => (State::Waiting, Action::Request),
            State::Waiting if !is_best => (State::Standby, Action::Release),
            State::Waiting if situation.is_granted => (State::Active { is_ready: false }, Action::Start),
            State::Active { .. } if yields => (State::Stopping, Action::Stop),
            State::Ended { restart_at } if yields || restart_at.is_none() => (State::Standby, Action::Release),
            State::Ended { restart_at: Some(at) } if at <= situation.now && situation.is_available => {
                (State::Active { is_ready: false }, Action::Start)
            }
            _ => return None,
        };
        self.state = state;
        Some(action)
    }

    /// Applies the operator's changes, and returns the node that should own the service.
    fn choose<'a>(&mut self, service: &Service, situation: &Situation<'a>) -> Option<Candidate<'a>> {
        let &Situation { id, name, is_available, peers, now, .. } = situation;
        let is_last_resort = self.gave_up_at.is_some_and(|at| now.since(at) >= RETRY_AFTER)
            && best(service, peers.iter().copied()).is_none();
        if std::mem::replace(&mut self.reset_at, service.reset_at) != service.reset_at || is_last_resort {
            (self.failures, self.cause, self.gave_up_at) = (Vec::new(), None, None);
        }
        if std::mem::replace(&mut self.moved_at, service.moved_at) != service.moved_at {
            self.is_sticky = false;
        }
        let own = Candidate { id, name, is_available, entry: self.entry() };
        let best = best(service, peers.iter().copied().chain([own]));
        self.is_sticky = !service.definition.failback && best.is_some_and(|best| best.id == id);
        best
    }

    /// The service has become ready.
    pub(crate) const fn on_ready(&mut self) {
        if let State::Active { is_ready } = &mut self.state {
            *is_ready = true;
        }
    }

    /// The supervisor has ended, and nothing of the service is left. An end without a `failure` does not count toward
    /// the restart limit.
    pub(crate) fn on_end(&mut self, failure: Option<Cause>, now: Tick) {
        let was_wanted = matches!(self.state, State::Active { .. });
        if let Some(cause) = failure.filter(|_| was_wanted) {
            self.failures.retain(|at| now.since(*at) < FAILURE_WINDOW);
            self.failures.push(now);
            self.cause = Some(cause);
            if self.failures.len() >= FAILURES_MAX || cause == Cause::Shutdown {
                self.gave_up_at = Some(now);
            }
        }
        let restarts = was_wanted && self.gave_up_at.is_none();
        self.state = State::Ended { restart_at: restarts.then_some(Tick(now.0.saturating_add(RESTART_DELAY.0))) };
    }
}
