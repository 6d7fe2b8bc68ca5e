//! The guardian of one daemon. It carries out the actions of the real state machine, with the real standby.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster::id::{Span, Tick};
use daemon::simulation::guardian::{Action, Backoff, Ending, Guardian, GuardianEvent};
use daemon::simulation::{Kernel as _, Standby, TIMEOUT_MAX, is_enabled};
use fuse::FuseNodeId;
use futures_util::future::{BoxFuture, join_all};
use node::runtime::ClusterNode;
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

pub(super) type Link = mpsc::UnboundedSender<GuardianEvent>;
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
    run_successor: Successor,
    pending: Vec<FuseNodeId>,
    standby: Option<Arc<Standby>>,
    /// The page invalidation in progress. Its result counts only until the daemon ends.
    invalidation: Option<BoxFuture<'static, ()>>,
    successor: Option<(Arc<Process>, Arc<Notify>)>,
}

/// Starts the guardian of the kernel's daemon, and the daemon's heartbeats.
pub(super) fn start(kernel: &Arc<Kernel>, node: &ClusterNode, backoff: Backoff, run_successor: Successor) -> Link {
    let (daemon, (link, events)) = (kernel.daemon(), mpsc::unbounded_channel());
    let (read_lease, sender) =
        (node.guardian_heartbeat(|until, lease, dead_after| (until, lease, dead_after)), link.clone());
    let (clock, kernel_clock) = (Arc::clone(&daemon.clock), Arc::clone(&kernel.process.clock));
    let send_heartbeat = move || {
        let (until, lease, dead_after) = read_lease();
        let until = Tick((until.0 + kernel_clock.now().0).saturating_sub(clock.now().0));
        sender.send(GuardianEvent::Heartbeat(until, Span::ms(lease.as_ms().into()), dead_after.span())).ok();
        clock.sleep(Duration::from_micros(lease.times().heartbeat().0))
    };
    let first = send_heartbeat();
    daemon.clock.spawn(async move {
        first.await;
        loop {
            send_heartbeat().await;
        }
    });
    *daemon.caches.lock() = Caches::Guarded;
    let (connection, (pending, standby, invalidation, successor)) = (Connection::new(kernel), Default::default());
    let driver = Driver {
        kernel: Arc::clone(kernel),
        connection,
        daemon,
        link: link.clone(),
        run_successor,
        pending,
        standby,
        invalidation,
        successor,
    };
    kernel.process.clock.spawn(driver.run(events, backoff));
    link
}

