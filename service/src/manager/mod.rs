//! The service manager of a node: one task that feeds the placement of each service and carries out its actions.

mod peers;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::id::Tick;
use dlm::NodeId;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use self::peers::Peers;
use crate::catalog::{Catalog, Key};
use crate::clock::now;
use crate::definition::{Definition, Program};
use crate::locks::{Beacon, Claim, Locks};
use crate::node::{Node, View};
use crate::placement::{Action, Placement, Situation};
use crate::protocol::End;
use crate::status::{Phase, Status};
use crate::{Interlock, admin, runner};

const TICK: Duration = Duration::from_millis(250);
/// The interval between attempts to read a catalog that is unreadable.
const RELOAD_RETRY: Duration = Duration::from_secs(30);

/// How this node runs services.
#[derive(Debug)]
pub struct Settings {
    /// The mount point.
    pub mount: PathBuf,
    /// The arguments that make this executable call [`run`](crate::supervisor::run).
    pub supervisor: Vec<String>,
    /// The arguments that make it call [`launch`](crate::supervisor::launch) with the words that follow them.
    pub launcher: Vec<String>,
    /// A locked file. Each supervisor keeps it open until its service is gone.
    pub exit_lock: File,
    /// Whether supervisors inherit standard error.
    pub logs_to_stderr: bool,
}

/// Shared by the manager and its runners.
pub(crate) struct Context {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) settings: Settings,
    pub(crate) interlock: Interlock,
    pub(crate) deadline: watch::Receiver<Tick>,
    /// The details of the last failure of each service on this node.
    failures: Mutex<BTreeMap<Key, String>>,
    /// The last valid catalog.
    catalog: Mutex<Option<Arc<Catalog>>>,
}

enum Event {
    Loaded(Result<Catalog, admin::LoadError>),
    Polled(NodeId, Option<Status>),
    Swept(Key),
    Ready(Key),
    Ended(Key, End),
    Drain(oneshot::Sender<()>),
    Resume,
    Exit,
}

/// A handle to the service manager of this node.
#[derive(Clone)]
pub struct Manager {
    context: Arc<Context>,
    events: mpsc::UnboundedSender<Event>,
}

impl Manager {
    /// Starts the manager on the current runtime. Services are killed at `deadline`, which must precede the earliest
    /// time at which another node could be granted this node's locks.
    pub fn start(
        node: Arc<dyn Node>,
        locks: Arc<Locks>,
        interlock: Interlock,
        deadline: watch::Receiver<Tick>,
        settings: Settings,
    ) -> Self {
        let (failures, catalog) = Default::default();
        let context = Arc::new(Context { node, settings, interlock, deadline, failures, catalog });
        let (events, receiver) = mpsc::unbounded_channel();
        let task = Task {
            context: Arc::clone(&context),
            locks,
            events: events.clone(),
            reload_at: None,
            is_loading: false,
            epoch: None,
            stable_since: Instant::now(),
            incarnation: None,
            peers: Peers::default(),
            slots: BTreeMap::new(),
            beacons: Vec::new(),
            has_surveyed: false,
            runs_services: false,
            drain: None,
        };
        tokio::spawn(task.run(receiver));
        Self { context, events }
    }

    /// Stops all services on this node gracefully, and accepts none until [`Self::resume`].
    pub async fn drain(&self) {
        let (sender, drained) = oneshot::channel();
        self.events.send(Event::Drain(sender)).ok();
        drained.await.ok();
    }

    /// Accepts services again.
    pub fn resume(&self) {
        self.events.send(Event::Resume).ok();
    }

    /// Ends the manager, and returns when its services are gone and its locks are released.
    pub async fn exit(&self) {
        self.events.send(Event::Exit).ok();
        self.events.closed().await;
        self.context.interlock.idle().await;
    }

    pub(crate) fn catalog(&self) -> Option<Catalog> {
        self.context.catalog.lock().as_deref().cloned()
    }

    pub(crate) fn last_failure(&self, key: Key) -> Option<String> {
        self.context.failures.lock().get(&key).cloned()
    }
}

/// One service on this node.
struct Slot {
    definition: Definition,
    placement: Placement,
    /// Shared with the runner, so the lock outlives the supervisor whatever happens to the manager.
    claim: Option<Arc<Claim>>,
    /// Dropping it stops the service.
    stop: Option<oneshot::Sender<()>>,
    /// A unit that was already active is being stopped.
    is_sweeping: bool,
}

