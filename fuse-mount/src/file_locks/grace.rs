//! Implements the *grace period*: while a node restarts its daemon, its peers take no file lock and deallocate no
//! inode.
//!
//! The old daemon leaves the cluster, which releases all its locks, and the new one requests them again. The messages
//! of the protocol are blocking callbacks, so any master can carry them, including one of release 0.1.0.
//!
//! | Resource | Held by | A conflicting request means |
//! | --- | --- | --- |
//! | Subscription of a node | That node, EX | "Begin the grace period". The grant confirms it |
//! | `END` | Every node, PR | "End the grace period" |
//! | `RESTARTING` | The restarting node, EX | Another node waits to restart |
//! | `RUNNING` | Each peer during a grace period, PR | A node that has just joined waits for the end |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::epoch::Epoch;
use cluster::id::{Span, Tick};
use dlm::{Class, Mode, Output, ResourceName};
use fs_core::fs::Fs;
use futures_util::future::join_all;
use node::linux::clock::now;
use node::runtime::member::Member;
use node::runtime::platform::Clock;
use serde::{Deserialize, Serialize};
use tokio::sync::{RwLock, RwLockReadGuard, oneshot, watch};

use super::signalling::{SignallingEvent, SignallingGuard, SignallingLocks, resource_of};

const CLASS: Class = Class(11);
/// The numbers of these three resources cannot collide with that of a node's subscription.
const END: ResourceName = ResourceName { class: CLASS, number: u64::MAX, generation: 0 };
const RESTARTING: ResourceName = ResourceName { class: CLASS, number: u64::MAX - 1, generation: 0 };
const RUNNING: ResourceName = ResourceName { class: CLASS, number: u64::MAX - 2, generation: 0 };

/// Peers end the grace period after this time. The restarting node relies on nine tenths of it.
const PERIOD: Duration = Duration::from_secs(60);
/// How long peers may take to confirm the beginning or the end of a grace period.
const CONFIRM_MAX: Duration = Duration::from_secs(5);
/// How long a restart waits for the restarts of other nodes.
const OTHER_RESTARTS_MAX: Duration = Duration::from_secs(20);
/// A node that has just joined, or ended a grace period, subscribes within this time.
const SUBSCRIBE_MAX: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// The number of incarnations that the cluster has admitted.
pub(super) fn admissions(epoch: &Epoch) -> u64 {
    epoch.generations.iter().map(|generation| u64::from(generation.0)).sum()
}

/// This node's part in grace periods.
pub struct Grace {
    member: Member,
    clock: Arc<dyn Clock>,
    locks: SignallingLocks,
    /// File lock requests hold this for reading. It is write-locked during a peer's grace period.
    permits: RwLock<()>,
    is_suspended: watch::Sender<bool>,
    periods: AtomicU64,
}

/// The data with which the next daemon verifies that a grace period has covered the whole restart.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Protection {
    /// The number of incarnations that the cluster had admitted when the grace period began. A node that joins later
    /// has not confirmed the grace period.
    admissions: u64,
    /// The time up to which the restarting node relies on the grace period, in microseconds on the lease clock.
    until: u64,
}

impl Protection {
    pub const fn until(self) -> Tick {
        Tick(self.until)
    }
}

/// A grace period that this node has begun.
pub struct Announcement<'a> {
    _locks: Vec<SignallingGuard<'a>>,
    /// `Err`: the names of the members that do not take part.
    pub protection: Result<Protection, Vec<String>>,
}

impl Announcement<'_> {
    /// Keeps the locks until the node leaves.
    pub fn keep(self) {
        std::mem::forget(self);
    }
}

impl Grace {
    pub(super) fn new(member: Member, clock: Arc<dyn Clock>) -> Self {
        Self {
            locks: SignallingLocks::new(member.clone()),
            member,
            clock,
            permits: RwLock::default(),
            is_suspended: watch::Sender::new(false),
            periods: AtomicU64::new(0),
        }
    }

    /// Waits until no grace period is in force. A file lock may be requested while the returned permit is held.
    pub(super) async fn permit(&self) -> RwLockReadGuard<'_, ()> {
        self.permits.read().await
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

    /// Completes when a grace period begins. The holder of a permit must then cancel its request.
    pub(super) async fn revoked(&self) {
        self.is_suspended.subscribe().wait_for(|is_suspended| *is_suspended).await.ok();
    }

    /// See [`SignallingLocks::on_event`].
    pub(super) fn on_event(&self, event: &Output) -> bool {
        self.locks.on_event(event)
    }

    pub(super) fn close(&self) {
        self.locks.close();
    }

    /// Observes a grace period that began before this node joined. Drops `protected` once this node takes no file lock
    /// and deallocates nothing, or if no grace period is in force.
    pub async fn observe_running(&self, fs: &Fs, protected: oneshot::Sender<()>) {
        let acquire_running = |try_only| self.locks.acquire(RUNNING, Mode::ConcurrentWrite, try_only);
        // A refused try-lock shows that peers hold `RUNNING`, unless a node awaits recovery: then it can have another
        // cause.
        let is_running = self.peers_and_admissions().is_some()
            && matches!(self.clock.timeout(SUBSCRIBE_MAX, acquire_running(true)).await, Some(None));
        if !is_running {
            return;
        }
        tracing::info!("a peer is restarting its daemon; file lock requests wait until it has finished");
        self.is_suspended.send_replace(true);
        let suspended = (self.permits.write().await, fs.suspend_deallocation().await);
        drop(protected);
        tokio::select! {
            biased;
            _ = self.clock.timeout(PERIOD, acquire_running(false)) => {}
            () = fs.until_unmounting() => {}
        }
        drop(suspended);
        self.periods.fetch_add(1, Ordering::SeqCst);
        self.is_suspended.send_replace(false);
    }

