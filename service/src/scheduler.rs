//! Decides when this node requests, runs and releases each service. A state machine without I/O or a clock.
//!
//! All nodes rank the candidates for a [`Group`] by the same rule. The best one requests the locks; an owner yields
//! once a better node is waiting. Views that disagree can delay a start, but the locks keep them from causing a second
//! instance.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::id::{Span, Tick};
use dlm::NodeId;

use crate::catalog::{Catalog, Key, Service};
use crate::event::{Event, Kind};
use crate::group::{Candidate, Group};
use crate::options::Spec;
use crate::placement::{Action, FAILURES_MAX, Goal, Placement, Situation};
use crate::protocol::End;
use crate::status::{Phase, Status};

/// A service fails back only when it has been ready for this long. Some programs hang on a SIGTERM during their start.
pub(crate) const SETTLING: Span = Span::ms(10_000);

/// The input of one step.
pub(crate) struct Input<'a> {
    pub(crate) catalog: &'a Catalog,
    pub(crate) id: NodeId,
    pub(crate) name: &'a str,
    /// This node could start a service now.
    pub(crate) is_available: bool,
    /// This node is about to unmount, or to restart its daemon.
    pub(crate) is_draining: bool,
    pub(crate) peers: &'a [Candidate<'a>],
    /// The services whose lock this node has, and whose start nothing else delays.
    pub(crate) startable: Vec<Key>,
    pub(crate) now: Tick,
}

impl<'a> Input<'a> {
    const fn own(&self, status: &'a Status) -> Candidate<'a> {
        Candidate { id: self.id, name: self.name, status }
    }
}

/// The scheduler's state for one service on this node.
#[derive(Debug)]
pub(crate) struct ScheduledService {
    /// The latest settings. A removed service keeps its last ones until it has stopped.
    pub(crate) spec: Spec,
    pub(crate) placement: Placement,
    /// The settings with which the supervisor was started.
    running: Option<Spec>,
    /// The last move and the last reset that this node has taken into account.
    moved_at: u64,
    reset_at: u64,
    /// The operator has moved the service, and the move has not ended yet.
    is_moving: bool,
    /// The node that would get the service but for the failback delay, and since when.
    outranked: Option<(NodeId, Tick)>,
    ready_at: Option<Tick>,
    /// The revision of the catalog at the start. An operator's later command does not wait for [`SETTLING`].
    started_in: u64,
    /// The revision at which the operator last asked for a restart.
    restarted_at: u64,
    /// As the catalog says, and as the supervisor has last confirmed.
    pub(crate) is_managed: bool,
    pub(crate) is_managed_by_supervisor: bool,
    /// The peer that had the service last, unless it has run here since.
    previous: Option<(NodeId, String)>,
    /// The cause of the next start, and of the stop in progress.
    start_cause: String,
    stop_cause: String,
}

/// The services of this node.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    pub(crate) services: BTreeMap<Key, ScheduledService>,
    /// For the event log. The caller takes them.
    pub(crate) events: Vec<Event>,
}

impl Scheduler {
    /// Adds the new services of `catalog`, updates the existing ones, and drops removed ones once they are idle.
    pub(crate) fn follow(&mut self, catalog: &Catalog) {
        self.services.retain(|_, scheduled| {
            catalog.service(&scheduled.spec.definition.name).is_some() || !scheduled.placement.is_idle()
        });
        for service in &catalog.services {
            let scheduled = self
                .services
                .entry(service.key())
                .or_insert_with(|| ScheduledService::new(catalog.spec(service), service));
            scheduled.spec = catalog.spec(service);
            scheduled.restarted_at = catalog.restarted_at.get(&service.definition.name).copied().unwrap_or(0);
            scheduled.is_managed = !catalog.is_unmanaged(service);
            if std::mem::replace(&mut scheduled.reset_at, service.reset_at) != service.reset_at {
                scheduled.placement.forget_failures();
            }
            if std::mem::replace(&mut scheduled.moved_at, service.moved_at) != service.moved_at {
                scheduled.placement.is_sticky = false;
                scheduled.is_moving = true;
            }
        }
    }

    /// The status to publish.
    pub(crate) fn status(&self, input: &Input<'_>) -> Status {
        let entry = |service: &Service| Some((service.key(), self.services.get(&service.key())?.placement.entry()));
        Status {
            is_available: input.is_available && !input.is_draining,
            revision: input.catalog.revision,
            entries: input.catalog.services.iter().filter_map(entry).collect(),
        }
    }

