//! Reads and sets quotas, through the daemon of a mount or on a device that the command claims.

use std::io;
use std::path::Path;

use anyhow::Context;
use fs_core::quota::{Quota, QuotaId, QuotaKind, QuotaMode, SetQuota};
use fuse::quota::{Mounted, Record, kind, mode, set};
use mounts::client::{ControlError, Daemon};
use mounts::registry::{Registered, State};
use mounts::spec;
use node::admin::offline::{Access, Offline};
use rustix::io::Errno;

use crate::commands::settings;
use crate::output::printable;

/// The way in which the command accesses a volume.
pub(super) enum Source {
    /// A volume that is mounted on this host.
    Mount { mounted: Mounted, directory: std::path::PathBuf, block_bytes: u64, mode: QuotaMode },
    /// An unmounted volume, which this process has claimed until `close`.
    Device { volume: Box<Offline>, block_bytes: u64 },
}

/// Returns a directory on the mount of `spec` and true, or its device and false if it is not mounted.
pub(super) fn locate(spec: &Path) -> anyhow::Result<(std::path::PathBuf, bool)> {
    if spec.is_dir() {
        return Ok((spec.to_owned(), true));
    }
    let device = spec::resolve(spec)?;
    let serving = Registered::serving(&device).filter(|daemon| daemon.record.state == State::Serving);
    Ok(serving.map_or((device, false), |daemon| (daemon.record.mounted_on, true)))
}

/// The daemon of the mount that `directory` is on.
pub(super) fn daemon_of(directory: &Path) -> anyhow::Result<Daemon> {
    directory.canonicalize()?.ancestors().find_map(Daemon::at).context("not on a mounted lunfs volume")
}

impl Source {
    pub(super) fn open(spec: &Path, access: Access) -> anyhow::Result<Self> {
        match locate(spec)? {
            (directory, true) => Self::mounted(&directory),
            (device, false) => Self::device(&device, access),
        }
    }

    fn mounted(directory: &Path) -> anyhow::Result<Self> {
        let mounted = Mounted::open(directory)?;
        // Every user may read their own quota, and the reply includes the quota mode of the mount.
        let own = mounted.get(kind::USER, rustix::process::geteuid().as_raw()).map_err(explain)?;
        let block_bytes = rustix::fs::statvfs(directory)?.f_frsize;
        Ok(Self::Mount { mounted, directory: directory.to_owned(), block_bytes, mode: mode_of(own.mode) })
    }

    /// Mounts the device within this process.
    pub(super) fn device(path: &Path, access: Access) -> anyhow::Result<Self> {
        // This mount may free unlinked inodes. Quota accounting is on, so that their owners get the blocks credited.
        let volume = Offline::open(path, access, QuotaMode::Account)?;
        if access == Access::Change {
            volume.run(async |fs| fs.count_directory_quotas().await)?;
        }
        let block_bytes = volume.run(async |fs| fs.statfs().await)?.block_size_bytes.into();
        Ok(Self::Device { volume: Box::new(volume), block_bytes })
    }

    /// Size of a block, in bytes.
    pub(super) const fn block_bytes(&self) -> u64 {
        match self {
            Self::Mount { block_bytes, .. } | Self::Device { block_bytes, .. } => *block_bytes,
        }
    }

    /// The quota mode of the mount; `None` for an unmounted device.
    pub(super) const fn mode(&self) -> Option<QuotaMode> {
        match self {
            Self::Mount { mode, .. } => Some(*mode),
            Self::Device { .. } => None,
        }
    }

    pub(super) fn get(&self, id: QuotaId) -> anyhow::Result<Quota> {
        match self {
            Self::Mount { mounted, .. } => {
                let (kind, number) = numbers(id);
                Ok(quota_of(&mounted.get(kind, number).map_err(explain)?))
            }
            Self::Device { volume, .. } => Ok(volume.run(async |fs| fs.quota(id).await)?),
        }
    }

    fn next(&self, from: QuotaId) -> anyhow::Result<Option<Quota>> {
        match self {
            Self::Mount { mounted, .. } => {
                let (kind, number) = numbers(from);
                Ok(mounted.next(kind, number).map_err(explain)?.as_ref().map(quota_of))
            }
            Self::Device { volume, .. } => Ok(volume.run(async |fs| fs.quota_next(from).await)?),
        }
    }

    pub(super) fn set(&self, id: QuotaId, change: &SetQuota) -> anyhow::Result<Quota> {
        match self {
            Self::Mount { mounted, .. } => {
                let (kind, number) = numbers(id);
                let bit = |given: Option<u64>, bit| if given.is_some() { bit } else { 0 };
                let record = Record {
                    kind,
                    id: number,
                    limit_blocks: change.limit_blocks.unwrap_or(0),
                    warn_blocks: change.warn_blocks.unwrap_or(0),
                    used_blocks: change.used_blocks.unwrap_or(0),
                    set: bit(change.limit_blocks, set::LIMIT)
                        | bit(change.warn_blocks, set::WARN)
                        | bit(change.used_blocks, set::USED),
                    mode: 0,
                };
                Ok(quota_of(&mounted.set(record).map_err(explain)?))
            }
            Self::Device { volume, .. } => Ok(volume.run(async |fs| fs.set_quota(id, change).await)?),
        }
    }

