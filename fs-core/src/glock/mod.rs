//! Glocks: the cluster's locks as this node sees them.
//!
//! Two layers in one object. The node's grant (`granted`) says what the cluster allows this node; it stays until
//! another node asks. The holders say which operations of this node use the lock right now; they queue in order of
//! arrival, so none starves.
//!
//! Order of acquisition: freeze < rename < directories (ancestor first, else by number) < files (by number) <
//! quota < resource groups (rising address) < journal space. "Else by number" alone leads to circles (a < b, b above c, c < a): so who
//! locks two directories of which neither is above the other has the rename lock.
//!
//! What is an ancestor, or a directory, the disk says, and it may lie. So, for every operation:
//! * who only looks has one inode locked at a time; a reference keeps the next one alive meanwhile;
//! * who needs a directory and what it names waits for the second only once it has seen, with no other inode locked,
//!   that the second is no directory, or that `..` leads from it to the first and on to the root
//!   ([`crate::ops::child`]).
//!
//! Another node that wants a lock waits in the same queue: who gives a lock back holds it exclusively first, so that no
//! operation of this node uses it ([`Glocks::reserve`]). Operations that came before are served first, those that come later wait until
//! the lock is there again.
//!
//! An unused glock waits in the idle queue. When it drops out of that, it is released, unless the host still references
//! its inode: then it is *retained* until it is used again, the last reference goes, or another one needs its place.
//!
//! Invariants
//! * What is cached under a glock is valid exactly while `granted` covers it.
//! * Exclusive holders are alone; shared holders share.
//! * A retained glock has no users and is not in the idle queue.

mod deferred;
pub mod demote;
mod hold;
mod others;
pub(crate) mod payload;
mod queue;
pub mod service;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::age::{Age, Ages};
use crate::bounded::BoundedMap;
use crate::error::FsError;
use crate::interrupt;
use crate::stats::Contention;
use crate::types::InodeNo;
use crate::types::fast::{HashMap, make_room, shrink};
pub(crate) use deferred::Stamp;
use hold::Holds;
pub use others::Outside;
use queue::State;
use service::{Demands, Grant, Kind, LockService, Mode, Name};

/// Glocks without holders that are kept, so that their grants need not be asked for again.
const IDLE_MAX: usize = 16384;
/// So many are passed over at once if somebody outside has something of what they cover.
const SPARED_MAX: usize = 16;

/// All glocks of a node.
pub struct Glocks {
    service: Arc<dyn LockService>,
    /// Other nodes have the volume mounted, or may have.
    is_shared: bool,
    ages: Arc<Ages>,
    demands: Arc<Demands>,
    holds: Holds,
    /// The files that this node has written in deferred mode, and whose dinodes lack the timestamps for that.
    pub(crate) unstamped: Mutex<BTreeMap<InodeNo, Stamp>>,
    inbox: Option<payload::Inbox>,
    /// See [`Glocks::retaining`].
    is_referenced: Box<dyn Fn(InodeNo) -> bool + Send + Sync>,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    glocks: HashMap<Name, Arc<Glock>>,
    idle: VecDeque<Name>,
    retained: BoundedMap<Name, ()>,
}

struct Glock {
    name: Name,
    state: Mutex<State>,
    /// Held by who asks the cluster for it.
    asking: tokio::sync::Mutex<()>,
    /// Signalled when an operation needs the exclusive grant of an early upgrade.
    needed: tokio::sync::Notify,
}

impl Glocks {
    /// The glocks of a node whose cluster locks come from `service`. `ages`: of the cache of what they cover.
    #[must_use]
    pub fn new(service: Arc<dyn LockService>, ages: Arc<Ages>) -> Self {
        let (is_shared, demands) = (service.neighbours().is_some(), Arc::<Demands>::default());
        service.ask_by(Arc::clone(&demands));
        let is_referenced = Box::new(|_| false);
        Self {
            service,
            is_shared,
            ages,
            demands,
            holds: Holds::default(),
            unstamped: Mutex::default(),
            inbox: None,
            is_referenced,
            table: Mutex::default(),
        }
    }

