//! Drives the state machine [`Node`]: carries out its outputs with a disk, a clock, a network and fencing methods, and
//! delivers its events to a [`Client`].
//!
//! ```text
//!   heartbeats, join requests, registers ──▶ cluster area of the disk        (tasks of the runtime)
//!   membership datagrams ──────────────────▶ UDP ┐ one port
//!   messages to peers ─────────────────────▶ TCP ┘ (`transport`)
//!   fencing, watchdog ─────────────────────▶ Fencer
//!   lock replies, other events ────────────▶ Client, in order
//! ```
//!
//! Invariants
//! * The node's outputs are carried out in order. Nothing waits while the node's mutex is held.
//! * The node gets the result of a disk request when the request has ended, however long that takes. None is abandoned.

mod backlog;
pub(crate) mod datagrams;
mod events;
mod keys;
pub(crate) mod marks;
mod same_host_peers;
mod serve;
mod stall;
mod streams;

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cluster::area::Area;
use cluster::area::descriptor::{Fences, NodeDescriptor, Protocols};
use cluster::area::keys::KeyState;
use cluster::engine::Engine;
use cluster::engine::io as membership;
use cluster::engine::status::PeerStatus;
use cluster::id::{Nonce, Span, Tick};
use dlm::wire::Payload;
use dlm::{GlimpseId, LockId, Misuse};
use futures_util::future::AbortHandle;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::Frontend;
use super::platform::{Clock, Duty, FenceMethodStatus, Fencer, Network, Platform};
use crate::engine::Node;
use crate::engine::io::{Input, Output};
use datagrams::DatagramState;
use events::EventQueue;
use keys::Keyring;
use same_host_peers::SameHostPeers;
use streams::PeerStreams;

/// The fixed configuration of a member.
#[derive(Debug)]
pub struct Settings {
    /// The volume's cluster area.
    pub area: Area,
    /// This node's name, as users see it.
    pub name: String,
    /// The port to listen on, for TCP and UDP; 0: the first free one of the default ports.
    pub port: u16,
    /// The addresses at which peers reach this machine.
    pub addresses: Vec<IpAddr>,
    /// The node joins in single-node mode.
    pub is_single_node: bool,
    /// The device has a layer that hosts cannot share, so all members must run on this host.
    pub has_private_layer: bool,
}

/// The user of a member, which handles its events.
pub trait Client: Send + Sync + 'static {
    /// Handles an event that the member does not handle itself: an event of the lock manager, a change of the
    /// membership, or a journal to recover. Calls come in order, one at a time. It may call the member, and must not
    /// block.
    fn handle_event(&self, member: &Member, event: Output);

    /// A read or a write of the cluster area has failed. May call the member, and must not block.
    fn on_area_failure(&self, _member: &Member) {}

    /// A call or a reply from a peer has reached the incarnation `own`. May call the member, and must not block.
    fn on_call(&self, _member: &Member, _own: dlm::NodeId, _from: dlm::NodeId, _message: &[u8]) {}

    /// The mount or command that this node serves.
    fn frontend(&self) -> Option<&dyn Frontend> {
        None
    }

    /// The services that must be gone before this node reports `Drained` or `Leave`, after which peers get its locks at
    /// once.
    fn services(&self) -> Option<&service::Interlock> {
        None
    }
}

/// A cloneable handle to a running node. The node stays a member until it has left, even if all handles are dropped.
#[derive(Clone)]
pub struct Member(Arc<Shared>);

/// A handle for the parts of a member's client. The member owns the client, so a strong handle would form a cycle.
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
    /// The next deadline may have changed.
    deadline: Notify,
    /// The membership has notices.
    notices: Notify,
    /// The disk may have newer keys.
    keys_outdated: Notify,
    /// The backlog of unsent messages for some peer is long.
    has_long_backlog: watch::Receiver<bool>,
    service_deadline: watch::Sender<Tick>,
    state: Mutex<State>,
}

