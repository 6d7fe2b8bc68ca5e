//! Locks of files that programs ask for, across nodes: flock(2), and ranges by fcntl(2).
//!
//! An open file description has one lock of flock(2). Ranges are kept by the master of the file's resource; a node that has any holds a
//! lock on that resource which excludes nobody.

mod transfer;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use dlm::{
    ByteRange, Class, Input, LockId, Manner, Mode, Output, RangeAnswer, RangeId, RangeInput, RangeManner, Refusal,
    ResourceName,
};
use fs_core::interrupt;
use futures_util::future::join_all;
use node::runtime::Gate;
use node::runtime::member::Member;
use node::status::{FileLock, LockCall};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Mutex as Turn, OnceCell, oneshot};

use super::grace::Grace;
use super::lock_releases::{self, Releases};
use crate::kernel::{Errno, Interruption, Lock, LockKind, NodeId, Notifier};
pub(crate) use transfer::HeldLock;

/// Resources of flock(2) and of fcntl(2), after those of the filesystem; the numbers are those of the format's lock types.
const FLOCK: Class = Class(6);
const RANGES: Class = Class(7);

/// How many nodes one refused request for a range asks to finish their releases.
const HOLDERS_MAX: usize = 16;
/// How long somebody who gives up a range waits until the others can have it.
const HEARD_MAX: Duration = Duration::from_secs(1);

/// All locks of files that programs of this node hold or wait for.
pub(crate) struct FileLocks {
    member: Member,
    gate: Arc<Gate>,
    /// The last wish for a range. Held until the wish is made: they have to be made in order.
    last_wish: Mutex<u64>,
    table: Mutex<Table>,
    releases: Releases,
    /// The lock through which other nodes reach [`Releases`].
    beacon: OnceCell<LockId>,
    pub(crate) grace: Grace,
}

#[derive(Default)]
struct Table {
    files: HashMap<u64, Arc<File>>,
    locks: HashMap<LockId, oneshot::Sender<Result<(), Refusal>>>,
    ranges: HashMap<RangeId, oneshot::Sender<RangeAnswer>>,
}

/// What an open file description holds of flock(2). It has one wish at a time.
type Flock = Turn<Option<(LockId, Mode)>>;

/// A file of which somebody here has, or wants, locks.
#[derive(Default)]
struct File {
    /// The lock that lets this node ask for ranges.
    anchor: OnceCell<LockId>,
    /// The same for flock(2): as long as this node has a lock there, its messages go to the master straight, and none overtakes another.
    flock_anchor: OnceCell<LockId>,
    owners: Mutex<Owners>,
}

impl File {
    fn anchors(&self) -> impl Iterator<Item = LockId> {
        [&self.anchor, &self.flock_anchor].into_iter().filter_map(OnceCell::get).copied()
    }
}

#[derive(Default)]
struct Owners {
    /// By open file description.
    flocks: HashMap<u64, Arc<Flock>>,
    /// The handle and the last request of each of them.
    flock_requests: BTreeMap<u64, (u64, Lock)>,
    /// Who has ranges, each with the open file descriptions by which it has asked.
    ranges: HashMap<u64, BTreeSet<u64>>,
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

/// Ready on any signal for a request that waits, and otherwise on a fatal one.
async fn interrupted(wait: Option<&Interruption>) {
    match wait {
        Some(interruption) => interruption.wait().await,
        None => interrupt::came().await,
    }
}

impl FileLocks {
    pub(super) fn new(member: Member, gate: Arc<Gate>) -> Self {
        let (releases, grace) = (Releases::new(member.clone()), Grace::new(member.clone()));
        Self {
            member,
            gate,
            last_wish: Mutex::new(0),
            table: Mutex::default(),
            releases,
            beacon: OnceCell::new(),
            grace,
        }
    }

    /// Sets the kernel notifier.
    pub(crate) fn tell_by(&self, notifier: Notifier) {
        self.releases.tell_by(notifier);
    }

    /// Handles an event of the lock manager. True if it concerns file locks only.
    pub(super) fn hear(self: &Arc<Self>, news: &Output, runtime: &Handle) -> bool {
        match *news {
            Output::Show { asker, glimpse, lock } if self.beacon.get() == Some(&lock) => {
                let this = Arc::clone(self);
                runtime.spawn(async move { this.releases.finish_for(asker, glimpse, this.open_files()).await });
                true
            }
            Output::Glimpsed { .. } | Output::Holders { .. } => self.releases.hear(news),
            _ if self.grace.on_event(news) => true,
            _ => {
                self.handle_reply(news);
                false
            }
        }
    }

