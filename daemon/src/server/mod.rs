//! Implements the daemon, the process that serves one mount from opening the device to the last write.
//!
//! A mount has these steps: claim the device, open it, replay the journal and mount the volume, attach it to the mount
//! point, serve. The mount point shows the volume only when it can be used, and nothing is attached if an earlier step
//! has failed.
//!
//! A shared mount can outlive its daemon. The *ledger* holds the state of the FUSE connection in shared memory, the
//! daemon's *tracker* keeps it current, and the *guardian* process holds the connection until a new daemon takes over.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use node::admin::foreign;
use node::admin::runtime;
pub use node::linux::boot::{DISKS as BOOT_DISKS, NEW_DISKS};
use node::linux::layers::DeviceStack;
use node::linux::{self, boot};
use support::progress;

use crate::error::{DaemonError, status};
use crate::guardian::machine::Backoff;
use crate::guardian::successor;
use crate::system::options::Options;
use crate::system::utab;
pub use mounts::registry;
use mounts::target;
use node::error::{MountError, one_line};

mod activity;
pub mod anchor;
pub(crate) mod attach;
mod budget;
mod control;
mod control_socket;
mod copies;
mod corruption;
mod crash;
mod deleted_files;
mod dependents;
pub mod detach;
mod device;
mod directory_flocks;
pub(crate) mod directory_locks;
mod driver;
pub mod events;
mod faults;
mod file_locks;
pub mod guardian;
mod guardian_handle;
mod in_use;
mod inquiries;
pub(crate) mod lifecycle;
mod managers;
mod memory;
pub(crate) mod mount_watch;
mod peer_losses;
mod plan;
mod priority;
pub mod proxy;
mod quota_usage;
mod recorded_losses;
pub mod recorder;
mod restart;
mod roster;
mod safeguards;
mod scrub;
mod serve;
pub mod services;
mod settings;
mod superblock;
mod symptoms;
pub(crate) mod takeover;
mod trees;
mod usage;
mod vhdx;
pub(crate) mod volume;

use detach::Reporter;
use plan::{DaemonRole, MountPaths};
use takeover::InheritedConnection;

/// The status with which a daemon asks the mount helper to start another daemon. No user sees it.
const TRY_AGAIN: u8 = u8::MAX;

/// The arguments of a mount command.
#[derive(Debug, Clone)]
pub struct MountRequest {
    /// Device, image file, `UUID=` or `LABEL=`.
    pub spec: PathBuf,
    /// Mount point.
    pub target: PathBuf,
    /// The options after `-o`.
    pub options: Options,
    /// `mount -f`: checks the request, but does not mount.
    pub fake: bool,
}

/// Starts a daemon, and returns when its mount can be used. `daemon_arguments` must make this program call
/// [`run_as_daemon`] with the same request.
///
/// # Errors
/// The mount has failed.
pub fn start(request: &MountRequest, daemon_arguments: &[OsString]) -> Result<(), DaemonError> {
    let paths = MountPaths::resolve(request, DaemonRole::First)?;
    let checkpoint = vhdx::checkpoint_warning(&paths.device, request.options.fs.read_only);
    for warning in checkpoint.into_iter().chain(request.options.warning()) {
        eprintln!("mount.lunfs: warning: {warning}");
    }
    if request.fake {
        return Ok(());
    }
    progress::use_terminal();
    // Fails early, before a daemon is started, if another daemon serves the device.
    paths.refuse_if_mounted(&request.options)?;
    loop {
        match detach::start(daemon_arguments) {
            Err(DaemonError::Reported { status: TRY_AGAIN, .. }) => {}
            result => return result,
        }
    }
}

/// Mounts and serves in this process, until the volume is unmounted.
///
/// # Errors
/// The mount has failed, or the unmount was not clean.
pub fn run_in_foreground(request: &MountRequest) -> Result<(), DaemonError> {
    support::log::start(true);
    driver::run(request, DaemonRole::First, &mut Reporter::default())
}

/// Detaches a process that accompanies a mount from the caller of mount(8). Call it before opening any descriptor.
pub fn detach_companion() {
    detach::close_inherited(&[]);
    rustix::process::setsid().ok();
    std::env::set_current_dir("/").ok();
    support::log::start(false);
    mounts::login_session::leave();
}