    /// Retains the glocks of up to `count_max` inodes. Once `is_referenced` has returned true, the end of the last
    /// reference must lead to [`Glocks::end_retention`] or to another use of the glock. It runs with the table locked.
    pub(crate) fn retaining(
        mut self,
        count_max: usize,
        is_referenced: impl Fn(InodeNo) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.table.get_mut().retained = BoundedMap::new(count_max);
        Self { is_referenced: Box::new(is_referenced), ..self }
    }

    pub(crate) fn contention(&self) -> &Contention {
        &self.demands.contention
    }

    /// The number of glocks in memory.
    pub(crate) fn count(&self) -> usize {
        self.table.lock().glocks.len()
    }

    /// Returns a retained glock to the idle queue.
    pub(crate) fn end_retention(&self, name: Name) {
        if self.table.lock().retained.get(name).is_some() {
            self.put(&self.take(name));
        }
    }

    /// Other nodes have the volume mounted, or may have.
    #[must_use]
    pub const fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Since when no other node can have changed what the lock covers, which the caller holds.
    #[must_use]
    pub fn since(&self, name: Name) -> Age {
        if !self.is_shared {
            return Age::START;
        }
        let since = self.table.lock().glocks.get(&name).map(|glock| glock.state.lock().since);
        since.unwrap_or_else(|| self.ages.next())
    }

    /// No other node can have changed what the lock covers after [`Glocks::since`] has said `since`.
    #[must_use]
    pub fn has_kept(&self, name: Name, since: Age) -> bool {
        let is_kept = |state: &State| state.granted.covers(Mode::Shared) && state.since == since;
        !self.is_shared || self.table.lock().glocks.get(&name).is_some_and(|glock| is_kept(&glock.state.lock()))
    }

    /// The node has the lock, whether or not an operation uses it.
    #[must_use]
    pub fn has(&self, name: Name, mode: Mode) -> bool {
        self.table.lock().glocks.get(&name).is_some_and(|glock| glock.state.lock().granted.covers(mode))
    }