    /// Files with locks, which the kernel knows unless their release is complete.
    fn open_files(&self) -> Vec<NodeId> {
        self.table.lock().files.keys().copied().map(NodeId).collect()
    }

    /// Returns when `holder` has released the locks of the descriptions that were closed there before this call.
    async fn finish_releases(&self, holder: dlm::NodeId, file: NodeId) {
        if self.is_here(holder) { self.releases.finish(vec![file]).await } else { self.releases.ask(holder).await }
    }

    fn handle_reply(&self, news: &Output) {
        let mut table = self.table.lock();
        let (lock, answer) = match news {
            Output::Granted { lock, .. } => (lock, Ok(())),
            Output::Refused { lock, reason, .. } => (lock, Err(*reason)),
            Output::Range { wish, answer } => {
                if let Some(waiting) = table.ranges.remove(wish) {
                    waiting.send(*answer).ok();
                }
                return;
            }
            _ => return,
        };
        let has_gone = table.locks.remove(lock).is_some_and(|waiting| waiting.send(answer).is_err());
        drop(table);
        if has_gone && answer.is_ok() {
            self.unlock(*lock);
        }
    }

    /// This node has lost all locks: who waits for one gets an error.
    pub(super) fn end(&self) {
        self.grace.close();
        let ended = std::mem::take(&mut *self.table.lock());
        drop(ended);
    }

