//! Has systemd restart the services that the failure of the previous daemon has harmed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::system::mountinfo::{self, FsId};
use crate::takeover::Tracker;

/// The file that names the services which remain stopped, one on each line.
pub(super) fn list_of(fs: FsId) -> PathBuf {
    format!("/run/lunfs/{fs}.stopped").into()
}

/// Starts a thread, which ends when all services run. A failure has left `fs` without a daemon for the time `outage`.
pub(super) fn restart(fs: FsId, tracker: &Arc<Tracker>, outage: Option<Duration>) {
    let tracker = Arc::downgrade(tracker);
    let restart = move || {
        let mounts = mountinfo::read().unwrap_or_default().into_iter().filter(|mount| mount.fs == fs);
        let points = Vec::from_iter(mounts.map(|mount| mount.point.display().to_string()));
        let refused = || tracker.upgrade().map(|tracker| tracker.refused_processes()).unwrap_or_default();
        service::restart_harmed_units(&points, outage, &list_of(fs), refused);
    };
    let listed = std::fs::File::options().append(true).create(true).open(list_of(fs));
    if let Err(error) = listed.and_then(|_| std::thread::Builder::new().name("lunfs-dependents".into()).spawn(restart))
    {
        tracing::error!(%error, "cannot watch the systemd units that need the volume; restart those that have failed");
    }
}