    /// Observes the grace periods of peers, until the node leaves.
    pub async fn observe(&self, fs: &Fs) {
        while self.observe_one(fs).await.is_some() {}
    }

    async fn observe_one(&self, fs: &Fs) -> Option<()> {
        let mut end = self.locks.acquire(END, Mode::ProtectedRead, false).await?;
        let local_node = self.locks.local_node()?;
        let mut subscribed = self.locks.acquire(resource_of(CLASS, local_node), Mode::Exclusive, false).await?;
        tokio::select! {
            biased;
            ended = end.until(SignallingEvent::Blocking) => return ended,
            begun = subscribed.until(SignallingEvent::Blocking) => begun?,
            () = self.locks.until_new_incarnation(local_node, &*self.clock) => return Some(()),
        }
        self.is_suspended.send_replace(true);
        let suspend = async {
            let _suspended = (self.permits.write().await, fs.suspend_deallocation().await);
            let _running = self.locks.acquire(RUNNING, Mode::ProtectedRead, false).await;
            drop(subscribed);
            tokio::select! {
                biased;
                () = self.clock.sleep(PERIOD) => {
                    tracing::warn!("a peer has not completed its restart; its file locks are no longer reserved");
                }
                () = fs.until_unmounting() => {}
            }
        };
        tokio::select! {
            biased;
            () = suspend => {}
            _ = end.until(SignallingEvent::Blocking) => {}
        }
        self.periods.fetch_add(1, Ordering::SeqCst);
        self.is_suspended.send_replace(false);
        Some(())
    }

    /// The peers with their names, and the number of admissions. `None`: a failed node is not recovered yet.
    fn peers_and_admissions(&self) -> Option<(Vec<(dlm::NodeId, String)>, u64)> {
        self.member.inspect(|node| {
            let membership = node.membership();
            let epoch = membership.epoch();
            let peers = epoch.members.iter().filter(|peer| Some(**peer) != membership.member()).map(|peer| {
                let name = membership
                    .descriptor(peer.nonce)
                    .map_or_else(|| peer.to_string(), |descriptor| descriptor.name.clone());
                (node::engine::lock_node(*peer), name)
            });
            epoch.victims.is_empty().then(|| (peers.collect(), admissions(epoch)))
        })
    }

    /// Begins a grace period on all peers. Unless this node then leaves, it must call [`Grace::end`].
    ///
    /// # Errors
    /// The reason why no grace period can begin now.
    pub async fn begin(&self) -> Result<Announcement<'_>, &'static str> {
        let restart_lock = async {
            let restart_lock = self.locks.acquire(RESTARTING, Mode::Exclusive, false).await?;
            self.is_suspended.subscribe().wait_for(|is_suspended| !is_suspended).await.ok().map(|_| restart_lock)
        };
        let mut locks = vec![
            self.clock
                .timeout(OTHER_RESTARTS_MAX, restart_lock)
                .await
                .flatten()
                .ok_or("another node is restarting or has failed")?,
        ];
        let announce = async {
            let (peers, admissions) = self.peers_and_admissions().ok_or("a failed node has not been recovered yet")?;
            let until = now().after(Span::ms(PERIOD.as_secs() * 900)).0;
            let confirmed = join_all(peers.iter().map(|(peer, _)| self.suspend(*peer))).await;
            let absent = peers.into_iter().zip(&confirmed).filter(|(_, lock)| lock.is_none());
            let absent: Vec<String> = absent.map(|((_, name), _)| name).collect();
            locks.extend(confirmed.into_iter().flatten());
            let protection = if absent.is_empty() { Ok(Protection { admissions, until }) } else { Err(absent) };
            Ok(Announcement { _locks: locks, protection })
        };
        match self.clock.timeout(CONFIRM_MAX, announce).await {
            Some(announced) => announced,
            None => {
                self.end().await;
                Err("a peer is not responding")
            }
        }
    }

    /// Begins the grace period on one peer, and waits for its confirmation. `None`: the peer has no subscription.
    async fn suspend(&self, peer: dlm::NodeId) -> Option<SignallingGuard<'_>> {
        let name = resource_of(CLASS, peer);
        // A try-lock succeeds as long as the peer does not hold its subscription.
        let subscribed = async {
            while self.locks.acquire(name, Mode::ProtectedRead, true).await.is_some() {
                self.clock.sleep(RETRY_AFTER).await;
            }
        };
        self.clock.timeout(SUBSCRIBE_MAX, subscribed).await?;
        self.locks.acquire(name, Mode::ProtectedRead, false).await
    }

    /// Whether no other node can have taken a file lock since the previous daemon of this mount left: the grace period
    /// has not expired, and this daemon is the only incarnation admitted since.
    pub fn covers(&self, protection: Protection) -> bool {
        let admissions = self.member.inspect(|node| admissions(node.membership().epoch()));
        admissions == protection.admissions + 1 && now() < protection.until()
    }

    /// Ends the grace period that this mount has begun.
    pub async fn end(&self) {
        self.clock.timeout(CONFIRM_MAX, self.locks.acquire(END, Mode::Exclusive, false)).await;
    }
}
