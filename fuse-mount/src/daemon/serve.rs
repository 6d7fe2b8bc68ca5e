//! Starts and stops the processes and tasks that accompany a mount while it serves.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::attach::{Attached, log_start, start_tracking, watch_peers};
use super::control::{Served, Socket};
use super::directory_locks::DirectoryLocks;
use super::events::Events;
use super::faults::{Keeper, Sources};
use super::follow::{Following, follow};
use super::plan::{Places, Plan, Role};
use super::registry::{Record, Registration, State};
use super::restart::Restart;
use super::scrub::Scrubber;
use super::services::Services;
use super::volume::Volume;
use super::ward::Guardian;
use crate::coherence::Mode;
use crate::guardian::link::Message;
use crate::system::mountinfo::FsId;
use crate::system::{connection, settings, utab};
use crate::takeover::Tracker;

pub(super) struct Mount {
    pub(super) fs: FsId,
    pub(super) tracker: Option<Arc<Tracker>>,
    pub(super) guardian: Option<Arc<Guardian>>,
    /// Present if the guardian can hold the connection for a new daemon.
    pub(super) restart: Option<Arc<Restart>>,
    pub(super) services: Arc<Services>,
    pub(super) registration: Option<Registration>,
    socket: Option<Socket>,
    faults: Keeper,
    scrubber: Arc<Scrubber>,
    following: Arc<Following>,
    follower: JoinHandle<()>,
    pub(super) background: JoinHandle<()>,
}

impl Mount {
    /// Starts everything that must run before the first request.
    pub(super) fn start(
        plan: &Plan<'_>,
        runtime: &Runtime,
        volume: &Volume,
        attached: &Attached,
        events: Option<&Events>,
    ) -> Self {
        let (fs, tracker, inheritance) = (attached.fs, attached.tracker.clone(), attached.inheritance.as_ref());
        attached.session.notifier().iter().for_each(|kernel| super::proxy::start(kernel, fs, plan.options.single));
        let guardian = guard(plan, runtime, volume, attached);
        if let Role::Successor(takeover) = plan.role {
            takeover.commit();
        }
        if let Some((tracker, locks)) = tracker.as_ref().zip(volume.host.locks()) {
            volume.sharing.iter().for_each(|node| watch_peers(node, &volume.host, tracker, fs));
            runtime.block_on(start_tracking(&volume.fs, tracker, &locks, inheritance));
        }
        let _entered = runtime.enter();
        runtime.spawn(super::budget::enforce(Arc::clone(&volume.fs), attached.session.notifier(), fs));
        let background = runtime.spawn(Arc::clone(&volume.fs).background());
        let (services, following) = (Arc::<Services>::default(), Arc::<Following>::default());
        let restart = guardian.as_ref().filter(|_| !plan.options.foreground).and_then(|guardian| {
            Some(Arc::new(Restart {
                fs: Arc::clone(&volume.fs),
                tracker: tracker.clone()?,
                kernel: attached.session.notifier()?,
                cache: Arc::clone(&volume.host.cache),
                locks: volume.host.locks()?,
                recent_option: ["locks", "rdwr"].into_iter().find(|name| plan.options.term(name).is_some()),
                services: Arc::clone(&services),
                guardian: Arc::clone(guardian),
                turn: tokio::sync::Mutex::default(),
                note: Mutex::default(),
            }))
        });
        restart.iter().for_each(|restart| _ = volume.host.tracker.set(Arc::downgrade(&restart.tracker)));
        volume.sharing.iter().for_each(|sharing| services.start(sharing, &volume.fs, fs, plan));
        let (filesystem, device) = (Arc::clone(&volume.fs), Arc::clone(&volume.device));
        let sources = Sources { fs: filesystem, device, nodes: volume.nodes(), tracker: tracker.clone() };
        let faults = Keeper::start(runtime, sources, &plan.places.target);
        let scrubber = Arc::new(Scrubber::new(volume, faults.clone()));
        let registration = register(fs, &plan.places, volume.fs.uuid());
        let socket = registration.as_ref().and_then(|registration| {
            let served = Served {
                fs: Arc::clone(&volume.fs),
                cache: Arc::clone(&volume.host.cache),
                requests: attached.session.under_way(),
                following: Arc::clone(&following),
                settings: settings::of(&plan.options),
                services: Arc::clone(&services),
                device: plan.places.device.clone(),
                mounted_on: plan.places.target.clone(),
                nodes: volume.nodes(),
                tracker: tracker.clone(),
                directory_locks: volume.host.locks().zip(tracker.clone()).map(|it| DirectoryLocks::new(it.0, it.1)),
                restart: restart.clone(),
                takeover: inheritance.map(|inheritance| inheritance.report.clone()),
                faults: faults.clone(),
                scrubber: Arc::clone(&scrubber),
                roster: events.map(|events| Arc::clone(&events.roster)),
            };
            listen(registration, served)
        });
        log_start(plan, fs, inheritance);
        let follower = runtime.spawn(follow(Arc::clone(&volume.fs), fs, attached.mount_id, Arc::clone(&following)));
        Self {
            fs,
            tracker,
            guardian,
            restart,
            services,
            registration,
            socket,
            faults,
            scrubber,
            following,
            follower,
            background,
        }
    }

