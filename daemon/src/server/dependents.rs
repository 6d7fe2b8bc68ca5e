//! Has systemd restart the services that the failure of the previous daemon has harmed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use control::symptoms::Symptoms;
use fuse_mount::takeover::Tracker;
use mounts::mountinfo::{self, FsId};

/// The file that names the services which remain stopped, one on each line.
pub(super) fn list_of(fs: FsId) -> PathBuf {
    format!("/run/lunfs/{fs}.stopped").into()
}

/// Adds the services of the file `list` to `symptoms`. A client reads no longer reply than [`control::LINE_MAX_BYTES`],
/// so the names get a quarter of that, which JSON can double, and the rest are only counted.
pub(super) fn report(list: &Path, symptoms: &mut Symptoms) {
    let mut bytes = 0;
    for unit in std::fs::read_to_string(list).unwrap_or_default().lines() {
        bytes += unit.len() as u64;
        if bytes <= control::LINE_MAX_BYTES / 4 {
            symptoms.stopped_units.push(unit.to_owned());
        } else {
            symptoms.stopped_units_omitted += 1;
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_fits_into_a_reply_and_no_unit_is_left_uncounted() {
        let list = std::env::temp_dir().join(format!("lunfs-stopped-{}", std::process::id()));
        std::fs::write(&list, String::from_iter((0..10_000).map(|it| format!("site@a\\x2d{it}.service\n")))).unwrap();
        let mut symptoms = Symptoms::default();
        report(&list, &mut symptoms);
        std::fs::remove_file(list).unwrap();
        assert!(symptoms.stopped_units.len() > 500);
        assert_eq!(symptoms.stopped_units.len() + symptoms.stopped_units_omitted, 10_000);
        assert!((serde_json::to_vec(&symptoms).unwrap().len() as u64) < control::LINE_MAX_BYTES / 2);
    }
}
