//! Runs a daemon according to its [plan](super::plan), and executes the actions of its [state
//! machine](super::lifecycle).

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use block::claim::ExclusiveOpen;
use fs_core::error::remedy;
use fs_core::glock::service::LockService;
use fuse::{FuseNodeId, Notifier};
use fuse_mount::coherence::{CacheMode, KernelCache};
use fuse_mount::own_mount::MountCall;
use futures_util::future::{FutureExt, OptionFuture};
use mounts::connection;
use mounts::mountinfo::FsId;
use node::error::{MountError, one_line};
use node::runtime::ClusterNode;
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use super::attach::{Attached, attach, take_over};
use super::detach::Reporter;
use super::events::EventTasks;
use super::lifecycle::{Action, DaemonEvent, Lifecycle};
use super::plan::{DaemonRole, MountPlan};
use super::registry::State;
use super::serve::ActiveMount;
use super::superblock::{self, DestroyReply};
use super::volume::MountedVolume;
use super::{MountRequest, memory, priority};
use crate::error::{DaemonError, status};
use crate::guardian::link::CacheNote;
use crate::guardian::machine::{Backoff, Ending};
use crate::guardian::successor;
use crate::system::utab;

/// How long the kernel may take to invalidate a file: it waits for requests that may wait for the disk.
const INVALIDATION_MAX: Duration = Duration::from_secs(5);

/// Mounts and serves until the end of the mount.
pub(super) fn run(request: &MountRequest, role: DaemonRole<'_>, reporter: &mut Reporter) -> Result<(), DaemonError> {
    memory::keep_large_buffers();
    memory::protect();
    if request.options.runs_services {
        priority::raise();
    }
    superblock::pin_namespace();
    let plan = &MountPlan::new(request, role)?;
    let paths = &plan.paths;
    if matches!(role, DaemonRole::First) {
        reporter.publish_waits(paths.device.clone(), paths.target.clone());
    }
    let fuse = support::features::open_fuse().map_err(DaemonError::NoFuse)?;
    let (mut claim, device) = paths.open(&plan.options)?;
    if let DaemonRole::Successor(takeover) = role
        && let Some(exclusive) = takeover.claim.lock().take()
    {
        claim.inherit(exclusive);
    }
    paths.check_file_size_limit(device.geometry().size_bytes)?;
    // The daemon must not keep its initial working directory busy.
    std::env::set_current_dir("/").map_err(DaemonError::system("changing to the root directory"))?;

    let runtime = node::admin::runtime()?;
    let mut signals = Signals::listen(&runtime).map_err(DaemonError::system("listening for signals"))?;
    let cache_note =
        Arc::new(CacheNote::create().map_err(DaemonError::system("setting up the record of cached inodes"))?);
    let volume = runtime.block_on(MountedVolume::mount(plan, device, Arc::clone(&cache_note), signals.next()))?;
    let events = volume.cluster().map(|nodes| EventTasks::start(&runtime, nodes, &paths.target, volume.fs.uuid()));
    let attached = if let DaemonRole::Successor(takeover) = role {
        drop(fuse);
        take_over(plan, &runtime, &volume, takeover).map_err(DaemonError::system("taking over the mount"))
    } else {
        if let Some(events) = events.as_ref() {
            runtime.block_on(events.roster.note_mount());
        }
        if reporter.is_awaited() {
            attach(plan, &runtime, &volume, fuse, &mut claim)
        } else {
            Err(DaemonError::Node(MountError::Interrupted))
        }
    };
    let mode = volume.mode;
    let lifecycle = Lifecycle::default();
    let mut driver =
        DaemonDriver { plan, lifecycle, volume, events, mount: None, result: Ok(()), ending: Ending::Unmounted };
    let served =
        attached.and_then(|attached| driver.serve(&runtime, attached, claim.exclusive_open(), &mut signals, reporter));
    let destroy_reply = served.map_err(|error| driver.result = Err(error)).ok();
    // The kernel may release the device before the daemon's last write, so the claim must exclude other programs again.
    claim.keep_exclusive();
    runtime.block_on(driver.handle(DaemonEvent::SessionEnded { is_transferred: driver.is_transferred() }));

    // The order matters: close the device, drop the claim, remove the record, and only then let umount(2) return.
    let DaemonDriver { volume, events, mount, result, ending, .. } = driver;
    let store = mount.as_ref().and_then(|mount| mount.guardian.as_ref()?.claim.as_ref());
    let stays_claimed = store.is_some() && ending != Ending::Unmounted && claim.excludes_others();
    if let Some(store) = store.filter(|_| !stays_claimed) {
        store.clear();
    }
    let registration = mount.and_then(|mount| mount.registration);
    drop((volume, events));
    runtime.shutdown_background();
    drop(claim);
    // Unless the volume was unmounted, the record stays: the next daemon reads the volume's UUID from it.
    if let Some(registration) = registration.filter(|_| ending == Ending::Unmounted) {
        registration.unlink();
    }
    drop(destroy_reply);
    if !stays_claimed {
        block::claim::await_successor(&paths.device);
    }
    match (ending, mode) {
        (Ending::Evicted, CacheMode::Unseen) if plan.defers_joining && !plan.options.foreground => {
            tracing::warn!(device = %paths.device.display(), "another node has mounted the volume; remounting as a cluster member");
            successor::remount(&plan.working_dir, Backoff::default(), None);
            Ok(())
        }
        (Ending::Evicted, CacheMode::Unseen) => Err(DaemonError::Outdated { device: paths.device.clone() }),
        (Ending::Evicted, _) => Err(DaemonError::Evicted { device: paths.device.clone() }),
        _ => result,
    }
}

