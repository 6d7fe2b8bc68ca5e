//! Makes flock(2) on a directory exclude other nodes. FUSE sends no request for it: the kernel grants it locally.
//!
//! A node lets its programs lock a directory only while it has the directory's *turn*, a cluster lock. Without one, its
//! [keeper](keeper) process holds a local lock, the *blocker*, with which theirs conflict:
//!
//! | Turn | Blocker | Programs can lock |
//! | --- | --- | --- |
//! | Exclusive | None | In any mode |
//! | Shared | Shared | Shared |
//! | None | Exclusive | Not at all |
//!
//! A node gives up its turn by placing the blocker, which fails exactly if a program has a lock ([`turns`]).
//!
//! A *plain* open, one without `O_DIRECTORY`, waits for the turn or the blocker. Other opens are mostly listings, which
//! must not wait for peers. A lock through one is *detected* before its holder opens or changes a file ([`detection`]).
//! If a peer has the directory locked by then, the holder's program is *stopped*: its changes fail with ENOLCK until it
//! has released the lock.

mod descriptors;
mod detection;
mod inheritance;
pub(super) mod keeper;
mod table;
mod turns;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use fuse::FuseNodeId;
use fuse_mount::file_locks::FileLocks;
use fuse_mount::takeover::{DirectoryWatch, OpenDirectory, OpenStyle, Tracker, TurnAnswer, TurnRequest};
use futures_util::future::BoxFuture;
use mounts::mountinfo::FsId;
use node::runtime::ClusterHandle;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use self::keeper::Keeper;
use self::table::{Key, Table};
use super::plan::MountPlan;
use super::takeover::Inheritance;
use super::volume::MountedVolume;

/// The interval of the search for locks and of the release of unused turns.
const TICK: Duration = Duration::from_millis(250);

struct DirectoryFlocks {
    this: Weak<Self>,
    tracker: Weak<Tracker>,
    locks: Arc<FileLocks>,
    cluster: ClusterHandle,
    clock: Arc<dyn Clock>,
    runtime: tokio::runtime::Handle,
    fs: FsId,
    root_inode: u64,
    keeper: Keeper,
    table: Mutex<Table>,
    /// Signalled when a description is closed.
    closed: Notify,
    /// A copy of [`Table::needs_checks`], which each open and each change consults.
    needs_checks: AtomicBool,
}

/// Starts to watch the directories of a mount whose file locks apply across nodes. A successor must call this before it
/// applies `on_loss=` and serves. Blocks.
pub(super) fn start(
    plan: &MountPlan<'_>,
    runtime: &Runtime,
    volume: &MountedVolume,
    (tracker, fs): (&Arc<Tracker>, FsId),
    inheritance: Option<&mut Inheritance>,
) {
    let is_wanted = volume.mode.is_shared() && !plan.options.has_local_locks;
    let (true, Some(locks), Some(cluster)) = (is_wanted, volume.frontend.locks(), volume.cluster()) else { return };
    let flocks = Arc::new_cyclic(|this| DirectoryFlocks {
        this: Weak::clone(this),
        tracker: Arc::downgrade(tracker),
        locks,
        cluster,
        clock: Arc::clone(&tracker.host.clock),
        runtime: runtime.handle().clone(),
        fs,
        root_inode: volume.fs.root().get(),
        keeper: Keeper::new(fs, runtime.handle().clone()),
        table: Mutex::default(),
        closed: Notify::new(),
        needs_checks: AtomicBool::new(false),
    });
    if let Some(inheritance) = inheritance {
        runtime.block_on(flocks.inherit(tracker, inheritance));
    }
    tracker.directory_watch.set(Arc::<DirectoryFlocks>::clone(&flocks)).ok();
    runtime.spawn(flocks.run());
}

impl DirectoryFlocks {
    fn with_table<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock();
        let result = change(&mut table);
        self.needs_checks.store(table.needs_checks(), Ordering::Release);
        result
    }

    fn is_serving(&self) -> bool {
        self.tracker.upgrade().is_some_and(|tracker| !tracker.is_closed())
    }

    /// The inode number that `stat` shows.
    fn inode_number(&self, node: FuseNodeId) -> u64 {
        if node == FuseNodeId::ROOT { self.root_inode } else { node.0 }
    }

    fn inode_of(&self, key: Key) -> u64 {
        self.inode_number(key.node)
    }

    async fn run(self: Arc<Self>) {
        let mut next_search = Instant::now();
        while self.is_serving() {
            self.clock.sleep(TICK).await;
            self.with_table(Table::sweep);
            self.search_all(&mut next_search).await;
        }
    }

    fn close(&self, ticket: u64) {
        if let Some(key) = self.with_table(|table| table.close(ticket)) {
            self.tend(key, turns::RETRY_MIN);
        }
        self.closed.notify_waiters();
    }
}

impl DirectoryWatch for DirectoryFlocks {
    fn begin_open(&self, directory: OpenDirectory, style: OpenStyle, thread: u32) -> u64 {
        self.table.lock().open(directory, style == OpenStyle::Plain, thread)
    }

    fn prepare(&self, ticket: u64) -> BoxFuture<'_, bool> {
        Box::pin(self.prepare_open(ticket))
    }

    fn end_open(&self, ticket: u64, handle: Option<u64>) {
        match handle {
            Some(handle) => self.with_table(|table| table.opened(ticket, handle)),
            None => self.close(ticket),
        }
    }

    fn note_use(&self, handle: u64, is_listing: bool) {
        self.table.lock().note_use(handle, is_listing);
    }

    fn release(&self, handle: u64) {
        let ticket = self.table.lock().tickets.remove(&handle);
        if let Some(ticket) = ticket {
            self.close(ticket);
        }
    }

    fn needs_checks(&self) -> bool {
        self.needs_checks.load(Ordering::Acquire)
    }

    fn is_stopped(&self, thread: u32) -> BoxFuture<'_, bool> {
        Box::pin(self.check(thread))
    }

    fn answer(&self, request: TurnRequest) -> TurnAnswer {
        self.answer_peer(request)
    }
}
