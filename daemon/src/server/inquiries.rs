//! The questions that daemons ask each other for `lunfs top`, `lunfs locks`, syncs and directory locks. Requests and
//! replies are JSON. A daemon sends an empty reply to a request that it cannot parse, so an older release needs no
//! negotiation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::id::NodeId;
use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Name};
use fuse_mount::takeover::{Rewrite, SyncCheck, Tracker, TurnRequest};
use node::runtime::ClusterHandle;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::deleted_files::DeletedFiles;
use super::file_locks::LockLister;
use super::peer_losses::LossReply;
use super::usage::UsageMeter;

/// A live view refreshes every second, also while a peer is down.
const REPLY_MAX: Duration = Duration::from_millis(400);
/// More than a view lists.
const PATHS_MAX: usize = 24;
/// JSON can take six bytes for each of these, and a reply has at most 24 paths in 62 KiB.
const PATH_BYTES_MAX: usize = 300;

/// The inquiries other than that for [file locks](super::file_locks), whose form release 0.4.0 has fixed.
#[derive(Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub(super) enum Inquiry {
    /// The reply is a [`control::usage::Usage`].
    Usage,
    /// The reply maps the inodes that the node knows to their paths below the root.
    Paths { inodes: BTreeSet<u64> },
    /// The reply is a [`fuse_mount::takeover::TurnAnswer`].
    Turn(TurnRequest),
    /// The reply is a [`LossReply`].
    Losses { rewritten: Vec<Rewrite>, check: Option<SyncCheck> },
    /// The reply is that of [`DeletedFiles::own`].
    DeletedFiles,
}

/// Answers the inquiries of peers from now on.
pub(super) fn answer(
    cluster: &ClusterHandle,
    fs: &Arc<Fs>,
    tracker: Option<&Arc<Tracker>>,
    locks: LockLister,
    usage: UsageMeter,
    deleted_files: DeletedFiles,
) {
    let tracker = tracker.map(Arc::downgrade).unwrap_or_default();
    let fs = Arc::downgrade(fs);
    // A daemon serves only one incarnation.
    let (_, id) = cluster.identity();
    cluster.answer_inquiries(move |request| {
        let reply = match serde_json::from_slice(request) {
            Ok(Inquiry::Usage) => serde_json::to_vec(&usage.own(id.clone())),
            Ok(Inquiry::DeletedFiles) => serde_json::to_vec(&deleted_files.own()),
            Ok(Inquiry::Paths { inodes }) => serde_json::to_vec(&paths(&fs, &inodes)),
            Ok(Inquiry::Losses { rewritten, check }) => {
                serde_json::to_vec(&LossReply::of(tracker.upgrade().as_deref(), &rewritten, check))
            }
            Ok(Inquiry::Turn(request)) => {
                serde_json::to_vec(&tracker.upgrade().and_then(|it| Some(it.directory_watch.get()?.answer(request))))
            }
            Err(_) => locks.answer(request),
        };
        reply.unwrap_or_default()
    });
}

/// The name of each peer, and its reply if it has sent a valid one in time.
pub(super) async fn ask<T: DeserializeOwned>(cluster: &ClusterHandle, inquiry: &Inquiry) -> Vec<(String, Option<T>)> {
    let replies = cluster.inquire(&serde_json::to_vec(inquiry).unwrap_or_default(), REPLY_MAX).await;
    replies.into_iter().map(|(node, reply)| (node, reply.and_then(|it| serde_json::from_slice(&it).ok()))).collect()
}

/// The reply of one member, if it has sent a valid one in time.
pub(super) async fn ask_member<T: DeserializeOwned>(
    cluster: &ClusterHandle,
    id: NodeId,
    inquiry: &Inquiry,
) -> Option<T> {
    serde_json::from_slice(&cluster.inquire_of(id, &serde_json::to_vec(inquiry).ok()?, REPLY_MAX).await?).ok()
}

fn paths(fs: &Weak<Fs>, inodes: &BTreeSet<u64>) -> BTreeMap<u64, String> {
    let Some(fs) = fs.upgrade() else { return BTreeMap::new() };
    // The table of contended glocks keeps the path of an inode that the kernel has evicted.
    let contended = fs.contended_locks(PATHS_MAX, |name| name.kind == Kind::Inode && inodes.contains(&name.number));
    let path = |number: u64| {
        let name = Name { kind: Kind::Inode, number };
        fs.path_of_lock(name).or_else(|| contended.iter().find(|lock| lock.name == name)?.path.clone())
    };
    inodes.iter().take(PATHS_MAX).filter_map(|number| Some((*number, shorten(&path(*number)?)))).collect()
}

/// A path as text, or its end if it is long.
pub(super) fn shorten(path: &[u8]) -> String {
    let (omitted, end) = path.split_at(path.len().saturating_sub(PATH_BYTES_MAX));
    format!("{}{}", if omitted.is_empty() { "" } else { "..." }, String::from_utf8_lossy(end))
}