    /// Holds the glock `name` in `mode`. The lock is given back when the guard is dropped.
    ///
    /// # Errors
    /// What the lock service says; `Interrupted`, if nobody waits for the operation any more and it has changed nothing.
    pub async fn lock(&self, name: Name, mode: Mode) -> Result<GlockGuard<'_>, FsError> {
        self.lock_as(name, mode, mode).await
    }

    /// The same, but `None` instead of waiting for other operations of this node.
    ///
    /// # Errors
    /// What the lock service says.
    pub async fn try_lock(&self, name: Name, mode: Mode) -> Result<Option<GlockGuard<'_>>, FsError> {
        self.try_lock_as(name, mode, mode, true).await
    }

    /// The same, but `None` instead of waiting for anybody.
    ///
    /// # Errors
    /// What the lock service says.
    pub async fn lock_at_once(&self, name: Name, mode: Mode) -> Result<Option<GlockGuard<'_>>, FsError> {
        self.try_lock_as(name, mode, mode, false).await
    }

    /// As [`Glocks::lock_for_node`], but `None` instead of waiting for anybody.
    ///
    /// # Errors
    /// What the lock service says.
    pub async fn lock_for_node_at_once(&self, name: Name) -> Result<Option<GlockGuard<'_>>, FsError> {
        self.try_lock_as(name, Mode::Shared, Mode::Exclusive, false).await
    }

    /// `mode` among the operations of this node, `grant` among nodes; it may wait for nodes only.
    async fn try_lock_as(
        &self,
        name: Name,
        mode: Mode,
        grant: Mode,
        waits: bool,
    ) -> Result<Option<GlockGuard<'_>>, FsError> {
        let glock = self.take(name);
        let admitted = {
            let mut state = glock.state.lock();
            let admitted = state.waiting.is_empty() && state.admits(mode);
            if admitted {
                state.admit(mode);
            }
            admitted
        };
        if !admitted {
            self.put(&glock);
            return Ok(None);
        }
        self.granted(GlockGuard { glocks: self, glock, mode, is_working: false }, grant, waits).await
    }

    /// The node holds the glock exclusively; its own operations share it, and exclude each other by finer means.
    ///
    /// # Errors
    /// What the lock service says.
    pub async fn lock_for_node(&self, name: Name) -> Result<GlockGuard<'_>, FsError> {
        self.lock_as(name, Mode::Shared, Mode::Exclusive).await
    }

    /// The node holds the glock at least shared, and no other local operation uses it. Peers keep their caches.
    pub(crate) async fn lock_undisturbed(&self, name: Name) -> Result<GlockGuard<'_>, FsError> {
        self.lock_as(name, Mode::Exclusive, Mode::Shared).await
    }

    /// An inode that this node has made, and that no other one can know.
    #[must_use]
    pub fn is_new(&self, name: Name) -> bool {
        self.table.lock().glocks.get(&name).is_some_and(|glock| glock.state.lock().is_new)
    }

    /// Holds the glock `name` if the node has it in `mode` without asking anybody.
    ///
    /// # Errors
    /// `Interrupted`.
    pub async fn lock_if_granted(&self, name: Name, mode: Mode) -> Result<Option<GlockGuard<'_>>, FsError> {
        if !self.has(name, mode) {
            return Ok(None);
        }
        let guard = self.lock_as(name, mode, Mode::Unlocked).await?;
        Ok(Some(guard).filter(|guard| guard.granted().covers(mode)))
    }

    /// See [`LockService::require_directory_quotas`].
    pub(crate) async fn require_directory_quotas(&self, is_required: bool) -> Result<(), FsError> {
        self.service.require_directory_quotas(is_required).await
    }

    /// Returns when who was refused `name`, and did not wait, may have it: an inode is tried for one operation alone, a resource group for
    /// the node, the quota file to read it. Whoever waits for less than that tries again for ever, and lets nobody else run.
    ///
    /// # Errors
    /// What the lock service says.
    pub async fn until_free(&self, name: Name) -> Result<(), FsError> {
        match name.kind {
            Kind::Inode => self.lock(name, Mode::Exclusive).await.map(drop),
            Kind::Quota => self.lock(name, Mode::Shared).await.map(drop),
            _ => self.lock_for_node(name).await.map(drop),
        }
    }

    /// `mode` among the operations of this node, `grant` among nodes.
    async fn lock_as(&self, name: Name, mode: Mode, grant: Mode) -> Result<GlockGuard<'_>, FsError> {
        loop {
            let guard = self.admitted(name, mode).await?;
            if let Some(guard) = self.granted(guard, grant, true).await? {
                return Ok(guard);
            }
            interrupt::unless_interrupted(self.demands.let_go(name)).await??;
        }
    }

    /// Its turn among the operations of this node.
    async fn admitted(&self, name: Name, mode: Mode) -> Result<GlockGuard<'_>, FsError> {
        let glock = self.take(name);
        let wait = glock.state.lock().enter(mode);
        self.turn(glock, mode, wait).await
    }

    /// `wait` is what [`State::enter`] has said.
    async fn turn(
        &self,
        glock: Arc<Glock>,
        mode: Mode,
        wait: Option<oneshot::Receiver<()>>,
    ) -> Result<GlockGuard<'_>, FsError> {
        match wait {
            None => Ok(GlockGuard { glocks: self, glock, mode, is_working: false }),
            Some(wait) => {
                interrupt::unless_interrupted(Waiter { glocks: self, glock, mode, done: false, wait }.admitted()).await
            }
        }
    }

    /// The holder of `guard` gets the cluster's grant, unless the node has it already.
    async fn granted<'a>(
        &self,
        mut guard: GlockGuard<'a>,
        grant: Mode,
        waits: bool,
    ) -> Result<Option<GlockGuard<'a>>, FsError> {
        let has_it = |guard: &mut GlockGuard<'_>| {
            let mut state = guard.glock.state.lock();
            if grant == Mode::Exclusive && std::mem::take(&mut state.is_upgraded_early) {
                guard.glock.needed.notify_waiters();
            }
            if grant == Mode::Exclusive && state.granted == grant {
                guard.is_working = true;
                state.begin_work();
            }
            state.granted.covers(grant)
        };
        if has_it(&mut guard) {
            return Ok(Some(guard));
        }
        let glock = Arc::clone(&guard.glock);
        let _turn = if waits {
            interrupt::unless_interrupted(glock.asking.lock()).await?
        } else {
            // Who asks may wait for a node that waits for what this operation has in hand.
            let Ok(turn) = glock.asking.try_lock() else { return Ok(None) };
            turn
        };
        if has_it(&mut guard) {
            return Ok(Some(guard));
        }
        let wait = (waits && self.is_shared).then(|| self.contention().wait(guard.name().subject()));
        let requested_at = if self.is_shared { self.contention().now() } else { Duration::ZERO };
        let mode = match &wait {
            Some(_) => self.holds.mode_to_request(glock.name, grant, requested_at),
            None => grant,
        };
        glock.state.lock().is_upgraded_early = mode != grant;
        let answer = self.service.acquire(guard.name(), mode, waits).await;
        drop(wait);
        let payload = self.service.take_payload(glock.name);
        let mut state = glock.state.lock();
        state.is_upgraded_early &= answer.as_ref().is_ok_and(|answer| *answer != Grant::Refused);
        let answer = answer?;
        if answer == Grant::Refused {
            return Ok(None);
        }
        state.granted = mode;
        if answer == Grant::Anew {
            state.since = self.ages.next();
            if let Some((inbox, payload)) = self.inbox.as_ref().zip(payload) {
                inbox.receive(glock.name, state.since, &payload);
                state.follows_writer = true;
            }
        }
        state.has_turn = self.is_shared && self.holds.granted(glock.name, mode, requested_at, self.contention().now());
        if grant == Mode::Exclusive {
            guard.is_working = true;
            state.begin_work();
        }
        drop(state);
        if mode == Mode::Exclusive && self.is_shared {
            self.demands.granted_exclusively(glock.name);
        }
        Ok(Some(guard))
    }

    /// Gives everything back. No operation runs any more, and what was changed is in its place.
    pub fn give_all_back(&self) {
        let mut glocks: Vec<_> = self.table.lock().glocks.drain().map(|(_, glock)| glock).collect();
        glocks.sort_unstable_by_key(|glock| glock.name);
        for glock in glocks {
            let granted = {
                let mut state = glock.state.lock();
                state.is_new = false;
                std::mem::replace(&mut state.granted, Mode::Unlocked)
            };
            if granted != Mode::Unlocked {
                self.service.release(glock.name, Mode::Unlocked);
            }
        }
    }

    fn take(&self, name: Name) -> Arc<Glock> {
        let mut table = self.table.lock();
        table.retained.remove(name);
        let glock = make_room(&mut table.glocks).entry(name).or_insert_with(|| {
            Arc::new(Glock {
                name,
                asking: tokio::sync::Mutex::default(),
                needed: tokio::sync::Notify::new(),
                state: Mutex::new(State::unlocked()),
            })
        });
        glock.state.lock().users += 1;
        Arc::clone(glock)
    }

    /// Ready when locks can be given back that nobody has asked for: a great many at once would keep others waiting, who have.
    pub async fn room(&self) {
        self.service.room().await;
    }

    /// One user less. A glock without users queues up as idle; the oldest beyond the limit are retained or released.
    fn put(&self, glock: &Glock) {
        let mut table = self.table.lock();
        {
            let mut state = glock.state.lock();
            state.users -= 1;
            state.check(glock.name);
            invariant!(table.retained.get(glock.name).is_none(), "glock {} is retained while in use", glock.name);
            if state.users > 0 || state.idle {
                return;
            }
            if self.is_shared && state.granted == Mode::Unlocked {
                drop(state);
                table.glocks.remove(&glock.name);
                shrink(&mut table.glocks);
                return;
            }
            if is_kept(glock.name) {
                return;
            }
            state.idle = true;
        }
        table.idle.push_back(glock.name);
        self.shorten_idle_queue(&mut table);
    }

    fn shorten_idle_queue(&self, table: &mut Table) {
        let mut spared = 0;
        while table.idle.len() > IDLE_MAX {
            let Some(name) = table.idle.pop_front() else { break };
            let Some(glock) = table.glocks.get(&name) else { continue };
            let (is_used, granted) = {
                let mut state = glock.state.lock();
                state.idle = false;
                (state.users > 0, state.granted)
            };
            if is_used {
                continue;
            }
            if !self.is_shared || granted == Mode::Unlocked {
                table.glocks.remove(&name);
                continue;
            }
            let is_referenced = name.kind == Kind::Inode && InodeNo::new(name.number).is_some_and(&self.is_referenced);
            let evicted = if is_referenced { table.retained.insert(name, ()) } else { Some(name) };
            let Some(glock) = evicted.and_then(|name| table.glocks.get(&name)) else { continue };
            // Programs that run from such a file would read it anew, and need the lock again.
            if spared < SPARED_MAX && self.service.is_lent(glock.name) {
                glock.state.lock().idle = true;
                table.idle.push_back(glock.name);
                spared += 1;
            } else {
                // What it covers has to be in its place first.
                self.demands.add_idle(glock.name);
            }
        }
    }
}