    /// What programs of this node hold or wait for, and what others hold of files that are looked after here.
    pub(super) fn list(&self) -> Vec<FileLock> {
        let files: Vec<_> = self.table.lock().files.iter().map(|(number, file)| (*number, Arc::clone(file))).collect();
        let mut found = Vec::new();
        for (inode, file) in files {
            let owners = file.owners.lock();
            for (owner, (_, request)) in &owners.flock_requests {
                let Some(flock) = owners.flocks.get(owner) else { continue };
                // Who has it asks for something now.
                let held = flock.try_lock().map(|held| *held);
                let (exclusive, waits) = match held {
                    Ok(Some((_, mode))) => (mode == Mode::Exclusive, false),
                    Ok(None) => continue,
                    Err(_) => (request.kind == LockKind::Exclusive, true),
                };
                found.push(FileLock {
                    inode,
                    call: LockCall::Flock,
                    exclusive,
                    first: 0,
                    last: None,
                    process: request.pid,
                    waits,
                });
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

    /// SETLK and SETLKW. `handle`: the open file description.
    pub(crate) async fn set(
        &self,
        file: NodeId,
        handle: u64,
        lock: Lock,
        wait: Option<Interruption>,
    ) -> Result<(), Errno> {
        let entry = Arc::clone(self.table.lock().files.entry(file.0).or_default());
        if lock.kind != LockKind::Unlock && !self.beacon.initialized() {
            let me = self.member.look(|me| me.locks().map(|locks| locks.me())).ok_or(Errno::IO)?;
            self.lock_once(&self.beacon, lock_releases::beacon(me), Mode::Exclusive, wait.as_ref()).await?;
        }
        if lock.flock {
            self.flock(file, &entry, handle, lock, wait.clone()).await?;
        } else {
            self.range(file, &entry, handle, lock, wait.clone()).await?;
        }
        if lock.kind == LockKind::Unlock { Ok(()) } else { self.in_force(wait).await }
    }

    /// What was found counts as long as this node has a lease: others may have been given its locks else. Who is interrupted keeps what he has got
    /// until he closes the file. Who did not want to wait is interrupted only by what ends him.
    async fn in_force(&self, wait: Option<Interruption>) -> Result<(), Errno> {
        tokio::select! {
            biased;
            in_force = self.gate.in_force() => in_force.map_err(|_| Errno::IO),
            () = interrupted(wait.as_ref()) => Err(Errno::INTR),
        }
    }

    /// GETLK: what is in the way.
    pub(crate) async fn get(&self, file: NodeId, lock: Lock) -> Result<Option<Lock>, Errno> {
        let entry = Arc::clone(self.table.lock().files.entry(file.0).or_default());
        let answer = self.test_after_releases(file, &entry, lock).await?;
        self.in_force(None).await?;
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

    /// Tests a range, disregarding locks whose open file description is already closed.
    async fn test_after_releases(&self, file: NodeId, entry: &File, lock: Lock) -> Result<RangeAnswer, Errno> {
        let mut finished = Vec::new();
        loop {
            match self.ask(file, entry, lock, RangeManner::Test, None).await? {
                RangeAnswer::InTheWay(found)
                    if !finished.contains(&found.owner.node) && finished.len() < HOLDERS_MAX =>
                {
                    self.finish_releases(found.owner.node, file).await;
                    finished.push(found.owner.node);
                }
                answer => return Ok(answer),
            }
        }
    }

    fn is_here(&self, node: dlm::NodeId) -> bool {
        self.member.look(|me| me.locks().is_some_and(|locks| locks.me() == node))
    }

    async fn flock(
        &self,
        file: NodeId,
        entry: &File,
        handle: u64,
        lock: Lock,
        wait: Option<Interruption>,
    ) -> Result<(), Errno> {
        entry.owners.lock().flock_requests.insert(lock.owner, (handle, lock));
        let owner = Arc::clone(entry.owners.lock().flocks.entry(lock.owner).or_default());
        let mode = match lock.kind {
            LockKind::Shared => Some(Mode::ProtectedRead),
            LockKind::Exclusive => Some(Mode::Exclusive),
            LockKind::Unlock => None,
        };
        let mut held = match &wait {
            Some(interruption) => tokio::select! {
                held = owner.lock() => held,
                () = interruption.wait() => return Err(Errno::INTR),
            },
            None => owner.lock().await,
        };
        if held.map(|(_, mode)| mode) == mode {
            return Ok(());
        }
        let name = resource(FLOCK, file);
        self.anchor(&entry.flock_anchor, name, wait.as_ref()).await?;
        // Not converted: the old lock is given up before the new one is there, as flock(2) says.
        if let Some((lock, _)) = held.take() {
            self.unlock(lock);
        }
        if let Some(mode) = mode {
            let request = || self.outside_grace(wait.as_ref(), || self.request(name, mode, wait.clone(), true));
            let mut lock = request().await;
            if lock == Err(Errno::AGAIN) {
                let holders = self.releases.holders(name).await;
                let others = join_all(holders.into_iter().map(|holder| self.releases.ask(holder)));
                tokio::join!(self.releases.finish(vec![file]), others);
                lock = request().await;
            }
            let lock = lock?;
            *held = Some((lock, mode));
        } else {
            self.flock_heard(name).await;
        }
        Ok(())
    }

    async fn flock_heard(&self, name: ResourceName) {
        if let Ok(Ok(heard)) = tokio::time::timeout(HEARD_MAX, self.request(name, Mode::Null, None, false)).await {
            // The master has answered, so it knows of what came before, and refuses nobody for it.
            self.unlock(heard);
        }
    }

    /// The lock by which this node keeps a resource, whose first user asks for it. The others wait for him, and not longer than they want.
    async fn anchor(
        &self,
        anchor: &OnceCell<LockId>,
        name: ResourceName,
        wait: Option<&Interruption>,
    ) -> Result<(), Errno> {
        self.lock_once(anchor, name, Mode::Null, wait).await
    }

    async fn lock_once(
        &self,
        lock: &OnceCell<LockId>,
        name: ResourceName,
        mode: Mode,
        wait: Option<&Interruption>,
    ) -> Result<(), Errno> {
        let asked = lock.get_or_try_init(|| self.request(name, mode, wait.cloned(), false));
        let Some(interruption) = wait else { return asked.await.map(|_| ()) };
        tokio::select! {
            biased;
            asked = asked => asked.map(|_| ()),
            () = interruption.wait() => Err(Errno::INTR),
        }
    }

    /// Makes a request while no peer is restarting, and repeats it if a restart has cancelled it.
    async fn outside_grace<T, F>(&self, wait: Option<&Interruption>, request: impl Fn() -> F) -> Result<T, Errno>
    where
        F: Future<Output = Result<T, Errno>>,
    {
        loop {
            let _pass = tokio::select! {
                biased;
                pass = self.grace.pass() => pass,
                () = interrupted(wait) => return Err(Errno::INTR),
            };
            let periods = self.grace.periods();
            match request().await {
                Err(Errno::INTR) if self.grace.has_intervened(periods) && !wait.is_some_and(Interruption::has_come) => {
                }
                result => return result,
            }
        }
    }

    /// A new lock. Without `wait`, only if it can be had at once. `has_pass`: a grace period cancels the wait.
    async fn request(
        &self,
        name: ResourceName,
        mode: Mode,
        wait: Option<Interruption>,
        has_pass: bool,
    ) -> Result<LockId, Errno> {
        let (sender, answer) = oneshot::channel();
        let mut id = None;
        let manner = Manner { try_only: wait.is_none(), alternate: None };
        let asked = self.member.new_lock(|lock| {
            self.table.lock().locks.insert(lock, sender);
            id = Some(lock);
            Input::Request { lock, name, mode, manner }
        });
        let (Ok(()), Some(lock)) = (asked, id) else { return Err(Errno::IO) };
        self.answered(answer, (wait, has_pass), Input::Cancel { lock }).await?.map_err(refused)?;
        Ok(lock)
    }

    /// Waits for an answer. An interruption takes the wish back by `cancel`; it is answered all the same, perhaps by the lock that has just come.
    async fn answered<T>(
        &self,
        mut answer: oneshot::Receiver<T>,
        (wait, has_pass): (Option<Interruption>, bool),
        cancel: Input,
    ) -> Result<T, Errno> {
        if let Some(interruption) = wait {
            tokio::select! {
                answered = &mut answer => return answered.map_err(|_| Errno::IO),
                () = interruption.wait() => {}
                () = self.grace.revoked(), if has_pass => {}
            }
            self.member.lock(cancel).ok();
        }
        answer.await.map_err(|_| Errno::IO)
    }

    fn unlock(&self, lock: LockId) {
        // All are gone already if this node is no member any more.
        self.member.lock(Input::Unlock { lock, value: None }).ok();
    }

    async fn range(
        &self,
        file: NodeId,
        entry: &File,
        handle: u64,
        lock: Lock,
        wait: Option<Interruption>,
    ) -> Result<(), Errno> {
        let range = ByteRange::new(lock.start, lock.end).ok_or(Errno::INVAL)?;
        if lock.kind == LockKind::Unlock {
            if entry.anchor.initialized() {
                let (name, owner) = (resource(RANGES, file), lock.owner);
                self.member.lock(Input::Range(RangeInput::Unlock { name, owner, range })).map_err(|_| Errno::NOLCK)?;
                self.heard(file, entry, owner).await;
            }
            return Ok(());
        }
        entry.owners.lock().ranges.entry(lock.owner).or_default().insert(handle);
        let manner = if wait.is_some() { RangeManner::Wait } else { RangeManner::Try };
        let mut answer = self.ask(file, entry, lock, manner, wait).await?;
        if answer == RangeAnswer::Refused(Refusal::WouldWait)
            && !matches!(self.test_after_releases(file, entry, lock).await?, RangeAnswer::InTheWay(_))
        {
            answer = self.ask(file, entry, lock, manner, None).await?;
        }
        match answer {
            RangeAnswer::Refused(reason) => Err(refused(reason)),
            _ => Ok(()),
        }
    }

    async fn ask(
        &self,
        file: NodeId,
        entry: &File,
        lock: Lock,
        manner: RangeManner,
        wait: Option<Interruption>,
    ) -> Result<RangeAnswer, Errno> {
        self.anchor(&entry.anchor, resource(RANGES, file), wait.as_ref()).await?;
        let ask = || async {
            match self.ask_master(file, lock, manner, wait.clone()).await? {
                RangeAnswer::Refused(Refusal::Cancelled) => Err(Errno::INTR),
                answer => Ok(answer),
            }
        };
        self.outside_grace(wait.as_ref(), ask).await
    }

    async fn ask_master(
        &self,
        file: NodeId,
        lock: Lock,
        manner: RangeManner,
        wait: Option<Interruption>,
    ) -> Result<RangeAnswer, Errno> {
        let name = resource(RANGES, file);
        let range = ByteRange::new(lock.start, lock.end).ok_or(Errno::INVAL)?;
        let (sender, answer) = oneshot::channel();
        let wish = {
            let mut last = self.last_wish.lock();
            *last += 1;
            let wish = RangeId(*last);
            self.table.lock().ranges.insert(wish, sender);
            let exclusive = lock.kind == LockKind::Exclusive;
            let input = RangeInput::Lock { wish, name, owner: lock.owner, process: lock.pid, range, exclusive, manner };
            if self.member.lock(Input::Range(input)).is_err() {
                // No answer will come.
                self.table.lock().ranges.remove(&wish);
                return Err(Errno::NOLCK);
            }
            wish
        };
        self.answered(answer, (wait, true), Input::Range(RangeInput::Cancel { wish })).await
    }

    /// Waits until the master knows what was given up before: it answers in order, and until then it refuses others for it. One that does not
    /// answer refuses nobody.
    async fn heard(&self, file: NodeId, entry: &File, owner: u64) {
        let last = Lock { owner, start: u64::MAX, end: u64::MAX, kind: LockKind::Shared, pid: 0, flock: false };
        let answer = async {
            self.anchor(&entry.anchor, resource(RANGES, file), None).await?;
            self.ask_master(file, last, RangeManner::Test, None).await
        };
        tokio::time::timeout(HEARD_MAX, answer).await.ok();
    }

    /// A process has closed a descriptor of the file: all its ranges there are gone.
    pub(crate) async fn closed(&self, file: NodeId, owner: u64) {
        let Some(entry) = self.table.lock().files.get(&file.0).cloned() else { return };
        let has_asked = entry.owners.lock().ranges.remove(&owner).is_some();
        // Also of who has just asked, while another thread closed the file.
        self.release_ranges(file, owner);
        if has_asked {
            self.heard(file, &entry, owner).await;
            // Who has closed it for the last time may have gone by.
            drop(entry);
            self.forget_unused(file);
        }
    }

    /// The volume is unmounted: nobody has a lock any more. The kernel does not wait until the last descriptors are closed here as well.
    pub(super) fn give_all_back(&self) {
        self.grace.close();
        self.beacon.get().into_iter().for_each(|beacon| self.unlock(*beacon));
        let files = std::mem::take(&mut self.table.lock().files);
        for file in files.into_values() {
            let flocks: Vec<Arc<Flock>> = file.owners.lock().flocks.drain().map(|(_, flock)| flock).collect();
            let held = flocks.iter().filter_map(|flock| flock.try_lock().ok()?.take());
            held.map(|(lock, _)| lock).chain(file.anchors()).for_each(|lock| self.unlock(lock));
        }
    }

    /// The last descriptor of an open file description is closed: its locks are gone.
    pub(crate) async fn released(&self, file: NodeId, handle: u64, flock: Option<u64>) {
        let Some(entry) = self.table.lock().files.get(&file.0).cloned() else { return };
        let _releasing = self.releases.begin();
        let held = flock.and_then(|owner| {
            let mut owners = entry.owners.lock();
            owners.flock_requests.remove(&owner);
            owners.flocks.remove(&owner)
        });
        if let Some(held) = held
            && let Some((lock, _)) = held.lock().await.take()
        {
            self.unlock(lock);
            self.flock_heard(resource(FLOCK, file)).await;
        }
        let owners: Vec<u64> = {
            let ranges = &mut entry.owners.lock().ranges;
            ranges
                .extract_if(|_, handles| handles.remove(&handle) && handles.is_empty())
                .map(|(owner, _)| owner)
                .collect()
        };
        owners.iter().for_each(|owner| self.release_ranges(file, *owner));
        if let Some(owner) = owners.last() {
            self.heard(file, &entry, *owner).await;
        }
        drop(entry);
        self.forget_unused(file);
    }

    fn release_ranges(&self, file: NodeId, owner: u64) {
        self.member.lock(Input::Range(RangeInput::Release { name: resource(RANGES, file), owner })).ok();
    }

    /// A file without owners, and of which nobody asks anything, is forgotten.
    fn forget_unused(&self, file: NodeId) {
        let unused = {
            let mut table = self.table.lock();
            let is_unused = table.files.get(&file.0).is_some_and(|entry| {
                let owners = entry.owners.lock();
                Arc::strong_count(entry) == 1 && owners.flocks.is_empty() && owners.ranges.is_empty()
            });
            if is_unused { table.files.remove(&file.0) } else { None }
        };
        unused.iter().flat_map(|entry| entry.anchors()).for_each(|lock| self.unlock(lock));
    }
}
