//! Makes clones and snapshots. A copy gets its name only when it is verified and durable, so a retry after any failure
//! starts again.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use control::ExtendedCommand;
use fuse_mount::quota::directory as quota;
use parking_lot::Mutex;
use rustix::fs::RenameFlags;
use rustix::io::Errno;
use tonic::{Code, Status};
use uuid::Uuid;

use super::pool::{OrStatus, Pool, create_beneath, ignore, open_beneath};
use super::trash::{self, Staging, Trash};
use super::volume_id::{PRIVATE, VolumeId};
use super::workers::Workers;
use super::{copy, labels};

const FAILURES_MAX: usize = 1024;

/// Runs copies, which can outlast the calls that request them.
pub(super) struct Copies {
    workers: Workers,
    trash: Trash,
    /// The failures that no call has reported yet.
    failures: Arc<Mutex<HashMap<String, Status>>>,
}

impl Copies {
    pub(super) fn new(pool: Arc<Pool>, trash: Trash, timeout: Duration) -> Self {
        Self { workers: Workers::new(pool, timeout), trash, failures: Arc::default() }
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Pool) -> tonic::Result<T> + Send + 'static,
    ) -> tonic::Result<T> {
        let subject = format!("the copy to {name}");
        let report = || self.failures.lock().remove(&subject).map_or(Ok(()), Err);
        report()?;
        let failures = Arc::clone(&self.failures);
        let trash = self.trash.clone();
        let key = subject.clone();
        let record = move |status: &Status| {
            trash.wake();
            let mut failures = failures.lock();
            if failures.len() >= FAILURES_MAX {
                failures.clear();
            }
            failures.insert(key, status.clone());
        };
        let result = self.workers.run(subject.clone(), |pool| work(pool).inspect_err(record)).await;
        report().and(result)
    }
}

/// The value of [`labels::SOURCE`].
pub(super) fn label_of(source: &VolumeId) -> String {
    source.path().display().to_string()
}

/// Copies `source` to `parent/name`, unless that exists. Refuses a source whose size exceeds `max_bytes`.
pub(super) fn ensure(
    pool: &Pool,
    source: &VolumeId,
    parent: &OwnedFd,
    name: &str,
    max_bytes: u64,
) -> tonic::Result<()> {
    match open_beneath(parent, name) {
        Err(Errno::NOENT) => {}
        result => return result.map(drop).or_status("open the copy"),
    }
    if Path::new("/").join(PRIVATE).starts_with(source.path()) {
        return Err(Status::invalid_argument("the root of the pool cannot be copied into the pool"));
    }
    let root = pool.open_root()?;
    let from = pool.open_volume(source)?;
    let quota = quota::get(from.as_fd()).or_status("read the directory quota")?;
    let [size_bytes, used_bytes] = match quota {
        Some(quota) => [Ok(quota.limit_bytes), Ok(quota.used_bytes)],
        None => [labels::SIZE, labels::USED].map(|label| labels::number(&from, label).or_status("read the source")),
    };
    let sizes @ [size_bytes, used_bytes] = [size_bytes?, used_bytes?];
    if size_bytes > max_bytes {
        return Err(Status::out_of_range(format!(
            "the source has a size of {size_bytes} bytes; request at least that"
        )));
    }
    copy::ensure_space(&root, used_bytes).or_status(&format!("copy {source}"))?;
    let staging = Staging::enter(&root).or_status("prepare the copy")?;
    let attempt = Uuid::new_v4().to_string();
    let links = format!("{attempt}.links");
    let first_daemon = pool.daemon_pid()?;
    let complete = || {
        fill(pool, source, &staging.directory, [&attempt, &links], sizes).or_status(&format!("copy {source}"))?;
        // syncfs(2) does not wait before Linux 6.18.
        let synced = pool.daemon()?.call_extended(ExtendedCommand::Sync);
        synced.map_err(|error| Status::unavailable(format!("cannot sync the copy: {error}")))?;
        if pool.daemon_pid()? != first_daemon {
            return Err(Status::unavailable("the daemon was replaced, and may have lost a part of the copy"));
        }
        // Another controller may have been faster.
        let renamed = rustix::fs::renameat_with(&staging.directory, &attempt, parent, name, RenameFlags::NOREPLACE);
        ignore(Errno::EXIST, renamed).or_status("name the copy")
    };
    let result = complete();
    for leftover in [&attempt, &links] {
        _ = trash::discard(&root, &staging.directory, leftover);
    }
    result
}

fn fill(
    pool: &Pool,
    source: &VolumeId,
    staging: &OwnedFd,
    [name, links]: [&str; 2],
    [size, used]: [u64; 2],
) -> io::Result<()> {
    // Each pass opens the source by name, because a deleted volume is moved to the trash and emptied there.
    let open = || {
        pool.open_volume(source).map_err(|status| match status.code() {
            Code::NotFound => copy::changed(),
            _ => io::Error::other(status.message()),
        })
    };
    let target = create_beneath(staging, name)?;
    let copied = copy::copy(&open()?, &target, &create_beneath(staging, links)?)?;
    let time_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    if copy::digest(&open()?)? != copied {
        return Err(copy::changed());
    }
    trash::remove_tree(staging, links)?;
    for (label, number) in [(labels::SIZE, size), (labels::USED, used), (labels::TIME, time_s)] {
        labels::set(&target, label, &number.to_string())?;
    }
    Ok(labels::set(&target, labels::SOURCE, &label_of(source))?)
}
