//! Defines what the tracker needs from the filesystem, the lock manager and the host, so that a connection can outlive
//! its daemon.

use std::ops::Range;
use std::sync::Arc;

use fs_core::journal::Unsynced;
use fuse::{AdvisoryLock, Errno, FuseNodeId, Requester};
use futures_util::future::BoxFuture;
use node::runtime::platform::Clock;
use serde::{Deserialize, Serialize};

use crate::programs::processes::ProcessTable;

/// The clock and the processes of the host, real or simulated.
#[derive(Debug, Clone)]
pub struct TrackerHost {
    pub clock: Arc<dyn Clock>,
    pub processes: Arc<dyn ProcessTable>,
}

/// A file lock that an earlier daemon has granted.
#[derive(Debug, Clone, Copy)]
pub struct GrantedLock {
    pub node: FuseNodeId,
    pub handle: u64,
    pub lock: AdvisoryLock,
    /// `None`: the file may be gone, or its creation may not be on the disk.
    pub generation: Option<u64>,
}

/// The handle of all [directory locks](daemon::server::directory_locks). No open file has it.
pub const DIRECTORY_LOCK: u64 = u64::MAX;

/// An inode that an earlier daemon gave to the kernel.
#[derive(Debug)]
pub struct InheritedInode {
    pub node: FuseNodeId,
    pub generation: u64,
    /// The handles that earlier daemons have opened.
    pub handles: Vec<u64>,
    /// The inode has such a handle, or one from a CREATE of this daemon, or the mount omits OPEN.
    pub is_open: bool,
    /// It was created by TMPFILE, and has never had a name.
    pub is_linkable: bool,
    /// A guardian has failed a write whose data is in the page cache.
    pub has_failed_write: bool,
}

/// The lock manager, as the survivor of a failed peer needs it.
pub trait SurvivorLocks: Send + Sync {
    /// The epoch after which no node has failed with the inode's glock in exclusive mode, if that is known.
    fn intact_since(&self, node: FuseNodeId) -> BoxFuture<'static, Option<u64>>;

    /// Releases a file lock, ahead of any later request.
    fn unlock(&self, node: FuseNodeId, handle: u64, lock: AdvisoryLock);
}

/// The content that a sync covers. Its JSON is sent to peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncCheck {
    Volume,
    /// The fsync of a program that changes the file, and may have recovered it.
    Writer {
        node: u64,
        generation: u64,
    },
    /// `includes_path`: the sync also vouches for the names that have led to the file. `is_new`: the asking
    /// daemon has created it.
    File {
        node: u64,
        generation: u64,
        includes_path: bool,
        is_new: bool,
    },
}

/// A change that would have replaced a lost one. Its JSON is sent to peers.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rewrite {
    /// A truncation to 0.
    File {
        node: u64,
        generation: u64,
    },
    Entry {
        dir: u64,
        name_hash: u64,
    },
    /// A change after the fsync of a writer has failed. It satisfies only writers.
    Recovered {
        node: u64,
        generation: u64,
    },
}

/// The changes that other nodes have lost.
pub trait PeerLosses: Send + Sync {
    /// Whether a peer has lost content that `check` covers, or may have.
    fn fail(&self, check: SyncCheck) -> BoxFuture<'_, bool>;

    /// Passes `rewrite` to the peers that have a loss, ahead of any later check. Does not wait.
    fn note_rewritten(&self, rewrite: Rewrite);
}

/// The filesystem behind a connection that has a ledger.
pub trait TrackedService: Send + Sync {
    /// *Adopts* an inherited inode: verifies it, takes one reference to it and registers its handles. Called before the
    /// first request that uses the inode. Fails with ESTALE if the file is gone.
    fn adopt<'a>(&'a self, requester: &'a Requester, inode: InheritedInode) -> BoxFuture<'a, Result<(), Errno>>;

    /// Drops the reference that [`TrackedService::adopt`] has taken.
    fn release(&self, node: FuseNodeId);

    /// Invalidates cached pages in the background, as after a write through them that has not reached the service.
    fn discard_pages(&self, node: FuseNodeId, range: Range<u64>);

    fn unsynced(&self, node: FuseNodeId) -> Unsynced;

    /// The path from the root by which this node has reached an inode; empty if it is unknown.
    fn path(&self, node: FuseNodeId) -> Vec<u8>;

    /// Whether this node holds the inode's glock, so that no peer can have an unwritten change of it.
    fn holds_glock(&self, node: FuseNodeId) -> bool;

    /// Ready when changes have reached the disk since the previous call.
    fn wait_for_progress(&self) -> BoxFuture<'_, ()>;

    /// Reports that the connection belongs to the next process.
    fn on_connection_left(&self);

    /// Whether this daemon fails all operations from now on, and another one will replace it.
    fn is_superseded(&self) -> bool;
}
