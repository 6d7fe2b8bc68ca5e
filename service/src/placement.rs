//! Tracks the lifecycle of one service on this node: its lock, its supervisor and its failures. A state machine without
//! I/O or a clock. The [scheduler](crate::scheduler) sets its goal.

use cluster::id::{Span, Tick};

use crate::status::{Cause, Phase, StatusEntry};

/// A node gives up at this number of failures within [`FAILURE_WINDOW`].
pub(crate) const FAILURES_MAX: usize = 3;
const FAILURE_WINDOW: Span = Span::ms(600_000);
const RESTART_DELAY: Span = Span::ms(250);
/// After this time a node that gave up tries again, if no other node can run the service.
const RETRY_AFTER: Span = Span::ms(30_000);

/// The goal of a service on this node. `String`s are the causes for the event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Request the lock, and run the service.
    Run,
    /// Keep a running service until its next node is ready, but do not request the lock.
    Keep,
    /// Request or keep the lock, but have no supervisor.
    Pause(String),
    /// Keep the supervisor and the lock that this node has, but neither start nor stop the service.
    Hold,
    /// Stop the service, and release the lock.
    Leave(String),
}

/// The input of one step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Situation<'a> {
    pub(crate) goal: &'a Goal,
    /// This node has the lock, and could start the service now.
    pub(crate) may_start: bool,
    /// A service that starts after this one has a supervisor on this node.
    pub(crate) has_active_dependent: bool,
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
    /// Order the supervisor to stop.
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
    /// The supervisor stops the service because it has failed.
    Failing,
    Stopping {
        keeps_lock: bool,
    },
    /// The lock is held and the supervisor has ended.
    Ended {
        restart_at: Option<Tick>,
    },
}

/// The state of one service on this node.
#[derive(Debug, Default)]
pub(crate) struct Placement {
    state: State,
    /// It is about to be restarted, and only waits for its dependents to stop.
    is_pausing: bool,
    /// The times of the recent failures.
    failures: Vec<Tick>,
    cause: Option<Cause>,
    gave_up_at: Option<Tick>,
    pub(crate) is_sticky: bool,
    pub(crate) is_link_down: bool,
    /// Its check was edited, and has not passed since.
    pub(crate) is_unverified: bool,
}

impl Placement {
    /// The state to publish.
    pub(crate) const fn entry(&self) -> StatusEntry {
        let phase = match self.state {
            State::Standby | State::Ended { .. } if self.gave_up_at.is_some() => Phase::Failed,
            // Reports list a node without its link among the failures.
            State::Standby if self.is_link_down => Phase::Failed,
            State::Standby => Phase::Standby,
            State::Waiting => Phase::Waiting,
            State::Active { .. } if self.is_pausing => Phase::Restarting,
            State::Active { is_ready: true } => Phase::Running,
            State::Active { is_ready: false } => Phase::Starting,
            State::Failing | State::Stopping { keeps_lock: true } | State::Ended { restart_at: Some(_) } => {
                Phase::Restarting
            }
            State::Stopping { keeps_lock: false } | State::Ended { restart_at: None } => Phase::Stopping,
        };
        StatusEntry {
            phase,
            is_sticky: self.is_sticky,
            cause: self.cause,
            is_link_down: self.is_link_down,
            is_unverified: self.is_unverified && matches!(phase, Phase::Running),
        }
    }

    /// This node neither holds nor requests the lock.
    pub(crate) fn is_idle(&self) -> bool {
        self.state == State::Standby
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.state == State::Active { is_ready: true }
    }

    pub(crate) const fn has_supervisor(&self) -> bool {
        matches!(self.state, State::Active { .. } | State::Failing | State::Stopping { .. })
    }

    pub(crate) const fn has_given_up(&self) -> bool {
        self.gave_up_at.is_some()
    }

    pub(crate) fn is_retry_due(&self, now: Tick) -> bool {
        self.gave_up_at.is_some_and(|at| now.since(at) >= RETRY_AFTER)
    }

    pub(crate) fn forget_failures(&mut self) {
        self.failures = Vec::new();
        self.cause = None;
        self.gave_up_at = None;
    }

    /// Returns the next action. Call it until there is none.
    pub(crate) fn step(&mut self, situation: Situation<'_>) -> Option<Action> {
        let Situation { goal, may_start, has_active_dependent, now } = situation;
        self.is_pausing = matches!(goal, Goal::Pause(_));
        let (state, action) = match (self.state, goal) {
            (State::Standby, Goal::Run | Goal::Pause(_)) => (State::Waiting, Action::Request),
            (State::Waiting, Goal::Keep | Goal::Hold | Goal::Leave(_)) => (State::Standby, Action::Release),
            _ if has_active_dependent => return None,
            (State::Waiting, Goal::Run) if may_start => (State::Active { is_ready: false }, Action::Start),
            (State::Active { .. }, Goal::Pause(_) | Goal::Leave(_)) => {
                (State::Stopping { keeps_lock: self.is_pausing }, Action::Stop)
            }
            (State::Ended { restart_at: None }, _) | (State::Ended { .. }, Goal::Leave(_)) => {
                (State::Standby, Action::Release)
            }
            (State::Ended { restart_at: Some(at) }, Goal::Run | Goal::Keep) if at <= now && may_start => {
                (State::Active { is_ready: false }, Action::Start)
            }
            _ => return None,
        };
        self.state = state;
        Some(action)
    }

    /// Records that the service is ready or has passed a check, or that it has failed and begins to stop.
    pub(crate) const fn set_healthy(&mut self, is_healthy: bool) {
        match self.state {
            State::Active { .. } if !is_healthy => self.state = State::Failing,
            State::Active { .. } => self.state = State::Active { is_ready: true },
            _ => {}
        }
    }

    /// Records that an unmanaged service has stopped or fails its check. Its supervisor stays.
    pub(crate) const fn set_unready(&mut self) {
        if let State::Active { is_ready } = &mut self.state {
            *is_ready = false;
        }
    }

    /// The supervisor has ended, and nothing of the service is left. An end without a `failure` does not count toward
    /// the restart limit.
    pub(crate) fn on_end(&mut self, failure: Option<Cause>, now: Tick) {
        if let State::Stopping { keeps_lock } = self.state {
            self.state = State::Ended { restart_at: keeps_lock.then_some(now) };
            return;
        }
        if let Some(cause) = failure {
            self.failures.retain(|at| now.since(*at) < FAILURE_WINDOW);
            self.failures.push(now);
            self.cause = Some(cause);
            if self.failures.len() >= FAILURES_MAX || cause == Cause::Shutdown {
                self.gave_up_at = Some(now);
            }
        }
        self.state = State::Ended { restart_at: self.gave_up_at.is_none().then_some(now.after(RESTART_DELAY)) };
    }
}