struct DaemonDriver<'a> {
    plan: &'a MountPlan<'a>,
    lifecycle: Lifecycle,
    volume: MountedVolume,
    /// Present if the node is a cluster member.
    events: Option<EventTasks>,
    /// `None` if the volume could not be attached.
    mount: Option<ActiveMount>,
    /// The first failure.
    result: Result<(), DaemonError>,
    ending: Ending,
}

impl DaemonDriver<'_> {
    /// Serves requests until the session ends.
    fn serve(
        &mut self,
        runtime: &Runtime,
        attached: Attached,
        claim: ExclusiveOpen,
        signals: &mut Signals,
        reporter: &mut Reporter,
    ) -> Result<DestroyReply, DaemonError> {
        let MountPlan { paths, options, role, .. } = self.plan;
        let events = self.events.as_ref();
        let mount = self.mount.insert(ActiveMount::start(self.plan, runtime, &self.volume, &attached, events, claim));
        super::in_use::SuperblockWatch::start(runtime, &self.volume);
        let Attached { session, fs, kind, .. } = attached;
        let can_transfer = mount.restart.is_some();
        let kernel = session.notifier();
        let (ended, mut session_end) = oneshot::channel();
        std::thread::Builder::new()
            .name("lunfs-session".to_owned())
            .spawn(move || ended.send(session.run()))
            .inspect_err(|_| detach_now(fs))
            .map_err(DaemonError::system("starting threads"))?;
        let refusal = mount.refusal.take();
        if refusal.is_none() && mount.registration.is_some() && !matches!(role, DaemonRole::Successor(_)) {
            let mut utab_options = options.ignored.clone();
            // Without it, systemd would stop the network before the volume is unmounted.
            if !options.single && utab_options.iter().all(|option| option != utab::NETDEV) {
                utab_options.push(utab::NETDEV.to_owned());
            }
            // This runs a program from PATH, which may lead into the mount, so the session must run first.
            utab::enter(kind, &paths.source, &paths.target, &utab_options);
        }
        if let Some(refusal) = refusal {
            // The mount command gets this error once the volume is closed.
            self.result = Err(refusal.into());
            runtime.spawn(unmount(fs, Arc::clone(&self.volume.frontend.cache), true));
        } else if !reporter.report(status::OK, "") {
            tracing::warn!("mount command was interrupted; unmounting");
            runtime.spawn(unmount(fs, Arc::clone(&self.volume.frontend.cache), true));
        }
        // If no guardian can take the connection, the daemon acts on an eviction only once the node has invalidated the
        // caches, or has had a second to do so.
        let replaceable = self.volume.cluster_node.as_ref().filter(|_| !can_transfer).map(ClusterNode::replaceable);
        let lost = self.volume.lost.clone().map(|lost| replaceable.unwrap_or(lost));
        let mut evicted = pin!(async { Some(lost?.wait_for(|lost| *lost).await.is_ok()) }.fuse());
        let mut invalidated = pin!(invalidate_without_lease(&self.volume, kernel).fuse());
        let ended = runtime.block_on(async {
            self.handle(DaemonEvent::Attached { can_transfer }).await;
            loop {
                let event = tokio::select! {
                    ended = &mut session_end => break ended,
                    () = &mut invalidated => DaemonEvent::CachesExpire,
                    Some(true) = &mut evicted => DaemonEvent::Evicted,
                    () = signals.next() => DaemonEvent::Signal,
                };
                self.handle(event).await;
            }
        });
        if !self.is_transferred() {
            tracing::info!(device = %paths.device.display(), "unmounted; writing back dirty data");
            if let Some(node) = &self.volume.cluster_node {
                node.begin_unmount();
            }
            runtime.block_on(commit_while_leased(&self.volume));
        }
        let ended = ended.unwrap_or_else(|_| Err(io::Error::other("the FUSE session thread panicked")));
        Ok(DestroyReply::new(ended.map_err(DaemonError::system("serving the kernel's requests"))?, !options.single))
    }

    fn is_transferred(&self) -> bool {
        let tracker = self.mount.as_ref().and_then(|mount| mount.tracker.as_ref());
        tracker.map_or(matches!(self.plan.role, DaemonRole::Successor(_)), |tracker| tracker.is_closed())
    }

    async fn handle(&mut self, event: DaemonEvent) {
        let mut actions = VecDeque::from(self.lifecycle.handle(event));
        while let Some(action) = actions.pop_front() {
            let result = self.perform(action).await;
            actions.extend(result.into_iter().flat_map(|event| self.lifecycle.handle(event)));
        }
    }

    /// Executes an action, and returns the event that results from it, if any.
    async fn perform(&mut self, action: Action) -> Option<DaemonEvent> {
        let mount = self.mount.as_mut();
        match action {
            Action::Thaw => self.volume.fs.end_freezing(),
            // On `fuseblk`, umount(2) returns only after the session's end, so this runs as a task.
            Action::Unmount => {
                let (fs, services) = mount.map(|mount| (mount.fs, Arc::clone(&mount.services)))?;
                if let Some(node) = &self.volume.cluster_node {
                    node.begin_unmount();
                }
                let has_lease = self.volume.single_node.as_ref().is_none_or(LockService::is_lease_valid);
                let cache = Arc::clone(&self.volume.frontend.cache);
                tokio::spawn(async move {
                    services.drain().await;
                    unmount(fs, cache, has_lease).await;
                });
            }
            Action::TransferConnection => {
                let restart = mount?.restart.clone()?;
                tokio::task::spawn_blocking(move || restart.transfer_connection(Ending::Evicted));
            }
            Action::Abort => {
                let fs = mount?.fs;
                if let Err(error) = connection::make_visible(fs).and_then(|()| connection::abort(fs)) {
                    tracing::error!(%error, "cannot abort the FUSE connection for a remount; unmount the volume and mount it again");
                }
            }
            Action::CloseVolume { is_transferred } => return Some(self.close_volume(is_transferred).await),
            Action::WriteRestartNote => mount?.restart.as_ref()?.write_note(),
            Action::ReleaseLocks => super::takeover::reclaim::release_early(mount?.tracker.as_ref()?.ledger()),
            Action::RecordOutcome { has_unmounted } => self.record_outcome(has_unmounted).await,
            Action::DismissGuardian(ending) => mount?.guardian.as_ref()?.dismiss(ending),
            Action::Leave { is_clean } => self.volume.cluster_node.take()?.leave(is_clean).await,
            Action::Exit(ending) => self.ending = ending,
        }
        None
    }

    async fn close_volume(&mut self, is_transferred: bool) -> DaemonEvent {
        let MountedVolume { fs, cluster_node, lost, .. } = &self.volume;
        let paths = &self.plan.paths;
        OptionFuture::from(self.mount.as_mut().map(|mount| mount.stop(paths, is_transferred))).await;
        OptionFuture::from(self.events.as_ref().map(EventTasks::flush)).await;
        if is_transferred {
            fs.keep_orphans();
            fs.keep_in_use_mark().await;
        }
        let closed = node::runtime::unmount(fs, cluster_node.as_ref().filter(|_| !is_transferred)).await;
        if let (Ok(()), Err(cause)) = (&self.result, &closed) {
            let problem = format!("{}; {}", one_line(cause), remedy(cause));
            self.result = Err(DaemonError::Node(MountError::NotClean { device: paths.device.clone(), problem }));
        }
        let is_restart = self.mount.iter().flat_map(|mount| &mount.restart).any(|restart| restart.is_committed());
        DaemonEvent::VolumeClosed {
            is_clean: closed.is_ok(),
            is_restart,
            is_evicted: lost.iter().any(|lost| *lost.borrow()),
        }
    }

    async fn record_outcome(&mut self, has_unmounted: bool) {
        OptionFuture::from(self.events.as_ref().map(|events| events.end(has_unmounted))).await;
        if let Some(mount) = &mut self.mount {
            if (&mut mount.background).await.is_err() {
                tracing::error!("internal error: the background task panicked; please report this bug");
            }
            let state = match &self.result {
                Ok(()) => State::Clean,
                Err(DaemonError::Node(MountError::NotClean { problem, .. })) => State::Failed(problem.clone()),
                Err(error) => State::Failed(one_line(error)),
            };
            if let Some(registration) = &mut mount.registration {
                registration.set_state(state).ok();
            }
        }
        self.volume.corruption.record(self.volume.fs.withdrawn().as_ref()).await;
    }
}

