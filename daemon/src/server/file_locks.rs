//! Lists the file locks of all nodes for `lunfs locks`, and answers the same inquiry of peers. No reply waits for a
//! glock or the disk.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use control::FileLock;
use control::file_locks::{FileLocks as Listing, ProgramLock};
use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Name};
use fuse::FuseNodeId;
use fuse_mount::file_locks::FileLocks;
use node::runtime::ClusterHandle;
use serde::{Deserialize, Serialize};
use support::proc;

use super::activity::full_path;
use super::volume::MountedVolume;

const LOCKS_MAX: usize = 200;
/// The most inodes in an inquiry.
const INODES_MAX: usize = 200;
/// A listing of this size fits into a message to a peer, and into a line of the control protocol.
const LISTING_BYTES_MAX: usize = 60 << 10;
const REPLY_MAX: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Inquiry {
    /// The locks of these inodes come first.
    inodes: BTreeSet<u64>,
    /// All other locks are omitted.
    is_only: bool,
}

/// Holds no strong reference, because the cluster node keeps a copy.
#[derive(Clone)]
pub(crate) struct LockLister {
    fs: Weak<Fs>,
    locks: Weak<FileLocks>,
}

impl LockLister {
    pub(super) fn new(volume: &MountedVolume) -> Self {
        let locks = volume.frontend.locks().as_ref().map(Arc::downgrade).unwrap_or_default();
        Self { fs: Arc::downgrade(&volume.fs), locks }
    }

    /// The reply to the inquiry of a peer.
    pub(super) fn answer(&self, request: &[u8]) -> serde_json::Result<Vec<u8>> {
        let inquiry = serde_json::from_slice(request)?;
        serde_json::to_vec(&self.own(self.own_locks(), &inquiry))
    }

    /// The locks of all nodes, or only those of `inode`. The result also has the paths of the `blocked` inodes. Paths
    /// are prefixed with `mount_point`; without one, they and the names of programs are omitted.
    pub(super) async fn all(
        &self,
        cluster: &ClusterHandle,
        inode: Option<u64>,
        blocked: impl Iterator<Item = u64>,
        mount_point: Option<&Path>,
    ) -> Listing {
        let own_locks = self.own_locks();
        let awaited = own_locks.iter().filter(|lock| lock.waits && inode.is_none()).map(|lock| lock.inode);
        let inquiry = Inquiry { inodes: awaited.chain(inode).take(INODES_MAX).collect(), is_only: inode.is_some() };
        let own = self.own(own_locks, &inquiry);
        let replies = cluster.inquire(&serde_json::to_vec(&inquiry).unwrap_or_default(), REPLY_MAX).await;
        let peers =
            replies.into_iter().map(|(node, reply)| (node, reply.and_then(|it| serde_json::from_slice(&it).ok())));
        let mut all = Listing::default();
        for (node, listing) in peers.chain([(cluster.identity().0, Some(own))]) {
            let Some(listing): Option<Listing> = listing else {
                all.unanswered.push(node);
                continue;
            };
            all.locks.extend(listing.locks.into_iter().map(|it| ProgramLock { node: node.clone(), ..it }));
            all.paths.extend(listing.paths);
            all.left_out = all.left_out.saturating_add(listing.left_out);
        }
        keep_first(&mut all, &inquiry.inodes);
        all.paths.extend(blocked.take(INODES_MAX).filter_map(|inode| Some((inode, self.path_of(inode)?))));
        match mount_point {
            Some(point) => all.paths.values_mut().for_each(|path| *path = full_path(point, path.as_bytes())),
            None => {
                all.paths.clear();
                all.locks.iter_mut().for_each(|lock| lock.program = None);
            }
        }
        fit(&mut all);
        all
    }

    fn own_locks(&self) -> Vec<FileLock> {
        let (Some(fs), Some(locks)) = (self.fs.upgrade(), self.locks.upgrade()) else { return Vec::new() };
        let mut locks = locks.list_own();
        for lock in locks.iter_mut().filter(|lock| lock.inode == FuseNodeId::ROOT.0) {
            lock.inode = fs.root().get();
        }
        locks
    }

    /// This node's reply to `inquiry`. Its paths start at the root of the volume, and its locks name no node.
    fn own(&self, locks: Vec<FileLock>, inquiry: &Inquiry) -> Listing {
        let selected = locks.into_iter().filter(|lock| !inquiry.is_only || inquiry.inodes.contains(&lock.inode));
        let mut listing = Listing {
            locks: selected.map(|lock| ProgramLock { node: String::new(), program: None, lock }).collect(),
            ..Listing::default()
        };
        keep_first(&mut listing, &inquiry.inodes);
        for ProgramLock { program, lock, .. } in &mut listing.locks {
            let name = proc::bytes(lock.process, "comm").ok();
            *program = name.map(|name| String::from_utf8_lossy(name.trim_ascii_end()).into_owned());
            listing.paths.extend(self.path_of(lock.inode).map(|path| (lock.inode, path)));
        }
        fit(&mut listing);
        listing
    }

    fn path_of(&self, inode: u64) -> Option<String> {
        let path = self.fs.upgrade()?.path_of_lock(Name { kind: Kind::Inode, number: inode })?;
        Some(String::from_utf8_lossy(&path).into_owned())
    }
}

/// Sorts the locks of `first` to the front, then those of files for which a program waits, and applies [`LOCKS_MAX`].
fn keep_first(listing: &mut Listing, first: &BTreeSet<u64>) {
    let awaited: BTreeSet<u64> = listing.locks.iter().filter(|it| it.lock.waits).map(|it| it.lock.inode).collect();
    listing.locks.sort_by_key(|ProgramLock { lock, .. }| {
        (!first.contains(&lock.inode), !awaited.contains(&lock.inode), lock.inode, lock.waits, lock.first)
    });
    shorten(listing, LOCKS_MAX);
}

/// Drops all locks after the first `count`, and their paths.
fn shorten(listing: &mut Listing, count: usize) {
    let dropped = listing.locks.split_off(count.min(listing.locks.len()));
    listing.left_out = listing.left_out.saturating_add(dropped.len() as u64);
    let kept: BTreeSet<u64> = listing.locks.iter().map(|it| it.lock.inode).collect();
    for inode in dropped.iter().map(|it| it.lock.inode).filter(|inode| !kept.contains(inode)) {
        listing.paths.remove(&inode);
    }
}

/// Applies [`LISTING_BYTES_MAX`].
fn fit(listing: &mut Listing) {
    while serde_json::to_vec(listing).is_ok_and(|json| json.len() > LISTING_BYTES_MAX) {
        if listing.locks.is_empty() {
            return listing.paths.clear();
        }
        shorten(listing, listing.locks.len() * 3 / 4);
    }
}
