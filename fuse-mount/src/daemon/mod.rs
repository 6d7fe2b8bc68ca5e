//! The process behind a mount: from the device to the last write.
//!
//! Order: claim the device, open it, replay and mount the volume, attach it to the directory, serve. The directory
//! shows the volume only when it can be used, and nothing is attached if anything before has failed.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use block::claim::{Claim, ClaimError, Sharing};
use block::device::{BlockDevice, DeviceError};
use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions, Replay};
use fs_core::glock::service::{LocalLocks, LockService};
use fs_core::mount::read_superblock;
pub use node::admin::foreign;
use node::admin::{keep_out, not_mounted, runtime};
pub use node::linux::clock;
use node::linux::disk_gone::Listed;
use node::linux::{self, progress};
use node::runtime::{self as share, Host};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::coherence::Mode;
use crate::coherence::guarded::Word;
use crate::error::{MountError, one_line, status};
use crate::handlers::Handlers;
use crate::host::KernelHost;
use crate::kernel::Transport;
use crate::system::options::Options;
pub use crate::system::registry;
use crate::system::{leftover, mountinfo, syscall, target};

mod activity;
mod again;
mod attach;
mod control;
mod corruption;
mod crash;
pub mod detach;
mod faults;
pub(crate) mod follow;
pub mod guardian;
mod memory;
mod priority;
pub mod proxy;
mod restart;
mod serve;
pub mod services;
mod session;
mod standby;
mod superblock;
mod takeover;
mod vhdx;
mod ward;

use detach::Reporter;
use registry::{Record, Registered, State};
use takeover::Takeover;

/// One mount that was asked for.
#[derive(Debug, Clone)]
pub struct MountRequest {
    /// Device, image file, `UUID=` or `LABEL=`.
    pub spec: PathBuf,
    /// Mount point.
    pub target: PathBuf,
    /// What stands after `-o`.
    pub options: Options,
    /// Everything but the mount itself.
    pub fake: bool,
}

/// Mounts in a daemon of its own: returns when the mount can be used. `daemon_arguments` make this program call
/// [`run_as_daemon`] with the same request.
///
/// # Errors
/// Whatever stops the mount.
pub fn start(request: &MountRequest, daemon_arguments: &[OsString]) -> Result<(), MountError> {
    let places = Places::find(request, None)?;
    if let Some(warning) = vhdx::checkpoint_warning(&places.device, request.options.fs.read_only) {
        eprintln!("mount.lunfs: warning: {warning}");
    }
    if request.fake {
        return Ok(());
    }
    progress::use_terminal();
    // What another daemon has is told at once.
    places.refuse_if_mounted(&request.options)?;
    detach::start(daemon_arguments)
}

/// Mounts and serves in this process, until the volume is unmounted.
///
/// # Errors
/// Whatever stops the mount, and what keeps it from ending clean.
pub fn run_in_front(request: &MountRequest) -> Result<(), MountError> {
    crate::log::start(true);
    run(request, &mut Reporter::nobody(), None)
}

/// Detaches a process that accompanies a mount from the caller of mount(8). Call it before opening any descriptor.
pub fn detach_companion() {
    detach::close_inherited(&[]);
    rustix::process::setsid().ok();
    std::env::set_current_dir("/").ok();
    crate::log::start(false);
    session::leave();
}

/// The same, as the daemon that [`start`] waits for. To be called before anything else in the process. Returns the exit
/// status.
#[must_use]
pub fn run_as_daemon(request: &MountRequest) -> u8 {
    let inherited = again::is_asked_for().then(takeover::descriptors).flatten();
    let kept = inherited.as_ref().map_or(&[][..], |descriptors| descriptors);
    let Ok(mut reporter) = Reporter::of_daemon_keeping(kept) else { return status::SYSTEM };
    crate::log::start(false);
    session::leave();
    let folder = std::env::current_dir().unwrap_or_else(|_| "/".into());
    let ended = if let Some(descriptors) = inherited {
        take_over(request, descriptors, &mut reporter)
    } else if again::is_asked_for() {
        again::run_or_leave_it(request, &folder, &mut reporter)
    } else {
        progress::use_terminal();
        run(request, &mut reporter, None)
    };
    let Err(error) = ended else { return status::OK };
    let line = one_line(&error);
    if reporter.is_reporting() && !again::is_asked_for() {
        reporter.report(error.status(), &line);
    } else {
        // The command that started this daemon has gone long ago.
        tracing::error!("{line}");
    }
    error.status()
}

