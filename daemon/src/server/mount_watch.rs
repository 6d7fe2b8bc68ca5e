//! Watches the mount table for changes that bypass the daemon: `mount -o remount` without the helper, and umount(2)
//! while the volume is frozen.
//!
//! The kernel signals changes on /proc/self/mountinfo, for the daemon's own mount namespace only.
//!
//! Invariants
//! * The kernel's state is authoritative. It is applied to the volume after each event, whichever mount the event
//!   concerned.
//! * A control command that changes the volume holds [`MountWatch::pause`], so that a state read before the command is
//!   not applied after it.

// Registering a descriptor with tokio requires the unsafe guarantee that it stays open.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fs_core::error::{FsError, one_line};
use fs_core::fs::Fs;
use fs_core::volume::atime::{AccessTimes, AtimePolicy};
use fuse_mount::own_mount::MountCall;
use mounts::mountinfo::{self, FsId, Mount};
use support::proc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Mutex, MutexGuard, Notify};

/// The pause that coalesces changes of the mount table. A host that starts containers has many.
const COALESCE_DELAY: Duration = Duration::from_millis(100);

/// The state that the watching task shares with control commands.
#[derive(Debug, Default)]
pub(crate) struct MountWatch {
    pause: Mutex<()>,
    recheck: Notify,
    end: Notify,
}

impl MountWatch {
    /// No change of the mount table is applied while the result is held.
    pub(crate) async fn pause(&self) -> MutexGuard<'_, ()> {
        self.pause.lock().await
    }

    /// Makes the task apply the mount table again, after a thaw has made that possible.
    pub(crate) fn recheck(&self) {
        self.recheck.notify_one();
    }

    /// Makes [`watch`] return.
    pub(super) fn end(&self) {
        self.end.notify_one();
    }
}

/// Applies the state of the daemon's own mount `mount_id` of `fs` to the volume, until [`MountWatch::end`].
pub(super) async fn watch(volume: Arc<Fs>, fs: FsId, mount_id: u32, mount_watch: Arc<MountWatch>) {
    let events = match open_mount_table() {
        Ok(events) => events,
        Err(error) => {
            tracing::warn!(%error, "cannot watch the mount table; remounts take effect only through mount.lunfs");
            return;
        }
    };
    let mut is_seen = false;
    loop {
        {
            let _paused = mount_watch.pause().await;
            is_seen = apply(&volume, fs, mount_id, is_seen).await;
        }
        tokio::select! {
            () = tokio::time::sleep(COALESCE_DELAY) => {}
            () = mount_watch.end.notified() => return,
        }
        tokio::select! {
            changed = events.ready(Interest::PRIORITY) => match changed {
                Ok(mut changed) => changed.clear_ready(),
                Err(error) => {
                    tracing::warn!(%error, "watching the mount table failed; remounts now take effect only through mount.lunfs");
                    return;
                }
            },
            () = mount_watch.recheck.notified() => {}
            () = volume.thawed_elsewhere() => {}
            () = mount_watch.end.notified() => return,
        }
    }
}

/// Opens the mount table for change notifications. Must be called within the runtime.
fn open_mount_table() -> io::Result<AsyncFd<File>> {
    let file = File::open(proc::path("self", "mountinfo"))?;
    // SAFETY: a `File` keeps the same descriptor open until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(file, Interest::PRIORITY) }?)
}

/// Applies the flags of the filesystem's mounts to the volume. Returns whether it has any mount; `was_seen` is the
/// previous result.
async fn apply(volume: &Fs, fs: FsId, mount_id: u32, was_seen: bool) -> bool {
    let mounts = match mountinfo::read() {
        Ok(mounts) => mounts,
        Err(error) => {
            tracing::warn!(%error, "cannot read /proc/self/mountinfo; a remount may have been missed");
            return was_seen;
        }
    };
    let of_fs = || mounts.iter().filter(|mount| mount.fs == fs && mount.is_ours());
    let Some(any) = of_fs().next() else {
        // Requests that wait for a thaw would keep the unmount from completing.
        if was_seen && volume.thaw() {
            tracing::warn!("volume was unmounted while frozen; thawed it to complete the unmount");
        }
        return false;
    };
    // Bind mounts have their own atime flags, but a FUSE request does not identify its mount.
    if let Some(mount) = of_fs().find(|mount| mount.id == mount_id) {
        volume.set_access_times(access_times(|flag| mount.has_flag(flag)));
    }
    apply_read_only(volume, any).await;
    true
}

async fn apply_read_only(volume: &Fs, mount: &Mount) {
    let read_only = mount.is_fs_read_only();
    if volume.is_read_only() == read_only || volume.withdrawn().is_some() {
        return;
    }
    match volume.set_read_only(read_only).await {
        Ok(()) if read_only => tracing::info!("remounted read-only; all changes are on disk"),
        Ok(()) => tracing::info!("remounted read-write"),
        Err(FsError::ReadOnly) => {
            tracing::warn!(
                "cannot remount read-write: the volume was mounted read-only; unmount it and mount it with -o rw"
            );
            let call = MountCall::SetReadOnly(mount.id);
            let fs = mount.fs;
            // This blocks while the kernel sends its dirty data to the daemon.
            let set = tokio::task::spawn_blocking(move || call.run_on(fs)).await;
            if !set.is_ok_and(|set| set.is_ok()) {
                tracing::warn!("cannot restore the read-only flag; the mount is listed as rw, but writes fail");
            }
        }
        // A frozen volume does not change, and the thaw triggers another attempt.
        Err(FsError::Frozen) => {}
        Err(error) => tracing::warn!("cannot apply the remount to the volume: {}", one_line(&error)),
    }
}

/// The atime policy that the flags of a mount select.
fn access_times(has_flag: impl Fn(&str) -> bool) -> AccessTimes {
    let policy = if has_flag("noatime") {
        AtimePolicy::Noatime
    } else if has_flag("relatime") {
        AtimePolicy::Relatime
    } else {
        AtimePolicy::Strictatime
    };
    AccessTimes::new(policy, has_flag("nodiratime"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_without_a_policy_flag_has_strict_access_times() {
        let times = |set: &str| access_times(|flag| flag == set);
        assert_eq!(times("relatime"), AccessTimes::new(AtimePolicy::Relatime, false));
        assert_eq!(times("noatime"), AccessTimes::new(AtimePolicy::Noatime, false));
        assert_eq!(times("nodiratime"), AccessTimes::new(AtimePolicy::Strictatime, true));
    }
}
