//! This machine as a node of its cluster: [`crate::engine::Node`] with a disk, a clock, a network and fencing methods around it.
//!
//! ```text
//!   beats, claims, registers ──▶ cluster area of the disk        (tasks of the runtime)
//!   hints ─────────────────────▶ UDP ┐ one port
//!   messages of members ───────▶ TCP ┘ (`transport`)
//!   fencing, watchdog ─────────▶ threads that may block
//!   answers, news ─────────────▶ Client, in order
//! ```
//!
//! Laws
//! * What the node asks for is done in the order in which it asks. Nothing waits while the node is locked.
//! * A request to the disk is answered when it is over, however long that takes, and never given up.

mod backlog;
pub mod fence;
mod hints;
mod neighbours;
mod news;
pub mod reachability;
mod serve;
mod socket;
mod stall;
mod streams;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster::area::Area;
use cluster::area::person::{Fences, Host, Person, Protocols};
use cluster::engine::io as membership;
use cluster::engine::stall::StallInput;
use cluster::fence::same_host::{SameHostFence, host_of};
use cluster::id::{Span, Tick};
use dlm::{GlimpseId, LockId, Misuse};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use crate::engine::Node;
use crate::engine::io::{Input, Output};
use crate::linux::boot;
use crate::linux::clock::{self, now};
pub use crate::linux::{ports, under_way};
use fence::{Fencing, Finding, Ladder};
use hints::Hints;
use neighbours::Neighbours;
use news::{Duty, Queue};
use socket::Sockets;
use streams::Streams;

/// How long a killed process may take to exit before its fence counts as failed: longer than a write that a disk still answers.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// What a member is told once.
#[derive(Debug)]
pub struct Settings {
    /// Where the nodes of the volume meet.
    pub area: Area,
    /// This node's name, for people.
    pub name: String,
    /// The port to listen on, for TCP and UDP; 0: the first free one of [`ports::DEFAULT`].
    pub port: u16,
    /// Under which others reach this machine.
    pub addresses: Vec<std::net::IpAddr>,
    /// It wants the volume for itself.
    pub is_sole: bool,
}

/// Who uses a member.
pub trait Client: Send + Sync + 'static {
    /// Something has happened that is not the member's own affair: answers about locks, changes of the membership, journals to be
    /// recovered. In order, one at a time; may call the member, and must not block.
    fn hear(&self, member: &Member, news: Output);

    /// The services that must be gone before this node reports `Drained` or `Leave`, which release its locks at once.
    fn services(&self) -> Option<&service::Interlock> {
        None
    }
}

/// A node of a cluster; a handle that can be cloned. It stays a member until it has left, also without a handle.
#[derive(Clone)]
pub struct Member(Arc<Shared>);

struct Shared {
    area: Area,
    ladder: Arc<Ladder>,
    client: Arc<dyn Client>,
    sockets: Sockets,
    runtime: tokio::runtime::Handle,
    /// When it began to join.
    began: Instant,
    /// The next deadline may be another one.
    deadline: Notify,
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

/// An address that a node has published, as one to connect to.
pub(crate) fn address(published: &std::net::SocketAddrV6) -> std::net::SocketAddr {
    socket::reachable(published)
}

/// Other bits for each process.
fn random() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low
}

impl Member {
    /// Begins to join. `client` hears of it: `Joined`, or `Blocked` by whom. Has to be called within a runtime, which has to last
    /// as long as the member.
    ///
    /// # Errors
    /// No socket, or the machine does not say what is needed to know its processes again.
    pub fn join(settings: Settings, client: Arc<dyn Client>) -> io::Result<Self> {
        Self::join_fenced(settings, Fencing::default(), client)
    }

    /// The same, where somebody has said how dead nodes are to be fenced.
    ///
    /// # Errors
    /// As above.
    pub fn join_fenced(settings: Settings, fencing: Fencing, client: Arc<dyn Client>) -> io::Result<Self> {
        Self::join_as(host_of(std::process::id())?, settings, fencing, None, client)
    }

