//! Has the daemon make one clone or snapshot. It gets its name only when it is complete and durable.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use control::Command;
use control::copy::{Report, State};
use fs_core::fs::tree_copy::{INODES_MAX, NAME, PAUSE_MAX};
use fuse::quota::directory as quota;
use mounts::client::ControlError;
use rustix::fs::RenameFlags;
use rustix::io::Errno;
use tonic::{Code, Status};
use uuid::Uuid;

use super::capacity::{SizeRange, pool_bytes};
use super::labels;
use super::pool::{OrStatus, Pool, create_beneath, ignore, open_beneath};
use super::trash::{self, Staging};
use super::volume_id::{PRIVATE, VolumeId};

const MIB: u64 = 1 << 20;
const NO_SPACE: &str = "the pool has too little free space; grow it";

/// A request for a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Order {
    pub(super) source: VolumeId,
    /// The directory of the copy, from the root of the pool, and its name there.
    pub(super) parent: &'static str,
    pub(super) name: String,
    /// The size of the new volume. A snapshot has none.
    pub(super) size: Option<SizeRange>,
    pub(super) is_point_in_time: bool,
}

/// An unfinished copy. Dropping it moves its files to the trash, and blocks.
pub(super) struct Attempt {
    pub(super) order: Order,
    root: OwnedFd,
    source: OwnedFd,
    /// The size of the source, if it has one, and the space that it uses. The latter is 0 if it is unknown.
    size_bytes: Option<u64>,
    used_bytes: u64,
    max_bytes: u64,
    staging: Staging,
    /// The daemon's scratch directory, and its name in the staging directory.
    scratch: OwnedFd,
    name: String,
    daemon_pid: Option<u32>,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        _ = trash::discard(&self.root, &self.staging.directory, &self.name);
    }
}

/// The value of [`labels::SOURCE`].
pub(super) fn label_of(source: &VolumeId) -> String {
    source.path().display().to_string()
}

fn inode_of(directory: &OwnedFd) -> tonic::Result<u64> {
    Ok(rustix::fs::fstat(directory).or_status("read a directory")?.st_ino)
}

impl Attempt {
    /// `None`: the copy exists.
    pub(super) fn begin(pool: &Pool, order: Order) -> tonic::Result<Option<Self>> {
        let root = pool.open_root()?;
        match open_beneath(&root, format!("{}/{}", order.parent, order.name)) {
            Err(Errno::NOENT) => {}
            result => return result.map(|_| None).or_status("open the copy"),
        }
        if Path::new("/").join(PRIVATE).starts_with(order.source.path()) {
            return Err(Status::invalid_argument("the root of the pool cannot be copied into the pool"));
        }
        let max_bytes = order.size.map_or(Ok(u64::MAX), |range| range.choose(pool_bytes(&root)?))?;
        let source = pool.open_volume(&order.source)?;
        let label = |label| labels::number(&source, label).or_status("read the source");
        let (size_bytes, used_bytes) = match quota::get(source.as_fd()).or_status("read the directory quota")? {
            Some(quota) => (quota.limit_bytes, quota.used_bytes),
            None => (label(labels::SIZE)?, label(labels::USED)?),
        };
        if size_bytes > max_bytes {
            return Err(Status::out_of_range(format!(
                "the source has a size of {size_bytes} bytes; request at least that"
            )));
        }
        let space = rustix::fs::fstatvfs(&root).or_status("read the size of the pool")?;
        if used_bytes > space.f_bavail.saturating_mul(space.f_frsize) {
            return Err(Status::resource_exhausted(format!("cannot copy {}: {NO_SPACE}", order.source)));
        }
        let daemon_pid = pool.daemon_pid()?;
        let staging = Staging::enter(&root).or_status("prepare the copy")?;
        let name = Uuid::new_v4().to_string();
        let scratch = create_beneath(&staging.directory, &name).or_status("prepare the copy")?;
        let size_bytes = Some(size_bytes).filter(|bytes| *bytes > 0);
        Ok(Some(Self { order, root, source, size_bytes, used_bytes, max_bytes, staging, scratch, name, daemon_pid }))
    }

    /// Copies for about a second.
    pub(super) fn step(&self, pool: &Pool) -> tonic::Result<Report> {
        let source = inode_of(&self.source)?;
        let scratch = inode_of(&self.scratch)?;
        let command = Command::CopyTree { source, scratch, is_point_in_time: self.order.is_point_in_time };
        let reply = pool.daemon()?.call(command);
        // A deleted volume is moved to the trash before it is emptied.
        let present = match pool.open_volume(&self.order.source) {
            Err(status) if status.code() == Code::NotFound => None,
            opened => Some(inode_of(&opened?)?),
        };
        if present != Some(source) {
            return Err(Status::not_found(format!("{} was deleted during its copy", self.order.source)));
        }
        let report = serde_json::from_value::<Report>(reply.map_err(|error| self.explain(&error))?);
        let report = report.map_err(|error| Status::internal(format!("cannot read the daemon's reply: {error}")))?;
        if self.size_bytes.is_none() && report.used_bytes > self.max_bytes {
            return Err(Status::out_of_range(format!(
                "the source uses more than the requested {} bytes; request more than 'du' shows for it",
                self.max_bytes
            )));
        }
        Ok(report)
    }

