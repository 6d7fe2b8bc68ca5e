//! Serving a mounted volume, and the ways in which that ends.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use block::claim::Claim;
use block::device::BlockDevice;
use fs_core::error::remedy;
use fs_core::fs::Fs;
use fs_core::glock::service::LockService;
use futures_util::FutureExt;
use node::runtime::{Alone, Neighbourhood, Sharing};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};

use super::Places;
use super::attach::{Attached, attach, log_start, start_tracking, take_over, watch_peers};
use super::control::{Served, Socket};
use super::detach::Reporter;
use super::faults::{Keeper, Sources};
use super::follow::{Following, Own, follow};
use super::registry::{Record, Registration, State};
use super::restart::Restart;
use super::services::Services;
use super::superblock::DestroyReply;
use super::takeover::Takeover;
use super::ward::{Guardian, Signaller, Well};
use crate::coherence::guarded::Word;
use crate::error::{MountError, one_line, status};
use crate::handlers::{Handlers, IsSuperseded};
use crate::host::KernelHost;
use crate::kernel::{Ended, NodeId, Notifier, Tracker};
use crate::system::mountinfo::FsId;
use crate::system::options::Options;
use crate::system::own_mount::Call;
use crate::system::{connection, settings, utab};

/// How long the kernel may take to forget a file: it waits for requests that may wait for the disk.
const FORGET_MAX: Duration = Duration::from_secs(5);

/// A volume that can answer, and the connection that will bring the questions.
pub(super) struct Volume<'a> {
    pub(super) runtime: &'a Runtime,
    pub(super) fs: Arc<Fs>,
    /// Behind the lease gate.
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) handlers: Arc<Handlers>,
    pub(super) fuse: OwnedFd,
    /// Who else has it.
    pub(super) nodes: Option<Neighbourhood>,
    /// Where others may come to have it, although this node has it for itself.
    pub(super) alone: Option<Alone>,
    /// What a guardian needs, where other nodes may go on without this one.
    pub(super) guarded: Option<Guarded>,
    pub(super) sharing: Option<&'a Sharing>,
    /// The connection of an earlier daemon, which takes the place of `fuse`.
    pub(super) takeover: Option<&'a Takeover>,
    pub(super) is_superseded: IsSuperseded,
}

/// What a guardian has to know.
pub(super) struct Guarded {
    pub(super) host: Arc<KernelHost>,
    pub(super) well: Well,
    /// Where paths of this program's arguments begin.
    pub(super) folder: PathBuf,
}

/// How serving ended.
pub(super) struct End {
    pub(super) result: Result<(), MountError>,
    /// Nobody has to recover the journal.
    pub(super) is_clean: bool,
    /// A new daemon follows.
    pub(super) is_restart: bool,
    /// To be dismissed.
    pub(super) guardian: Option<Guardian>,
    /// To be taken away when the device is free.
    pub(super) registration: Option<Registration>,
    /// On `fuseblk`, umount(2) returns when it is dropped: the last thing to be done.
    pub(super) ended: Option<DestroyReply>,
}

