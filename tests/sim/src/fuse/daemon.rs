//! One daemon of a mount. It carries out the actions of the real `Lifecycle` state machine.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ::daemon::simulation::guardian::{self as guard, Backoff, Ending};
use ::daemon::simulation::lifecycle::{Action, DaemonEvent, Lifecycle};
use ::daemon::simulation::{Session, SimulatedFrontend, release_locks};
use fs_core::fs::Fs;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use node::runtime::{ClusterNode, unmount};

use super::guardian::{self, Link};
use super::kernel::{Connection, Kernel, Proc, Reader};
use super::{Cluster, programs};
use crate::daemon;
use crate::process::Process;

/// Completes when the guardian has stopped reading the connection.
type Handover = BoxFuture<'static, io::Result<()>>;

pub(super) struct Daemon {
    process: Arc<Process>,
    kernel: Arc<Kernel>,
    _host: Arc<SimulatedFrontend>,
    node: ClusterNode,
    pub(super) fs: Arc<Fs>,
    session: Arc<Session>,
    guardian: Link,
}

/// The first daemon of a mount.
pub(super) async fn run(process: Arc<Process>, cluster: Arc<Cluster>) -> Result<(), String> {
    let kernel = Kernel::new(&process, &cluster.setup);
    cluster.kernels.lock().push(Arc::downgrade(&kernel));
    let (mount, programs) = (Arc::clone(&kernel.process), programs::run(cluster, Arc::clone(&kernel)));
    Daemon::start(process, kernel, None, move || mount.clock.spawn(programs)).await?.serve().await
}

fn run_successor(
    process: Arc<Process>,
    kernel: Arc<Kernel>,
    go: Handover,
    backoff: Backoff,
) -> BoxFuture<'static, Result<(), String>> {
    async move { Daemon::start(process, kernel, Some((go, backoff)), || ()).await?.serve().await }.boxed()
}

impl Daemon {
    pub(super) async fn start(
        process: Arc<Process>,
        kernel: Arc<Kernel>,
        succession: Option<(Handover, Backoff)>,
        on_attached: impl FnOnce(),
    ) -> Result<Self, String> {
        let host =
            Arc::new(SimulatedFrontend::new(Arc::clone(&process.clock), Arc::new(Proc(Arc::downgrade(&kernel)))));
        host.prepare_takeover(&kernel.ledger);
        process.begin("joining");
        let node = daemon::join(&process, host.for_node()).await?;
        let fs = daemon::mount(&process, &node).await?;
        process.begin("attaching");
        let ((go, backoff), connection) = (succession.unzip(), Connection::of_daemon(&kernel, &process));
        let attached = host.attach(Arc::clone(&fs), &node, &kernel.ledger, connection.clone(), go).await;
        let (session, start_tasks) = attached.map_err(|error| error.to_string())?;
        let session = Arc::new(session);
        connection.translate_with(&session);
        kernel.attach(&process, &host);
        if backoff.is_some() {
            process.sim.count(if kernel.ledger.is_refusing() {
                "replacements with a refusal"
            } else {
                "other replacements"
            });
        }
        let guardian = guardian::start(&kernel, &node, backoff.unwrap_or_default(), run_successor);
        let (killed, link) = (Arc::downgrade(&session), guardian.clone());
        *process.on_kill.lock() = Some(Box::new(move || {
            killed.upgrade().inspect(|session| session.kill());
            link.send(guard::GuardianEvent::Ended(Ending::Died)).ok();
        }));
        on_attached();
        start_tasks.await;
        session.replay();
        session.check_invariants();
        kernel.set_reader(Reader::Daemon(Arc::downgrade(&session)));
        Ok(Self { process, kernel, _host: host, node, fs, session, guardian })
    }

    async fn until_event(&self) -> DaemonEvent {
        let mut lost = self.node.lost();
        loop {
            tokio::select! {
                biased;
                () = self.kernel.until_unmounted() => break,
                _ = lost.wait_for(|lost| *lost) => return DaemonEvent::Evicted,
                () = self.process.unmount.notified() => self.kernel.is_stopping.store(true, Ordering::Relaxed),
            }
        }
        self.end_session(false).await
    }

    async fn end_session(&self, is_handed_over: bool) -> DaemonEvent {
        self.process.begin("waiting for its requests");
        self.process.sees_all.store(false, Ordering::Relaxed);
        self.kernel.set_reader(Reader::None);
        self.session.end().await;
        DaemonEvent::SessionEnded { is_transferred: is_handed_over }
    }

    async fn close_volume(&self, is_handed_over: bool) -> DaemonEvent {
        self.process.begin("unmounting");
        if is_handed_over {
            self.fs.keep_orphans();
        }
        let closed = unmount(&self.fs, (!is_handed_over).then_some(&self.node)).await;
        let is_clean = closed.map_err(|error| daemon::check_error(&self.process, &error)).is_ok();
        DaemonEvent::VolumeClosed { is_clean, is_restart: false, is_evicted: *self.node.lost().borrow() }
    }

    pub(super) async fn serve(self) -> Result<(), String> {
        let (mut lifecycle, sim) = (Lifecycle::default(), &self.process.sim);
        lifecycle.handle(DaemonEvent::Attached { can_transfer: true });
        self.process.begin("serving");
        let mut actions = VecDeque::from(lifecycle.handle(self.until_event().await));
        loop {
            match actions.pop_front().expect("the life cycle has stalled") {
                Action::Thaw => self.fs.end_freezing(),
                Action::TransferConnection => {
                    sim.expect_fault("an eviction");
                    sim.count("evictions and withdrawals");
                    self.session.leave_connection();
                    self.guardian.send(guard::GuardianEvent::Ended(Ending::Evicted)).ok();
                    actions.extend(lifecycle.handle(self.end_session(true).await));
                }
                Action::CloseVolume { is_transferred: is_handed_over } => {
                    actions.extend(lifecycle.handle(self.close_volume(is_handed_over).await))
                }
                Action::ReleaseLocks => release_locks(&self.kernel.ledger),
                Action::RecordOutcome { has_unmounted: true } => sim.history.note_clean_unmount(self.process.pid),
                Action::RecordOutcome { .. } => {}
                Action::DismissGuardian(ending) => _ = self.guardian.send(guard::GuardianEvent::Ended(ending)),
                Action::Leave { is_clean } => {
                    self.process.begin("leaving");
                    self.node.leave(is_clean).await;
                    return Ok(());
                }
                action => panic!("{action:?} without a signal or a restart"),
            }
        }
    }
}
