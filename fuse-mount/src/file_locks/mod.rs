//! Implements the file locks of programs across nodes: flock(2) locks and fcntl(2) byte-range locks.
//!
//! For flock(2), a node holds one cluster lock per file on behalf of all local holders. Byte ranges are kept by the
//! master of the file's resource; a node that has any also holds an NL lock on that resource.
//!
//! A request has three steps: the lock manager grants it, the node *confirms* that it has a lease and that the kernel
//! has the file's size, and the lock is recorded. A request that fails or is dropped before the last step leaves its
//! owner's locks as they were, except that a shared flock(2) lock is released before an exclusive one is requested.

mod flock;
mod grace;
mod lock_releases;
mod node_flock;
mod queues;
mod range_set;
mod ranges;
mod requests;
mod signalling;
mod turns;
mod wait_limits;
mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use control::{FileLock, LockCall};
use dlm::{Class, LockId, Mode, Output, RangeAnswer, Refusal, RequestFlags, ResourceName};
use fs_core::fs::Fs;
use fs_core::types::fast::HashMap;
use fuse::{AdvisoryLock, Errno, FuseNodeId, Interruption, LockKind};
use grace::Grace;
use node::runtime::Gate;
use node::runtime::member::Member;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::coherence::kernel::Kernel;
pub use grace::Protection;
use lock_releases::Releases;
pub use turns::Turn;
use wait_limits::WaitLimits;
pub use witness::{MembershipSnapshot, Witness};

/// The resource classes of flock(2) and fcntl(2) locks. The numbers are those of GFS2's lock types.
const FLOCK: Class = Class(6);
const RANGES: Class = Class(7);

/// How long an unlock waits for the master to process it, so that peers can take the lock when the call returns. Also
/// limits a non-blocking flock(2) that waits for another thread's request on the same description.
const UNLOCK_WAIT_MAX: Duration = Duration::from_secs(1);

/// All file locks that programs of this node hold or wait for.
pub struct FileLocks {
    this: Weak<Self>,
    member: Member,
    gate: Arc<Gate>,
    /// The sequence number of the last range request. It stays locked until the request is sent, because the numbers
    /// must reach the lock manager in order.
    last_range_request: Mutex<u64>,
    clock: Arc<dyn Clock>,
    table: Mutex<FileTable>,
    /// Any call to the lock manager may lock this, also while [`LockedFile::owners`] is locked.
    replies: Mutex<requests::PendingLockReplies>,
    releases: Releases,
    /// For each incarnation of this node, the lock through which peers reach [`Releases`].
    beacons: Mutex<BTreeMap<dlm::NodeId, Arc<OnceCell<LockId>>>>,
    /// Learns when a flock(2) lock passes to a peer. It is weak, because the filesystem's lock service refers to this.
    fs: OnceLock<Weak<Fs>>,
    /// The locks of all [`Turn`]s. `None`: the node is leaving.
    turns: Mutex<Option<BTreeSet<LockId>>>,
    pub grace: Grace,
    pub witness: Arc<Witness>,
}

#[derive(Default)]
struct FileTable {
    files: HashMap<u64, Arc<LockedFile>>,
    /// The files whose cluster lock for flock(2) may be stronger at the master than the local holders need.
    cached: BTreeMap<FuseNodeId, Arc<LockedFile>>,
}

/// A file on which a local program holds or requests locks.
#[derive(Default)]
struct LockedFile {
    /// The NL lock that this node must hold to request ranges.
    range_null_lock: OnceCell<LockId>,
    /// The NL lock on the flock(2) resource. While this node has a lock there, its messages go directly to the master,
    /// so none overtakes another.
    flock_null_lock: OnceCell<LockId>,
    owners: Mutex<LockOwners>,
    queues: queues::Queues,
    /// The grants that [`FileLocks::pace`] has counted.
    paced: tokio::sync::Mutex<usize>,
}

impl LockedFile {
    /// Whether a program has requested a lock and has not closed the file since. An unlock does not change that. Also
    /// true if the file's mutex is taken: waiting for it could deadlock, because its holder may be waiting for the
    /// table, which the caller holds.
    fn has_owners(&self) -> bool {
        self.owners.try_lock().is_none_or(|owners| !owners.flocks.is_empty() || !owners.ranges.is_empty())
    }

    fn null_locks(&self) -> impl Iterator<Item = LockId> {
        [&self.range_null_lock, &self.flock_null_lock].into_iter().filter_map(OnceCell::get).copied()
    }
}