    /// Stops everything that uses the volume. The mount's utab entry stays if the connection `is_transferred` to the
    /// guardian.
    pub(super) async fn stop(&mut self, places: &Places, is_handed_over: bool) {
        // The socket file must be removed before the record is.
        self.socket = None;
        if let Some(registration) = &mut self.registration {
            registration.set_state(State::Stopping).ok();
            if !is_handed_over {
                utab::leave(&places.device, &places.target);
            }
        }
        self.services.end().await;
        self.scrubber.end().await;
        self.faults.end().await;
        self.following.end();
        if (&mut self.follower).await.is_err() {
            tracing::error!("internal error: the mount table watcher panicked; please report this bug");
        }
    }
}

/// Starts the guardian of a cluster member. Without one, the mount works until the daemon dies.
fn guard(plan: &Plan<'_>, runtime: &Runtime, volume: &Volume, attached: &Attached) -> Option<Arc<Guardian>> {
    let heartbeat = Box::new(volume.sharing.as_ref()?.well(|until, lease, dead_after| {
        let heartbeat = Message::Heartbeat(until.0, u64::from(lease.as_ms()) * 1000, dead_after.span().0);
        (heartbeat, Duration::from_micros(lease.times().beat().0))
    }));
    if let Err(error) = volume.note.set(volume.mode != Mode::Strict) {
        tracing::warn!(%error, "cannot tell peers on this host that this mount caches attributes");
    }
    attached.tracker.iter().filter(|_| !plan.options.foreground).for_each(|it| super::crash::record_in(it.ledger()));
    let (kernel, ledger) = (attached.session.notifier()?, attached.ledger.clone()?);
    if let Err(error) = connection::make_visible(attached.fs) {
        // A guardian would keep the connection of a dead daemon open, and could not abort it.
        tracing::error!(%error, "cannot start the guardian process: /sys/fs/fuse/connections is unavailable; the mount will not outlive its daemon. Mount fusectl there and mount the volume again");
        return None;
    }
    let (link, note, fs) = (Mutex::default(), Arc::clone(&volume.note), attached.fs);
    let (folder, is_in_front) = (plan.folder.clone(), plan.options.foreground);
    Guardian { link, note, ledger, heartbeat, kernel, fs, folder, is_in_front }
        .start(runtime)
        .inspect_err(
            |error| tracing::error!(%error, "cannot start the guardian process; the mount will not outlive its daemon"),
        )
        .ok()
}

/// Registers the daemon in /run/lunfs. If that fails, the mount works, but commands do not find it and umount(8) does
/// not wait for it.
fn register(fs: FsId, places: &Places, volume: [u8; 16]) -> Option<Registration> {
    Registration::new(fs, &Record::of_this(&places.device, &places.target, places.is_shareable, volume))
        .inspect_err(
            |error| tracing::warn!(%error, "cannot write to /run/lunfs; lunfs commands will not find this mount, and umount may return before all data is on disk"),
        )
        .ok()
}

/// Opens the control socket. If that fails, the mount works, but commands cannot reach it.
fn listen(registration: &Registration, served: Served) -> Option<Socket> {
    let listening = Socket::bind(&registration.socket());
    let mut socket = listening.inspect_err(|error| tracing::warn!(%error, "cannot create the control socket; lunfs commands will not reach this mount")).ok()?;
    tokio::spawn(socket.serve(served));
    Some(socket)
}