/// Locks that say for themselves how long they are needed.
fn is_kept(name: Name) -> bool {
    matches!(name.kind, Kind::Iopen | Kind::Journal) || name.as_node().is_some()
}

/// An operation in the queue of a glock.
struct Waiter<'a> {
    glocks: &'a Glocks,
    glock: Arc<Glock>,
    mode: Mode,
    /// Admitted: the guard answers for the lock now.
    done: bool,
    wait: oneshot::Receiver<()>,
}

impl<'a> Waiter<'a> {
    async fn admitted(mut self) -> GlockGuard<'a> {
        // The sender lives in the queue until it has admitted us, so this cannot fail.
        let _ = (&mut self.wait).await;
        let glock = Arc::clone(&self.glock);
        self.done = true;
        GlockGuard { glocks: self.glocks, glock, mode: self.mode, is_working: false }
    }
}

impl Drop for Waiter<'_> {
    /// An operation that gives up: it may have been admitted without knowing it yet.
    fn drop(&mut self) {
        if self.done {
            return;
        }
        self.wait.close();
        {
            let mut state = self.glock.state.lock();
            if self.wait.try_recv().is_ok() {
                state.leave(self.mode);
            }
            state.forget_who_is_gone();
            state.admit_waiting();
        }
        self.glocks.put(&self.glock);
    }
}

