//! Implements `mount -o remount`, which can change the read-only state, the atime policy, the kernel's mount flags, and
//! the settings of the volume and the node.

use std::path::Path;

use control::Command;
use mounts::client::{ControlError, Daemon};
use mounts::restart::{RestartError, restart};
use mounts::syscall;
use mounts::target;
use node::error::one_line;
use rustix::fs::StatVfsMountFlags;
use rustix::io::Errno;
use rustix::mount::MountFlags;

use super::error::HelperError;
use crate::error::DaemonError;
use crate::server::MountRequest;
use crate::system::options::Options;
use crate::system::remounted::RemountedOptions;
use crate::system::settings::{self, Settings};
use crate::system::volume_settings::{OF_NODE, OF_VOLUME};

/// Replaces the monitor of the mount on a directory with the one that the options ask for.
pub type ReplaceMonitor = fn(&Path, &Options) -> Result<(), String>;

/// Applies the options of `request` to a mounted volume. When it has become read-only, everything is on disk and the
/// journal is clean. Returns the warnings.
///
/// # Errors
/// No lunfs volume is mounted there, files are open for writing, or the daemon or the kernel refuses the change.
pub fn remount(request: &MountRequest, replace_monitor: ReplaceMonitor) -> Result<Vec<String>, HelperError> {
    if !rustix::process::geteuid().is_root() {
        return Err(DaemonError::NotRoot.into());
    }
    let mount = target::find_mount(&request.target)?;
    let refused = |error| HelperError::RemountRefused { target: request.target.clone(), source: Box::new(error) };
    let daemon = Daemon::of(&mount.point).map_err(refused)?;
    let volume = daemon.volume().map_err(refused)?;
    // The kernel would write back its dirty data, and block until the thaw.
    let settings = daemon.settings();
    if volume.frozen && !settings.as_ref().is_ok_and(|settings| settings.is_counting) {
        return Err(HelperError::Frozen { path: mount.point, by: volume.frozen_by });
    }
    let has_settings = settings.is_ok();
    let can_restart = has_settings && ["single", "foreground"].iter().all(|name| !volume.settings.contains_key(*name));
    let is_fixed = |name: &str| !(has_settings && OF_VOLUME.contains(&name) || can_restart && OF_NODE.contains(&name));
    // The request may repeat a setting that is fixed at mount time, as mount(8) does with the options from fstab.
    if let Some((asked, there)) = settings::first_change(&request.options, &volume.settings, is_fixed) {
        return Err(HelperError::Settled { target: request.target.clone(), asked, there });
    }
    if settings::first_change(&request.options, &volume.settings, |name| OF_NODE.contains(&name)).is_some() {
        let failed = |cause| HelperError::NotApplied { target: request.target.clone(), cause };
        change_node(&daemon, &request.options, &volume.settings, replace_monitor).map_err(failed)?;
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
    let assignments = settings::assignments(&request.options);
    if !has_settings || assignments.is_empty() {
        return Ok(Vec::new());
    }
    let set = daemon.reply_to::<control::settings::Settings>(Command::Set { assignments, are_options: true });
    Ok(set.map_err(refused)?.warnings)
}

/// Replaces the daemon with one that has the `requested` settings of the node. If the old daemon refuses, it keeps its
/// settings and its monitor.
fn change_node(
    daemon: &Daemon,
    requested: &Options,
    current: &Settings,
    replace_monitor: ReplaceMonitor,
) -> Result<(), String> {
    let point = daemon.mounted_on();
    let file = RemountedOptions::of(daemon.volume_uuid().unwrap_or_default(), point);
    let (old, new) = (settings::node_options(&Options::default(), current), settings::node_options(requested, current));
    let has_new_monitor = settings::first_change(requested, current, |name| name.starts_with("metrics")).is_some();
    let select = |list: &str| {
        if has_new_monitor {
            replace_monitor(point, &Options::parse(&[list], false).map_err(|error| error.to_string())?)?;
        }
        file.write(list).map_err(|error| format!("cannot write to /run/lunfs: {error}"))
    };
    let undo = |cause: String| {
        select(&old).ok();
        cause
    };
    select(&new).map_err(undo)?;
    match restart(point) {
        Ok((_, takeover)) if takeover.is_intact => Ok(()),
        Ok(_) => {
            Err("the daemon was replaced, but file locks or deleted files were lost; see 'lunfs status'".to_owned())
        }
        Err(error @ (RestartError::Control(_) | RestartError::OldRelease(_))) => Err(undo(one_line(&error))),
        Err(error) => Err(one_line(&error)),
    }
}