struct Task {
    context: Arc<Context>,
    locks: Arc<Locks>,
    events: mpsc::UnboundedSender<Event>,
    reload_at: Option<Instant>,
    is_loading: bool,
    epoch: Option<u64>,
    /// The end of the last stall, or the start of the epoch.
    stable_since: Instant,
    /// The identity after which the beacons are named.
    incarnation: Option<NodeId>,
    peers: Peers,
    slots: BTreeMap<Key, Slot>,
    beacons: Vec<Claim>,
    /// The peers that were there first have replied, so this node knows the current owners.
    has_surveyed: bool,
    runs_services: bool,
    /// Set while this node is drained, with the callers that wait for that.
    drain: Option<Vec<oneshot::Sender<()>>>,
}

impl Task {
    async fn run(mut self, mut events: mpsc::UnboundedReceiver<Event>) {
        while !self.context.interlock.is_closed() {
            // A node that is resuming after an eviction is not a member for a moment.
            if let Some(view) = self.context.node.view() {
                self.refresh(&view);
                self.place(&view);
            }
            tokio::select! {
                event = events.recv() => match event {
                    Some(Event::Exit) | None => break,
                    Some(event) => self.handle(event),
                },
                () = self.locks.changed() => {}
                () = tokio::time::sleep(TICK) => {}
            }
        }
        // Before the channel closes, which `exit` waits for.
        drop(self);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Loaded(Ok(catalog)) => {
                (*self.context.catalog.lock(), self.is_loading) = (Some(Arc::new(catalog)), false)
            }
            Event::Loaded(Err(error)) => {
                tracing::error!(%error, "cannot load the service definitions; keeping the previous ones");
                self.is_loading = false;
                self.reload_at.get_or_insert_with(|| Instant::now() + RELOAD_RETRY);
            }
            Event::Polled(peer, status) => {
                let own = self.context.catalog.lock().as_ref().map(|catalog| catalog.revision);
                if self.peers.on_reply(peer, status).is_some_and(|revision| Some(revision) != own) {
                    self.reload_at = Some(Instant::now());
                }
            }
            Event::Swept(key) => self.slots.get_mut(&key).into_iter().for_each(|slot| slot.is_sweeping = false),
            Event::Ready(key) => self.slots.get_mut(&key).into_iter().for_each(|slot| slot.placement.on_ready()),
            Event::Ended(key, end) => self.on_end(key, end),
            Event::Drain(waiter) => self.drain.get_or_insert_default().push(waiter),
            Event::Resume => self.drain = None,
            Event::Exit => {}
        }
    }

    fn on_end(&mut self, key: Key, end: End) {
        let Some(slot) = self.slots.get_mut(&key) else { return };
        let service = &slot.definition.name;
        let failure = match end {
            End::Stopped => {
                tracing::info!(service, "service stopped");
                None
            }
            End::Killed => None,
            End::Failed(cause, detail) => {
                tracing::warn!(service, %cause, %detail, "service failed");
                self.context.failures.lock().insert(key, detail);
                Some(cause)
            }
        };
        slot.placement.on_end(failure, now());
        if slot.placement.entry().phase == Phase::Failed {
            tracing::error!(service, "service gave up on this node; fix the cause, then run 'lunfs service enable'");
        }
    }

    /// Starts the reads that bring the catalog and the peers' status up to date.
    fn refresh(&mut self, view: &View) {
        let notices = self.locks.take_notices();
        self.peers.set_members(&view.peers);
        notices.changed_peers.into_iter().for_each(|peer| self.peers.invalidate(peer));
        if view.is_stalled || self.epoch != Some(view.epoch) {
            self.stable_since = Instant::now();
        }
        for peer in self.peers.begin_polls(self.stable_since.elapsed()) {
            let reply = self.locks.glimpse(peer, Beacon::Status);
            self.spawn(async move { Event::Polled(peer, reply.await) });
        }
        // A node may have died between changing the catalog and announcing the change.
        if self.epoch.replace(view.epoch) != Some(view.epoch) || notices.catalog_changed {
            self.reload_at = Some(Instant::now());
        }
        if self.incarnation.replace(view.own.id) != Some(view.own.id) {
            self.beacons = Beacon::ALL.map(|beacon| self.locks.claim_beacon(view.own.id, beacon)).into();
        }
        // A change between the first read and the grant of the beacons would go unnoticed.
        let may_load = !self.is_loading && self.beacons.iter().all(Claim::is_granted);
        if self.reload_at.take_if(|at| may_load && *at <= Instant::now()).is_some() {
            self.is_loading = true;
            let node = Arc::clone(&self.context.node);
            self.spawn(async move { Event::Loaded(admin::load(&*node).await) });
        }
        self.has_surveyed |= self.peers.are_known();
    }

    /// Steps the placement of each service, and publishes the result.
    fn place(&mut self, view: &View) {
        let catalog = self.context.catalog.lock().clone();
        if let Some(catalog) = catalog {
            let is_available = view.has_lease && self.drain.is_none() && *self.context.deadline.borrow() > now();
            self.update_slots(&catalog, view);
            let mut slots = std::mem::take(&mut self.slots);
            let mut status = Status { is_available, revision: catalog.revision, entries: BTreeMap::new() };
            for (key, slot) in &mut slots {
                let service = catalog.services.iter().find(|service| service.definition == slot.definition);
                let peers = self.peers.candidates(*key);
                while let Some(action) = slot.placement.step(&Situation {
                    service: service.filter(|_| self.drain.is_none()),
                    id: view.own.id,
                    name: &view.own.name,
                    is_available: is_available && self.has_surveyed && !slot.is_sweeping,
                    peers: &peers,
                    is_granted: slot.claim.as_ref().is_some_and(|claim| claim.is_granted()),
                    now: now(),
                }) {
                    self.perform(action, *key, slot, view);
                }
                status.entries.extend(service.map(|_| (*key, slot.placement.entry())));
            }
            self.slots = slots;
            if self.locks.publish(status) {
                view.peers.iter().for_each(|peer| drop(self.locks.glimpse(peer.id, Beacon::PeerChanged)));
            }
        }
        let runs_services = self.slots.values().any(|slot| !slot.placement.is_idle());
        if std::mem::replace(&mut self.runs_services, runs_services) != runs_services {
            self.context.node.set_runs_services(runs_services);
        }
        if let Some(waiters) = self.drain.as_mut().filter(|_| !runs_services) {
            waiters.clear();
        }
    }

    /// Drops the slots of removed services once they are idle, and creates those of new services.
    fn update_slots(&mut self, catalog: &Catalog, view: &View) {
        let is_defined = |slot: &Slot| catalog.services.iter().any(|service| service.definition == slot.definition);
        self.slots.retain(|_, slot| is_defined(slot) || !slot.placement.is_idle() || slot.is_sweeping);
        self.context.failures.lock().retain(|key, _| self.slots.contains_key(key));
        for service in &catalog.services {
            let (key, definition) = (service.key(), &service.definition);
            if self.slots.contains_key(&key) {
                continue;
            }
            let is_sweeping = matches!(definition.program, Program::Unit(_)) && definition.allows(&view.own.name);
            if is_sweeping {
                let (context, definition) = (Arc::clone(&self.context), definition.clone());
                let swept = tokio::task::spawn_blocking(move || runner::stop_stray_unit(&context, &definition));
                self.spawn(swept.map(move |_| Event::Swept(key)));
            }
            let (definition, placement) = (definition.clone(), Placement::default());
            self.slots.insert(key, Slot { definition, placement, claim: None, stop: None, is_sweeping });
        }
    }

    fn perform(&self, action: Action, key: Key, slot: &mut Slot, view: &View) {
        match action {
            Action::Request => slot.claim = Some(Arc::new(self.locks.claim_service(key))),
            Action::Release => slot.claim = None,
            Action::Stop => slot.stop = None,
            Action::Start => {
                tracing::info!(service = slot.definition.name, "starting the service");
                let (stop, stopped) = oneshot::channel();
                slot.stop = Some(stop);
                let (events, claim) = (self.events.clone(), slot.claim.clone());
                let on_ready = move || _ = events.send(Event::Ready(key));
                let (context, definition) = (Arc::clone(&self.context), slot.definition.clone());
                let run = runner::run(context, definition, view.own.name.clone(), stopped, on_ready);
                let service = slot.definition.name.clone();
                self.spawn(async move {
                    let end = run.await;
                    // Not in `on_end`: after an eviction, the manager has exited by now.
                    if end == End::Killed {
                        tracing::warn!(service, "service killed because this node could have been evicted");
                    }
                    drop(claim);
                    Event::Ended(key, end)
                });
            }
        }
    }

    fn spawn(&self, work: impl Future<Output = Event> + Send + 'static) {
        let events = self.events.clone();
        tokio::spawn(async move { events.send(work.await).ok() });
    }
}
