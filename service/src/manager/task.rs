//! The manager's event loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlm::NodeId;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;

use super::Context;
use super::peers::Peers;
use super::reload::Reload;
use super::resources::{Instance, Resources};
use crate::address::connections::replication::Replication;
use crate::address::link::Links;
use crate::catalog::{Catalog, Key, Service};
use crate::clock::now;
use crate::definition::Program;
use crate::event::{Event, Kind};
use crate::locks::{Beacon, ExclusiveLock, Locks};
use crate::node::View;
use crate::placement::Action;
use crate::protocol::End;
use crate::runner::{self, Controls, Observation};
use crate::scheduler::{Input, ScheduledService, Scheduler};
use crate::status::Status;
use crate::store::{LoadError, REPLY_TIMEOUT, Store};

const TICK: Duration = Duration::from_millis(250);

pub(super) enum Message {
    Loaded(Result<Catalog, LoadError>),
    HandoverAttempted,
    Polled(NodeId, Option<Status>),
    Cleaned(Vec<Program>),
    Swept(Key, Program),
    LinksChecked(Key, Links, Option<String>),
    Observed(Key, Observation),
    Ended(Key, End),
    Drain(oneshot::Sender<()>),
    Resume,
    Exit,
}

pub(super) struct Task {
    context: Arc<Context>,
    store: Store,
    messages: mpsc::UnboundedSender<Message>,
    reload: Reload,
    is_ending_handover: bool,
    /// The programs that were defined when this host was last cleaned of all others.
    cleaned: Option<Vec<Program>>,
    is_cleaning: bool,
    epoch: Option<u64>,
    /// The end of the last stall, or the start of the epoch.
    stable_since: Instant,
    /// The incarnation of this node after which the beacons are named.
    incarnation: Option<NodeId>,
    name: String,
    peers: Peers,
    scheduler: Scheduler,
    resources: BTreeMap<Key, Resources>,
    beacons: Vec<ExclusiveLock>,
    replication: Replication,
    /// The existing peers have replied and the links are checked, so this node knows where services belong.
    has_surveyed: bool,
    runs_services: bool,
    /// Set while this node is drained, with the callers that wait for that.
    drain: Option<Vec<oneshot::Sender<()>>>,
}

impl Task {
    pub(super) fn new(context: Arc<Context>, locks: Arc<Locks>, messages: mpsc::UnboundedSender<Message>) -> Self {
        Self {
            store: Store { node: Arc::clone(&context.node), locks },
            context,
            messages,
            reload: Reload::default(),
            is_ending_handover: false,
            cleaned: None,
            is_cleaning: false,
            epoch: None,
            stable_since: Instant::now(),
            incarnation: None,
            name: String::new(),
            peers: Peers::default(),
            scheduler: Scheduler::default(),
            resources: BTreeMap::new(),
            beacons: Vec::new(),
            replication: Replication::default(),
            has_surveyed: false,
            runs_services: false,
            drain: None,
        }
    }

