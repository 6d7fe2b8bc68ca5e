//! Locks of files that programs ask for, across nodes: flock(2), and ranges by fcntl(2).
//!
//! A node has one lock per file for flock(2). Ranges are kept by the master of the file's resource; a node that has any holds a
//! lock on that resource which excludes nobody.
//!
//! A request has three steps: the lock manager grants it, the node *confirms* that it has a lease and that the kernel
//! has the file's size, and the lock is recorded. A request that fails or is dropped before the last step leaves its
//! owner's locks as they were, except that a shared flock(2) lock is released before an exclusive one is requested.

mod flock;
mod grace;
mod lock_releases;
mod node_flock;
mod node_locks;
mod patience;
mod queues;
mod range_set;
mod ranges;
mod requests;
mod transfer;
mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dlm::{Class, LockId, Manner, Mode, Output, RangeAnswer, Refusal, ResourceName};
use fs_core::types::fast::HashMap;
use node::runtime::Gate;
use node::runtime::member::Member;
use node::runtime::platform::Clock;
use node::status::{FileLock, LockCall};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::coherence::kernel::Kernel;
use crate::kernel::{Errno, Interruption, Lock, LockKind, NodeId};
use grace::Grace;
pub(crate) use grace::Protection;
use lock_releases::Releases;
use patience::Patience;
pub(crate) use transfer::HeldLock;
pub(crate) use witness::{Census, Witness};

/// Resources of flock(2) and of fcntl(2), after those of the filesystem; the numbers are those of the format's lock types.
const FLOCK: Class = Class(6);
const RANGES: Class = Class(7);

/// How long somebody who gives up a range waits until the others can have it.
const HEARD_MAX: Duration = Duration::from_secs(1);

/// All locks of files that programs of this node hold or wait for.
pub(crate) struct FileLocks {
    this: Weak<Self>,
    member: Member,
    gate: Arc<Gate>,
    /// The last wish for a range. Held until the wish is made: they have to be made in order.
    last_wish: Mutex<u64>,
    clock: Arc<dyn Clock>,
    table: Mutex<Table>,
    /// Any call to the lock manager may lock this, also while [`File::owners`] is locked.
    replies: Mutex<requests::Replies>,
    releases: Releases,
    /// The lock through which other nodes reach [`Releases`], for each incarnation.
    beacons: Mutex<BTreeMap<dlm::NodeId, Arc<OnceCell<LockId>>>>,
    pub(crate) grace: Grace,
    pub(crate) witness: Arc<Witness>,
}

#[derive(Default)]
struct Table {
    files: HashMap<u64, Arc<File>>,
    /// The files whose flock(2) lock may be stronger than its holders need, as the master sees it.
    cached: BTreeMap<NodeId, Arc<File>>,
}

/// A file of which somebody here has, or wants, locks.
#[derive(Default)]
struct File {
    /// The lock that lets this node ask for ranges.
    anchor: OnceCell<LockId>,
    /// The same for flock(2): as long as this node has a lock there, its messages go to the master straight, and none overtakes another.
    flock_anchor: OnceCell<LockId>,
    owners: Mutex<Owners>,
    queues: queues::Queues,
    /// The grants that [`FileLocks::pace`] has counted.
    paced: tokio::sync::Mutex<usize>,
}

impl File {
    /// A file whose mutex is taken counts too: its holder may be waiting for the table, which the caller holds.
    fn has_owners(&self) -> bool {
        self.owners.try_lock().is_none_or(|owners| !owners.flocks.is_empty() || !owners.ranges.is_empty())
    }

    fn anchors(&self) -> impl Iterator<Item = LockId> {
        [&self.anchor, &self.flock_anchor].into_iter().filter_map(OnceCell::get).copied()
    }
}