    /// The same with a given description of this process, and the fencing `setup` of a mount.
    pub(crate) fn join_as(
        host: Host,
        settings: Settings,
        fencing: Fencing,
        setup: Option<fence::Setup>,
        client: Arc<dyn Client>,
    ) -> io::Result<Self> {
        let sockets = Sockets::bind(settings.port, settings.is_sole)?;
        let executable = std::fs::read_link("/proc/self/exe")?;
        let same_host = SameHostFence { own: host, executable, timeout: EXIT_TIMEOUT };
        let ladder = Ladder::new(settings.area.clone(), fencing, setup, settings.name.clone(), same_host);
        let header = settings.area.header();
        let config = membership::Config {
            seal: header.seal.clone(),
            layout: header.layout,
            lease: header.lease,
            person: Person {
                name: settings.name,
                addresses: settings
                    .addresses
                    .iter()
                    .map(|address| socket::published(*address, sockets.port()))
                    .collect(),
                host,
                // What there is is looked at when the node registers.
                fences: Fences::default(),
                watchdog: Span(0),
                is_sole: settings.is_sole,
                protocols: Protocols { oldest: *dlm::wire::VERSIONS.start(), newest: *dlm::wire::VERSIONS.end() },
            },
            seed: random(),
            has_agent: false,
            trusts_silence: ladder.trusts_silence(),
            unix_at_zero: clock::unix_at_zero(),
        };
        let streams = Streams::default();
        let shared = Arc::new(Shared {
            area: settings.area,
            ladder: Arc::new(ladder),
            client,
            sockets,
            runtime: tokio::runtime::Handle::current(),
            began: Instant::now(),
            deadline: Notify::new(),
            is_behind: streams.backlog.is_long(),
            service_deadline: watch::Sender::new(Tick(0)),
            state: Mutex::new(State {
                node: Node::new(config, now()),
                streams,
                neighbours: Neighbours::default(),
                hints: Hints::default(),
                queue: Queue::default(),
                lock_last: 0,
                alarm: None,
                gate_until: Tick(0),
                is_quiet: false,
                is_leaving: false,
                register_writes: 0,
                is_over: false,
            }),
        });
        let member = Self(shared);
        member.tell_stall(StallInput::Enable);
        let receiver = tokio::spawn(hints::receive(member.clone())).abort_handle();
        tokio::spawn(keep_time(member.clone(), receiver));
        tokio::spawn(fence::follow::follow_policy(member.clone()));
        if member.0.ladder.has_disk() {
            tokio::spawn(fence::reserve::watch(member.clone()));
        }
        Ok(member)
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
            self.0.runtime.spawn(async move {
                services.idle().await;
                member.tell(input);
            });
            return;
        }
        self.with(|state| {
            // Both are said when nothing of the client is on its way.
            state.is_leaving |= matches!(input, Input::Membership(membership::Input::Leave { .. }));
            state.is_quiet |= state.is_leaving || matches!(input, Input::Membership(membership::Input::Drained));
            state.node.handle(input, now());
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
        self.0.ladder.findings()
    }

    /// This machine has just started, and others may be about to: for how long they are to be waited for.
    #[must_use]
    pub fn others_come_within(&self) -> Option<Duration> {
        boot::OTHERS_COME_WITHIN.checked_sub(self.0.began.elapsed()).filter(|_| boot::is_recent())
    }

    /// Tells the event log which journal was replayed for `victim`.
    pub(crate) fn note_journal(&self, victim: cluster::id::NodeId, journal: u32) {
        self.0.state.lock().node.note_journal(victim, journal);
    }

    /// The port that this node listens on.
    pub(crate) fn port(&self) -> u16 {
        self.0.sockets.port()
    }

    /// Looks at the node.
    pub fn look<T>(&self, look: impl FnOnce(&Node) -> T) -> T {
        look(&self.0.state.lock().node)
    }

    /// Does something with the node, then what it asks for, then tells the client.
    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let result = {
            let _runtime = self.0.runtime.enter();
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
                    state.streams.set_peers(peers);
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
        state.rest();
    }
}

/// Tells the node when its deadlines have passed, until its membership is over. A member that nobody speaks to any more goes on
/// beating: the others would take its silence for its death.
async fn keep_time(member: Member, receiver: AbortHandle) {
    loop {
        let deadline = {
            let mut state = member.0.state.lock();
            state.queue.look(now());
            state.alarm = state.node.next_deadline().filter(|_| !state.is_over);
            state.alarm
        };
        let Some(deadline) = deadline else { return receiver.abort() };
        let wait = Duration::from_micros(deadline.since(now()).0);
        if wait.is_zero() {
            member.tell(Input::Membership(membership::Input::DeadlinePassed));
            continue;
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = member.0.deadline.notified() => {}
        }
    }
}
