//! Finds *dead mounts*, whose daemon was killed. Every access to them fails, and they hide the directory below.

use std::path::Path;

use crate::mountinfo::{self, Mount};
use crate::registry::Registered;
use crate::target;

/// The dead lunfs mount that is visible at the mount point, if any.
#[must_use]
pub fn dead_at(point: &Path) -> Option<Mount> {
    mountinfo::ours_at(point).ok()?.filter(is_dead)
}

/// The visible lunfs mounts that fail every access, because their daemon is gone or is exiting.
#[must_use]
pub fn failing() -> Vec<Mount> {
    let mounts = mountinfo::read().unwrap_or_default();
    let is_served = |mount: &Mount| Registered::of(mount.fs).is_some_and(|daemon| daemon.is_serving());
    let visible = mounts.iter().filter(|mount| mount.is_ours() && mountinfo::at(&mounts, &mount.point) == Some(mount));
    visible.filter(|mount| !is_served(mount) && is_without_daemon(&mount.point)).cloned().collect()
}

/// Whether this is a lunfs mount whose daemon is gone. A hung daemon is still registered, so its mount is not dead, and
/// is not probed, because the probe could hang.
#[must_use]
pub fn is_dead(mount: &Mount) -> bool {
    mount.is_ours() && Registered::of(mount.fs).is_none() && is_without_daemon(&mount.point)
}

/// Probes with statfs(2), which always reaches the daemon. The kernel could serve stat(2) from its cache.
#[must_use]
pub fn is_without_daemon(point: &Path) -> bool {
    rustix::fs::statfs(point).is_err_and(|errno| target::is_dead(&errno.into()))
}