/// Serves the connection that a guardian holds. If that fails, the guardian starts another process.
fn take_over(request: &MountRequest, descriptors: [i32; 3], reporter: &mut Reporter) -> Result<(), MountError> {
    let takeover = Takeover::receive(descriptors).map_err(MountError::system("taking over the mount"))?;
    match run(request, reporter, Some(&takeover)) {
        Err(MountError::Interrupted) => {
            takeover.stop();
            Err(MountError::Interrupted)
        }
        Err(error) if reporter.is_reporting() => {
            if again::reports_failure() {
                tracing::warn!(mount_point = %request.target.display(), "a new daemon cannot take over the mount, will retry: {}", one_line(&error));
            }
            Ok(())
        }
        ended => ended,
    }
}

/// Device and mount point, as absolute paths.
#[derive(Debug)]
struct Places {
    device: PathBuf,
    target: PathBuf,
    /// The request lets other nodes on this host mount the device.
    is_shareable: bool,
    /// The UUID of the volume that an earlier daemon has served.
    volume: Option<[u8; 16]>,
}

impl Places {
    /// Checks what can be checked without touching the device.
    fn find(request: &MountRequest, takeover: Option<&Takeover>) -> Result<Self, MountError> {
        if !rustix::process::geteuid().is_root() {
            return Err(MountError::NotRoot);
        }
        check_shared(&request.options)?;
        syscall::open_fuse().map_err(MountError::NoFuse)?;
        let target = match target::resolve(&request.target) {
            // The mount may have been moved, or exist only in other namespaces.
            Err(_) if takeover.is_some() => request.target.clone(),
            resolved => resolved?,
        };
        let volume = takeover.map(|takeover| takeover.description.volume);
        let volume = volume.or_else(|| again::is_asked_for().then(|| again::volume_at(&target)).flatten());
        let device = again::device_of(&request.spec, volume)?;
        block::refuse_vhd_set(&device)?;
        let is_shareable = !request.options.single;
        if again::is_asked_for() {
            // The dead mount goes when the new one can take its place.
            return Ok(Self { device, target, is_shareable, volume });
        }
        if !request.fake {
            leftover::wait_for_killed(&target)?;
            leftover::clear_target(&target)?;
        }
        if let Err(error) = target::check(&target) {
            // Killed a moment ago: the kernel knows, and the daemon's last files are just being closed.
            if request.fake || !leftover::wait_for_dying(&target)? {
                return Err(error);
            }
            leftover::clear_target(&target)?;
            target::check(&target)?;
        }
        let places = Self { device, target, is_shareable, volume };
        places.refuse_if_mounted_there()?;
        Ok(places)
    }

    /// Refuses to cover a mount with one more of the same volume: it would be another node, with another journal.
    fn refuse_if_mounted_there(&self) -> Result<(), MountError> {
        let mounts = mountinfo::read().map_err(MountError::system("reading /proc/self/mountinfo"))?;
        let there = mountinfo::at(&mounts, &self.target).filter(|there| there.source == self.device);
        match there.and_then(|there| Registered::of(there.fs)) {
            Some(Registered { record: Record { state: State::Serving, pid, .. }, .. }) => {
                Err(MountError::MountedAlready { device: self.device.clone(), mounted_on: self.target.clone(), pid })
            }
            _ => Ok(()),
        }
    }

    /// Refuses what a living daemon serves, unless both share it. One that is on its way out is waited for; whether there was one.
    fn refuse_if_mounted(&self, options: &Options) -> Result<bool, MountError> {
        let mut waited = false;
        while let Some(mut daemon) = Registered::in_the_way(&self.device, !options.single) {
            let record = daemon.refresh().map_err(MountError::system("reading /run/lunfs"))?.clone();
            if record.state == State::Serving && !crate::kernel::is_killed(record.pid) {
                return Err(mounted_already(record));
            }
            let reason = format!("for the previous daemon of this device (PID {}) to finish unmounting", record.pid);
            let _reporting = progress::report(move || Some(reason.clone()));
            daemon.wait().map_err(MountError::system("waiting for the previous daemon to exit"))?;
            waited = true;
        }
        Ok(waited)
    }

