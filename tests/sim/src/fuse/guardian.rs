//! The guardian of one daemon. It carries out the actions of the real state machine, with the real standby.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster::id::{Span, Tick};
use fuse_mount::kernel::NodeId;
use fuse_mount::simulation::guardian::{Action, Backoff, Ending, Event, Guardian};
use fuse_mount::simulation::{Kernel as _, Standby, TIMEOUT_MAX, is_enabled};
use futures_util::future::{BoxFuture, join_all};
use node::runtime::Sharing;
use tokio::sync::{Notify, mpsc};

use super::kernel::{Connection, Kernel, Reader};
use crate::executor::{MS, Micros, SECOND};
use crate::process::{Caches, Process};

/// An invalidation of pages that takes longer is repeated, around the pages of new READs.
const ROUND: Duration = Duration::from_millis(50);
/// After this long without progress in discarding pages, the real guardian would give up the mount.
const DISCARD_MAX: Micros = 5 * SECOND;
/// Longer than all faults of a run together.
const EXIT_MAX: Micros = 40 * SECOND;

pub(super) type Link = mpsc::UnboundedSender<Event>;
/// Runs the next daemon from start to exit.
type Successor = fn(
    Arc<Process>,
    Arc<Kernel>,
    BoxFuture<'static, io::Result<()>>,
    Backoff,
) -> BoxFuture<'static, Result<(), String>>;

struct Driver {
    kernel: Arc<Kernel>,
    connection: Connection,
    daemon: Arc<Process>,
    link: Link,
    succeed: Successor,
    pending: Vec<NodeId>,
    standby: Option<Arc<Standby>>,
    /// The page invalidation in progress. Its result counts only until the daemon ends.
    invalidation: Option<BoxFuture<'static, ()>>,
    successor: Option<(Arc<Process>, Arc<Notify>)>,
}

/// Starts the guardian of the kernel's daemon, and the daemon's heartbeats.
pub(super) fn start(kernel: &Arc<Kernel>, node: &Sharing, backoff: Backoff, succeed: Successor) -> Link {
    let (daemon, (link, events)) = (kernel.daemon(), mpsc::unbounded_channel());
    let (well, sender) = (node.well(|until, lease, dead_after| (until, lease, dead_after)), link.clone());
    let (clock, kernel_clock) = (Arc::clone(&daemon.clock), Arc::clone(&kernel.process.clock));
    let beat = move || {
        let (until, lease, dead_after) = well();
        let until = Tick((until.0 + kernel_clock.now().0).saturating_sub(clock.now().0));
        sender.send(Event::Heartbeat(until, Span::ms(lease.as_ms().into()), dead_after.span())).ok();
        clock.sleep(Duration::from_micros(lease.times().beat().0))
    };
    let first = beat();
    daemon.clock.spawn(async move {
        first.await;
        loop {
            beat().await;
        }
    });
    *daemon.caches.lock() = Caches::Guarded;
    let (connection, (pending, standby, invalidation, successor)) = (Connection::new(kernel), Default::default());
    let driver = Driver {
        kernel: Arc::clone(kernel),
        connection,
        daemon,
        link: link.clone(),
        succeed,
        pending,
        standby,
        invalidation,
        successor,
    };
    kernel.process.clock.spawn(driver.run(events, backoff));
    link
}

impl Driver {
    async fn run(mut self, mut events: mpsc::UnboundedReceiver<Event>, backoff: Backoff) {
        let clock = Arc::clone(&self.kernel.process.clock);
        let (mut machine, mut results) = (Guardian::new(true, backoff, clock.now()), VecDeque::new());
        let mut has_ended = false;
        while !machine.is_done() {
            let limit = machine.deadline().map_or(SECOND, |at| at.since(clock.now()).0.clamp(1, SECOND));
            let event = tokio::select! {
                biased;
                Some(event) = async { results.pop_front() } => event,
                Some(event) = events.recv() => event,
                Some(()) = futures_util::future::OptionFuture::from(self.invalidation.as_mut()) => Event::PagesInvalidated,
                () = clock.sleep(Duration::from_micros(limit)) => Event::Timer,
            };
            if event == Event::PagesInvalidated
                || matches!(event, Event::Ended(_)) && !std::mem::replace(&mut has_ended, true)
            {
                self.invalidation = None;
            }
            for event in self.kernel.is_unmounted().then_some(Event::Disconnected).into_iter().chain([event]) {
                for action in machine.handle(event, clock.now()) {
                    tracing::info!("guardian: {action:?}");
                    self.kernel.schedule().await;
                    results.extend(self.perform(action).await);
                }
            }
        }
        if self.kernel.daemon().pid == self.daemon.pid {
            self.kernel.process.kill();
        }
    }