/// Holds a glock.
#[must_use]
pub struct GlockGuard<'a> {
    glocks: &'a Glocks,
    glock: Arc<Glock>,
    mode: Mode,
    /// It is counted in [`State::working`].
    is_working: bool,
}

impl GlockGuard<'_> {
    /// Which lock.
    #[must_use]
    pub fn name(&self) -> Name {
        self.glock.name
    }

    /// What the cluster has granted to the node.
    #[must_use]
    pub fn granted(&self) -> Mode {
        self.glock.state.lock().granted
    }

    /// This holder has changed what the glock covers, although it shares the glock with other local holders.
    pub(crate) fn count_change(&self) {
        self.glock.state.lock().is_told = false;
    }

    /// What it covers is an inode that has just been made.
    pub fn is_of_new_inode(&self) {
        self.glock.state.lock().is_new = true;
    }

    /// [`GlockGuard::give_back`] at the end of a demotion that has taken `cost`.
    pub(crate) fn demote(self, keep: Mode, cost: Duration) {
        self.end_turn(cost);
        self.give_back(keep);
    }

    /// The node keeps only `keep` of the lock, which nobody else here uses. What it covers is in its place.
    pub fn give_back(self, keep: Mode) {
        self.give_back_with(keep, None);
    }

    pub(crate) fn give_back_with(self, keep: Mode, payload: Option<&[u8]>) {
        let before = {
            let mut state = self.glock.state.lock();
            let name = self.glock.name;
            // An unmount releases all glocks, including one whose demotion is in progress.
            if state.granted == Mode::Unlocked && keep != Mode::Unlocked {
                return;
            }
            invariant!(state.granted.covers(keep), "a demotion raises the mode of glock {name}");
            invariant!(
                state.shared + usize::from(state.exclusive) == 1,
                "glock {name} is demoted while another operation holds it"
            );
            state.is_new &= keep == Mode::Exclusive;
            state.follows_writer &= state.is_upgraded_early && keep == Mode::Shared;
            (state.is_upgraded_early, state.has_turn) = (false, false);
            std::mem::replace(&mut state.granted, keep)
        };
        if before != keep {
            self.glocks.service.release_with(self.glock.name, keep, payload);
        }
    }
}

impl Drop for GlockGuard<'_> {
    fn drop(&mut self) {
        {
            let mut state = self.glock.state.lock();
            state.working -= u32::from(self.is_working);
            state.leave(self.mode);
            state.admit_waiting();
        }
        self.glocks.put(&self.glock);
    }
}