/// Attaches the volume to the mount point, serves until it is unmounted, and writes everything. Afterwards nothing uses
/// the device any more.
pub(super) fn serve(
    mut volume: Volume<'_>,
    claim: &mut Claim,
    stops: &mut Stops,
    places: &Places,
    options: &Options,
    reporter: &mut Reporter,
) -> End {
    let (runtime, fs, nodes) = (volume.runtime, Arc::clone(&volume.fs), volume.nodes.clone());
    let (guarded, alone) = (volume.guarded.take(), volume.alone.take());
    let host = guarded.as_ref().map(|guarded| Arc::clone(&guarded.host));
    let locks = host.as_ref().and_then(|host| host.file_locks.get().cloned()).filter(|_| !options.single);
    let (mut registration, mut socket, mut ended, mut follower, mut guardian) = (None, None, None, None, None);
    let (mut background, mut tracker, mut restart) = (None, None, None);
    let (device, mut faults) = (Arc::clone(&volume.device), None);
    let following = Arc::new(Following::default());
    let (sharing, takeover, services) = (volume.sharing, volume.takeover, Arc::clone(&stops.services));
    let attached = match takeover.zip(locks.as_deref()) {
        Some((takeover, locks)) => take_over(volume, takeover, locks, options),
        None => attach(volume, claim, places, options, reporter),
    };
    let served = attached.and_then(|mut attached| {
        attached.session.notifier().iter().for_each(|kernel| super::proxy::start(kernel, attached.fs, options.single));
        guardian = guarded.and_then(|guarded| guard(runtime, &attached, guarded, options));
        takeover.iter().for_each(|takeover| takeover.commit());
        tracker.clone_from(&attached.tracker);
        let inheritance = attached.inheritance.take();
        if let Some((tracker, locks)) = tracker.as_ref().zip(locks.as_ref()) {
            host.iter().for_each(|host| watch_peers(runtime, host, tracker, attached.fs));
            start_tracking(runtime, (&fs, tracker, locks), inheritance.as_ref());
        }
        background = Some(runtime.spawn(Arc::clone(&fs).background()));
        let successor = guardian.as_ref().filter(|_| !options.foreground).map(|it| it.signaller.clone());
        stops.hand_over = tracker.clone().zip(successor);
        if stops.hand_over.is_some() {
            // The guardian invalidates the caches, so the daemon need not wait for that.
            stops.expelled = sharing.map(Sharing::lost);
        }
        restart = stops.hand_over.clone().and_then(|(tracker, guardian)| {
            Some(Arc::new(Restart {
                fs: Arc::clone(&fs),
                tracker,
                kernel: attached.session.notifier()?,
                cache: Arc::clone(&host.as_ref()?.cache),
                locks: locks.clone()?,
                services: Arc::clone(&services),
                guardian,
                turn: tokio::sync::Mutex::default(),
                note: parking_lot::Mutex::default(),
            }))
        });
        if let Some(sharing) = sharing {
            let _entered = runtime.enter();
            services.start(sharing, &fs, (attached.fs, &places.target), options);
        }
        let sources = Sources { fs: Arc::clone(&fs), device, nodes: nodes.clone(), tracker: tracker.clone() };
        let keeper = faults.insert(Keeper::start(runtime, sources, &places.target)).clone();
        registration = register(&attached, places, places.is_shareable, fs.uuid());
        if let Some(registration) = &registration {
            let served = Served {
                fs: Arc::clone(&fs),
                requests: attached.session.under_way(),
                following: Arc::clone(&following),
                settings: settings::of(options),
                services: Arc::clone(&services),
                device: places.device.clone(),
                mounted_on: places.target.clone(),
                nodes,
                tracker: tracker.clone(),
                restart: restart.clone(),
                takeover: inheritance.as_ref().map(|inheritance| inheritance.report.clone()),
                faults: keeper,
            };
            socket = listen(runtime, registration, served);
        }
        let mut entered = options.ignored.clone();
        if !options.single && entered.iter().all(|option| option != utab::NETDEV) {
            // systemd reads it there. Without it, the network would stop before the volume is unmounted.
            entered.push(utab::NETDEV.to_owned());
        }
        let entered = registration.as_ref().filter(|_| takeover.is_none()).map(|_| entered.as_slice());
        log_start(places, attached.fs, inheritance.as_ref());
        let own = Own { fs: attached.fs, mount_id: attached.mount_id };
        follower = Some(runtime.spawn(follow(Arc::clone(&fs), own, Arc::clone(&following))));
        let session_end = serve_attached(runtime, (&fs, alone), attached, stops, (places, entered), reporter)?;
        ended = Some(DestroyReply::new(session_end, !options.single));
        Ok(())
    });
    // The kernel may release the device before the last write.
    claim.keep_exclusive();
    // Its name is free before that of the record.
    drop(socket);
    // The mount stays, and its guardian looks after the kernel's caches.
    let is_handed_over = tracker.as_ref().map_or(takeover.is_some(), |tracker| tracker.is_closed());
    if let Some(registration) = &mut registration {
        registration.set_state(State::Stopping).ok();
        if !is_handed_over {
            utab::leave(&places.device, &places.target);
        }
    }
    runtime.block_on(std::mem::take(&mut stops.services).end());
    faults.into_iter().for_each(|keeper| runtime.block_on(keeper.end()));
    following.end();
    if follower.is_some_and(|follower| runtime.block_on(follower).is_err()) {
        tracing::error!("internal error: the mount table watcher panicked; please report this bug");
    }
    if is_handed_over {
        fs.keep_orphans();
    }
    let stopped = stop(runtime, &fs, sharing.filter(|_| !is_handed_over), places);
    let restart = restart.filter(|restart| restart.is_committed());
    if let Some(tracker) = tracker.as_ref().filter(|_| is_handed_over && restart.is_none() && stopped.is_ok()) {
        super::takeover::reclaim::release_early(tracker.ledger());
    }
    restart.iter().filter(|_| stopped.is_ok()).for_each(|restart| restart.leave_note());
    if background.is_some_and(|background| runtime.block_on(background).is_err()) {
        tracing::error!("internal error: the background task panicked; please report this bug");
    }
    if let Some(registration) = &mut registration {
        let state = match served.as_ref().and(stopped.as_ref()) {
            Ok(()) => State::Clean,
            Err(MountError::NotClean { problem, .. }) => State::Failed(problem.clone()),
            Err(error) => State::Failed(one_line(error)),
        };
        registration.set_state(state).ok();
    }
    End {
        is_clean: stopped.is_ok(),
        is_restart: restart.is_some(),
        result: served.and(stopped),
        guardian,
        registration,
        ended,
    }
}

