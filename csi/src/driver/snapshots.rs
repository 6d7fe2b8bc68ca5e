//! Describes and lists the snapshots.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

use mounts::faults::now_s;
use rustix::fs::Dir;
use rustix::io::Errno;
use tonic::Status;

use super::capacity::signed;
use super::copy::label_of;
use super::labels;
use super::messages::{ListSnapshotsRequest, ListSnapshotsResponse, Snapshot, SnapshotMessage, Timestamp};
use super::pool::{OrStatus, Pool, open_beneath};
use super::volume_id::{SNAPSHOTS, VolumeId};

/// A token has this prefix, and then the first ID of its page.
const TOKEN_PREFIX: &str = "from:";

pub(super) fn describe(directory: &OwnedFd, id: String, source: &VolumeId) -> Result<Snapshot, Errno> {
    Ok(Snapshot {
        size_bytes: signed(labels::number(directory, labels::SIZE)?),
        snapshot_id: id,
        source_volume_id: source.to_string(),
        creation_time: Some(Timestamp { seconds: signed(labels::number(directory, labels::TIME)?) }),
        ready_to_use: true,
    })
}

/// The snapshotter repeats its call until the snapshot is ready. It keeps the first time that it gets, and the first size
/// other than 0.
pub(super) fn unfinished(id: String, source: &VolumeId) -> Snapshot {
    Snapshot {
        size_bytes: 0,
        snapshot_id: id,
        source_volume_id: source.to_string(),
        creation_time: Some(Timestamp { seconds: signed(now_s()) }),
        ready_to_use: false,
    }
}

/// An ID that nothing can have selects no snapshot.
pub(super) fn list(pool: &Pool, request: &ListSnapshotsRequest) -> tonic::Result<ListSnapshotsResponse> {
    let limit =
        usize::try_from(request.max_entries).map_err(|_| Status::invalid_argument("max_entries is negative"))?;
    let first = match request.starting_token.as_str() {
        "" => "",
        token => token.strip_prefix(TOKEN_PREFIX).ok_or_else(|| Status::aborted("the starting token is invalid"))?,
    };
    let mut response = ListSnapshotsResponse::default();
    let snapshots = match open_beneath(pool.open_root()?, SNAPSHOTS) {
        Err(Errno::NOENT) => return Ok(response),
        result => result.or_status("open the directory of the snapshots")?,
    };
    let ids = match request.snapshot_id.as_str() {
        "" => names_in(&snapshots).or_status("list the snapshots")?,
        id => BTreeSet::from([id.to_owned()]),
    };
    let wanted_source = VolumeId::parse(&request.source_volume_id).ok().as_ref().map(label_of);
    for id in ids.into_iter().filter(|id| id.as_str() >= first && VolumeId::parse_snapshot(id).is_ok()) {
        let read = || {
            let directory = open_beneath(&snapshots, &id)?;
            let source = labels::get(&directory, labels::SOURCE)?;
            let source = source.filter(|it| request.source_volume_id.is_empty() || Some(it) == wanted_source.as_ref());
            source.map(|path| describe(&directory, id.clone(), &VolumeId::at(&path))).transpose()
        };
        let snapshot = match read() {
            Ok(None) | Err(Errno::NOENT | Errno::NOTDIR) => continue,
            result => result.or_status("read a snapshot")?,
        };
        if limit > 0 && response.entries.len() == limit {
            response.next_token = format!("{TOKEN_PREFIX}{id}");
            break;
        }
        response.entries.push(SnapshotMessage { snapshot });
    }
    Ok(response)
}

fn names_in(directory: &OwnedFd) -> Result<BTreeSet<String>, Errno> {
    Dir::read_from(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}
