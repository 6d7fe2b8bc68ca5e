//! The *grace period*: while a node restarts its daemon, its peers take no file lock and deallocate no inode.
//!
//! The old daemon leaves the cluster with all its locks, and the new one requests them again. The messages of the
//! protocol are blocking callbacks, so any master can carry them, including one of release 0.1.0.
//!
//! | Resource | Held by | A conflicting request means |
//! | --- | --- | --- |
//! | Subscription of a node | That node, EX | "Begin the grace period". The grant confirms it |
//! | End | Every node, PR | "End the grace period" |
//! | Turn | The restarting node, EX | |

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::id::{Span, Tick};
use dlm::{Class, Input, LockId, Manner, Mode, Output, ResourceName};
use fs_core::fs::Fs;
use futures_util::future::join_all;
use node::linux::clock::now;
use node::runtime::member::Member;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{RwLock, RwLockReadGuard, mpsc, watch};
use tokio::time::timeout;

const CLASS: Class = Class(11);
/// No node has these numbers.
const END: ResourceName = ResourceName { class: CLASS, number: u64::MAX, generation: 0 };
const TURN: ResourceName = ResourceName { class: CLASS, number: u64::MAX - 1, generation: 0 };

/// Peers end the grace period after this time. The restarting node relies on nine tenths of it.
const PERIOD: Duration = Duration::from_secs(60);
/// How long peers may take to confirm its beginning or its end.
const CONFIRM_MAX: Duration = Duration::from_secs(5);
/// How long a restart waits for those of other nodes.
const TURN_MAX: Duration = Duration::from_secs(20);
/// A node that has just joined, or ended a grace period, subscribes within this time.
const SUBSCRIBE_MAX: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(20);

fn subscription(node: dlm::NodeId) -> ResourceName {
    ResourceName { class: CLASS, number: u64::from(node.slot) << 32 | u64::from(node.generation), generation: 0 }
}

/// This node's part in grace periods.
pub(crate) struct Grace {
    member: Member,
    /// `None`: the node has left.
    locks: Mutex<Option<HashMap<LockId, Entry>>>,
    /// Write-locked during a peer's grace period.
    passes: RwLock<()>,
    is_suspended: watch::Sender<bool>,
    periods: AtomicU64,
}

struct Entry {
    events: mpsc::UnboundedSender<Event>,
    is_granted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Granted,
    Blocking,
}

/// A lock, or a request for one. Dropping it releases or cancels it.
struct Held<'a> {
    grace: &'a Grace,
    lock: LockId,
    events: mpsc::UnboundedReceiver<Event>,
}

impl Held<'_> {
    /// Waits for `event`. `None`: the request was refused, or the node has left.
    async fn until(&mut self, event: Event) -> Option<()> {
        while self.events.recv().await? != event {}
        Some(())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.events.close();
        let (lock, mut locks) = (self.lock, self.grace.locks.lock());
        let Some(is_granted) = locks.as_ref().and_then(|locks| locks.get(&lock)).map(|entry| entry.is_granted) else {
            return;
        };
        locks.iter_mut().filter(|_| is_granted).for_each(|locks| _ = locks.remove(&lock));
        drop(locks);
        self.grace
            .member
            .lock(if is_granted { Input::Unlock { lock, value: None } } else { Input::Cancel { lock } })
            .ok();
    }
}

/// What the next daemon needs to verify that a grace period has covered the whole restart.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Protection {
    /// The number of incarnations that the cluster has admitted. A node that joins later knows of no grace period.
    admissions: u64,
    /// On the clock of leases.
    until: u64,
}

impl Protection {
    pub(crate) const fn until(self) -> Tick {
        Tick(self.until)
    }
}

/// A grace period that this node has begun.
pub(crate) struct Announcement<'a> {
    _locks: Vec<Held<'a>>,
    /// `Err`: the names of the members that do not take part.
    pub(crate) protection: Result<Protection, Vec<String>>,
}