    async fn perform(&mut self, action: Action) -> Option<Event> {
        let world = &self.daemon.world;
        match action {
            Action::InvalidateAttributes | Action::RetryAttributes => {
                if action == Action::InvalidateAttributes && !is_enabled("GuardianKeepsAttributes") {
                    self.pending = self.kernel.ledger.listed().0;
                }
                let forgotten = self.kernel.ledger.forgotten();
                self.pending.retain(|node| !self.connection.invalidate_attributes(*node) && !forgotten.contains(node));
                return Some(Event::AttributesPending(self.pending.len()));
            }
            Action::InvalidatePages => {
                let files = self.kernel.ledger.listed().1.into_iter();
                let all = join_all(files.map(|node| self.connection.invalidate_pages(node, 0..1 << 62)));
                self.invalidation = Some(Box::pin(async { drop(all.await) }));
            }
            Action::DiscardPages => return Some(self.discard_pages().await),
            Action::Kill => {
                self.daemon.kill();
                return Some(Event::Ended(Ending::Hung));
            }
            Action::Hold(ending) => {
                self.hold(true).fail_fatal_requests(ending != Ending::Died);
                return Some(Event::Held);
            }
            Action::Confirm => *self.daemon.caches.lock() = Caches::Empty,
            Action::LeaveUnconfirmed => *self.daemon.caches.lock() = Caches::InDoubt,
            Action::ReleasePeers | Action::Remind(_) => {}
            Action::AwaitExit => self.report_exit(world.now() + EXIT_MAX),
            Action::Start(backoff) => self.start_successor(backoff),
            Action::HandOver => return Some(self.hand_over().await),
            Action::StopSuccessor => self.successor.as_ref()?.0.kill(),
            Action::FailRequests(_) => self.standby.as_ref()?.fail_all(),
            Action::Abort | Action::Remount(_) => assert!(self.kernel.is_unmounted(), "the guardian ends the mount"),
        }
        None
    }

    fn hold(&mut self, has_old_pages: bool) -> &Standby {
        let standby =
            Standby::simulated(&self.kernel.ledger, Box::new(self.connection.clone()), has_old_pages).unwrap();
        let standby = self.standby.insert(Arc::new(standby));
        self.kernel.set_reader(Reader::Guardian(Arc::downgrade(standby)));
        standby
    }

    async fn discard_pages(&mut self) -> Event {
        let (standby, connection, process) = (self.standby.as_ref().unwrap(), &self.connection, &self.kernel.process);
        let (mut files, mut progressed) = (self.kernel.ledger.listed().1, process.world.now());
        standby.unblock_listings(Duration::from_micros(process.world.now()) + TIMEOUT_MAX);
        while !files.is_empty() {
            let invalidate = |node: NodeId| async move {
                let gaps = standby.unlocked_pages(node).into_iter().map(|gap| connection.invalidate_pages(node, gap));
                process.clock.timeout(ROUND, join_all(gaps)).await.is_none().then_some(node)
            };
            let blocked =
                Vec::from_iter(join_all(files.clone().into_iter().map(invalidate)).await.into_iter().flatten());
            progressed = if blocked == files { progressed } else { process.world.now() };
            assert!(process.world.now() - progressed < DISCARD_MAX, "the kernel does not drop its cached pages");
            standby.fail_blockers(&blocked, Duration::from_micros(process.world.now() - progressed));
            files = blocked;
        }
        standby.note_pages_invalidated();
        Event::PagesInvalidated
    }

    /// Sends an event when the machine has no daemon.
    fn report_exit(&self, deadline: Micros) {
        let (world, machine, link) = (Arc::clone(&self.daemon.world), self.daemon.machine, self.link.clone());
        self.kernel.process.clock.spawn(async move {
            world
                .until(20 * MS, || world.process(machine).is_none() || link.is_closed() || world.now() > deadline)
                .await;
            if world.now() > deadline {
                world.fail(format!("hang: the daemon of machine {machine} does not exit"));
            }
            link.send(Event::Exited).ok();
        });
    }

    fn start_successor(&mut self, backoff: Backoff) {
        let (process, go) = (Process::start(&self.daemon.world, self.daemon.machine), Arc::new(Notify::new()));
        self.successor = Some((Arc::clone(&process), Arc::clone(&go)));
        let link = self.link.clone();
        let ready = async move {
            link.send(Event::Ready).map_err(io::Error::other)?;
            go.notified().await;
            Ok(())
        };
        crate::daemon::spawn(
            Arc::clone(&process),
            (self.succeed)(process, Arc::clone(&self.kernel), Box::pin(ready), backoff),
        );
        self.report_exit(Micros::MAX);
    }

    async fn hand_over(&mut self) -> Event {
        let ((successor, go), kernel) = (self.successor.clone().unwrap(), Arc::clone(&self.kernel));
        kernel.set_reader(Reader::None);
        self.standby = None;
        go.notify_one();
        let is_owner = || kernel.daemon().pid == successor.pid;
        successor.world.until(MS, || is_owner() || !successor.is_running()).await;
        if !is_owner() {
            self.hold(false);
        }
        Event::HandedOver(is_owner())
    }
}
