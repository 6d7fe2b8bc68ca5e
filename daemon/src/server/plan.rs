//! Determines a daemon's role, cache mode, paths and options, once and before it opens the device.

use std::path::PathBuf;

use fuse_mount::coherence::CacheMode;
use mounts::{mountinfo, target};
use node::runtime::Durable;

use super::device::device_of;
use super::registry::{Record, Registered, State};
use super::takeover::InheritedConnection;
use super::{MountRequest, vhdx};
use crate::error::DaemonError;
use crate::guardian::successor;
use crate::system::leftover;
use crate::system::options::Options;
use crate::system::remounted::RemountedOptions;

/// How a daemon gets its FUSE connection.
#[derive(Clone, Copy)]
pub(super) enum DaemonRole<'a> {
    /// The daemon makes a new mount.
    First,
    /// The daemon takes over the connection that a guardian holds.
    Successor(&'a InheritedConnection),
    /// The daemon makes a new mount that replaces a dead one.
    Remount,
}

impl DaemonRole<'_> {
    /// The last heartbeat and commit that the earlier daemons of the mount have made durable. Releases up to 0.2.0 do
    /// not record them.
    pub(super) fn durable(self) -> Option<Durable> {
        match self {
            Self::First => None,
            Self::Successor(takeover) => takeover.ledger.durable(),
            Self::Remount => successor::inherited_durable(),
        }
    }
}

pub(super) struct MountPlan<'a> {
    pub(super) role: DaemonRole<'a>,
    pub(super) paths: MountPaths,
    /// The directory against which relative paths in this program's arguments are resolved.
    pub(super) working_dir: PathBuf,
    pub(super) options: Options,
    /// The cache mode if the node becomes a cluster member.
    pub(super) mode: CacheMode,
    /// A read-only mount of a VHDX file without live nodes does not join, because that would write heartbeats.
    pub(super) defers_joining: bool,
}

impl<'a> MountPlan<'a> {
    pub(super) fn new(request: &MountRequest, role: DaemonRole<'a>) -> Result<Self, DaemonError> {
        let paths = MountPaths::resolve(request, role)?;
        let remounted = paths.volume_uuid.map(|volume| RemountedOptions::of(volume, &paths.target).read());
        let requested = &request.options.clone().followed_by(&remounted.unwrap_or_default())?;
        let checkpoint = vhdx::checkpoint_warning(&paths.device, requested.fs.read_only);
        for warning in checkpoint.into_iter().chain(requested.warning()) {
            tracing::warn!("{warning}");
        }
        for option in &requested.ignored {
            tracing::debug!(option, "mount option ignored");
        }
        let defers_joining = paths.is_shareable
            && requested.fs.read_only
            && matches!(role, DaemonRole::First)
            && block::vhdx::is_vhdx(&paths.device)
            && !vhdx::has_live_nodes(&paths.device)?;
        let options = Options { single: requested.single || defers_joining, ..requested.clone() };
        Ok(Self {
            role,
            paths,
            working_dir: working_dir(),
            mode: match (options.single, options.is_strict) {
                (true, _) => CacheMode::Single,
                (false, true) => CacheMode::Strict,
                (false, false) => CacheMode::Cached,
            },
            defers_joining,
            options,
        })
    }
}

/// The working directory, which the daemon leaves after it has opened the device.
pub(super) fn working_dir() -> PathBuf {
    std::env::current_dir().unwrap_or_else(|_| "/".into())
}

/// Device and mount point, as absolute paths.
#[derive(Debug)]
pub(super) struct MountPaths {
    pub(super) device: PathBuf,
    /// The device's name in the mount table.
    pub(super) source: PathBuf,
    pub(super) target: PathBuf,
    /// The request lets other nodes on this host mount the device.
    pub(super) is_shareable: bool,
    /// The UUID of the volume that an earlier daemon of this mount has served.
    pub(super) volume_uuid: Option<[u8; 16]>,
}

impl MountPaths {
    /// Resolves the device and the mount point, and makes the checks that need no claim on the device. A first mount
    /// also detaches dead mounts from the mount point.
    pub(super) fn resolve(request: &MountRequest, role: DaemonRole<'_>) -> Result<Self, DaemonError> {
        if !rustix::process::geteuid().is_root() {
            return Err(DaemonError::NotRoot);
        }
        request.options.check_single()?;
        support::features::open_fuse().map_err(DaemonError::NoFuse)?;
        let target = match target::resolve(&request.target) {
            // The mount may have been moved, or exist only in other namespaces.
            Err(_) if matches!(role, DaemonRole::Successor(_)) => request.target.clone(),
            resolved => resolved?,
        };
        let volume_uuid = match role {
            DaemonRole::First => None,
            DaemonRole::Successor(takeover) => Some(takeover.description.volume),
            DaemonRole::Remount => mounts::dead::dead_at(&target).and_then(|dead| Record::left_by(dead.fs)?.volume),
        };
        let device = device_of(&request.spec, volume_uuid, role.durable())?;
        block::refuse_vhd_set(&device)?;
        let is_shareable = !request.options.single;
        let source = if is_shareable { mounts::fstab::source_of(&device) } else { device.clone() };
        if !matches!(role, DaemonRole::First) {
            // The dead mount stays until the new one can replace it.
            return Ok(Self { device, source, target, is_shareable, volume_uuid });
        }
        if !request.fake {
            leftover::wait_for_killed(&target)?;
            leftover::clear_target(&target)?;
        }
        if let Err(error) = target::check(&target) {
            // The daemon of a mount there may just have been killed: the mount fails already, but the process is still
            // closing its files.
            if request.fake || !leftover::wait_for_dying(&target)? {
                return Err(error.into());
            }
            leftover::clear_target(&target)?;
            target::check(&target)?;
        }
        let paths = Self { device, source, target, is_shareable, volume_uuid };
        paths.refuse_if_mounted_there()?;
        Ok(paths)
    }

    /// Refuses to mount the volume on top of a mount of itself. That would be a second node, with a second journal.
    fn refuse_if_mounted_there(&self) -> Result<(), DaemonError> {
        let mounts = mountinfo::read().map_err(mounts::error::LookupError::MountTable)?;
        let existing = mountinfo::at(&mounts, &self.target).filter(|existing| existing.source == self.device);
        match existing.and_then(|existing| Registered::of(existing.fs)) {
            Some(Registered { record: Record { state: State::Serving, pid, .. }, .. }) => {
                Err(DaemonError::MountedAlready { device: self.device.clone(), mounted_on: self.target.clone(), pid })
            }
            _ => Ok(()),
        }
    }
}