    pub(super) async fn run(mut self, mut messages: mpsc::UnboundedReceiver<Message>) {
        while !self.context.interlock.is_closed() {
            // A node that is resuming after an eviction is not a member for a moment.
            if let Some(view) = self.context.node.view() {
                self.refresh(&view);
                self.update_placement(&view);
            }
            tokio::select! {
                message = messages.recv() => match message {
                    Some(Message::Exit) | None => break,
                    Some(message) => self.handle(message),
                },
                () = self.store.locks.changed() => {}
                () = tokio::time::sleep(TICK) => {}
            }
        }
        // Drop the locks before the channel closes, because `Manager::exit` waits only for the channel and the
        // supervisors.
        drop(self);
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Loaded(loaded) => {
                let is_new = self.reload.end(loaded.as_ref().err());
                match loaded {
                    Ok(catalog) => *self.context.catalog.lock() = Some(Arc::new(catalog)),
                    Err(error) if is_new => {
                        tracing::error!(%error, "cannot load the service definitions; keeping the previous ones");
                    }
                    Err(_) => {}
                }
            }
            Message::HandoverAttempted => self.is_ending_handover = false,
            Message::Polled(peer, status) => {
                let own = self.context.catalog.lock().as_ref().map(|catalog| catalog.revision);
                if self.peers.on_reply(peer, status).is_some_and(|revision| Some(revision) != own) {
                    self.reload.request();
                }
            }
            Message::Cleaned(programs) => (self.cleaned, self.is_cleaning) = (Some(programs), false),
            Message::Swept(key, program) => self.resources.entry(key).or_default().end_sweep(program),
            Message::LinksChecked(key, links, problem) => {
                self.resources.entry(key).or_default().end_link_check(links);
                self.set_link_problem(key, problem);
            }
            Message::Observed(key, observation) => self.on_observation(key, observation),
            Message::Ended(key, end) => self.on_end(key, end),
            Message::Drain(waiter) => self.drain.get_or_insert_default().push(waiter),
            Message::Resume => self.drain = None,
            Message::Exit => {}
        }
    }

    fn on_observation(&mut self, key: Key, observation: Observation) {
        let Some(scheduled) = self.scheduler.services.get_mut(&key) else { return };
        match observation {
            Observation::Healthy { check } => {
                scheduled.placement.is_unverified &= check != scheduled.spec.definition.check;
                scheduled.placement.set_healthy(true);
            }
            Observation::Unready => scheduled.placement.set_unready(),
            Observation::Failing => {
                scheduled.placement.is_unverified = false;
                scheduled.placement.set_healthy(false);
            }
            Observation::Managed(is_managed) => scheduled.is_managed_by_supervisor = is_managed,
        }
    }

    fn set_link_problem(&mut self, key: Key, problem: Option<String>) {
        let Some(scheduled) = self.scheduler.services.get_mut(&key) else { return };
        if std::mem::replace(&mut scheduled.placement.is_link_down, problem.is_some()) != problem.is_some() {
            let service = &scheduled.spec.definition.name;
            match problem {
                Some(problem) => tracing::warn!(service, problem, "this node cannot serve a floating address"),
                None => tracing::info!(service, "this node can serve the floating addresses again"),
            }
        }
    }

    fn on_end(&mut self, key: Key, end: End) {
        self.resources.entry(key).or_default().instance = None;
        self.scheduler.on_end(key, &end, &self.name, now());
        if let (End::Failed(cause, detail), Some(scheduled)) = (end, self.scheduler.services.get(&key)) {
            let service = &scheduled.spec.definition.name;
            tracing::warn!(service, %cause, %detail, "service failed");
            self.context.failures.lock().insert(key, detail);
            if scheduled.placement.has_given_up() {
                tracing::error!(
                    service,
                    "service gave up on this node; fix the cause, then run 'lunfs service enable'"
                );
            }
        }
        self.record_events();
    }

    fn record_events(&mut self) {
        for event in self.scheduler.events.drain(..) {
            if !matches!(event, Event::Service { kind: Kind::Failed | Kind::GaveUp, .. }) {
                tracing::info!("{event}");
            }
            self.context.node.record(&event);
        }
    }

    /// Starts the reads that bring the catalog and the peers' status up to date.
    fn refresh(&mut self, view: &View) {
        let locks = Arc::clone(&self.store.locks);
        self.replication.refresh(view, &locks);
        let notices = locks.take_notices();
        self.name.clone_from(&view.own.name);
        self.peers.set_members(&view.peers);
        for peer in notices.changed_peers {
            self.peers.invalidate(peer);
        }
        if view.is_stalled || self.epoch != Some(view.epoch) {
            self.stable_since = Instant::now();
        }
        for peer in self.peers.begin_polls(self.stable_since.elapsed()) {
            let reply = locks.glimpse(peer, Beacon::Status);
            self.spawn(async move { Message::Polled(peer, reply.await) });
        }
        // A node may have died between changing the catalog and announcing the change.
        if self.epoch.replace(view.epoch) != Some(view.epoch) || notices.catalog_changed {
            self.reload.request();
        }
        if self.incarnation.replace(view.own.id) != Some(view.own.id) {
            self.beacons = Beacon::ALL.map(|beacon| locks.request_beacon(view.own.id, beacon)).into();
        }
        for resources in self.resources.values_mut() {
            resources.notice_grant(&mut self.reload);
        }
        // Read only once the beacons are granted: a change between the first read and their grant would go unnoticed.
        if self.beacons.iter().all(ExclusiveLock::is_granted) && self.reload.begin() {
            let store = self.store.clone();
            self.spawn(async move { Message::Loaded(store.load().await) });
        }
    }

    /// Carries out the scheduler's decisions, and publishes the result.
    fn update_placement(&mut self, view: &View) {
        if let Some(catalog) = self.context.catalog() {
            self.follow(&catalog);
            let status = self.schedule(&catalog, view);
            self.record_events();
            if self.store.locks.publish(status) {
                for peer in &view.peers {
                    drop(self.store.locks.glimpse(peer.id, Beacon::PeerChanged));
                }
            }
        }
        let runs_services = self.scheduler.services.values().any(|scheduled| !scheduled.placement.is_idle());
        if std::mem::replace(&mut self.runs_services, runs_services) != runs_services {
            self.context.node.set_runs_services(runs_services);
        }
        if let Some(waiters) = self.drain.as_mut().filter(|_| !runs_services) {
            waiters.clear();
        }
    }

    /// Passes the catalog on to the scheduler and the supervisors, and starts the checks of this host that are due.
    fn follow(&mut self, catalog: &Catalog) {
        self.scheduler.follow(catalog);
        self.resources.retain(|key, resources| self.scheduler.services.contains_key(key) || !resources.is_quiet());
        self.context.failures.lock().retain(|key, _| self.scheduler.services.contains_key(key));
        self.clean_host();
        let mut knows_links = true;
        for key in catalog.services.iter().map(Service::key) {
            let resources = self.resources.entry(key).or_default();
            let scheduled = self.scheduler.services.get_mut(&key);
            if let Some((instance, scheduled)) = resources.instance.as_ref().zip(scheduled.as_deref())
                && *instance.is_managed.borrow() != scheduled.is_managed
            {
                instance.is_managed.send_replace(scheduled.is_managed);
            }
            if let Some((instance, scheduled)) = resources.instance.as_ref().zip(scheduled)
                && !scheduled.is_outdated()
                && *instance.spec.borrow() != scheduled.spec
            {
                let old = instance.spec.send_replace(scheduled.spec.clone());
                let check = &scheduled.spec.definition.check;
                if old.definition.check != *check {
                    scheduled.placement.is_unverified = check.is_some();
                }
            }
            self.sweep(key, catalog);
            knows_links &= self.check_links(key, catalog);
        }
        self.has_surveyed |= self.peers.are_known() && knows_links && self.cleaned.is_some();
        if !catalog.handover.is_empty() && !std::mem::replace(&mut self.is_ending_handover, true) {
            self.attempt_handover();
        }
    }

    /// Stops the unit of a service if it is active on this host without a supervisor.
    fn sweep(&mut self, key: Key, catalog: &Catalog) {
        let Some(resources) = self.resources.get_mut(&key) else { return };
        let Some(ScheduledService { spec, .. }) = self.scheduler.services.get(&key) else { return };
        // During a handover, the unit may still belong to another service.
        let may_sweep = !catalog.handover.contains(&spec.definition.name) && !self.is_cleaning;
        if may_sweep && resources.begin_sweep(&spec.definition.program) {
            let context = Arc::clone(&self.context);
            let spec = spec.clone();
            let messages = self.messages.clone();
            spawn_blocking(move || {
                runner::stop_stray_unit(&context, &spec);
                messages.send(Message::Swept(key, spec.definition.program)).ok();
            });
        }
    }

    /// Starts a check of the links of a service if one is due, and returns whether their state is known.
    fn check_links(&mut self, key: Key, catalog: &Catalog) -> bool {
        let Some((resources, scheduled)) = self.resources.get_mut(&key).zip(self.scheduler.services.get(&key)) else {
            return true;
        };
        let addresses = scheduled.spec.definition.addresses.clone();
        if addresses.is_empty() || !scheduled.spec.definition.allows(&self.name) {
            self.set_link_problem(key, None);
            return true;
        }
        if let Some(mut links) = resources.begin_link_check() {
            links.on_link.clone_from(&catalog.on_link);
            let messages = self.messages.clone();
            let is_owner = scheduled.placement.entry().phase.is_owner();
            spawn_blocking(move || {
                let problem = links.problem(&addresses, is_owner);
                messages.send(Message::LinksChecked(key, links, problem)).ok();
            });
        }
        resources.has_checked_links
    }

    /// Removes the processes and drop-ins that former services have left on this host, once no instance and no sweep of
    /// them is in progress.
    fn clean_host(&mut self) {
        let services = || self.scheduler.services.values();
        let programs: Vec<Program> = services().map(|scheduled| scheduled.spec.definition.program.clone()).collect();
        let is_busy = self.is_cleaning
            || services().any(ScheduledService::is_outdated)
            || self.resources.values().any(|resources| resources.is_sweeping);
        if is_busy || self.cleaned.as_ref() == Some(&programs) {
            return;
        }
        self.is_cleaning = true;
        let specs: Vec<_> = services().map(|scheduled| scheduled.spec.clone()).collect();
        let context = Arc::clone(&self.context);
        let messages = self.messages.clone();
        spawn_blocking(move || {
            runner::clean_host(&context, &specs);
            messages.send(Message::Cleaned(programs)).ok();
        });
    }

    fn attempt_handover(&self) {
        let store = self.store.clone();
        self.spawn(async move {
            match store.end_handover().await {
                // This node may have missed the notification.
                Ok(true) => store.locks.notify_catalog_changed(),
                Ok(false) => {}
                Err(error) => tracing::debug!(error, "cannot end the handover between services"),
            }
            drop(store);
            tokio::time::sleep(REPLY_TIMEOUT).await;
            Message::HandoverAttempted
        });
    }

    /// Returns the status to publish.
    fn schedule(&mut self, catalog: &Catalog, view: &View) -> Status {
        let all_peers = std::mem::take(&mut self.peers);
        let peers = all_peers.candidates();
        let may_start = |key: &Key, resources: &Resources| {
            let service = catalog.services.iter().find(|service| service.key() == *key);
            service.is_some_and(|service| resources.may_start(service, &self.reload, &peers))
        };
        let startable = self.resources.iter().filter(|(key, it)| may_start(key, it)).map(|(key, _)| *key).collect();
        let mut input = Input {
            catalog,
            id: view.own.id,
            name: &view.own.name,
            is_available: view.has_lease && self.has_surveyed && *self.context.deadline.borrow() > now(),
            is_draining: self.drain.is_some(),
            peers: &peers,
            startable,
            now: now(),
        };
        while let Some((key, action)) = self.scheduler.step(&input) {
            input.startable.retain(|startable| *startable != key);
            self.perform(key, action);
        }
        if self.scheduler.could_move_to(&view.successors, &input) {
            self.context.node.resign();
        }
        let mut status = self.scheduler.status(&input);
        // See `Resources::may_start`.
        status.entries.retain(|key, entry| {
            let known = self.resources.get(key).zip(self.scheduler.services.get(key));
            entry.phase.is_owner()
                || known.is_some_and(|(it, scheduled)| it.is_swept(&scheduled.spec.definition.program))
        });
        // `unmanage` and `manage` return when all nodes publish their revision, and must not precede the supervisor.
        if self.scheduler.services.values().any(ScheduledService::awaits_supervisor)
            && let Some(published) = self.store.locks.published()
        {
            status.revision = published.revision;
        }
        self.peers = all_peers;
        status
    }

    fn perform(&mut self, key: Key, action: Action) {
        let Some(resources) = self.resources.get_mut(&key) else { return };
        let Some(scheduled) = self.scheduler.services.get(&key) else { return };
        match action {
            Action::Request => resources.lock = Some(Arc::new(self.store.locks.request_service_lock(key))),
            Action::Release => resources.release(),
            Action::Stop => {
                if let Some(instance) = &mut resources.instance {
                    instance.stop = None;
                }
            }
            Action::Start => {
                let (stop, stopped) = oneshot::channel();
                let (spec, edits) = watch::channel(scheduled.spec.clone());
                let (is_managed, modes) = watch::channel(true);
                resources.instance = Some(Instance { spec, is_managed, stop: Some(stop) });
                let controls = Controls { spec: edits, is_managed: modes, stop: stopped };
                let messages = self.messages.clone();
                let lock = resources.lock.clone();
                let observe = move |observation| _ = messages.send(Message::Observed(key, observation));
                let run = runner::run(Arc::clone(&self.context), self.name.clone(), controls, observe);
                let run =
                    Arc::clone(&self.replication.connections).track(scheduled.spec.definition.addresses.clone(), run);
                let cause =
                    "it was killed, because its supervision had lapsed or the node could have been evicted".to_owned();
                let killed = scheduled.event(Kind::Stopped, &self.name, cause);
                let node = Arc::clone(&self.context.node);
                // The daemon saves its last events once the interlock is idle.
                let permit = self.context.interlock.permit();
                self.spawn(async move {
                    let end = run.await;
                    // The kill is recorded here and not in `on_end`, because after an eviction the manager has already
                    // exited.
                    if end == End::Killed {
                        tracing::warn!("{killed}");
                        node.record(&killed);
                    }
                    drop((permit, lock, node));
                    Message::Ended(key, end)
                });
            }
        }
    }

    fn spawn(&self, work: impl Future<Output = Message> + Send + 'static) {
        let messages = self.messages.clone();
        tokio::spawn(async move { messages.send(work.await).ok() });
    }
}