#[derive(Default)]
struct LockOwners {
    /// The flock(2) state by file handle. The kernel's lock owner is no usable key: it is derived from an address that
    /// the kernel reuses before RELEASE arrives.
    flocks: BTreeMap<u64, flock::FlockState>,
    node_flock: node_flock::NodeFlock,
    /// The lock owners that have requested ranges, each with the handles through which it has done so. An owner stays
    /// listed after an unlock, until it closes the file.
    ranges: HashMap<u64, BTreeSet<u64>>,
    /// The reverse index of `ranges`: pairs of a handle and an owner.
    by_handle: BTreeSet<(u64, u64)>,
    /// The ranges and requests of each lock owner.
    records: HashMap<u64, ranges::OwnerRecord>,
}

/// A SETLK or SETLKW for a shared or exclusive lock.
struct SetLockRequest<'a> {
    file: FuseNodeId,
    entry: &'a Arc<LockedFile>,
    handle: u64,
    lock: AdvisoryLock,
    limits: &'a WaitLimits,
}

fn resource(class: Class, file: FuseNodeId) -> ResourceName {
    ResourceName { class, number: file.0, generation: 0 }
}

fn refusal_errno(reason: Refusal) -> Errno {
    match reason {
        Refusal::WouldWait => Errno::AGAIN,
        Refusal::Cancelled => Errno::INTR,
        Refusal::Deadlock => Errno::DEADLK,
    }
}

