//! Finds the volumes of this host, for the commands that examine all of them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use mounts::client::Daemon;
use mounts::{fstab, spec};

/// The mount points, with or without a daemon, and the sources in fstab that are not mounted.
pub(crate) fn all() -> BTreeSet<PathBuf> {
    let served = Daemon::all().into_iter().map(|daemon| (daemon.mounted_on().to_owned(), daemon.device().to_owned()));
    let failing = mounts::dead::failing().into_iter().map(|mount| (mount.point, mount.source));
    let (mut specs, devices): (BTreeSet<_>, BTreeSet<_>) = served.chain(failing).unzip();
    let listed = fstab::lines().unwrap_or_default().into_iter().map(|line| PathBuf::from(line.source));
    specs.extend(listed.filter(|source| !spec::resolve(source).is_ok_and(|device| devices.contains(&device))));
    specs
}
