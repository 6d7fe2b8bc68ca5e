//! Starts and stops the processes and tasks that accompany a mount while it serves.

use std::sync::Arc;
use std::time::Duration;

use block::claim::ExclusiveOpen;
use fuse_mount::coherence::CacheMode;
use fuse_mount::takeover::Tracker;
use mounts::connection;
use mounts::mountinfo::FsId;
use node::error::MountError;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::attach::{Attached, log_start, start_tracking, watch_peers};
use super::control::ControlServer;
use super::control_socket::ControlSocket;
use super::copies::TreeCopies;
use super::deleted_files::DeletedFiles;
use super::dependents;
use super::directory_locks::DirectoryLocks;
use super::events::EventTasks;
use super::faults::{FaultPublisher, FaultSources};
use super::file_locks::LockLister;
use super::guardian_handle::GuardianHandle;
use super::mount_watch::{MountWatch, watch};
use super::plan::{DaemonRole, MountPaths, MountPlan};
use super::recorded_losses::RecordedLosses;
use super::registry::{Record, Registration, StandbyMarker, State};
use super::restart::DaemonRestart;
use super::safeguards::{Safeguard, Safeguards};
use super::scrub::ScrubRunner;
use super::services::MountServices;
use super::settings::VolumeSettings;
use super::usage::UsageMeter;
use super::volume::MountedVolume;
use crate::guardian::claim::ClaimStore;
use crate::guardian::link::Message;
use crate::system::remounted::RemountedOptions;
use crate::system::volume_settings::Change;
use crate::system::{settings, utab};

pub(super) struct ActiveMount {
    pub(super) fs: FsId,
    pub(super) tracker: Option<Arc<Tracker>>,
    pub(super) guardian: Option<Arc<GuardianHandle>>,
    /// Present if the guardian can hold the connection for a new daemon.
    pub(super) restart: Option<Arc<DaemonRestart>>,
    pub(super) services: Arc<MountServices>,
    pub(super) registration: Option<Registration>,
    /// Why the mount must be undone; see [`Safeguards`].
    pub(super) refusal: Option<MountError>,
    socket: Option<ControlSocket>,
    faults: FaultPublisher,
    scrubber: Arc<ScrubRunner>,
    mount_watch: Arc<MountWatch>,
    mount_watch_task: JoinHandle<()>,
    pub(super) background: JoinHandle<()>,
}