    /// A write beyond the limit of a file's size does not only fail, it ends the process.
    fn check_limit(&self, size_bytes: u64) -> Result<(), MountError> {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Fsize).current;
        match limit.filter(|limit| *limit < size_bytes) {
            Some(limit_bytes) if self.device.is_file() => {
                Err(MountError::FileSizeLimit { image: self.device.clone(), limit_bytes })
            }
            _ => Ok(()),
        }
    }

    /// Claims and opens the device. The claim comes first: opening some kinds of image writes to them, and what is
    /// claimed has no living daemon.
    fn open(&self, options: &Options) -> Result<(Claim, Arc<dyn BlockDevice>), MountError> {
        let open = |read_only| block::open(&self.device, block::OpenOptions { read_only, io_uring: options.io_uring });
        if !options.single {
            // Other nodes of this machine may have it as well.
            let (claim, device) = (claim_shared(&self.device)?, open(false)?);
            return if device.grows() {
                Err(MountError::Grows { device: self.device.clone() })
            } else {
                Ok((claim, device))
            };
        }
        if self.is_shareable {
            // A read-only mount of a VHDX file that has no live nodes.
            return Ok((claim_shared(&self.device)?, open(true)?));
        }
        // What only looks does not get the means to write.
        let never_writes =
            options.fs.replay == Replay::Never || options.fs.read_only && block::vhdx::is_vhdx(&self.device);
        let open_claimed = || match open(never_writes) {
            Err(error) if options.fs.read_only && error.is_read_only_medium() => open(true),
            opened => opened,
        };
        match self.claim() {
            Ok(claim) => Ok((claim, open_claimed()?)),
            Err(MountError::Claim(error @ ClaimError::InUse { .. })) => {
                if self.refuse_if_mounted(options)? {
                    self.open(options)
                } else {
                    Err(MountError::Claim(error))
                }
            }
            // It cannot be opened for writing. Opening it once more says best why not.
            Err(MountError::Claim(error)) => match open(false) {
                Err(error) if options.fs.read_only && error.is_read_only_medium() => {
                    let claim = claim_shared(&self.device)?;
                    leftover::clear_device(&self.device)?;
                    Ok((claim, open(true)?))
                }
                Err(better) => Err(MountError::Open(better)),
                Ok(_) => Err(MountError::Claim(error)),
            },
            Err(error) => Err(error),
        }
    }

    /// Claims the device for writing, and clears away dead mounts of it.
    fn claim(&self) -> Result<Claim, MountError> {
        let mut claim = Claim::against_ours(&self.device)?;
        // The claim proves that they are dead. The kernel holds the device for them.
        leftover::clear_device(&self.device)?;
        match claim.exclude_others() {
            Err(ClaimError::InUse { .. }) if leftover::is_held(&self.device) => {
                // It keeps everybody else from the device, too.
                tracing::warn!(device = %self.device.display(), "a dead mount still holds the device because its files are open; mounting anyway");
                claim.keep_exclusive();
            }
            result => result?,
        }
        Ok(claim)
    }
}

/// Takes a shared claim, even if the superblock of a dead mount still holds the device.
fn claim_shared(device: &Path) -> Result<Claim, ClaimError> {
    match Claim::take(device, Sharing::Shared) {
        Err(ClaimError::InUse { .. }) if leftover::is_held(device) => Claim::shared_with_holder(device),
        // That superblock may have been destroyed just now.
        Err(ClaimError::InUse { .. }) => Claim::take(device, Sharing::Shared),
        claim => claim,
    }
}

/// Says where it is mounted now: it may have been moved, or taken out of the tree.
fn mounted_already(record: Record) -> MountError {
    let mounts = mountinfo::read().unwrap_or_default();
    match mounts.iter().rev().find(|mount| mount.is_ours() && mount.source == record.device) {
        Some(mount) => {
            MountError::MountedAlready { device: record.device, mounted_on: mount.point.clone(), pid: record.pid }
        }
        None => MountError::MountedUnseen { device: record.device, pid: record.pid },
    }
}

