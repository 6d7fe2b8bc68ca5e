//! Implements `mount -o remount`, which can change the read-only state, the atime policy and the kernel's mount flags.

use control::Command;
use mounts::client::{ControlError, Daemon};
use mounts::syscall;
use mounts::target;
use rustix::fs::StatVfsMountFlags;
use rustix::io::Errno;
use rustix::mount::MountFlags;

use super::error::HelperError;
use crate::error::DaemonError;
use crate::server::MountRequest;
use crate::system::settings;

/// Applies the options of `request` to a mounted volume. When it has become read-only, everything is on disk and the
/// journal is clean.
///
/// # Errors
/// No lunfs volume is mounted there, files are open for writing, or the daemon or the kernel refuses the change.
pub fn remount(request: &MountRequest) -> Result<(), HelperError> {
    if !rustix::process::geteuid().is_root() {
        return Err(DaemonError::NotRoot.into());
    }
    let mount = target::find_mount(&request.target)?;
    let refused = |error| HelperError::RemountRefused { target: request.target.clone(), source: Box::new(error) };
    let daemon = Daemon::of(&mount.point).map_err(refused)?;
    let volume = daemon.volume().map_err(refused)?;
    // The kernel would write back its dirty data, and block until the thaw.
    if volume.frozen {
        return Err(HelperError::Frozen { path: mount.point, by: volume.frozen_by });
    }
    // The request may repeat a setting that is fixed at mount time, as mount(8) does with the options from fstab.
    if !volume.settings.is_empty()
        && let Some((asked, there)) = settings::first_change(&request.options, &volume.settings)
    {
        return Err(HelperError::Settled { target: request.target.clone(), asked, there });
    }
    let was_read_only =
        rustix::fs::statvfs(&mount.point).is_ok_and(|stat| stat.f_flag.contains(StatVfsMountFlags::RDONLY));
    let flags = request.options.flags;
    let read_only = request.options.fs.read_only;
    let set_daemon_read_only = |read_only| {
        daemon.call(Command::ReadOnly { read_only }).map_err(|error| match error {
            ControlError::Refused { errno, .. } if errno == Errno::ROFS.raw_os_error() => {
                HelperError::ReadOnlyFromTheStart { target: request.target.clone() }
            }
            error => refused(error),
        })
    };
    let set_kernel_flags = |flags: MountFlags| {
        syscall::remount(&mount.point, flags)
            .map_err(|source| HelperError::Remount { target: request.target.clone(), source })
    };
    // The kernel must refuse changes before the daemon does, so that no request in flight fails.
    if read_only {
        set_kernel_flags(flags)?;
        if let Err(error) = set_daemon_read_only(true) {
            if !was_read_only {
                set_kernel_flags(flags - MountFlags::RDONLY)?;
            }
            return Err(error);
        }
    } else {
        set_daemon_read_only(false)?;
        set_kernel_flags(flags)?;
        // The daemon also watches the mount table, and may have seen the read-only flag between the two calls.
        set_daemon_read_only(false)?;
    }
    Ok(())
}