impl Announcement<'_> {
    /// Keeps the locks until the node leaves.
    pub(crate) fn keep(self) {
        std::mem::forget(self);
    }
}

impl Grace {
    pub(super) fn new(member: Member) -> Self {
        let (passes, is_suspended) = (RwLock::default(), watch::Sender::new(false));
        Self { member, locks: Mutex::new(Some(HashMap::new())), passes, is_suspended, periods: AtomicU64::new(0) }
    }

    /// Waits for the end of a grace period. A file lock may be requested while the result is held.
    pub(super) async fn pass(&self) -> RwLockReadGuard<'_, ()> {
        self.passes.read().await
    }

    fn is_suspended(&self) -> bool {
        *self.is_suspended.borrow()
    }

    /// The number of grace periods that have ended.
    pub(super) fn periods(&self) -> u64 {
        self.periods.load(Ordering::SeqCst)
    }

    /// Whether a grace period has been in force since [`Grace::periods`] returned `periods`.
    pub(super) fn has_intervened(&self, periods: u64) -> bool {
        self.is_suspended() || self.periods() != periods
    }

    /// Ready when the holder of a pass has to cancel its request.
    pub(super) async fn revoked(&self) {
        self.is_suspended.subscribe().wait_for(|is_suspended| *is_suspended).await.ok();
    }

    /// Handles an event of the lock manager. Returns whether it concerned one of these locks.
    pub(super) fn on_event(&self, event: &Output) -> bool {
        let (Output::Granted { lock, .. } | Output::Refused { lock, .. } | Output::Blocking { lock, .. }) = *event
        else {
            return false;
        };
        let mut guard = self.locks.lock();
        let Some(locks) = guard.as_mut() else { return false };
        let Some(entry) = locks.get_mut(&lock) else { return false };
        match event {
            Output::Blocking { .. } => _ = entry.events.send(Event::Blocking),
            Output::Granted { .. } if entry.events.send(Event::Granted).is_ok() => entry.is_granted = true,
            _ => {
                locks.remove(&lock);
                drop(guard);
                if matches!(event, Output::Granted { .. }) {
                    self.member.lock(Input::Unlock { lock, value: None }).ok();
                }
            }
        }
        true
    }

    /// Releases all locks, and takes no more.
    pub(super) fn close(&self) {
        let mut locks: Vec<_> = self.locks.lock().take().into_iter().flatten().collect();
        locks.sort_unstable_by_key(|(lock, _)| *lock);
        for (lock, entry) in locks {
            self.member
                .lock(if entry.is_granted { Input::Unlock { lock, value: None } } else { Input::Cancel { lock } })
                .ok();
        }
    }

    async fn acquire(&self, name: ResourceName, mode: Mode, try_only: bool) -> Option<Held<'_>> {
        self.locks.lock().as_ref()?;
        let ((sender, events), mut id) = (mpsc::unbounded_channel(), None);
        let requested = self.member.new_lock(|lock| {
            self.locks.lock().as_mut().map(|locks| locks.insert(lock, Entry { events: sender, is_granted: false }));
            id = Some(lock);
            Input::Request { lock, name, mode, manner: Manner { try_only, alternate: None } }
        });
        let mut held = Held { grace: self, lock: id?, events };
        requested.ok()?;
        held.until(Event::Granted).await.map(|()| held)
    }

    /// Observes the grace periods of peers, until the node leaves.
    pub(crate) async fn observe(&self, fs: &Fs) {
        while self.observe_one(fs).await.is_some() {}
    }

    async fn observe_one(&self, fs: &Fs) -> Option<()> {
        let mut end = self.acquire(END, Mode::ProtectedRead, false).await?;
        let me = self.member.look(|node| node.locks().map(|locks| locks.me()))?;
        let mut subscribed = self.acquire(subscription(me), Mode::Exclusive, false).await?;
        tokio::select! {
            ended = end.until(Event::Blocking) => return ended,
            begun = subscribed.until(Event::Blocking) => begun?,
        }
        self.is_suspended.send_replace(true);
        let suspend = async {
            let _suspended = (self.passes.write().await, fs.suspend_deallocation().await);
            drop(subscribed);
            tokio::select! {
                () = tokio::time::sleep(PERIOD) => {
                    tracing::warn!("a peer has not completed its restart; its file locks are no longer reserved");
                }
                () = fs.until_unmounting() => {}
            }
        };
        tokio::select! {
            () = suspend => {}
            _ = end.until(Event::Blocking) => {}
        }
        self.periods.fetch_add(1, Ordering::SeqCst);
        self.is_suspended.send_replace(false);
        Some(())
    }

    /// The other members with their names, and the number of admissions. `None`: a failed node is not recovered yet.
    fn census(&self) -> Option<(Vec<(dlm::NodeId, String)>, u64)> {
        self.member.look(|node| {
            let (membership, epoch) = (node.membership(), node.membership().epoch());
            let peers = epoch.members.iter().filter(|peer| Some(**peer) != membership.member()).map(|peer| {
                let name = membership.person(peer.nonce).map_or_else(|| peer.to_string(), |person| person.name.clone());
                (node::lock_node(*peer), name)
            });
            let admissions = epoch.generations.iter().map(|generation| u64::from(generation.0)).sum();
            epoch.victims.is_empty().then(|| (peers.collect(), admissions))
        })
    }

    /// Begins a grace period on all peers. Unless this node then leaves, it must call [`Grace::end`].
    ///
    /// # Errors
    /// Why this is not possible now.
    pub(crate) async fn begin(&self) -> Result<Announcement<'_>, &'static str> {
        let turn = async {
            let turn = self.acquire(TURN, Mode::Exclusive, false).await?;
            self.is_suspended.subscribe().wait_for(|is_suspended| !is_suspended).await.ok().map(|_| turn)
        };
        let mut locks =
            vec![timeout(TURN_MAX, turn).await.ok().flatten().ok_or("another node is restarting or has failed")?];
        let announce = async {
            let (peers, admissions) = self.census().ok_or("a failed node has not been recovered yet")?;
            let until = now().after(Span::ms(PERIOD.as_secs() * 900)).0;
            let confirmed = join_all(peers.iter().map(|(peer, _)| self.suspend(*peer))).await;
            let absent = peers.into_iter().zip(&confirmed).filter(|(_, lock)| lock.is_none());
            let absent: Vec<String> = absent.map(|((_, name), _)| name).collect();
            locks.extend(confirmed.into_iter().flatten());
            let protection = if absent.is_empty() { Ok(Protection { admissions, until }) } else { Err(absent) };
            Ok(Announcement { _locks: locks, protection })
        };
        match timeout(CONFIRM_MAX, announce).await {
            Ok(announced) => announced,
            Err(_) => {
                self.end().await;
                Err("a peer is not responding")
            }
        }
    }

    /// `None`: the peer has no subscription.
    async fn suspend(&self, peer: dlm::NodeId) -> Option<Held<'_>> {
        let name = subscription(peer);
        let subscribed = async {
            while self.acquire(name, Mode::ProtectedRead, true).await.is_some() {
                tokio::time::sleep(RETRY_AFTER).await;
            }
        };
        timeout(SUBSCRIBE_MAX, subscribed).await.ok()?;
        self.acquire(name, Mode::ProtectedRead, false).await
    }

    /// Whether no other node can have taken a file lock since the previous daemon of this mount left.
    pub(crate) fn covers(&self, protection: Protection) -> bool {
        let generations = self.member.look(|node| node.membership().epoch().generations);
        let admissions: u64 = generations.iter().map(|generation| u64::from(generation.0)).sum();
        admissions == protection.admissions + 1 && now() < protection.until()
    }

    /// Ends the grace period that this mount has begun.
    pub(crate) async fn end(&self) {
        timeout(CONFIRM_MAX, self.acquire(END, Mode::Exclusive, false)).await.ok();
    }
}