impl ActiveMount {
    /// Starts everything that must run before the first request.
    pub(super) fn start(
        plan: &MountPlan<'_>,
        runtime: &Runtime,
        volume: &MountedVolume,
        attached: &Attached,
        events: Option<&EventTasks>,
        claim: ExclusiveOpen,
    ) -> Self {
        let fs = attached.fs;
        let tracker = attached.tracker.clone();
        let inheritance = attached.inheritance.as_ref();
        if let Some(kernel) = attached.session.notifier().as_ref() {
            super::proxy::start(kernel, fs, plan.options.single);
        }
        // The marker disappears with the old guardian.
        let outage = StandbyMarker::age(fs).unwrap_or_default();
        let mut safeguards = Safeguards::new(plan);
        let guardian = start_guardian(plan, runtime, volume, attached, claim, &mut safeguards);
        if let DaemonRole::Successor(takeover) = plan.role {
            takeover.commit();
        }
        if let Some((tracker, locks)) = tracker.as_ref().zip(volume.frontend.locks()) {
            if let Some(node) = &volume.cluster_node {
                tracker.admits_holders.store(plan.options.continues_on_loss, std::sync::atomic::Ordering::Relaxed);
                watch_peers(node, &volume.frontend, tracker, fs);
            }
            runtime.block_on(start_tracking(&volume.fs, tracker, &locks, inheritance));
        }
        if inheritance.is_some() {
            super::takeover::paths::restore(&volume.fs, &volume.frontend.cache, fs);
        }
        if volume.mode.is_shared() {
            super::managers::limit_waits(&attached.session.in_flight());
        }
        let stopped_units = dependents::list_of(fs);
        match inheritance.zip(tracker.as_ref()).filter(|_| mounts::fstab::has_systemd()) {
            Some((inheritance, tracker)) if !inheritance.report.is_restart => {
                dependents::restart(fs, tracker, Some(outage))
            }
            Some((_, tracker)) if stopped_units.exists() => dependents::restart(fs, tracker, None),
            // An earlier mount with the same device number may have left the file.
            _ => _ = std::fs::remove_file(&stopped_units),
        }
        let _entered = runtime.enter();
        runtime.spawn(super::budget::enforce(Arc::clone(&volume.fs), attached.session.notifier(), fs));
        let background = runtime.spawn(Arc::clone(&volume.fs).background());
        // A count frees orphans, so it too begins only when the open files are protected.
        let volume_settings = VolumeSettings { fs: Arc::clone(&volume.fs), cluster: volume.cluster() };
        let (quota, is_first) = (Change::of_options(&plan.options).quota, matches!(plan.role, DaemonRole::First));
        let quota_warning = runtime.block_on(volume_settings.start(quota, is_first));
        let services = Arc::<MountServices>::default();
        let mount_watch = Arc::<MountWatch>::default();
        let restart = guardian.as_ref().filter(|_| !plan.options.foreground).and_then(|guardian| {
            Some(Arc::new(DaemonRestart {
                fs: Arc::clone(&volume.fs),
                mount: fs,
                tracker: tracker.clone()?,
                kernel: attached.session.notifier()?,
                cache: Arc::clone(&volume.frontend.cache),
                locks: volume.frontend.locks()?,
                services: Arc::clone(&services),
                guardian: Arc::clone(guardian),
                in_progress: tokio::sync::Mutex::default(),
                note: Mutex::default(),
            }))
        });
        if let Some(restart) = restart.as_ref() {
            _ = volume.frontend.tracker.set(Arc::downgrade(&restart.tracker));
        }
        let filesystem = Arc::clone(&volume.fs);
        let device = Arc::clone(&volume.device);
        let sources = FaultSources { fs: filesystem, device, cluster: volume.cluster(), tracker: tracker.clone() };
        let faults = FaultPublisher::start(runtime, sources, &plan.paths.target);
        let roster = events.map(|events| Arc::clone(&events.roster));
        let scrubber = Arc::new(ScrubRunner::new(volume, faults.clone(), roster.clone()));
        scrubber.start_after_revert(runtime);
        let lock_lister = LockLister::new(volume);
        let usage = UsageMeter::new(&volume.fs, &attached.session.in_flight(), &scrubber);
        let deleted_files = DeletedFiles::new(&volume.fs, fs);
        if let Some(cluster) = volume.cluster() {
            let (locks, deleted) = (lock_lister.clone(), deleted_files.clone());
            super::inquiries::answer(&cluster, &volume.fs, tracker.as_ref(), locks, usage.clone(), deleted);
            if let Some(tracker) = tracker.as_ref().filter(|_| volume.mode.is_shared()) {
                let recorded = RecordedLosses::new(cluster.area(), runtime.handle().clone(), &volume.fs);
                super::peer_losses::follow(cluster, tracker, recorded);
            }
        }
        if is_first {
            RemountedOptions::of(volume.fs.uuid(), &plan.paths.target).remove();
        }
        let record = Record {
            pid: std::process::id(),
            device: plan.paths.device.clone(),
            mounted_on: plan.paths.target.clone(),
            shared: plan.paths.is_shareable,
            volume: Some(volume.fs.uuid()),
            state: State::Serving,
        };
        let registration = safeguards.require(Safeguard::Record, Registration::new(fs, &record));
        let bound = registration.as_ref().map(|it| ControlSocket::bind(&it.socket()));
        let (socket, listener) = bound.and_then(|bound| safeguards.require(Safeguard::Socket, bound)).unzip();
        let refusal = safeguards.refusal;
        if let Some(cluster_node) = volume.cluster_node.as_ref().filter(|_| refusal.is_none()) {
            services.start(cluster_node, &volume.fs, fs, plan);
        }
        if let Some(listener) = listener {
            let server = ControlServer {
                fs: Arc::clone(&volume.fs),
                cache: Arc::clone(&volume.frontend.cache),
                handlers: Arc::downgrade(attached.session.service()),
                requests: attached.session.in_flight(),
                mount_watch: Arc::clone(&mount_watch),
                settings: settings::of(&plan.options),
                services: Arc::clone(&services),
                device: plan.paths.device.clone(),
                mounted_on: plan.paths.target.clone(),
                cluster: volume.cluster(),
                tracker: tracker.clone(),
                directory_locks: volume.frontend.locks().zip(tracker.clone()).map(|it| DirectoryLocks::new(it.0, it.1)),
                restart: restart.clone(),
                takeover: inheritance.map(|inheritance| inheritance.report.clone()),
                faults: faults.clone(),
                scrubber: Arc::clone(&scrubber),
                copies: TreeCopies::new(Arc::clone(&volume.fs)),
                roster,
                stopped_units,
                lock_lister,
                deleted_files,
                mount_warnings: volume.warnings.iter().cloned().chain(quota_warning).collect(),
                usage,
                runner_file: events.map(|events| events.runner_file.clone()),
                guardian: guardian.as_ref().map(Arc::downgrade).unwrap_or_default(),
            };
            runtime.spawn(super::control_socket::serve(listener, server));
        } else if refusal.is_none() {
            super::superblock::on_missing_socket(&volume.fs, plan);
        }
        if refusal.is_none() {
            log_start(plan, fs, inheritance);
        }
        let mount_watch_task =
            runtime.spawn(watch(Arc::clone(&volume.fs), fs, attached.mount_id, Arc::clone(&mount_watch)));
        Self {
            fs,
            tracker,
            guardian,
            restart,
            services,
            registration,
            refusal,
            socket,
            faults,
            scrubber,
            mount_watch,
            mount_watch_task,
            background,
        }
    }