fn run(request: &MountRequest, reporter: &mut Reporter, takeover: Option<&Takeover>) -> Result<(), MountError> {
    memory::keep_large_buffers();
    memory::stay();
    if request.options.runs_services() {
        priority::raise();
    }
    superblock::pin_namespace();
    let places = Places::find(request, takeover)?;
    if let Some(warning) = vhdx::checkpoint_warning(&places.device, request.options.fs.read_only) {
        tracing::warn!("{warning}");
    }
    // Joining the cluster would write heartbeats to the file.
    let defers_joining = places.is_shareable
        && request.options.fs.read_only
        && !again::is_asked_for()
        && block::vhdx::is_vhdx(&places.device)
        && !vhdx::has_live_nodes(&places.device)?;
    let options = &Options { single: request.options.single || defers_joining, ..request.options.clone() };
    for option in &options.ignored {
        tracing::debug!(option, "mount option ignored");
    }
    let fuse = syscall::open_fuse().map_err(MountError::NoFuse)?;
    let (mut claim, device) = places.open(options)?;
    places.check_limit(device.geometry().size_bytes)?;
    // The daemon must not keep the folder busy that it was started in.
    let folder = std::env::current_dir().unwrap_or_else(|_| "/".into());
    std::env::set_current_dir("/").map_err(MountError::system("changing to the root directory"))?;

    let runtime = runtime()?;
    if again::is_asked_for() {
        runtime.block_on(again::check_volume(&*device, &places))?;
    }
    // Whoever ends a mount that is still on its way ends a member, perhaps. Who goes without a word may be alive to the others.
    let mut stops = serve::Stops::listen(&runtime)?;
    let mut how = options.fs.clone();
    let host = Arc::new(KernelHost::new(runtime.handle().clone())?);
    let sharing = runtime.block_on(async {
        let (end, ended) = watch::channel(false);
        let mut joining =
            pin!(take_part(&device, &places.device, options, ended, &mut how, Arc::<KernelHost>::clone(&host)));
        tokio::select! {
            biased;
            sharing = &mut joining => return sharing,
            _ = stops.next() => drop(end.send_replace(true)),
        }
        if let Some(sharing) = joining.await? {
            sharing.leave(true).await;
        }
        Err(MountError::Interrupted)
    })?;
    // Whoever can only read the device is seen by nobody.
    let is_unseen = sharing.is_none() && device.geometry().read_only && how.replay != Replay::Never;
    let (unseen, outdated) = is_unseen.then(|| runtime.block_on(linux::others_come(Arc::clone(&device)))).unzip();
    let alone = unseen.or_else(|| sharing.as_ref().filter(|_| options.single).map(share::Sharing::has_alone));
    let device = sharing.as_ref().map_or(device, share::Sharing::device);
    let nodes = sharing.as_ref().map(share::Sharing::neighbourhood);
    let corruption = Arc::new(corruption::Flag::new(Arc::clone(&device), how.replay, nodes.clone()));
    let (flag, disk) = (Arc::clone(&corruption), Listed::of(&places.device));
    let remounts_after = async move |cause: FsError| {
        flag.record(Some(&cause)).await;
        // Without its disk nothing that was said of it counts.
        disk.is_some_and(|disk| disk.is_gone()) || may_pass(&cause)
    };
    let mounted = runtime.block_on(async {
        let _reporting = linux::waiting::report_mount(sharing.as_ref());
        let stop = async { _ = stops.next().await };
        if let Some(sharing) = &sharing {
            return sharing.mount(how, stop, remounts_after).await;
        }
        let locks: Arc<dyn LockService> = alone.clone().map_or(Arc::new(LocalLocks), |alone| Arc::new(alone));
        tokio::select! {
            mounted = Fs::mount_with(Arc::clone(&device), how, Arc::new(clock::Clock), locks) => mounted.map(Some),
            () = stop => Ok(None),
        }
    });
    runtime.block_on(corruption.record_failed_mount(mounted.as_ref().err()));
    let fs = mounted.map_err(|source| not_mounted(&places.device, source))?.ok_or(MountError::Interrupted)?;
    runtime.block_on(corruption.warn_if_set());
    runtime.spawn(Arc::clone(&corruption).watch(Arc::clone(&fs)));
    let mode = match &sharing {
        Some(_) if options.single => Mode::Single,
        Some(_) if options.is_strict() => Mode::Strict,
        Some(_) => Mode::Cached,
        None if outdated.is_some() => Mode::Unseen,
        None => Mode::Private,
    };
    let handlers = Arc::new(Handlers::of_mount(
        Arc::clone(&fs),
        mode,
        sharing.as_ref().map(|sharing| (sharing, &*host)),
        options.allows_idmap(),
    ));
    // Whoever stays in front is started anew by who started it.
    let replaced = sharing.as_ref().filter(|_| !options.foreground);
    let is_expelled = replaced.map(share::Sharing::lost).or_else(|| outdated.clone());
    stops.expelled = replaced.map(share::Sharing::expelled).or_else(|| outdated.clone());
    let is_superseded = {
        let (fs, lost) = (Arc::clone(&fs), is_expelled.clone());
        let has_failed = move || fs.withdrawn().is_some_and(|cause| may_pass(&cause));
        Box::new(move || lost.as_ref().is_some_and(|lost| *lost.borrow() || has_failed()))
    };
    let guarded = sharing.as_ref().map(|sharing| serve::Guarded {
        host: Arc::clone(&host),
        well: Box::new(sharing.well(Word::Well)),
        folder: folder.clone(),
    });
    let volume = serve::Volume {
        runtime: &runtime,
        fs: Arc::clone(&fs),
        device,
        handlers,
        fuse,
        nodes,
        alone,
        guarded,
        sharing: sharing.as_ref(),
        takeover,
        is_superseded,
    };
    let served = serve::serve(volume, &mut claim, &mut stops, &places, options, reporter);
    runtime.block_on(corruption.record(fs.withdrawn().as_ref()));
    drop((fs, corruption));
    let is_expelled = is_expelled.is_some_and(|expelled| *expelled.borrow());
    if let Some(guardian) = served.guardian {
        guardian.dismiss(&runtime, if served.is_restart { Word::Restarts } else { Word::Ends { again: is_expelled } });
    }
    leave(&runtime, sharing, served.is_clean);
    // The claim goes when the device is idle, then the sign of it, and then whoever waits for the end hears of it.
    runtime.shutdown_background();
    drop(claim);
    // Who mounts the volume again reads which one it was.
    if let Some(registration) = served.registration.filter(|_| !is_expelled && !served.is_restart) {
        registration.take_away();
    }
    drop(served.ended);
    block::claim::await_successor(&places.device);
    if outdated.is_some_and(|outdated| *outdated.borrow()) {
        if defers_joining && !options.foreground {
            tracing::warn!(device = %places.device.display(), "another node has mounted the volume; remounting as a cluster member");
            again::Attempt::after(Duration::MAX, &folder, std::env::args_os().skip(1).collect()).remount();
            return Ok(());
        }
        return Err(MountError::Outdated { device: places.device });
    }
    if is_expelled {
        return Err(MountError::Expelled { device: places.device });
    }
    served.result
}