/// Commits the journal of a shared mount, or returns when the lease lapses. This precedes every step of an unmount that
/// needs a peer, and the start of the time limit of umount(2).
async fn commit_while_leased(volume: &MountedVolume) {
    let Some(cluster_node) = volume.cluster_node.as_ref().filter(|_| volume.mode.is_shared()) else { return };
    let fs = Arc::clone(&volume.fs);
    let lease = cluster_node.single_node_locks();
    tokio::select! {
        // A task, because a commit must not be dropped. Closing the volume reports its error.
        _ = tokio::spawn(async move { fs.commit().await }) => {}
        () = lease.lapsed() => {}
    }
}

/// Invalidates the kernel's caches whenever the lease of `MountedVolume::single_node` lapses, because on such a mount
/// the kernel caches without timeouts. No request is served without a lease, so the caches stay empty. Returns when the
/// lease is lost permanently, or at once if the mount has no such lease.
fn invalidate_without_lease(volume: &MountedVolume, kernel: Option<Notifier>) -> impl Future<Output = ()> + use<> {
    let fs = Arc::clone(&volume.fs);
    let single_node = volume.single_node.clone();
    async move {
        let Some((single_node, kernel)) = single_node.zip(kernel) else { return };
        loop {
            single_node.lapsed().await;
            // This fails before Linux 6.16, where invalidating the attributes of the directories must suffice.
            kernel.expire_all_entries().ok();
            let known = fs.known_inodes().into_iter().map(|ino| FuseNodeId(ino.get()));
            let pages = kernel.start_invalidating(known.chain([FuseNodeId::ROOT]).collect());
            let wait = move || std::iter::repeat_with(|| pages.recv_timeout(INVALIDATION_MAX)).find_map(Result::err);
            if let Ok(Some(RecvTimeoutError::Timeout)) = tokio::task::spawn_blocking(wait).await {
                tracing::error!(
                    "the node has no lease, and requests block the invalidation of the page cache; programs may see stale data until they end"
                );
            }
            if single_node.wait_for_lease().await.is_err() {
                return;
            }
        }
    }
}