    fn explain(&self, error: &ControlError) -> Status {
        let too_many = format!("it has more than {INODES_MAX} files; use a backup program");
        let text = error.to_string();
        let (code, cause) = match error {
            ControlError::OldDaemon { .. } => (Code::Unavailable, text.as_str()),
            ControlError::Refused { errno, message } => match *errno {
                libc::ENOSPC => (Code::ResourceExhausted, NO_SPACE),
                libc::EDQUOT => (Code::ResourceExhausted, message.as_str()),
                libc::EFBIG => (Code::FailedPrecondition, too_many.as_str()),
                libc::EEXIST => (Code::Unavailable, "the daemon has lost the unfinished copy; a retry begins again"),
                libc::EINVAL | libc::EOPNOTSUPP => (Code::InvalidArgument, message.as_str()),
                _ => (Code::Unavailable, message.as_str()),
            },
            _ => (Code::Unavailable, "the daemon has stopped; a retry begins again"),
        };
        Status::new(code, format!("cannot copy {}: {cause}", self.order.source))
    }

    pub(super) fn describe(&self, report: &Report) -> String {
        let total = if self.used_bytes > 0 { format!(" of {}", self.used_bytes.div_ceil(MIB)) } else { String::new() };
        let [used, read] = [report.used_bytes, report.read_bytes].map(|bytes| bytes / MIB);
        format!("{} files and {used}{total} MiB so far; {read} MiB read, with later changes", report.inodes)
    }

    /// The error for a report of [`State::Busy`].
    pub(super) fn busy(&self, report: &Report) -> Option<Status> {
        let State::Busy { path, was_paused } = &report.state else { return None };
        let (cause, remedy) = if *was_paused {
            (format!("changes too fast for a pause of {} s", PAUSE_MAX.as_secs_f32()), "Slow down its writers")
        } else {
            let cause = "has changed, and a node cannot pause writers: it is joining or failing";
            (cause.to_owned(), "Retry later, or stop the writers")
        };
        Some(Status::failed_precondition(format!(
            "cannot copy {} at one moment: '{path}' {cause}. A retry copies only the changes. {remedy}, or use \
             their backup mode and a class with pointInTime: \"false\"",
            self.order.source
        )))
    }

    /// Labels the complete copy, and gives it its name. `time_s` is its moment.
    pub(super) fn finish(self, pool: &Pool, report: &Report, time_s: u64) -> tonic::Result<()> {
        let staging = &self.staging.directory;
        // By this path, because a scratch directory that has been moved to the trash may have lost files.
        let path = format!("{}/{NAME}", self.name);
        // A source without a size leaves free space in a volume of the size that its copy reports.
        let size_bytes = self.size_bytes.unwrap_or((report.used_bytes / MIB + 2) * MIB);
        let label = || {
            let copy = open_beneath(staging, &path)?;
            labels::OF_CLAIM.iter().try_for_each(|label| labels::remove(&copy, label))?;
            for (label, number) in
                [(labels::SIZE, size_bytes), (labels::USED, report.used_bytes), (labels::TIME, time_s)]
            {
                labels::set(&copy, label, &number.to_string())?;
            }
            labels::set(&copy, labels::SOURCE, &label_of(&self.order.source))?;
            create_beneath(&self.root, self.order.parent)
        };
        let parent = label().or_status("label the copy")?;
        let daemon = pool.daemon()?;
        // A loss on record fails a sync, but concerns the copy only if this daemon was replaced meanwhile.
        let commit = |error| daemon.call(Command::Commit { is_sync: false }).map_err(|_| error);
        let synced = daemon.call(Command::Sync).or_else(commit);
        synced.map_err(|error| Status::unavailable(format!("cannot sync the copy: {error}")))?;
        if pool.daemon_pid()? != self.daemon_pid {
            return Err(Status::unavailable("the daemon was replaced, and may have lost a part of the copy"));
        }
        // Another controller may have been faster.
        let renamed = rustix::fs::renameat_with(staging, &path, &parent, &self.order.name, RenameFlags::NOREPLACE);
        ignore(Errno::EXIST, renamed).or_status("name the copy")
    }
}
