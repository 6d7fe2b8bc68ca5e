//! Implements *directory locks*: exclusive flock(2) locks that the daemon holds on a directory on behalf of a bind
//! mount of it.
//!
//! A directory lock needs no process, and is [reclaimed](super::takeover::reclaim) like any file lock. If that fails, a
//! peer may be using the directory. Before it serves, the new daemon therefore makes the inodes below the directory
//! stale, which ends every mount, working directory and descriptor there. New lookups get other node IDs.

use std::collections::HashSet;
use std::sync::Arc;

use control::ErrorReply;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fuse::{AdvisoryLock, Errno, FuseNodeId, LockKind};
use fuse_mount::file_locks::FileLocks;
use fuse_mount::takeover::{DIRECTORY_LOCK, Ledger, Tracker};
use tokio::sync::{Mutex, MutexGuard};

use super::takeover::reclaim::Reclaimed;
use super::trees;

/// The number of mutexes that serialize the requests, by inode number. A request can wait for a failed node, and should
/// delay few other directories meanwhile.
const STRIPES: usize = 251;
/// The number of closed files that a new daemon examines at most, because programs wait meanwhile. Further closed files
/// become stale even if they are outside the directory. Only a bind mount or an inotify watch of such a file notices
/// that.
const CLOSED_EXAMINED_MAX: usize = 20_000;

pub(crate) struct DirectoryLocks {
    locks: Arc<FileLocks>,
    tracker: Arc<Tracker>,
    stripes: Vec<Mutex<()>>,
}

fn conflict(message: &str) -> ErrorReply {
    ErrorReply { errno: libc::EBUSY, message: message.to_owned() }
}

fn failure(errno: Errno) -> ErrorReply {
    let cause = std::io::Error::from_raw_os_error(errno.0);
    ErrorReply { errno: errno.0, message: format!("{cause}; a node may be failing or restarting; see 'lunfs status'") }
}

impl DirectoryLocks {
    pub(super) fn new(locks: Arc<FileLocks>, tracker: Arc<Tracker>) -> Self {
        Self { locks, tracker, stripes: std::iter::repeat_with(Mutex::default).take(STRIPES).collect() }
    }

    async fn lock_stripe(&self, node: FuseNodeId) -> MutexGuard<'_, ()> {
        self.stripes[usize::try_from(node.0 % STRIPES as u64).unwrap_or(0)].lock().await
    }

    fn holders(&self, node: FuseNodeId) -> Vec<u64> {
        self.tracker.ledger().directory_locks().filter(|it| it.0 == node).map(|(_, holder)| holder).collect()
    }

    /// Locks the directory for `holder`. With `is_single_node`, fails if another holder on this node has it. `is_awaited`
    /// returns false once the client has given up; the lock is then not recorded, because the client may already have
    /// sent its unlock.
    pub(super) async fn lock(
        &self,
        node: FuseNodeId,
        (holder, is_single_node): (u64, bool),
        is_awaited: impl Fn() -> bool,
    ) -> Result<(), ErrorReply> {
        let _stripe = self.lock_stripe(node).await;
        let holders = self.holders(node);
        if holders.contains(&holder) {
            return Ok(());
        }
        if is_single_node && !holders.is_empty() {
            return Err(conflict("it is already in use on this node"));
        }
        let kind = LockKind::Exclusive;
        let end = u64::MAX;
        let lock = AdvisoryLock { owner: holder, start: 0, end, kind, pid: 0, flock: true };
        let result = match self.locks.set_for_process(node, DIRECTORY_LOCK, lock, None, || async { Ok(()) }).await {
            Ok(()) if is_awaited() => {
                self.locks.witness.record_use(node, lock);
                self.tracker.record_directory_lock(node, lock).map_err(failure)
            }
            Ok(()) => Err(failure(Errno::INTR)),
            Err(Errno::AGAIN) => Err(conflict("it is in use on another node")),
            Err(errno) => Err(failure(errno)),
        };
        self.release_if_unused(node).await;
        result
    }

    pub(super) async fn unlock(&self, holder: u64) -> Result<(), ErrorReply> {
        let held: Vec<_> = self.tracker.ledger().directory_locks().filter(|it| it.1 == holder).collect();
        for (node, _) in held {
            let _stripe = self.lock_stripe(node).await;
            self.tracker.remove_directory_lock(node, holder).map_err(failure)?;
            self.release_if_unused(node).await;
        }
        Ok(())
    }

    async fn release_if_unused(&self, node: FuseNodeId) {
        if self.holders(node).is_empty() {
            self.locks.on_release(node, DIRECTORY_LOCK).await;
        }
    }
}

/// The consequences of the directory locks that a new daemon could not reclaim.
pub(super) struct Revocation {
    directories: HashSet<FuseNodeId>,
    stale: HashSet<FuseNodeId>,
}

impl Revocation {
    /// Finds the directory locks that were not reclaimed, and the inodes that become stale. Also releases the reclaimed
    /// locks of those inodes. `None`: no directory lock was lost.
    pub(super) async fn find(ledger: &Ledger, fs: &Fs, locks: &FileLocks, kept: &mut Reclaimed) -> Option<Self> {
        let mut directories: HashSet<FuseNodeId> = ledger.directory_locks().map(|(node, _)| node).collect();
        for granted in &kept.locks {
            directories.remove(&granted.node);
        }
        if directories.is_empty() {
            return None;
        }
        tracing::warn!(
            directories = directories.len(),
            "lost directory locks; their mounts and open files become stale"
        );
        let [mut examined, mut closed] = ledger.used_and_closed();
        examined.extend(closed.drain(..closed.len().min(CLOSED_EXAMINED_MAX)));
        let mut stale = trees::below(fs, examined, directories.iter().copied().collect()).await;
        stale.extend(closed);
        for granted in kept.locks.extract_if(.., |it| stale.contains(&it.node)).collect::<Vec<_>>() {
            locks.on_release(granted.node, granted.handle).await;
            directories.insert(granted.node);
            if let Some(ino) = InodeNo::new(granted.node.0).filter(|ino| kept.pinned.remove(ino)) {
                fs.forget(ino, 1);
            }
        }
        Some(Self { directories, stale })
    }

    pub(super) fn apply(&self, ledger: &Ledger) {
        ledger.revoke_directories(&self.directories, &self.stale);
    }
}