    /// Returns the next action. Call it until there is none.
    pub(crate) fn step(&mut self, input: &Input<'_>) -> Option<(Key, Action)> {
        let mut goals = BTreeMap::new();
        for group in Group::all(input.catalog).iter().filter(|_| !input.is_draining) {
            if self.is_held(group) {
                goals.extend(group.members.iter().map(|service| (service.key(), Goal::Hold)));
                continue;
            }
            self.retry_as_last_resort(group, input);
            self.set_goals(group, input, &mut goals);
        }
        let active = self.services.values().filter(|scheduled| scheduled.placement.has_supervisor());
        let needed: Vec<String> = active.flat_map(|scheduled| scheduled.spec.options.after.clone()).collect();
        for (key, scheduled) in &mut self.services {
            let goal = goals.remove(key).unwrap_or_else(|| {
                scheduled.previous = None;
                scheduled.start_cause = String::new();
                Goal::Leave(why_unwanted(&scheduled.spec.definition.name, input))
            });
            let situation = Situation {
                goal: &goal,
                may_start: input.is_available && input.startable.contains(key),
                has_active_dependent: needed.contains(&scheduled.spec.definition.name),
                now: input.now,
            };
            if let Some(action) = scheduled.placement.step(situation) {
                self.events.extend(scheduled.on_action(action, goal, input));
                return Some((*key, action));
            }
        }
        None
    }

    /// Whether this node owns a managed group that one of `successors` would run.
    pub(crate) fn could_move_to(&self, successors: &[NodeId], input: &Input<'_>) -> bool {
        input.peers.iter().filter(|peer| successors.contains(&peer.id)).any(|peer| {
            let status = self.status(input);
            let could_move = |group: &Group<'_>| group.is_on(input.own(&status)) && group.admits(*peer);
            Group::all(input.catalog).iter().any(|group| could_move(group) && !self.is_held(group))
        })
    }

    /// Whether a member is unmanaged. After a hand-back this lasts until the supervisors have reported the state in
    /// which the operator has left the members, so that an outdated one restarts no dependent.
    fn is_held(&self, group: &Group<'_>) -> bool {
        let mut members = group.members.iter().filter_map(|service| self.services.get(&service.key()));
        members.any(|scheduled| !scheduled.is_managed || scheduled.awaits_supervisor())
    }

    /// The supervisor of a service has ended on this node, which is called `node`.
    pub(crate) fn on_end(&mut self, key: Key, end: &End, node: &str, now: Tick) {
        let Some(scheduled) = self.services.get_mut(&key) else { return };
        let failure = if let End::Failed(cause, _) = end { Some(*cause) } else { None };
        scheduled.placement.on_end(failure, now);
        scheduled.running = None;
        let stop_cause = std::mem::take(&mut scheduled.stop_cause);
        match failure {
            Some(cause) => {
                scheduled.start_cause = "it is restarted after a failure".to_owned();
                self.events.push(scheduled.event(Kind::Failed, node, cause.to_string()));
            }
            None if *end == End::Stopped && stop_cause.is_empty() => {
                // Without an order, a supervisor stops only a unit that is down when the operator hands it back.
                scheduled.start_cause = "the operator has handed it back".to_owned();
                self.events.push(scheduled.event(Kind::Stopped, node, "it was stopped while unmanaged".to_owned()));
            }
            None if *end == End::Stopped => self.events.push(scheduled.event(Kind::Stopped, node, stop_cause)),
            // The task that runs the supervisor records a kill, because the manager may have exited by then.
            None => scheduled.start_cause = "it is restarted after a kill".to_owned(),
        }
        if let Some(cause) = failure.filter(|_| scheduled.placement.has_given_up()) {
            let cause = format!("{cause}, and a node tries at most {FAILURES_MAX} times");
            self.events.push(scheduled.event(Kind::GaveUp, node, cause));
        }
    }

    /// Lets a service that no other node can run try again, unless that would move the rest of its group.
    fn retry_as_last_resort(&mut self, group: &Group<'_>, input: &Input<'_>) {
        if input.peers.iter().any(|peer| group.is_on(*peer)) {
            return;
        }
        for key in group.members.iter().map(|service| service.key()) {
            let can_run = |peer: &Candidate<'_>| group.admits(*peer) && group.runnable_on(*peer).contains(&key);
            if let Some(scheduled) =
                self.services.get_mut(&key).filter(|scheduled| scheduled.placement.is_retry_due(input.now))
                && !input.peers.iter().any(can_run)
            {
                scheduled.placement.forget_failures();
            }
        }
    }

