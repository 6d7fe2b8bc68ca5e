//! `mount -o remount`: read-only, writable again, times of last access, and the flags that are the kernel's.

use mounts::client::{ControlError, Daemon};
use rustix::fs::StatVfsMountFlags;
use rustix::io::Errno;
use rustix::mount::MountFlags;

use crate::control::Command;
use crate::daemon::MountRequest;
use crate::error::MountError;
use crate::system::settings::{self, Settings};
use crate::system::{syscall, target};

/// Changes a mounted volume to what `request` asks for. When it has become read-only, everything is on disk and the
/// journal is clean.
///
/// # Errors
/// `NotMounted`, `InUse` by files that are open for writing; what the daemon or the kernel refuses.
pub fn remount(request: &MountRequest) -> Result<(), MountError> {
    if !rustix::process::geteuid().is_root() {
        return Err(MountError::NotRoot);
    }
    let mount = target::find_mount(&request.target)?;
    let daemon = Daemon::of(&mount.point).map_err(|error| refused(request, error))?;
    let volume = daemon.volume().map_err(|error| refused(request, error))?;
    // The kernel would write out what it holds back, and wait for a thaw.
    if volume.frozen {
        return Err(MountError::Frozen { path: mount.point, by: volume.frozen_by });
    }
    refuse_changes(request, &volume.settings)?;
    let was_read_only =
        rustix::fs::statvfs(&mount.point).is_ok_and(|stat| stat.f_flag.contains(StatVfsMountFlags::RDONLY));
    let (flags, read_only) = (request.options.flags, request.options.fs.read_only);
    let change = |read_only| {
        daemon.call(Command::ReadOnly { read_only }).map_err(|error| match error {
            ControlError::Refused { errno, .. } if errno == Errno::ROFS.raw_os_error() => {
                MountError::ReadOnlyFromTheStart { target: request.target.clone() }
            }
            error => refused(request, error),
        })
    };
    let kernel = |flags: MountFlags| {
        syscall::remount(&mount.point, flags)
            .map_err(|source| MountError::Remount { target: request.target.clone(), source })
    };
    // The kernel refuses changes before the daemon does, so that none is on its way to fail.
    if read_only {
        kernel(flags)?;
        if let Err(error) = change(true) {
            if !was_read_only {
                kernel(flags - MountFlags::RDONLY)?;
            }
            return Err(error);
        }
    } else {
        change(false)?;
        kernel(flags)?;
        // The daemon follows the kernel by itself, and may have seen it read-only between the two.
        change(false)?;
    }
    Ok(())
}

/// What was settled when the volume was mounted can be named again, as mount(8) does with what stands in fstab.
fn refuse_changes(request: &MountRequest, settled: &Settings) -> Result<(), MountError> {
    if settled.is_empty() {
        return Ok(());
    }
    match settings::first_change(&request.options, settled) {
        Some((asked, there)) => Err(MountError::Settled { target: request.target.clone(), asked, there }),
        None => Ok(()),
    }
}

fn refused(request: &MountRequest, error: ControlError) -> MountError {
    MountError::RemountRefused { target: request.target.clone(), source: Box::new(error) }
}