/// Without a guardian everything works until the daemon dies.
fn guard(runtime: &Runtime, attached: &Attached, guarded: Guarded, options: &Options) -> Option<Guardian> {
    let Guarded { host, well, folder } = guarded;
    let ledger = attached.tracker.as_ref().map(|tracker| Arc::clone(tracker.ledger()));
    ledger.iter().filter(|_| !options.foreground).for_each(super::crash::record_in);
    let kernel = attached.session.notifier()?;
    if let Err(error) = connection::make_visible(attached.fs) {
        // It would keep the connection of a dead daemon alive, and could not end it.
        tracing::error!(%error, "cannot start the guardian process: /sys/fs/fuse/connections is unavailable; the mount will not outlive its daemon. Mount fusectl there and mount the volume again");
        return None;
    }
    Guardian::start(
        runtime,
        (Arc::clone(&host.cache.table), ledger, well),
        (kernel, attached.fs),
        (&folder, options.foreground),
    )
    .inspect_err(
        |error| tracing::error!(%error, "cannot start the guardian process; the mount will not outlive its daemon"),
    )
    .ok()
}

/// Without registration everything works but that umount(8) waits.
fn register(attached: &Attached, places: &Places, shared: bool, volume: [u8; 16]) -> Option<Registration> {
    Registration::new(attached.fs, &Record::of_this(&places.device, &places.target, shared, volume))
        .inspect_err(
            |error| tracing::warn!(%error, "cannot write to /run/lunfs; lunfs commands will not find this mount, and umount may return before all data is on disk"),
        )
        .ok()
}

/// Without the socket everything works but the commands that need it.
fn listen(runtime: &Runtime, registration: &Registration, served: Served) -> Option<Socket> {
    let _entered = runtime.enter();
    let listening = Socket::bind(&registration.socket());
    let mut socket = listening.inspect_err(|error| tracing::warn!(%error, "cannot create the control socket; lunfs commands will not reach this mount")).ok()?;
    runtime.spawn(socket.serve(served));
    Some(socket)
}