/// Unmounts after a signal or an interrupted mount command, by force if the mount is busy. If `has_lease` is false, the
/// daemon cannot serve the writeback of dirty pages.
async fn unmount(fs: FsId, cache: Arc<KernelCache>, has_lease: bool) {
    let unmounted = tokio::task::spawn_blocking(move || {
        if let Err(error) = MountCall::Unmount.run_on(fs) {
            tracing::warn!(%error, "mount is busy; forcing the unmount, after which open files fail");
            // Pages dirtied through mmap exist only in the kernel so far.
            if !has_lease {
                tracing::warn!("dirty mmap pages are lost because the node has no lease");
            } else if let Err(error) = MountCall::Sync.run_on(fs) {
                tracing::warn!(%error, "cannot write back dirty mmap pages; they may be lost");
            }
            // Newer kernels accept no invalidation after the abort, and mappings would keep their pages.
            let invalidations =
                Handle::current().block_on(cache.clock.timeout(INVALIDATION_MAX, cache.invalidate_open_files()));
            if invalidations.is_none() {
                tracing::error!("requests block the invalidation of the page cache; mappings may show stale data");
            }
            detach_now(fs);
        }
    });
    if unmounted.await.is_err() {
        tracing::error!("internal error: the unmount task panicked; please report this bug");
    }
}

/// Detaches the mount and aborts the FUSE connection, even if programs use it.
fn detach_now(fs: FsId) {
    let connection = connection::Connection::open(fs);
    MountCall::Detach.run_on(fs).ok();
    if let Err(error) = connection.and_then(|connection| connection.abort()) {
        tracing::debug!(%error, "no FUSE connection to abort");
    }
}

/// SIGTERM, SIGINT and SIGHUP.
pub(super) struct Signals([Signal; 3]);

impl Signals {
    pub(super) fn listen(runtime: &Runtime) -> io::Result<Self> {
        let _entered = runtime.enter();
        Ok(Self([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?, signal(SignalKind::hangup())?]))
    }

    async fn next(&mut self) {
        futures_util::future::select_all(self.0.iter_mut().map(|signal| signal.recv().boxed())).await;
    }
}