    /// Returns the best node, and decides whether this node keeps the group from a node of higher priority.
    fn choose(&mut self, group: &Group<'_>, input: &Input<'_>) -> Option<NodeId> {
        let best = |own: &Status| group.best(input.peers.iter().copied().chain([input.own(own)])).map(|node| node.id);
        let mut status = self.status(input);
        let chosen = best(&status);
        for entry in status.entries.values_mut() {
            entry.is_sticky = false;
        }
        let rival = best(&status).filter(|id| *id != input.id);
        // The target of a move may not have cleared its failures yet.
        let moved_at = group.last_moved().map_or(0, |service| service.moved_at);
        let may_stick = chosen == Some(input.id) && input.peers.iter().all(|peer| peer.status.revision >= moved_at);
        let delay = group.failback_delay();
        for service in &group.members {
            let Some(scheduled) = self.services.get_mut(&service.key()) else { continue };
            let known = scheduled.outranked.filter(|(id, _)| Some(*id) == rival);
            scheduled.outranked = known.or_else(|| rival.map(|id| (id, input.now)));
            let waited =
                scheduled.outranked.map_or(Duration::ZERO, |(_, at)| Duration::from_micros(input.now.since(at).0));
            scheduled.ready_at = scheduled.placement.is_ready().then(|| scheduled.ready_at.unwrap_or(input.now));
            if !scheduled.placement.has_supervisor() {
                scheduled.started_in = input.catalog.revision;
            }
            let is_starting = scheduled.placement.has_supervisor()
                && scheduled.started_in == input.catalog.revision
                && scheduled.ready_at.is_none_or(|at| input.now.since(at) < SETTLING);
            scheduled.placement.is_sticky = may_stick && (is_starting || delay.is_none_or(|delay| waited < delay));
        }
        best(&self.status(input))
    }

    fn set_goals(&mut self, group: &Group<'_>, input: &Input<'_>, goals: &mut BTreeMap<Key, Goal>) {
        let best = self.choose(group, input);
        let status = self.status(input);
        let own = input.own(&status);
        let successor = input.peers.iter().copied().find(|peer| Some(peer.id) == best);
        let is_link_down = group.members.iter().any(|service| status.entry(service.key()).is_link_down);
        // Yielding to a node that does not wait for the lock yet would prolong the outage. A node with another
        // revision may have misjudged its rank.
        let is_successor_ready = successor.is_some_and(|successor| {
            is_link_down || group.is_awaited_by(successor) && successor.status.revision == status.revision
        });
        let runnable = group.runnable_on(own);
        for service in &group.members {
            let key = service.key();
            let unready = input.catalog.prerequisites(service).find(|prerequisite| {
                let is_ready =
                    self.services.get(&prerequisite.key()).is_some_and(|scheduled| scheduled.placement.is_ready());
                !(is_ready && matches!(goals.get(&prerequisite.key()), Some(Goal::Run | Goal::Keep)))
            });
            let Some(scheduled) = self.services.get_mut(&key) else { continue };
            scheduled.watch_owner(group, best, input);
            let pause = match unready {
                Some(prerequisite) => Some(format!("service {} is not ready", prerequisite.definition.name)),
                None if scheduled.is_outdated() => Some("its settings have changed".to_owned()),
                None => scheduled.awaits_restart().then(|| "the operator has restarted it".to_owned()),
            };
            let may_keep =
                best.is_some() && !is_successor_ready && (group.admits(own) || scheduled.placement.has_supervisor());
            let goal = match (best == Some(input.id), pause) {
                (true, pause) if runnable.contains(&key) => pause.map_or(Goal::Run, Goal::Pause),
                (false, None) if runnable.contains(&key) && may_keep => Goal::Keep,
                _ => Goal::Leave(why_not_on(own, successor.map(|node| node.name), group, scheduled, input)),
            };
            goals.insert(key, goal);
        }
    }
}

impl ScheduledService {
    fn new(spec: Spec, service: &Service) -> Self {
        Self {
            spec,
            placement: Placement::default(),
            running: None,
            moved_at: service.moved_at,
            reset_at: service.reset_at,
            is_moving: false,
            outranked: None,
            ready_at: None,
            started_in: 0,
            restarted_at: 0,
            is_managed: true,
            is_managed_by_supervisor: true,
            previous: None,
            start_cause: String::new(),
            stop_cause: String::new(),
        }
    }