fn serve_attached(
    runtime: &Runtime,
    (volume, alone): (&Arc<Fs>, Option<Alone>),
    attached: Attached,
    stops: &mut Stops,
    (places, entered): (&Places, Option<&[String]>),
    reporter: &mut Reporter,
) -> Result<Ended, MountError> {
    let Attached { session, fs, kind, .. } = attached;
    let kernel = session.notifier();
    let (ended, session_end) = oneshot::channel();
    std::thread::Builder::new()
        .name("lunfs-session".to_owned())
        .spawn(move || ended.send(session.run()))
        .inspect_err(|_| detach_now(fs))
        .map_err(MountError::system("starting threads"))?;
    if let Some(options) = entered {
        // That runs a program, which is looked for in the folders of PATH: this may be one of them by now.
        utab::enter(kind, &places.device, &places.target, options);
    }
    runtime.block_on(async {
        if !reporter.report(status::OK, "") {
            tracing::warn!("mount command was interrupted; unmounting");
            tokio::spawn(unmount(fs, true));
        }
        let result = wait(session_end, stops, volume, (fs, kernel.zip(alone))).await;
        if stops.hand_over.as_ref().is_none_or(|(tracker, _)| !tracker.is_closed()) {
            tracing::info!(device = %places.device.display(), "unmounted; writing back dirty data");
        }
        result.map_err(MountError::system("serving the kernel's requests"))
    })
}

/// Waits for the end of the session. Signals bring it about; what they start goes on beside, because on `fuseblk`
/// umount(2) returns only after the session's end.
async fn wait(
    mut session_end: oneshot::Receiver<io::Result<Ended>>,
    stops: &mut Stops,
    volume: &Fs,
    (fs, alone): (FsId, Option<(Notifier, Alone)>),
) -> io::Result<Ended> {
    // Over when this node will never have the volume for itself again.
    let alone = alone.as_ref();
    let believed = async {
        if let Some((kernel, alone)) = alone {
            believe_while_alone(volume, kernel, alone).await
        }
    };
    let believed = believed.boxed().shared();
    loop {
        tokio::select! {
            ended = &mut session_end => return ended.unwrap_or_else(|_| Err(io::Error::other("the FUSE session thread panicked"))),
            () = believed.clone(), if believed.peek().is_none() => {}
            stop = stops.next() => {
                // What waits for a thaw would keep the volume in use for ever.
                volume.end_freezing();
                match stop {
                    Stop::Signal => {
                        let answers = alone.is_none_or(|(_, alone)| alone.is_in_force());
                        let services = Arc::clone(&stops.services);
                        drop(tokio::spawn(async move {
                            services.drain().await;
                            unmount(fs, answers).await;
                        }));
                    }
                    Stop::Expelled if let Some((tracker, guardian)) = stops.hand_over.clone() => {
                        tokio::task::spawn_blocking(move || {
                            tracker.close();
                            guardian.end(Word::Ends { again: true });
                        });
                    }
                    // The mount stays, dead, until the next daemon takes its place.
                    Stop::Expelled => {
                        // Newer kernels (Linux 7.3, not 6.18) take no notification after the connection has ended.
                        believed.clone().await;
                        if let Err(error) = connection::make_visible(fs).and_then(|()| connection::abort(fs)) {
                            tracing::error!(%error, "cannot abort the FUSE connection for a remount; unmount the volume and mount it again");
                        }
                    }
                }
            }
        }
    }
}

/// Where this node has the volume for itself, its kernel believes everything for ever: it forgets that whenever others may have the volume. The volume
/// answers nothing then, so nothing old comes back. Returns when that is so for good.
async fn believe_while_alone(volume: &Fs, kernel: &Notifier, alone: &Alone) {
    loop {
        alone.lapsed().await;
        forget(kernel, volume).await;
        if alone.in_force().await.is_err() {
            return;
        }
    }
}

