//! This machine as a node of its cluster: [`Node`] with a disk, a clock, a network and fencing methods around it.
//!
//! ```text
//!   beats, claims, registers ──▶ cluster area of the disk        (tasks of the runtime)
//!   hints ─────────────────────▶ UDP ┐ one port
//!   messages of members ───────▶ TCP ┘ (`transport`)
//!   fencing, watchdog ─────────▶ Fencer
//!   answers, news ─────────────▶ Client, in order
//! ```
//!
//! Laws
//! * What the node asks for is done in the order in which it asks. Nothing waits while the node is locked.
//! * A request to the disk is answered when it is over, however long that takes, and never given up.

mod backlog;
pub(crate) mod hints;
mod keys;
pub(crate) mod marks;
mod neighbours;
mod news;
mod serve;
mod stall;
mod streams;

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cluster::area::Area;
use cluster::area::keys::Keys;
use cluster::area::person::{Fences, Person, Protocols};
use cluster::engine::Engine;
use cluster::engine::io as membership;
use cluster::engine::stall::StallInput;
use cluster::id::{Span, Tick};
use dlm::wire::Payload;
use dlm::{GlimpseId, LockId, Misuse};
use futures_util::future::AbortHandle;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::Host;
use super::platform::{Clock, Duty, Fencer, Finding, Network, Platform};
use crate::engine::Node;
use crate::engine::io::{Input, Output};
use hints::Hints;
use keys::Keyring;
use neighbours::Neighbours;
use news::Queue;
use streams::Streams;

/// What a member is told once.
#[derive(Debug)]
pub struct Settings {
    /// Where the nodes of the volume meet.
    pub area: Area,
    /// This node's name, for people.
    pub name: String,
    /// The port to listen on, for TCP and UDP; 0: the first free one of the default ports.
    pub port: u16,
    /// Under which others reach this machine.
    pub addresses: Vec<IpAddr>,
    /// It wants the volume for itself.
    pub is_sole: bool,
}

/// Who uses a member.
pub trait Client: Send + Sync + 'static {
    /// Something has happened that is not the member's own affair: answers about locks, changes of the membership, journals to be
    /// recovered. In order, one at a time; may call the member, and must not block.
    fn hear(&self, member: &Member, news: Output);

    /// A read or a write of the cluster area has failed. May call the member, and must not block.
    #[doc(hidden)]
    fn on_area_failure(&self, _member: &Member) {}

    /// The mount or command that this node serves.
    #[doc(hidden)]
    fn host(&self) -> Option<&dyn Host> {
        None
    }

    /// The services that must be gone before this node reports `Drained` or `Leave`, which release its locks at once.
    fn services(&self) -> Option<&service::Interlock> {
        None
    }
}

/// A node of a cluster; a handle that can be cloned. It stays a member until it has left, also without a handle.
#[derive(Clone)]
pub struct Member(Arc<Shared>);

/// A handle for the parts of a member's client, which the member owns.
pub struct WeakMember(Weak<Shared>);

impl WeakMember {
    /// `None` once the node has left and its last handle is gone.
    #[must_use]
    pub fn upgrade(&self) -> Option<Member> {
        self.0.upgrade().map(Member)
    }
}

struct Shared {
    area: Area,
    clock: Arc<dyn Clock>,
    network: Arc<dyn Network>,
    fencer: Arc<dyn Fencer>,
    client: Arc<dyn Client>,
    /// The next deadline may be another one.
    deadline: Notify,
    /// The membership has notices.
    notices: Notify,
    /// The disk may have newer keys.
    keys_outdated: Notify,
    /// More than a little waits to be sent.
    is_behind: watch::Receiver<bool>,
    service_deadline: watch::Sender<Tick>,
    state: Mutex<State>,
}

