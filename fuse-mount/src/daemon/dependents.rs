//! Has systemd restart the services that the failure of the previous daemon has harmed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::system::mountinfo::{self, FsId};
use crate::takeover::Tracker;

/// The services that remain stopped. `None` until they are watched, and after `lunfs clear`.
#[derive(Clone, Default)]
pub(super) struct StoppedUnits(Arc<Mutex<Option<Vec<String>>>>);

impl StoppedUnits {
    /// Starts a thread, which ends when all services run. `fs` has had no daemon for the time `outage`.
    pub(super) fn restart_dependents(&self, fs: FsId, tracker: &Arc<Tracker>, outage: Duration) {
        if !mounts::fstab::has_systemd() {
            return;
        }
        *self.0.lock() = Some(Vec::new());
        let (stopped, tracker) = (self.clone(), Arc::downgrade(tracker));
        let restart = move || {
            let mounts = mountinfo::read().unwrap_or_default().into_iter().filter(|mount| mount.fs == fs);
            let points = Vec::from_iter(mounts.map(|mount| mount.point));
            let refused = || tracker.upgrade().map(|tracker| tracker.refused_processes()).unwrap_or_default();
            let report = |names| stopped.0.lock().as_mut().map(|listed| *listed = names).is_some();
            service::restart_harmed_units(&points, outage, refused, report);
        };
        if let Err(error) = std::thread::Builder::new().name("lunfs-dependents".to_owned()).spawn(restart) {
            tracing::error!(%error, "cannot start a thread; restart the systemd units that have failed");
        }
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.lock().clone().unwrap_or_default()
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}