struct State {
    node: Node,
    streams: PeerStreams,
    same_host_peers: SameHostPeers,
    datagrams: DatagramState,
    keys: Keyring,
    queue: EventQueue,
    /// The last lock ID that was assigned.
    last_lock_id: u64,
    /// When [`run_timer`] wakes up next.
    alarm: Option<Tick>,
    /// The time in the last `LeaseUntil` that was queued for the client.
    gate_until: Tick,
    /// The client's lease gate is closed, and none of its writes is in flight.
    is_drained: bool,
    /// The client has input `Leave`, so its gate will not open again.
    is_leaving: bool,
    /// The Paxos register writes that are in flight, or have failed and may still reach the disk.
    register_writes: u32,
    /// The node has left the cluster.
    has_left: bool,
    /// The [pauses](Clock::pauses) after which the node has checked its slot.
    checked_pauses: u64,
}

impl State {
    /// Acts if the node has no lease, and neither a write of the client nor one of a Paxos register is in flight. The
    /// watchdog then has nothing to guard, and peers need not power the machine off.
    fn act_if_drained(&mut self) {
        if self.is_drained && self.register_writes == 0 && !self.node.membership().has_lease() {
            self.is_drained = false;
            self.node.membership_mut().note_writes_stopped();
            self.queue.push_duty(Duty::DisarmWatchdog);
        }
    }
}