impl FileLocks {
    pub(crate) fn new(member: Member, gate: Arc<Gate>, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            releases: Releases::new(member.clone(), Arc::clone(&clock)),
            grace: Grace::new(member.clone(), Arc::clone(&clock)),
            witness: Arc::new(Witness::new(member.clone(), Arc::clone(&gate), Arc::clone(&clock))),
            member,
            gate,
            clock,
            last_range_request: Mutex::new(0),
            table: Mutex::default(),
            replies: Mutex::default(),
            beacons: Mutex::default(),
            fs: OnceLock::new(),
            turns: Mutex::new(Some(BTreeSet::new())),
        })
    }

    pub(crate) fn connect(&self, kernel: Arc<dyn Kernel>, fs: &Arc<Fs>) {
        self.fs.set(Arc::downgrade(fs)).ok();
        self.releases.kernel.set(kernel).ok();
    }

    /// Handles an event of the lock manager. Returns true if no other part of the node needs to see it.
    pub(crate) fn on_event(self: &Arc<Self>, event: &Output) -> bool {
        match *event {
            Output::GlimpseCallback { requester, glimpse, lock }
                if self.beacons.lock().values().any(|it| it.get() == Some(&lock)) =>
            {
                let this = Arc::clone(self);
                self.clock.spawn(async move {
                    this.releases.finish(this.open_files()).await;
                    this.release_cached().await;
                    this.releases.await_running().await;
                    this.releases.reply(requester, glimpse);
                });
                true
            }
            Output::Glimpsed { .. } | Output::Holders { .. } => self.releases.on_reply(event),
            _ if self.grace.on_event(event) => true,
            Output::Blocking { lock, .. } => {
                self.on_blocking(lock);
                false
            }
            _ => {
                self.handle_reply(event);
                false
            }
        }
    }

    /// The files with locks. The kernel knows each of them unless its release is complete.
    fn open_files(&self) -> Vec<FuseNodeId> {
        self.table
            .lock()
            .files
            .iter()
            .filter(|(_, entry)| entry.has_owners())
            .map(|(file, _)| FuseNodeId(*file))
            .collect()
    }

    /// Returns when `holder` has released the locks of the descriptions that were closed there before this call.
    async fn finish_releases(&self, holder: dlm::NodeId, file: FuseNodeId) {
        if self.is_local(holder) {
            self.releases.finish(vec![file]).await
        } else {
            _ = self.releases.finish_on_peer(holder).await
        }
    }

    /// Drops all state after this node has lost its locks. Waiting requests fail.
    pub(crate) fn end(&self) {
        self.grace.close();
        let files = std::mem::take(&mut *self.table.lock());
        let replies = std::mem::take(&mut *self.replies.lock());
        drop((files, replies));
    }

    /// Whether a local program may hold or request a lock on the file. This can stay true after an unlock or an
    /// F_GETLK, until the file is closed.
    pub(crate) fn has_lock(&self, file: FuseNodeId) -> bool {
        let table = self.table.lock();
        table.files.get(&file.0).is_some_and(|entry| !table.cached.contains_key(&file) || entry.has_owners())
    }

    /// The locks that local programs hold or wait for, and the ranges of peers on the files that this node masters.
    pub(crate) fn list(&self) -> Vec<FileLock> {
        self.collect(true)
    }

    /// The locks that local programs hold or wait for.
    pub fn list_own(&self) -> Vec<FileLock> {
        self.collect(false)
    }

    fn collect(&self, includes_peers: bool) -> Vec<FileLock> {
        let files: Vec<_> = self.table.lock().files.iter().map(|(number, file)| (*number, Arc::clone(file))).collect();
        let mut listed = Vec::new();
        for (inode, file) in files {
            for (lock, waits) in file.owners.lock().flocks.values().flat_map(flock::FlockState::list) {
                let call = LockCall::Flock;
                let exclusive = lock.kind == LockKind::Exclusive;
                listed.push(FileLock { inode, call, exclusive, first: 0, last: None, process: lock.pid, waits });
            }
        }
        self.member.inspect(|node| {
            let Some(locks) = node.locks() else { return };
            for listing in locks.ranges().filter(|listing| listing.name.class == RANGES) {
                let held = listing.held.iter().map(|range| (range, false));
                let all = held.chain(listing.waiting.iter().map(|range| (range, true)));
                let selected = all.filter(|(range, _)| includes_peers || range.owner.node == locks.me());
                listed.extend(selected.map(|(range, waits)| {
                    let last = range.range.last();
                    FileLock {
                        inode: listing.name.number,
                        call: LockCall::Fcntl,
                        exclusive: range.exclusive,
                        first: range.range.first(),
                        // A range that reaches the largest possible offset extends to the end of the file.
                        last: (last < i64::MAX.unsigned_abs()).then_some(last),
                        process: if range.owner.node == locks.me() { range.process } else { 0 },
                        waits,
                    }
                }));
            }
        });
        listed.sort_by_key(|lock| (lock.inode, lock.call, lock.first, lock.waits));
        listed
    }

    /// Sets a lock on the daemon's own initiative, as when it reclaims one that a process already holds. The request
    /// has no time limit, yields to no waiting request and does not involve the kernel. The future may be dropped.
    pub async fn set(
        &self,
        file: FuseNodeId,
        handle: u64,
        lock: AdvisoryLock,
        wait: Option<Interruption>,
    ) -> Result<(), Errno> {
        self.apply(file, handle, lock, &WaitLimits::of_daemon(&self.clock, wait), || async { Ok(()) }).await
    }

    /// Serves SETLK and SETLKW. `handle` is the open file description, `wait` is present for SETLKW, and `refresh`
    /// gives the kernel the file's size.
    pub async fn set_for_process<F: Future<Output = Result<(), Errno>>>(
        &self,
        file: FuseNodeId,
        handle: u64,
        lock: AdvisoryLock,
        wait: Option<Interruption>,
        refresh: impl Fn() -> F,
    ) -> Result<(), Errno> {
        self.apply(file, handle, lock, &WaitLimits::of_process(&self.clock, file, wait), refresh).await
    }

    async fn apply<F: Future<Output = Result<(), Errno>>>(
        &self,
        file: FuseNodeId,
        handle: u64,
        lock: AdvisoryLock,
        limits: &WaitLimits,
        refresh: impl Fn() -> F,
    ) -> Result<(), Errno> {
        if lock.kind == LockKind::Unlock {
            let Some(entry) = self.table.lock().files.get(&file.0).cloned() else { return Ok(()) };
            if lock.flock {
                if self.release_flock(file, &entry, handle) {
                    self.await_flock_unlocks(file).await;
                }
                return Ok(());
            }
            return self.unlock_range(file, &entry, lock).await;
        }
        let entry = Arc::clone(self.table.lock().files.entry(file.0).or_default());
        limits.enforce(self.take_beacon()).await?;
        let confirm = || async {
            if limits.is_blocking() {
                limits.enforce(self.pace(file, &entry, lock.kind)).await?;
            }
            limits.enforce(self.wait_for_lease()).await?;
            limits.enforce_by_interrupt(refresh()).await
        };
        let request = SetLockRequest { file, entry: &entry, handle, lock, limits };
        if lock.flock { self.flock(&request, confirm()).await } else { self.lock_range(&request, confirm).await }
    }

    async fn take_beacon(&self) -> Result<(), Errno> {
        let me = self.member.inspect(|me| me.locks().map(|locks| locks.me())).ok_or(Errno::IO)?;
        // A node that resumes after an eviction is a new incarnation.
        let beacon = Arc::clone(self.beacons.lock().entry(me).or_default());
        let take = || async {
            Ok(self.acquire(lock_releases::beacon(me), Mode::Exclusive, RequestFlags::default()).await?.keep())
        };
        beacon.get_or_try_init(take).await.map(|_| ())
    }

    /// Waits for a valid lease. A reply of the lock manager counts only then; otherwise peers may have this node's
    /// locks.
    async fn wait_for_lease(&self) -> Result<(), Errno> {
        self.gate.wait_for_lease().await.map_err(|_| Errno::IO)
    }

    /// Serves GETLK: returns a conflicting lock, if there is one.
    pub(crate) async fn get(&self, file: FuseNodeId, lock: AdvisoryLock) -> Result<Option<AdvisoryLock>, Errno> {
        let entry = Arc::clone(self.table.lock().files.entry(file.0).or_default());
        let limits = WaitLimits::of_process(&self.clock, file, None);
        let answer = limits.enforce(self.test_after_releases(file, &entry, lock)).await?;
        limits.enforce(self.wait_for_lease()).await?;
        match answer {
            RangeAnswer::Conflict(conflict) => Ok(Some(AdvisoryLock {
                owner: conflict.owner.owner,
                start: conflict.range.first(),
                end: conflict.range.last(),
                kind: if conflict.exclusive { LockKind::Exclusive } else { LockKind::Shared },
                // A process of another node has no PID here.
                pid: if self.is_local(conflict.owner.node) { conflict.process } else { 0 },
                flock: false,
            })),
            RangeAnswer::Refused(reason) => Err(refusal_errno(reason)),
            RangeAnswer::Granted | RangeAnswer::Free => Ok(None),
        }
    }

    fn is_local(&self, node: dlm::NodeId) -> bool {
        self.member.inspect(|me| me.locks().is_some_and(|locks| locks.me() == node))
    }

    /// Releases all ranges of `owner` on the file, because the process has closed a descriptor of it.
    pub(crate) async fn on_close(&self, file: FuseNodeId, owner: u64) {
        let Some(entry) = self.table.lock().files.get(&file.0).cloned() else { return };
        if self.close_ranges(file, &entry, owner) {
            self.await_range_unlocks(file, owner).await;
            // The last RELEASE may have run during the wait, and could not remove the entry while this call held it.
            drop(entry);
            self.forget_unused(file);
        }
    }

    /// Releases all locks at an unmount. The kernel does not wait for the daemon to process the last RELEASE requests.
    pub(crate) fn release_all(&self) {
        self.grace.close();
        self.release_turns();
        let beacons = std::mem::take(&mut *self.beacons.lock());
        for beacon in beacons.values().filter_map(|beacon| beacon.get()) {
            self.unlock(*beacon);
        }
        let files = std::mem::take(&mut *self.table.lock()).files;
        for file in files.into_values() {
            let grant = file.owners.lock().node_flock.grant.take();
            for lock in grant.map(|(lock, _)| lock).into_iter().chain(file.null_locks()) {
                self.unlock(lock);
            }
        }
    }

    /// Releases the locks of an open file description whose last descriptor is closed. This does not depend on
    /// `FUSE_RELEASE_FLOCK_UNLOCK`, which newer kernels set only after a successful flock(2).
    pub async fn on_release(&self, file: FuseNodeId, handle: u64) {
        let Some(entry) = self.table.lock().files.get(&file.0).cloned() else { return };
        let _releasing = self.releases.begin();
        let is_reduced = self.release_flock(file, &entry, handle);
        entry.owners.lock().flocks.remove(&handle);
        let owner = self.release_ranges(file, &entry, handle);
        if is_reduced {
            self.await_flock_unlocks(file).await;
        }
        if let Some(owner) = owner {
            self.await_range_unlocks(file, owner).await;
        }
        drop(entry);
        self.forget_unused(file);
    }

    /// Removes the file's entry and its NL locks, if it has no owner and no request is using it.
    fn forget_unused(&self, file: FuseNodeId) {
        let unused = {
            let mut table = self.table.lock();
            let is_unused =
                table.files.get(&file.0).is_some_and(|entry| Arc::strong_count(entry) == 1 && !entry.has_owners());
            if is_unused { table.files.remove(&file.0) } else { None }
        };
        for lock in unused.iter().flat_map(|entry| entry.null_locks()) {
            self.unlock(lock);
        }
    }
}