/// Mounts and serves as the daemon that [`start`] waits for, or as the replacement of an earlier daemon. Must be called
/// before anything else in the process. Returns the exit status.
#[must_use]
pub fn run_as_daemon(request: &MountRequest) -> u8 {
    let backoff = successor::inherited_backoff();
    let inherited = backoff.and_then(|_| takeover::descriptors());
    let claim = inherited.and_then(|_| crate::guardian::claim::inherited());
    let kept = Vec::from_iter(inherited.into_iter().flatten().chain(claim));
    let Ok(mut reporter) = Reporter::of_daemon(&kept) else { return status::SYSTEM };
    support::log::start(false);
    mounts::login_session::leave();
    let result = if let Some(backoff) = backoff {
        run_replacement(request, inherited, claim, backoff, &mut reporter)
    } else {
        run_first(request, &mut reporter)
    };
    let Err(error) = result else { return status::OK };
    let line = one_line(&error);
    if reporter.is_reporting() && backoff.is_none() {
        reporter.report(error.status(), &line);
    } else {
        // No mount command waits for a report.
        tracing::error!("{line}");
    }
    error.status()
}

/// Runs the first daemon of a mount. Soon after a boot, a disk that fails does not end the mount attempt: a fence agent
/// restarts a machine while its storage path is still down.
fn run_first(request: &MountRequest, reporter: &mut Reporter) -> Result<(), DaemonError> {
    progress::use_terminal();
    if request.options.ignored.iter().any(|option| option == utab::NETDEV) {
        boot::note_mount_from_fstab();
    }
    let device = boot::is_recent()
        .then(|| MountPaths::resolve(request, DaemonRole::First))
        .transpose()?
        .map(|paths| paths.device);
    let began = Instant::now();
    let result = driver::run(request, DaemonRole::First, reporter);
    if reporter.is_reporting()
        && device.is_some_and(|device| boot::wait_for_disk(&device, began, || reporter.is_awaited()))
    {
        reporter.report(TRY_AGAIN, "");
    }
    result
}

/// Replaces a daemon, on its `inherited` connection or with a new mount. If this process fails to start, the retry runs
/// in a new process, because peers need to see the exit of this one.
fn run_replacement(
    request: &MountRequest,
    inherited: Option<[i32; 3]>,
    claim: Option<i32>,
    backoff: Backoff,
    reporter: &mut Reporter,
) -> Result<(), DaemonError> {
    let takeover = inherited
        .map(|descriptors| InheritedConnection::receive(descriptors, claim))
        .transpose()
        .map_err(DaemonError::system("taking over the mount"))?;
    let working_dir = plan::working_dir();
    let mount_point = request.target.display();
    if takeover.is_none() && mounts::dead::dead_at(&target::resolve(&request.target)?).is_none() {
        tracing::info!(%mount_point, "automatic remount cancelled: the volume has been unmounted");
        return Ok(());
    }
    if let Some(takeover) = &takeover {
        takeover.report_waits();
    }
    let device = takeover.as_ref().and_then(|takeover| registry::Record::left_by(takeover.description.fs()));
    let layers = device.and_then(|record| DeviceStack::of(&record.device)).map_or(Ok(()), |stack| stack.reconnect());
    match driver::run(request, takeover.as_ref().map_or(DaemonRole::Remount, DaemonRole::Successor), reporter) {
        Err(DaemonError::Node(MountError::Interrupted)) => {
            if let Some(connection) = takeover.as_ref() {
                connection.stop();
            }
            Err(DaemonError::Node(MountError::Interrupted))
        }
        Err(error) if reporter.is_reporting() => {
            // The first failures are logged, and then about one a minute.
            if backoff.failed < 3 || backoff.failed.is_multiple_of(16) {
                let failure = if takeover.is_some() {
                    "a new daemon cannot take over the mount"
                } else {
                    "automatic remount failed"
                };
                tracing::warn!(%mount_point, "{failure}, will retry: {}", one_line(&error));
            }
            if let Some(takeover) = &takeover {
                let obstacle = format!("The last attempt failed: {}", layers.err().unwrap_or_else(|| one_line(&error)));
                registry::StandbyMarker::note_obstacle(takeover.description.fs(), &obstacle);
            } else {
                std::thread::sleep(Duration::from_micros(backoff.after_failure().delay().0));
                successor::remount(&working_dir, backoff.after_failure(), DaemonRole::Remount.durable());
            }
            Ok(())
        }
        result => result,
    }
}

/// Recovers the journals of failed nodes on a volume that no node has mounted. `nodes` are the names of those that the
/// operator confirms to be dead.
///
/// # Errors
/// A node has, or may have, the volume mounted; or the journals cannot be replayed.
pub fn recover_dead_nodes(device: &Path, nodes: &[String]) -> Result<(), DaemonError> {
    let _claim = device::claim_shared(device)?;
    let opened = block::open(device, block::OpenOptions::default())?;
    Ok(runtime()?.block_on(node::runtime::ClusterNode::recover(opened, &linux::Identity::at(device), nodes))?)
}