    /// Stops everything that uses the volume. The mount's utab entry stays if the connection `is_transferred` to the
    /// guardian.
    pub(super) async fn stop(&mut self, paths: &MountPaths, is_transferred: bool) {
        // The socket file must be removed before the record is.
        self.socket = None;
        if let Some(registration) = &mut self.registration {
            registration.set_state(State::Stopping).ok();
            if !is_transferred {
                utab::leave(&paths.source, &paths.target);
            }
        }
        self.services.end().await;
        self.scrubber.end().await;
        self.faults.end().await;
        self.mount_watch.end();
        if (&mut self.mount_watch_task).await.is_err() {
            tracing::error!("internal error: the mount table watcher panicked; please report this bug");
        }
    }
}

/// Starts the guardian of a cluster member.
fn start_guardian(
    plan: &MountPlan<'_>,
    runtime: &Runtime,
    volume: &MountedVolume,
    attached: &Attached,
    claim: ExclusiveOpen,
    safeguards: &mut Safeguards<'_>,
) -> Option<Arc<GuardianHandle>> {
    let heartbeat = Box::new(volume.cluster_node.as_ref()?.guardian_heartbeat(|until, lease, dead_after| {
        let heartbeat = Message::Heartbeat(until.0, u64::from(lease.as_ms()) * 1000, dead_after.span().0);
        (heartbeat, Duration::from_micros(lease.times().heartbeat().0))
    }));
    if let Err(error) = volume.cache_note.set(volume.mode != CacheMode::Strict) {
        tracing::warn!(%error, "cannot tell peers on this host that this mount caches attributes");
    }
    if !plan.options.foreground
        && let Some(tracker) = &attached.tracker
    {
        super::crash::record_in(tracker.ledger());
    }
    let kernel = attached.session.notifier()?;
    let ledger = attached.ledger.clone()?;
    // Without fusectl, a guardian would keep the connection of a dead daemon open, and could not abort it.
    safeguards.require(Safeguard::Fusectl, connection::make_visible(attached.fs))?;
    let link = Mutex::default();
    let cache_note = Arc::clone(&volume.cache_note);
    let fs = attached.fs;
    let working_dir = plan.working_dir.clone();
    let has_successors = !plan.options.foreground && !plan.options.single;
    let claim = has_successors.then(|| ClaimStore::new(claim)).transpose();
    // Programs wait for a daemon that replaces another one, and it continues in any case.
    let awaits_start = matches!(plan.role, DaemonRole::First);
    let started = claim.and_then(|claim| {
        GuardianHandle { link, cache_note, claim, ledger, heartbeat, kernel, fs, working_dir }
            .start(runtime, awaits_start)
    });
    safeguards.require(Safeguard::Guardian, started)
}