#[derive(Default)]
struct Owners {
    /// By handle. The kernel's lock owner is derived from an address that it reuses before RELEASE arrives.
    flocks: BTreeMap<u64, flock::Description>,
    node_flock: node_flock::NodeFlock,
    /// Who has ranges, each with the open file descriptions by which it has asked.
    ranges: HashMap<u64, BTreeSet<u64>>,
    /// The same as pairs of a description and an owner.
    by_handle: BTreeSet<(u64, u64)>,
    /// The locks and requests of each of them.
    records: HashMap<u64, ranges::Record>,
}

/// A SETLK or SETLKW for a shared or exclusive lock.
struct Request<'a> {
    file: NodeId,
    entry: &'a Arc<File>,
    handle: u64,
    lock: Lock,
    patience: &'a Patience,
}

fn resource(class: Class, file: NodeId) -> ResourceName {
    ResourceName { class, number: file.0, generation: 0 }
}

fn refused(reason: Refusal) -> Errno {
    match reason {
        Refusal::WouldWait => Errno::AGAIN,
        Refusal::Cancelled => Errno::INTR,
        Refusal::Deadlock => Errno::DEADLK,
    }
}

impl FileLocks {
    pub(crate) fn new(member: Member, gate: Arc<Gate>, clock: Arc<dyn Clock>) -> Arc<Self> {
        let (releases, grace) =
            (Releases::new(member.clone(), Arc::clone(&clock)), Grace::new(member.clone(), Arc::clone(&clock)));
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            witness: Arc::new(Witness::new(member.clone(), Arc::clone(&gate), Arc::clone(&clock))),
            member,
            gate,
            clock,
            last_wish: Mutex::new(0),
            table: Mutex::default(),
            replies: Mutex::default(),
            releases,
            beacons: Mutex::default(),
            grace,
        })
    }

    pub(crate) fn connect(&self, kernel: Arc<dyn Kernel>) {
        self.releases.kernel.set(kernel).ok();
    }

    /// Handles an event of the lock manager. True if it concerns file locks only.
    pub(crate) fn hear(self: &Arc<Self>, news: &Output) -> bool {
        match *news {
            Output::Show { asker, glimpse, lock } if self.beacons.lock().values().any(|it| it.get() == Some(&lock)) => {
                let this = Arc::clone(self);
                self.clock.spawn(async move {
                    this.releases.finish(this.open_files()).await;
                    this.release_cached().await;
                    this.releases.await_running().await;
                    this.releases.reply(asker, glimpse);
                });
                true
            }
            Output::Glimpsed { .. } | Output::Holders { .. } => self.releases.hear(news),
            _ if self.grace.on_event(news) => true,
            Output::Blocking { lock, .. } => {
                self.on_blocking(lock);
                false
            }
            _ => {
                self.handle_reply(news);
                false
            }
        }
    }

    /// Files with locks, which the kernel knows unless their release is complete.
    fn open_files(&self) -> Vec<NodeId> {
        self.table.lock().files.iter().filter(|(_, entry)| entry.has_owners()).map(|(file, _)| NodeId(*file)).collect()
    }

    /// Returns when `holder` has released the locks of the descriptions that were closed there before this call.
    async fn finish_releases(&self, holder: dlm::NodeId, file: NodeId) {
        if self.is_here(holder) { self.releases.finish(vec![file]).await } else { _ = self.releases.ask(holder).await }
    }

    /// This node has lost all locks: who waits for one gets an error.
    pub(crate) fn end(&self) {
        self.grace.close();
        let files = std::mem::take(&mut *self.table.lock());
        let replies = std::mem::take(&mut *self.replies.lock());
        drop((files, replies));
    }

    /// Whether a program here holds or requests a lock of the file.
    pub(crate) fn has(&self, file: NodeId) -> bool {
        let table = self.table.lock();
        table.files.get(&file.0).is_some_and(|entry| !table.cached.contains_key(&file) || entry.has_owners())
    }

    /// What programs of this node hold or wait for, and what others hold of files that are looked after here.
    pub(crate) fn list(&self) -> Vec<FileLock> {
        let files: Vec<_> = self.table.lock().files.iter().map(|(number, file)| (*number, Arc::clone(file))).collect();
        let mut found = Vec::new();
        for (inode, file) in files {
            for (lock, waits) in file.owners.lock().flocks.values().flat_map(flock::Description::list) {
                let (call, exclusive) = (LockCall::Flock, lock.kind == LockKind::Exclusive);
                found.push(FileLock { inode, call, exclusive, first: 0, last: None, process: lock.pid, waits });
            }
        }
        self.member.look(|me| {
            let Some(locks) = me.locks() else { return };
            for listing in locks.ranges().filter(|listing| listing.name.class == RANGES) {
                let held = listing.held.iter().map(|range| (range, false));
                found.extend(held.chain(listing.waiting.iter().map(|range| (range, true))).map(|(range, waits)| {
                    let last = range.range.last();
                    FileLock {
                        inode: listing.name.number,
                        call: LockCall::Fcntl,
                        exclusive: range.exclusive,
                        first: range.range.first(),
                        // Behind the last byte that a file can have.
                        last: (last < i64::MAX.unsigned_abs()).then_some(last),
                        process: if range.owner.node == locks.me() { range.process } else { 0 },
                        waits,
                    }
                }));
            }
        });
        found.sort_by_key(|lock| (lock.inode, lock.call, lock.first, lock.waits));
        found
    }

    /// Takes a lock again that a process already holds. It has no time limit, yields to no waiting request and does
    /// not involve the kernel. The future may be dropped.
    pub(crate) async fn set(
        &self,
        file: NodeId,
        handle: u64,
        lock: Lock,
        wait: Option<Interruption>,
    ) -> Result<(), Errno> {
        self.apply(file, handle, lock, &Patience::of_daemon(&self.clock, wait), || async { Ok(()) }).await
    }

    /// SETLK and SETLKW. `handle`: the open file description. `refresh` gives the kernel the file's size.
    pub(crate) async fn set_for_process<F: Future<Output = Result<(), Errno>>>(
        &self,
        file: NodeId,
        handle: u64,
        lock: Lock,
        wait: Option<Interruption>,
        refresh: impl Fn() -> F,
    ) -> Result<(), Errno> {
        self.apply(file, handle, lock, &Patience::of_process(&self.clock, file, wait), refresh).await
    }

    async fn apply<F: Future<Output = Result<(), Errno>>>(
        &self,
        file: NodeId,
        handle: u64,
        lock: Lock,
        patience: &Patience,
        refresh: impl Fn() -> F,
    ) -> Result<(), Errno> {
        if lock.kind == LockKind::Unlock {
            let Some(entry) = self.table.lock().files.get(&file.0).cloned() else { return Ok(()) };
            if lock.flock {
                if self.end_flock(file, &entry, handle) {
                    self.flock_heard(file).await;
                }
                return Ok(());
            }
            return self.unlock_range(file, &entry, lock).await;
        }
        let entry = Arc::clone(self.table.lock().files.entry(file.0).or_default());
        patience.limit(self.take_beacon()).await?;
        let confirm = || async {
            if patience.is_blocking() {
                patience.limit(self.pace(file, &entry, lock.kind)).await?;
            }
            patience.limit(self.in_force()).await?;
            patience.interrupt(refresh()).await
        };
        let request = Request { file, entry: &entry, handle, lock, patience };
        if lock.flock { self.flock(&request, confirm()).await } else { self.lock_range(&request, confirm).await }
    }

    async fn take_beacon(&self) -> Result<(), Errno> {
        let me = self.member.look(|me| me.locks().map(|locks| locks.me())).ok_or(Errno::IO)?;
        // A node that resumes after an eviction is a new incarnation.
        let beacon = Arc::clone(self.beacons.lock().entry(me).or_default());
        let take =
            || async { Ok(self.acquire(lock_releases::beacon(me), Mode::Exclusive, Manner::default()).await?.keep()) };
        beacon.get_or_try_init(take).await.map(|_| ())
    }

    /// A reply of the lock manager counts only while this node has a lease. Otherwise peers may have its locks.
    async fn in_force(&self) -> Result<(), Errno> {
        self.gate.in_force().await.map_err(|_| Errno::IO)
    }

    /// GETLK: what is in the way.
    pub(crate) async fn get(&self, file: NodeId, lock: Lock) -> Result<Option<Lock>, Errno> {
        let entry = Arc::clone(self.table.lock().files.entry(file.0).or_default());
        let patience = Patience::of_process(&self.clock, file, None);
        let answer = patience.limit(self.test_after_releases(file, &entry, lock)).await?;
        patience.limit(self.in_force()).await?;
        match answer {
            RangeAnswer::InTheWay(found) => Ok(Some(Lock {
                owner: found.owner.owner,
                start: found.range.first(),
                end: found.range.last(),
                kind: if found.exclusive { LockKind::Exclusive } else { LockKind::Shared },
                // Processes of other nodes have no number here.
                pid: if self.is_here(found.owner.node) { found.process } else { 0 },
                flock: false,
            })),
            RangeAnswer::Refused(reason) => Err(refused(reason)),
            RangeAnswer::Granted | RangeAnswer::Free => Ok(None),
        }
    }

    fn is_here(&self, node: dlm::NodeId) -> bool {
        self.member.look(|me| me.locks().is_some_and(|locks| locks.me() == node))
    }

    /// A process has closed a descriptor of the file: all its ranges there are gone.
    pub(crate) async fn closed(&self, file: NodeId, owner: u64) {
        let Some(entry) = self.table.lock().files.get(&file.0).cloned() else { return };
        if self.close_ranges(file, &entry, owner) {
            self.ranges_heard(file, owner).await;
            // Who has closed it for the last time may have gone by.
            drop(entry);
            self.forget_unused(file);
        }
    }

    /// The volume is unmounted: nobody has a lock any more. The kernel does not wait until the last descriptors are closed here as well.
    pub(crate) fn give_all_back(&self) {
        self.grace.close();
        let beacons = std::mem::take(&mut *self.beacons.lock());
        beacons.values().filter_map(|beacon| beacon.get()).for_each(|beacon| self.unlock(*beacon));
        let files = std::mem::take(&mut *self.table.lock()).files;
        for file in files.into_values() {
            let grant = file.owners.lock().node_flock.grant.take();
            grant.map(|(lock, _)| lock).into_iter().chain(file.anchors()).for_each(|lock| self.unlock(lock));
        }
    }

    /// The last descriptor of an open file description is closed: its locks are gone. This does not depend on
    /// `FUSE_RELEASE_FLOCK_UNLOCK`, which newer kernels set only after a successful flock(2).
    pub(crate) async fn released(&self, file: NodeId, handle: u64) {
        let Some(entry) = self.table.lock().files.get(&file.0).cloned() else { return };
        let _releasing = self.releases.begin();
        let is_reduced = self.end_flock(file, &entry, handle);
        entry.owners.lock().flocks.remove(&handle);
        let owner = self.release_ranges(file, &entry, handle);
        if is_reduced {
            self.flock_heard(file).await;
        }
        if let Some(owner) = owner {
            self.ranges_heard(file, owner).await;
        }
        drop(entry);
        self.forget_unused(file);
    }

    /// A file without owners, and of which nobody asks anything, is forgotten.
    fn forget_unused(&self, file: NodeId) {
        let unused = {
            let mut table = self.table.lock();
            let is_unused =
                table.files.get(&file.0).is_some_and(|entry| Arc::strong_count(entry) == 1 && !entry.has_owners());
            if is_unused { table.files.remove(&file.0) } else { None }
        };
        unused.iter().flat_map(|entry| entry.anchors()).for_each(|lock| self.unlock(lock));
    }
}