    /// The supervisor was started with settings that it cannot change.
    pub(crate) fn is_outdated(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.needs_restart_for(&self.spec))
    }

    /// The supervisor has not confirmed the last `unmanage` or `manage` yet.
    pub(crate) const fn awaits_supervisor(&self) -> bool {
        self.placement.has_supervisor() && self.is_managed != self.is_managed_by_supervisor
    }

    /// The supervisor was started before the operator asked for a restart.
    const fn awaits_restart(&self) -> bool {
        self.running.is_some() && self.started_in < self.restarted_at
    }

    pub(crate) fn event(&self, kind: Kind, node: &str, cause: String) -> Event {
        let previous = self.previous.as_ref().filter(|_| kind == Kind::Moved).map(|(_, name)| name.clone());
        Event::Service { service: self.spec.definition.name.clone(), kind, node: node.to_owned(), previous, cause }
    }

    /// Remembers the peer that has the service and, while this node is next, why that peer loses it.
    fn watch_owner(&mut self, group: &Group<'_>, best: Option<NodeId>, input: &Input<'_>) {
        let key = Key::of(&self.spec.definition.name);
        let own = self.placement.entry().phase;
        let has_it = |phase: Phase| phase.is_owner() || phase == Phase::Stopping;
        let owner = input.peers.iter().find(|peer| has_it(peer.status.entry(key).phase)).filter(|_| !has_it(own));
        if let Some(owner) = owner {
            self.previous = Some((owner.id, owner.name.to_owned()));
        }
        if let Some((id, name)) = self.previous.as_ref().filter(|_| self.placement.is_idle()) {
            self.start_cause = match input.peers.iter().find(|peer| peer.id == *id) {
                Some(previous) => why_not_on(*previous, Some(input.name), group, self, input),
                None => format!("node {name} has failed or left"),
            };
        }
        let has_arrived = owner.is_some_and(|owner| Some(owner.id) == best) || best == Some(input.id) && own.is_owner();
        self.is_moving &= !(has_arrived && input.peers.iter().all(|peer| peer.status.revision >= self.moved_at));
    }

    fn on_action(&mut self, action: Action, goal: Goal, input: &Input<'_>) -> Option<Event> {
        match (action, goal) {
            (Action::Start, _) => {
                self.running = Some(self.spec.clone());
                self.is_managed_by_supervisor = true;
                let kind = if self.previous.is_some() { Kind::Moved } else { Kind::Started };
                let cause = Some(std::mem::take(&mut self.start_cause)).filter(|cause| !cause.is_empty());
                let event = self.event(kind, input.name, cause.unwrap_or_else(|| "no node was running it".to_owned()));
                self.previous = None;
                return Some(event);
            }
            (Action::Stop, Goal::Pause(cause)) => {
                self.start_cause = "it was stopped for a restart".to_owned();
                self.stop_cause = cause;
            }
            (Action::Stop, Goal::Leave(cause)) => self.stop_cause = cause,
            _ => {}
        }
        None
    }
}

/// Why a service should run on no node, or why this node runs none.
fn why_unwanted(name: &str, input: &Input<'_>) -> String {
    match input.catalog.service(name) {
        None => "the operator has removed it".to_owned(),
        Some(service) if !service.enabled => "the operator has disabled it".to_owned(),
        Some(_) if input.is_draining => format!("node {} is unmounting or restarting its daemon", input.name),
        Some(_) if input.catalog.handover.contains(name) => "its settings have changed".to_owned(),
        Some(_) => "a service that it starts after is stopping".to_owned(),
    }
}

/// Why a service leaves `node` for the node called `next`.
fn why_not_on(
    node: Candidate<'_>,
    next: Option<&str>,
    group: &Group<'_>,
    scheduled: &ScheduledService,
    input: &Input<'_>,
) -> String {
    let name = node.name;
    let obstacle = group.members.iter().find_map(|service| {
        let (entry, service, is_allowed) =
            (node.status.entry(service.key()), &service.definition.name, service.definition.allows(name));
        match entry.phase {
            _ if !is_allowed => Some(format!("service {service} may not run on {name}")),
            _ if entry.is_link_down => Some(format!("the network link of service {service} is down on {name}")),
            Phase::Failed => Some(format!("service {service} has failed on {name}")),
            _ => None,
        }
    });
    match (obstacle, next) {
        _ if input.catalog.standby.contains(name) => format!("node {name} is in standby"),
        (Some(obstacle), _) => obstacle,
        _ if scheduled.is_moving => "the operator has moved it".to_owned(),
        (None, Some(next)) if node.status.is_available => format!("node {next} has a higher priority"),
        _ => format!("node {name} is unmounting or restarting its daemon"),
    }
}
