//! What a daemon decides once, before it opens the device: its role, its mode and its options.

use std::path::PathBuf;

use cluster::times::{DeadAfter, Lease};
use fs_core::fs::Replay;
use node::runtime::Durable;

use super::device::device_of;
use super::registry::{Record, Registered, State};
use super::takeover::Takeover;
use super::{MountRequest, vhdx};
use crate::coherence::Mode;
use crate::error::MountError;
use crate::guardian::successor;
use crate::kernel::Transport;
use crate::system::options::Options;
use crate::system::{leftover, mountinfo, syscall, target};

/// How a daemon gets its FUSE connection.
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    /// It makes a new mount.
    First,
    /// It takes over the connection that a guardian holds.
    Successor(&'a Takeover),
    /// It makes a new mount in place of a dead one.
    Remount,
}

impl Role<'_> {
    /// What the earlier daemons of the mount have made durable. Releases up to 0.2.0 do not record it.
    pub(super) fn durable(self) -> Option<Durable> {
        match self {
            Self::First => None,
            Self::Successor(takeover) => takeover.ledger.durable(),
            Self::Remount => successor::inherited_durable(),
        }
    }
}

pub(super) struct Plan<'a> {
    pub(super) role: Role<'a>,
    pub(super) places: Places,
    /// Where the relative paths of this program's arguments begin.
    pub(super) folder: PathBuf,
    pub(super) options: Options,
    /// The mode if the node becomes a cluster member.
    pub(super) mode: Mode,
    /// A read-only mount of a VHDX file without live nodes does not join, because that would write heartbeats.
    pub(super) defers_joining: bool,
    /// The values that all nodes are to use from now on.
    pub(super) times: Option<(Lease, DeadAfter)>,
    pub(super) continues_on_loss: bool,
    pub(super) runs_services: bool,
}

impl<'a> Plan<'a> {
    pub(super) fn new(request: &MountRequest, role: Role<'a>) -> Result<Self, MountError> {
        let (places, asked) = (Places::find(request, role)?, &request.options);
        if let Some(warning) = vhdx::checkpoint_warning(&places.device, asked.fs.read_only) {
            tracing::warn!("{warning}");
        }
        asked.ignored.iter().for_each(|option| tracing::debug!(option, "mount option ignored"));
        let defers_joining = places.is_shareable
            && asked.fs.read_only
            && matches!(role, Role::First)
            && block::vhdx::is_vhdx(&places.device)
            && !vhdx::has_live_nodes(&places.device)?;
        let options = Options { single: asked.single || defers_joining, ..asked.clone() };
        Ok(Self {
            role,
            places,
            folder: folder(),
            mode: match options.term("coherence") {
                _ if options.single => Mode::Single,
                Some("strict") => Mode::Strict,
                _ => Mode::Cached,
            },
            defers_joining,
            times: options.identity.lease.zip(options.dead_after()),
            continues_on_loss: options.term("on_loss") == Some("continue"),
            runs_services: options.runs_services() && !options.single,
            options,
        })
    }
}

/// The working directory, which the daemon leaves after it has opened the device.
pub(super) fn folder() -> PathBuf {
    std::env::current_dir().unwrap_or_else(|_| "/".into())
}

/// Device and mount point, as absolute paths.
#[derive(Debug)]
pub(super) struct Places {
    pub(super) device: PathBuf,
    pub(super) target: PathBuf,
    /// The request lets other nodes on this host mount the device.
    pub(super) is_shareable: bool,
    /// The UUID of the volume that an earlier daemon has served.
    pub(super) volume: Option<[u8; 16]>,
}

impl Places {
    /// Checks what can be checked without touching the device.
    pub(super) fn find(request: &MountRequest, role: Role<'_>) -> Result<Self, MountError> {
        if !rustix::process::geteuid().is_root() {
            return Err(MountError::NotRoot);
        }
        check_shared(&request.options)?;
        syscall::open_fuse().map_err(MountError::NoFuse)?;
        let target = match target::resolve(&request.target) {
            // The mount may have been moved, or exist only in other namespaces.
            Err(_) if matches!(role, Role::Successor(_)) => request.target.clone(),
            resolved => resolved?,
        };
        let volume = match role {
            Role::First => None,
            Role::Successor(takeover) => Some(takeover.description.volume),
            Role::Remount => leftover::dead_at(&target).and_then(|dead| Record::left_by(dead.fs)?.volume),
        };
        let device = device_of(&request.spec, volume, role.durable())?;
        block::refuse_vhd_set(&device)?;
        let is_shareable = !request.options.single;
        if !matches!(role, Role::First) {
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