impl Driver {
    async fn run(mut self, mut events: mpsc::UnboundedReceiver<GuardianEvent>, backoff: Backoff) {
        let clock = Arc::clone(&self.kernel.process.clock);
        let (mut machine, mut results) = (Guardian::new(true, backoff, clock.now()), VecDeque::new());
        let mut has_ended = false;
        while !machine.is_done() {
            let limit = machine.deadline().map_or(SECOND, |at| at.since(clock.now()).0.clamp(1, SECOND));
            let event = tokio::select! {
                biased;
                Some(event) = async { results.pop_front() } => event,
                Some(event) = events.recv() => event,
                Some(()) = futures_util::future::OptionFuture::from(self.invalidation.as_mut()) => GuardianEvent::PagesInvalidated,
                () = clock.sleep(Duration::from_micros(limit)) => GuardianEvent::Timer,
            };
            if event == GuardianEvent::PagesInvalidated
                || matches!(event, GuardianEvent::Ended(_)) && !std::mem::replace(&mut has_ended, true)
            {
                self.invalidation = None;
            }
            for event in self.kernel.is_unmounted().then_some(GuardianEvent::Disconnected).into_iter().chain([event]) {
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

    async fn perform(&mut self, action: Action) -> Option<GuardianEvent> {
        let sim = &self.daemon.sim;
        match action {
            Action::InvalidateAttributes | Action::RetryAttributes => {
                if action == Action::InvalidateAttributes && !is_enabled("GuardianKeepsAttributes") {
                    self.pending = self.kernel.ledger.listed().0;
                }
                let forgotten = self.kernel.ledger.forgotten();
                self.pending.retain(|node| !self.connection.invalidate_attributes(*node) && !forgotten.contains(node));
                return Some(GuardianEvent::AttributesPending(self.pending.len()));
            }
            Action::InvalidatePages => {
                let files = self.kernel.ledger.listed().1.into_iter();
                let all = join_all(files.map(|node| self.connection.invalidate_pages(node, 0..1 << 62)));
                self.invalidation = Some(Box::pin(async { drop(all.await) }));
            }
            Action::DiscardPages => return Some(self.discard_pages().await),
            Action::Kill => {
                self.daemon.kill();
                return Some(GuardianEvent::Ended(Ending::Hung));
            }
            Action::Hold(ending) => {
                self.hold(true).fail_fatal_requests(ending != Ending::Died);
                return Some(GuardianEvent::Held);
            }
            Action::Confirm => *self.daemon.caches.lock() = Caches::Empty,
            Action::LeaveUnconfirmed => *self.daemon.caches.lock() = Caches::InDoubt,
            Action::ReleasePeers | Action::Remind(_) => {}
            Action::AwaitExit => self.report_exit(sim.now() + EXIT_MAX),
            Action::Start(backoff) => self.start_successor(backoff),
            Action::TransferConnection => return Some(self.pass_connection().await),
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

    async fn discard_pages(&mut self) -> GuardianEvent {
        let (standby, connection, process) = (self.standby.as_ref().unwrap(), &self.connection, &self.kernel.process);
        let (mut files, mut progressed) = (self.kernel.ledger.listed().1, process.sim.now());
        standby.unblock_readdirplus(Duration::from_micros(process.sim.now()) + TIMEOUT_MAX);
        while !files.is_empty() {
            let invalidate = |node: FuseNodeId| async move {
                let gaps = standby.unlocked_pages(node).into_iter().map(|gap| connection.invalidate_pages(node, gap));
                process.clock.timeout(ROUND, join_all(gaps)).await.is_none().then_some(node)
            };
            let blocked =
                Vec::from_iter(join_all(files.clone().into_iter().map(invalidate)).await.into_iter().flatten());
            progressed = if blocked == files { progressed } else { process.sim.now() };
            assert!(process.sim.now() - progressed < DISCARD_MAX, "the kernel does not drop its cached pages");
            standby.fail_blockers(&blocked, Duration::from_micros(process.sim.now() - progressed));
            files = blocked;
        }
        standby.note_pages_invalidated();
        GuardianEvent::PagesInvalidated
    }

    /// Sends an event when the machine has no daemon.
    fn report_exit(&self, deadline: Micros) {
        let (sim, machine, link) = (Arc::clone(&self.daemon.sim), self.daemon.machine, self.link.clone());
        self.kernel.process.clock.spawn(async move {
            sim.until(20 * MS, || sim.process(machine).is_none() || link.is_closed() || sim.now() > deadline).await;
            if sim.now() > deadline {
                sim.fail(format!("hang: the daemon of machine {machine} does not exit"));
            }
            link.send(GuardianEvent::Exited).ok();
        });
    }

    fn start_successor(&mut self, backoff: Backoff) {
        let (process, go) = (Process::start(&self.daemon.sim, self.daemon.machine), Arc::new(Notify::new()));
        self.successor = Some((Arc::clone(&process), Arc::clone(&go)));
        let link = self.link.clone();
        let ready = async move {
            link.send(GuardianEvent::Ready).map_err(io::Error::other)?;
            go.notified().await;
            Ok(())
        };
        crate::daemon::spawn(
            Arc::clone(&process),
            (self.run_successor)(process, Arc::clone(&self.kernel), Box::pin(ready), backoff),
        );
        self.report_exit(Micros::MAX);
    }

    async fn pass_connection(&mut self) -> GuardianEvent {
        let ((successor, go), kernel) = (self.successor.clone().unwrap(), Arc::clone(&self.kernel));
        kernel.set_reader(Reader::None);
        self.standby = None;
        go.notify_one();
        let is_owner = || kernel.daemon().pid == successor.pid;
        successor.sim.until(MS, || is_owner() || !successor.is_running()).await;
        if !is_owner() {
            self.hold(false);
        }
        GuardianEvent::Transferred(is_owner())
    }
}
