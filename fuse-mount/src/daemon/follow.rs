//! Following what is done to the mount without asking the daemon: `mount -o remount` without the helper, and umount(2) while
//! the volume is frozen.
//!
//! The kernel tells through /proc/self/mountinfo that something has changed, for the daemon's own mount namespace.
//!
//! Laws
//! * The kernel's state is the truth: the volume is made like it after each event, whatever the event was about.
//! * Who changes the volume by a command holds [`Following::turn`], so that nothing that was read before is done after it.

// A descriptor of one's own can be waited for only by a promise that it stays open.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fs_core::error::{FsError, one_line};
use fs_core::fs::Fs;
use support::proc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Mutex, MutexGuard, Notify};

use crate::system::mountinfo::{self, FsId, Mount};
use crate::system::own_mount::Call;

/// How long other changes of mounts are left to gather: a machine that starts containers has many.
const GATHER: Duration = Duration::from_millis(100);

/// What the follower shares with those who change the mount by a command.
#[derive(Debug, Default)]
pub(crate) struct Following {
    turn: Mutex<()>,
    look: Notify,
    end: Notify,
}

impl Following {
    /// Nothing is followed while this is held.
    pub(crate) async fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// What kept the volume from being made like its mount is over.
    pub(crate) fn look_again(&self) {
        self.look.notify_one();
    }

    /// Lets [`follow`] return.
    pub(super) fn end(&self) {
        self.end.notify_one();
    }
}

/// Makes the volume follow the mount `mount_id` of `fs`, which the daemon has made, until [`Following::end`].
pub(super) async fn follow(volume: Arc<Fs>, fs: FsId, mount_id: u32, following: Arc<Following>) {
    let events = match events() {
        Ok(events) => events,
        Err(error) => {
            tracing::warn!(%error, "cannot watch the mount table; remounts take effect only through mount.lunfs");
            return;
        }
    };
    let mut is_seen = false;
    loop {
        {
            let _turn = following.turn().await;
            is_seen = apply(&volume, fs, mount_id, is_seen).await;
        }
        tokio::select! {
            () = tokio::time::sleep(GATHER) => {}
            () = following.end.notified() => return,
        }
        tokio::select! {
            changed = events.ready(Interest::PRIORITY) => match changed {
                Ok(mut changed) => changed.clear_ready(),
                Err(error) => {
                    tracing::warn!(%error, "watching the mount table failed; remounts now take effect only through mount.lunfs");
                    return;
                }
            },
            () = following.look.notified() => {}
            () = volume.thawed_elsewhere() => {}
            () = following.end.notified() => return,
        }
    }
}

/// To be made within the runtime.
fn events() -> io::Result<AsyncFd<File>> {
    let file = File::open(proc::path("self", "mountinfo"))?;
    // SAFETY: a `File` keeps its descriptor open, and is the same one, until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(file, Interest::PRIORITY) }?)
}

/// Does what the mounts of the filesystem ask for. Whether there are any; `was_seen` is what it was before.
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
        // What waits for a thaw would keep it from ending.
        if was_seen && volume.thaw() {
            tracing::warn!("volume was unmounted while frozen; thawed it to complete the unmount");
        }
        return false;
    };
    // Flags of other mounts (bind mounts) are their own; who reads through which, the kernel does not tell.
    if let Some(mount) = of_fs().find(|mount| mount.id == mount_id) {
        volume.set_access_times(mount.access_times());
    }
    follow_read_only(volume, any).await;
    true
}

async fn follow_read_only(volume: &Fs, mount: &Mount) {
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
            let (call, fs) = (Call::SetReadOnly(mount.id), mount.fs);
            // The kernel asks the daemon to write what it has, and waits.
            let set = tokio::task::spawn_blocking(move || call.on(fs)).await;
            if !set.is_ok_and(|set| set.is_ok()) {
                tracing::warn!("cannot restore the read-only flag; the mount is listed as rw, but writes fail");
            }
        }
        // Nothing changes meanwhile, and a thaw looks again.
        Err(FsError::Frozen) => {}
        Err(error) => tracing::warn!("cannot apply the remount to the volume: {}", one_line(&error)),
    }
}