/// Converts an address to the form in which it is stored on the disk: always IPv6.
pub(crate) fn published(address: IpAddr, port: u16) -> SocketAddrV6 {
    let ip = match address {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    SocketAddrV6::new(ip, port, 0, 0)
}

/// Converts a published address to one that a socket can connect to.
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
            descriptor: NodeDescriptor {
                name: settings.name,
                addresses: settings.addresses.iter().map(|address| published(*address, network.port())).collect(),
                host: fencer.host(),
                // The fencer determines the available methods when the node registers.
                fences: Fences::default(),
                watchdog: Span(0),
                is_single_node: settings.is_single_node,
                has_private_layer: settings.has_private_layer,
                protocols: Protocols { oldest: *dlm::wire::VERSIONS.start(), newest: *dlm::wire::VERSIONS.end() },
            },
            seed,
            has_agent: false,
            trusts_silence: fencer.trusts_silence(),
            unix_at_zero: clock.unix_at_zero(),
        };
        let streams = PeerStreams::default();
        let keys = Keyring::new(KeyState::default(), &header.seal);
        let shared = Arc::new(Shared {
            area: settings.area,
            client,
            deadline: Notify::new(),
            notices: Notify::new(),
            keys_outdated: Notify::new(),
            has_long_backlog: streams.backlog.is_long(),
            service_deadline: watch::Sender::new(Tick(0)),
            state: Mutex::new(State {
                node: Node::new(config, clock.now()),
                streams,
                same_host_peers: SameHostPeers::default(),
                datagrams: DatagramState::default(),
                keys,
                queue: EventQueue::default(),
                last_lock_id: 0,
                alarm: None,
                gate_until: Tick(0),
                is_drained: false,
                is_leaving: false,
                register_writes: 0,
                has_left: false,
                checked_pauses: 0,
            }),
            clock,
            network,
            fencer,
        });
        let member = Self(shared);
        member.0.state.lock().node.membership_mut().enable_steady_reads();
        let inherited = member.0.client.frontend().and_then(Frontend::durable).map(|durable| durable.heartbeat);
        member.0.state.lock().node.membership_mut().verify_continuity(inherited, member.is_writer());
        member.input(membership::Input::DeadlinePassed);
        let receiver = member.clock().spawn_abortable(datagrams::receive(member.clone()));
        member.clock().spawn(run_timer(member.clone(), receiver));
        member
    }

    /// A handle that does not keep the member in memory.
    #[must_use]
    pub fn downgrade(&self) -> WeakMember {
        WeakMember(Arc::downgrade(&self.0))
    }

    fn is_writer(&self) -> bool {
        self.0.client.frontend().is_some_and(Frontend::is_writable)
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
    pub(crate) fn has_left(&self) -> bool {
        self.0.state.lock().has_left
    }

    /// How long a write that has failed may still reach the disk.
    pub(crate) fn drain_time(&self) -> Duration {
        Duration::from_millis(self.inspect(|node| node.membership().drain()).as_ms())
    }

    /// Passes an event of the fencer to the client.
    pub(crate) fn report(&self, event: Output) {
        self.update(|state| state.queue.push_event(event));
    }

    /// Passes an input to the membership.
    pub fn input(&self, input: membership::Input) {
        self.handle_input(Input::Membership(input));
    }

    /// If the node has a lease, calls `prepare` and handles `input` in one step. Returns whether it had.
    pub(crate) fn input_if_leased(&self, input: membership::Input, prepare: impl FnOnce()) -> bool {
        self.update(|state| {
            let has_lease = state.node.membership().has_lease();
            if has_lease {
                prepare();
                state.node.handle(Input::Membership(input), self.now());
            }
            has_lease
        })
    }

    /// Ready when no peer has a long backlog of unsent messages.
    pub(crate) async fn wait_for_backlog(&self) {
        // An error means that the backlog was dropped, so there is nothing to wait for.
        self.0.has_long_backlog.clone().wait_for(|has_long_backlog| !has_long_backlog).await.ok();
    }

    /// Passes a local request for an existing lock to [`Node::lock`]. The client may get the reply before this returns.
    ///
    /// # Errors
    /// [`Misuse`].
    pub fn lock(&self, input: dlm::Input) -> Result<(), Misuse> {
        self.update(|state| state.node.lock(input))
    }

    pub(crate) fn take_payload(&self, lock: LockId) -> Option<Payload> {
        self.0.state.lock().node.take_payload(lock)
    }

    /// Requests a new lock, with an ID that is higher than all earlier ones. `build` records the ID and returns the
    /// request; it must not call the member. The client may get the reply before this returns.
    ///
    /// # Errors
    /// [`Misuse`].
    pub fn new_lock(&self, build: impl FnOnce(LockId) -> dlm::Input) -> Result<(), Misuse> {
        self.update(|state| {
            state.last_lock_id += 1;
            let input = build(LockId(state.last_lock_id));
            state.node.lock(input)
        })
    }

    /// Requests a glimpse of a resource, as [`Member::new_lock`] requests a lock.
    ///
    /// # Errors
    /// [`Misuse`].
    pub fn new_glimpse(&self, build: impl FnOnce(GlimpseId) -> dlm::Input) -> Result<(), Misuse> {
        self.new_lock(|LockId(number)| build(GlimpseId(number)))
    }

    /// Passes an [`Input`] to the node. `Leave`, `Drained` and `Resign` are deferred until the client's services have
    /// stopped.
    pub fn handle_input(&self, input: Input) {
        use membership::Input::{Drained, Leave, Resign};
        if matches!(input, Input::Membership(Leave { .. } | Drained | Resign))
            && let Some(services) = self.0.client.services().filter(|services| !services.close()).cloned()
        {
            let member = self.clone();
            self.clock().spawn(async move {
                services.idle().await;
                member.handle_input(input);
            });
            return;
        }
        self.update(|state| {
            // The client inputs these only when none of its writes is in flight.
            state.is_leaving |= matches!(input, Input::Membership(Leave { .. }));
            state.is_drained |=
                state.is_leaving || matches!(input, Input::Membership(Drained | membership::Input::Resume));
            state.node.handle(input, self.now());
            self.process_stall_outputs(state);
        });
    }

    /// Reports that a suspended client has no write in flight, so that a hardware watchdog can be disarmed. Unlike the
    /// input `Drained`, this does not end the membership.
    ///
    /// Call it after the event `Frozen`, when every write has completed and [`drain`](Engine::drain) has
    /// passed since the last failed one. Without this call, the watchdog resets the machine unless the lease is renewed
    /// soon. `until` is from the last `LeaseUntil` that the client has handled; a newer one voids the call.
    pub(crate) fn report_drained(&self, until: Tick) {
        self.update(|state| state.is_drained |= state.gate_until == until);
    }

    /// The availability of each fencing method, for `lunfs status`.
    #[must_use]
    pub fn fencing(&self) -> Vec<FenceMethodStatus> {
        self.0.fencer.findings()
    }

    /// See [`Engine::announce`].
    pub(crate) fn announce_fences(&self, fences: Fences, is_set: bool) {
        self.0.state.lock().node.membership_mut().announce(fences, is_set);
    }

    /// Tells the event log which journal was replayed for `victim`. Call it before [`Input::Replayed`].
    pub(crate) fn note_journal(&self, victim: cluster::id::NodeId, journal: u32) {
        self.0.state.lock().node.membership_mut().note_journal(victim, journal);
    }

    /// Adds an event about this node to the event log.
    pub(crate) fn log_event(&self, predicate: &str) {
        self.with_recorder(|engine, _| engine.log_event(predicate));
    }

    /// Uses the event log or the notices. `act` must not affect the membership.
    pub(crate) fn with_recorder<T>(&self, act: impl FnOnce(&mut Engine, Tick) -> T) -> T {
        let mut state = self.0.state.lock();
        let result = act(state.node.membership_mut(), self.now());
        self.announce_notices(&state);
        result
    }

    /// Writes the waiting events without waiting for the next heartbeat.
    pub(crate) fn hurry_events(&self) {
        self.with_recorder(|engine, _| engine.hurry_events());
        self.handle_input(Input::Membership(membership::Input::DeadlinePassed));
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

    /// Calls a function with read access to the node, under its mutex.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&Node) -> T) -> T {
        inspect(&self.0.state.lock().node)
    }

    /// The members and victims of the latest epoch, and the nonce of this node.
    pub(crate) fn statuses(&self) -> (Vec<PeerStatus>, Nonce) {
        self.inspect(|node| (node.membership().peer_statuses(self.now()), node.membership().nonce()))
    }

    /// Runs `act` under the mutex, carries out the node's outputs, and then delivers the queued events without the
    /// mutex.
    fn update<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let result = {
            let mut state = self.0.state.lock();
            let result = act(&mut state);
            self.process_outputs(&mut state);
            let next = state.node.next_deadline();
            if state.alarm.is_none_or(|alarm| next.is_none_or(|next| next < alarm)) {
                self.0.deadline.notify_one();
            }
            result
        };
        self.deliver_events();
        result
    }

    /// Carries out all pending outputs of the node.
    fn process_outputs(&self, state: &mut State) {
        while let Some(output) = state.node.poll_output() {
            match output {
                Output::Membership(output) => self.serve(state, output),
                Output::Send { to, bytes } => state.streams.send(self, to, Bytes::from(bytes)),
                Output::Peers(peers) => {
                    state.streams.set_peers(peers, self.now());
                    state.same_host_peers.watch(self, state.node.membership());
                }
                Output::ProtocolViolation { peer, what: violation } => {
                    tracing::error!(node = %peer, reason = %violation, "protocol violation; disconnecting peer");
                    state.streams.blame(peer, violation.to_string());
                    state.queue.push_event(Output::ProtocolViolation { peer, what: violation });
                }
                event => state.queue.push_event(event),
            }
        }
        state.streams.backlog.end_burst();
        if let Some(read) = state.node.membership_mut().poll_steady_read() {
            self.read_steadily(read);
        }
        state.act_if_drained();
        self.announce_notices(state);
    }
}

/// Tells the node when its deadlines have passed, until it has left. The task holds a handle of its own, so heartbeats
/// continue after all others are dropped; otherwise peers would evict the node.
async fn run_timer(member: Member, receiver: AbortHandle) {
    loop {
        let deadline = {
            let mut state = member.0.state.lock();
            state.alarm = state.node.next_deadline().filter(|_| !state.has_left);
            state.alarm
        };
        let Some(deadline) = deadline else { return receiver.abort() };
        let wait = Duration::from_micros(deadline.since(member.now()).0);
        if wait.is_zero() {
            member.input(membership::Input::DeadlinePassed);
            continue;
        }
        member.clock().timeout(wait, member.0.deadline.notified()).await;
    }
}