/// Makes the kernel forget what it has of the volume. Files that wait for a request follow when that is answered.
async fn forget(kernel: &Notifier, volume: &Fs) {
    // An error: before Linux 6.16 it goes on believing names.
    kernel.expire_all_entries().ok();
    let known = volume.known_inodes().into_iter().map(|ino| NodeId(ino.get()));
    let forgotten = kernel.forget(known.chain([NodeId::ROOT]).collect());
    let all = move || while forgotten.recv_timeout(FORGET_MAX).is_ok() {};
    tokio::task::spawn_blocking(all).await.ok();
}

/// Unmounts on behalf of a signal: also if somebody uses the volume. `answers`: it can be asked for something.
async fn unmount(fs: FsId, answers: bool) {
    let unmounted = tokio::task::spawn_blocking(move || {
        if let Err(error) = Call::Unmount.on(fs) {
            tracing::warn!(%error, "mount is busy; forcing the unmount, after which open files fail");
            // Pages that were changed through mmap are only in the kernel yet.
            if !answers {
                tracing::warn!("dirty mmap pages are lost because the node has no lease");
            } else if let Err(error) = Call::Sync.on(fs) {
                tracing::warn!(%error, "cannot write back dirty mmap pages; they may be lost");
            }
            detach_now(fs);
        }
    });
    if unmounted.await.is_err() {
        tracing::error!("internal error: the unmount task panicked; please report this bug");
    }
}

/// Takes the volume out of the tree and ends the connection, whoever uses it.
fn detach_now(fs: FsId) {
    Call::Detach.on(fs).ok();
    if let Err(error) = connection::abort(fs) {
        tracing::debug!(%error, "no FUSE connection to abort");
    }
}

/// Writes everything and leaves the volume.
fn stop(runtime: &Runtime, fs: &Fs, sharing: Option<&Sharing>, places: &Places) -> Result<(), MountError> {
    runtime.block_on(node::runtime::unmount(fs, sharing)).map_err(|cause| MountError::NotClean {
        device: Path::to_owned(&places.device),
        problem: format!("{}; {}", one_line(&cause), remedy(&cause)),
    })
}

/// Why a mount has to end.
pub(super) enum Stop {
    Signal,
    Expelled,
}

/// What ends a mount, other than unmounting it.
pub(super) struct Stops {
    /// Becomes true when others go on without this node.
    pub(super) expelled: Option<watch::Receiver<bool>>,
    /// Where the connection can be left to the guardian.
    hand_over: Option<(Arc<Tracker>, Signaller)>,
    /// They are stopped before a signal unmounts the volume.
    services: Arc<Services>,
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Stops {
    pub(super) fn listen(runtime: &Runtime) -> Result<Self, MountError> {
        let _entered = runtime.enter();
        let listen = || {
            Ok(Self {
                expelled: None,
                hand_over: None,
                services: Arc::default(),
                terminate: signal(SignalKind::terminate())?,
                interrupt: signal(SignalKind::interrupt())?,
                hang_up: signal(SignalKind::hangup())?,
            })
        };
        listen().map_err(MountError::system("listening for signals"))
    }

    pub(super) async fn next(&mut self) -> Stop {
        let expelled = async {
            if let Some(expelled) = &mut self.expelled
                && expelled.wait_for(|expelled| *expelled).await.is_ok()
            {
                return;
            }
            std::future::pending().await
        };
        let stop = tokio::select! {
            () = expelled => Stop::Expelled,
            _ = self.terminate.recv() => Stop::Signal,
            _ = self.interrupt.recv() => Stop::Signal,
            _ = self.hang_up.recv() => Stop::Signal,
        };
        if matches!(stop, Stop::Expelled) {
            // That comes once.
            self.expelled = None;
        }
        stop
    }
}