struct State {
    node: Node,
    streams: Streams,
    neighbours: Neighbours,
    hints: Hints,
    keys: Keyring,
    queue: Queue,
    /// The last lock that was asked for.
    lock_last: u64,
    /// When [`keep_time`] looks again.
    alarm: Option<Tick>,
    /// The last end of a lease that was said.
    gate_until: Tick,
    /// The client's gate is closed, and nothing of it is on its way.
    is_quiet: bool,
    /// It will not be opened again.
    is_leaving: bool,
    /// Writes of registers that are on their way, or may land late.
    register_writes: u32,
    /// The membership is over.
    is_over: bool,
}

impl State {
    /// Without a lease, and with nothing on its way, there is nothing that the watchdog has to guard.
    fn rest(&mut self) {
        if self.is_quiet && self.register_writes == 0 && !self.node.membership().has_lease() {
            self.is_quiet = false;
            self.queue.first_do(Duty::DisarmWatchdog);
        }
    }
}

/// An address in the form in which it is stored on the disk: always IPv6.
pub(crate) fn published(address: IpAddr, port: u16) -> SocketAddrV6 {
    let ip = match address {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    SocketAddrV6::new(ip, port, 0, 0)
}

/// An address that a node has published, as one to connect to.
pub(crate) fn address(published: &SocketAddrV6) -> SocketAddr {
    SocketAddr::new(published.ip().to_canonical(), published.port())
}

impl Member {
    /// Begins to join. `client` gets `Joined`, or the reason for a delay.
    pub(crate) fn start(settings: Settings, platform: Platform, client: Arc<dyn Client>) -> Self {
        let Platform { clock, network, fencer, seed } = platform;
        let header = settings.area.header();
        let config = membership::Config {
            seal: header.seal.clone(),
            layout: header.layout,
            lease: header.lease,
            person: Person {
                name: settings.name,
                addresses: settings.addresses.iter().map(|address| published(*address, network.port())).collect(),
                host: fencer.host(),
                // What there is is looked at when the node registers.
                fences: Fences::default(),
                watchdog: Span(0),
                is_sole: settings.is_sole,
                protocols: Protocols { oldest: *dlm::wire::VERSIONS.start(), newest: *dlm::wire::VERSIONS.end() },
            },
            seed,
            has_agent: false,
            trusts_silence: fencer.trusts_silence(),
            unix_at_zero: clock.unix_at_zero(),
        };
        let (streams, keys) = (Streams::default(), Keyring::new(Keys::default(), &header.seal));
        let shared = Arc::new(Shared {
            area: settings.area,
            client,
            deadline: Notify::new(),
            notices: Notify::new(),
            keys_outdated: Notify::new(),
            is_behind: streams.backlog.is_long(),
            service_deadline: watch::Sender::new(Tick(0)),
            state: Mutex::new(State {
                node: Node::new(config, clock.now()),
                streams,
                neighbours: Neighbours::default(),
                hints: Hints::default(),
                keys,
                queue: Queue::default(),
                lock_last: 0,
                alarm: None,
                gate_until: Tick(0),
                is_quiet: false,
                is_leaving: false,
                register_writes: 0,
                is_over: false,
            }),
            clock,
            network,
            fencer,
        });
        let member = Self(shared);
        member.0.state.lock().node.enable_steady_reads();
        let inherited = member.0.client.host().and_then(Host::durable).map(|durable| durable.heartbeat);
        member.0.state.lock().node.verify_continuity(inherited, member.is_writer());
        member.tell_stall(StallInput::Enable);
        let receiver = member.clock().spawn_abortable(hints::receive(member.clone()));
        member.clock().spawn(keep_time(member.clone(), receiver));
        member
    }

    /// A handle that does not keep the member in memory.
    #[must_use]
    pub fn downgrade(&self) -> WeakMember {
        WeakMember(Arc::downgrade(&self.0))
    }

    fn is_writer(&self) -> bool {
        self.0.client.host().is_some_and(Host::is_writable)
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.0.clock
    }

    pub(crate) fn now(&self) -> Tick {
        self.0.clock.now()
    }

    pub(crate) fn fencer(&self) -> Arc<dyn Fencer> {
        Arc::clone(&self.0.fencer)
    }

    /// Whether the node has left.
    pub(crate) fn is_over(&self) -> bool {
        self.0.state.lock().is_over
    }

    /// How long a write that has failed may still reach the disk.
    pub(crate) fn drain_time(&self) -> Duration {
        Duration::from_millis(self.look(|node| node.membership().epoch().lease).times().drain().as_ms())
    }

    /// Passes an event of the fencer to the client.
    pub(crate) fn report(&self, event: Output) {
        self.with(|state| state.queue.tell(event));
    }

    /// If the node has a lease, calls `prepare` and handles `input` in one step. Returns whether it had.
    pub(crate) fn tell_stall_if_leased(&self, input: StallInput, prepare: impl FnOnce()) -> bool {
        self.with(|state| {
            let has_lease = state.node.membership().has_lease();
            if has_lease {
                prepare();
                state.node.handle_stall(input, self.now());
            }
            has_lease
        })
    }

    /// Ready when no more than a little waits to be sent to others.
    pub async fn room(&self) {
        // An error would say that there is nobody any more who sends.
        self.0.is_behind.clone().wait_for(|is_behind| !is_behind).await.ok();
    }

    /// What somebody here wants of a lock that there is; see [`Node::lock`]. The client may hear of it before this returns.
    ///
    /// # Errors
    /// [`Misuse`].
    pub fn lock(&self, input: dlm::Input) -> Result<(), Misuse> {
        self.with(|state| state.node.lock(input))
    }

    pub(crate) fn lock_with_payload(&self, input: dlm::Input, payload: Option<Payload>) -> Result<(), Misuse> {
        self.with(|state| state.node.lock_with_payload(input, payload))
    }

    pub(crate) fn take_payload(&self, lock: LockId) -> Option<Payload> {
        self.0.state.lock().node.take_payload(lock)
    }

    /// Asks for a new lock, with an identifier that is higher than all before. `ask` notes it and makes the request; it must not call
    /// the member. The client may hear of it before this returns.
    ///
    /// # Errors
    /// [`Misuse`].
    pub fn new_lock(&self, ask: impl FnOnce(LockId) -> dlm::Input) -> Result<(), Misuse> {
        self.with(|state| {
            state.lock_last += 1;
            let input = ask(LockId(state.lock_last));
            state.node.lock(input)
        })
    }

    /// Asks for the value of a resource, as [`Member::new_lock`] for a lock.
    ///
    /// # Errors
    /// [`Misuse`].
    pub fn new_glimpse(&self, ask: impl FnOnce(GlimpseId) -> dlm::Input) -> Result<(), Misuse> {
        self.new_lock(|LockId(number)| ask(GlimpseId(number)))
    }

    /// What a client or an administrator has to say; see [`Input`].
    pub fn tell(&self, input: Input) {
        if matches!(input, Input::Membership(membership::Input::Leave { .. } | membership::Input::Drained))
            && let Some(services) = self.0.client.services().filter(|services| !services.close()).cloned()
        {
            let member = self.clone();
            self.clock().spawn(async move {
                services.idle().await;
                member.tell(input);
            });
            return;
        }
        self.with(|state| {
            // Both are said when nothing of the client is on its way.
            state.is_leaving |= matches!(input, Input::Membership(membership::Input::Leave { .. }));
            state.is_quiet |= state.is_leaving || matches!(input, Input::Membership(membership::Input::Drained));
            state.node.handle(input, self.now());
            self.follow_stall(state);
        });
    }

    /// To be said after `Frozen`, when every write of the client was answered, and [`drain`](cluster::times::Times::drain) has passed
    /// since one was answered with an error: then a hardware watchdog is disarmed. Whoever never says it has the machine reset if the
    /// lease is not renewed soon. `until`: of the last `LeaseUntil` that the client had heard; a newer one makes this void.
    pub fn rest(&self, until: Tick) {
        self.with(|state| state.is_quiet |= state.gate_until == until);
    }

    /// What was found out about each method of fencing, for status.
    #[must_use]
    pub fn fencing(&self) -> Vec<Finding> {
        self.0.fencer.findings()
    }

    /// This machine has just started, and others may be about to: for how long they are to be waited for.
    #[must_use]
    pub fn others_come_within(&self) -> Option<Duration> {
        self.0.fencer.boot_grace()
    }

    /// See [`Engine::announce`].
    pub(crate) fn announce_fences(&self, fences: Fences, is_set: bool) {
        self.0.state.lock().node.announce(fences, is_set);
    }

    /// Tells the event log which journal was replayed for `victim`.
    pub(crate) fn note_journal(&self, victim: cluster::id::NodeId, journal: u32) {
        self.0.state.lock().node.note_journal(victim, journal);
    }

    /// Adds an event about this node to the event log.
    pub(crate) fn log_event(&self, predicate: &str) {
        self.with_recorder(|engine, _| engine.log_event(predicate));
    }

    /// Uses the event log or the notices. `act` must not affect the membership.
    pub(crate) fn with_recorder<T>(&self, act: impl FnOnce(&mut Engine, Tick) -> T) -> T {
        let mut state = self.0.state.lock();
        let result = act(state.node.recorder(), self.now());
        self.announce_notices(&state);
        result
    }

    /// Writes the waiting events without waiting for the next heartbeat.
    pub(crate) fn hurry_events(&self) {
        self.with_recorder(|engine, _| engine.hurry_events());
        self.tell(Input::Membership(membership::Input::DeadlinePassed));
    }

    pub(crate) async fn until_notices(&self) {
        self.0.notices.notified().await;
    }

    fn announce_notices(&self, state: &State) {
        if state.node.membership().has_notices() {
            self.0.notices.notify_one();
        }
    }

    pub(crate) fn cluster_area(&self) -> &Area {
        &self.0.area
    }

    /// The port that this node listens on.
    pub(crate) fn port(&self) -> u16 {
        self.0.network.port()
    }

    /// Looks at the node.
    pub fn look<T>(&self, look: impl FnOnce(&Node) -> T) -> T {
        look(&self.0.state.lock().node)
    }

    /// Does something with the node, then what it asks for, then tells the client.
    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let result = {
            let mut state = self.0.state.lock();
            let result = act(&mut state);
            self.obey(&mut state);
            let next = state.node.next_deadline();
            if state.alarm.is_none_or(|alarm| next.is_none_or(|next| next < alarm)) {
                self.0.deadline.notify_one();
            }
            result
        };
        self.tell_client();
        result
    }

    /// Does all that the node asks for.
    fn obey(&self, state: &mut State) {
        while let Some(output) = state.node.poll_output() {
            match output {
                Output::Membership(output) => self.serve(state, output),
                Output::Send { to, bytes } => state.streams.send(self, to, Bytes::from(bytes)),
                Output::Peers(peers) => {
                    state.streams.set_peers(peers, self.now());
                    state.neighbours.watch(self, state.node.membership());
                }
                Output::Nonsense { peer, what } => {
                    tracing::error!(node = %peer, reason = %what, "protocol violation; disconnecting peer");
                    state.streams.blame(peer, what.to_string());
                    state.queue.tell(Output::Nonsense { peer, what });
                }
                news => state.queue.tell(news),
            }
        }
        state.streams.backlog.end_burst();
        if let Some(read) = state.node.poll_steady_read() {
            self.read_steadily(read);
        }
        state.rest();
        self.announce_notices(state);
    }
}

/// Tells the node when its deadlines have passed, until its membership is over. A member that nobody speaks to any more goes on
/// beating: the others would take its silence for its death.
async fn keep_time(member: Member, receiver: AbortHandle) {
    loop {
        let deadline = {
            let mut state = member.0.state.lock();
            state.alarm = state.node.next_deadline().filter(|_| !state.is_over);
            state.alarm
        };
        let Some(deadline) = deadline else { return receiver.abort() };
        let wait = Duration::from_micros(deadline.since(member.now()).0);
        if wait.is_zero() {
            member.tell(Input::Membership(membership::Input::DeadlinePassed));
            continue;
        }
        member.clock().timeout(wait, member.0.deadline.notified()).await;
    }
}