    /// Turns user and group quotas on if they are off.
    pub(super) fn turn_on(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Mount { directory, mode: mode @ QuotaMode::Off, .. } => {
                match settings::set(&daemon_of(directory)?, vec!["quota=on".to_owned()]) {
                    Ok(_) => *mode = QuotaMode::On,
                    // During an upgrade, each node still needs the mount option.
                    Err(ControlError::OldDaemon { .. }) => {}
                    Err(ControlError::Refused { errno, message }) if errno == Errno::OPNOTSUPP.raw_os_error() => {
                        eprintln!("lunfs quota: warning: {}", printable(&message));
                    }
                    Err(error) => {
                        return Err(error)
                            .context("the limit is stored, but quotas may still be off; see 'lunfs get quota'");
                    }
                }
            }
            Self::Mount { .. } => {}
            Self::Device { volume, .. } => volume.run(async |fs| match fs.quota_setting() {
                Some(setting) if setting.mode.accounts() => Ok(()),
                _ => fs.set_quota_mode(QuotaMode::On, false).await,
            })?,
        }
        Ok(())
    }

    pub(super) fn sync(&self) -> anyhow::Result<()> {
        match self {
            Self::Mount { mounted, .. } => mounted.sync().map_err(explain),
            Self::Device { volume, .. } => Ok(volume.run(async |fs| fs.sync_quotas().await)?),
        }
    }

    /// Calls `show` for each ID of this kind that has usage or a limit. On a mount, a user other than root gets only
    /// their own IDs.
    pub(super) fn each(
        &self,
        kind: QuotaKind,
        show: &mut dyn FnMut(&Quota) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if matches!(self, Self::Mount { .. }) && !rustix::process::geteuid().is_root() {
            return own(kind)?.into_iter().try_for_each(|id| show(&self.get(id)?));
        }
        let mut from = Some(QuotaId { kind, id: 0 });
        while let Some(at) = from {
            let Some(quota) = self.next(at)? else { break };
            show(&quota)?;
            from = quota.id.id.checked_add(1).map(|id| QuotaId { kind, id });
        }
        Ok(())
    }

    /// Runs `work`, and closes the source if that succeeds.
    pub(super) fn close_after<T>(self, work: impl FnOnce(&Self) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let done = work(&self)?;
        self.close().map(|()| done)
    }

    /// Ends the access. On a device, this writes all changes.
    pub(super) fn close(self) -> anyhow::Result<()> {
        match self {
            Self::Mount { .. } => Ok(()),
            Self::Device { volume, .. } => Ok(volume.close()?),
        }
    }
}

/// The effective user ID, or all group IDs, of this process.
fn own(kind: QuotaKind) -> anyhow::Result<Vec<QuotaId>> {
    Ok(match kind {
        QuotaKind::User => vec![QuotaId::user(rustix::process::geteuid().as_raw())],
        QuotaKind::Group => {
            let mut groups: Vec<u32> = rustix::process::getgroups()?.iter().map(|group| group.as_raw()).collect();
            groups.push(rustix::process::getegid().as_raw());
            groups.sort_unstable();
            groups.dedup();
            groups.into_iter().map(QuotaId::group).collect()
        }
    })
}

/// Translates the error of a quota ioctl into a message for the operator.
pub(super) fn explain(error: io::Error) -> anyhow::Error {
    let meaning = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "permission denied: only root can change quotas or see those of other users and groups"
        }
        io::ErrorKind::ReadOnlyFilesystem => "the volume is mounted read-only",
        io::ErrorKind::StorageFull => "no space for a new record in the quota file",
        io::ErrorKind::InvalidInput => {
            "the mount's daemon does not support this request; it runs a different version of lunfs"
        }
        _ if error.raw_os_error() == Some(Errno::NOTTY.raw_os_error()) => {
            "not on a mounted lunfs volume; specify a directory on one, or a device"
        }
        _ if error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error()) => {
            "the volume is corrupt: it has no quota file; repair it with fsck.lunfs"
        }
        _ => return anyhow::Error::new(error).context("the quota request to the mount's daemon failed"),
    };
    anyhow::anyhow!(meaning)
}

const fn numbers(id: QuotaId) -> (u32, u32) {
    match id.kind {
        QuotaKind::User => (kind::USER, id.id),
        QuotaKind::Group => (kind::GROUP, id.id),
    }
}

const fn mode_of(number: u32) -> QuotaMode {
    match number {
        mode::ACCOUNT => QuotaMode::Account,
        mode::ON => QuotaMode::On,
        mode::QUIET => QuotaMode::Quiet,
        _ => QuotaMode::Off,
    }
}

fn quota_of(record: &Record) -> Quota {
    Quota {
        id: QuotaId { kind: if record.kind == kind::USER { QuotaKind::User } else { QuotaKind::Group }, id: record.id },
        limit_blocks: record.limit_blocks,
        warn_blocks: record.warn_blocks,
        used_blocks: record.used_blocks,
    }
}