/// Whether the cause of a withdrawal can end without a repair, so that a new daemon is to be tried.
fn may_pass(cause: &FsError) -> bool {
    let FsError::Device(error) = cause else { return false };
    matches!(&**error, DeviceError::Io { .. })
}

/// Joins the other nodes, or keeps them out. `how` to mount: see [`keep_out`].
async fn take_part(
    device: &Arc<dyn BlockDevice>,
    path: &Path,
    options: &Options,
    ended: watch::Receiver<bool>,
    how: &mut MountOptions,
    host: Arc<dyn Host>,
) -> Result<Option<share::Sharing>, MountError> {
    // Who is no volume at all is told so, and not what it lacks to be shared.
    read_superblock(&**device).await.map_err(|error| not_mounted(path, error))?;
    let identity = linux::Identity { ended: Some(ended), ..options.identity.clone().with_device(path) };
    // A lease in the identity would set `dead_after` as well.
    let times = identity.lease.zip(options.dead_after());
    let identity = linux::Identity { lease: identity.lease.filter(|_| times.is_none()), ..identity };
    // A daemon that replaces another one only reports the problem, because programs depend on the mount.
    let needs_flushes = !how.read_only && !again::is_asked_for();
    let check_flushes = || if needs_flushes { identity.fencing.check_flushes() } else { Ok(()) };
    check_flushes()?;
    let sharing = if options.single {
        keep_out(device, &identity, how, Some(host)).await?
    } else {
        Some(share::Sharing::join_as(Arc::clone(device), &identity, Some(host)).await?)
    };
    // Registering with the disk may have revealed its write cache.
    if let Err(error) = check_flushes() {
        if let Some(sharing) = sharing {
            sharing.leave(true).await;
        }
        return Err(error);
    }
    if let (Some(sharing), Some((lease, dead_after))) = (&sharing, times) {
        sharing.set_times(lease, dead_after);
    }
    Ok(sharing)
}

fn leave(runtime: &Runtime, sharing: Option<share::Sharing>, clean: bool) {
    if let Some(sharing) = sharing {
        runtime.block_on(sharing.leave(clean));
    }
}

/// Recovers what dead nodes have left on a volume that nobody has mounted, and takes somebody's word for it that `nodes` are among them.
///
/// # Errors
/// Somebody has it mounted, or may have; the journals cannot be replayed.
pub fn bury(device: &Path, nodes: &[String]) -> Result<(), MountError> {
    let _claim = claim_shared(device)?;
    let opened = block::open(device, block::OpenOptions::default())?;
    runtime()?.block_on(share::Sharing::recover(opened, &linux::Identity::at(device), nodes))
}

/// Some things can be done by one node only, as yet.
fn check_shared(options: &Options) -> Result<(), MountError> {
    if options.single && options.runs_services() {
        let reason = "a mount with 'single' runs no services";
        return Err(MountError::NotYet { option: "services".to_owned(), reason });
    }
    let refused = [
        ("norecovery", options.fs.replay == Replay::Never),
        ("transport=fuser", options.transport == Transport::Fuser),
    ];
    match refused.into_iter().find(|(_, is_asked)| *is_asked && !options.single) {
        Some((option, _)) => Err(MountError::NeedsSingle { option }),
        None => Ok(()),
    }
}
